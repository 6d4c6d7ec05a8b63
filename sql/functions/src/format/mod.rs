//! Formats times and numbers as text, and parses times from text.
//!
//! ```text
//!  '%Y-%m-%d'   --percent.rs (DuckDB's, or Athena's)--+             +--write.rs--> text
//!                                                      +--> Pattern --+
//!  'YYYY-MM-DD' --template.rs (PostgreSQL's)-----------+             +--read.rs---> a timestamp
//! ```

pub(crate) mod functions;
pub(crate) mod grain;
mod number;
mod percent;
mod read;
mod template;
mod write;

use datafusion::common::{Result, exec_err};

use crate::time::{DAY_NAMES, MONTH_NAMES};

/// Maximum length of a format pattern, in bytes. The work for each row grows with the length, and cannot be interrupted.
const MAX_PATTERN_BYTES: usize = 1_000;

/// The SQL dialect whose syntax a format pattern uses.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    DuckDb,
    /// Athena's patterns, which are the same as `MySQL`'s.
    Athena,
    PostgreSql,
}

#[derive(Debug)]
struct Pattern {
    style: Style,
    items: Vec<Item>,
    /// Whether the pattern is for parsing, and has only the plain numbers of a date and a time, with single separators.
    is_numeric: bool,
}

#[derive(Clone, Debug, PartialEq)]
enum Item {
    Literal(char),
    /// A numeric field, padded with leading zeros to the given width.
    Number(Number, usize),
    /// The fraction of a second, with the given number of digits.
    Fraction(u32),
    /// The ordinal suffix of the preceding number, such as `st` or `th`.
    Ordinal(Letters),
    Name {
        of: Name,
        letters: Letters,
        length: Length,
    },
    /// The offset from UTC, such as `+02` or `+05:30`.
    Offset,
    /// The sign and the hours of the offset from UTC.
    OffsetHours,
    Zone(Letters),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Number {
    Century,
    Year,
    /// The last N digits of the year.
    YearEnd(u32),
    IsoYear,
    IsoYearEnd(u32),
    Quarter,
    Month,
    IsoWeek,
    /// The week of the year, where week 1 begins on the first Sunday.
    SundayWeek,
    MondayWeek,
    /// The week of the year, where week 1 begins on January 1.
    WeekOfYear,
    WeekOfMonth,
    Day,
    DayOfYear,
    IsoDayOfYear,
    /// The day of the week, counted from Sunday. The field is the number for Sunday, 0 or 1.
    Weekday(u32),
    IsoWeekday,
    JulianDay,
    Hour,
    Hour12,
    Minute,
    Second,
    SecondOfDay,
    OffsetMinutes,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Name {
    Month,
    Day,
    Meridiem,
    /// `A.M.` or `P.M.`, written with dots.
    DottedMeridiem,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Letters {
    Upper,
    Lower,
    Capitalised,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Length {
    /// The first three letters of the name.
    Short,
    Full,
    /// The full name, padded with spaces to the length of the longest name.
    Padded,
}

impl Name {
    fn all(self) -> &'static [&'static str] {
        match self {
            Self::Month => &MONTH_NAMES,
            Self::Day => &DAY_NAMES,
            Self::Meridiem => &["AM", "PM"],
            Self::DottedMeridiem => &["A.M.", "P.M."],
        }
    }
}

impl Pattern {
    fn new(style: Style, text: &str) -> Result<Self> {
        if text.len() > MAX_PATTERN_BYTES {
            return exec_err!("a pattern of {} bytes; at most {MAX_PATTERN_BYTES} are read", text.len());
        }
        let items = match style {
            Style::DuckDb | Style::Athena => percent::items(style, text)?,
            Style::PostgreSql => template::items(text)?,
        };
        Ok(Self { style, items, is_numeric: false })
    }
}
