//! Rows as a table for people.

use std::io::{self, IsTerminal as _, Write};

use arrow::array::RecordBatch;
use arrow::datatypes::Field;
use arrow::util::display::{ArrayFormatter, FormatOptions};
use comfy_table::{CellAlignment, ColumnConstraint, Width};
use flightcache::Result;
use flightcache::text::{HEADING_METADATA, printable};
use flightcache_variant::is_variant;

use crate::formats::failed;
use crate::rows::Rows;
use crate::table::{DEFAULT_WIDTH, table};
use crate::terminal::finish;
use crate::variants;

/// Rows a table shows when no limit is given.
pub(crate) const TABLE_ROWS: u64 = 100;
/// Characters a table cell shows, or more if there is room.
const CELL_CHARS: usize = 40;
/// Characters between two columns.
const PADDING_CHARS: usize = 3;

pub(crate) async fn write_table(mut stream: Rows, mut out: impl Write + Send, is_cut: bool) -> Result<()> {
    let schema = stream.schema();
    let mut batches = Vec::new();
    let mut rows_read = 0;
    while let Some(batch) = stream.next().await? {
        rows_read += batch.num_rows();
        batches.push(variants::as_json(&batch)?);
        if is_cut && rows_read > TABLE_ROWS as usize {
            break;
        }
    }
    // The rest, if there is any, need not come.
    stream.close();
    let width = if io::stdout().is_terminal() { table(&[], 0).width().unwrap_or(DEFAULT_WIDTH) } else { 200 };
    let cell_chars = (usize::from(width) / schema.fields().len().max(1)).saturating_sub(PADDING_CHARS).max(CELL_CHARS);
    let shown_rows = if is_cut { rows_read.min(TABLE_ROWS as usize) } else { rows_read };
    let headings: Vec<String> = schema.fields().iter().map(|field| heading(field, cell_chars)).collect();
    let mut columns = Vec::new();
    let mut taken_chars = 0;
    for (at, field) in schema.fields().iter().enumerate() {
        let cells = cells(&batches, at, shown_rows, cell_chars)?;
        // A column needs room for its name, and a few characters. Numbers are never wrapped.
        let number_chars = cells.iter().map(String::len).max().filter(|_| field.data_type().is_numeric());
        taken_chars += headings[at].chars().count().clamp(8, 20).max(number_chars.unwrap_or(0)) + PADDING_CHARS;
        if at > 0 && taken_chars >= usize::from(width) {
            break;
        }
        columns.push((cells, number_chars));
    }
    let shown = columns.len();
    let type_name = |field: &Field| if is_variant(field) { "VARIANT".to_owned() } else { field.data_type().to_string() };
    let head = |at: usize| format!("{}\n{}", headings[at], short(&type_name(schema.field(at)), cell_chars));
    let header: Vec<String> = (0..shown).map(head).collect();
    let mut rows = table(&header.iter().map(String::as_str).collect::<Vec<_>>(), usize::MAX);
    for (column, (_, number_chars)) in rows.column_iter_mut().zip(&columns) {
        if let Some(chars) = *number_chars {
            column.set_cell_alignment(CellAlignment::Right);
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(chars as u16 + column.padding_width())));
        }
    }
    rows.add_rows((0..shown_rows).map(|row| columns.iter().map(move |(cells, _)| &cells[row])));
    finish(writeln!(out, "{rows}").and_then(|()| out.flush()))?;
    if shown < schema.fields().len() {
        eprintln!("{shown} of {} columns shown: name fewer, or use --format csv", schema.fields().len());
    }
    if shown_rows < rows_read {
        eprintln!("the first {TABLE_ROWS} rows shown: --format csv has all");
    }
    Ok(())
}

/// A column's name, or what the statement says of one that has none.
fn heading(field: &Field, cell_chars: usize) -> String {
    field.metadata().get(HEADING_METADATA).map_or_else(|| printable(field.name()), |typed| short(typed, cell_chars))
}

/// The first `rows` values of a column, as text.
fn cells(batches: &[RecordBatch], column: usize, rows: usize, cell_chars: usize) -> Result<Vec<String>> {
    let (options, mut cells) = (FormatOptions::default().with_null("NULL"), Vec::new());
    for batch in batches {
        let formatter = ArrayFormatter::try_new(batch.column(column), &options).map_err(failed)?;
        let more = 0..batch.num_rows().min(rows - cells.len());
        cells.extend(more.map(|row| short(&formatter.value(row).to_string(), cell_chars)));
    }
    Ok(cells)
}

fn short(text: &str, chars: usize) -> String {
    let is_short = text.chars().nth(chars).is_none();
    if is_short { printable(text) } else { printable(&text.chars().take(chars - 1).chain(['…']).collect::<String>()) }
}
