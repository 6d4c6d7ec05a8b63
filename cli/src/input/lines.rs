//! Reads numbered lines of limited length from text in UTF-8, UTF-16 or a legacy code page. Line endings are preserved, because
//! they are data inside a quoted CSV cell.

use std::io::{BufRead, BufReader, Read};

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};
use flightcache::Result;
use flightcache_proto::saved::{self, SavedText};

use super::{InputArgs, Progress, at_line, unreadable};

/// Maximum size in bytes of a line, and of a row that spans several lines.
pub(super) const MAX_LINE_BYTES: usize = 16 << 20;
/// Target size of a chunk when a long line is read in chunks. A chunk ends at a comma after this many bytes.
const PART_BYTES: usize = 64 << 10;
/// Number of consecutive non-ASCII bytes that indicates a non-Latin code page rather than Windows-1252.
const FOREIGN_RUN_BYTES: usize = 4;

/// Looks up an encoding by its label in the WHATWG Encoding Standard, or by a name that Python or Windows uses for it.
pub(super) fn encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    let name = name.trim().to_ascii_lowercase().replace('_', "-");
    let label = match name.as_str() {
        "utf-8-sig" => "utf-8",
        "utf-16-le" => "utf-16le",
        "utf-16-be" => "utf-16be",
        "latin-1" => "latin1",
        "latin9" | "latin-9" => "iso-8859-15",
        "mac-roman" | "macroman" => "macintosh",
        "cp874" => "windows-874",
        "cp932" => "shift-jis",
        "cp936" => "gbk",
        "cp949" => "euc-kr",
        "cp950" => "big5",
        label => label,
    };
    // Lines are split before they are decoded, so any encoding other than UTF-16 must be compatible with ASCII.
    let is_read = |encoding: &&'static Encoding| encoding.is_ascii_compatible() || [UTF_16LE, UTF_16BE].contains(encoding);
    let known = Encoding::for_label(label.as_bytes()).filter(is_read);
    known.ok_or(
        "it is not an encoding such as utf-8, utf-16, windows-1250 to 1258, iso-8859-2, macintosh, shift_jis, gbk, big5 or euc-kr",
    )
}

pub(super) struct Lines {
    input: Box<dyn BufRead + Send>,
    /// The input's encoding. If it is not known at the start, it is detected from the first non-ASCII line, and all later lines
    /// must match.
    encoding: Option<&'static Encoding>,
    /// The number of the line that caused Windows-1252 to be guessed as the encoding.
    guessed_at: Option<u64>,
    /// The 1-based number of the most recently read line.
    pub(super) number: u64,
    /// Whether the most recently read chunk ended in the middle of a line.
    is_within_line: bool,
}

impl Lines {
    pub(super) fn new(input: Box<dyn Read + Send>, args: &InputArgs) -> Result<Self> {
        let stated = args.encoding.map(|stated| match stated {
            _ if stated == UTF_16LE => saved::Encoding::Utf16Le,
            _ if stated == UTF_16BE => saved::Encoding::Utf16Be,
            _ => saved::Encoding::Utf8,
        });
        let text = SavedText::new(BufReader::new(input), stated).map_err(unreadable)?;
        let detected = text.detected.map(|detected| match detected {
            saved::Encoding::Utf8 => UTF_8,
            saved::Encoding::Utf16Le => UTF_16LE,
            saved::Encoding::Utf16Be => UTF_16BE,
        });
        let encoding = detected.or(args.encoding);
        let input = Box::new(BufReader::with_capacity(64 << 10, text));
        let mut lines = Self { input, encoding, guessed_at: None, number: 0, is_within_line: false };
        while lines.number < args.skip_lines && lines.read()?.is_some() {}
        Ok(lines)
    }

    /// Returns the next line, including its LF, CRLF or CR.
    pub(super) fn read(&mut self) -> Result<Option<String>> {
        self.read_until_comma_after(usize::MAX)
    }

    /// Returns the next line, or the next chunk of a long line. A chunk ends at a comma, because that byte is never part of a
    /// multi-byte character.
    pub(super) fn read_part(&mut self) -> Result<Option<String>> {
        self.read_until_comma_after(PART_BYTES)
    }

    fn read_until_comma_after(&mut self, min_bytes: usize) -> Result<Option<String>> {
        let number = self.number + u64::from(!self.is_within_line);
        let mut line = Vec::new();
        loop {
            let available = self.input.fill_buf().map_err(unreadable)?;
            let bytes = match line.last() {
                Some(b'\n') => 0,
                Some(b'\r') => usize::from(available.starts_with(b"\n")),
                Some(b',') if line.len() >= min_bytes => 0,
                _ if line.len() >= min_bytes => {
                    memchr::memchr3(b'\n', b'\r', b',', available).map_or(available.len(), |at| at + 1)
                }
                _ => memchr::memchr2(b'\n', b'\r', available).map_or(available.len(), |at| at + 1),
            };
            if bytes == 0 {
                break;
            }
            if line.len() + bytes > MAX_LINE_BYTES {
                return Err(at_line(number, format!("it is longer than {} MiB", MAX_LINE_BYTES >> 20)));
            }
            line.extend_from_slice(&available[..bytes]);
            self.input.consume(bytes);
        }
        if line.is_empty() {
            return Ok(None);
        }
        self.number = number;
        self.is_within_line = line.ends_with(b",");
        self.decode(line).map(Some)
    }

    fn decode(&mut self, line: Vec<u8>) -> Result<String> {
        let is_ascii = line.is_ascii();
        if self.encoding.is_none() && !is_ascii {
            self.guessed_at = str::from_utf8(&line).is_err().then_some(self.number);
            self.encoding = Some(if self.guessed_at.is_some() { WINDOWS_1252 } else { UTF_8 });
        }
        let encoding = self.encoding.unwrap_or(UTF_8);
        let invalid = || at_line(self.number, format!("it is not valid {}; see --encoding", encoding.name()));
        // UTF-16 input has already been transcoded to UTF-8.
        if is_ascii || encoding.output_encoding() == UTF_8 {
            return String::from_utf8(line).map_err(|_| invalid());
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
        encoding.decode_without_bom_handling_and_without_replacement(&line).map(String::from).ok_or_else(invalid)
    }

    pub(super) fn warn_of_guess(&self, progress: &Progress) {
        if let Some(line) = self.guessed_at {
            progress.warn(&format!("line {line} is not UTF-8, so the text is read as Windows-1252; see --encoding"));
        }
    }
}
