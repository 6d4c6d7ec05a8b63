//! Merges the schema of a directory from the schemas of its files and from its `key=value` directories.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use flightcache_datafusion::schema::{ICEBERG_SCHEMA, conflict, conflicting_field};

use crate::definition::Declaration;
use crate::schema::{TimeLevels, by_name, common_field, common_type, position};
use crate::snapshot::{DataFile, FileHead, TimestampNeed, file_metadata, partition_value};

/// A file, with the facts from its footer.
pub(crate) type OpenedFile = (DataFile, Arc<FileHead>);

/// The state of one column while the schemas of the files are merged.
struct MergedColumn<'a> {
    field: FieldRef,
    /// The URL of the first file that has values in the column, and the column's type there. While `None`, the type is
    /// provisional.
    first: Option<(&'a str, &'a DataType)>,
    conflict: Option<String>,
}

/// Returns the merged schema: the files' columns in order of first appearance, followed by the partition columns that no file
/// has.
///
/// A column is nullable if it is nullable or missing in any file. A column without a common type is kept, and fails the scans
/// that use it.
pub(super) fn merged(files: &[OpenedFile], partitions: &[Field], declared: &Declaration) -> SchemaRef {
    if let ([(_, head)], []) = (files, partitions)
        && declared.fields.is_empty()
        && !head.schema.metadata().contains_key(ICEBERG_SCHEMA)
    {
        return Arc::clone(&head.schema);
    }
    let mut fields = file_columns(files);
    for partition in partitions {
        match position(&fields, partition.name()) {
            Some(at) => fields[at] = Arc::new(with_partition(&fields[at], partition, files)),
            None => fields.push(Arc::new(partition.clone())),
        }
    }
    for field in declared_fields(declared, partitions) {
        match position(&fields, field.name()) {
            Some(at) => fields[at] = Arc::new(field),
            None => fields.push(Arc::new(field)),
        }
    }
    let heads: Vec<_> = files.iter().map(|(_, head)| head).collect();
    Arc::new(Schema::new_with_metadata(fields, file_metadata::common(&heads)))
}

/// Returns the declared columns, and `folder_time` if the table has it. A partition column without a declared type gets the type
/// inferred from its values.
pub(super) fn declared_fields(declared: &Declaration, partitions: &[Field]) -> Vec<Field> {
    let typed = |field: &Field| {
        if !field.data_type().is_null() || conflict(field).is_some() {
            return field.clone();
        }
        let inferred = named(partitions, field.name()).next();
        inferred
            .map_or_else(|| field.clone().with_data_type(DataType::Utf8), |partition| partition.clone().with_name(field.name()))
    };
    let time = partitions.last().filter(|last| TimeLevels::of(last).is_some());
    declared.fields.iter().map(typed).chain(time.cloned()).collect()
}

/// Returns the lower-case names of the timestamp columns that must use microseconds, because their values may lie outside the
/// range of nanosecond timestamps.
fn far_columns(files: &[OpenedFile]) -> HashSet<String> {
    let mut needs = HashMap::new();
    for (_, head) in files {
        for &(column, need) in &head.timestamp_needs {
            let greatest = needs.entry(head.schema.field(column).name().to_lowercase()).or_insert(need);
            *greatest = need.max(*greatest);
        }
    }
    needs.into_iter().filter(|(_, need)| *need != TimestampNeed::Digits).map(|(name, _)| name).collect()
}

fn file_columns(files: &[OpenedFile]) -> Vec<FieldRef> {
    let far = far_columns(files);
    let mut columns: Vec<MergedColumn<'_>> = Vec::new();
    let mut seen = HashSet::new();
    // Files without rows come last, because they may only add columns and must not affect types.
    let (with_rows, without_rows): (Vec<_>, Vec<_>) = files.iter().partition(|(_, head)| head.rows > 0);
    for (file, head) in with_rows.into_iter().chain(without_rows) {
        let is_first = seen.is_empty();
        // Files with the same schema share one allocation of its fields, so comparing pointers is enough.
        if !seen.insert((head.schema.fields().as_ptr(), &head.null_columns, head.rows == 0)) {
            continue;
        }
        let fields = head.schema.fields();
        let known: Vec<FieldRef> = columns.iter().map(|column| Arc::clone(&column.field)).collect();
        let values_of = |at: usize| {
            let data_type = fields[at].data_type();
            (head.rows > 0 && !data_type.is_null() && !head.null_columns.contains(&at)).then(|| (file.object.url(), data_type))
        };
        let mut is_new = vec![true; fields.len()];
        for (column, found) in columns.iter_mut().zip(by_name(&known, fields)) {
            match found {
                Some(at) => {
                    is_new[at] = false;
                    column.merge(&fields[at], values_of(at), head.rows, &far);
                }
                None if head.rows > 0 => column.field = nullable(&column.field),
                None => {}
            }
        }
        for (at, field) in fields.iter().enumerate().filter(|(at, _)| is_new[*at]) {
            let field = if is_first { Arc::clone(field) } else { nullable(field) };
            columns.push(MergedColumn { field, first: values_of(at), conflict: None });
        }
    }
    let finish = |column: MergedColumn<'_>| {
        column
            .conflict
            .map_or_else(|| Arc::clone(&column.field), |message| Arc::new(conflicting_field(column.field.name(), message)))
    };
    columns.into_iter().map(finish).collect()
}

impl<'a> MergedColumn<'a> {
    /// Merges the field of one more file into this column. `values` holds the file's URL and the column's type in that file, or
    /// is `None` if the column has no values there.
    fn merge(&mut self, field: &FieldRef, values: Option<(&'a str, &'a DataType)>, rows: u64, far: &HashSet<String>) {
        let renamed = |name: &String| Arc::new(field.as_ref().clone().with_name(name).with_nullable(true));
        match (self.first, values) {
            (None, None) if self.field.data_type().is_null() => self.field = renamed(self.field.name()),
            (_, None) if rows > 0 => self.field = nullable(&self.field),
            (_, None) => {}
            (None, Some(_)) => {
                self.field = renamed(self.field.name());
                self.first = values;
            }
            (Some(_), Some(_)) if self.conflict.is_some() || self.field == *field => {}
            (Some(first), Some(other)) => match common_field(&self.field, field, far.contains(&field.name().to_lowercase())) {
                Some(common) => self.field = Arc::new(common),
                None => self.conflict = Some(no_common_type(self.field.name(), first, other)),
            },
        }
    }
}

/// Returns the field for a column that is stored in some files, and also given by `key=value` directories.
fn with_partition(field: &Field, partition: &Field, files: &[OpenedFile]) -> Field {
    let name = partition.name().to_lowercase();
    let has_column = |head: &FileHead| position(head.schema.fields(), field.name()).is_some();
    let misfit = files.iter().filter(|(_, head)| head.rows > 0).find(|(file, _)| {
        file.partition_values()
            .iter()
            .any(|(other, value)| other.to_lowercase() == name && partition_value(field, value).is_err())
    });
    let Some((misfit, _)) = misfit.filter(|_| conflict(field).is_none()) else {
        return field.clone().with_metadata(
            field.metadata().iter().chain(partition.metadata()).map(|(key, value)| (key.clone(), value.clone())).collect(),
        );
    };
    common_type(field.data_type(), partition.data_type(), false).map_or_else(
        || {
            let first = files.iter().find(|(_, head)| has_column(head)).map_or("", |(file, _)| file.object.url());
            let message = no_common_type(field.name(), (first, field.data_type()), (misfit.object.url(), partition.data_type()));
            conflicting_field(field.name(), message)
        },
        |common| Field::new(field.name(), common, true),
    )
}

/// Returns the fields that have this name in any letter case.
pub(super) fn named<'a>(fields: &'a [Field], name: &str) -> impl Iterator<Item = &'a Field> {
    fields.iter().filter(move |field| field.name().to_lowercase() == name.to_lowercase())
}

fn nullable(field: &FieldRef) -> FieldRef {
    if field.is_nullable() { Arc::clone(field) } else { Arc::new(field.as_ref().clone().with_nullable(true)) }
}

fn no_common_type(name: &str, (a_url, a): (&str, &DataType), (b_url, b): (&str, &DataType)) -> String {
    format!(
        "column {name:?} is {a} in {a_url} and {b} in {b_url}, which have no common type: leave the column out, or read the files apart"
    )
}
