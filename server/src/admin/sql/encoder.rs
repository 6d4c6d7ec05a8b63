//! Encodes the body of an HTTP SQL response in chunks.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use arrow::error::ArrowError;
use arrow::ipc::writer::StreamWriter;
use axum::body::Bytes;
use flightcache_postgres::Type;
use flightcache_postgres::values::{Column, Numbers, Value};
use flightcache_proto::{Error, Result};
use serde_json::json;

use super::{Format, Running};

/// Maximum number of rows in one chunk of a text response.
const CHUNK_ROWS: usize = 1_024;

pub(super) struct Encoder {
    format: Format,
    running: Running,
    schema: SchemaRef,
    /// The text written before each column's value: a separator and, in JSON, the key.
    prefixes: Vec<String>,
    arrow: Option<StreamWriter<Vec<u8>>>,
    out: Vec<u8>,
    has_rows: bool,
    has_sent_batch: bool,
}

#[allow(clippy::needless_pass_by_value)] // Errors are mapped by value.
fn failed(error: ArrowError) -> Error {
    Error::invalid(format!("the rows cannot be encoded: {error}"))
}

impl Encoder {
    pub(super) fn new(format: Format, running: Running) -> Self {
        let schema = Arc::clone(&running.response.schema);
        Self {
            format,
            running,
            schema,
            prefixes: Vec::new(),
            arrow: None,
            out: Vec::new(),
            has_rows: false,
            has_sent_batch: false,
        }
    }

    pub(super) fn begin(&mut self) -> Result<()> {
        // Make the names unique, because a JSON object would keep only one of two columns with the same name.
        let mut names: Vec<String> = Vec::new();
        let mut taken = std::collections::HashSet::new();
        for field in self.schema.fields() {
            let spellings = std::iter::once(field.name().clone()).chain((1..).map(|count| format!("{}:{count}", field.name())));
            names.extend(spellings.into_iter().find(|name| taken.insert(name.clone())));
        }
        let separators = (0..names.len()).map(|at| if at == 0 { "" } else { "," });
        self.prefixes = match self.format {
            Format::Csv => separators.map(str::to_owned).collect(),
            _ => separators.zip(&names).map(|(separator, name)| format!("{separator}{}:", json!(name))).collect(),
        };
        match self.format {
            Format::Json => {
                let columns = names
                    .iter()
                    .zip(self.schema.fields())
                    .map(|(name, field)| json!({"name": name, "type": Type::of_field(field).to_string()}));
                self.out = format!(r#"{{"columns":{},"rows":["#, json!(columns.collect::<Vec<_>>())).into_bytes();
            }
            Format::Csv if !names.is_empty() => {
                let schema = Arc::clone(&self.schema);
                self.write_row(schema.fields().iter().map(|field| Value::Text(field.name())));
            }
            Format::Arrow => self.arrow = Some(StreamWriter::try_new(Vec::new(), &self.schema).map_err(failed)?),
            Format::Csv | Format::JsonLines => {}
        }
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
        let columns = self.schema.fields().iter().zip(batch.columns()).map(|(field, array)| Column::new(field, array, None));
        let columns = columns.collect::<Result<Vec<_>, _>>()?;
        (0..batch.num_rows()).for_each(|row| self.write_row(columns.iter().map(|column| column.value(row))));
        Ok(())
    }

    fn write_row<'a>(&mut self, values: impl Iterator<Item = Value<'a>>) {
        let (before, after) = match self.format {
            Format::Csv => ("", "\n"),
            Format::Json => (if std::mem::replace(&mut self.has_rows, true) { ",{" } else { "{" }, "}"),
            _ => ("{", "}\n"),
        };
        self.out.extend_from_slice(before.as_bytes());
        for (prefix, value) in self.prefixes.iter().zip(values) {
            self.out.extend_from_slice(prefix.as_bytes());
            if self.format == Format::Csv {
                match (value, &mut self.running.guard) {
                    (Value::Text(text) | Value::Json(text), Some(guard)) => {
                        write_cell(Value::Text(&guard.text(text)), &mut self.out);
                    }
                    (value, _) => write_cell(value, &mut self.out),
                }
            } else {
                value.write_json(Numbers::Quoted, &mut self.out);
            }
        }
        self.out.extend_from_slice(after.as_bytes());
    }

    /// Appends the error as an unterminated JSON object, CSV cell or Arrow message, so that parsers reject the incomplete body.
    pub(super) fn fail(&mut self, error: &Error) {
        let message = json!(error.message);
        let ending = match self.format {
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

/// Writes one CSV cell. NULL becomes an empty cell, and an empty string becomes `""`.
fn write_cell(value: Value<'_>, out: &mut Vec<u8>) {
    if matches!(value, Value::Null) {
        return;
    }
    let start = out.len();
    value.write_plain(out);
    if out.len() == start || out[start..].iter().any(|byte| b",\"\r\n".contains(byte)) {
        let text = out.split_off(start);
        out.push(b'"');
        out.extend(text.into_iter().flat_map(|byte| std::iter::repeat_n(byte, 1 + usize::from(byte == b'"'))));
        out.push(b'"');
    }
}
