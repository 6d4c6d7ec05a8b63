//! Errors with their SQLSTATE (`PostgreSQL`'s manual, appendix A).

use flightcache_proto::cause::Cause;
use flightcache_proto::text::printable_lines;
use flightcache_proto::{Error, ErrorKind};

pub(super) type Result<T> = std::result::Result<T, Failure>;

pub(super) const PROTOCOL_VIOLATION: &str = "08P01";
pub(super) const NOT_SUPPORTED: &str = "0A000";
pub(super) const SYNTAX_ERROR: &str = "42601";
pub(super) const LIMIT_EXCEEDED: &str = "54000";
pub(super) const CANCELLED: &str = "57014";

/// Maximum length of an error message. The message for an unknown column can be long, because it lists all other columns.
const MAX_MESSAGE_CHARS: usize = 4_000;

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) code: &'static str,
    pub(super) message: String,
    /// Whether this error closes the connection.
    pub(super) is_fatal: bool,
    /// Whether the result no longer matches the `RowDescription` that the client has cached, so that its driver should prepare
    /// and run the statement again. This is never reported after a row of the result was sent.
    pub(super) is_outdated: bool,
}

impl Failure {
    pub(super) fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), is_fatal: false, is_outdated: false }
    }

    /// Returns the error for a result that does not match the `RowDescription` that the client has cached.
    pub(super) fn outdated() -> Self {
        let message = "cached plan must not change result type: prepare the statement again. If a table's files differ in their \
                       columns or types, name and cast the columns, declare them, or set full_schema";
        Self { is_outdated: true, ..Self::new(NOT_SUPPORTED, message) }
    }

    pub(super) fn fatal(self) -> Self {
        Self { is_fatal: true, ..self }
    }

    /// Returns whether this failure is independent of the parameter values, like a syntax error, an unknown name or a missing
    /// right.
    pub(super) fn is_of_any_values(&self) -> bool {
        let causes = [Cause::Syntax, Cause::UnknownTable, Cause::UnknownSchema, Cause::UnknownColumn, Cause::AmbiguousName];
        self.is_fatal || causes.map(code_of_cause).contains(&self.code) || self.code == code_of_kind(ErrorKind::Denied)
    }

    /// Returns the fields of an `ErrorResponse` or a `NoticeResponse`.
    pub(super) fn fields(&self, severity: &str) -> Vec<(u8, String)> {
        let message: String = self.message.chars().take(MAX_MESSAGE_CHARS).collect();
        let mut fields = vec![
            (b'S', severity.to_owned()),
            (b'V', severity.to_owned()),
            (b'C', self.code.to_owned()),
            (b'M', printable_lines(&message)),
        ];
        // Drivers recognise an outdated prepared statement by this PostgreSQL routine name in the error, and then prepare the
        // statement again.
        fields.extend(self.is_outdated.then(|| (b'R', "RevalidateCachedQuery".to_owned())));
        fields
    }
}

/// Fails with `code` if `is_refused` is true. Only then is `message` formatted.
pub(super) fn refuse_if(is_refused: bool, code: &'static str, message: impl std::fmt::Display) -> Result<()> {
    if is_refused { Err(Failure::new(code, message.to_string())) } else { Ok(()) }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::new(error.cause.map_or_else(|| code_of_kind(error.kind), code_of_cause), error.message)
    }
}

fn code_of_cause(cause: Cause) -> &'static str {
    match cause {
        Cause::Syntax => SYNTAX_ERROR,
        Cause::InvalidStatement => "42000",
        Cause::UnknownColumn => "42703",
        Cause::UnknownTable => "42P01",
        Cause::UnknownSchema => "3F000",
        Cause::UnknownFunction => "42883",
        Cause::UnknownObject => "42704",
        Cause::AlreadyExists => "42P07",
        Cause::AmbiguousName => "42702",
        Cause::Grouping => "42803",
        Cause::UnboundParameter => "42P02",
        Cause::CannotCast => "42846",
        Cause::DivisionByZero => "22012",
        Cause::OutOfRange => "22003",
        Cause::InvalidTime => "22007",
        Cause::InvalidText => "22P02",
        Cause::InvalidBinary => "22P03",
        Cause::InvalidRegex => "2201B",
        Cause::TooManyRows => "21000",
        Cause::InvalidArgument => "22023",
        Cause::StatementLimit => "53000",
        Cause::Timeout | Cause::IdleReader => CANCELLED,
        Cause::JobMemory | Cause::OperatorMemory => "53200",
    }
}

fn code_of_kind(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::InvalidRequest => "22000",
        ErrorKind::NotFound => "42P01",
        ErrorKind::Unauthenticated => "28P01",
        ErrorKind::Denied => "42501",
        ErrorKind::Changed => "40001",
        ErrorKind::Corrupt => "XX001",
        ErrorKind::Unsupported => NOT_SUPPORTED,
        ErrorKind::ResourceExhausted => "53000",
        ErrorKind::Unavailable | ErrorKind::Moved => "58000",
        ErrorKind::Cancelled => CANCELLED,
        ErrorKind::Internal => "XX000",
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
