//! The rules by which a table format finds a table's fields in a file, and fills in the fields that the file lacks.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Fields, TimeUnit};
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::fixed_bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;

use super::field_names::{by_name, position};

/// Maximum size in bytes of the NULL that replaces a missing column. The limit exists because the NULL is repeated for every row.
const MAX_CONSTANT_BYTES: u64 = 4 << 10;

/// How a table's columns are found in its files.
#[derive(Clone, Debug, Default)]
pub struct MappingRules {
    /// Whether fields are matched by Parquet field id, at every nesting level, in files that have field ids.
    pub by_field_id: bool,
    /// The names by which fields are matched when field ids are not used.
    pub by_name: FieldNames,
    /// Whether a partition value takes precedence over a file's column of the same name. In a directory, it always does.
    pub partitions_win: bool,
    /// The default values for fields that a file lacks, by field id.
    pub defaults: Arc<HashMap<String, ScalarValue>>,
    /// The steps to which finer times are rounded, in nanoseconds, by field id.
    pub time_steps_ns: Arc<HashMap<String, i64>>,
    /// Whether a user or the table's metadata declares the types. Declared types may be narrower than a file's types.
    pub is_declared: bool,
    /// The URL or name of an Iceberg or Delta table, for messages.
    pub table: Option<Arc<str>>,
}

/// The names that a table's fields have in its files.
#[derive(Clone, Debug, Default)]
pub enum FieldNames {
    /// The files use the same names as the table.
    #[default]
    Own,
    /// The possible names in the files, by field id. A field without an id uses its name in the table.
    Mapped(Arc<HashMap<String, Vec<String>>>),
    /// Columns were renamed, and their names in the files are not recorded.
    Unknown,
}

impl MappingRules {
    /// Returns, for each field of a table, the index of the matching field of a file.
    pub(crate) fn find(&self, table: &Fields, file: &Fields) -> Vec<Option<usize>> {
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

    /// Returns the number of units of `in_file` to which its times are rounded for the table's `field`, if they are too fine.
    pub(crate) fn time_step(&self, in_file: &DataType, field: &Field) -> Option<i64> {
        let DataType::Timestamp(unit, _) = in_file else { return None };
        let unit_ns = 1_000_i64.pow(TimeUnit::Nanosecond as u32 - *unit as u32);
        Some(self.time_steps_ns.get(field_id(field)?)? / unit_ns).filter(|step| *step > 1)
    }

    /// Fails if a file's columns can be identified neither by field id nor by name.
    pub(crate) fn check(&self, file: &Fields) -> Result<()> {
        if self.uses_ids(file) || !matches!(self.by_name, FieldNames::Unknown) {
            return Ok(());
        }
        let message = "it has no field ids, and the table has no name mapping, which a DuckLake always needs, and an Iceberg table once \
             columns were renamed (schema.name-mapping.default)";
        Err(Error::new(ErrorKind::Unsupported, message))
    }

    /// Returns the error for a file that lacks a required column, or has NULLs in it.
    pub fn lacks_values(&self, field: &Field) -> Error {
        let table = self.table.as_deref().map_or_default(|table| format!(" {table}"));
        let message =
            format!("the table{table} requires a value in column {:?}, and this file has rows without one", field.name());
        // An inferred schema requires a value only if the files had no NULLs at the time. So this file must have been
        // overwritten, and the error is `Changed`. With a declared schema, the file is corrupt.
        Error::new(if self.is_declared { ErrorKind::Corrupt } else { ErrorKind::Changed }, message)
    }

    fn uses_ids(&self, file: &Fields) -> bool {
        self.by_field_id && file.iter().any(|field| field_id(field).is_some())
    }
}

/// Matches a table's fields to a file's fields by their mapped `names`. Exact matches come first. A name may then match in
/// another letter case, if no other field has taken that column.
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

pub(crate) fn field_id(field: &Field) -> Option<&String> {
    field.metadata().get(PARQUET_FIELD_ID_META_KEY)
}

pub(crate) fn with_field_id(mut field: Field, id: i64) -> Field {
    field.metadata_mut().insert(PARQUET_FIELD_ID_META_KEY.to_owned(), id.to_string());
    field
}

/// Returns the value for a field that a file lacks: the field's default, or else NULL.
pub(crate) fn absent_value(field: &Field, rules: &MappingRules) -> Result<ScalarValue> {
    match field_id(field).and_then(|id| rules.defaults.get(id)) {
        Some(default) => Ok(default.clone()),
        None => null_of(field),
    }
}

pub(crate) fn null_of(field: &Field) -> Result<ScalarValue> {
    if fixed_bytes(field.data_type()) > MAX_CONSTANT_BYTES {
        let message = format!(
            "it has no column {:?}; NULLs of type {} in its place would take too much memory",
            field.name(),
            field.data_type()
        );
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    ScalarValue::try_from(field.data_type()).map_err(Error::internal_from)
}
