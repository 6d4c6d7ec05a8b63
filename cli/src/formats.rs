//! Writes results as CSV, JSON, Arrow and Parquet. These formats use the schema's column names, not the headings shown in a
//! terminal.

use std::collections::HashSet;
use std::io::Write;
use std::pin::pin;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::{Field, FieldRef, Schema, SchemaRef};
use arrow::error::ArrowError;
use arrow::ipc::writer::{FileWriter, StreamWriter};
use arrow::record_batch::RecordBatchWriter;
use flightcache::text::HEADING_METADATA;
use flightcache::{Error, Result};
use flightcache_server::export::{RowWriter, TextFormat};
use futures::StreamExt as _;
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;

use crate::parquet_types;
use crate::rows::Rows;
use crate::terminal::print_note;
use crate::variants;

pub(crate) async fn write_csv(rows: &mut Rows, out: impl Write + Send, guards_formulas: bool) -> Result<()> {
    let schema = rows.schema();
    if schema.fields().is_empty() {
        return Err(Error::invalid("CSV needs at least one column"));
    }
    if let cells @ 1.. = write_text(rows, schema, TextFormat::Csv { guards_formulas }, out).await? {
        print_note(&format!(
            "warning: text that a spreadsheet would run as a formula begins with ' in the file (cells: {cells}); --exact-csv leaves it as it is"
        ));
    }
    Ok(())
}

pub(crate) async fn write_json(rows: &mut Rows, out: impl Write + Send) -> Result<()> {
    let schema = with_distinct_names(&rows.schema());
    write_text(rows, schema, TextFormat::JsonLines, out).await.map(drop)
}

/// Writes all rows under the column names of `schema`, and returns the number of guarded cells. Each core formats its own batch.
async fn write_text(rows: &mut Rows, schema: SchemaRef, format: TextFormat, mut out: impl Write + Send) -> Result<u64> {
    let names: Vec<&str> = schema.fields().iter().map(|field| field.name().as_str()).collect();
    let writer = RowWriter::new(format, Arc::clone(&schema), &names, &mut out).map_err(failed)?;
    let mut guarded_cells = 0;
    let batches = futures::stream::try_unfold(rows, async |rows| Ok(rows.next().await?.map(|batch| (batch, rows))));
    let format = |batch: Result<RecordBatch>| {
        let (mut writer, mut text) = (writer.clone(), Vec::new());
        tokio::task::spawn_blocking(move || writer.write(&batch?, &mut text).map_err(failed).map(|()| (text, writer)))
    };
    let mut texts = pin!(batches.map(format).buffered(std::thread::available_parallelism().map_or(1, usize::from)));
    while let Some(formatted) = texts.next().await {
        let (text, own) = formatted.map_err(Error::internal_from)??;
        guarded_cells += own.guarded_cells() - writer.guarded_cells();
        out.write_all(&text).map_err(|error| failed(error.into()))?;
    }
    Ok(guarded_cells + writer.guarded_cells())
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
