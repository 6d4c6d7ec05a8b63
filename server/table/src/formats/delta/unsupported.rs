//! Columns of types that are not supported, such as geometries, intervals and Spark's user-defined types.
//!
//! The kernel refuses a log that names a type unknown to it, so actions are rewritten before the kernel sees them. Each such type
//! becomes `binary`, and its root column gets a metadata entry with the type's name. `schema.rs` turns such a column into one
//! that fails only the requests that read it.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, ListArray, RecordBatch, StringArray, StructArray};
use arrow::datatypes::DataType;
use arrow::error::ArrowError;
use bytes::Bytes;
use delta_kernel::schema::{MetadataValue, PrimitiveType, StructField};
use serde::Deserialize as _;
use serde_json::Value;

use super::schema::of_primitive;

/// The metadata key under which a root column records the name of the unsupported type.
const NOTE: &str = "flightcache.unsupportedType";
/// Maximum size of a checksum file that is rewritten, in bytes, because parsed JSON takes many times its size. The kernel
/// receives a larger file as empty, and works without it.
const MAX_CHECKSUM_BYTES: usize = 4 << 20;

/// Returns the replacement for a string, or `None` if the string needs no change.
type Rewrite = fn(&str) -> Option<String>;

/// The rewrites to apply, each as an action, a field of that action, and the function that rewrites the field's strings.
const REWRITES: [([&str; 2], Rewrite); 3] = [
    (["metaData", "schemaString"], known_schema),
    (["protocol", "readerFeatures"], known_feature),
    (["protocol", "writerFeatures"], known_feature),
];

/// Returns the name of the unsupported type that was replaced in a root column, if any.
pub(super) fn replaced_type(column: &StructField) -> Option<&str> {
    if let MetadataValue::String(name) = column.metadata.get(NOTE)? { Some(name) } else { None }
}

/// Rewrites the actions of a commit or a checkpoint.
pub(super) fn in_actions(actions: RecordBatch) -> Result<RecordBatch, ArrowError> {
    let rewrite = |actions: ArrayRef, (path, rewrite): &([&str; 2], Rewrite)| in_array(&actions, path, *rewrite);
    Ok(REWRITES.iter().try_fold(Arc::new(StructArray::from(actions)) as ArrayRef, rewrite)?.as_struct().into())
}

/// Rewrites a checksum file, which repeats the newest metadata and protocol actions.
pub(super) fn in_checksum(bytes: Bytes) -> Bytes {
    if bytes.len() > MAX_CHECKSUM_BYTES {
        return Bytes::new();
    }
    let Ok(mut checksum) = serde_json::from_slice::<Value>(&bytes) else { return bytes };
    let mut is_changed = false;
    for ([action, field], rewrite) in REWRITES {
        let texts = match checksum.pointer_mut(&format!("/{}/{field}", action.to_lowercase())) {
            Some(Value::Array(texts)) => &mut texts[..],
            text => text.map_or_default(std::slice::from_mut),
        };
        for text in texts {
            if let Some(rewritten) = text.as_str().and_then(rewrite) {
                *text = rewritten.into();
                is_changed = true;
            }
        }
    }
    if is_changed { checksum.to_string().into() } else { bytes }
}

fn in_array(array: &ArrayRef, path: &[&str], rewrite: Rewrite) -> Result<ArrayRef, ArrowError> {
    Ok(match (array.data_type(), path) {
        _ if array.null_count() == array.len() => Arc::clone(array),
        (DataType::Struct(_), [name, rest @ ..]) => {
            let (fields, mut columns, nulls) = array.as_struct().clone().into_parts();
            if let Some((at, _)) = fields.find(name) {
                columns[at] = in_array(&columns[at], rest, rewrite)?;
            }
            Arc::new(StructArray::try_new_with_length(fields, columns, nulls, array.len())?)
        }
        (DataType::List(_), []) => {
            let (item, offsets, texts, nulls) = array.as_list::<i32>().clone().into_parts();
            Arc::new(ListArray::try_new(item, offsets, in_array(&texts, path, rewrite)?, nulls)?)
        }
        (DataType::Utf8, []) => {
            let rewritten = |text: &str| rewrite(text).unwrap_or_else(|| text.to_owned());
            Arc::new(array.as_string::<i32>().iter().map(|text| text.map(rewritten)).collect::<StringArray>())
        }
        _ => Arc::clone(array),
    })
}

/// Replaces the Delta table feature `geospatial` with a harmless feature that `delta_kernel` knows. This is safe because
/// `geospatial` only allows extra column types. Returns `None` for any other feature.
fn known_feature(feature: &str) -> Option<String> {
    (feature == "geospatial").then(|| "vacuumProtocolCheck".to_owned())
}

/// Replaces the unsupported types in a schema's JSON. A malformed schema is left unchanged, so that the kernel reports it.
fn known_schema(text: &str) -> Option<String> {
    let mut schema: Value = serde_json::from_str(text).ok()?;
    let mut is_changed = false;
    for column in schema.get_mut("fields")?.as_array_mut()? {
        if let Some(name) = replace_unsupported(column.get_mut("type")?) {
            column.get_mut("metadata")?.as_object_mut()?.insert(NOTE.to_owned(), name.into());
            is_changed = true;
        }
    }
    is_changed.then(|| schema.to_string())
}

/// Replaces each unsupported type within `kind` with `binary`, and returns the name of the first. Structs keep their shape,
/// because the statistics of files have that shape too.
fn replace_unsupported(kind: &mut Value) -> Option<String> {
    let is_supported = |kind: &Value| PrimitiveType::deserialize(kind).is_ok_and(|kind| of_primitive(&kind).is_some());
    let name = match (kind.as_str(), kind["type"].as_str()) {
        (Some(name), _) => (name != "variant" && !is_supported(kind)).then(|| name.to_owned())?,
        (_, Some("struct" | "array" | "map")) => {
            let within = kind.as_object_mut()?.iter_mut().flat_map(|(key, value)| match (key.as_str(), value) {
                ("fields", Value::Array(fields)) => fields.iter_mut().filter_map(|field| field.get_mut("type")).collect(),
                ("elementType" | "keyType" | "valueType", kind) => vec![kind],
                _ => Vec::new(),
            });
            return within.map(replace_unsupported).fold(None, Option::or);
        }
        (_, name) => [name?].into_iter().chain(kind["class"].as_str().or(kind["pyClass"].as_str())).collect::<Vec<_>>().join(" "),
    };
    *kind = "binary".into();
    Some(name)
}
