//! Reads numbered lines of limited length. A line keeps its ending, because that is data inside a quoted CSV cell.

use std::io::BufRead;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use crate::{Problem, Result};

/// Number of bytes that are decoded at once, and after which [`Lines::read_part`] ends a part.
const PART_BYTES: usize = 64 << 10;

pub struct Lines<'a> {
    input: Box<dyn BufRead + Send + 'a>,
    decoder: Decoder,
    /// Decoded text, of which the first `read` bytes have been returned.
    text: String,
    read: usize,
    /// Whether the input was valid, once `text` has all of it that is.
    ended_well: Option<bool>,
    is_within_line: bool,
    /// Maximum size of a line, and of a record that spans lines.
    pub(crate) max_bytes: usize,
    /// The number of the line that was read last, starting at 1.
    pub number: u64,
}

impl<'a> Lines<'a> {
    /// Reads text in the encoding of its byte order mark, or else in `encoding`, or else in UTF-8.
    pub fn new(input: impl BufRead + Send + 'a, encoding: Option<&'static Encoding>, max_bytes: usize) -> Self {
        let (input, decoder) = (Box::new(input), encoding.unwrap_or(UTF_8).new_decoder());
        Self { input, decoder, text: String::new(), read: 0, ended_well: None, is_within_line: false, max_bytes, number: 0 }
    }

    /// Returns the next line, with its LF, CRLF or CR. CRCRLF, which Windows makes of CRLF in text mode, is one ending too.
    pub fn read(&mut self) -> Result<Option<&str>> {
        self.read_up_to(usize::MAX)
    }

    /// Returns the next line, or the next part of a long line.
    pub fn read_part(&mut self) -> Result<Option<&str>> {
        self.read_up_to(PART_BYTES)
    }

    /// Steps back over the line that was just read, which has `bytes` bytes.
    pub fn unread(&mut self, bytes: usize) {
        (self.read, self.number, self.is_within_line) = (self.read - bytes, self.number - u64::from(bytes > 0), false);
    }

    fn read_up_to(&mut self, enough_bytes: usize) -> Result<Option<&str>> {
        let number = self.number + u64::from(!self.is_within_line);
        let mut length = 0;
        let ending = loop {
            let rest = &self.text.as_bytes()[self.read + length..];
            let found = memchr::memchr2(b'\n', b'\r', rest).unwrap_or(rest.len());
            length += found;
            match (&rest[found..], self.ended_well) {
                _ if length > self.max_bytes => return Err((number, Problem::TooLong(self.max_bytes))),
                ([b'\r', b'\r', b'\n', ..], _) => break 3,
                ([b'\r', b'\n', ..], _) => break 2,
                ([], None) if length >= enough_bytes => break 0,
                ([] | [b'\r'] | [b'\r', b'\r'], None) => self.decode().map_err(|problem| (number, problem))?,
                ([], Some(false)) => return Err((number, Problem::Encoding(self.decoder.encoding().name()))),
                (rest, _) => break rest.len().min(1),
            }
        };
        let line = &self.text[self.read..][..length + ending];
        // No text begins with NUL, but UTF-16 without a mark would seem to.
        if self.number == 0 && line.chars().take(2).any(|character| character == '\0') {
            return Err((1, Problem::Encoding(self.decoder.encoding().name())));
        }
        if !line.is_empty() {
            (self.number, self.is_within_line, self.read) = (number, ending == 0, self.read + line.len());
        }
        Ok(Some(line).filter(|line| !line.is_empty()))
    }

    fn decode(&mut self) -> std::result::Result<(), Problem> {
        self.text.drain(..std::mem::take(&mut self.read));
        let bytes = self.input.fill_buf().map_err(Problem::Io)?;
        let bytes = &bytes[..bytes.len().min(PART_BYTES)];
        self.text.reserve(self.decoder.max_utf8_buffer_length_without_replacement(bytes.len()).unwrap_or(0));
        let (result, count) = self.decoder.decode_to_string_without_replacement(bytes, &mut self.text, bytes.is_empty());
        let is_valid = !matches!(result, DecoderResult::Malformed(..));
        self.ended_well = (bytes.is_empty() || !is_valid).then_some(is_valid);
        self.input.consume(count);
        Ok(())
    }
}
