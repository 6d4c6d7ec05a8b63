//! Times and numbers as text, and times from text.
//!
//! ```text
//!  '%Y-%m-%d'   --percent.rs (DuckDB's, or Athena's)--+             +--write.rs--> text
//!                                                      +--> Pattern --+
//!  'YYYY-MM-DD' --template.rs (PostgreSQL's)-----------+             +--read.rs---> a timestamp
//! ```

pub(crate) mod functions;
mod number;
mod percent;
mod read;
mod template;
mod write;

use datafusion::common::{Result, exec_err};

use crate::time::{DAY_NAMES, MONTH_NAMES};

/// The work for each row grows with the pattern, and cannot be interrupted.
const MAX_PATTERN_BYTES: usize = 1_000;

/// Whose patterns.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    DuckDb,
    /// Which are `MySQL`'s.
    Athena,
    PostgreSql,
}

#[derive(Debug)]
struct Pattern {
    style: Style,
    items: Vec<Item>,
}

#[derive(Clone, Debug, PartialEq)]
enum Item {
    Literal(char),
    /// With leading zeros, up to so many digits.
    Number(Number, usize),
    /// So many digits of the second's fraction.
    Fraction(u32),
    /// The `st` or `th` of the number before it.
    Ordinal(Letters),
    Name {
        of: Name,
        letters: Letters,
        length: Length,
    },
    /// `+02`, or `+05:30`.
    Offset,
    /// The offset's sign and hours.
    OffsetHours,
    Zone(Letters),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Number {
    Century,
    Year,
    /// So many of its last digits.
    YearEnd(u32),
    IsoYear,
    IsoYearEnd(u32),
    Quarter,
    Month,
    IsoWeek,
    /// Week 1 begins on the year's first Sunday.
    SundayWeek,
    MondayWeek,
    /// Week 1 begins on January 1.
    WeekOfYear,
    WeekOfMonth,
    Day,
    DayOfYear,
    IsoDayOfYear,
    /// Sunday has this number.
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
    /// `A.M.`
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
    /// Three letters.
    Short,
    Full,
    /// With spaces, as long as the longest name.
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
        Ok(Self { style, items })
    }

    /// Whether it shows nothing but the date.
    fn is_of_date(&self) -> bool {
        use Number::{Hour, Hour12, Minute, OffsetMinutes, Second, SecondOfDay};
        self.items.iter().all(|item| match item {
            Item::Literal(_) | Item::Ordinal(_) => true,
            Item::Number(number, _) => !matches!(number, Hour | Hour12 | Minute | Second | SecondOfDay | OffsetMinutes),
            Item::Name { of, .. } => matches!(of, Name::Month | Name::Day),
            Item::Fraction(_) | Item::Offset | Item::OffsetHours | Item::Zone(_) => false,
        })
    }
}
