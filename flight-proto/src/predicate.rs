//! Filters as programs send them: `flightcache.v1.Predicate`, which `proto/flightcache/v1/predicate.proto` describes.

use prost::Message as _;

use crate::error::{Error, Result};
pub use crate::pb::expression::Kind;
pub use crate::pb::hint::Kind as HintKind;
pub use crate::pb::key_set::Keys;
pub use crate::pb::{
    Binary, Bloom, Call, Case, Cast, Expression, Expressions, Hint, InList, KeySet, Like, Operator, Predicate, Values, When,
};

/// The newest version of the predicate format.
pub const VERSION: u32 = 4;

/// The first version in which servers accept the path of a field, such as `bbox.xmin`, wherever they accept a column name.
pub const FIELDS_VERSION: u32 = 4;

/// The version of the predicate format that adds [`LATER_FUNCTIONS`] and hints, which are optional conditions that a server may
/// use to skip rows.
pub const HINTS_VERSION: u32 = 2;

/// The version that adds [`CHECKED_FUNCTIONS`].
pub const CHECKED_VERSION: u32 = 3;

/// The oldest version of the predicate format, which every server that accepts predicates supports.
pub const FIRST_VERSION: u32 = 1;

/// Maximum number of hints (optional conditions that a server may use to skip rows) in one predicate. A reader skips any
/// further hints.
pub const MAX_HINTS: usize = 64;

/// Maximum total memory of one predicate's key sets after decoding, in bytes.
pub const MAX_KEY_SET_BYTES: usize = 32 << 20;

/// Maximum nesting depth of an expression. Protobuf readers stop at 100 nested messages, and one level may take three messages.
pub const MAX_DEPTH: usize = 30;

/// Maximum size of an encoded predicate, in bytes.
pub const MAX_BYTES: usize = 4 << 20;

/// Maximum number of list items in a predicate, summed over all references to lists. Each item becomes an expression.
pub const MAX_ITEMS: usize = 1 << 18;

/// The functions of [`FIRST_VERSION`], by their names in `DataFusion`. Their results depend only on their arguments, and not on
/// the machine or the time.
pub const FUNCTIONS: [&str; 37] = [
    "abs",
    "ascii",
    "bit_length",
    "btrim",
    "ceil",
    "character_length",
    "chr",
    "coalesce",
    "concat",
    "contains",
    "date_part",
    "date_trunc",
    "ends_with",
    "floor",
    "isnan",
    "iszero",
    "left",
    "lower",
    "lpad",
    "ltrim",
    "nanvl",
    "nullif",
    "octet_length",
    "repeat",
    "replace",
    "reverse",
    "right",
    "round",
    "rpad",
    "rtrim",
    "signum",
    "split_part",
    "starts_with",
    "strpos",
    "substr",
    "trunc",
    "upper",
];

/// The functions added in version 2 of the predicate format. A predicate that calls any of them must declare at least version
/// 2.
pub const LATER_FUNCTIONS: [&str; 20] = [
    "date_bin",
    "from_unixtime",
    "get_field",
    "greatest",
    "least",
    "ln",
    "log",
    "log10",
    "log2",
    "make_date",
    "power",
    "sqrt",
    "to_date",
    "to_local_time",
    "to_timestamp",
    "to_timestamp_micros",
    "to_timestamp_millis",
    "to_timestamp_nanos",
    "to_timestamp_seconds",
    "to_unixtime",
];

/// The functions added in version 3 of the predicate format: arithmetic that fails on overflow. In contrast, the plain
/// arithmetic operators wrap around on integer overflow, as in `DataFusion`.
pub const CHECKED_FUNCTIONS: [&str; 8] = [
    "checked_add",
    "checked_divide",
    "checked_modulo",
    "checked_multiply",
    "checked_negate",
    "checked_shift_left",
    "checked_shift_right",
    "checked_subtract",
];

impl Predicate {
    /// Encodes the predicate in the form that [`Predicate::parse`] reads.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Decodes a predicate. Fails if it is malformed, too large or of an unknown version.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        if bytes.len() > MAX_BYTES {
            return Err(Error::invalid(format!("predicate of {} bytes; at most {MAX_BYTES} are read", bytes.len())));
        }
        let predicate = Self::decode(bytes).map_err(|e| Error::invalid(format!("the predicate cannot be read: {e}")))?;
        if predicate.version == 0 || predicate.version > VERSION {
            return Err(Error::invalid(format!(
                "predicate of version {}; the supported versions are 1 to {VERSION}",
                predicate.version
            )));
        }
        Ok(predicate)
    }
}

impl Expression {
    /// Creates an expression of this kind.
    pub fn new(kind: Kind) -> Self {
        Self { kind: Some(kind) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_that_are_not_known_are_refused() {
        for (version, is_read) in [(0, false), (1, true), (VERSION, true), (VERSION + 1, false)] {
            let bytes = Predicate { version, ..Predicate::default() }.encode_to_vec();
            assert_eq!(Predicate::parse(&bytes).is_ok(), is_read, "{version}");
        }
        assert!(Predicate::parse(&vec![0; MAX_BYTES + 1]).is_err());
    }

    #[test]
    fn functions_are_sorted() {
        assert!(FUNCTIONS.is_sorted() && LATER_FUNCTIONS.is_sorted());
    }
}
