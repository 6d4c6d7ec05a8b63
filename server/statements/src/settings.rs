//! The settings that drivers set and ask for. A session has its own `TimeZone`. Of the others, a value is accepted only if it holds anyway.

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::log::excerpt;
use flightcache_proto::{Error, ErrorKind, Result};

use super::error::from_datafusion;
use super::{CATALOG, SCHEMA};

pub(super) const TIME_ZONE: &str = "TimeZone";
/// It belongs to the connection (`caller/transaction.rs`).
pub(super) const READ_ONLY: &str = "default_transaction_read_only";

const FULL_NAMES: &str = "Name other tables in full, as catalog.schema.table";

#[derive(Debug)]
pub(super) struct Setting {
    pub(super) name: &'static str,
    aliases: &'static [&'static str],
    pub(super) value: &'static str,
    /// Whether another value, in lower case, holds too.
    also_holds: fn(&str) -> bool,
    /// What to do in place of changing it.
    advice: &'static str,
}

static SETTINGS: [Setting; 14] = [
    Setting {
        name: TIME_ZONE,
        aliases: &["time_zone"],
        value: "UTC",
        also_holds: is_utc,
        advice: "Only a session has another one, and that needs cookies: in ADBC, set adbc.flight.sql.rpc.with_cookie_middleware to true. \
                 Or convert values, as in ts AT TIME ZONE 'UTC' AT TIME ZONE 'Europe/Paris'",
    },
    Setting { name: "search_path", aliases: &[], value: SCHEMA, also_holds: is_own_search_path, advice: FULL_NAMES },
    Setting {
        name: "schema",
        aliases: &["current_schema", "db_schema"],
        value: SCHEMA,
        also_holds: is_own_schema,
        advice: FULL_NAMES,
    },
    Setting {
        name: "catalog",
        aliases: &["current_catalog", "database"],
        value: CATALOG,
        also_holds: |_| false,
        advice: FULL_NAMES,
    },
    Setting {
        name: "client_encoding",
        aliases: &["names"],
        value: "UTF8",
        also_holds: |value| matches!(value, "utf-8" | "utf8mb4" | "unicode"),
        advice: "Convert text in the client",
    },
    Setting { name: "server_encoding", aliases: &[], value: "UTF8", also_holds: |_| false, advice: "Convert text in the client" },
    Setting {
        name: "DateStyle",
        aliases: &[],
        value: "ISO, YMD",
        // The order applies to dates such as 01/02/03 only, which are errors here.
        also_holds: |value| value.split(',').all(|part| matches!(part.trim(), "iso" | "ymd" | "mdy" | "dmy")),
        advice: "Format dates with to_char",
    },
    Setting {
        name: "extra_float_digits",
        aliases: &[],
        value: "1",
        also_holds: |value| matches!(value, "2" | "3"),
        advice: "Floats are sent exactly; shorten them with round",
    },
    Setting {
        name: "standard_conforming_strings",
        aliases: &[],
        value: "on",
        also_holds: is_on,
        advice: "Write escapes in strings such as E'\\n'",
    },
    Setting { name: "autocommit", aliases: &[], value: "on", also_holds: is_on, advice: "There are no transactions" },
    Setting {
        name: "transaction_isolation",
        aliases: &["default_transaction_isolation"],
        value: "read committed",
        also_holds: |value| value == "read uncommitted",
        advice: "There are no transactions: each statement reads its own snapshot. Use VERSION AS OF to read one state twice",
    },
    Setting {
        name: "transaction_read_only",
        aliases: &[],
        value: "on",
        also_holds: is_on,
        advice: "There are no transactions: create or drop names without BEGIN",
    },
    Setting {
        name: READ_ONLY,
        aliases: &[],
        value: "off",
        also_holds: |value| boolean(value) == Some(false),
        advice: "Only the statement SET SESSION turns it on",
    },
    Setting {
        name: "server_version",
        aliases: &[],
        value: env!("CARGO_PKG_VERSION"),
        also_holds: |_| false,
        advice: "It is the server's release",
    },
];

/// Fails with `Unsupported` for an unknown setting, and with `InvalidRequest` for a value that does not hold.
pub fn check_setting(name: &str, value: &str) -> Result<()> {
    let Setting { name, value: fixed, also_holds, advice, .. } = find(name)?;
    if value.eq_ignore_ascii_case(fixed) || also_holds(&value.trim().to_ascii_lowercase()) {
        return Ok(());
    }
    Err(Error::invalid(format!("{name} is '{fixed}' and cannot be changed. {advice}")))
}

/// Sets a setting of the caller's session, or resets it if there is no value. Fails like [`check_setting`] for one that cannot be changed.
pub fn set_option(caller: &Caller, name: &str, value: Option<&str>) -> Result<()> {
    match caller.session() {
        Some(session) if find(name)?.name == TIME_ZONE => {
            session.set_time_zone(value.map(canonical_time_zone).transpose()?.as_deref());
            Ok(())
        }
        _ => value.map_or(Ok(()), |value| check_setting(name, value)),
    }
}

/// The name by which a session knows a time zone.
pub fn canonical_time_zone(zone: &str) -> Result<Arc<str>> {
    if is_utc(&zone.trim().to_ascii_lowercase()) {
        return Ok("UTC".into());
    }
    flightcache_functions::zone_name(zone.trim()).map_err(|error| from_datafusion(&error).error)
}

pub(super) fn find(name: &str) -> Result<&'static Setting> {
    let is_named =
        |setting: &&Setting| setting.aliases.iter().chain([&setting.name]).any(|known| known.eq_ignore_ascii_case(name));
    SETTINGS.iter().find(is_named).ok_or_else(|| {
        let known: Vec<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
        let message = format!("there is no setting {:?}: leave it out. The settings are {}", excerpt(name), known.join(", "));
        Error::new(ErrorKind::Unsupported, message)
    })
}

pub(super) fn boolean(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => Some(true),
        "off" | "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

fn is_on(value: &str) -> bool {
    boolean(value) == Some(true)
}

/// The time zone database's names for UTC, and offsets of zero such as `+00:00` and `GMT-0`.
fn is_utc(zone: &str) -> bool {
    let zone = zone.strip_prefix("etc/").unwrap_or(zone);
    let offset = zone.strip_prefix("utc").or_else(|| zone.strip_prefix("gmt")).unwrap_or(zone);
    let offset = offset.strip_prefix(['+', '-']).unwrap_or(offset);
    matches!(zone, "utc" | "uct" | "gmt" | "z" | "zulu" | "universal" | "greenwich")
        || (offset.starts_with('0') && offset.chars().all(|digit| matches!(digit, '0' | ':')))
}

fn is_own_schema(name: &str) -> bool {
    matches!(name.split_once('.').unwrap_or((CATALOG, name)), (CATALOG, SCHEMA))
}

/// `PostgreSQL`'s default path has two more schemas, in which no table can be found here.
fn is_own_search_path(path: &str) -> bool {
    let mut schemas = path.split(',').map(|schema| schema.trim().trim_matches('"'));
    schemas.clone().any(is_own_schema) && schemas.all(|schema| is_own_schema(schema) || matches!(schema, "$user" | "pg_catalog"))
}
