//! Splits lines into CSV records (RFC 4180).
//!
//! `csv-core`, on which Arrow's reader stands too, cannot do this. It accepts an unclosed quote and text after a closing quote, and
//! so joins rows silently. It also reads `""` as an empty cell, and a quote after a space as text.

use std::ops::Range;

use crate::{Lines, Problem, Result};

pub const MAX_CELLS: usize = 20_000;
const LINE_ENDS: [char; 2] = ['\r', '\n'];

#[derive(Default)]
pub struct Record {
    /// The number of the line on which the record starts.
    pub line: u64,
    /// The record's lines, followed by the cells whose doubled quotes had to be removed.
    text: String,
    /// The place of each cell in `text`, and whether it had quotes.
    cells: Vec<(Range<usize>, bool)>,
}

#[derive(Clone, Copy)]
pub struct Cell<'a> {
    pub text: &'a str,
    pub is_quoted: bool,
}

impl Record {
    pub fn width(&self) -> usize {
        self.cells.len()
    }

    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    #[inline]
    pub fn cell(&self, index: usize) -> Cell<'_> {
        let (range, is_quoted) = self.cells[index].clone();
        Cell { text: &self.text[range], is_quoted }
    }

    pub fn cells(&self) -> impl DoubleEndedIterator<Item = Cell<'_>> {
        (0..self.width()).map(|index| self.cell(index))
    }

    pub fn ends_in_delimiter(&self) -> bool {
        self.width() > 1 && self.cells().next_back().is_some_and(|cell| !cell.is_quoted && cell.text.trim().is_empty())
    }

    /// Returns whether the record contains only delimiters and whitespace, or the Ctrl-Z with which DOS ends a file.
    pub fn is_blank(&self) -> bool {
        self.cells().all(|cell| !cell.is_quoted && matches!(cell.text.trim(), "" | "\x1a"))
    }
}

/// Returns the delimiter that a first line such as `sep=;` declares, which is a convention of Excel.
pub fn stated_delimiter(line: &str) -> Option<char> {
    let line = line.trim_end_matches(LINE_ENDS).replace('"', "");
    let mut rest = line.strip_prefix("sep=").or_else(|| line.strip_prefix("SEP="))?.chars();
    rest.next().filter(|delimiter| rest.all(|other| other == *delimiter))
}

pub struct Records<'a> {
    pub lines: Lines<'a>,
    pub delimiter: char,
    pub has_quotes: bool,
}

impl Records<'_> {
    /// Reads the next record into `record`. Returns `false` at the end of the input.
    pub fn read(&mut self, record: &mut Record) -> Result<bool> {
        let Record { line, text, cells } = record;
        text.clear();
        cells.clear();
        let Some(first) = self.lines.read()? else { return Ok(false) };
        text.push_str(first);
        *line = self.lines.number;
        let (mut at, mut has_doubled) = (0, false);
        loop {
            let start = self.after_spaces(text, at);
            if self.has_quotes && text.as_bytes().get(start) == Some(&b'"') {
                let opened = self.lines.number;
                let end = self.closing_quote(text, start + 1, &mut has_doubled)?;
                cells.push((start + 1..end, true));
                at = self.after_spaces(text, end + 1);
                if text[at..].starts_with(|next| next != self.delimiter && !LINE_ENDS.contains(&next)) {
                    return Err((opened, Problem::TextAfterQuote(self.lines.number)));
                }
            } else {
                let rest = &text[at..];
                let found = if self.delimiter.is_ascii() {
                    memchr::memchr(self.delimiter as u8, rest.as_bytes())
                } else {
                    rest.find(self.delimiter)
                };
                let end = at + found.unwrap_or_else(|| rest.trim_end_matches(LINE_ENDS).len());
                cells.push((at..end, false));
                at = end;
            }
            if text[at..].chars().next().is_none_or(|next| next != self.delimiter) {
                break;
            }
            if cells.len() == MAX_CELLS {
                return Err((*line, Problem::TooWide));
            }
            at += self.delimiter.len_utf8();
        }
        for (range, _) in cells.iter_mut().filter(|(_, is_quoted)| has_doubled && *is_quoted) {
            let cell = text[range.clone()].replace("\"\"", "\"");
            *range = text.len()..text.len() + cell.len();
            text.push_str(&cell);
        }
        Ok(true)
    }

    /// Returns the offset of the first quote from `at` on that is not doubled. Appends further lines to `text` to find it.
    fn closing_quote(&mut self, text: &mut String, mut at: usize, has_doubled: &mut bool) -> Result<usize> {
        let opened = self.lines.number;
        loop {
            match memchr::memchr(b'"', &text.as_bytes()[at..]).map(|length| at + length) {
                Some(quote) if text.as_bytes().get(quote + 1) == Some(&b'"') => (at, *has_doubled) = (quote + 2, true),
                Some(quote) => return Ok(quote),
                None if text.len() > self.lines.max_bytes => return Err((opened, Problem::LongQuote(self.lines.max_bytes))),
                None => {
                    at = text.len();
                    text.push_str(self.lines.read()?.ok_or((opened, Problem::OpenQuote))?);
                }
            }
        }
    }

    fn after_spaces(&self, text: &str, at: usize) -> usize {
        at + text.as_bytes()[at..].iter().take_while(|byte| **byte == b' ' && self.delimiter != ' ').count()
    }
}
