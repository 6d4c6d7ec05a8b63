//! Formats the first rows of a result for terminals and notebooks. All text that comes from the data is escaped.

use std::fmt::Write as _;

use arrow::array::RecordBatch;
use arrow::datatypes::Schema;
use arrow::error::ArrowError;
use arrow::util::display::{ArrayFormatter, FormatOptions};
use flightcache::text::{printable, printable_lines};

/// Maximum number of rows in a preview. One more row is read, to find out whether the result has further rows.
pub(crate) const SHOWN_ROWS: usize = 10;
const MAX_CELL_CHARS: usize = 60;

pub(crate) enum Preview {
    /// Formatted cells, line by line. The first line holds the column names.
    Table { lines: Vec<Vec<String>>, has_more: bool },
    /// The text of a query plan or of an error.
    Text(String),
}

impl Preview {
    pub(crate) fn of(schema: &Schema, batches: &[RecordBatch]) -> Result<Self, ArrowError> {
        let options = FormatOptions::new().with_null("NULL").with_display_error(true);
        let names: Vec<String> = schema.fields().iter().map(|field| field.name().clone()).collect();
        let is_plan = names == ["plan_type", "plan"];
        let mut lines = vec![names];
        for batch in batches {
            let columns = batch.columns().iter().map(|column| ArrayFormatter::try_new(column, &options));
            let columns = columns.collect::<Result<Vec<_>, _>>()?;
            let rows = (0..batch.num_rows()).take((SHOWN_ROWS + 2).saturating_sub(lines.len()));
            lines.extend(rows.map(|row| columns.iter().map(|column| column.value(row).to_string()).collect()));
        }
        if is_plan {
            return Ok(Self::Text(printable_lines(&lines[1..].concat().join("\n"))));
        }
        let has_more = lines.len() > 1 + SHOWN_ROWS;
        let lines = lines.iter().take(1 + SHOWN_ROWS).map(|line| line.iter().map(|cell| shortened(cell)).collect());
        Ok(Self::Table { lines: lines.collect(), has_more })
    }

    pub(crate) fn to_text(&self) -> String {
        let (lines, has_more) = match self {
            Self::Table { lines, has_more } => (lines, *has_more),
            Self::Text(text) => return text.clone(),
        };
        let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..lines[0].len()).map(width).collect();
        let padded = |line: &Vec<String>| {
            let cells: Vec<String> = line.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
            cells.join("  ").trim_end().to_owned()
        };
        lines.iter().map(padded).chain(has_more.then(|| "…".to_owned())).collect::<Vec<_>>().join("\n")
    }

    pub(crate) fn to_html(&self) -> String {
        let (lines, has_more) = match self {
            Self::Table { lines, has_more } => (lines, *has_more),
            Self::Text(text) => return format!("<pre>{}</pre>", escaped(text)),
        };
        // The classes keep notebooks from reading text between dollar signs as a formula.
        let mut html = r#"<table class="tex2jax_ignore mathjax_ignore">"#.to_owned();
        for (at, line) in lines.iter().enumerate() {
            let tag = if at == 0 { "th" } else { "td" };
            html.push_str("<tr>");
            for cell in line {
                _ = write!(html, "<{tag}>{}</{tag}>", escaped(cell));
            }
            html.push_str("</tr>");
        }
        html + if has_more { "</table><p>…</p>" } else { "</table>" }
    }
}

fn shortened(cell: &str) -> String {
    match cell.char_indices().nth(MAX_CELL_CHARS) {
        Some((end, _)) => printable(&cell[..end]) + "…",
        None => printable(cell),
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
