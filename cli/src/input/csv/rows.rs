//! Reads the header of a CSV file, and checks each data row against it.

use flightcache::{Error, Result};

use crate::input::lines::failed;
use crate::input::{BATCH_BYTES, BATCH_VALUES, InputArgs, Place, Progress, at_line};
use flightcache_text::{Cell, Record, Records};

/// Words in the first cell of the last row that suggest a spreadsheet's row of totals rather than data.
const TOTALS: [&str; 4] = ["total", "totals", "grand total", "sum"];

/// The cells of consecutive rows.
pub(super) struct Cells {
    pub(super) places: Vec<Place>,
    records: Record,
    width: usize,
    is_padded: bool,
    nulls: Vec<String>,
}

impl Cells {
    /// Returns the values of a column, with `None` for NULL. An empty cell is NULL unless it is quoted.
    pub(super) fn column(&self, index: usize) -> impl Iterator<Item = Option<&str>> {
        self.records.column(index, self.width).map(|Cell { text, is_quoted }| {
            let text = if self.is_padded && !is_quoted { text.trim_matches(' ') } else { text };
            let is_null = (text.is_empty() && !is_quoted) || self.nulls.iter().any(|null| null == text);
            (!is_null).then_some(text)
        })
    }
}

#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Rows {
    records: Records<'static>,
    record: Record,
    /// The column names. An unnamed column has an empty string.
    pub(super) names: Vec<String>,
    /// The line number of the header, or of the first row if there is no header.
    pub(super) first_line: u64,
    /// The expected number of cells per row, known after the first data row. It may differ from the header's by one, if only the
    /// header or only the rows have a trailing delimiter.
    width: Option<usize>,
    allows_short: bool,
    nulls: Vec<String>,
    /// Whether `record` holds a data row that has not been returned yet.
    is_pending: bool,
    /// Whether to trim spaces around unquoted cells. This is set if the first row has a space after each delimiter.
    is_padded: bool,
    keeps_empty: bool,
    refuses_repeated_header: bool,
    /// The number of empty rows that were skipped, and the line number of the first.
    left_out: Option<(u64, u64)>,
    totals_line: Option<u64>,
}

impl Rows {
    pub(super) fn new(mut records: Records<'static>, args: &InputArgs) -> Result<Self> {
        let mut record = Record::default();
        while record.is_blank() {
            if !records.read(&mut record).map_err(failed)? {
                return Err(Error::invalid("it has no rows and no header"));
            }
        }
        if record.cells().any(|cell| cell.text.contains(|c| matches!(c, '\0'..='\x08'))) {
            return Err(at_line(record.line, "it has bytes that are no text; see --format, --encoding and --delimiter"));
        }
        let fits = |columns: usize| columns == record.width() || (columns + 1 == record.width() && record.ends_in_delimiter());
        let table = args.table.as_ref().filter(|table| fits(table.fields().len()));
        let names = match table {
            _ if !args.no_header => record.cells().map(|cell| name(cell).to_owned()).collect(),
            Some(table) => table.fields().iter().map(|field| field.name().clone()).collect(),
            None => (0..record.width()).map(positional_name).collect(),
        };
        let is_padded = record.width() > 1 && record.cells().skip(1).all(|cell| !cell.is_quoted && cell.text.starts_with(' '));
        Ok(Self {
            records,
            names,
            first_line: record.line,
            width: None,
            allows_short: args.short_rows,
            nulls: args.nulls.clone(),
            is_pending: args.no_header,
            is_padded,
            keeps_empty: args.keep_empty_rows,
            refuses_repeated_header: record.width() > 1 && !args.header && !args.no_header,
            left_out: None,
            totals_line: None,
            record,
        })
    }

    /// Advances to the next data row, and returns its line number. Returns `None` at the end of the input.
    fn advance(&mut self) -> Result<Option<u64>> {
        while std::mem::take(&mut self.is_pending) || self.records.read(&mut self.record).map_err(failed)? {
            let line = self.record.line;
            let width = self.width.unwrap_or_else(|| self.first_width());
            let has_all_cells = self.record.width() == width;
            if self.record.is_blank() && !(has_all_cells && self.keeps_empty) {
                if has_all_cells {
                    self.left_out.get_or_insert((0, line)).0 += 1;
                }
                continue;
            }
            self.width = Some(width);
            let has_extra_cell = self.record.width() > self.names.len() && !self.record.ends_in_delimiter();
            if self.record.width() > width || has_extra_cell || !(has_all_cells || self.allows_short) {
                return Err(self.ragged(width));
            }
            if self.refuses_repeated_header && self.record.cells().map(name).eq(&self.names) {
                return Err(at_line(
                    line,
                    "it repeats the header, as in files that were joined. Remove it, or add --header if it is data",
                ));
            }
            let first = self.record.cells().next().map_or("", |cell| cell.text.trim_end_matches([':', ' ']));
            self.totals_line = TOTALS.iter().any(|word| first.eq_ignore_ascii_case(word)).then_some(line);
            return Ok(Some(line));
        }
        Ok(None)
    }

    fn first_width(&self) -> usize {
        let named = self.names.len();
        let own = self.record.width();
        let rows_end_in_delimiter = own == named + 1 && self.record.ends_in_delimiter();
        let header_ends_in_delimiter = own + 1 == named && self.names[own].is_empty();
        if rows_end_in_delimiter || header_ends_in_delimiter { own } else { named }
    }

    fn ragged(&self, width: usize) -> Error {
        let Self { records: Records { delimiter, .. }, names, first_line, .. } = self;
        let cells = self.record.width();
        let expected = if cells == names.len() {
            format!("{width} in the first row")
        } else {
            format!("{} in line {first_line}", names.len())
        };
        let short = if cells < width { "--short-rows fills rows with NULL, " } else { "" };
        let cause = format!(
            "the number of cells between {delimiter:?} is {cells}, and {expected}. Check the quotes; {short}--delimiter names another \
             delimiter, and --skip-lines leaves out a title"
        );
        at_line(self.record.line, cause)
    }

    /// Returns the cells of the next batch of rows, or `None` at the end of the input.
    pub(super) fn cells(&mut self) -> Result<Option<Cells>> {
        let width = self.names.len();
        let mut places = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES && places.len() * width < BATCH_VALUES {
            let Some(line) = self.advance()? else { break };
            places.push(line.into());
            bytes = self.record.keep(width);
        }
        let cells = Cells { places, records: self.record.take(), width, is_padded: self.is_padded, nulls: self.nulls.clone() };
        Ok(Some(cells).filter(|cells| !cells.places.is_empty()))
    }

    /// Prints warnings about skipped empty rows and a row of totals. Call it after the last row has been read.
    pub(super) fn warn(&self, progress: &Progress) {
        if let Some((count, line)) = self.left_out {
            progress.warn(&format!("empty rows are left out ({count}, from line {line} on); --keep-empty-rows keeps them"));
        }
        if let Some(line) = self.totals_line {
            progress.warn(&format!("line {line} looks like totals, and is written as a row"));
        }
    }
}

pub(super) fn positional_name(index: usize) -> String {
    format!("column_{}", index + 1)
}

/// Returns the column name in a header cell. It strips byte order marks, which concatenated files have at the start of each part.
fn name(cell: Cell<'_>) -> &str {
    cell.text.trim_start_matches('\u{feff}').trim()
}
