//! Signatures of scalar functions: the argument types that a function accepts, and the resulting return type.

use arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
pub(crate) use flightcache_frontend::schema::plain;

/// The Arrow type that corresponds to `DuckDB`'s `TIMESTAMP`.
pub(crate) const TIMESTAMP: DataType = DataType::Timestamp(TimeUnit::Microsecond, None);
pub(crate) const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);

/// The class of types that a function argument accepts. Every class except `Date` also accepts the NULL type, which is the type
/// of an unbound parameter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Takes {
    Any,
    /// Any integer, which is cast to `BIGINT`.
    Integer,
    Number,
    Text,
    Blob,
    /// A date or a timestamp. Text is read as a timestamp.
    Moment,
    /// A date or a timestamp, which is cast to a timestamp.
    Timestamp,
    Date,
    Time,
    /// An interval, or the difference of two timestamps.
    Interval,
    List,
}

impl Takes {
    /// Returns the type to which an argument of type `given` is cast, or `None` if that type is not accepted.
    fn coerce(self, given: &DataType) -> Option<DataType> {
        use DataType as T;
        let given = plain(given);
        let keep_or =
            |is_taken: bool, of_null: T| if is_taken { Some(given.clone()) } else { given.is_null().then_some(of_null) };
        match self {
            Self::Any => Some(given.clone()),
            Self::Integer => (given.is_integer() || given.is_null()).then_some(T::Int64),
            Self::Number => keep_or(given.is_numeric(), T::Float64),
            Self::Text => keep_or(given.is_string(), T::Utf8),
            Self::Blob => keep_or(matches!(given, T::Binary | T::LargeBinary | T::BinaryView | T::FixedSizeBinary(_)), T::Binary),
            Self::Moment | Self::Date if matches!(given, T::Date32 | T::Date64) => Some(T::Date32),
            Self::Date => None,
            Self::Moment | Self::Timestamp if given.is_string() || matches!(given, T::Date32 | T::Date64) => Some(TIMESTAMP),
            Self::Moment | Self::Timestamp => keep_or(matches!(given, T::Timestamp(..)), TIMESTAMP),
            Self::Time => keep_or(matches!(given, T::Time32(_) | T::Time64(_)), T::Time64(TimeUnit::Microsecond)),
            Self::Interval => keep_or(matches!(given, T::Interval(_) | T::Duration(_)), INTERVAL),
            Self::List => {
                keep_or(matches!(given, T::List(_) | T::LargeList(_) | T::FixedSizeList(..)), T::new_list(T::Int64, true))
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Gives {
    Boolean,
    BigInt,
    Double,
    Text,
    Texts,
    Date,
    Timestamp,
    Interval,
    /// The same type as the argument at this index, after coercion.
    Like(usize),
}

/// The coerced argument types and the return type of a call, or `None` if the arguments do not match the signature.
pub(crate) type Resolved = Option<(Vec<DataType>, DataType)>;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Form {
    Of(&'static [Takes], Gives),
    Computed(fn(&[DataType]) -> Resolved),
}

impl Form {
    /// Returns the coerced argument types and the return type, or `None` if this signature does not accept the `given` types.
    pub(crate) fn resolve(self, given: &[DataType]) -> Resolved {
        let (takes, gives) = match self {
            Self::Of(takes, gives) if takes.len() == given.len() => (takes, gives),
            Self::Of(..) => return None,
            Self::Computed(resolve) => return resolve(given),
        };
        let coerced = takes.iter().zip(given).map(|(takes, given)| takes.coerce(given)).collect::<Option<Vec<_>>>()?;
        let result = match gives {
            Gives::Boolean => DataType::Boolean,
            Gives::BigInt => DataType::Int64,
            Gives::Double => DataType::Float64,
            Gives::Text => DataType::Utf8,
            Gives::Texts => DataType::new_list(DataType::Utf8, true),
            Gives::Date => DataType::Date32,
            Gives::Timestamp => TIMESTAMP,
            Gives::Interval => INTERVAL,
            Gives::Like(at) => coerced[at].clone(),
        };
        Some((coerced, result))
    }
}
