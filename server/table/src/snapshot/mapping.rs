//! Maps the columns of a table to the columns of one of its files.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{Field, SchemaRef};
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::conflict;
use flightcache_proto::{Error, ErrorKind, Result};
use parking_lot::Mutex;

use super::{DataFile, FileHead, FileOrigin, Snapshot};
use crate::schema::{
    ColumnSource, Conversion, FOLDER_TIME, MappingRules, TimeLevels, absent_value, null_of, position, rules_of_file,
};

/// Maps a table's columns to those of each file.
pub struct ColumnMapper {
    table: SchemaRef,
    rules: MappingRules,
    /// The folder levels from which the column `folder_time` is derived, if the table has that column.
    time: Option<TimeLevels>,
    /// The most recent mapping. Consecutive files usually have the same schema and partition, and so can share it. The lock is
    /// never held across other work.
    last: Mutex<Option<Arc<Mapping>>>,
}

struct Mapping {
    head: Arc<FileHead>,
    partition_values: Vec<(String, ScalarValue)>,
    sources: Arc<Vec<ColumnSource>>,
}

impl Snapshot {
    /// Returns a mapper that finds the table's columns in its files.
    pub fn mapper(&self) -> ColumnMapper {
        ColumnMapper::new(Arc::clone(self.schema()), self.rules.clone())
    }
}

impl ColumnMapper {
    pub fn new(table: SchemaRef, rules: MappingRules) -> Self {
        Self { time: table.fields().iter().find_map(|field| TimeLevels::of(field)), table, rules, last: Mutex::default() }
    }

    pub fn schema(&self) -> &SchemaRef {
        &self.table
    }

    /// Returns the name of the first table column that a file lacks.
    pub fn first_missing(&self, head: &FileHead) -> Option<&str> {
        let found = self.rules.find(self.table.fields(), head.schema.fields());
        self.table.fields().iter().zip(found).find(|(_, column)| column.is_none()).map(|(field, _)| field.name().as_str())
    }

    /// Returns the source of each table column in a file. The errors in these sources do not name the file, because files share
    /// mappings.
    pub fn map(&self, file: &DataFile, head: &Arc<FileHead>) -> Arc<Vec<ColumnSource>> {
        let mut partition_values = file.partition_values();
        let time = self.time.filter(|_| file.origin == FileOrigin::Key).map(|levels| levels.value(file.object.url()));
        partition_values.extend(time.map(|time| (FOLDER_TIME.to_owned(), ScalarValue::TimestampMicrosecond(time, None))));
        let last = || self.last.lock();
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
        let rules = rules_of_file(&self.rules, fields, &partition_values);
        let partitions_win = self.rules.partitions_win || file.origin == FileOrigin::Key;
        let refusal = rules.check(head.schema.fields()).err();
        let sources = fields.iter().zip(rules.find(fields, head.schema.fields())).enumerate().map(|(at, (field, column))| {
            let column = column.filter(|_| !partitions_win || !in_path.contains_key(&at));
            // A column of an unsupported type must neither be read as NULLs nor be decoded.
            if let Some(error) = column.filter(|_| head.rows > 0).and_then(|column| conflict(head.schema.field(column))) {
                return ColumnSource::Unreadable(None, conflict(field).unwrap_or(error));
            }
            let source = match (conflict(field).or_else(|| refusal.clone()), column, in_path.get(&at)) {
                (Some(error), ..) => Err(error),
                (None, Some(column), _) => Self::of_column(field, head, column, &rules),
                (None, None, Some(value)) => partition_value(field, value).map(ColumnSource::Constant),
                (None, None, None) => absent_value(field, &rules).map(ColumnSource::Constant),
            };
            let lacks_values = |source: &ColumnSource| match source {
                ColumnSource::Constant(value) => value.is_null() && head.rows > 0,
                other => other.file_column().is_some_and(|column| head.null_columns.contains(&column) && head.rows > 0),
            };
            let source = source.and_then(|source| {
                if !field.is_nullable() && lacks_values(&source) { Err(self.rules.lacks_values(field)) } else { Ok(source) }
            });
            source.unwrap_or_else(|error| ColumnSource::Unreadable(column, error))
        });
        let sources = Arc::new(sources.collect::<Vec<_>>());
        *last() = Some(Arc::new(Mapping { head: Arc::clone(head), partition_values, sources: Arc::clone(&sources) }));
        sources
    }

    fn of_column(field: &Field, head: &FileHead, column: usize, rules: &MappingRules) -> Result<ColumnSource> {
        let in_file = head.schema.field(column).data_type();
        if in_file == field.data_type() && rules.time_step(in_file, field).is_none() {
            return Ok(ColumnSource::File(column));
        }
        if in_file.is_null() || head.rows == 0 || head.null_columns.contains(&column) {
            return null_of(field).map(ColumnSource::Constant);
        }
        match Conversion::to_field(in_file, field, rules) {
            Some(conversion) => Ok(ColumnSource::Converted(column, Arc::new(conversion))),
            None if rules.is_declared => Err(Error::invalid(format!(
                "column {:?} is {in_file}, which cannot be read as the declared {}",
                field.name(),
                field.data_type()
            ))),
            // The file does not fit the table's schema, so it must have been overwritten since the schema was inferred.
            None => Err(Error::new(
                ErrorKind::Changed,
                format!("column {:?} is now {in_file}, not {}", field.name(), field.data_type()),
            )),
        }
    }
}

/// Casts a partition value to the type of its column.
pub(crate) fn partition_value(field: &Field, value: &ScalarValue) -> Result<ScalarValue> {
    if value.is_null() {
        return null_of(field);
    }
    value.cast_to(field.data_type()).map_err(|_| misfit(field, value))
}

pub(crate) fn misfit(field: &Field, value: &ScalarValue) -> Error {
    Error::invalid(format!(
        "its partition value {:?} is no {}, which column {:?} is; declare a type that fits with PARTITIONED BY",
        value.to_string(),
        field.data_type(),
        field.name()
    ))
}
