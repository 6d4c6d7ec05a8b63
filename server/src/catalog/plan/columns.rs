//! The columns of a table that consists of several objects, and where their values come from in each object.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::datatypes::{Field, Schema};
use datafusion::common::ScalarValue;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest};

use super::super::schema::{FileSchema, fixed_bytes};
use super::footer_ref::FooterRef;
use super::{ColumnSource, ScanPlan};
use crate::object::{HiveColumns, hive_value};

/// Where an object lacks a column, a NULL is repeated for each of its rows. Types whose NULL takes more bytes than this are refused then.
const MAX_CONSTANT_BYTES: u64 = 4 << 10;
/// An error about an unknown column lists no more columns than this.
const MAX_LISTED_COLUMNS: usize = 20;

/// The schema of all objects together: first the files' columns, in the order in which they first appear, then the partition columns that
/// no file has.
///
/// A column is nullable if some file says so, or lacks it. Its type has to be the same in all files.
pub(super) fn table_schema(footers: &[&FooterRef]) -> Result<Schema> {
    let mut metadata = HashMap::new();
    let mut fields: Vec<Field> = Vec::new();
    let mut positions: HashMap<String, usize> = HashMap::new();
    let mut last: Option<&Arc<FileSchema>> = None;
    for (index, footer) in footers.iter().enumerate() {
        // Files of one schema mostly follow each other: all but the first change nothing.
        if last.replace(&footer.schema).is_some_and(|last| Arc::ptr_eq(last, &footer.schema)) {
            continue;
        }
        let schema = &footer.schema.arrow;
        if index == 0 {
            metadata.clone_from(schema.metadata());
        }
        let mut missing = fields.len();
        for field in schema.fields() {
            // The names of a single file need not be unique.
            match positions.get(field.name()).filter(|_| footers.len() > 1) {
                Some(&known) if fields[known].data_type() == field.data_type() || field.data_type().is_null() => {
                    missing -= 1;
                    if field.is_nullable() {
                        fields[known] = fields[known].clone().with_nullable(true);
                    }
                }
                // A writer that saw no value of a column did not know its type.
                Some(&known) if fields[known].data_type().is_null() => {
                    missing -= 1;
                    fields[known] = field.as_ref().clone().with_nullable(true);
                }
                Some(&known) => {
                    let message = format!(
                        "column {:?} is {} in {} and {} in an earlier object: read them apart",
                        field.name(),
                        field.data_type(),
                        footer.object.url(),
                        fields[known].data_type()
                    );
                    return Err(Error::invalid(message));
                }
                None => {
                    positions.insert(field.name().clone(), fields.len());
                    let field = field.as_ref().clone();
                    fields.push(if index > 0 { field.with_nullable(true) } else { field });
                }
            }
        }
        if missing > 0 && index > 0 {
            // This file lacks a column that an earlier one has.
            for field in &mut fields {
                if schema.index_of(field.name()).is_err() {
                    *field = field.clone().with_nullable(true);
                }
            }
        }
    }
    let hive = HiveColumns::infer(footers.iter().map(|footer| footer.object.path_in_source()));
    fields.extend(hive.fields().into_iter().filter(|field| !positions.contains_key(field.name())));
    Ok(Schema::new_with_metadata(fields, metadata))
}

/// The columns that a request names, as indexes into the table's schema; all of them if it names none.
pub(super) fn output_columns(request: &ScanRequest, table: &Schema) -> Result<Vec<usize>> {
    let Some(names) = &request.columns else { return Ok((0..table.fields().len()).collect()) };
    let find = |name: &String| {
        table.fields().iter().position(|field| field.name() == name).ok_or_else(|| {
            let known: Vec<_> = table.fields().iter().take(MAX_LISTED_COLUMNS).map(|field| field.name().as_str()).collect();
            let more = if table.fields().len() > MAX_LISTED_COLUMNS { ", …" } else { "" };
            Error::new(ErrorKind::NotFound, format!("{}: no column {name:?}; there are {}{more}", request.url, known.join(", ")))
        })
    };
    names.iter().map(find).collect()
}

/// Maps the table's columns to those of each object. Objects of one schema mostly follow each other, so the last mapping is kept and shared.
#[derive(Default)]
pub(super) struct ColumnMapper(Mutex<Option<(Arc<FileSchema>, ColumnMapping)>>);

/// The source of each table column in one object.
type ColumnMapping = Arc<Vec<ColumnSource>>;

impl ColumnMapper {
    pub(super) fn map(&self, plan: &ScanPlan, footer: &FooterRef) -> Result<ColumnMapping> {
        let last = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, mapping)) = last().as_ref().filter(|(schema, _)| Arc::ptr_eq(schema, &footer.schema)) {
            return Ok(Arc::clone(mapping));
        }
        let mut has_partition_values = false;
        let source = |(index, field): (usize, &Arc<Field>)| {
            let value = match file_column(plan, footer, index, field)? {
                Some(FileColumn::Typed(column)) => return Ok(ColumnSource::File(column)),
                Some(FileColumn::AllNull) => None,
                None => hive_value(footer.object.path_in_source(), field.name(), field.data_type()),
            };
            has_partition_values |= value.is_some();
            value.map_or_else(|| null_of(field, footer), Ok).map(ColumnSource::Constant)
        };
        let mapping: ColumnMapping = Arc::new(plan.table.fields().iter().enumerate().map(source).collect::<Result<_>>()?);
        // The next object may lie in another directory.
        if !has_partition_values {
            *last() = Some((Arc::clone(&footer.schema), Arc::clone(&mapping)));
        }
        Ok(mapping)
    }
}

/// What a file has of a column of the table.
enum FileColumn {
    /// A root column of the table's type.
    Typed(usize),
    /// A column without a type: its writer saw no value.
    AllNull,
}

/// What a file has of a column of the table; `None` if it lacks the column.
fn file_column(plan: &ScanPlan, footer: &FooterRef, index: usize, field: &Field) -> Result<Option<FileColumn>> {
    let schema = &footer.schema.arrow;
    // The columns of a single object are the first ones of its table. Their names need not be unique.
    let column = if plan.spans_objects {
        schema.index_of(field.name()).ok()
    } else {
        Some(index).filter(|index| *index < schema.fields().len())
    };
    let Some(column) = column else { return Ok(None) };
    match schema.field(column).data_type() {
        known if known == field.data_type() => Ok(Some(FileColumn::Typed(column))),
        known if known.is_null() => Ok(Some(FileColumn::AllNull)),
        other => {
            let message = format!("{}: column {:?} is now {other}", footer.object.url(), field.name());
            Err(Error::new(ErrorKind::Changed, message))
        }
    }
}

/// The value of a column that an object lacks.
fn null_of(field: &Field, footer: &FooterRef) -> Result<ScalarValue> {
    if fixed_bytes(field.data_type()) > MAX_CONSTANT_BYTES {
        let message = format!(
            "{} has no column {:?}; NULLs of type {} in its place would take too much",
            footer.object.url(),
            field.name(),
            field.data_type()
        );
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    ScalarValue::try_from(field.data_type()).map_err(|e| Error::internal(e.to_string()))
}
