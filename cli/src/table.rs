//! Tables as terminals show them.

use comfy_table::TableComponent::{HorizontalLines, LeftBorderIntersections, MiddleIntersections, RightBorderIntersections};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, ContentArrangement, Table};

/// Of terminals, in characters.
const MIN_WIDTH: u16 = 20;
const DEFAULT_WIDTH: u16 = 120;

pub(crate) fn terminal_width() -> u16 {
    table(&[], 0).width().unwrap_or(DEFAULT_WIDTH)
}

/// A table; columns from `numbers` on are aligned right.
pub(crate) fn table(header: &[&str], numbers: usize) -> Table {
    let mut table = Table::new();
    table.load_preset(UTF8_HORIZONTAL_ONLY).set_content_arrangement(ContentArrangement::Dynamic).set_header(header.to_vec());
    if table.width().is_some_and(|width| width < MIN_WIDTH) {
        // A terminal that does not know its size.
        table.set_width(DEFAULT_WIDTH);
    }
    // No line between rows.
    for part in [HorizontalLines, MiddleIntersections, LeftBorderIntersections, RightBorderIntersections] {
        table.remove_style(part);
    }
    for column in table.column_iter_mut().skip(numbers) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}
