//! Reads numbered lines of bounded length from text as editors and spreadsheets save it: UTF-8 or UTF-16, with or without a
//! byte order mark, and with LF, CRLF or CR line endings.

use std::io::{self, BufRead, BufReader, Cursor, Read as _};

use flightcache_proto::saved::SavedText;

use crate::error::{Error, Problem, Result};

/// Maximum length of a line in bytes. A longer line is an error.
pub(crate) const MAX_LINE_BYTES: usize = 1 << 20;

/// A reader that returns one line at a time, with its line number.
pub(crate) struct Lines<'a> {
    /// The input, converted to UTF-8 and without a byte order mark.
    input: Box<dyn BufRead + 'a>,
    line: Vec<u8>,
    next_number: u64,
}

impl<'a> Lines<'a> {
    /// Creates a reader, and detects the encoding from the first bytes of `input`. Fails on workbooks and compressed files.
    pub(crate) fn new(mut input: impl BufRead + 'a) -> Result<Self> {
        let mut start = Vec::new();
        input.by_ref().take(4).read_to_end(&mut start)?;
        let binary = |format| Problem::Binary(format).at(1);
        match start[..] {
            [b'P', b'K', 3, 4] => return Err(binary("a workbook or ZIP archive")),
            [0xD0, 0xCF, 0x11, 0xE0] => return Err(binary("a workbook")),
            [0x1F, 0x8B, ..] | [0x28, 0xB5, 0x2F, 0xFD] => return Err(binary("a compressed file")),
            _ => {}
        }
        let input = match SavedText::new(Cursor::new(start).chain(input), None) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(Problem::NotUtf8.at(1)),
            text => Box::new(BufReader::new(text?)),
        };
        Ok(Self { input, line: Vec::new(), next_number: 1 })
    }

    /// Returns the next line's number, starting at 1, and its text without the line ending. Returns `None` at the end of the
    /// input.
    pub(crate) fn read(&mut self) -> Result<Option<(u64, &str)>> {
        let number = self.next_number;
        self.line.clear();
        while self.peek()?.is_some_and(|byte| !is_line_end(byte)) {
            let available = self.input.fill_buf()?;
            let len = available.iter().position(|byte| is_line_end(*byte)).unwrap_or(available.len());
            if self.line.len() + len > MAX_LINE_BYTES {
                return Err(Problem::TooLong.at(number));
            }
            self.line.extend_from_slice(&available[..len]);
            self.input.consume(len);
        }
        let mut returns = 0;
        while self.skip(b'\r')? {
            returns += 1;
        }
        // Text mode on Windows turns CRLF into CRCRLF, which is one line end too. Without an LF, each CR ends a line.
        let line_ends = if self.skip(b'\n')? { 1 } else { returns };
        if line_ends == 0 && self.line.is_empty() {
            return Ok(None);
        }
        self.next_number += line_ends;
        let text = std::str::from_utf8(&self.line).map_err(|_| Problem::NotUtf8.at(number))?;
        Ok(Some((number, text)))
    }

    fn peek(&mut self) -> Result<Option<u8>> {
        loop {
            match self.input.fill_buf() {
                Ok(available) => return Ok(available.first().copied()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(Error::Io(error)),
            }
        }
    }

    /// Consumes the next byte if it equals `byte`, and returns whether it did.
    fn skip(&mut self, byte: u8) -> Result<bool> {
        let is_next = self.peek()? == Some(byte);
        self.input.consume(usize::from(is_next));
        Ok(is_next)
    }
}

fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Calls `each` with the number, starting at 1, and the text of every line. Stops at the first problem that `each` returns,
/// and reports it with the line number.
pub(crate) fn for_each_line(input: impl BufRead, mut each: impl FnMut(u64, &str) -> Result<(), Problem>) -> Result<()> {
    let mut lines = Lines::new(input)?;
    while let Some((number, text)) = lines.read()? {
        each(number, text).map_err(|problem| problem.at(number))?;
    }
    Ok(())
}
