//! UTF-16 as UTF-8. Excel's "Unicode Text" and the `>` of Windows PowerShell write UTF-16.

use std::io::{self, BufRead, Read};

/// Makes a code unit of two bytes, in the file's byte order.
pub(super) type CodeUnit = fn([u8; 2]) -> u16;

/// Stands for what is no character. No UTF-8 text contains it, so the line is refused.
const INVALID: u8 = 0xFF;
/// A low surrogate, which is no character by itself.
const UNPAIRED: u16 = 0xDC00;

/// Reads UTF-16 as UTF-8. An unpaired surrogate becomes a byte that is invalid in UTF-8.
///
/// Transcodes whole characters, so a read needs room for four bytes. A `BufReader` provides that.
pub struct Utf16<R> {
    input: R,
    code_unit: CodeUnit,
}

impl<R: BufRead> Utf16<R> {
    /// `code_unit` is `u16::from_le_bytes` or `u16::from_be_bytes`.
    pub fn new(input: R, code_unit: CodeUnit) -> Self {
        Self { input, code_unit }
    }

    fn next_unit(&mut self) -> io::Result<Option<u16>> {
        let mut bytes = self.input.by_ref().bytes();
        Ok(match (bytes.next().transpose()?, bytes.next().transpose()?) {
            (Some(first), Some(second)) => Some((self.code_unit)([first, second])),
            (Some(_), None) => Some(UNPAIRED),
            (None, _) => None,
        })
    }
}

impl<R: BufRead> Read for Utf16<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let mut len = 0;
        while output.len() - len >= 4 {
            let Some(first) = self.next_unit()? else { break };
            let is_high_surrogate = (0xD800..0xDC00).contains(&first);
            let second = if is_high_surrogate { self.next_unit()? } else { None };
            if let Some(Ok(character)) = char::decode_utf16(std::iter::once(first).chain(second)).next() {
                len += character.encode_utf8(&mut output[len..]).len();
            } else {
                output[len] = INVALID;
                len += 1;
            }
        }
        Ok(len)
    }
}
