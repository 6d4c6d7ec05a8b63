//! Tokenizes a text of any length, one batch at a time. Memory use is bounded by one batch and the bytes of the text.
//!
//! The tokens are the same as those of [`tokenize`](crate::tokenize), with three exceptions:
//!
//! - A `/*! … */` comment is one token. The tokens that the parser reads within it have no place in the text.
//! - A period before an underscore is a period, even where no word precedes it. So no token depends on the one before it.
//! - A malformed token and all that follows it are one [`Token::Char`]. The parser will report it.

use std::ops::{ControlFlow, Range};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan};

use crate::Grammar;

const BATCH_TOKENS: usize = 1_024;

/// A cursor over the tokens of a text. Cloning it is a cheap way to look ahead. It stops the tokenizer by unwinding, so it does
/// not work with `panic = "abort"`.
#[derive(Clone, Debug)]
pub struct TokenStream<'a> {
    text: &'a str,
    /// The current batch of tokens, each with the byte offset at which it ends in the text.
    batch: Arc<Vec<(Token, usize)>>,
    /// The index of the next token in `batch`. `offset` is that token's byte offset in the text.
    index: usize,
    offset: usize,
}

impl<'a> TokenStream<'a> {
    /// Creates a cursor that is positioned before the first token.
    pub fn new(text: &'a str) -> Self {
        Self { text, batch: Arc::default(), index: 0, offset: 0 }
    }

    /// Returns the text that has not been consumed yet.
    pub fn rest(&self) -> &'a str {
        &self.text[self.offset..]
    }

    /// Consumes the next token, and returns it with its byte range in the text.
    pub fn advance(&mut self) -> Option<(&Token, Range<usize>)> {
        if self.index == self.batch.len() && !self.rest().is_empty() {
            self.batch = Arc::new(read_batch(self.text, self.offset));
            self.index = 0;
        }
        let (token, end) = self.batch.get(self.index)?;
        self.index += 1;
        Some((token, std::mem::replace(&mut self.offset, *end)..*end))
    }
}

/// Calls `visit` with each token of a [`TokenStream`] over `text` and the token's byte range, until `visit` returns `Break`.
pub fn for_each_token<B>(text: &str, mut visit: impl FnMut(&Token, Range<usize>) -> ControlFlow<B>) -> ControlFlow<B> {
    let mut tokens = TokenStream::new(text);
    while let Some((token, bytes)) = tokens.advance() {
        visit(token, bytes)?;
    }
    ControlFlow::Continue(())
}

/// Returns the byte range of each token in `text`. The ranges are wrong for tokens within a `/*! … */` comment.
pub fn token_bytes(text: &str, tokens: &[TokenWithSpan]) -> impl Iterator<Item = Range<usize>> {
    let mut characters = text.chars();
    // Lines and columns count from 1, and columns count characters.
    let mut at = Location::new(1, 1);
    let mut offset_of = move |location: Location| {
        while at < location
            && let Some(character) = characters.next()
        {
            at = if character == '\n' { Location::new(at.line + 1, 1) } else { Location::new(at.line, at.column + 1) };
        }
        text.len() - characters.as_str().len()
    };
    tokens.iter().map(move |token| offset_of(token.span.start)..offset_of(token.span.end))
}

/// Reads one batch of tokens from the byte offset `start`. Returns each token with the offset at which it ends.
///
/// The tokenizer always reads to the end of its text, and only unwinding stops it. Passing it a prefix would not bound memory:
/// the prefix would have to grow until it holds the longest token, and might then hold millions of short tokens too.
fn read_batch(text: &str, start: usize) -> Vec<(Token, usize)> {
    struct BatchIsFull;

    let rest = &text[start..];
    let mut tokens = Vec::new();
    let mut count = 0;
    let stop_when_full = || {
        count += 1;
        if count > BATCH_TOKENS {
            resume_unwind(Box::new(BatchIsFull));
        }
    };
    let read = catch_unwind(AssertUnwindSafe(|| Grammar::without_hints().tokenize_into(rest, &mut tokens, stop_when_full)));
    let ends: Vec<usize> = token_bytes(rest, &tokens).map(|bytes| start + bytes.end).collect();
    let end = ends.last().copied().unwrap_or(start);
    let refused = match read {
        Err(payload) if !payload.is::<BatchIsFull>() => resume_unwind(payload),
        Ok(Err(_)) if text[end..].starts_with("._") => Some((Token::Period, end + 1)),
        Ok(Err(_)) => Some((Token::Char(char::REPLACEMENT_CHARACTER), text.len())),
        _ => None,
    };
    tokens.into_iter().map(|token| token.token).zip(ends).chain(refused).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn streamed(text: &str) -> Vec<(Token, &str)> {
        let mut stream = TokenStream::new(text);
        let mut tokens = Vec::new();
        while let Some((token, bytes)) = stream.advance() {
            tokens.push((token.clone(), &text[bytes]));
            assert!(stream.batch.len() <= BATCH_TOKENS + 1);
        }
        tokens
    }

    #[test]
    fn batches_change_no_token() {
        let item = "1.5e+3,'a,''b,ü' \"a,b\"\r\nx -- a, 'b\n-- a, 'b\r/* a, /* b */ */$t$a, ')$t$a._b U&'a'::E'\\''";
        let count = crate::tokenize(item).unwrap().len();
        // Vary the padding so that the batch boundary falls after each of the item's tokens in turn.
        for padding in BATCH_TOKENS - count..=BATCH_TOKENS {
            let text = "(".repeat(padding) + item;
            let (tokens, parts): (Vec<_>, Vec<_>) = streamed(&text).into_iter().unzip();
            assert!(tokens.into_iter().eq(crate::tokenize(&text).unwrap().into_iter().map(|token| token.token)), "{padding}");
            assert_eq!(parts[padding..padding + 3], ["1.5e+3", ",", "'a,''b,ü'"]);
            assert_eq!(parts.concat(), text);
        }
    }

    #[test]
    fn a_long_token_makes_no_batch_larger() {
        let text = format!("'{}'{}", ",".repeat(50 * BATCH_TOKENS), "+".repeat(5 * BATCH_TOKENS));
        assert_eq!(streamed(&text).len(), 1 + 5 * BATCH_TOKENS);
    }

    #[test]
    fn every_byte_belongs_to_a_token() {
        for (text, expected) in [
            ("a/*! b; */._c", &["a", "/*! b; */", ".", "_c"][..]),
            ("a;'b; c", &["a", ";", "'b; c"]),
            ("/* a", &["/* a"]),
            ("", &[]),
        ] {
            assert_eq!(streamed(text).into_iter().map(|(_, part)| part).collect::<Vec<_>>(), expected);
        }
    }
}
