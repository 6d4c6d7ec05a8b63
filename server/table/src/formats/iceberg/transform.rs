//! Inverts partition transforms, to derive the range of a source column from its partition values.

use arrow::datatypes::DataType;
use chrono::NaiveDate;
use datafusion::common::ScalarValue;
use serde::Deserialize;

use super::values::{self, MICROS_PER_DAY};
use crate::formats::versioned::{Nulls, ValueRange, above_prefix};

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct PartitionField {
    /// The id of the source field, or `None` for a transform of several columns.
    pub(super) source_id: Option<i32>,
    pub(super) name: String,
    pub(super) transform: Transform,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub(super) enum Transform {
    Identity,
    Bucket(u32),
    Truncate(u32),
    Year,
    Month,
    Day,
    Hour,
    /// Always yields NULL. Format version 1 uses this transform to drop a partition field.
    Void,
    /// An unrecognised transform, which gives no information about its source column.
    Unknown(String),
}

impl From<String> for Transform {
    fn from(name: String) -> Self {
        let width = |prefix: &str| name.strip_prefix(prefix)?.strip_suffix(']')?.parse::<u32>().ok().filter(|&width| width > 0);
        match name.as_str() {
            "identity" => Self::Identity,
            "year" => Self::Year,
            "month" => Self::Month,
            "day" => Self::Day,
            "hour" => Self::Hour,
            "void" => Self::Void,
            _ => width("bucket[").map(Self::Bucket).or(width("truncate[").map(Self::Truncate)).unwrap_or(Self::Unknown(name)),
        }
    }
}

impl Transform {
    /// Formats this transform of `column` for display, such as `bucket(16, id)`.
    pub(super) fn of_column(&self, column: &str) -> String {
        match self {
            Self::Identity => column.to_owned(),
            Self::Bucket(count) => format!("bucket({count}, {column})"),
            Self::Truncate(width) => format!("truncate({width}, {column})"),
            Self::Unknown(name) => format!("{name}({column})"),
            other => format!("{}({column})", format!("{other:?}").to_lowercase()),
        }
    }

    /// Returns the range of the source column in rows whose partition values lie between `lower` and `upper`, or are NULL.
    pub(super) fn source_range(&self, lower: Option<&[u8]>, upper: Option<&[u8]>, nulls: Nulls, source: &DataType) -> ValueRange {
        if matches!(self, Self::Void | Self::Unknown(_)) {
            return ValueRange::default();
        }
        // The `truncate` transform overflows for the smallest integers, and gives a large value that is not a multiple of the
        // width. Such a value cannot be used as a bound.
        if let Self::Truncate(width) = self
            && source.is_integer()
            && upper.and_then(values::integer).is_none_or(|upper| upper % i64::from(*width) != 0)
        {
            return ValueRange { nulls, ..ValueRange::default() };
        }
        let bound = |bytes: Option<&[u8]>, is_upper: bool| self.bound(bytes?, is_upper, source);
        ValueRange { least: bound(lower, false), greatest: bound(upper, true), nulls }
    }

    fn bound(&self, bytes: &[u8], is_upper: bool, source: &DataType) -> Option<ScalarValue> {
        match (self, source) {
            (Self::Identity, _) => values::bound(bytes, source, is_upper),
            (Self::Truncate(width), DataType::Utf8) if is_upper => {
                let text = std::str::from_utf8(bytes).ok()?;
                if text.chars().count() < *width as usize { Some(text.into()) } else { Some(above_prefix(text)?.into()) }
            }
            (Self::Truncate(_), DataType::Utf8 | DataType::Binary) => values::from_bytes(bytes, source).filter(|_| !is_upper),
            (Self::Truncate(width), _) => {
                let first = if source.is_decimal() { values::decimal(bytes)? } else { values::integer(bytes)?.into() };
                values::of_integer(if is_upper { first.checked_add(i128::from(*width) - 1)? } else { first }, source)
            }
            (Self::Year | Self::Month | Self::Day | Self::Hour, _) => {
                let period = values::integer(bytes)?;
                // Writers before Iceberg 0.11 put times before 1970 into the following period.
                let micros = if is_upper {
                    self.start(period.checked_add(1)?)?
                } else {
                    self.start(period.checked_sub((period <= 0).into())?)?
                };
                let before = i128::from(is_upper);
                match source {
                    DataType::Date32 => values::of_integer((micros - before).div_euclid(MICROS_PER_DAY.into()), source),
                    DataType::Timestamp(arrow::datatypes::TimeUnit::Nanosecond, _) => {
                        values::of_integer(micros * 1_000 - before, source)
                    }
                    DataType::Timestamp(..) => values::of_integer(micros - before, source),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// Returns the start of the year, month, day or hour with the number `period`, in microseconds since 1970.
    fn start(&self, period: i64) -> Option<i128> {
        let months = match self {
            Self::Hour => return Some(i128::from(period) * i128::from(MICROS_PER_DAY / 24)),
            Self::Day => return Some(i128::from(period) * i128::from(MICROS_PER_DAY)),
            Self::Year => period.checked_mul(12)?,
            _ => period,
        };
        let first =
            NaiveDate::from_ymd_opt((1970 + months.div_euclid(12)).try_into().ok()?, months.rem_euclid(12) as u32 + 1, 1)?;
        Some(first.and_hms_opt(0, 0, 0)?.and_utc().timestamp_micros().into())
    }
}

/// Returns the hash that determines a value's bucket (Appendix B of Iceberg's specification), or `None` if the value does not
/// have the column's type.
pub(super) fn bucket_hash(value: &ScalarValue, source: &DataType) -> Option<u32> {
    use ScalarValue as V;
    let bytes = match value {
        V::Utf8(Some(text)) | V::LargeUtf8(Some(text)) | V::Utf8View(Some(text)) if source.is_string() => {
            text.as_bytes().to_vec()
        }
        _ if value.data_type() != *source => return None,
        V::Int32(Some(number)) | V::Date32(Some(number)) => i64::from(*number).to_le_bytes().to_vec(),
        V::Int64(Some(number)) | V::Time64Microsecond(Some(number)) | V::TimestampMicrosecond(Some(number), _) => {
            number.to_le_bytes().to_vec()
        }
        V::TimestampNanosecond(Some(nanos), _) => nanos.div_euclid(1_000).to_le_bytes().to_vec(),
        V::Decimal128(Some(unscaled), ..) => values::decimal_bytes(*unscaled),
        V::Binary(Some(bytes)) | V::FixedSizeBinary(_, Some(bytes)) => bytes.clone(),
        _ => return None,
    };
    Some(murmur3::murmur3_32(&mut &bytes[..], 0).ok()? & i32::MAX.cast_unsigned())
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::TimeUnit;

    use super::*;

    #[test]
    fn hashes_are_those_of_the_specification() {
        for (value, hash) in [
            (ScalarValue::from(34_i32), 2_017_239_379),
            (ScalarValue::Decimal128(Some(1420), 4, 2), -500_754_589),
            (ScalarValue::Date32(Some(17_486)), -653_330_422),
            (ScalarValue::from("iceberg"), 1_210_000_089),
            (ScalarValue::Binary(Some(vec![0, 1, 2, 3])), -188_683_207),
        ] {
            assert_eq!(bucket_hash(&value, &value.data_type()), Some((hash & i32::MAX).cast_unsigned()), "{value}");
        }
    }

    #[test]
    fn a_partition_value_bounds_its_source() {
        let timestamp = DataType::Timestamp(TimeUnit::Microsecond, None);
        for (transform, value, source, least, greatest) in [
            ("year", 1_i32, DataType::Date32, "1971-01-01", "1971-12-31"),
            ("month", 25, DataType::Date32, "1972-02-01", "1972-02-29"),
            ("day", -1, DataType::Date32, "1969-12-30", "1969-12-31"),
            ("hour", 1, timestamp, "3600000000", "7199999999"),
            ("truncate[10]", -10, DataType::Int64, "-10", "-1"),
        ] {
            let bytes = value.to_le_bytes();
            let range = Transform::from(transform.to_owned()).source_range(Some(&bytes), Some(&bytes), Nulls::None, &source);
            assert_eq!([range.least.unwrap().to_string(), range.greatest.unwrap().to_string()], [least, greatest], "{transform}");
        }
    }
}
