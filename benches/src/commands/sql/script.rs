//! Splits a file of SQL into statements.

/// A statement without its comments and its semicolon.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Statement {
    /// The number of the line on which the statement starts, counted from 1.
    pub(super) line: usize,
    pub(super) sql: String,
}

/// Splits at semicolons outside quotes and comments. The last statement needs no semicolon.
///
/// # Errors
/// If a quote or a comment is not closed.
pub(super) fn statements(text: &str) -> Result<Vec<Statement>, String> {
    let text = text.replace("\r\n", "\n");
    let mut statements = Vec::new();
    let mut current: Option<Statement> = None;
    let mut rest = text.as_str();
    let mut line = 1;
    while let Some(first) = rest.chars().next() {
        let unclosed = |what: &str| format!("line {line}: {what} is not closed");
        let is_comment = rest.starts_with("--") || rest.starts_with("/*");
        let length = match first {
            '-' if is_comment => rest.find(['\n', '\r']).unwrap_or(rest.len()),
            '/' if is_comment => rest[2..].find("*/").ok_or_else(|| unclosed("a comment"))? + 4,
            // An escaped (doubled) quote needs no special case: it is treated as two adjacent quoted strings, which are both
            // copied unchanged.
            '\'' | '"' | '`' => rest[1..].find(first).ok_or_else(|| unclosed("a quote"))? + 2,
            _ => first.len_utf8(),
        };
        let (token, after) = rest.split_at(length);
        match &mut current {
            _ if first == ';' => statements.extend(current.take()),
            Some(statement) => statement.sql.push_str(if is_comment { " " } else { token }),
            None if is_comment || first.is_whitespace() => {}
            None => current = Some(Statement { line, sql: token.to_owned() }),
        }
        line += token.matches(['\n', '\r']).count();
        rest = after;
    }
    statements.extend(current);
    for statement in &mut statements {
        statement.sql.truncate(statement.sql.trim_end().len());
    }
    Ok(statements)
}
