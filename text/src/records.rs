//! Splits lines into CSV records (RFC 4180).
//!
//! `csv-core`, on which Arrow's reader stands too, cannot do this. It accepts an unclosed quote and text after a closing quote, and
//! so joins rows silently. It also reads `""` as an empty cell, and a quote after a space as text.

use crate::marks::Marks;
use crate::{Lines, Problem, Result};

pub const MAX_CELLS: usize = 20_000;
const LINE_ENDS: [char; 2] = ['\r', '\n'];

/// The record that was read last. Earlier records that were [kept](Self::keep) share its buffers, so a batch needs no copy.
#[derive(Default)]
pub struct Record {
    /// The number of the line on which the record starts.
    pub line: u64,
    /// The lines of each record, followed by its cells whose doubled quotes had to be removed.
    text: String,
    cells: Vec<Span>,
    /// The lengths of `text` and of `cells` that belong to kept records.
    kept_bytes: usize,
    kept_cells: usize,
}

/// The place of a cell in [`Record::text`], and whether it had quotes.
#[derive(Clone, Copy, Default)]
struct Span {
    start: u32,
    end: u32,
    is_quoted: bool,
}

#[derive(Clone, Copy)]
pub struct Cell<'a> {
    pub text: &'a str,
    pub is_quoted: bool,
}

impl Record {
    #[inline]
    pub fn width(&self) -> usize {
        self.cells.len() - self.kept_cells
    }

    #[inline]
    pub fn cells(&self) -> impl DoubleEndedIterator<Item = Cell<'_>> {
        self.cells[self.kept_cells..].iter().map(|span| self.cell_at(*span))
    }

    #[inline]
    fn cell_at(&self, Span { start, end, is_quoted }: Span) -> Cell<'_> {
        Cell { text: &self.text[start as usize..end as usize], is_quoted }
    }

    /// Keeps the record with `width` cells, so that the next one does not replace it. Missing cells are empty. Returns the bytes of
    /// all kept records, which must stay far below 4 GiB.
    #[inline]
    pub fn keep(&mut self, width: usize) -> usize {
        self.kept_cells += width;
        self.cells.resize(self.kept_cells, Span::default());
        self.kept_bytes = self.text.len();
        self.kept_bytes
    }

    /// Returns the cell at `index` of each record that was kept with `width` cells.
    #[inline]
    pub fn column(&self, index: usize, width: usize) -> impl ExactSizeIterator<Item = Cell<'_>> {
        self.cells[..self.kept_cells].chunks_exact(width).map(move |row| self.cell_at(row[index]))
    }

    /// Returns this record, and leaves an empty one with the same capacity in its place.
    #[must_use]
    pub fn take(&mut self) -> Self {
        let text = String::with_capacity(self.text.capacity());
        std::mem::replace(self, Self { text, cells: Vec::with_capacity(self.cells.capacity()), ..Self::default() })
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
        let Record { line, text, cells, kept_bytes, kept_cells } = record;
        text.truncate(*kept_bytes);
        cells.truncate(*kept_cells);
        let Some(first) = self.lines.read()? else { return Ok(false) };
        text.push_str(first);
        *line = self.lines.number;
        let span = |start: usize, end: usize, is_quoted| Span { start: start as u32, end: end as u32, is_quoted };
        let mut delimiter = [0; 4];
        let delimiter = self.delimiter.encode_utf8(&mut delimiter).as_bytes();
        let mut marks = Marks::new([delimiter[0], b'"'], *kept_bytes);
        let mut start = *kept_bytes;
        let mut has_doubled = false;
        loop {
            let Some(mut mark) = marks.next(text.as_bytes()) else {
                cells.push(span(start, start + text[start..].trim_end_matches(LINE_ENDS).len(), false));
                break;
            };
            if text.as_bytes()[mark] != b'"' {
                if delimiter.len() > 1 && !text.as_bytes()[mark..].starts_with(delimiter) {
                    continue;
                }
                cells.push(span(start, mark, false));
            } else if self.has_quotes && self.after_spaces(text, start) == mark {
                let opened = self.lines.number;
                let end = self.closing_quote(text, *kept_bytes, &mut marks, &mut has_doubled)?;
                cells.push(span(mark + 1, end, true));
                mark = self.after_spaces(text, end + 1);
                match text[mark..].chars().next() {
                    None | Some('\r' | '\n') => break,
                    Some(next) if next == self.delimiter => marks.next(text.as_bytes()),
                    Some(_) => return Err((opened, Problem::TextAfterQuote(self.lines.number))),
                };
            } else {
                continue;
            }
            if cells.len() == *kept_cells + MAX_CELLS {
                return Err((*line, Problem::TooWide));
            }
            start = mark + delimiter.len();
        }
        if has_doubled {
            for cell in cells[*kept_cells..].iter_mut().filter(|cell| cell.is_quoted) {
                let single = text[cell.start as usize..cell.end as usize].replace("\"\"", "\"");
                *cell = span(text.len(), text.len() + single.len(), true);
                text.push_str(&single);
            }
        }
        Ok(true)
    }

    /// Returns the offset of the next quote that is not doubled. Appends further lines to `text` to find it. The record begins at
    /// `start`.
    #[inline]
    fn closing_quote(&mut self, text: &mut String, start: usize, marks: &mut Marks, has_doubled: &mut bool) -> Result<usize> {
        let opened = self.lines.number;
        loop {
            match marks.next(text.as_bytes()).map(|mark| (mark, &text.as_bytes()[mark..])) {
                Some((_, [b'"', b'"', ..])) => *has_doubled = marks.next(text.as_bytes()).is_some(),
                Some((quote, [b'"', ..])) => return Ok(quote),
                Some(_) => {}
                None if text.len() - start > self.lines.max_bytes => {
                    return Err((opened, Problem::LongQuote(self.lines.max_bytes)));
                }
                None => text.push_str(self.lines.read()?.ok_or((opened, Problem::OpenQuote))?),
            }
        }
    }

    fn after_spaces(&self, text: &str, at: usize) -> usize {
        at + text.as_bytes()[at..].iter().take_while(|byte| **byte == b' ' && self.delimiter != ' ').count()
    }
}
