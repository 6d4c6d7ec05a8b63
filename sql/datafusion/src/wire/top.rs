//! A sort order with a limit, as a scan sends it to the cache.

use std::fmt;

use arrow::compute::SortOptions;
use arrow::datatypes::DataType;
use flightcache_proto::relay::{SortKey, TopRequest};

/// Maximum limit that is pushed into a scan. For a larger limit, the sort's dynamic filter is faster than finding the top rows of
/// each row group.
pub const MAX_TOP_ROWS: usize = 1 << 10;

/// A request for only the first `rows` rows in a sort order. Floats are ordered as after `Marker::Canonical`.
#[derive(Debug)]
pub struct Top {
    /// The sort keys, each of which names a column that the scan returns.
    pub keys: Vec<(String, SortOptions)>,
    pub rows: usize,
}

impl Top {
    /// Converts the order and its limit to their form on the wire.
    pub fn to_request(&self) -> TopRequest {
        let key = |(column, options): &(String, SortOptions)| SortKey {
            column: column.clone(),
            descending: options.descending,
            nulls_first: options.nulls_first,
        };
        TopRequest { keys: self.keys.iter().map(key).collect(), rows: self.rows as u32 }
    }

    /// Reads the form on the wire. The result is not validated.
    pub fn from_request(request: TopRequest) -> Self {
        let key = |key: SortKey| (key.column, SortOptions { descending: key.descending, nulls_first: key.nulls_first });
        Self { keys: request.keys.into_iter().map(key).collect(), rows: request.rows as usize }
    }

    /// Returns whether the cache can find the top rows by a column of this type.
    pub fn supports_key(data_type: &DataType) -> bool {
        !matches!(data_type, DataType::Float16 | DataType::Interval(_))
            && (data_type.is_primitive() || data_type.is_string() || data_type.is_binary() || *data_type == DataType::Boolean)
    }
}

impl fmt::Display for Top {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys: Vec<String> = self.keys.iter().map(|(column, options)| format!("{column} {options}")).collect();
        write!(f, "top={} by [{}]", self.rows, keys.join(", "))
    }
}
