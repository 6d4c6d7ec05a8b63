//! A constant of a statement, and its conversion to the literal that analysis would produce.
//!
//! Only plain spellings are converted here, and only exactly. For any other value, the statement is analysed.

use arrow::datatypes::DataType;
use chrono::{DateTime, Days, NaiveDate, NaiveDateTime};
use datafusion::common::ScalarValue;
use flightcache_frontend::literals::{is_utc, nanos_of_unit};
use uuid::Uuid;

/// Maximum distance from 1970 of a time that is converted here, in nanoseconds (about 250 years).
///
/// Analysis treats times outside the nanosecond range differently.
const MAX_NANOS: i64 = 8_000_000_000_000_000_000;

/// The class of a constant. Constants of one class are analysed in the same way, so statements share a plan template only if
/// their constants have the same classes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Class {
    Integer,
    /// A date or a timestamp. For text, `separator` is the character before the time of day, and `offset` is the UTC offset.
    /// Both may be empty.
    Time {
        separator: String,
        offset: String,
    },
    Uuid,
    Text,
}

#[derive(Clone, Debug)]
pub(super) struct Constant {
    /// A parameter's value, or the text of a token.
    pub(super) value: ScalarValue,
    /// The constant's class, or `None` if only statements with this exact value can share a plan template.
    pub(super) class: Option<Class>,
    /// The name of the type to which the statement casts the constant, in lower case.
    pub(super) type_name: Option<&'static str>,
}

impl Constant {
    pub(super) fn new(value: ScalarValue, type_name: Option<&'static str>) -> Self {
        let class = match (value.try_as_str().flatten(), value.data_type()) {
            (Some(text), _) => class_of(text),
            _ if value.is_null() => None,
            (_, DataType::Date32 | DataType::Timestamp(..)) => {
                Some(Class::Time { separator: String::new(), offset: String::new() })
            }
            (_, other) => other.is_integer().then_some(Class::Integer),
        };
        let fits_type = |class: &Class| match type_name {
            None => true,
            Some("text" | "varchar") => value.data_type().is_string(),
            Some("date" | "timestamp" | "timestamptz") => matches!(class, Class::Time { .. }) && value.data_type().is_string(),
            Some("uuid") => *class == Class::Uuid,
            Some("int2" | "smallint") if value.cast_to(&DataType::Int16).is_err() => false,
            Some("int4" | "int" | "integer") if value.cast_to(&DataType::Int32).is_err() => false,
            Some(_) => *class == Class::Integer,
        };
        Self { class: class.filter(fits_type), value, type_name }
    }

    /// Returns a marker: an unusual constant of the same class and type, which can be recognised in the analysed plan. Each
    /// `number` gives a different marker.
    pub(super) fn marker(&self, number: usize) -> Option<Self> {
        let day = NaiveDate::from_ymd_opt(2101, 3, 15)?.checked_add_days(Days::new(number as u64))?;
        let text = match self.class.as_ref()? {
            Class::Integer => (23_011 + number).to_string(),
            Class::Time { separator, .. }
                if separator.is_empty() && !matches!(self.value.data_type(), DataType::Timestamp(..)) =>
            {
                day.to_string()
            }
            Class::Time { separator, offset } => format!("{day}{separator:1}13:02:03{offset}"),
            Class::Uuid => format!("f11647ca-c4e0-4000-8000-{number:012x}"),
            Class::Text => format!(" Marker {number} "),
        };
        Some(Self { value: ScalarValue::from(text).cast_to(&self.value.data_type()).ok()?, ..self.clone() })
    }

    /// Returns whether a cached plan can be reused when this constant is compared with a column of this type. That requires the
    /// comparison to be analysed in the same way for all constants of the same kind.
    pub(super) fn suits(&self, column: &DataType) -> bool {
        match (&self.class, column) {
            (_, DataType::Dictionary(_, values)) => self.suits(values),
            (Some(Class::Time { .. }), DataType::Date32 | DataType::Timestamp(..))
            | (Some(Class::Uuid), DataType::FixedSizeBinary(16)) => true,
            (class, _) => column.is_string() || column.is_integer() && *class == Some(Class::Integer),
        }
    }

    /// Converts the constant to the type `to`, or returns `None` if no exact conversion is known.
    /// `is_in_utc` says whether the session's time zone is UTC.
    pub(super) fn literal(&self, to: &DataType, is_in_utc: bool) -> Option<ScalarValue> {
        let text = self.value.try_as_str().flatten();
        match (self.class.as_ref()?, to) {
            (Class::Time { offset, .. }, DataType::Date32 | DataType::Timestamp(..)) => {
                let own = self.value.data_type();
                let is_instant = !offset.is_empty() || zone_of(&own).is_some();
                // Convert between local times and instants only in UTC, because other zones have different offsets
                // on different days.
                let keeps_kind = is_instant == zone_of(to).is_some()
                    && self.type_name.is_none_or(|name| is_instant == (name == "timestamptz"));
                (keeps_kind || is_in_utc && zone_of(to).into_iter().chain(zone_of(&own)).all(is_utc)).then_some(())?;
                let nanos = i128::from(text.map_or_else(|| nanos_of_value(&self.value), nanos_of_text)?);
                let count = (nanos % nanos_of_unit(to) == 0).then(|| nanos / nanos_of_unit(to))?;
                ScalarValue::from(count as i64).cast_to(to).ok()
            }
            (Class::Uuid, DataType::FixedSizeBinary(16)) => {
                Some(ScalarValue::FixedSizeBinary(16, Some(Uuid::try_parse(text?).ok()?.into_bytes().into())))
            }
            (class, _) if text.is_some() && to.is_string() || *class == Class::Integer && to.is_integer() => {
                self.value.cast_to(to).ok()
            }
            _ => None,
        }
    }
}

fn zone_of(data_type: &DataType) -> Option<&str> {
    if let DataType::Timestamp(_, zone) = data_type { zone.as_deref() } else { None }
}

fn class_of(text: &str) -> Option<Class> {
    Some(if text.parse::<i64>().is_ok_and(|number| number.to_string() == text) {
        Class::Integer
    } else if let Some((local, offset)) = split_time(text).filter(|_| nanos_of_text(text).is_some()) {
        Class::Time { separator: local.get(10..11).unwrap_or_default().to_owned(), offset: offset.to_owned() }
    } else if text.len() == 36 && Uuid::try_parse(text).is_ok() {
        Class::Uuid
    } else if text.contains('\0') {
        return None;
    } else {
        Class::Text
    })
}

/// Splits a date like `2031-04-05`, or a timestamp like `2031-04-05 12:00:00.123456+02:00`, into its local part and its offset.
fn split_time(text: &str) -> Option<(&str, &str)> {
    // A template for timestamps, in which each digit is the highest digit allowed at that position.
    const FORM: &[u8] = b"9999-19-39 29:59:59.999999";
    let fits = |&(byte, &form): &(u8, &u8)| match form {
        b'0'..=b'9' => (b'0'..=form).contains(&byte),
        b' ' => matches!(byte, b' ' | b'T'),
        _ => byte == form,
    };
    let (local, offset) = text.split_at(text.bytes().zip(FORM).take_while(fits).count());
    (matches!(local.len(), 19 | 21..) || local.len() == 10 && offset.is_empty()).then_some((local, offset))
}

fn nanos_of_text(text: &str) -> Option<i64> {
    let (local, offset) = split_time(text)?;
    let local = local.replace(' ', "T");
    let time = match offset.len() {
        0 if local.len() == 10 => NaiveDateTime::from(local.parse::<NaiveDate>().ok()?),
        0 => local.parse().ok()?,
        _ if !offset.starts_with(['+', '-', 'Z']) => return None,
        length => DateTime::parse_from_rfc3339(&[local.as_str(), offset, if length == 3 { ":00" } else { "" }].concat())
            .ok()?
            .naive_utc(),
    };
    time.and_utc().timestamp_nanos_opt().filter(|nanos| nanos.abs() < MAX_NANOS)
}

fn nanos_of_value(value: &ScalarValue) -> Option<i64> {
    let count = i64::try_from(value.cast_to(&DataType::Int64).ok()?).ok()?;
    let nanos = i128::from(count) * nanos_of_unit(&value.data_type());
    (nanos.abs() < MAX_NANOS.into()).then_some(nanos as i64)
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::TimeUnit;

    use super::*;

    fn millis(text: &str, type_name: Option<&'static str>, zone: Option<&str>, is_in_utc: bool) -> Option<i64> {
        let to = DataType::Timestamp(TimeUnit::Millisecond, zone.map(Into::into));
        Constant::new(text.into(), type_name).literal(&to, is_in_utc).map(|literal| literal.try_into().unwrap())
    }

    #[test]
    fn times_are_converted_exactly_or_not_at_all() {
        assert_eq!(millis("1970-01-02", None, None, true), Some(86_400_000));
        assert_eq!(millis("1969-12-31T23:59:59.25", None, None, true), Some(-750));
        assert_eq!(millis("1970-01-01 02:00:01+02", None, Some("UTC"), true), Some(1_000));
        for text in ["1970-01-01 00:00:00.0001", "1970-01-01 00:00:60", "1970-02-30", "9999-01-01", "1970-1-1", "1970-01-01 BC"] {
            assert_eq!(millis(text, None, None, true), None, "{text}");
        }
    }

    #[test]
    fn no_local_time_becomes_an_instant_outside_utc() {
        assert_eq!(millis("1970-01-01 00:00:01Z", Some("timestamptz"), Some("UTC"), false), Some(1_000));
        assert_eq!(millis("1970-01-01 00:00:01", None, Some("UTC"), false), None);
        assert_eq!(millis("1970-01-01 00:00:01", None, Some("Europe/London"), true), None);
        assert_eq!(millis("1970-01-01 00:00:01Z", None, None, false), None);
        assert_eq!(millis("1970-01-01 00:00:01Z", Some("timestamp"), Some("UTC"), false), None);
    }

    #[test]
    fn a_marker_has_the_class_of_its_constant() {
        for text in
            ["7", "-7", "007", "", "é", "2031-04-05", "2031-04-05T01:02:03.4-03:30", "123E4567-e89b-12d3-a456-426614174000"]
        {
            let constant = Constant::new(text.into(), None);
            assert_eq!(Constant::new(constant.marker(3).unwrap().value, None).class, constant.class, "{text}");
        }
        assert_eq!(Constant::new("40000".into(), None).literal(&DataType::Int16, true), None);
    }
}
