//! Mapping rules that hold for one file only. A table format states them among the file's partition values, under names that no
//! column has.
//!
//! - Iceberg has identity partitions on fields within structs. The partition value becomes the field's default for that one file.
//!   It therefore applies wherever a default does, at any depth, and takes precedence over the table's own default.
//! - In a `DuckLake`, a file can have its own name mapping, which takes precedence over the file's field ids.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use arrow::array::{Array as _, StructArray};
use arrow::datatypes::{DataType, Field, Fields};
use datafusion::common::ScalarValue;

use super::rules::{FieldNames, MappingRules, absent_value, field_id};

/// Prefix that marks a nested field among a file's partition values. The field's id follows. No column name has this prefix.
const PREFIX: &str = "\0field ";

/// The first partition value of a file with a name mapping.
const MAPPING: &str = "\0mapping";
/// Prefix that marks the name of a field in such a file. The field's id follows.
const NAME_PREFIX: &str = "\0name ";

pub(crate) fn name_of(id: i32) -> String {
    format!("{PREFIX}{id}")
}

/// Returns the partition values that state the names of a file's fields, which are given by field id.
pub(crate) fn mapped_names(names: &BTreeMap<i64, String>) -> Vec<(String, ScalarValue)> {
    let names = names.iter().map(|(id, name)| (format!("{NAME_PREFIX}{id}"), name.as_str().into()));
    std::iter::once((MAPPING.to_owned(), ScalarValue::Null)).chain(names).collect()
}

/// Returns the mapping rules for a file, with the name mapping or the defaults that its partition `values` state.
pub(crate) fn rules_of_file<'a>(
    rules: &'a MappingRules,
    table: &Fields,
    values: &[(String, ScalarValue)],
) -> Cow<'a, MappingRules> {
    if values.first().is_some_and(|(name, _)| name == MAPPING) {
        let names =
            values.iter().filter_map(|(name, value)| Some((name.strip_prefix(NAME_PREFIX)?.to_owned(), vec![value.to_string()])));
        return Cow::Owned(MappingRules {
            by_field_id: false,
            by_name: FieldNames::Mapped(Arc::new(names.collect())),
            ..rules.clone()
        });
    }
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

/// Sets the defaults of a field and its descendants from the `stated` partition values. Returns the field's new default, if any.
fn add_defaults(field: &Field, stated: &HashMap<&str, &ScalarValue>, rules: &mut MappingRules) -> Option<ScalarValue> {
    let id = field_id(field)?;
    let default = match field.data_type() {
        // A file may lack the whole struct. A partition value for one of the struct's fields shows that the struct is not NULL.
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
