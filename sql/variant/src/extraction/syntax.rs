//! Parses and prints the text form of an extraction: a path, followed by `::` and a target.
//!
//! | text | meaning |
//! |---|---|
//! | `.user`, `."first name"`, `['first name']` | a key |
//! | `[1]`, `[-1]` | the first and the last item |
//! | no target, or `::VARIANT` | the value itself |
//! | `::BIGINT`, `::DECIMAL(9,2)`, `::DATE[]`, `::STRUCT(a JSON)` | a cast |
//! | `::TRY(DATE)`, `::DATE AT TIME ZONE 'Asia/Tokyo'` | a cast that gives NULL instead of failing, and a cast in a time zone |
//! | the words of [`OTHER_TARGETS`] | the other targets |

use std::fmt::{self, Display, Formatter};
use std::sync::LazyLock;

use arrow::array::timezone::Tz;
use arrow::datatypes::{DataType, Field, TimeUnit};
use flightcache_proto::text::quote_identifier;

use super::{Extraction, Step, Target};
use crate::cast::CastType;
use crate::read::MAX_DEPTH;

/// Maximum length of an extraction's text form. It leaves room for the variant's name within the 4 KiB limit on a column name.
const MAX_TEXT_BYTES: usize = 3 << 10;
const MAX_TYPE_DEPTH: usize = 16;
const IN_ZONE: &str = " AT TIME ZONE ";

const OTHER_TARGETS: [(&str, Target); 7] = [
    ("JSON_VALUE", Target::JsonValue),
    ("JSON_TEXT", Target::JsonText),
    ("TYPE_NAME", Target::TypeName),
    ("PRESENT", Target::Present),
    ("SORT_KEY", Target::SortKey),
    ("RANKED_NUMBER", Target::RankedNumber),
    ("RANKED_TEXT", Target::RankedText),
];

/// The names that `DuckDB` and Spark use for each type. All are accepted when parsing, and the first is used for printing.
static TYPES: LazyLock<Vec<(&[&str], CastType)>> = LazyLock::new(|| {
    use DataType as T;
    use TimeUnit::{Microsecond, Millisecond, Nanosecond, Second};
    let instant = |unit| T::Timestamp(unit, Some("UTC".into()));
    let flat: [(&[&str], DataType); 25] = [
        (&["BOOLEAN", "BOOL"], T::Boolean),
        (&["TINYINT", "BYTE"], T::Int8),
        (&["SMALLINT", "SHORT"], T::Int16),
        (&["INTEGER", "INT"], T::Int32),
        (&["BIGINT", "LONG"], T::Int64),
        (&["UTINYINT"], T::UInt8),
        (&["USMALLINT"], T::UInt16),
        (&["UINTEGER"], T::UInt32),
        (&["UBIGINT"], T::UInt64),
        (&["FLOAT", "REAL"], T::Float32),
        (&["DOUBLE"], T::Float64),
        (&["VARCHAR", "TEXT", "STRING"], T::Utf8),
        (&["BLOB", "BINARY", "BYTEA"], T::Binary),
        (&["UUID"], T::FixedSizeBinary(16)),
        (&["DATE"], T::Date32),
        (&["TIME"], T::Time64(Microsecond)),
        (&["TIME_NS"], T::Time64(Nanosecond)),
        (&["TIMESTAMP_S"], T::Timestamp(Second, None)),
        (&["TIMESTAMP_MS"], T::Timestamp(Millisecond, None)),
        (&["TIMESTAMP", "TIMESTAMP_NTZ"], T::Timestamp(Microsecond, None)),
        (&["TIMESTAMP_NS"], T::Timestamp(Nanosecond, None)),
        (&["TIMESTAMPTZ_S"], instant(Second)),
        (&["TIMESTAMPTZ_MS"], instant(Millisecond)),
        (&["TIMESTAMPTZ", "TIMESTAMP_LTZ"], instant(Microsecond)),
        (&["TIMESTAMPTZ_NS"], instant(Nanosecond)),
    ];
    let others: [(&[&str], CastType); 2] = [(&["VARIANT"], CastType::Variant), (&["JSON"], CastType::Json)];
    flat.into_iter().map(|(names, flat)| (names, CastType::Flat(flat))).chain(others).collect()
});

fn is_of_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Displays an object key or a struct member's name. The name is double-quoted unless it has only letters, digits and
/// underscores.
struct Name<'a>(&'a str);

impl Display for Name<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let is_word = !self.0.is_empty() && self.0.chars().all(is_of_word);
        if is_word { f.write_str(self.0) } else { f.write_str(&quote_identifier(self.0)) }
    }
}

impl Display for Extraction {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for step in &self.steps {
            match step {
                Step::Key(key) => write!(f, ".{}", Name(key))?,
                Step::Position(position) => write!(f, "[{position}]")?,
            }
        }
        match &self.target {
            target if *target == Target::VARIANT && !self.steps.is_empty() => Ok(()),
            Target::Cast { to, is_try, zone } => {
                if *is_try { write!(f, "::TRY({to})") } else { write!(f, "::{to}") }?;
                zone.iter().try_for_each(|zone| write!(f, "{IN_ZONE}'{zone}'"))
            }
            other => OTHER_TARGETS.iter().filter(|(_, target)| target == other).try_for_each(|(word, _)| write!(f, "::{word}")),
        }
    }
}

impl Display for CastType {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flat(DataType::Decimal128(precision, scale)) => write!(f, "DECIMAL({precision},{scale})"),
            Self::List(item) => write!(f, "{item}[]"),
            Self::Struct(members) => {
                let members: Vec<String> = members.iter().map(|(name, member)| format!("{} {member}", Name(name))).collect();
                write!(f, "STRUCT({})", members.join(", "))
            }
            _ => f.write_str(TYPES.iter().find(|(_, known)| known == self).map_or("?", |(names, _)| names[0])),
        }
    }
}

impl CastType {
    /// Parses a type name in any letter case. Accepts the output of `Display`, and Spark's forms such as `string`, `array<int>`
    /// and `struct<a: long>`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut reader = Reader::new(text.trim())?;
        reader.cast_type(0).filter(|_| reader.0.is_empty())
    }
}

pub(super) fn extraction(text: &str) -> Option<Extraction> {
    let mut reader = Reader::new(text).filter(|_| !text.is_empty())?;
    let mut steps = Vec::new();
    while !reader.0.is_empty() && !reader.0.starts_with("::") {
        steps.push(reader.step().filter(|_| steps.len() < MAX_DEPTH)?);
    }
    let target = if reader.take("::") { reader.target()? } else { Target::VARIANT };
    let extraction = Extraction { steps, target };
    // The canonical text may be longer than the input. It must also fit the limit, so that it can be parsed again.
    (reader.0.is_empty() && extraction.to_string().len() <= MAX_TEXT_BYTES).then_some(extraction)
}

/// A parser for extractions and type names. It holds the remaining input.
struct Reader<'a>(&'a str);

impl<'a> Reader<'a> {
    fn new(text: &'a str) -> Option<Self> {
        (text.len() <= MAX_TEXT_BYTES).then_some(Self(text))
    }

    /// Consumes `expected`, in any letter case, if the input starts with it. Returns whether it did.
    fn take(&mut self, expected: &str) -> bool {
        let split = self.0.split_at_checked(expected.len()).filter(|(start, _)| start.eq_ignore_ascii_case(expected));
        split.map(|(_, rest)| self.0 = rest).is_some()
    }

    /// Consumes `expected` like [`Reader::take`], together with the spaces around it. Spaces after a closing bracket are left.
    fn symbol(&mut self, expected: &str) -> Option<()> {
        let mut after = Self(self.0.trim_ascii_start());
        after.take(expected).then(|| self.0 = if expected.ends_with([')', '>']) { after.0 } else { after.0.trim_ascii_start() })
    }

    fn word(&mut self) -> Option<&'a str> {
        let (word, rest) = self.0.split_at(self.0.find(|letter| !is_of_word(letter)).unwrap_or(self.0.len()));
        self.0 = rest;
        Some(word).filter(|word| !word.is_empty())
    }

    /// Consumes a string that is enclosed in `quote`, and returns its content. A doubled quote is an escaped quote.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let mut parts = Vec::new();
        while let Some(rest) = self.0.strip_prefix(quote) {
            let (part, after) = rest.split_once(quote)?;
            parts.push(part);
            self.0 = after;
        }
        (!parts.is_empty()).then(|| parts.join(&quote.to_string()))
    }

    fn name(&mut self) -> Option<String> {
        if self.0.starts_with('"') { self.quoted('"') } else { self.word().map(str::to_owned) }
    }

    fn step(&mut self) -> Option<Step> {
        if self.take(".") {
            return self.name().map(Step::Key);
        }
        self.take("[").then_some(())?;
        let step = if self.0.starts_with('\'') {
            Step::Key(self.quoted('\'')?)
        } else {
            let sign = if self.take("-") { -1 } else { 1 };
            Step::Position(self.word()?.parse::<i64>().ok().filter(|position| *position > 0)? * sign)
        };
        self.take("]").then_some(step)
    }

    fn target(&mut self) -> Option<Target> {
        if let Some((_, other)) = OTHER_TARGETS.into_iter().find(|(word, _)| self.take(word)) {
            return Some(other);
        }
        let is_try = self.take("TRY(");
        let to = self.cast_type(0)?;
        if is_try {
            self.symbol(")")?;
        }
        let zone = if self.take(IN_ZONE) { Some(self.quoted('\'').filter(|zone| zone.parse::<Tz>().is_ok())?) } else { None };
        Some(Target::Cast { to, is_try, zone: zone.map(Into::into) })
    }

    fn cast_type(&mut self, depth: usize) -> Option<CastType> {
        let word = self.word().filter(|_| depth < MAX_TYPE_DEPTH)?.to_ascii_uppercase();
        let mut cast_type = match word.as_str() {
            "DECIMAL" | "NUMERIC" => {
                self.symbol("(")?;
                let precision = self.word()?.parse().ok()?;
                let scale = if self.symbol(",").is_some() { self.word()?.parse().ok()? } else { 0 };
                self.symbol(")")?;
                CastType::of(&Field::new("", DataType::Decimal128(precision, scale), true))?
            }
            "ARRAY" => {
                self.symbol("<")?;
                let item = self.cast_type(depth + 1)?;
                self.symbol(">").map(|()| CastType::List(Box::new(item)))?
            }
            "STRUCT" => {
                let end = self.symbol("(").map(|()| ")").or_else(|| self.symbol("<").map(|()| ">"))?;
                let mut members = Vec::new();
                while members.is_empty() || self.symbol(",").is_some() {
                    let name = self.name()?;
                    self.symbol(":").or_else(|| self.symbol(""))?;
                    members.push((name, self.cast_type(depth + 1)?));
                }
                self.symbol(end).map(|()| CastType::Struct(members))?
            }
            word => TYPES.iter().find(|(names, _)| names.contains(&word))?.1.clone(),
        };
        while self.take("[]") {
            cast_type = CastType::List(Box::new(cast_type));
            (depth + depth_of(&cast_type) <= MAX_TYPE_DEPTH).then_some(())?;
        }
        Some(cast_type)
    }
}

fn depth_of(cast_type: &CastType) -> usize {
    1 + match cast_type {
        CastType::List(item) => depth_of(item),
        CastType::Struct(members) => members.iter().map(|(_, member)| depth_of(member)).max().unwrap_or(0),
        _ => 0,
    }
}
