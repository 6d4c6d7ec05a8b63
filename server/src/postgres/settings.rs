//! The `PostgreSQL` settings of a connection. An unsupported setting is ignored if it cannot affect results, and rejected
//! otherwise.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_statements::Assignment;
use flightcache_statements::settings::{
    DEFAULT_ISOLATION, DEFAULT_READ_ONLY, INTERVAL_STYLE, ISOLATION, READ_ONLY, SETTINGS, STATEMENT_TIMEOUT, Setting, TIME_ZONE,
    Takes, postgres_time_zone, postgres_version,
};

use super::failure::{Failure, LIMIT_EXCEEDED, NOT_SUPPORTED, Result, refuse_if};

/// The settings that are reported to the client at login and whenever they change.
pub(super) const REPORTED: [&str; 13] = [
    "application_name",
    "client_encoding",
    "DateStyle",
    DEFAULT_READ_ONLY,
    "in_hot_standby",
    "integer_datetimes",
    INTERVAL_STYLE,
    "is_superuser",
    "server_encoding",
    "server_version",
    "session_authorization",
    "standard_conforming_strings",
    TIME_ZONE,
];

/// The transaction-scoped settings, each paired with the setting that supplies its default.
const MODES: [(&str, &str); 2] = [(ISOLATION, DEFAULT_ISOLATION), (READ_ONLY, DEFAULT_READ_ONLY)];

const MIN_MESSAGES: &str = "client_min_messages";
const MESSAGE_LEVELS: &str = "debug5 debug4 debug3 debug2 debug1 log info notice warning error";

/// Maximum total size of the names and values that a connection may set.
const MAX_BYTES: usize = 16 << 10;

/// Name prefixes of settings that are accepted and ignored, because they tune `PostgreSQL` or features that this server lacks.
const WITHOUT_EFFECT: &str = "enable_ geqo jit_ log_ tcp_ max_parallel_ lock_timeout work_mem maintenance_work_mem temp_buffers \
    plan_cache_mode random_page_cost effective_cache_size cursor_tuple_fraction join_collapse_limit from_collapse_limit synchronous_commit \
    synchronize_seqscans row_security check_function_bodies escape_string_warning lc_messages lc_monetary xmloption";

type Values = BTreeMap<String, String>;

/// The settings of a connection. They are cheap to clone, so a transaction keeps a copy for rollback.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    /// The values set at login. `RESET` restores these, or else the defaults.
    at_login: Arc<Values>,
    of_session: Arc<Values>,
    /// The setting values that last only until the transaction ends, as with `SET LOCAL`.
    local: Arc<Values>,
}

impl PartialEq for Settings {
    fn eq(&self, other: &Self) -> bool {
        self.of_session == other.of_session && self.local == other.local
    }
}

impl Settings {
    /// Builds the settings from the `parameters` of the startup message, including any `-c name=value` entries in `options`.
    pub(super) fn at_login(user: &str, process_id: i32, mut parameters: Values) -> Result<Self> {
        let options = parameters.remove("options").unwrap_or_default().replace("\\ ", "\0");
        let mut values = Values::new();
        for option in options.split_whitespace().filter(|option| *option != "-c") {
            let setting = option.trim_start_matches("--").trim_start_matches("-c").split_once('=');
            let (name, value) =
                setting.ok_or_else(|| Failure::new(NOT_SUPPORTED, format!("the option {option} is not -c name=value")))?;
            parameters.insert(name.replace('-', "_"), value.replace('\0', " "));
        }
        for (name, value) in &parameters {
            values.extend([checked(name, value)?]);
        }
        let own = [
            ("session_authorization", user.to_owned()),
            ("server_version", postgres_version()),
            ("flightcache.backend_pid", process_id.to_string()),
        ];
        values.extend(own.map(|(name, value)| (name.to_owned(), value)));
        Ok(Self { at_login: Arc::new(values), of_session: Arc::default(), local: Arc::default() })
    }

    /// Looks up a setting case-insensitively, and returns its canonical name and its value.
    pub(super) fn find(&self, name: &str) -> Result<(&str, &str)> {
        let unset = MODES.iter().find(|(mode, _)| mode.eq_ignore_ascii_case(name) && !self.local.contains_key(*mode));
        let name = unset.map_or(name, |(_, default)| default);
        self.layered().find(|(known, _)| known.eq_ignore_ascii_case(name)).ok_or_else(|| unknown(name))
    }

    pub(super) fn get(&self, name: &str) -> &str {
        self.find(name).map_or("", |(_, value)| value)
    }

    pub(super) fn all(&self) -> Values {
        self.layered().map(|(name, _)| (name.to_owned(), self.get(name).to_owned())).collect()
    }

    /// Iterates over names and values in order of precedence, so the first entry for a name is the effective one.
    fn layered(&self) -> impl Iterator<Item = (&str, &str)> {
        let set = [&self.local, &self.of_session, &self.at_login].into_iter().flat_map(|values| values.iter());
        let defaults = SETTINGS.iter().filter_map(|setting| Some((setting.name, setting.default?)));
        set.map(|(name, value)| (name.as_str(), value.as_str())).chain(defaults)
    }

    /// Sets a setting, or resets it if `value` is `None`.
    pub(super) fn set(&mut self, name: &str, value: Option<&str>, is_local: bool) -> Result<()> {
        let reset = Self { of_session: Arc::default(), local: Arc::default(), ..self.clone() };
        let (name, value) = match (value, reset.find(name)) {
            (Some(value), _) => checked(name, value)?,
            (None, Ok((own, value))) if own.eq_ignore_ascii_case(name) => (own.to_owned(), value.to_owned()),
            (None, found) => checked(name, found.map_or("", |(_, value)| value))?,
        };
        let bytes = self.bytes() + name.len() + value.len();
        refuse_if(bytes > MAX_BYTES, LIMIT_EXCEEDED, format_args!("a connection's settings may have {MAX_BYTES} bytes"))?;
        Arc::make_mut(&mut self.local).remove(&name);
        Arc::make_mut(if is_local || is_mode(&name) { &mut self.local } else { &mut self.of_session }).insert(name, value);
        Ok(())
    }

    pub(super) fn bytes(&self) -> usize {
        self.of_session.iter().chain(&*self.local).map(|(name, value)| name.len() + value.len() + 64).sum()
    }

    pub(super) fn reset_all(&mut self) {
        self.of_session = Arc::default();
        Arc::make_mut(&mut self.local).retain(|name, _| is_mode(name));
    }

    /// Returns the current transaction modes as the assignments that `BEGIN` would make.
    pub(super) fn modes(&self) -> Vec<Assignment> {
        MODES.map(|(name, _)| Assignment { name: name.to_owned(), value: Some(self.get(name).to_owned()), is_local: true }).into()
    }

    pub(super) fn end_transaction(&mut self) {
        if !self.local.is_empty() {
            self.local = Arc::default();
        }
    }

    pub(super) fn zone(&self) -> Result<Arc<str>> {
        Ok(postgres_time_zone(self.get(TIME_ZONE))?)
    }

    /// Returns whether `client_min_messages` lets warnings through. All notices of this server are warnings, so only `error`
    /// hides them.
    pub(super) fn shows_warnings(&self) -> bool {
        self.get(MIN_MESSAGES) != "error"
    }

    pub(super) fn timeout(&self) -> Option<Duration> {
        self.limit(STATEMENT_TIMEOUT)
    }

    /// Returns a timeout setting, or `None` if it is disabled. A century or more also counts as disabled, so that deadlines
    /// cannot overflow.
    pub(super) fn limit(&self, name: &str) -> Option<Duration> {
        time(self.get(name)).filter(|timeout| !timeout.is_zero() && *timeout < Duration::from_hours(100 * 365 * 24))
    }
}

fn is_mode(name: &str) -> bool {
    MODES.iter().any(|(mode, _)| *mode == name)
}

fn unknown(name: &str) -> Failure {
    Failure::new("42704", format!("unrecognized configuration parameter \"{name:.100}\""))
}

/// Validates a setting, and returns its name and value in canonical form.
fn checked(name: &str, value: &str) -> Result<(String, String)> {
    let lower = name.to_ascii_lowercase();
    let setting = SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(name));
    let Some(setting @ &Setting { name, default: Some(default), .. }) = setting else {
        let is_users_own = lower.contains('.') && !lower.starts_with("flightcache.");
        let has_no_effect = is_users_own || WITHOUT_EFFECT.split(' ').any(|start| lower.starts_with(start));
        return match lower.as_str() {
            "session_authorization" | "server_version" => {
                Err(Failure::new("55P02", format!("parameter \"{lower}\" cannot be changed")))
            }
            _ if has_no_effect => Ok((lower, value.to_owned())),
            _ => Err(unknown(name)),
        };
    };
    let invalid = || Failure::new("22023", format!("invalid value for parameter \"{name}\": \"{value:.100}\""));
    let value = match setting.takes {
        _ if name == MIN_MESSAGES => {
            let level = if value.eq_ignore_ascii_case("debug") { "debug2" } else { value };
            MESSAGE_LEVELS.split(' ').find(|known| known.eq_ignore_ascii_case(level)).ok_or_else(invalid)?.to_owned()
        }
        Takes::Anything | Takes::SearchPath => value.replace('\0', "?"),
        Takes::Boolean => setting.canonical(value).ok_or_else(invalid)?.to_owned(),
        Takes::Isolation => setting.canonical(value).map(str::to_owned).ok_or_else(|| {
            let message = "only READ COMMITTED and REPEATABLE READ are supported, as each table has its own snapshot";
            Failure::new(NOT_SUPPORTED, message)
        })?,
        Takes::Only(_) => setting.canonical(value).map(str::to_owned).ok_or_else(|| {
            Failure::new(NOT_SUPPORTED, format!("parameter \"{name}\" is \"{default}\", and cannot be \"{value:.100}\""))
        })?,
        Takes::OneOf(list) => setting.canonical(value).map(str::to_owned).ok_or_else(|| {
            let choices = list.replace(' ', " or ");
            Failure::new(NOT_SUPPORTED, format!("parameter \"{name}\" can be {choices}, but not \"{value:.100}\""))
        })?,
        Takes::Zone => match postgres_time_zone(value).map_err(|_| invalid())? {
            named if named.eq_ignore_ascii_case(value) && !named.starts_with(['+', '-']) => named.to_string(),
            _ => value.to_owned(),
        },
        Takes::Time => time(value).map(|_| value.to_owned()).ok_or_else(invalid)?,
    };
    Ok((name.to_owned(), value))
}

/// Parses a duration. A number without a unit means milliseconds.
fn time(value: &str) -> Option<Duration> {
    value.trim().parse().map(Duration::from_millis).ok().or_else(|| humantime::parse_duration(value).ok())
}
