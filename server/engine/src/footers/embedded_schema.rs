//! Checks the Arrow schema that a writer has embedded in a footer, before the Parquet library converts it.
//!
//! The library panics on a type that it does not know, such as the `Int128` of polars. Only the embedded schema says what such a
//! column's bytes mean, so the column must not be read by its Parquet type either.
//!
//! Tests: `python/tests/test_unknown_arrow_types.py`.

use std::collections::HashMap;

use arrow::datatypes::{DataType, Field, FieldRef, Fields, Schema};
use arrow::ipc::{self, Endianness, TimeUnit, Type};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use parquet::arrow::{ARROW_SCHEMA_META_KEY, encode_arrow_schema};
use parquet::file::metadata::KeyValue;

/// A footer's key-value metadata, rewritten so that the library can convert its Arrow schema.
pub(super) struct Rewritten {
    pub(super) entries: Vec<KeyValue>,
    /// Maps the name of each top-level column that contains an unknown Arrow type to the name of the first such type.
    pub(super) unknown_types: HashMap<String, String>,
}

/// Rewrites the Arrow schema in a footer's metadata `entries`, replacing each top-level field of an unknown type with
/// `substitute(index)`. Returns `None` if no rewrite is needed to keep the Parquet library from panicking.
pub(super) fn rewrite(entries: &[KeyValue], substitute: impl Fn(usize) -> Option<FieldRef>) -> Option<Rewritten> {
    // Behave like the Parquet library: use the last schema entry if there are several, and accept the IPC message with or
    // without its marker and length prefix.
    let at = entries.iter().rposition(|entry| entry.key == ARROW_SCHEMA_META_KEY && entry.value.is_some())?;
    let bytes = BASE64_STANDARD.decode(entries[at].value.as_ref()?).ok()?;
    let message = bytes.get(8..).filter(|_| bytes.starts_with(&[0xff; 4])).unwrap_or(&bytes);
    let schema = ipc::root_as_message(message).ok()?.header_as_schema()?;
    if schema.endianness() == Endianness::Little && schema.fields().is_some_and(|all| all.iter().find_map(unknown_type).is_none())
    {
        return None;
    }
    let mut unknown_types = HashMap::new();
    let convert = |(position, field): (usize, ipc::Field<'_>)| {
        let Some(type_name) = unknown_type(field) else { return FieldRef::new(field.into()) };
        let name = field.name().unwrap_or_default();
        unknown_types.insert(name.to_owned(), type_name);
        substitute(position).unwrap_or_else(|| Field::new(name, DataType::Null, true).into())
    };
    let fields: Fields = schema.fields().into_iter().flatten().enumerate().map(convert).collect();
    let pairs = schema.custom_metadata().into_iter().flatten();
    let metadata = pairs.filter_map(|pair| Some((pair.key()?.to_owned(), pair.value()?.to_owned()))).collect();
    let mut entries = entries.to_vec();
    entries[at].value = Some(encode_arrow_schema(&Schema::new_with_metadata(fields, metadata)));
    Some(Rewritten { entries, unknown_types })
}

/// Returns the name of the first type in `field` that the Parquet library cannot convert. The recursion is safe, because the
/// nesting depth was checked when the IPC message was verified.
fn unknown_type(field: ipc::Field<'_>) -> Option<String> {
    let is_known_integer = |int: ipc::Int<'_>| matches!(int.bitWidth(), 8 | 16 | 32 | 64);
    if let Some(int) = field.type_as_int().filter(|int| !is_known_integer(*int)) {
        return Some(format!("{}Int{}", if int.is_signed() { "" } else { "U" }, int.bitWidth()));
    }
    let children = field.children().map_or(0, |children| children.len());
    let is_known = match field.type_type() {
        Type::Null
        | Type::Bool
        | Type::Int
        | Type::Struct_
        | Type::FixedSizeBinary
        | Type::Binary
        | Type::LargeBinary
        | Type::BinaryView
        | Type::Utf8
        | Type::LargeUtf8
        | Type::Utf8View => true,
        Type::List | Type::LargeList | Type::ListView | Type::LargeListView | Type::FixedSizeList | Type::Map => children == 1,
        Type::RunEndEncoded => children == 2,
        Type::FloatingPoint => field.type_as_floating_point().and_then(|float| float.precision().variant_name()).is_some(),
        Type::Date => field.type_as_date().and_then(|date| date.unit().variant_name()).is_some(),
        Type::Timestamp => field.type_as_timestamp().and_then(|time| time.unit().variant_name()).is_some(),
        Type::Duration => field.type_as_duration().and_then(|duration| duration.unit().variant_name()).is_some(),
        Type::Interval => field.type_as_interval().and_then(|interval| interval.unit().variant_name()).is_some(),
        Type::Time => matches!(
            field.type_as_time().map(|time| (time.bitWidth(), time.unit())),
            Some((32, TimeUnit::SECOND | TimeUnit::MILLISECOND) | (64, TimeUnit::MICROSECOND | TimeUnit::NANOSECOND))
        ),
        Type::Decimal => matches!(
            field.type_as_decimal().map(|decimal| (decimal.bitWidth(), decimal.precision(), decimal.scale())),
            Some((32 | 64 | 128 | 256, 0..=255, -128..=127))
        ),
        // This includes unions, which Parquet cannot store.
        _ => false,
    };
    if is_known && field.dictionary().is_none_or(|dictionary| dictionary.indexType().is_some_and(is_known_integer)) {
        return field.children()?.iter().find_map(unknown_type);
    }
    Some(match field.type_type().variant_name() {
        Some(name) => format!("{name} in an unknown form"),
        None => format!("number {} of Arrow", field.type_type().0),
    })
}
