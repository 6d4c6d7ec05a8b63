//! Encodes the body of an HTTP SQL response in chunks.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use arrow::error::ArrowError;
use arrow::ipc::writer::StreamWriter;
use axum::body::Bytes;
use flightcache_postgres::Type;
use flightcache_proto::{Error, Result};
use serde_json::json;

use super::{Format, Running};
use crate::export::{RowWriter, TextFormat};

/// Maximum number of rows in one chunk of a text response.
const CHUNK_ROWS: usize = 1_024;

pub(super) struct Encoder {
    format: Format,
    running: Running,
    schema: SchemaRef,
    text: Option<RowWriter>,
    arrow: Option<StreamWriter<Vec<u8>>>,
    out: Vec<u8>,
    /// Whether the body is for the page, and so ends with an error or the number of guarded cells, if there are any.
    is_download: bool,
    has_sent_batch: bool,
}

#[allow(clippy::needless_pass_by_value)] // Errors are mapped by value.
fn failed(error: ArrowError) -> Error {
    Error::invalid(format!("the rows cannot be encoded: {error}"))
}

impl Encoder {
    pub(super) fn new(format: Format, running: Running, is_download: bool) -> Self {
        let schema = Arc::clone(&running.response.schema);
        Self { format, running, schema, text: None, arrow: None, out: Vec::new(), is_download, has_sent_batch: false }
    }

    pub(super) fn begin(&mut self) -> Result<()> {
        // Make the names unique, because a JSON object would keep only one of two columns with the same name.
        let mut names: Vec<String> = Vec::new();
        let mut taken = std::collections::HashSet::new();
        for field in self.schema.fields() {
            let spellings = std::iter::once(field.name().clone()).chain((1..).map(|count| format!("{}:{count}", field.name())));
            names.extend(spellings.into_iter().find(|name| taken.insert(name.clone())));
        }
        let mut names: Vec<&str> = names.iter().map(String::as_str).collect();
        let format = match self.format {
            Format::Json => {
                let columns = names
                    .iter()
                    .zip(self.schema.fields())
                    .map(|(name, field)| json!({"name": name, "type": Type::of_field(field).to_string()}));
                self.out = format!(r#"{{"columns":{},"rows":["#, json!(columns.collect::<Vec<_>>())).into_bytes();
                TextFormat::JsonItems
            }
            Format::JsonLines => TextFormat::JsonLines,
            Format::Csv => {
                names = self.schema.fields().iter().map(|field| field.name().as_str()).collect();
                TextFormat::Csv { guards_formulas: self.running.guards_formulas }
            }
            Format::Arrow => {
                self.arrow = Some(StreamWriter::try_new(Vec::new(), &self.schema).map_err(failed)?);
                return Ok(());
            }
        };
        self.text = Some(RowWriter::new(format, Arc::clone(&self.schema), &names, &mut self.out).map_err(failed)?);
        Ok(())
    }

    /// Encodes the next rows, or the end of the body if none remain. Returns whether more output follows.
    pub(super) async fn fill(&mut self) -> Result<bool> {
        let running = &mut self.running;
        running.response.check()?;
        if std::mem::take(&mut self.has_sent_batch) {
            running.batch = running.limit.of(running.response.next()).await?;
        }
        let Some(batch) = running.batch.take() else {
            if self.format == Format::Json {
                let warnings = running.response.warnings();
                let warnings = if warnings.is_empty() { String::new() } else { format!(",\"warnings\":{}", json!(warnings)) };
                self.out.extend(format!("],\"row_count\":{}{warnings}}}\n", running.response.rows()).bytes());
            }
            if let Some(cells @ 1..) = self.text.as_ref().filter(|_| self.is_download).map(RowWriter::guarded_cells) {
                self.out.extend(cells.to_string().bytes());
            }
            return self.arrow.as_mut().map_or(Ok(()), StreamWriter::finish).map(|()| false).map_err(failed);
        };
        let count = if self.format == Format::Arrow { batch.num_rows() } else { batch.num_rows().min(CHUNK_ROWS) };
        running.batch = Some(batch.slice(count, batch.num_rows() - count));
        self.has_sent_batch = count == batch.num_rows();
        running.response.count(count as u64, 0);
        self.write(&batch.slice(0, count)).map(|()| true).map_err(failed)
    }

    fn write(&mut self, batch: &RecordBatch) -> Result<(), ArrowError> {
        if let Some(arrow) = &mut self.arrow {
            return arrow.write(batch);
        }
        self.text.as_mut().map_or(Ok(()), |text| text.write(batch, &mut self.out))
    }

    /// Appends the error as an unterminated JSON object, CSV cell or Arrow message, so that parsers reject the incomplete body.
    pub(super) fn fail(&mut self, error: &Error) {
        let message = json!(error.message);
        let ending = match self.format {
            _ if self.is_download => format!("\n{message}").into_bytes(),
            Format::Json => format!("],\"error\":{message}\n").into_bytes(),
            Format::JsonLines => format!("{{\"error\":{message}\n").into_bytes(),
            Format::Csv => format!("\"error: {}\n", error.message.replace('"', "'")).into_bytes(),
            Format::Arrow => [&[0xff; 4], &(error.message.len() as u32 + 8).to_le_bytes(), error.message.as_bytes()].concat(),
        };
        self.arrow.as_mut().map_or(&mut self.out, StreamWriter::get_mut).extend(ending);
    }

    pub(super) fn take(&mut self) -> Bytes {
        let chunk = std::mem::take(self.arrow.as_mut().map_or(&mut self.out, StreamWriter::get_mut));
        self.running.response.count(0, chunk.len());
        chunk.into()
    }
}
