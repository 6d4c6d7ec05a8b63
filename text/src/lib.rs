//! Reads lines, CSV records and numbers as editors and spreadsheets save them, for `flightcache put` and for access traces. This
//! crate is internal.
//!
//! Tests: `ci/tests/test_put_text.py`, `traces/src/import/spreadsheet_tests.rs`.

mod lines;
mod marks;
pub mod number;
mod records;

pub use lines::Lines;
pub use records::{Cell, MAX_CELLS, Record, Records, stated_delimiter};

/// Why the text cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error("cannot be read: {0}")]
    Io(std::io::Error),
    #[error("it is not valid {0}")]
    Encoding(&'static str),
    #[error("it is longer than {} MiB", .0 >> 20)]
    TooLong(usize),
    #[error("it has more than {MAX_CELLS} cells")]
    TooWide,
    #[error("a quote is not closed")]
    OpenQuote,
    #[error("a quote is not closed within {} MiB", .0 >> 20)]
    LongQuote(usize),
    #[error("a quote opens a cell, and text follows the quote that closes it in line {0}")]
    TextAfterQuote(u64),
}

/// A problem, and the number of its line.
pub type Result<T> = std::result::Result<T, (u64, Problem)>;
