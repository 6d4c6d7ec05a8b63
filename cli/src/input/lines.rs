//! Numbered lines of bounded length, in UTF-8, UTF-16 or Windows-1252. They keep their ends, which are data within a quoted cell.

use std::io::{BufRead, BufReader, Cursor, Read};

use clap::ValueEnum;
use flightcache::{Error, Result};
use flightcache_traces::Utf16;

use super::{InputArgs, Progress, at_line, unreadable};

/// The longest line, and the longest row of several lines.
pub(super) const MAX_LINE_BYTES: usize = 16 << 20;
/// The bytes 0x80 to 0x9F. The others are their own code points.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";
/// So many bytes beyond ASCII in a row suggest another script's code page.
const FOREIGN_RUN_BYTES: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Encoding {
    #[value(name = "utf-8", alias = "utf8")]
    Utf8,
    #[value(name = "utf-16le", alias = "utf-16")]
    Utf16Le,
    #[value(name = "utf-16be")]
    Utf16Be,
    #[value(name = "windows-1252", aliases = ["cp1252", "latin1", "iso-8859-1"])]
    Windows1252,
}

pub(super) struct Lines {
    input: Box<dyn BufRead + Send>,
    /// If nothing states it, the first line that is not ASCII decides, and all others must agree.
    encoding: Option<Encoding>,
    /// The line that decided for Windows-1252.
    guessed_at: Option<u64>,
    /// That of the last line read, from 1.
    pub(super) number: u64,
}

impl Lines {
    pub(super) fn new(mut input: Box<dyn Read + Send>, args: &InputArgs) -> Result<Self> {
        let mut start = Vec::new();
        input.by_ref().take(4).read_to_end(&mut start).map_err(unreadable)?;
        let (mark_bytes, encoding) = match start[..] {
            [0xFF, 0xFE, 0, 0] | [0, 0, 0xFE, 0xFF] => return Err(Error::invalid("it is UTF-32: save it as UTF-8")),
            [0xEF, 0xBB, 0xBF, ..] => (3, Some(Encoding::Utf8)),
            [0xFF, 0xFE, ..] => (2, Some(Encoding::Utf16Le)),
            [0xFE, 0xFF, ..] => (2, Some(Encoding::Utf16Be)),
            [1..=0xFF, 0, 1..=0xFF, 0] => (0, args.encoding.or(Some(Encoding::Utf16Le))),
            [0, 1..=0xFF, 0, 1..=0xFF] => (0, args.encoding.or(Some(Encoding::Utf16Be))),
            _ => (0, args.encoding),
        };
        let input = BufReader::with_capacity(64 << 10, Cursor::new(start.split_off(mark_bytes)).chain(input));
        let input: Box<dyn BufRead + Send> = match encoding {
            Some(Encoding::Utf16Le) => Box::new(BufReader::new(Utf16::new(input, u16::from_le_bytes))),
            Some(Encoding::Utf16Be) => Box::new(BufReader::new(Utf16::new(input, u16::from_be_bytes))),
            _ => Box::new(input),
        };
        let mut lines = Self { input, encoding, guessed_at: None, number: 0 };
        while lines.number < args.skip_lines && lines.read()?.is_some() {}
        Ok(lines)
    }

    /// The next line, with its LF, CRLF or CR.
    pub(super) fn read(&mut self) -> Result<Option<String>> {
        let mut line = Vec::new();
        loop {
            let available = self.input.fill_buf().map_err(unreadable)?;
            let bytes = match line.last() {
                Some(b'\n') => 0,
                Some(b'\r') => usize::from(available.starts_with(b"\n")),
                _ => memchr::memchr2(b'\n', b'\r', available).map_or(available.len(), |at| at + 1),
            };
            if bytes == 0 {
                break;
            }
            if line.len() + bytes > MAX_LINE_BYTES {
                return Err(at_line(self.number + 1, format!("it is longer than {} MiB", MAX_LINE_BYTES >> 20)));
            }
            line.extend_from_slice(&available[..bytes]);
            self.input.consume(bytes);
        }
        if line.is_empty() {
            return Ok(None);
        }
        self.number += 1;
        self.decode(line).map(Some)
    }

    fn decode(&mut self, line: Vec<u8>) -> Result<String> {
        let is_ascii = line.is_ascii();
        if self.encoding.is_none() && !is_ascii {
            self.guessed_at = str::from_utf8(&line).is_err().then_some(self.number);
            self.encoding = Some(if self.guessed_at.is_some() { Encoding::Windows1252 } else { Encoding::Utf8 });
        }
        if is_ascii || self.encoding != Some(Encoding::Windows1252) {
            let encoding = if self.encoding == Some(Encoding::Utf8) { "UTF-8" } else { "UTF-16" };
            return String::from_utf8(line)
                .map_err(|_| at_line(self.number, format!("it is not valid {encoding}; see --encoding")));
        }
        if let Some(first) = self.guessed_at {
            if line.split(u8::is_ascii).any(|run| run.len() >= FOREIGN_RUN_BYTES) {
                let cause = "it is not UTF-8, and does not look like Windows-1252: save it as UTF-8, or add --encoding";
                return Err(at_line(self.number, cause));
            }
            if str::from_utf8(&line).is_ok() {
                return Err(at_line(first, format!("it is not valid UTF-8, as line {} is; see --encoding", self.number)));
            }
        }
        let special = |byte: u8| WINDOWS_1252.chars().nth(usize::from(byte.checked_sub(0x80)?));
        Ok(line.into_iter().map(|byte| special(byte).unwrap_or(char::from(byte))).collect())
    }

    pub(super) fn warn_of_guess(&self, progress: &Progress) {
        if let Some(line) = self.guessed_at {
            progress.warn(&format!("line {line} is not UTF-8, so the text is read as Windows-1252; see --encoding"));
        }
    }
}
