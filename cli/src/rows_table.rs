//! Prints a result as a table that is truncated to fit the terminal.

use std::io::Write;

use arrow::datatypes::Field;
use comfy_table::{CellAlignment, ColumnConstraint, Width};
use flightcache::Result;
use flightcache::text::{HEADING_METADATA, printable};
use flightcache_variant::is_variant;

use crate::rows::Rows;
use crate::rows_text::{each_row, escaped};
use crate::table::{table, terminal_width};
use crate::terminal::finish;

/// Number of rows that a terminal shows if no limit is given.
pub(crate) const TABLE_ROWS: u64 = 100;
/// Number of characters after which a cell is truncated, unless the terminal has room for more.
const CELL_CHARS: usize = 40;
/// Width of the gap between two columns, in characters.
const PADDING_CHARS: usize = 3;

/// Records which rows, columns and values were omitted or truncated to fit the terminal.
#[derive(Default)]
pub(crate) struct Cut {
    pub(crate) rows: bool,
    pub(crate) columns: usize,
    pub(crate) values: bool,
}

pub(crate) async fn write_table(stream: &mut Rows, mut out: impl Write + Send, limit: u64) -> Result<Cut> {
    let schema = stream.schema();
    let width = terminal_width();
    let cell_chars = (usize::from(width) / schema.fields().len().max(1)).saturating_sub(PADDING_CHARS).max(CELL_CHARS);
    let mut all: Vec<Vec<String>> = Vec::new();
    let mut first_cut_column = usize::MAX;
    let push = |values: Vec<String>| {
        let cut = values.iter().position(|value| value.chars().nth(cell_chars).is_some());
        first_cut_column = first_cut_column.min(cut.unwrap_or(usize::MAX));
        all.push(values.iter().map(|value| short(value, cell_chars)).collect());
        Ok(())
    };
    let has_more = each_row(stream, limit, push).await?;
    let headings: Vec<String> = schema.fields().iter().map(|field| heading(field, cell_chars)).collect();
    let mut columns = Vec::new();
    let mut taken_chars = 0;
    for (at, field) in schema.fields().iter().enumerate() {
        // A column needs room for its name, and a few characters. Numbers are never wrapped.
        let number_chars = all.iter().map(|cells| cells[at].len()).max().filter(|_| field.data_type().is_numeric());
        taken_chars += headings[at].chars().count().clamp(8, 20).max(number_chars.unwrap_or(0)) + PADDING_CHARS;
        if at > 0 && taken_chars >= usize::from(width) {
            break;
        }
        columns.push(number_chars);
    }
    let shown = columns.len();
    let head = |at: usize| format!("{}\n{}", headings[at], short(&type_name(schema.field(at)), cell_chars));
    let header: Vec<String> = (0..shown).map(head).collect();
    let mut rows = table(&header.iter().map(String::as_str).collect::<Vec<_>>(), usize::MAX);
    for (column, number_chars) in rows.column_iter_mut().zip(&columns) {
        if let Some(chars) = *number_chars {
            column.set_cell_alignment(CellAlignment::Right);
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(chars as u16 + column.padding_width())));
        }
    }
    rows.add_rows(all.iter().map(|cells| &cells[..shown]));
    finish(writeln!(out, "{rows}"))?;
    Ok(Cut { rows: has_more, columns: schema.fields().len() - shown, values: first_cut_column < shown })
}

pub(crate) fn type_name(field: &Field) -> String {
    if is_variant(field) { "VARIANT".to_owned() } else { field.data_type().to_string() }
}

/// Returns a column's heading: its name, or for an unaliased expression the original SQL, truncated to `cell_chars` characters.
pub(crate) fn heading(field: &Field, cell_chars: usize) -> String {
    field.metadata().get(HEADING_METADATA).map_or_else(|| escaped(field.name(), ""), |typed| short(typed, cell_chars))
}

fn short(text: &str, chars: usize) -> String {
    let is_short = text.chars().nth(chars).is_none();
    if is_short { printable(text) } else { printable(&text.chars().take(chars - 1).chain(['…']).collect::<String>()) }
}
