//! Writes results as CSV, JSON, Arrow and Parquet. These formats use the schema's column names, not the headings shown in a
//! terminal.

use std::collections::HashSet;
use std::io::Write;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::csv;
use arrow::datatypes::{Field, FieldRef, Schema, SchemaRef};
use arrow::error::ArrowError;
use arrow::ipc::writer::{FileWriter, StreamWriter};
use arrow::json::writer::{LineDelimited, WriterBuilder};
use arrow::record_batch::RecordBatchWriter;
use flightcache::text::HEADING_METADATA;
use flightcache::{Error, Result};
use flightcache_server::formulas::FormulaGuard;
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;

use crate::json::JsonEncoders;
use crate::parquet_types;
use crate::rows::Rows;
use crate::terminal::print_note;
use crate::variants;

pub(crate) async fn write_csv(rows: &mut Rows, out: impl Write + Send, guards_formulas: bool) -> Result<()> {
    let schema = variants::as_json(&RecordBatch::new_empty(rows.schema()))?.schema();
    check_csv(&schema)?;
    let mut guard = guards_formulas.then(FormulaGuard::default);
    let mut header = Vec::new();
    for field in schema.fields() {
        let name = guard.as_mut().map_or_else(|| field.name().clone(), |guard| guard.text(field.name()).into_owned());
        header.push(field.as_ref().clone().with_name(name));
    }
    let mut writer = csv::WriterBuilder::new().with_header(true).build(out);
    // Write an empty batch first, so that the header is written even if the result has no rows.
    writer.write(&RecordBatch::new_empty(Arc::new(Schema::new(header)))).map_err(failed)?;
    while let Some(batch) = rows.next().await? {
        let mut batch = variants::as_json(&batch)?;
        if let Some(guard) = &mut guard {
            batch = guard.batch(&batch).map_err(failed)?;
        }
        writer.write(&batch).map_err(failed)?;
    }
    if let Some(FormulaGuard { guarded: cells @ 1.. }) = guard {
        print_note(&format!(
            "warning: text that a spreadsheet would run as a formula begins with ' in the file (cells: {cells}); --exact-csv leaves it as it is"
        ));
    }
    Ok(())
}

fn check_csv(schema: &Schema) -> Result<()> {
    if schema.fields().is_empty() {
        return Err(Error::invalid("CSV needs at least one column"));
    }
    match schema.fields().iter().find(|field| field.data_type().is_nested()) {
        Some(field) => Err(Error::invalid(format!(
            "CSV cannot hold column {:?} of type {}; leave it out or use json",
            field.name(),
            field.data_type()
        ))),
        None => Ok(()),
    }
}

pub(crate) async fn write_json(rows: &mut Rows, out: impl Write + Send) -> Result<()> {
    let schema = with_distinct_names(&rows.schema());
    let encoders = Arc::new(JsonEncoders::default());
    let writer = WriterBuilder::new().with_encoder_factory(Arc::clone(&encoders) as _).build::<_, LineDelimited>(out);
    write_batches(rows, &schema, writer).await?;
    if let values @ 1.. = encoders.non_finite_count() {
        print_note(&format!(
            "warning: JSON has no NaN or infinity, so they are written as null (values: {values}); --format csv keeps them"
        ));
    }
    Ok(())
}

pub(crate) async fn write_arrow(rows: &mut Rows, out: impl Write + Send, is_file: bool) -> Result<()> {
    let schema = without_headings(&rows.schema());
    if is_file {
        write_batches(rows, &schema, FileWriter::try_new(out, &schema).map_err(failed)?).await
    } else {
        write_batches(rows, &schema, StreamWriter::try_new(out, &schema).map_err(failed)?).await
    }
}

pub(crate) async fn write_parquet(rows: &mut Rows, out: impl Write + Send) -> Result<()> {
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let schema = parquet_types::writable_schema(&with_distinct_names(&without_headings(&rows.schema())));
    let annotated = variants::parquet_schema(&schema).map_err(|e| failed(e.into()))?;
    let options = ArrowWriterOptions::new().with_properties(properties).with_parquet_schema(annotated);
    let mut writer = ArrowWriter::try_new_with_options(out, Arc::clone(&schema), options).map_err(|e| failed(e.into()))?;
    while let Some(batch) = rows.next().await? {
        writer.write(&parquet_types::writable(&batch, &schema)?).map_err(|e| failed(e.into()))?;
    }
    writer.close().map(drop).map_err(|e| failed(e.into()))
}

async fn write_batches(rows: &mut Rows, schema: &SchemaRef, mut writer: impl RecordBatchWriter) -> Result<()> {
    while let Some(batch) = rows.next().await? {
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        let batch = RecordBatch::try_new_with_options(Arc::clone(schema), batch.columns().to_vec(), &options);
        writer.write(&batch.map_err(failed)?).map_err(failed)?;
    }
    writer.close().map_err(failed)
}

/// Removes the display headings from a schema's field metadata. A heading is meant only for displaying the current result. If
/// it were saved in a file, every later query of that file would show it.
fn without_headings(schema: &Schema) -> SchemaRef {
    let plain = |field: &FieldRef| {
        let mut field = field.as_ref().clone();
        field.metadata_mut().remove(HEADING_METADATA);
        field
    };
    Arc::new(Schema::new_with_metadata(schema.fields().iter().map(plain).collect::<Vec<_>>(), schema.metadata().clone()))
}

/// Makes duplicate column names unique by adding a number, as `DuckDB` does: `id_1`. JSON and Parquet readers find columns by
/// name, and would lose a duplicate.
fn with_distinct_names(schema: &Schema) -> SchemaRef {
    let mut taken: HashSet<String> = schema.fields().iter().map(|field| field.name().clone()).collect();
    let mut seen = HashSet::new();
    let mut fields: Vec<Field> = Vec::new();
    for field in schema.fields() {
        let mut name = field.name().clone();
        if !seen.insert(field.name()) {
            let mut number = 0;
            while !taken.insert(name.clone()) {
                number += 1;
                name = format!("{}_{number}", field.name());
            }
            print_note(&format!("warning: another column is called {:?} too, and is written as {name:?}", field.name()));
        }
        fields.push(field.as_ref().clone().with_name(name));
    }
    Arc::new(Schema::new_with_metadata(fields, schema.metadata().clone()))
}

#[allow(clippy::needless_pass_by_value)] // Errors are mapped by value.
pub(crate) fn failed(error: ArrowError) -> Error {
    Error::internal(format!("cannot write: {error}"))
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::DataType;

    use super::*;

    #[test]
    fn a_repeated_name_gets_a_number_that_no_other_column_has() {
        let fields = ["id", "id", "id_1", "id", "ID"].map(|name| Field::new(name, DataType::Int8, true));
        let schema = with_distinct_names(&Schema::new(fields.to_vec()));
        let names: Vec<&str> = schema.fields().iter().map(|field| field.name().as_str()).collect();
        assert_eq!(names, ["id", "id_2", "id_1", "id_3", "ID"]);
    }
}
