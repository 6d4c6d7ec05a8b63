//! Where the columns of a table are in one of its files.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::ArrayRef;
use arrow::datatypes::{Field, FieldRef, Fields, SchemaRef};
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::{conflict, fixed_bytes};
use flightcache_proto::{Error, ErrorKind, Result};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;

use super::conversion::Conversion;
use super::snapshot::{DataFile, FileHead};

/// Where a file lacks a column, a NULL is repeated for each of its rows. Types whose NULL takes more bytes than this are refused then.
const MAX_CONSTANT_BYTES: u64 = 4 << 10;

/// Where a table column's values come from in one file.
#[derive(Clone, Debug)]
pub enum ColumnSource {
    /// A root column of the file, of the table's type.
    File(usize),
    /// A root column of the file, of another type.
    Converted(usize, Arc<Conversion>),
    /// The same for all rows: a partition value, a default, or NULL.
    Constant(ScalarValue),
    /// Reading the column fails, and reading the others does not. With the root column of the file, if it has one.
    Unreadable(Option<usize>, Error),
}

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

/// Maps a table's columns to those of each file.
pub struct ColumnMapper {
    table: SchemaRef,
    rules: MappingRules,
    /// Files of one schema and partition mostly follow each other, and share a mapping. The lock is never held across other work.
    last: Mutex<Option<Arc<Mapping>>>,
}

struct Mapping {
    head: Arc<FileHead>,
    partition_values: Vec<(String, ScalarValue)>,
    sources: Arc<Vec<ColumnSource>>,
}

impl ColumnSource {
    /// The root column of the file, if it is one.
    pub fn file_column(&self) -> Option<usize> {
        match self {
            Self::File(column) | Self::Converted(column, _) => Some(*column),
            Self::Unreadable(column, _) => *column,
            Self::Constant(_) => None,
        }
    }

    /// The column's values in so many rows. `read` gives those of a root column of the file, in the file's type.
    pub fn values(&self, rows: usize, read: impl FnOnce(usize) -> Result<ArrayRef>) -> Result<ArrayRef> {
        match self {
            Self::File(column) => read(*column),
            Self::Converted(column, conversion) => conversion.apply(&read(*column)?),
            Self::Constant(value) => value.to_array_of_size(rows).map_err(|e| Error::internal(e.to_string())),
            Self::Unreadable(_, error) => Err(error.clone()),
        }
    }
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

/// For each field of a table, its place among a file's fields.
///
/// Names match in any letter case, unless either side has several such names. Those match exactly, and equal ones in their order.
pub(super) fn by_name(table: &[FieldRef], file: &[FieldRef]) -> Vec<Option<usize>> {
    if file.len() <= table.len() && table.iter().zip(file).all(|(a, b)| a.name() == b.name()) {
        return (0..table.len()).map(|at| (at < file.len()).then_some(at)).collect();
    }
    let mut alike: HashMap<String, [Vec<usize>; 2]> = HashMap::new();
    for (side, fields) in [table, file].into_iter().enumerate() {
        for (at, field) in fields.iter().enumerate() {
            alike.entry(field.name().to_lowercase()).or_default()[side].push(at);
        }
    }
    let mut found = vec![None; table.len()];
    for [in_table, mut in_file] in alike.into_values() {
        let is_unique = in_table.len() == 1 && in_file.len() == 1;
        for at in in_table {
            let place = in_file.iter().position(|&other| is_unique || file[other].name() == table[at].name());
            found[at] = place.map(|place| in_file.remove(place));
        }
    }
    found
}

/// The one field of this name: of exactly this name, or else the only one of it in any letter case.
pub(crate) fn position(fields: &[FieldRef], name: &str) -> Option<usize> {
    fields.iter().position(|field| field.name() == name).or_else(|| {
        let name = name.to_lowercase();
        let mut alike = fields.iter().enumerate().filter(|(_, field)| field.name().to_lowercase() == name);
        alike.next().filter(|_| alike.next().is_none()).map(|(at, _)| at)
    })
}

/// The value of a field that a file lacks.
pub(super) fn absent_value(field: &Field, rules: &MappingRules) -> Result<ScalarValue> {
    match field_id(field).and_then(|id| rules.defaults.get(id)) {
        Some(default) => Ok(default.clone()),
        None => null_of(field),
    }
}

fn null_of(field: &Field) -> Result<ScalarValue> {
    if fixed_bytes(field.data_type()) > MAX_CONSTANT_BYTES {
        let message =
            format!("it has no column {:?}; NULLs of type {} in its place would take too much", field.name(), field.data_type());
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    ScalarValue::try_from(field.data_type()).map_err(|e| Error::internal(e.to_string()))
}

impl ColumnMapper {
    pub fn new(table: SchemaRef, rules: MappingRules) -> Self {
        Self { table, rules, last: Mutex::default() }
    }

    /// The source of each column of the table in a file. Errors in it do not name the file, as files share mappings.
    pub fn map(&self, file: &DataFile, head: &Arc<FileHead>) -> Arc<Vec<ColumnSource>> {
        let partition_values = file.partition_values();
        let last = || self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let known = last().clone();
        if let Some(known) = known
            && known.partition_values == partition_values
            && known.head.null_columns == head.null_columns
            && (known.head.rows == 0) == (head.rows == 0)
            && known.head.schema.fields() == head.schema.fields()
        {
            return Arc::clone(&known.sources);
        }
        let fields = self.table.fields();
        let in_path: HashMap<usize, &ScalarValue> =
            partition_values.iter().filter_map(|(name, value)| Some((position(fields, name)?, value))).collect();
        let sources =
            fields.iter().zip(self.rules.find(fields, head.schema.fields())).enumerate().map(|(at, (field, column))| {
                let source = match (conflict(field), column, in_path.get(&at)) {
                    (Some(error), ..) => Err(error),
                    (None, Some(column), _) => self.of_column(field, head, column),
                    (None, None, Some(value)) => partition_value(field, value).map(ColumnSource::Constant),
                    (None, None, None) => absent_value(field, &self.rules).map(ColumnSource::Constant),
                };
                source.unwrap_or_else(|error| ColumnSource::Unreadable(column, error))
            });
        let sources = Arc::new(sources.collect::<Vec<_>>());
        *last() = Some(Arc::new(Mapping { head: Arc::clone(head), partition_values, sources: Arc::clone(&sources) }));
        sources
    }

    fn of_column(&self, field: &Field, head: &FileHead, column: usize) -> Result<ColumnSource> {
        let in_file = head.schema.field(column).data_type();
        if in_file == field.data_type() {
            return Ok(ColumnSource::File(column));
        }
        if in_file.is_null() || head.rows == 0 || head.null_columns.contains(&column) {
            return null_of(field).map(ColumnSource::Constant);
        }
        match Conversion::between(in_file, field.data_type(), &self.rules) {
            Some(conversion) => Ok(ColumnSource::Converted(column, Arc::new(conversion))),
            None if self.rules.is_declared => Err(Error::invalid(format!(
                "column {:?} is {in_file}, which cannot be read as the declared {}",
                field.name(),
                field.data_type()
            ))),
            // The schema was made from another version of the file.
            None => Err(Error::new(
                ErrorKind::Changed,
                format!("column {:?} is now {in_file}, not {}", field.name(), field.data_type()),
            )),
        }
    }
}

/// A partition's value in its column's type.
pub(super) fn partition_value(field: &Field, value: &ScalarValue) -> Result<ScalarValue> {
    if value.is_null() {
        return null_of(field);
    }
    value.cast_to(field.data_type()).map_err(|_| {
        Error::invalid(format!(
            "its partition value {:?} is no {}, which column {:?} is",
            value.to_string(),
            field.data_type(),
            field.name()
        ))
    })
}

#[cfg(test)]
mod tests;
