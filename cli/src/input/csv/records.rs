//! Parses CSV records (RFC 4180). The `csv` crate is not used because it accepts an unclosed quote and text after a closing
//! quote, and does not distinguish `""` from an empty cell.

use flightcache::Result;

use crate::input::lines::{Lines, MAX_LINE_BYTES};
use crate::input::{MAX_COLUMNS, at_line};

const LINE_ENDS: [char; 2] = ['\r', '\n'];

#[derive(Default)]
pub(super) struct Record {
    /// The number of the line on which the record starts.
    pub(super) line: u64,
    /// The concatenated text of all cells, without their quotes.
    text: String,
    /// The end of each cell in `text`, and whether it had quotes.
    ends: Vec<(usize, bool)>,
}

#[derive(Clone, Copy)]
pub(super) struct Cell<'a> {
    pub(super) text: &'a str,
    pub(super) is_quoted: bool,
}

impl Record {
    pub(super) fn width(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.text.len()
    }

    pub(super) fn cell(&self, index: usize) -> Cell<'_> {
        let start = if index == 0 { 0 } else { self.ends[index - 1].0 };
        let (end, is_quoted) = self.ends[index];
        Cell { text: &self.text[start..end], is_quoted }
    }

    pub(super) fn cells(&self) -> impl Iterator<Item = Cell<'_>> {
        (0..self.width()).map(|index| self.cell(index))
    }

    pub(super) fn ends_in_delimiter(&self) -> bool {
        self.cells().skip(1).last().is_some_and(|cell| !cell.is_quoted && cell.text.trim().is_empty())
    }

    /// Returns whether the record contains only delimiters and whitespace, or the Ctrl-Z with which DOS ends a file.
    pub(super) fn is_blank(&self) -> bool {
        matches!(self.text.trim(), "" | "\x1a") && self.ends.iter().all(|(_, is_quoted)| !is_quoted)
    }
}

pub(super) struct Records {
    pub(super) lines: Lines,
    pub(super) delimiter: char,
    pub(super) has_quotes: bool,
}

impl Records {
    /// Reads the next record into `record`. Returns `false` at the end of the input.
    pub(super) fn read(&mut self, record: &mut Record) -> Result<bool> {
        let Some(mut line) = self.lines.read()? else { return Ok(false) };
        record.line = self.lines.number;
        record.text.clear();
        record.ends.clear();
        let mut at = 0;
        loop {
            let start = self.after_spaces(&line, at);
            let is_quoted = self.has_quotes && line[start..].starts_with('"');
            if is_quoted {
                at = self.read_quoted(&mut line, start + 1, &mut record.text)?;
            } else {
                let rest = &line[at..];
                let cell = rest.split_once(self.delimiter).map_or_else(|| rest.trim_end_matches(LINE_ENDS), |(cell, _)| cell);
                record.text.push_str(cell);
                at += cell.len();
            }
            record.ends.push((record.text.len(), is_quoted));
            if !line[at..].starts_with(self.delimiter) {
                return Ok(true);
            }
            if record.width() == MAX_COLUMNS {
                return Err(at_line(record.line, format!("it has more than {MAX_COLUMNS} cells")));
            }
            at += self.delimiter.len_utf8();
        }
    }

    /// Appends a quoted cell to `text`, starting at the offset `at` just after its opening quote. If the cell spans lines, `line`
    /// is replaced by the last one. Returns the offset of the cell's end in `line`.
    fn read_quoted(&mut self, line: &mut String, mut at: usize, text: &mut String) -> Result<usize> {
        let opened = self.lines.number;
        loop {
            let Some(length) = line[at..].find('"') else {
                text.push_str(&line[at..]);
                if text.len() > MAX_LINE_BYTES {
                    return Err(at_line(opened, format!("a quote is not closed within {} MiB", MAX_LINE_BYTES >> 20)));
                }
                *line = self.lines.read()?.ok_or_else(|| at_line(opened, "a quote is not closed"))?;
                at = 0;
                continue;
            };
            text.push_str(&line[at..at + length]);
            at += length + 1;
            if !line[at..].starts_with('"') {
                break;
            }
            text.push('"');
            at += 1;
        }
        at = self.after_spaces(line, at);
        if line[at..].chars().next().is_none_or(|next| next == self.delimiter || LINE_ENDS.contains(&next)) {
            return Ok(at);
        }
        let cause = format!(
            "a quote opens a cell, and text follows the quote that closes it in line {}. Double the quotes within a cell, or add --no-quotes",
            self.lines.number
        );
        Err(at_line(opened, cause))
    }

    fn after_spaces(&self, line: &str, at: usize) -> usize {
        at + line[at..].bytes().take_while(|byte| *byte == b' ' && self.delimiter != ' ').count()
    }
}
