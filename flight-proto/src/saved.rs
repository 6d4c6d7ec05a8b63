//! Decodes whole text files that users provide: scripts, settings, secrets and PEM files.

use std::io;

use encoding_rs::{DecoderResult, UTF_8};

/// Decodes UTF-8, or the encoding of a byte order mark. An error names the first invalid line, and quotes none of the text.
pub fn text(saved: impl AsRef<[u8]>) -> io::Result<String> {
    let (saved, mut decoder) = (saved.as_ref(), UTF_8.new_decoder());
    let mut text = String::with_capacity(decoder.max_utf8_buffer_length_without_replacement(saved.len()).unwrap_or(0));
    let line = match decoder.decode_to_string_without_replacement(saved, &mut text, true).0 {
        // No text begins with NUL, but UTF-16 without a mark would seem to.
        _ if text.chars().take(2).any(|character| character == '\0') => 1,
        DecoderResult::InputEmpty => return Ok(text.trim_start_matches('\u{feff}').to_owned()),
        _ => text.replace("\r\n", "\n").split(['\n', '\r']).count(),
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("line {line}: the text is not UTF-8: save the file as UTF-8")))
}

/// Like [`text`], but ends each line with LF, and removes the byte order marks that concatenated files can have anywhere.
pub fn lines(saved: impl AsRef<[u8]>) -> io::Result<String> {
    Ok(text(saved)?.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_unicode_is_refused_with_its_line() {
        for saved in [&b"a\r\nb\rGr\xF6\xDFe"[..], b"\xFF\xFE\n\0\n\0\x00\xD8a\0", b"\xFF\xFE\n\0\n\0a"] {
            assert!(text(saved).unwrap_err().to_string().starts_with("line 3: "), "{saved:?}");
        }
        assert!(text(b"\xFF\xFE\0\0a\0\0\0").is_err() && text(b"a\0b\0").is_err());
        assert_eq!(lines(b"\xEF\xBB\xBFa\r\n\xEF\xBB\xBFb\r").unwrap(), "a\nb\n");
    }
}
