//! The keywords of a connection string that are used, ignored or refused.

use flightcache_proto::{Error, Result};

use crate::address::may_contain_password;

/// Parameters that `tokio_postgres` interprets.
pub(super) const FORWARDED: &[&str] = &[
    "application_name",
    "channel_binding",
    "connect_timeout",
    "dbname",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "options",
    "sslnegotiation",
    "target_session_attrs",
    "tcp_user_timeout",
    "user",
];
/// Parameters that this crate interprets.
const INTERPRETED: &[&str] = &[
    "host",
    "hostaddr",
    "keepalives_count",
    "password",
    "port",
    "ssl_min_protocol_version",
    "sslcert",
    "sslkey",
    "sslmode",
    "sslrootcert",
];
/// Parameters that affect neither results nor security. Cloud providers add some of them to their URIs, for other drivers.
const IGNORED: &[&str] = &[
    "client_encoding",
    "connection_limit",
    "fallback_application_name",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "load_balance_hosts",
    "max_protocol_version",
    "pgbouncer",
    "pool_timeout",
    "ssl_max_protocol_version",
    "sslcompression",
    "sslsni",
    "supa",
];
/// Parameters of libpq that are not implemented, and that would be wrong to ignore.
const REFUSED: &[&str] = &[
    "gssencmode",
    "min_protocol_version",
    "passfile",
    "replication",
    "require_auth",
    "requirepeer",
    "requiressl",
    "service",
    "sslcertmode",
    "sslcrl",
    "sslcrldir",
    "sslpassword",
];

/// Checks one parameter. An error names the keyword only if it is known, since an unknown one may be a piece of a password.
pub(super) fn check_parameter(key: &str, value: &str) -> Result<()> {
    if matches!((key, value), ("gssencmode", "disable" | "prefer") | ("sslcertmode", "allow") | ("requiressl", "0")) {
        return Ok(());
    }
    if REFUSED.contains(&key) {
        return Err(Error::invalid(format!("the PostgreSQL parameter `{key}` is not supported")));
    }
    if ![FORWARDED, INTERPRETED, IGNORED].iter().any(|keys| keys.contains(&key)) {
        return Err(Error::invalid(
            "the PostgreSQL address has an unknown parameter, whose name is not shown because it may be part of a password: \
             check the names, and quote or percent-encode the password",
        ));
    }
    let is_unknown_version =
        key == "ssl_min_protocol_version" && !matches!(value, "" | "TLSv1" | "TLSv1.1" | "TLSv1.2" | "TLSv1.3");
    if is_unknown_version || value.contains('\0') || (key != "password" && may_contain_password(value)) {
        return Err(invalid_value(key));
    }
    Ok(())
}

pub(super) fn invalid_value(key: &str) -> Error {
    Error::invalid(format!("the PostgreSQL address has an invalid `{key}`"))
}
