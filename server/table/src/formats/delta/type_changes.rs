//! Validates the recorded type changes of a field. The Delta protocol requires readers to refuse a table with any change that its
//! section "Type Widening" does not list.

use delta_kernel::schema::{ColumnMetadataKey, MetadataValue, PrimitiveType, StructField};
use flightcache_proto::Result;
use serde::Deserialize;
use serde_json::Value;

use super::FORMAT;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TypeChange {
    from_type: Value,
    to_type: Value,
}

/// Fails unless all type changes of a field are widenings, including the changes of its elements, keys and values.
pub(super) fn check(location: &str, field: &StructField) -> Result<()> {
    let name = field.name();
    let changes = match field.get_config_value(&ColumnMetadataKey::TypeChanges) {
        None => return Ok(()),
        Some(MetadataValue::Other(changes)) => Vec::<TypeChange>::deserialize(changes).ok(),
        Some(_) => None,
    };
    let changes =
        changes.ok_or_else(|| FORMAT.damaged(location, format_args!("column {name:?} has invalid delta.typeChanges")))?;
    let is_widening = |change: &TypeChange| primitive(&change.from_type).zip(primitive(&change.to_type)).is_some_and(widens);
    match changes.iter().find(|change| !is_widening(change)) {
        None => Ok(()),
        Some(TypeChange { from_type, to_type }) => Err(FORMAT.unsupported(
            location,
            format_args!("the type of column {name:?} was changed from {from_type} to {to_type} (delta.typeChanges)"),
        )),
    }
}

/// Parses the name of a primitive type. `char` and `varchar` of any length count as `string`, because they are stored the same
/// way.
fn primitive(name: &Value) -> Option<PrimitiveType> {
    let is_text = name.as_str().is_some_and(|name| name.starts_with("char(") || name.starts_with("varchar("));
    if is_text { Some(PrimitiveType::String) } else { PrimitiveType::deserialize(name).ok() }
}

fn widens((from, to): (PrimitiveType, PrimitiveType)) -> bool {
    use PrimitiveType::{Byte, Date, Decimal, Double, Float, Integer, Long, Short, TimestampNtz, Void};
    // Returns the numbers of digits before and after the decimal point.
    let digits = |kind: &PrimitiveType| match kind {
        Byte | Short | Integer => Some((10, 0)),
        Long => Some((20, 0)),
        Decimal(decimal) => Some((decimal.precision() - decimal.scale(), decimal.scale())),
        _ => None,
    };
    match (&from, &to) {
        (Byte, Short)
        | (Byte | Short, Integer)
        | (Byte | Short | Integer, Long | Double)
        | (Float, Double)
        | (Date, TimestampNtz)
        | (Void, _) => true,
        (_, Decimal(_)) => digits(&from).zip(digits(&to)).is_some_and(|(from, to)| from.0 <= to.0 && from.1 <= to.1),
        _ => from == to,
    }
}
