//! Errors with their SQLSTATE (`PostgreSQL`'s manual, appendix A).

use flightcache_proto::text::printable_lines;
use flightcache_proto::{Error, ErrorKind};

pub(super) type Result<T> = std::result::Result<T, Failure>;

pub(super) const PROTOCOL_VIOLATION: &str = "08P01";
pub(super) const NOT_SUPPORTED: &str = "0A000";
pub(super) const SYNTAX_ERROR: &str = "42601";
pub(super) const LIMIT_EXCEEDED: &str = "54000";
pub(super) const CANCELLED: &str = "57014";

/// Characters of a message. An unknown column's lists all others.
const MAX_MESSAGE_CHARS: usize = 4_000;

/// The engine's errors have few kinds, and their causes as text. The first line with one of its phrases gives the code.
const CAUSES: [(&str, &[&str]); 17] = [
    (SYNTAX_ERROR, &["parsererror", "sql error", "sql: ", "statements; one at a time"]),
    ("42703", &["no field named", "has no column"]),
    ("42P01", &["table '", "no table", "no such table", "no view", "relation \""]),
    ("42P07", &["exists already", "already exists"]),
    ("42704", &["unrecognized configuration", "\" does not exist"]),
    ("42702", &["ambiguous"]),
    ("42803", &["must appear in the group by", "aggregate function calls cannot", "aggregate functions are not allowed"]),
    ("42P02", &["parameters are not bound"]),
    ("22012", &["divide by zero", "division by zero"]),
    (
        "22007",
        &["syntax for type date", "syntax for type time", "syntax for type interval", "error parsing timestamp", "of date32"],
    ),
    ("22003", &["overflow", "out of range", "can't cast value", "too large to store"]),
    ("22P02", &["invalid input syntax", "malformed array", "cannot cast string", "cannot cast value"]),
    ("22P03", &["incorrect binary data"]),
    ("21000", &["more than one row", "more than 1 row"]),
    ("2201B", &["regular expression", "regex parse"]),
    ("42846", &["cannot cast", "unsupported cast"]),
    (
        "42883",
        &[
            "invalid function",
            "no function matches",
            "does not take (",
            "cannot coerce",
            "cannot infer common",
            "failed to coerce",
        ],
    ),
];

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) code: &'static str,
    pub(super) message: String,
    /// The connection ends with it.
    pub(super) is_fatal: bool,
}

impl Failure {
    pub(super) fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), is_fatal: false }
    }

    pub(super) fn fatal(self) -> Self {
        Self { is_fatal: true, ..self }
    }

    /// The fields of an error or a notice.
    pub(super) fn fields(&self, severity: &str) -> Vec<(u8, String)> {
        let message: String = self.message.chars().take(MAX_MESSAGE_CHARS).collect();
        vec![
            (b'S', severity.to_owned()),
            (b'V', severity.to_owned()),
            (b'C', self.code.to_owned()),
            (b'M', printable_lines(&message)),
        ]
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let text = error.message.to_lowercase();
        let cause = CAUSES.iter().find(|(_, phrases)| phrases.iter().any(|phrase| text.contains(phrase))).map(|(code, _)| *code);
        let code = match error.kind {
            ErrorKind::InvalidRequest if text.starts_with("error during planning") => cause.unwrap_or("42000"),
            ErrorKind::InvalidRequest => cause.unwrap_or("22000"),
            ErrorKind::NotFound => cause.unwrap_or("42P01"),
            ErrorKind::Unauthenticated => "28P01",
            ErrorKind::Denied => "42501",
            ErrorKind::Changed => "40001",
            ErrorKind::Corrupt => "XX001",
            ErrorKind::Unsupported if text.contains("unsupported sql type") => "42704",
            ErrorKind::Unsupported => NOT_SUPPORTED,
            ErrorKind::ResourceExhausted if text.contains("took longer than") => CANCELLED,
            ErrorKind::ResourceExhausted if text.contains("memory") || text.contains("allocate") => "53200",
            ErrorKind::ResourceExhausted => "53000",
            ErrorKind::Unavailable | ErrorKind::Moved => "58000",
            ErrorKind::Cancelled => CANCELLED,
            ErrorKind::Internal => "XX000",
        };
        Self::new(code, error.message)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::new("08006", error.to_string()).fatal()
    }
}

impl From<pgwire::error::PgWireError> for Failure {
    fn from(error: pgwire::error::PgWireError) -> Self {
        Self::new(PROTOCOL_VIOLATION, error.to_string()).fatal()
    }
}
