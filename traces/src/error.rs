//! The errors that reading, writing and generating traces can return.

use std::io;

/// An error of this crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Reading the input or writing the output failed.
    #[error("trace: {0}")]
    Io(#[from] io::Error),
    /// A line of the trace is invalid.
    #[error("trace line {line}: {problem}")]
    Line {
        /// The line number, starting at 1. Headers and empty lines are counted too.
        line: u64,
        /// The reason why the line is invalid.
        problem: Problem,
    },
    /// A generator or an importer was given an invalid parameter.
    #[error("{0}")]
    Parameter(String),
}

/// Shorthand for results with [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn parameter(message: impl Into<String>) -> Self {
        Self::Parameter(message.into())
    }
}

/// The reason why a line of a trace is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The line is longer than 1 MiB, or has too many cells.
    #[error("longer than 1 MiB, or than 20,000 cells")]
    TooLong,
    /// The line is not valid UTF-8.
    #[error("not UTF-8: save the file as UTF-8")]
    NotUtf8,
    /// The line cannot be parsed as the JSON form of an access.
    #[error("not an access: {0}")]
    Json(String),
    /// A field that must have one entry for each column has a different number of entries.
    #[error("{columns} columns, but {len} entries in `{field}`")]
    Length {
        /// Number of columns in the access.
        columns: usize,
        /// The name of the field that has the wrong length.
        field: &'static str,
        /// Number of entries in that field.
        len: usize,
    },
    /// An access has no row group, so it reads a whole object, but it lists columns other than [`crate::WHOLE_OBJECT`].
    #[error("without a row group, `columns` must be [\"*\"]")]
    WholeObject,
    /// The line's time is before a start time that an earlier line gave.
    #[error("time {at_us} µs is before {start_us} µs, the start that an earlier line states")]
    Time {
        /// The time of this line, in microseconds.
        at_us: u64,
        /// The earliest time that this line may have, in microseconds.
        start_us: u64,
    },
    /// The first line is not the expected header. The value is that header.
    #[error("expected the header `{0}`")]
    Header(&'static str),
    /// A field is missing or malformed.
    #[error("column {column} is not {expected}")]
    Field {
        /// The position of the field's column, starting at 1.
        column: usize,
        /// A description of what the field should contain.
        expected: &'static str,
    },
    /// The trace names a file whose size is not known.
    #[error("no size is known for file {0}")]
    UnknownFile(u64),
    /// The file is binary rather than text. The value describes the detected format, such as a workbook.
    #[error("this is {0}, not text: unpack it, or save it as CSV")]
    Binary(&'static str),
    /// JSON Lines were expected, but the first line is not a JSON object.
    #[error("not JSON Lines: convert a CSV trace with `flightcache-bench import` first")]
    NotJsonLines,
    /// The file is empty, or has only a header.
    #[error("the file has no requests")]
    NoRequests,
    /// A row that should be a request contains no number, as in a title or a note.
    #[error("no cell is a number: remove titles, units and notes; libcachesim skips one header with `has-header=true`")]
    NoNumbers,
    /// The header shows that the columns are not in the default order, but it does not name all required columns, so their
    /// positions are unknown.
    #[error("the header is not in the order time, object, size: set `time-col`, `obj-id-col` and `obj-size-col`")]
    ColumnOrder,
    /// A quoted cell is not closed before the end of the file, or within 1 MiB.
    #[error("a quote is not closed at the end of its cell")]
    OpenQuote,
    /// An unquoted comma within a value seems to have split the value into several cells.
    #[error("{cells} cells instead of {expected}: put quotes around a value that contains a comma, such as \"1,024\"")]
    SplitCell {
        /// Number of cells in this row.
        cells: usize,
        /// Number of cells expected, based on the header or on another row.
        expected: usize,
    },
    /// A number such as `1.024` is ambiguous, because nothing else in the file shows which decimal mark it uses.
    #[error("column {column} is ambiguous, its mark may separate thousands or decimals: save numbers without thousands marks")]
    Ambiguous {
        /// The position of the number's column, starting at 1.
        column: usize,
    },
    /// A number such as `1.63305E+12`, whose last digits a spreadsheet has dropped.
    #[error("column {column} was rounded to scientific notation: format the column as a number or as text, and save it again")]
    Rounded {
        /// The position of the number's column, starting at 1.
        column: usize,
    },
}

impl Problem {
    pub(crate) fn at(self, line: u64) -> Error {
        Error::Line { line, problem: self }
    }
}
