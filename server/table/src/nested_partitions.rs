//! Iceberg's identity partitions of fields within structs. A file that lacks such a field has its partition's value there.
//!
//! The value becomes the field's default in that one file. So it is found wherever a default is: at any depth, and before the
//! table's own.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{Array as _, StructArray};
use arrow::datatypes::{DataType, Field, Fields};
use datafusion::common::ScalarValue;

use super::rules::{MappingRules, absent_value, field_id};

/// Begins the name of such a value among a file's partition values, before the field's id. No column's name begins so.
const PREFIX: &str = "\0field ";

pub(super) fn name_of(id: i32) -> String {
    format!("{PREFIX}{id}")
}

/// The rules for a file with these partition values.
pub(super) fn rules_of_file<'a>(
    rules: &'a MappingRules,
    table: &Fields,
    values: &[(String, ScalarValue)],
) -> Cow<'a, MappingRules> {
    let stated: HashMap<&str, &ScalarValue> =
        values.iter().filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value))).collect();
    if stated.is_empty() || !rules.by_field_id {
        return Cow::Borrowed(rules);
    }
    let mut rules = rules.clone();
    for column in table {
        add_defaults(column, &stated, &mut rules);
    }
    Cow::Owned(rules)
}

/// Sets the defaults of a field and of those within it. Returns the field's own, if it has changed.
fn add_defaults(field: &Field, stated: &HashMap<&str, &ScalarValue>, rules: &mut MappingRules) -> Option<ScalarValue> {
    let id = field_id(field)?;
    let default = match field.data_type() {
        // A file may lack the whole struct. A value within it shows that it is not NULL.
        DataType::Struct(fields) => {
            let changed: Vec<_> = fields.iter().map(|field| add_defaults(field, stated, rules)).collect();
            let before = match rules.defaults.get(id) {
                Some(ScalarValue::Struct(before)) if before.is_valid(0) => Some(before),
                _ => None,
            };
            changed.iter().flatten().find(|value| before.is_some() || !value.is_null())?;
            let column = |(at, changed): (usize, Option<ScalarValue>)| match (changed, before) {
                (Some(value), _) => value.to_array().ok(),
                (None, Some(before)) => Some(Arc::clone(before.column(at))),
                (None, None) => absent_value(&fields[at], rules).ok()?.to_array().ok(),
            };
            let columns = changed.into_iter().enumerate().map(column).collect::<Option<_>>()?;
            ScalarValue::Struct(Arc::new(StructArray::try_new(fields.clone(), columns, None).ok()?))
        }
        _ => ScalarValue::clone(stated.get(id.as_str())?),
    };
    Arc::make_mut(&mut rules.defaults).insert(id.clone(), default.clone());
    Some(default)
}
