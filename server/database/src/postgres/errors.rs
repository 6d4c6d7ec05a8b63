//! Classifies the errors of `tokio_postgres`, by their SQLSTATE or by the type of their cause.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind};
use rustls::AlertDescription;

/// Converts an error of the library.
pub(super) fn convert(error: &tokio_postgres::Error) -> Error {
    Error::new(kind(error), describe(error))
}

/// Returns the server's own message, or else the library's message with its cause.
pub(super) fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(reported), _) => format!("{} (SQLSTATE {})", reported.message(), reported.code().code()),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}

pub(super) fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, message)
}

pub(super) fn timed_out(timeout: Duration) -> Error {
    unavailable(format!("no response within {:.1} s", timeout.as_secs_f64()))
}

/// Prefixes an error's message with the server that it concerns.
pub(super) fn at_server(server: &str, error: &Error) -> Error {
    Error::new(error.kind, format!("PostgreSQL at {server}: {error}"))
}

/// Combines the errors of successive attempts to connect. The later attempt determines the kind.
pub(super) fn combine(earlier: Option<Error>, later: Error) -> Error {
    match earlier {
        Some(earlier) if earlier != later => Error::new(later.kind, format!("{earlier}; {later}")),
        _ => later,
    }
}

fn kind(error: &tokio_postgres::Error) -> ErrorKind {
    if let Some(reported) = error.as_db_error() {
        let of_pooler = kind_of_pooler_message(reported.message()).filter(|_| reported.code().code() == "08P01");
        return of_pooler.unwrap_or_else(|| kind_of_sqlstate(reported.code().code()));
    }
    let Some(cause) = error.source() else {
        // The connection was closed, or the peer does not speak the protocol.
        return ErrorKind::Unavailable;
    };
    match cause.downcast_ref::<io::Error>() {
        Some(cause) if !is_refusal(cause) => ErrorKind::Unavailable,
        // The library reports in plain text that a password is missing, or that the server lacks TLS or channel binding.
        _ => ErrorKind::Denied,
    }
}

/// Returns whether one side rejected the other's certificate, or the system denied access to the socket.
fn is_refusal(error: &io::Error) -> bool {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(_)) => true,
        Some(rustls::Error::AlertReceived(alert)) => matches!(
            alert,
            AlertDescription::AccessDenied
                | AlertDescription::BadCertificate
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateRequired
                | AlertDescription::CertificateRevoked
                | AlertDescription::CertificateUnknown
                | AlertDescription::DecryptError
                | AlertDescription::UnknownCA
                | AlertDescription::UnsupportedCertificate
        ),
        _ => error.raw_os_error().is_some() && error.kind() == io::ErrorKind::PermissionDenied,
    }
}

/// Recognizes the refusals of `PgBouncer`, which have the same SQLSTATE as its outages.
fn kind_of_pooler_message(message: &str) -> Option<ErrorKind> {
    let refusals = [
        "authentication failed",
        "no such user",
        "login rejected",
        "SSL required",
        "not allowed",
        "not permitted",
        "permission denied",
    ];
    if refusals.iter().any(|refusal| message.contains(refusal)) {
        return Some(ErrorKind::Denied);
    }
    message.contains("no such database").then_some(ErrorKind::InvalidRequest)
}

/// Classifies a code from the appendix "Error Codes" of the `PostgreSQL` manual. Its first two characters are its class.
fn kind_of_sqlstate(code: &str) -> ErrorKind {
    match (code.get(..2).unwrap_or_default(), code) {
        // Authorization failed, or a privilege is missing.
        ("28", _) | (_, "42501") => ErrorKind::Denied,
        // The transaction was rolled back because of another, or a schema, table or column is missing.
        ("40", _) | (_, "3F000" | "42P01" | "42703") => ErrorKind::Changed,
        // The connection failed, a resource or lock is unavailable, an operator intervened, or a transaction timed out.
        ("08" | "53" | "55" | "57" | "58", _) | (_, "25P03" | "25P04") => ErrorKind::Unavailable,
        // A value, the name of the database, or the statement is invalid.
        ("22" | "3D" | "42", _) => ErrorKind::InvalidRequest,
        ("0A", _) => ErrorKind::Unsupported,
        ("54", _) => ErrorKind::ResourceExhausted,
        (_, "XX001" | "XX002") => ErrorKind::Corrupt,
        _ => ErrorKind::Internal,
    }
}

#[cfg(test)]
mod tests {
    use tokio_postgres::error::SqlState;

    use super::*;

    #[test]
    fn a_poolers_refusal_is_no_outage() {
        let messages =
            ["SASL authentication failed", "role \"r\" is not permitted to log in", "no such database: x", "query_wait_timeout"];
        let kinds = [Some(ErrorKind::Denied), Some(ErrorKind::Denied), Some(ErrorKind::InvalidRequest), None];
        assert_eq!(messages.map(kind_of_pooler_message), kinds);
    }

    #[test]
    fn states_map_to_what_the_caller_should_do() {
        for (state, kind) in [
            (SqlState::INVALID_PASSWORD, ErrorKind::Denied),
            (SqlState::INSUFFICIENT_PRIVILEGE, ErrorKind::Denied),
            (SqlState::UNDEFINED_TABLE, ErrorKind::Changed),
            (SqlState::UNDEFINED_COLUMN, ErrorKind::Changed),
            (SqlState::T_R_SERIALIZATION_FAILURE, ErrorKind::Changed),
            (SqlState::TOO_MANY_CONNECTIONS, ErrorKind::Unavailable),
            (SqlState::ADMIN_SHUTDOWN, ErrorKind::Unavailable),
            (SqlState::INVALID_CATALOG_NAME, ErrorKind::InvalidRequest),
            (SqlState::DATA_CORRUPTED, ErrorKind::Corrupt),
        ] {
            assert_eq!(kind_of_sqlstate(state.code()), kind, "{}", state.code());
        }
    }
}
