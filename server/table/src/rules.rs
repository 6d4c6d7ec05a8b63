//! How a format finds a table's fields in a file, and what stands for those that the file lacks.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{Field, FieldRef, Fields};
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::fixed_bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;

use super::field_names::{by_name, position};

/// Where a file lacks a column, a NULL is repeated for each of its rows. Types whose NULL takes more bytes than this are refused then.
const MAX_CONSTANT_BYTES: u64 = 4 << 10;

/// How a table's columns are found in its files.
#[derive(Clone, Debug, Default)]
pub struct MappingRules {
    /// Fields are found by their Parquet field ids, at every level, in files that have ids.
    pub by_field_id: bool,
    /// How they are found otherwise.
    pub by_name: FieldNames,
    /// A partition value holds even if the file has a column of that name.
    pub partitions_win: bool,
    /// The values of fields that a file lacks, by field id.
    pub defaults: Arc<HashMap<String, ScalarValue>>,
    /// A user or the table's metadata states the types, so they may be narrower than a file's.
    pub is_declared: bool,
    /// The URL or name of an Iceberg or Delta table, for messages.
    pub table: Option<Arc<str>>,
}

/// The names that a table's fields have in its files.
#[derive(Clone, Debug, Default)]
pub enum FieldNames {
    /// Their own.
    #[default]
    Own,
    /// These, by field id. A field without an id has its own.
    Mapped(Arc<HashMap<String, Vec<String>>>),
    /// Columns were renamed, and nothing says what the files call them.
    Unknown,
}

impl MappingRules {
    /// For each field of a table, its place among a file's fields.
    pub(super) fn find(&self, table: &Fields, file: &Fields) -> Vec<Option<usize>> {
        match &self.by_name {
            _ if self.uses_ids(file) && table.iter().any(|field| field_id(field).is_some()) => {
                let places: HashMap<&String, usize> =
                    file.iter().enumerate().filter_map(|(at, field)| Some((field_id(field)?, at))).collect();
                table.iter().map(|field| places.get(field_id(field)?).copied()).collect()
            }
            FieldNames::Own | FieldNames::Unknown => by_name(table, file),
            FieldNames::Mapped(names) => by_mapped_name(table, file, names),
        }
    }

    /// Refuses a file whose columns cannot be told apart.
    pub(super) fn check(&self, file: &Fields) -> Result<()> {
        if self.uses_ids(file) || !matches!(self.by_name, FieldNames::Unknown) {
            return Ok(());
        }
        let message =
            "it has no field ids, columns were renamed, and the Iceberg table has no name mapping (schema.name-mapping.default)";
        Err(Error::new(ErrorKind::Unsupported, message))
    }

    /// The error of a file that has NULLs in a required column, or lacks it.
    pub fn lacks_values(&self, field: &Field) -> Error {
        let table = self.table.as_deref().map(|table| format!(" {table}")).unwrap_or_default();
        let message =
            format!("the table{table} requires a value in column {:?}, and this file has rows without one", field.name());
        // A directory's schema was made from another version of the file.
        Error::new(if self.is_declared { ErrorKind::Corrupt } else { ErrorKind::Changed }, message)
    }

    fn uses_ids(&self, file: &Fields) -> bool {
        self.by_field_id && file.iter().any(|field| field_id(field).is_some())
    }
}

/// A name matches exactly, or else in any letter case if no other field has that column.
fn by_mapped_name(table: &Fields, file: &Fields, names: &HashMap<String, Vec<String>>) -> Vec<Option<usize>> {
    let names_of = |field: &FieldRef| match field_id(field) {
        Some(id) => names.get(id).cloned().unwrap_or_default(),
        None => vec![field.name().clone()],
    };
    let places: HashMap<&String, usize> = file.iter().enumerate().map(|(at, field)| (field.name(), at)).collect();
    let mut found: Vec<Option<usize>> =
        table.iter().map(|field| names_of(field).iter().find_map(|name| places.get(name).copied())).collect();
    for (at, field) in table.iter().enumerate() {
        if found[at].is_none() {
            found[at] =
                names_of(field).iter().filter_map(|name| position(file, name)).find(|&place| !found.contains(&Some(place)));
        }
    }
    found
}

pub(super) fn field_id(field: &Field) -> Option<&String> {
    field.metadata().get(PARQUET_FIELD_ID_META_KEY)
}

pub(super) fn with_field_id(mut field: Field, id: i64) -> Field {
    field.metadata_mut().insert(PARQUET_FIELD_ID_META_KEY.to_owned(), id.to_string());
    field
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
