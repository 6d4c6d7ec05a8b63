//! Splits a script into SQL statements and backslash commands.

use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token, Tokenizer};

/// One SQL statement or backslash command of a script.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScriptItem {
    /// A SQL statement, without its final semicolon.
    Statement(String),
    /// A shell command, including its leading backslash.
    Command(String),
}

/// Splits a script into complete statements and commands, and a remainder that has no semicolon yet. Semicolons and backslashes
/// inside quotes and comments are ignored.
///
/// As in `psql`, a command may interrupt a statement: the command runs, and the statement continues on the next line.
pub(crate) fn split(mut text: &str) -> (Vec<ScriptItem>, String) {
    let mut steps = Vec::new();
    let mut statement = String::new();
    // A command is not SQL and may contain an unmatched quote, so tokenise the remaining text again after each command.
    loop {
        let mut begin = 0;
        let mut backslash = None;
        let (plain, marks) = scan(text);
        for at in marks {
            statement.push_str(&plain[begin..at]);
            if text[at..].starts_with('\\') {
                backslash = Some(at);
                break;
            }
            if has_words(&statement) {
                steps.push(ScriptItem::Statement(statement.trim().to_owned()));
            }
            statement.clear();
            begin = at + 1;
        }
        let Some(at) = backslash else {
            statement.push_str(&plain[begin..]);
            return (steps, statement);
        };
        let (command, rest) = text[at..].split_at(command_bytes(&text[at..]));
        steps.push(ScriptItem::Command(command.trim_end().to_owned()));
        text = rest.strip_prefix(';').unwrap_or(rest);
    }
}

/// Rewrites the line and column in a syntax error `message`, so that they are relative to the whole `script` instead of to the
/// failed statement. The failed statement is the last item of `steps`.
pub(crate) fn locate_in_script(message: &str, script: &str, steps: &[ScriptItem]) -> Option<String> {
    let (before, position) = message.rsplit_once(" at Line: ")?;
    let (line, rest) = position.split_once(", Column: ")?;
    let (column, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
    let line: usize = line.parse().ok()?;
    let column: usize = column.parse().ok()?;

    let (plain, _) = scan(script);
    let mut start = 0;
    let mut end = 0;
    for step in steps {
        let ScriptItem::Statement(statement) = step else { continue };
        for (number, text) in statement.lines().enumerate() {
            end += plain[end..].find(text)?;
            start = if number == 0 { end } else { start };
            end += text.len();
        }
    }
    let earlier = &plain[..start];
    let indent = if line == 1 { earlier.rsplit('\n').next()?.chars().count() } else { 0 };
    Some(format!("{before} at Line: {}, Column: {}{after}", line + earlier.matches('\n').count(), column + indent))
}

/// Returns the text with normalised whitespace, and the offsets of the semicolons and backslashes outside quotes and comments.
///
/// A lone CR becomes LF, so that every server version sees it as the end of a `--` comment. Byte order marks (from concatenated
/// files) and the Ctrl-Z of DOS become spaces. Byte offsets and quoted text are unchanged.
fn scan(text: &str) -> (String, Vec<usize>) {
    let blanked = text.split("\r\n").map(|part| part.replace('\r', "\n")).collect::<Vec<_>>().join("\r\n");
    let blanked = blanked.replace('\u{feff}', "   ").replace('\x1a', " ");
    let mut tokens = Vec::new();
    // On an error such as an unclosed quote, use the tokens before it. The remaining text is an unfinished statement.
    let _ = Tokenizer::new(&GenericDialect {}, &blanked).tokenize_with_location_into_buf(&mut tokens);
    // The tokenizer's lines and columns are 1-based, and count characters rather than bytes.
    let mut here = Location::new(1, 1);
    let mut characters = blanked.chars();
    let mut plain = String::with_capacity(text.len());
    let mut offsets = Vec::new();
    for token in tokens {
        let begin = plain.len();
        while here < token.span.end
            && let Some(character) = characters.next()
        {
            here = if character == '\n' { Location::new(here.line + 1, 1) } else { Location::new(here.line, here.column + 1) };
        }
        let end = blanked.len() - characters.as_str().len();
        // Copy whitespace tokens from the normalised text, and all other tokens from the original text. Normalising turned each
        // three-byte byte order mark into three spaces, so slicing the original at such a space would split a character.
        let original = text.get(begin..end).filter(|_| !matches!(token.token, Token::Whitespace(_)));
        plain.push_str(original.unwrap_or(&blanked[begin..end]));
        if matches!(token.token, Token::SemiColon | Token::Backslash) && plain[begin..].starts_with([';', '\\']) {
            offsets.push(begin);
        }
    }
    plain.push_str(text.get(plain.len()..).unwrap_or(characters.as_str()));
    (plain, offsets)
}

/// Returns the length in bytes of the backslash command at the start of `text`. The command ends at the end of the line, or at an
/// unquoted semicolon or comment.
fn command_bytes(text: &str) -> usize {
    let line = text.split(['\n', '\r']).next().unwrap_or_default();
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

/// Returns whether `text` contains anything other than whitespace and SQL comments.
pub(crate) fn has_words(text: &str) -> bool {
    let tokens = Tokenizer::new(&GenericDialect {}, text).tokenize();
    tokens.map_or(true, |tokens| tokens.iter().any(|token| !matches!(token, Token::Whitespace(_))))
}

/// Returns whether a statement is `INSERT`, `COPY` or `CREATE TABLE … AS`.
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

    /// Splits a script, and returns the text of each statement or command, followed by the unfinished remainder.
    fn parts(text: &str) -> Vec<String> {
        let (steps, rest) = split(text);
        let texts = steps.into_iter().map(|(ScriptItem::Statement(text) | ScriptItem::Command(text))| text);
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
    fn a_syntax_error_is_located_in_its_script() {
        for (script, (line, column), expected) in [
            ("SELECT 1;\nSELECT 1;\nSELEC 3;", (1, 1), "3, Column: 1"),
            ("SELECT 'ü'; SELEC 3;", (1, 1), "1, Column: 13"),
            ("SELECT\r\n1;\r\n\\dt\r\n\r\n  -- why\r\nSELECT 1\r\n  FORM t;", (3, 8), "7, Column: 8"),
            ("SELECT 1;\rSELECT 1;\r  SELECT (;", (1, 9), "3, Column: 11"),
        ] {
            let message = format!("syntax error: found: x at Line: {line}, Column: {column}. Hint");
            let located = locate_in_script(&message, script, &split(script).0);
            assert_eq!(located.unwrap(), format!("syntax error: found: x at Line: {expected}. Hint"), "{script}");
        }
        assert_eq!(locate_in_script("no such table", "SELECT 1;", &split("SELECT 1;").0), None);
    }

    #[test]
    fn a_lone_cr_ends_a_line_and_stays_within_quotes() {
        let script = "-- one\rSELECT 'a\rb\u{feff}' -- two\rWHERE true;\r\\dt\r\u{feff}SELECT 2;\r\x1a";
        assert_eq!(parts(script), ["-- one\nSELECT 'a\rb\u{feff}' -- two\nWHERE true", "\\dt", "SELECT 2", ""]);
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
