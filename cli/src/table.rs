//! The common style of the text tables that the commands print.

use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, ContentArrangement, LineStyle, Table};

/// Smallest plausible terminal width, in characters. If a terminal reports less, `DEFAULT_WIDTH` is used.
const MIN_WIDTH: u16 = 20;
const DEFAULT_WIDTH: u16 = 120;

pub(crate) fn terminal_width() -> u16 {
    table(&[], 0).width().unwrap_or(DEFAULT_WIDTH)
}

/// Creates a text table with the given header. The columns from index `numbers` onwards are right-aligned.
pub(crate) fn table(header: &[&str], numbers: usize) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_HORIZONTAL_ONLY).set_content_arrangement(ContentArrangement::Dynamic).set_header(header.to_vec());
    if table.width().is_some_and(|width| width < MIN_WIDTH) {
        // A terminal that does not know its size reports a width below `MIN_WIDTH`. Use the default width in that case.
        table.set_width(DEFAULT_WIDTH);
    }
    table.style_mut().row_separator = LineStyle::none();
    for column in table.column_iter_mut().skip(numbers) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}
