//! Writes results as text, for HTTP, the status page and the command line.
//!
//! A value has one text, which is that of `PostgreSQL`'s `to_json` without a string's quotes. JSON adds quotes and escapes to
//! that text, CSV adds its own, and tables show it as it is. Lists, maps and structs are JSON in all three.
//!
//! Tests: `ci/tests/test_value_texts.py`.

use std::io::Write;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use arrow::error::ArrowError;
use flightcache_postgres::values::rows::CellWriter;
use flightcache_postgres::values::{Column, Value};

/// The characters that can start a formula. Tab and carriage return are included because spreadsheets skip them.
const FORMULA_STARTS: &[u8] = b"=+-@\t\r";
/// Number of buffered bytes at which rows are passed to the output.
const BUFFER_BYTES: usize = 64 << 10;

/// Prepares the columns of a batch for reading their values.
pub fn columns(schema: &Schema, batch: &RecordBatch) -> Result<Vec<Column>, ArrowError> {
    schema.fields().iter().zip(batch.columns()).map(|(field, array)| Column::new(field, array, None)).collect()
}

/// Returns the text of a value, or `None` for NULL.
pub fn text(value: Value<'_>) -> Option<String> {
    (!matches!(value, Value::Null)).then(|| {
        let mut text = Vec::new();
        value.write_plain(&mut text);
        String::from_utf8(text).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TextFormat {
    /// A header and a line for each row. NULL is an empty cell, and empty text is `""`.
    Csv {
        /// Whether to prefix an apostrophe to names and text that a spreadsheet would run as a formula. Numbers, times and
        /// intervals are unchanged, even if negative.
        guards_formulas: bool,
    },
    /// A JSON object for each row, on a line of its own.
    JsonLines,
    /// A JSON object for each row, with commas between them. The caller writes the brackets of the array.
    JsonItems,
}

/// Writes the batches of one result as CSV or JSON.
#[derive(Clone)]
pub struct RowWriter {
    format: TextFormat,
    schema: SchemaRef,
    /// The text before each column's value: a separator and, in JSON, the key.
    prefixes: Vec<String>,
    buffer: Vec<u8>,
    has_rows: bool,
    guarded_cells: u64,
}

impl RowWriter {
    /// Creates a writer, and writes the header if the format has one. `names` are the columns' names in the output.
    pub fn new(format: TextFormat, schema: SchemaRef, names: &[&str], out: &mut impl Write) -> Result<Self, ArrowError> {
        let is_csv = matches!(format, TextFormat::Csv { .. });
        let prefix = |(at, name): (usize, &&str)| {
            let separator = if at == 0 { "" } else { "," };
            if is_csv { separator.to_owned() } else { format!("{separator}{}:", serde_json::json!(name)) }
        };
        let prefixes = names.iter().enumerate().map(prefix).collect();
        let mut writer = Self { format, schema, prefixes, buffer: Vec::new(), has_rows: false, guarded_cells: 0 };
        if is_csv {
            for (at, name) in names.iter().enumerate() {
                let start = writer.buffer.len();
                writer.buffer.extend_from_slice(name.as_bytes());
                writer.escape_cell(start, || true);
                writer.buffer.push(if at + 1 < names.len() { b',' } else { b'\n' });
            }
        }
        writer.flush(out).map(|()| writer)
    }

    /// Returns the number of cells that the guard against formulas has changed.
    pub fn guarded_cells(&self) -> u64 {
        self.guarded_cells
    }

    pub fn write(&mut self, batch: &RecordBatch, out: &mut impl Write) -> Result<(), ArrowError> {
        let columns = columns(&self.schema, batch)?;
        let writers: Vec<_> = columns.iter().map(CellWriter::new).collect();
        for row in 0..batch.num_rows() {
            match self.format {
                TextFormat::Csv { .. } => self.write_line(&columns, &writers, row),
                TextFormat::JsonLines | TextFormat::JsonItems => self.write_object(&writers, row),
            }
            if self.buffer.len() >= BUFFER_BYTES {
                self.flush(out)?;
            }
        }
        self.flush(out)
    }

    fn flush(&mut self, out: &mut impl Write) -> Result<(), ArrowError> {
        out.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn write_object(&mut self, writers: &[CellWriter<'_>], row: usize) {
        let is_item = self.format == TextFormat::JsonItems;
        let is_first = !std::mem::replace(&mut self.has_rows, true);
        self.buffer.extend_from_slice(if is_item && !is_first { b",{" } else { b"{" });
        for (prefix, writer) in self.prefixes.iter().zip(writers) {
            self.buffer.extend_from_slice(prefix.as_bytes());
            writer.write_json(row, &mut self.buffer);
        }
        self.buffer.extend_from_slice(if is_item { b"}" } else { b"}\n" });
    }

    fn write_line(&mut self, columns: &[Column], writers: &[CellWriter<'_>], row: usize) {
        for (at, writer) in writers.iter().enumerate() {
            if at > 0 {
                self.buffer.push(b',');
            }
            let start = self.buffer.len();
            if writer.write_plain(row, &mut self.buffer) && writer.may_need_quotes() {
                self.escape_cell(start, || matches!(columns[at].value(row), Value::Text(_) | Value::Json(_)));
            }
        }
        self.buffer.push(b'\n');
    }

    /// Guards and quotes the CSV cell in `buffer[start..]`, as far as it needs that.
    fn escape_cell(&mut self, start: usize, is_text: impl FnOnce() -> bool) {
        let out = &mut self.buffer;
        let is_guarding = matches!(self.format, TextFormat::Csv { guards_formulas: true });
        if is_guarding && out.get(start).is_some_and(|first| FORMULA_STARTS.contains(first)) && is_text() {
            out.insert(start, b'\'');
            self.guarded_cells += 1;
        }
        // A fold has no early exit, so the compiler can vectorise it.
        let has_special = out[start..].iter().fold(false, |found, byte| found | matches!(byte, b',' | b'"' | b'\r' | b'\n'));
        if !has_special && out.len() > start {
            return;
        }
        if out[start..].contains(&b'"') {
            for part in out.split_off(start).split_inclusive(|byte| *byte == b'"') {
                out.extend_from_slice(part);
                out.extend(part.ends_with(b"\"").then_some(b'"'));
            }
        }
        out.insert(start, b'"');
        out.push(b'"');
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, DurationSecondArray, Int64Array, StringArray};
    use arrow::compute::cast;
    use arrow::datatypes::DataType;

    use super::*;

    #[test]
    fn text_of_every_type_is_guarded_and_numbers_are_not() {
        let texts = StringArray::from(vec![Some("=1+1"), Some("a=b"), None, Some(""), Some("-1,\""), Some("\t@a")]);
        let numbers: ArrayRef = Arc::new(Int64Array::from(vec![-1; 6]));
        let spans: ArrayRef = Arc::new(DurationSecondArray::from(vec![-1; 6]));
        let lines = ["'=1+1", "a=b", "", "\"\"", "\"'-1,\"\"\"", "'\t@a"].map(|cell| format!("{cell},-1,-00:00:01\n"));
        let dictionary = DataType::Dictionary(Box::new(DataType::Int8), Box::new(DataType::Utf8));
        for data_type in [DataType::Utf8, DataType::LargeUtf8, DataType::Utf8View, dictionary] {
            let arrays = [cast(&texts, &data_type).unwrap(), Arc::clone(&numbers), Arc::clone(&spans)];
            let batch = RecordBatch::try_from_iter(arrays.map(|array| ("a", array))).unwrap();
            let mut out = Vec::new();
            let format = TextFormat::Csv { guards_formulas: true };
            let mut writer = RowWriter::new(format, batch.schema(), &["@a", "", "c"], &mut out).unwrap();
            writer.write(&batch, &mut out).unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), format!("'@a,\"\",c\n{}", lines.concat()));
            assert_eq!(writer.guarded_cells(), 4);
        }
    }
}
