//! A statement's text, with its tokens.

mod stream;

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use datafusion::sql::sqlparser::tokenizer::{TokenWithSpan, TokenizerError};

pub use self::stream::{TokenStream, for_each_token, token_bytes};
use crate::tokenize;

/// Maximum length of a text whose tokens are cached. Tokens take up to 88 times the bytes of their text, and the parser consumes
/// a copy of them.
const MAX_KEPT_BYTES: usize = 64 << 10;

/// The SQL text of a statement. It is tokenised on first use, and clones share the tokens.
#[derive(Clone, Debug)]
pub struct Text {
    sql: Arc<str>,
    tokens: Arc<OnceLock<Vec<TokenWithSpan>>>,
}

impl Text {
    /// Wraps `sql` without tokenising it yet.
    pub fn new(sql: &str) -> Self {
        Self { sql: sql.into(), tokens: Arc::default() }
    }

    /// Returns the text as it was written.
    pub fn sql(&self) -> &str {
        &self.sql
    }

    /// Returns whether the text exceeds 64 KiB. If so, each call of [`tokens`](Self::tokens) tokenises it again.
    pub fn is_long(&self) -> bool {
        self.sql.len() > MAX_KEPT_BYTES
    }

    /// Returns the tokens that [`tokenize`] produces for the text. They are cached unless the text is long.
    pub fn tokens(&self) -> Result<Cow<'_, [TokenWithSpan]>, TokenizerError> {
        if let Some(tokens) = self.tokens.get() {
            return Ok(Cow::Borrowed(tokens));
        }
        let tokens = tokenize(&self.sql)?;
        Ok(if self.is_long() { Cow::Owned(tokens) } else { Cow::Borrowed(self.tokens.get_or_init(|| tokens)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_the_tokens_of_a_short_text_and_a_long_one_keeps_none() {
        let short = Text::new("SELECT 1");
        let clone = short.clone();
        assert_eq!(short.tokens().unwrap().as_ptr(), clone.tokens().unwrap().as_ptr());
        let long = Text::new(&" ".repeat(MAX_KEPT_BYTES + 1));
        assert_eq!(long.tokens().unwrap().len(), MAX_KEPT_BYTES + 1);
        assert!(long.tokens.get().is_none());
    }
}
