//! Reads the rows of a CSV file, with their line numbers. The `csv` crate splits the rows into cells. This module detects
//! the delimiter, limits the length of a row, and reports a quote that is never closed.

use std::io::{self, BufRead, Read};

use csv::{ReaderBuilder, StringRecord};

use crate::error::{Error, Problem, Result};
use crate::lines::{Lines, MAX_LINE_BYTES};

/// The delimiters that detection tries, in order. The comma is last, because numbers contain it too: `0,5;a;1,024`.
const DELIMITERS: [char; 4] = ['\t', ';', '|', ','];
/// Replaces a delimiter that is not ASCII, since the `csv` crate takes one byte.
const UNIT_SEPARATOR: char = '\u{1f}';

/// A row that has at least one value.
pub(super) struct Row<'a> {
    /// The number of the line on which the row starts.
    pub(super) line: u64,
    /// The cells of the row, without quotes and surrounding spaces.
    pub(super) cells: Vec<&'a str>,
}

/// How a file separates its cells.
#[derive(Clone, Copy)]
struct Dialect {
    delimiter: char,
    /// Whether each line is wrapped in quotes as a single cell. This happens when a spreadsheet opens the file into one
    /// column and saves it again.
    is_wrapped: bool,
}

impl Dialect {
    /// Returns the dialect that splits `line` into the cells with the highest `rank`. In a tie, the earlier candidate wins.
    fn detect(line: &str, preferred: Option<char>, rank: impl Fn(&[&str]) -> u8) -> Self {
        let plain = Self { delimiter: preferred.unwrap_or(','), is_wrapped: false };
        let delimiters = preferred.into_iter().chain(DELIMITERS);
        let candidates = [false, true].map(|is_wrapped| delimiters.clone().map(move |delimiter| Self { delimiter, is_wrapped }));
        let mut best = (0, plain);
        for candidate in candidates.into_iter().flatten() {
            let text = candidate.normalize(line, false);
            let record = candidate.reader(text.as_bytes()).into_records().next().and_then(Result::ok).unwrap_or_default();
            let ranked = rank(&cells(&record));
            if ranked > best.0 {
                best = (ranked, candidate);
            }
        }
        best.1
    }

    fn ascii_delimiter(self) -> char {
        if self.delimiter.is_ascii() { self.delimiter } else { UNIT_SEPARATOR }
    }

    fn reader<R: Read>(self, input: R) -> csv::Reader<R> {
        ReaderBuilder::new().has_headers(false).flexible(true).delimiter(self.ascii_delimiter() as u8).from_reader(input)
    }

    /// Rewrites a line into the RFC 4180 form that the `csv` crate expects. In particular, removes the spaces at the start
    /// of each cell, because a quote only opens a cell if no space precedes it.
    fn normalize(self, line: &str, mut is_in_quotes: bool) -> String {
        let inner = line.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).filter(|_| self.is_wrapped);
        let unwrapped = inner.map(|inner| inner.replace("\"\"", "\""));
        let mut text = String::with_capacity(line.len() + 1);
        let mut is_cell_start = !is_in_quotes;
        for character in unwrapped.as_deref().unwrap_or(line).chars() {
            if character == self.delimiter && !is_in_quotes {
                text.push(self.ascii_delimiter());
                is_cell_start = true;
            } else if !(is_cell_start && is_space(character)) {
                text.push(character);
                is_cell_start = false;
                is_in_quotes ^= character == '"';
            }
        }
        text.push('\n');
        text
    }
}

/// An adapter that feeds the CSV reader one normalized line at a time.
///
/// The reader requests more input only after it has consumed the previous line, so all lines that were read since `row_line`
/// was reset belong to one row.
struct Feed<'a> {
    lines: Lines<'a>,
    dialect: Dialect,
    /// The first line and its number. It was read ahead to detect the dialect, and has not been passed to the CSV reader
    /// yet.
    first: Option<(u64, String)>,
    pending: io::Cursor<String>,
    row_line: Option<u64>,
    row_bytes: usize,
    /// The error that ended the input early. It is stored here because the CSV reader would hide its type.
    error: Option<Error>,
}

impl Feed<'_> {
    fn refill(&mut self) -> Result<()> {
        let first = self.first.take();
        let line = match &first {
            Some((number, text)) => Some((*number, text.as_str())),
            None => self.lines.read()?,
        };
        // A row continues past the end of a line only inside a quoted cell.
        let open_quote = self.row_line;
        let Some((number, text)) = line.filter(|_| self.row_bytes <= MAX_LINE_BYTES) else {
            return open_quote.map_or(Ok(()), |line| Err(Problem::OpenQuote.at(line)));
        };
        let text = self.dialect.normalize(text, open_quote.is_some());
        // The CSV reader skips an empty line outside quotes, so do not record such a line as the start of a row.
        if open_quote.is_some() || text != "\n" {
            self.row_line = open_quote.or(Some(number));
            self.row_bytes += text.len();
        }
        self.pending = io::Cursor::new(text);
        Ok(())
    }
}

impl Read for Feed<'_> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        if self.pending.fill_buf()?.is_empty() && self.error.is_none() {
            self.error = self.refill().err();
        }
        self.pending.read(output)
    }
}

/// A reader of CSV rows that skips the rows whose cells are all empty.
pub(super) struct Rows<'a> {
    reader: csv::Reader<Feed<'a>>,
    record: StringRecord,
}

impl<'a> Rows<'a> {
    /// Creates a reader. The delimiter comes from Excel's `sep=;` line if there is one, and is otherwise the delimiter that
    /// splits the first line best. `rank` scores how well cells fit the format, where 0 means not at all.
    pub(super) fn new(input: impl BufRead + 'a, preferred: Option<char>, rank: impl Fn(&[&str]) -> u8) -> Result<Self> {
        let mut lines = Lines::new(input)?;
        let is_blank = |text: &str| text.chars().all(|c| is_space(c) || c == '"' || DELIMITERS.contains(&c));
        let mut first = None;
        while let Some((number, text)) = lines.read()? {
            if !is_blank(text) {
                first = Some((number, text.to_owned()));
                break;
            }
        }
        let text = first.as_ref().map_or("", |(_, text)| text.as_str());
        let stated = text.trim_matches('"').strip_prefix("sep=").and_then(|rest| rest.chars().next());
        let dialect = match stated {
            Some(delimiter) => Dialect { delimiter, is_wrapped: false },
            None => Dialect::detect(text, preferred, rank),
        };
        let first = first.filter(|_| stated.is_none());
        let feed = Feed { lines, dialect, first, pending: io::Cursor::default(), row_line: None, row_bytes: 0, error: None };
        Ok(Self { reader: dialect.reader(feed), record: StringRecord::new() })
    }

    pub(super) fn delimiter(&self) -> char {
        self.reader.get_ref().dialect.delimiter
    }

    pub(super) fn read(&mut self) -> Result<Option<Row<'_>>> {
        loop {
            let read = self.reader.read_record(&mut self.record);
            let feed = self.reader.get_mut();
            if let Some(error) = feed.error.take() {
                return Err(error);
            }
            feed.row_bytes = 0;
            let (true, Some(line)) = (read.map_err(io::Error::from)?, feed.row_line.take()) else { return Ok(None) };
            if self.record.iter().any(|cell| !cell.chars().all(is_space)) {
                return Ok(Some(Row { line, cells: cells(&self.record) }));
            }
        }
    }
}

fn cells(record: &StringRecord) -> Vec<&str> {
    record.iter().map(|cell| cell.trim_matches(is_space)).collect()
}

/// Returns whether `character` is whitespace or a byte order mark. Concatenating files leaves such marks in the middle.
fn is_space(character: char) -> bool {
    character.is_whitespace() || character == '\u{feff}'
}
