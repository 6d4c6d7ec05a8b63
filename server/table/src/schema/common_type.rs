//! Chooses the type of a table's column when the table's files have different types for it.
//!
//! Types widen within their kind, and integers widen to decimals. Two conversions fail for a value that they would change: that
//! of an integer to a double, and that of nanoseconds to microseconds, if some timestamps may lie outside the range of
//! nanoseconds.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType, Field, FieldRef, Fields, IntervalUnit, TimeUnit,
};
use flightcache_datafusion::categories;
use flightcache_datafusion::schema::{EXTENSION_NAME, MIXED_NUMBERS, MIXED_ZONES, UUID};
use flightcache_piece::children;
use flightcache_variant::{as_variant, has_variant_layout, is_variant, unshredded_type};

use super::field_names::by_name;

/// The names that writers use for the UTC time zone.
const UTC_NAMES: [&str; 10] = ["UTC", "utc", "Etc/UTC", "GMT", "Etc/GMT", "Z", "+00", "+0000", "+00:00", "-00:00"];

/// Returns a field that can hold the values of both fields. The result has the name of `a`, and the metadata that both fields
/// agree on. Of two enums, it keeps the one that extends the other.
///
/// Set `is_far` if some timestamps may lie outside the range of nanoseconds. Differing units then widen to microseconds at most.
pub(crate) fn common_field(a: &Field, b: &Field, is_far: bool) -> Option<Field> {
    // Merging a UUID with a string would give bytes, in which one UUID would have two representations.
    let is_uuid = |field: &Field| field.metadata().get(EXTENSION_NAME).is_some_and(|name| name == UUID);
    if is_uuid(a) && b.data_type().is_string() || is_uuid(b) && a.data_type().is_string() {
        return None;
    }
    let mut metadata: HashMap<String, String> = match (a.data_type(), b.data_type()) {
        (DataType::Null, _) => b.metadata().clone(),
        (_, DataType::Null) => a.metadata().clone(),
        _ => a
            .metadata()
            .iter()
            .filter(|(key, value)| b.metadata().get(*key) == Some(value))
            .map(|(k, v)| (k.clone(), v.clone()))
            .chain(categories::common_entry(a, b))
            .collect(),
    };
    let has_integers = |field: &Field| field.data_type().is_integer() || field.metadata().contains_key(MIXED_NUMBERS);
    if (has_integers(a) || has_integers(b)) && (a.data_type().is_floating() || b.data_type().is_floating()) {
        metadata.insert(MIXED_NUMBERS.to_owned(), String::new());
    }
    let is_nullable = a.is_nullable() || b.is_nullable() || a.data_type().is_null() || b.data_type().is_null();
    if (is_variant(a) || is_variant(b)) && !a.data_type().is_null() && !b.data_type().is_null() {
        // Some writers store a variant without annotating the field as a variant.
        let data_type = if a.data_type() == b.data_type() { a.data_type().clone() } else { unshredded_type() };
        let is_stored_so = has_variant_layout(a.data_type()) && has_variant_layout(b.data_type());
        return is_stored_so.then(|| as_variant(Field::new(a.name(), data_type, is_nullable).with_metadata(metadata)));
    }
    Some(Field::new(a.name(), common_type(a.data_type(), b.data_type(), is_far)?, is_nullable).with_metadata(metadata))
}

/// Returns the type to which both types are converted, or `None` if there is no such type.
pub(crate) fn common_type(a: &DataType, b: &DataType, is_far: bool) -> Option<DataType> {
    use DataType::{Date32, Date64, Duration, Interval, Map, Null, Struct, Time32, Time64, Timestamp};
    Some(match (a, b) {
        _ if a == b => a.clone(),
        (Null, other) | (other, Null) => other.clone(),
        _ if a.is_numeric() && b.is_numeric() => common_number(a, b)?,
        _ if is_bytes(a) && is_bytes(b) => common_bytes(a, b),
        (Timestamp(a, a_zone), Timestamp(b, b_zone)) => {
            let zone = match (a_zone, b_zone) {
                _ if a_zone == b_zone => a_zone.clone(),
                // No values change, because Arrow stores them relative to UTC in every zone.
                (Some(a), Some(b)) if [a, b].iter().all(|zone| UTC_NAMES.contains(&&***zone)) => Some("UTC".into()),
                (Some(_), Some(_)) => Some(MIXED_ZONES.into()),
                _ => return None,
            };
            let finest = *a.max(b);
            Timestamp(if is_far && a != b { finest.min(TimeUnit::Microsecond) } else { finest }, zone)
        }
        (Date32 | Date64, Date32 | Date64) => Date64,
        (Time32(a) | Time64(a), Time32(b) | Time64(b)) => match *a.max(b) {
            unit @ (TimeUnit::Second | TimeUnit::Millisecond) => Time32(unit),
            unit => Time64(unit),
        },
        (Duration(a), Duration(b)) => Duration(*a.max(b)),
        (Interval(_), Interval(_)) => Interval(IntervalUnit::MonthDayNano),
        (Struct(a), Struct(b)) => Struct(common_fields(a, b, is_far)?),
        (Map(a, a_is_sorted), Map(b, b_is_sorted)) => {
            // Writers use different names for a map's key and value fields, so these fields are matched by position.
            let pairs = children(a.data_type()).iter().zip(children(b.data_type()));
            let entries = pairs.map(|(a, b)| common_field(a, b, is_far)).collect::<Option<Fields>>()?;
            Map(Arc::new(Field::new(a.name(), Struct(entries), false)), *a_is_sorted && *b_is_sorted)
        }
        _ if is_list(a) && is_list(b) => common_list(a, b, Arc::new(common_field(&children(a)[0], &children(b)[0], is_far)?)),
        _ => return None,
    })
}

pub(super) fn is_list(data_type: &DataType) -> bool {
    use DataType::{FixedSizeList, LargeList, LargeListView, List, ListView};
    matches!(data_type, List(_) | LargeList(_) | ListView(_) | LargeListView(_) | FixedSizeList(..))
}

pub(super) fn is_bytes(data_type: &DataType) -> bool {
    data_type.is_string() || data_type.is_binary() || matches!(data_type, DataType::FixedSizeBinary(_))
}

fn common_fields(a: &Fields, b: &Fields, is_far: bool) -> Option<Fields> {
    let in_b = by_name(a, b);
    let optional = |field: &FieldRef| field.as_ref().clone().with_nullable(true);
    let common = a.iter().zip(&in_b).map(|(field, at)| match at {
        Some(at) => common_field(field, &b[*at], is_far),
        None => Some(optional(field)),
    });
    let added = b.iter().enumerate().filter(|(at, _)| !in_b.contains(&Some(*at))).map(|(_, field)| Some(optional(field)));
    common.chain(added).collect()
}

fn common_list(a: &DataType, b: &DataType, item: FieldRef) -> DataType {
    use DataType::{FixedSizeList, LargeList, LargeListView, List};
    match (a, b) {
        (FixedSizeList(_, a), FixedSizeList(_, b)) if a == b => FixedSizeList(item, *a),
        (LargeList(_) | LargeListView(_), _) | (_, LargeList(_) | LargeListView(_)) => LargeList(item),
        _ => List(item),
    }
}

/// Returns the common type of two string or binary types. A string type combined with a binary type gives a binary type.
fn common_bytes(a: &DataType, b: &DataType) -> DataType {
    let is_large = [a, b].iter().any(|data_type| matches!(data_type, DataType::LargeUtf8 | DataType::LargeBinary));
    match (a.is_string() && b.is_string(), is_large) {
        (true, false) => DataType::Utf8,
        (true, true) => DataType::LargeUtf8,
        (false, false) => DataType::Binary,
        (false, true) => DataType::LargeBinary,
    }
}

fn common_number(a: &DataType, b: &DataType) -> Option<DataType> {
    let wider = if a.primitive_width() >= b.primitive_width() { a } else { b };
    if a.is_floating() && b.is_floating()
        || a.is_signed_integer() && b.is_signed_integer()
        || a.is_unsigned_integer() && b.is_unsigned_integer()
    {
        return Some(wider.clone());
    }
    if a.is_floating() || b.is_floating() {
        return (!a.is_decimal() && !b.is_decimal()).then_some(DataType::Float64);
    }
    if a.is_integer() && b.is_integer() {
        let signed_bytes = |number: &DataType| Some(number.primitive_width()? * if number.is_signed_integer() { 1 } else { 2 });
        match signed_bytes(a).max(signed_bytes(b))? {
            2 => return Some(DataType::Int16),
            4 => return Some(DataType::Int32),
            8 => return Some(DataType::Int64),
            _ => {}
        }
    }
    let (a_whole, a_scale) = digits(a)?;
    let (b_whole, b_scale) = digits(b)?;
    let scale = a_scale.max(b_scale);
    let precision = u8::try_from(a_whole.max(b_whole) + scale).ok().filter(|digits| *digits <= DECIMAL256_MAX_PRECISION)?;
    let is_long = precision > DECIMAL128_MAX_PRECISION || matches!(wider, DataType::Decimal256(..));
    let decimal = if is_long { DataType::Decimal256 } else { DataType::Decimal128 };
    Some(decimal(precision, scale.try_into().ok()?))
}

/// Returns the number of decimal digits that an integer or decimal type has before and after the decimal point.
pub(super) fn digits(number: &DataType) -> Option<(i16, i16)> {
    use DataType::{Decimal32, Decimal64, Decimal128, Decimal256, Int8, Int16, Int32, Int64, UInt8, UInt16, UInt32, UInt64};
    Some(match number {
        Int8 | UInt8 => (3, 0),
        Int16 | UInt16 => (5, 0),
        Int32 | UInt32 => (10, 0),
        Int64 => (19, 0),
        UInt64 => (20, 0),
        Decimal32(precision, scale)
        | Decimal64(precision, scale)
        | Decimal128(precision, scale)
        | Decimal256(precision, scale) => (i16::from(*precision) - i16::from(*scale), i16::from(*scale)),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn common(a: &str, b: &str, is_far: bool) -> Option<DataType> {
        let (a, b) = (a.parse().unwrap(), b.parse().unwrap());
        let common = common_type(&a, &b, is_far);
        assert_eq!(common, common_type(&b, &a, is_far), "{a} and {b}");
        common
    }

    #[test]
    fn types_widen_and_never_overflow() {
        for (a, b, expected) in [
            ("Int8", "Int64", "Int64"),
            ("UInt8", "Int8", "Int16"),
            ("UInt32", "Int64", "Int64"),
            ("UInt32", "Int16", "Int64"),
            ("UInt64", "Int8", "Decimal128(20, 0)"),
            ("Int32", "Float32", "Float64"),
            ("Float16", "Float32", "Float32"),
            ("Decimal128(5, 4)", "Decimal128(10, 2)", "Decimal128(12, 4)"),
            ("Decimal128(38, 0)", "Decimal128(38, 10)", "Decimal256(48, 10)"),
            ("Decimal128(5, 2)", "Int64", "Decimal128(21, 2)"),
            ("Utf8View", "Utf8", "Utf8"),
            ("Utf8", "LargeBinary", "LargeBinary"),
            ("Timestamp(ms, \"+00:00\")", "Timestamp(ns, \"Etc/UTC\")", "Timestamp(ns, \"UTC\")"),
            ("Time32(ms)", "Time64(µs)", "Time64(µs)"),
            ("List(Null)", "LargeList(Utf8)", "LargeList(Utf8)"),
            ("FixedSizeList(2 x Int32)", "FixedSizeList(3 x Int64)", "List(Int64)"),
        ] {
            assert_eq!(common(a, b, false), Some(expected.parse().unwrap()), "{a} and {b}");
        }
        assert_eq!(common("Timestamp(ms)", "Timestamp(ns)", true), Some(DataType::Timestamp(TimeUnit::Microsecond, None)));
    }

    #[test]
    fn other_kinds_have_no_common_type() {
        for (a, b) in [
            ("Int64", "Utf8"),
            ("Boolean", "Int8"),
            ("Decimal128(9, 2)", "Float64"),
            ("Timestamp(µs)", "Timestamp(µs, \"UTC\")"),
            ("Date32", "Timestamp(µs)"),
            ("Decimal256(76, 0)", "Decimal256(76, 1)"),
            ("List(Int64)", "List(Utf8)"),
            ("List(Int64)", "Int64"),
        ] {
            assert_eq!(common(a, b, false), None, "{a} and {b}");
        }
    }
}
