//! How a format finds a table's fields in a file, and what stands for those that the file lacks.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{Field, Fields};
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::fixed_bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;

use super::field_names::by_name;

/// Where a file lacks a column, a NULL is repeated for each of its rows. Types whose NULL takes more bytes than this are refused then.
const MAX_CONSTANT_BYTES: u64 = 4 << 10;

/// How a table's columns are found in its files.
#[derive(Clone, Debug, Default)]
pub struct MappingRules {
    /// Fields are found by their Parquet field ids, at every level. Fields of a file that has no ids are still found by name.
    pub by_field_id: bool,
    /// The values of fields that a file lacks, by field id.
    pub defaults: Arc<HashMap<String, ScalarValue>>,
    /// A user declared the types, so they may be narrower than a file's.
    pub is_declared: bool,
}

impl MappingRules {
    /// For each field of a table, its place among a file's fields.
    pub(super) fn find(&self, table: &Fields, file: &Fields) -> Vec<Option<usize>> {
        if !self.by_field_id || file.iter().all(|field| field_id(field).is_none()) {
            return by_name(table, file);
        }
        let places: HashMap<&String, usize> =
            file.iter().enumerate().filter_map(|(at, field)| Some((field_id(field)?, at))).collect();
        table.iter().map(|field| places.get(field_id(field)?).copied()).collect()
    }
}

fn field_id(field: &Field) -> Option<&String> {
    field.metadata().get(PARQUET_FIELD_ID_META_KEY)
}

/// The value of a field that a file lacks.
pub(super) fn absent_value(field: &Field, rules: &MappingRules) -> Result<ScalarValue> {
    match field_id(field).and_then(|id| rules.defaults.get(id)) {
        Some(default) => Ok(default.clone()),
        None => null_of(field),
    }
}

pub(super) fn null_of(field: &Field) -> Result<ScalarValue> {
    if fixed_bytes(field.data_type()) > MAX_CONSTANT_BYTES {
        let message =
            format!("it has no column {:?}; NULLs of type {} in its place would take too much", field.name(), field.data_type());
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    ScalarValue::try_from(field.data_type()).map_err(|e| Error::internal(e.to_string()))
}
