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
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::{ArrowWriterOptions, compute_leaves};
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;

use crate::parquet_types;
use crate::rows::Rows;
use crate::terminal::print_note;
use crate::variants;

/// Number of rows, and of bytes in memory, at which a row group of Parquet is complete.
const GROUP_ROWS: usize = 128 << 10;
const GROUP_BYTES: usize = 64 << 20;
/// Maximum number of groups of rows that are encoded at a time, which bounds the memory on a host with many cores.
const MAX_GROUPS: usize = 16;
/// Size at which a column stops using a dictionary. A larger limit wastes time on hashing columns of unique values.
const MAX_DICTIONARY_BYTES: usize = 128 << 10;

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
    let empty = writer.clone();
    let format = move |batches: Vec<RecordBatch>| {
        let mut writer = empty.clone();
        let mut text = Vec::new();
        batches.iter().try_for_each(|batch| writer.write(batch, &mut text)).map_err(failed)?;
        Ok((text, writer))
    };
    let mut texts = pin!(encode_on_all_cores(rows, 1, format));
    while let Some((text, own)) = texts.try_next().await? {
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
    let unwritten = |error: ParquetError| failed(error.into());
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY);
    let properties = properties.set_dictionary_page_size_limit(MAX_DICTIONARY_BYTES).build();
    let schema = parquet_types::writable_schema(&with_distinct_names(&without_headings(&rows.schema())));
    let annotated = variants::parquet_schema(&schema).map_err(unwritten)?;
    let options = ArrowWriterOptions::new().with_properties(properties).with_parquet_schema(annotated);
    let writer = ArrowWriter::try_new_with_options(out, Arc::clone(&schema), options);
    let (mut file, factory) = writer.and_then(ArrowWriter::into_serialized_writer).map_err(unwritten)?;
    let encode = move |batches: Vec<RecordBatch>| {
        let mut writers = factory.create_column_writers(0).map_err(unwritten)?;
        for batch in batches {
            let mut writers = writers.iter_mut();
            for (field, column) in schema.fields().iter().zip(parquet_types::writable(&batch, &schema)?.columns()) {
                for (leaf, writer) in compute_leaves(field, column).map_err(unwritten)?.iter().zip(&mut writers) {
                    writer.write(leaf).map_err(unwritten)?;
                }
            }
        }
        writers.into_iter().map(|writer| writer.close().map_err(unwritten)).collect::<Result<Vec<_>>>()
    };
    let mut groups = pin!(encode_on_all_cores(rows, GROUP_ROWS, encode));
    while let Some(chunks) = groups.try_next().await? {
        let mut group = file.next_row_group().map_err(unwritten)?;
        chunks.into_iter().try_for_each(|chunk| chunk.append_to_row_group(&mut group)).map_err(unwritten)?;
        group.close().map_err(unwritten)?;
    }
    file.close().map(drop).map_err(unwritten)
}

/// Gathers the batches into groups of `min_rows` rows or [`GROUP_BYTES`], encodes each group on a core of its own, and returns
/// the results in order.
fn encode_on_all_cores<T: Send + 'static>(
    rows: &mut Rows,
    min_rows: usize,
    encode: impl Fn(Vec<RecordBatch>) -> Result<T> + Send + Sync + 'static,
) -> impl Stream<Item = Result<T>> {
    let groups = futures::stream::try_unfold(Some(rows), move |rows| async move {
        let Some(rows) = rows else { return Ok(None) };
        let mut group = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        while count < min_rows && bytes < GROUP_BYTES {
            let Some(batch) = rows.next().await? else { return Ok((count > 0).then_some((group, None))) };
            count += batch.num_rows();
            bytes += flightcache_piece::held_bytes(batch.columns());
            group.push(batch);
        }
        Ok(Some((group, Some(rows))))
    });
    let encode = Arc::new(encode);
    let spawn = move |group: Result<Vec<RecordBatch>>| {
        let encode = Arc::clone(&encode);
        tokio::task::spawn_blocking(move || encode(group?)).map(|joined| joined.map_err(Error::internal_from)?)
    };
    groups.map(spawn).buffered(std::thread::available_parallelism().map_or(1, usize::from).min(MAX_GROUPS))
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
