//! Parses the text that `DuckDB` and `PostgreSQL` write for a value: in inlined rows, defaults, statistics and Hive folders.

use arrow::compute::kernels::cast_utils::parse_decimal;
use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, Decimal128Type, IntervalMonthDayNano, TimeUnit};
use chrono::{DateTime, NaiveDate};
use datafusion::common::ScalarValue;
use flightcache_database::Value;

const SECOND_NS: i128 = 1_000_000_000;
const DAY_NS: i128 = 86_400 * SECOND_NS;

/// Returns a value of the database as text. `PostgreSQL` holds inlined texts as bytes.
pub(super) fn text_of(value: Value) -> Option<String> {
    match value {
        Value::Text(text) => Some(text),
        Value::Integer(number) => Some(number.to_string()),
        Value::Bytes(bytes) => String::from_utf8(bytes).ok(),
        _ => None,
    }
}

/// Parses a value that is neither NULL nor nested. Infinite dates and times get the numbers that `DuckDB` writes to Parquet.
pub(super) fn parse(text: &str, data_type: &DataType) -> Option<ScalarValue> {
    let local = matches!(data_type, DataType::Timestamp(_, None)).then(|| without_offset(text));
    let text = local.as_deref().unwrap_or(text);
    Some(match data_type {
        DataType::Utf8 => ScalarValue::Utf8(Some(text.to_owned())),
        DataType::Binary => ScalarValue::Binary(Some(unescaped(text)?)),
        DataType::FixedSizeBinary(16) => {
            let digits = Some(text.replace('-', "")).filter(|digits| digits.len() == 32)?;
            ScalarValue::FixedSizeBinary(16, Some(u128::from_str_radix(&digits, 16).ok()?.to_be_bytes().into()))
        }
        DataType::Date32 => ScalarValue::Date32(Some(match text {
            "infinity" => i32::MAX,
            "-infinity" => -i32::MAX,
            _ => instant(&without_offset(text), DAY_NS)?.try_into().ok()?,
        })),
        DataType::Time64(unit) => {
            // `24:00:00` is a valid time, so only an offset wraps around.
            let time_ns = if text.contains(['+', '-']) { utc_ns(text)?.rem_euclid(DAY_NS) } else { clock_ns(text)? };
            let time_ns = i64::try_from(time_ns).ok()?;
            match unit {
                TimeUnit::Nanosecond => ScalarValue::Time64Nanosecond(Some(time_ns)),
                _ => ScalarValue::Time64Microsecond(Some(time_ns / 1_000)),
            }
        }
        DataType::Timestamp(TimeUnit::Millisecond, zone) => {
            ScalarValue::TimestampMillisecond(Some(instant(text, 1_000_000)?), zone.clone())
        }
        DataType::Timestamp(TimeUnit::Microsecond, zone) => {
            ScalarValue::TimestampMicrosecond(Some(instant(text, 1_000)?), zone.clone())
        }
        DataType::Timestamp(TimeUnit::Nanosecond, zone) => {
            ScalarValue::TimestampNanosecond(Some(instant(text, 1)?), zone.clone())
        }
        DataType::Interval(_) => ScalarValue::IntervalMonthDayNano(Some(interval(text)?)),
        DataType::Int32 if let Ok(number) = text.parse() => ScalarValue::Int32(Some(number)),
        DataType::Int64 if let Ok(number) = text.parse() => ScalarValue::Int64(Some(number)),
        // A number such as `1.0` or `1e3` is rounded to the type's scale.
        DataType::Decimal128(_, scale) if text.contains(['e', 'E']) => rounded(text, *scale, data_type)?,
        _ if data_type.is_integer() && text.contains(['.', 'e', 'E']) => rounded(text, 0, data_type)?,
        DataType::Float32 => ScalarValue::Float32(Some(text.parse().ok()?)),
        DataType::Float64 => ScalarValue::Float64(Some(text.parse().ok()?)),
        _ => ScalarValue::try_from_string(text.to_owned(), data_type).ok().filter(|value| !value.is_null())?,
    })
}

fn rounded(text: &str, scale: i8, data_type: &DataType) -> Option<ScalarValue> {
    let tenths = parse_decimal::<Decimal128Type>(text, DECIMAL128_MAX_PRECISION, scale + 1).ok()?;
    let value = ScalarValue::Decimal128(Some((tenths + 5 * tenths.signum()) / 10), DECIMAL128_MAX_PRECISION, scale);
    value.cast_to(data_type).ok()
}

/// Removes the offset after a time of day, which a type without a zone ignores.
fn without_offset(text: &str) -> String {
    let start = text.find(':').and_then(|time| Some(time + text[time..].find(['+', '-'])?));
    let Some((before, offset)) = start.map(|start| text.split_at(start)) else { return text.to_owned() };
    [before, offset[1..].trim_start_matches(|letter: char| letter == ':' || letter.is_ascii_digit())].concat()
}

/// Parses a date with an optional time and offset, such as `0044-03-15 (BC) 12:00:00.5+01`. Returns the number of units of
/// `unit_ns` nanoseconds since 1970.
pub(super) fn instant(text: &str, unit_ns: i128) -> Option<i64> {
    match text {
        "infinity" => return Some(i64::MAX),
        "-infinity" => return Some(-i64::MAX),
        _ => {}
    }
    let is_bc = text.contains("BC");
    let text = text.replace(" (BC)", "").replace(" BC", "").replace('/', "-");
    let (date, time) = text.trim_end_matches('Z').split_once([' ', 'T']).unwrap_or((&text, "0"));
    let (year, rest) = date.split_once('-')?;
    let (month, day) = rest.split_once('-')?;
    let year: i32 = year.parse().ok()?;
    let date = NaiveDate::from_ymd_opt(if is_bc { 1 - year } else { year }, month.parse().ok()?, day.parse().ok()?)?;
    let days = i128::from((date - DateTime::UNIX_EPOCH.date_naive()).num_days());
    (days * DAY_NS + utc_ns(time)?).div_euclid(unit_ns).try_into().ok()
}

/// Parses a time of day with an optional offset, into nanoseconds since midnight in UTC.
fn utc_ns(text: &str) -> Option<i128> {
    let (time, offset) = text.split_at(text.find(['+', '-']).unwrap_or(text.len()));
    let offset_ns = match offset.len() {
        0 => 0,
        5 if !offset.contains(':') => clock_ns(&format!("{}:{}", offset.get(..3)?, offset.get(3..)?))?,
        _ => clock_ns(offset)?,
    };
    Some(clock_ns(time)? - offset_ns)
}

/// Parses hours with an optional sign, minutes, seconds and fraction, into nanoseconds. The hours may exceed 24.
fn clock_ns(text: &str) -> Option<i128> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let mut seconds = 0;
    for (part, unit_seconds) in whole.splitn(3, ':').zip([3_600, 60, 1]) {
        seconds += i128::from(part.parse::<u64>().ok()?) * unit_seconds;
    }
    let fraction_ns: u32 = format!("{fraction:0<9.9}").parse().ok()?;
    Some(sign * (seconds * SECOND_NS + i128::from(fraction_ns)))
}

/// Parses words and a time of day, such as `1 year 2 mons -3 days +30:00:01.5`.
fn interval(text: &str) -> Option<IntervalMonthDayNano> {
    let mut months = 0;
    let mut days = 0;
    let mut time_ns = 0;
    let mut words = text.split_whitespace();
    while let Some(word) = words.next() {
        if word.contains(':') {
            time_ns += clock_ns(word)?;
            continue;
        }
        let count = i128::from(word.parse::<i64>().ok()?);
        match words.next()?.trim_end_matches('s') {
            "year" => months += 12 * count,
            "mon" | "month" => months += count,
            "day" => days += count,
            "microsecond" => time_ns += 1_000 * count,
            _ => return None,
        }
    }
    Some(IntervalMonthDayNano::new(months.try_into().ok()?, days.try_into().ok()?, time_ns.try_into().ok()?))
}

/// Parses the text of a blob, in which `\xHH` stands for one byte.
fn unescaped(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('\\');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.strip_prefix('x')?.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_follow_the_calendar_and_their_offsets() {
        assert_eq!(instant("1970-01-02 01:00:00.5+01", 1_000_000), Some(86_400_500));
        assert_eq!(instant("1969-12-31T19:30:00-04:30", 1), Some(0));
        assert_eq!(instant("1969-12-31 23:59:59.9999995", 1_000), Some(-1));
        // The year 1 BC is the leap year before the year 1, whose first day is 719,162 days before 1970.
        assert_eq!(["0001-01-01 (BC)", "0001-01-01 BC"].map(|text| instant(text, DAY_NS)), [Some(-719_528); 2]);
        assert_eq!(["2021-02-29", "2020-01-01 1:2:3:4", "2020-01-01 00:00:00 CET", ""].map(|text| instant(text, 1)), [None; 4]);
        assert_eq!(instant("3000-01-01", 1), None);
    }

    #[test]
    fn folders_have_the_values_of_duckdbs_casts() {
        let micros = |zone: Option<&str>| DataType::Timestamp(TimeUnit::Microsecond, zone.map(Into::into));
        for (text, data_type, expected) in [
            ("2026-01-02 03:04:05+0530", micros(Some("UTC")), "2026-01-01 21:34:05"),
            ("2026-01-02 00:00:00+01:00", DataType::Date32, "2026-01-02"),
            ("2026/01/02", DataType::Date32, "2026-01-02"),
            ("2026-01-02 03:04:05+02", micros(None), "2026-01-02 03:04:05"),
            ("1.0", DataType::Int32, "1"),
            ("-2.5", DataType::Int16, "-3"),
            ("1e3", DataType::Int64, "1000"),
            ("1E+2", DataType::Decimal128(9, 2), "100.00"),
        ] {
            assert_eq!(parse(text, &data_type), Some(parse(expected, &data_type).unwrap()), "{text}");
        }
    }

    #[test]
    fn intervals_keep_the_sign_of_each_part() {
        assert_eq!(interval("1 year 2 mons -3 days +30:00:01.5"), Some(IntervalMonthDayNano::new(14, -3, 108_001_500_000_000)));
        assert_eq!(interval("-00:00:00.000001"), Some(IntervalMonthDayNano::new(0, 0, -1_000)));
        assert_eq!(interval("0 months 1 days -2 microseconds"), Some(IntervalMonthDayNano::new(0, 1, -2_000)));
        assert_eq!(interval("1 fortnight"), None);
    }

    #[test]
    fn a_value_that_does_not_fit_is_never_null() {
        assert_eq!(parse(r"a\x00\x5C", &DataType::Binary), Some(ScalarValue::Binary(Some(b"a\0\\".to_vec()))));
        for (text, data_type) in
            [("300", DataType::UInt8), ("1", DataType::Null), (r"\n", DataType::Binary), ("", DataType::Int32)]
        {
            assert_eq!(parse(text, &data_type), None, "{text}");
        }
    }
}
