//! Reads the rows of a CSV trace, with the delimiter under which its first line looks most like a trace.

use std::io::BufRead;

use flightcache_text::{Lines, Record, Records, stated_delimiter};

use crate::error::Result;
use crate::lines::{self, MAX_LINE_BYTES};

/// The delimiters that detection tries, in order. The comma is last, because numbers contain it too: `0,5;a;1,024`.
const DELIMITERS: [char; 4] = ['\t', ';', '|', ','];

/// A row that has at least one value.
pub(super) struct Row<'a> {
    /// The number of the line on which the row starts.
    pub(super) line: u64,
    /// The cells of the row, without quotes and surrounding spaces.
    pub(super) cells: Vec<&'a str>,
}

/// A reader of CSV rows that skips the rows whose cells are all empty.
pub(super) struct Rows<'a> {
    records: Records<'a>,
    record: Record,
    /// Whether each line is wrapped in quotes as a single cell. This happens when a spreadsheet opens the file into one
    /// column and saves it again.
    is_wrapped: bool,
}

impl<'a> Rows<'a> {
    /// Creates a reader. The delimiter comes from Excel's `sep=;` line if there is one, and is otherwise the delimiter that
    /// splits the first line best. `rank` scores how well cells fit the format, where 0 means not at all.
    pub(super) fn new(input: impl BufRead + Send + 'a, preferred: Option<char>, rank: impl Fn(&[&str]) -> u8) -> Result<Self> {
        let mut lines = lines::open(input)?;
        let is_blank = |text: &str| text.chars().all(|c| is_space(c) || c == '"' || DELIMITERS.contains(&c));
        let first = loop {
            match lines.read()? {
                Some(text) if is_blank(text) => {}
                text => break text.unwrap_or_default().to_owned(),
            }
        };
        let stated = stated_delimiter(&first);
        let mut best = (0, stated.or(preferred).unwrap_or(','), false);
        if stated.is_none() {
            lines.unread(first.len());
            for is_wrapped in [false, true] {
                for delimiter in preferred.into_iter().chain(DELIMITERS) {
                    // The first line may end within a quoted cell.
                    let text = if first.matches('"').count() % 2 == 1 { format!("{first}\"") } else { first.clone() };
                    let mut trial = Rows::of(Lines::new(text.as_bytes(), None, MAX_LINE_BYTES), delimiter, is_wrapped);
                    let ranked = trial.read().ok().flatten().map_or(0, |row| rank(&row.cells));
                    if ranked > best.0 {
                        best = (ranked, delimiter, is_wrapped);
                    }
                }
            }
        }
        Ok(Self::of(lines, best.1, best.2))
    }

    fn of(lines: Lines<'a>, delimiter: char, is_wrapped: bool) -> Self {
        Self { records: Records { lines, delimiter, has_quotes: true }, record: Record::default(), is_wrapped }
    }

    pub(super) fn delimiter(&self) -> char {
        self.records.delimiter
    }

    pub(super) fn read(&mut self) -> Result<Option<Row<'_>>> {
        while self.records.read(&mut self.record)? {
            let line = self.record.line;
            if self.is_wrapped && self.record.width() == 1 {
                let inner = self.record.cells().map(|cell| cell.text).collect::<String>();
                let mut inner = Rows::of(Lines::new(inner.as_bytes(), None, MAX_LINE_BYTES), self.delimiter(), false);
                inner.records.read(&mut self.record).map_err(|(_, problem)| (line, problem))?;
            }
            if self.record.cells().any(|cell| !cell.text.chars().all(is_space)) {
                return Ok(Some(Row { line, cells: self.record.cells().map(|cell| cell.text.trim_matches(is_space)).collect() }));
            }
        }
        Ok(None)
    }
}

/// Returns whether `character` is whitespace or a byte order mark. Concatenating files leaves such marks in the middle.
fn is_space(character: char) -> bool {
    character.is_whitespace() || character == '\u{feff}'
}
