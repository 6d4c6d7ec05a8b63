//! Where the statements and commands of a script end.

use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token, Tokenizer};

/// A part of a script.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Without its semicolon.
    Statement(String),
    /// With its backslash.
    Command(String),
}

/// The steps of a text, and the statement that has no semicolon yet. Semicolons and backslashes within quotes and comments mean nothing.
///
/// As in `psql`, a command within a statement is no part of it: the command runs, and the statement goes on in the next line.
pub(crate) fn split(mut text: &str) -> (Vec<Step>, String) {
    let mut steps = Vec::new();
    let mut statement = String::new();
    // A command is no SQL and may have an open quote, so the text after each is read anew.
    loop {
        let mut begin = 0;
        let mut backslash = None;
        for at in marks(text) {
            statement.push_str(&text[begin..at]);
            if text[at..].starts_with('\\') {
                backslash = Some(at);
                break;
            }
            if has_words(&statement) {
                steps.push(Step::Statement(statement.trim().to_owned()));
            }
            statement.clear();
            begin = at + 1;
        }
        let Some(at) = backslash else {
            statement.push_str(&text[begin..]);
            return (steps, statement);
        };
        let (command, rest) = text[at..].split_at(command_bytes(&text[at..]));
        steps.push(Step::Command(command.trim_end().to_owned()));
        text = rest.strip_prefix(';').unwrap_or(rest);
    }
}

/// The offsets of the semicolons and backslashes outside quotes and comments.
fn marks(text: &str) -> Vec<usize> {
    let mut tokens = Vec::new();
    // After an error, such as a quote that is open, nothing ends a statement. The tokens before it count.
    let _ = Tokenizer::new(&GenericDialect {}, text).tokenize_with_location_into_buf(&mut tokens);
    let mut wanted = tokens.iter().filter(|token| matches!(token.token, Token::SemiColon | Token::Backslash)).peekable();
    let mut offsets = Vec::new();
    // Lines and columns count characters, from 1.
    let mut here = Location::new(1, 1);
    for (offset, character) in text.char_indices() {
        let mut is_mark = false;
        while let Some(token) = wanted.next_if(|token| token.span.start <= here) {
            is_mark |= token.span.start == here;
        }
        if is_mark && matches!(character, ';' | '\\') {
            offsets.push(offset);
        }
        here = if character == '\n' { Location::new(here.line + 1, 1) } else { Location::new(here.line, here.column + 1) };
    }
    offsets
}

/// The length of the command that a text begins with. It ends with its line, or at a semicolon or a comment outside quotes.
fn command_bytes(text: &str) -> usize {
    let line = text.split('\n').next().unwrap_or_default();
    let mut quote = None;
    for (at, character) in line.char_indices() {
        match quote {
            Some(open) if open == character => quote = None,
            None if matches!(character, '\'' | '"') => quote = Some(character),
            None if character == ';' || line[at..].starts_with(" --") => return at,
            _ => {}
        }
    }
    line.len()
}

/// Whether there is more than blanks and comments.
pub(crate) fn has_words(text: &str) -> bool {
    let tokens = Tokenizer::new(&GenericDialect {}, text).tokenize();
    tokens.map_or(true, |tokens| tokens.iter().any(|token| !matches!(token, Token::Whitespace(_))))
}

/// Whether a statement is `INSERT`, `COPY` or `CREATE TABLE … AS`.
pub(crate) fn writes_rows(statement: &str) -> bool {
    use Keyword::{AS, COPY, CREATE, INSERT, OR, REPLACE, TABLE};

    match &keywords(statement)[..] {
        [INSERT | COPY, ..] => true,
        [CREATE, TABLE, rest @ ..] | [CREATE, OR, REPLACE, TABLE, rest @ ..] => rest.contains(&AS),
        _ => false,
    }
}

pub(crate) fn shows_definition(statement: &str) -> bool {
    keywords(statement).starts_with(&[Keyword::SHOW, Keyword::CREATE])
}

fn keywords(statement: &str) -> Vec<Keyword> {
    let tokens = Tokenizer::new(&GenericDialect {}, statement).tokenize().unwrap_or_default();
    tokens.iter().filter_map(|token| if let Token::Word(word) = token { Some(word.keyword) } else { None }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps, and last what is left.
    fn parts(text: &str) -> Vec<String> {
        let (steps, rest) = split(text);
        let texts = steps.into_iter().map(|(Step::Statement(text) | Step::Command(text))| text);
        texts.chain([rest.trim().to_owned()]).collect()
    }

    #[test]
    fn semicolons_end_statements_but_not_within_text() {
        let script = "SELECT 'ü;é' AS \"a;b\"; -- one; two\n/* ; */ SELECT\r\n 'ß', 2 ;\n;SELECT 3";
        assert_eq!(parts(script), ["SELECT 'ü;é' AS \"a;b\"", "-- one; two\n/* ; */ SELECT\r\n 'ß', 2", "SELECT 3"]);
        assert_eq!(parts("SELECT 1; SELECT 'open;"), ["SELECT 1", "SELECT 'open;"]);
        assert!(!has_words(" -- nothing\n") && has_words("SELECT 'open"));
    }

    #[test]
    fn a_command_is_no_part_of_any_statement() {
        assert_eq!(parts("\\dt\nSELECT 1;"), ["\\dt", "SELECT 1", ""]);
        assert_eq!(parts("\\d it's\r\nSELECT ';';\\q"), ["\\d it's", "SELECT ';'", "\\q", ""]);
        assert_eq!(parts("\\dt; \\d 'a;b'; SELECT 1"), ["\\dt", "\\d 'a;b'", "SELECT 1"]);
        assert_eq!(parts("\\dt -- all; of them\n\\?"), ["\\dt", "\\?", "-- all; of them"]);
        assert_eq!(parts("SELECT 1\n\\format csv\n+ 2;"), ["\\format csv", "SELECT 1\n\n+ 2", ""]);
        assert_eq!(parts("SELECT '\n\\dt' -- \\q\n;"), ["SELECT '\n\\dt' -- \\q", ""]);
    }
}
