//! Decodes text files that users provide: scripts, settings, secrets, PEM files, traces and rows.
//!
//! The input may be UTF-8 or UTF-16, with or without a byte order mark. The output is UTF-8 without a mark. Excel's "Unicode
//! Text" and the `>` of Windows PowerShell write UTF-16. Line endings are unchanged, since only the file's format knows where
//! they are data.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

/// The byte that replaces an invalid character. It never occurs in UTF-8, so the text is rejected later.
const INVALID: u8 = 0xFF;
/// A low surrogate, which is no character by itself.
const UNPAIRED: u16 = 0xDC00;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8. The bytes pass through unchecked, so this variant also works for legacy encodings such as Windows-1252.
    Utf8,
    Utf16Le,
    Utf16Be,
}

/// A reader that converts a text file to UTF-8. Input that is invalid in its own encoding becomes invalid UTF-8.
pub struct SavedText<R> {
    input: Input<Chain<Cursor<Vec<u8>>, R>>,
    /// The encoding that was detected from the first bytes, if any.
    pub detected: Option<Encoding>,
}

enum Input<R> {
    Bytes(R),
    Utf16(BufReader<Utf16<R>>),
}

impl<R: BufRead> SavedText<R> {
    /// Creates a reader. The encoding comes from a byte order mark, or else from `stated`, or else from the zero bytes of UTF-16.
    /// UTF-32 fails with [`io::ErrorKind::InvalidData`].
    pub fn new(mut input: R, stated: Option<Encoding>) -> io::Result<Self> {
        let mut start = Vec::new();
        input.by_ref().take(4).read_to_end(&mut start)?;
        let (mark_bytes, detected) = match start[..] {
            [0xFF, 0xFE, 0, 0] | [0, 0, 0xFE, 0xFF] | [1..=0xFF, 0, 0, 0] | [0, 0, 0, 1..=0xFF] => {
                return Err(invalid("it is UTF-32: save it as UTF-8".to_owned()));
            }
            [0xEF, 0xBB, 0xBF, ..] => (3, Some(Encoding::Utf8)),
            [0xFF, 0xFE, ..] => (2, Some(Encoding::Utf16Le)),
            [0xFE, 0xFF, ..] => (2, Some(Encoding::Utf16Be)),
            [1..=0xFF, 0, ..] if stated.is_none() => (0, Some(Encoding::Utf16Le)),
            [0, 1..=0xFF, ..] if stated.is_none() => (0, Some(Encoding::Utf16Be)),
            _ => (0, None),
        };
        let input = Cursor::new(start.split_off(mark_bytes)).chain(input);
        let input = match detected.or(stated) {
            Some(Encoding::Utf16Le) => Input::Utf16(BufReader::new(Utf16::new(input, u16::from_le_bytes))),
            Some(Encoding::Utf16Be) => Input::Utf16(BufReader::new(Utf16::new(input, u16::from_be_bytes))),
            Some(Encoding::Utf8) | None => Input::Bytes(input),
        };
        Ok(Self { input, detected })
    }
}

impl<R: BufRead> Read for SavedText<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        match &mut self.input {
            Input::Bytes(input) => input.read(output),
            Input::Utf16(input) => input.read(output),
        }
    }
}

/// Decodes a whole text file. An error names the first line that is not valid Unicode, and quotes none of the text.
pub fn text(saved: impl AsRef<[u8]>) -> io::Result<String> {
    let text = String::from_utf8(transcoded(saved.as_ref())?).map_err(|error| {
        let valid = String::from_utf8_lossy(&error.as_bytes()[..error.utf8_error().valid_up_to()]);
        let line = valid.replace("\r\n", "\n").split(['\n', '\r']).count();
        invalid(format!("line {line}: the text is not UTF-8: save the file as UTF-8"))
    })?;
    // Strip any further byte order marks. A tool that mistakes the first mark for text adds a second one when it saves the
    // file.
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Decodes a PEM file or a list of secrets, normalizes its line endings, and removes all byte order marks, which concatenated
/// files can have anywhere. Invalid characters are replaced, because the comments of a PEM file may use any code page.
pub fn lines(saved: impl AsRef<[u8]>) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&transcoded(saved.as_ref())?).replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n"))
}

fn transcoded(saved: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(saved.len());
    SavedText::new(saved, None)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Reads UTF-16 as UTF-8. An unpaired surrogate becomes a byte that is invalid in UTF-8.
///
/// Transcodes whole characters, so a read needs room for four bytes. A `BufReader` provides that.
pub struct Utf16<R> {
    input: R,
    code_unit: fn([u8; 2]) -> u16,
}

impl<R: BufRead> Utf16<R> {
    /// Creates a reader. `code_unit` sets the byte order, and is `u16::from_le_bytes` or `u16::from_be_bytes`.
    pub fn new(input: R, code_unit: fn([u8; 2]) -> u16) -> Self {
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_encoding_gives_the_same_text(original in "[ -~][a-zé日😀\r\n]{0,12}", mark in "\u{feff}?") {
            let marked = mark + &original;
            let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
            for saved in [marked.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                prop_assert_eq!(&text(saved).unwrap(), &original);
            }
        }
    }

    #[test]
    fn what_is_not_unicode_is_refused_with_its_line() {
        for saved in [&b"a\r\nb\rGr\xF6\xDFe"[..], b"\xFF\xFE\n\0\n\0\x00\xD8a\0", b"\xFF\xFE\n\0\n\0a"] {
            assert!(text(saved).unwrap_err().to_string().starts_with("line 3: "), "{saved:?}");
        }
        assert!(text(b"\xFF\xFE\0\0a\0\0\0").unwrap_err().to_string().contains("UTF-32"));
    }

    #[test]
    fn lines_have_one_end_and_no_marks() {
        assert_eq!(lines(b"\xEF\xBB\xBFa\r\n\xEF\xBB\xBFb\r# \xF6\n").unwrap(), "a\nb\n# \u{fffd}\n");
    }
}
