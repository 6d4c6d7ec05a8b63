//! Locates the time, object and size columns, by position or by header name, and detects rows whose cells have shifted.

use flightcache_text::number::is_digits;

use super::number::Readings;
use super::rows::Row;
use crate::error::{Problem, Result};

/// The header names that a format accepts for each column, in lower case and without spaces or punctuation.
pub(super) struct Names {
    time: &'static [&'static str],
    object: &'static [&'static str],
    size: Option<&'static [&'static str]>,
}

pub(super) const TWO_COLUMN_NAMES: Names =
    Names { time: &["timestamp", "timestampms", "timems"], object: &["fileindex"], size: None };

pub(super) const LIB_CACHE_SIM_NAMES: Names = Names {
    time: &["time", "times", "timestamp", "timestamps", "seconds", "clocktime"],
    object: &["object", "objectid", "obj", "objid", "id", "key", "url"],
    size: Some(&["size", "sizebytes", "objectsize", "objsize", "bytes"]),
};

impl Names {
    /// Returns the column positions if `header` names each required column exactly once.
    pub(super) fn find(&self, header: &[&str]) -> Option<Columns> {
        let only = |names: &[&str]| match positions(header, names)[..] {
            [column] => Some(column),
            _ => None,
        };
        let size = match self.size {
            Some(names) => Some(only(names)?),
            None => None,
        };
        Some(Columns { time: only(self.time)?, object: only(self.object)?, size })
    }

    /// Returns whether `header` conflicts with the positions in `columns`, for example if the expected time column is named
    /// `size`.
    pub(super) fn contradict(&self, header: &[&str], columns: Columns) -> bool {
        let roles =
            [(self.time, Some(columns.time)), (self.object, Some(columns.object)), (self.size.unwrap_or(&[]), columns.size)];
        roles.into_iter().any(|(names, own)| positions(header, names).into_iter().any(|at| Some(at) != own && columns.has(at)))
    }
}

/// Returns the positions, starting at 1, of the cells in `header` that match one of `names`.
fn positions(header: &[&str], names: &[&str]) -> Vec<usize> {
    let plain = |cell: &str| cell.chars().filter(|c| c.is_alphanumeric()).collect::<String>().to_lowercase();
    (1..).zip(header).filter(|(_, cell)| names.contains(&plain(cell).as_str())).map(|(column, _)| column).collect()
}

/// The positions of the time, object and size columns, starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Columns {
    pub(super) time: usize,
    pub(super) object: usize,
    /// The position of the size column, or `None` if the object column holds a file index, which implies the size.
    pub(super) size: Option<usize>,
}

impl Columns {
    /// Returns the position of the column that holds integers: the size if there is one, and otherwise the file index.
    pub(super) fn integer(self) -> usize {
        self.size.unwrap_or(self.object)
    }

    fn last(self) -> usize {
        self.time.max(self.object).max(self.integer())
    }

    fn has(self, column: usize) -> bool {
        [self.time, self.object, self.integer()].contains(&column)
    }

    /// Returns how many of the two numeric columns (the time, and the size or file index) hold a number in `cells`.
    pub(super) fn numbers_in(self, cells: &[&str]) -> usize {
        [self.time, self.integer()].into_iter().filter_map(|column| Readings::of(cell(cells, column))).count()
    }

    /// Scores how much `cells`, the first line of a CSV file, looks like a trace:
    ///
    /// - 2 if the line has the known column names, or numbers in both numeric columns;
    /// - 1 if the line only has enough cells;
    /// - 0 otherwise.
    pub(super) fn rank(self, names: &Names, cells: &[&str]) -> u8 {
        let is_wide_enough = cells.len() >= self.last();
        if (is_wide_enough && self.numbers_in(cells) == 2) || names.find(cells).is_some() { 2 } else { u8::from(is_wide_enough) }
    }
}

/// Returns the cell at position `column`, starting at 1, or an empty string if the row has no such cell.
pub(super) fn cell<'a>(cells: &[&'a str], column: usize) -> &'a str {
    column.checked_sub(1).and_then(|index| cells.get(index)).copied().unwrap_or("")
}

/// Detects values that an unquoted comma has split into several cells. For example, the row `0,a,1,048,576` (time, object,
/// size) must not be read with a size of 1 byte.
///
/// A split shows as a row with more cells than the other rows. Extra cells are accepted if they are only text that follows the
/// last imported column.
#[derive(Debug, Default)]
pub(super) struct SplitCells {
    /// Number of cells in the narrowest row so far.
    narrowest: Option<usize>,
    /// The cell count and line number of a row that may contain an unquoted comma. If there are several such rows, this is the
    /// one with the most cells.
    suspect: Option<(usize, u64)>,
    has_header: bool,
}

impl SplitCells {
    pub(super) fn header(&mut self, row: &Row<'_>, columns: Columns) {
        self.has_header = row.cells.len() >= columns.last();
        self.narrowest = self.has_header.then_some(row.cells.len());
    }

    pub(super) fn check(&mut self, row: &Row<'_>, columns: Columns) -> Result<()> {
        let width = row.cells.len();
        let last = columns.last();
        if width < last {
            return Ok(());
        }
        let surplus = cell(&row.cells, last + 1);
        let is_last_text = columns.size.is_some() && last == columns.object;
        let may_be_shifted = if is_last_text { !surplus.is_empty() } else { Readings::of(surplus).is_some() };
        if may_be_shifted && self.suspect.is_none_or(|(widest, _)| width > widest) {
            self.suspect = Some((width, row.line));
        }
        let narrowest = self.narrowest.map_or(width, |narrowest| narrowest.min(width));
        self.narrowest = Some(narrowest);
        // An unquoted `1,048` is split into the cells `1` and `048`. If that happens in every row, the cell counts do not
        // reveal it. So also look for an extra cell of three digits with a leading zero.
        let is_group = surplus.len() == 3 && surplus.starts_with('0') && is_digits(surplus);
        let is_split = is_group && !self.has_header && !is_last_text && cell(&row.cells, last).len() <= 3;
        match self.suspect {
            Some((cells, line)) if cells > narrowest => Err(Problem::SplitCell { cells, expected: narrowest }.at(line)),
            _ if is_split => Err(Problem::SplitCell { cells: width, expected: last }.at(row.line)),
            _ => Ok(()),
        }
    }
}
