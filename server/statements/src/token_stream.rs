//! The tokens of a long text, read a window at a time. All of them together would take up to 88 times the bytes of the text.
//!
//! A window is cut after its last comma. No token depends on what precedes a comma, so the tokens are those of the whole text.

use std::ops::{ControlFlow, Range};

use datafusion::sql::sqlparser::tokenizer::{Location, Token};

const WINDOW_BYTES: usize = 32 << 10;
/// A window that cannot be cut grows until it has this many tokens.
pub(super) const MAX_TOKENS: usize = 2_000_000;
/// The tokenizer reads the inside of such a comment as tokens. Their locations are not those of the text.
pub(super) const EXECUTABLE_COMMENT: &str = "/*!";

/// Calls `visit` with each token and its bytes, until that breaks.
///
/// It ends early at a token that is malformed, which the parser will report, and after more than [`MAX_TOKENS`] tokens of one window.
pub(super) fn for_each_token<B>(text: &str, mut visit: impl FnMut(&Token, Range<usize>) -> ControlFlow<B>) -> ControlFlow<B> {
    let mut tokens = Vec::new();
    let mut start = 0;
    let mut window_bytes = WINDOW_BYTES;
    loop {
        let end = text.floor_char_boundary(start + window_bytes);
        let window = &text[start..end];
        tokens.clear();
        // The window may end within a string or a comment. The tokens before that are right.
        let _ = flightcache_dialect::tokenize_into(window, true, &mut tokens);
        let is_last = end == text.len() || tokens.len() > MAX_TOKENS;
        if !is_last {
            let comma = tokens.iter().rposition(|token| token.token == Token::Comma);
            let Some(comma) = comma.filter(|_| !window.contains(EXECUTABLE_COMMENT)) else {
                window_bytes *= 2;
                continue;
            };
            tokens.truncate(comma + 1);
        }
        let mut cursor = Cursor { text: window, offset: 0, location: Location::new(1, 1) };
        for token in &tokens {
            let from = start + cursor.offset;
            visit(&token.token, from..start + cursor.advance_to(token.span.end))?;
        }
        if is_last {
            return ControlFlow::Continue(());
        }
        start += cursor.offset;
        window_bytes = WINDOW_BYTES;
    }
}

/// Turns ascending lines and columns into offsets.
struct Cursor<'a> {
    text: &'a str,
    offset: usize,
    location: Location,
}

impl Cursor<'_> {
    fn advance_to(&mut self, location: Location) -> usize {
        for character in self.text[self.offset..].chars() {
            if self.location >= location {
                break;
            }
            self.offset += character.len_utf8();
            let Location { line, column } = self.location;
            self.location = if character == '\n' { Location::new(line + 1, 1) } else { Location::new(line, column + 1) };
        }
        self.offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_change_no_token() {
        for item in [
            "1.5e3, ",
            "'a,''b,ü', ",
            "\"a,b\",\r\n",
            "x -- a, 'b\n,",
            "x -- a, 'b\r,",
            "/* a, b */ 1,",
            "$t$a, ')$t$,",
            "/*! a, b */ c,",
        ] {
            let text = item.repeat(3 * WINDOW_BYTES / item.len());
            let mut tokens = Vec::new();
            let _ = for_each_token(&text, |token, bytes| {
                assert!(*token != Token::Comma || &text[bytes] == "," || item.contains(EXECUTABLE_COMMENT), "{item}");
                tokens.push(token.clone());
                ControlFlow::<()>::Continue(())
            });
            assert!(
                tokens.into_iter().eq(flightcache_dialect::tokenize(&text).unwrap().into_iter().map(|token| token.token)),
                "{item}"
            );
        }
    }
}
