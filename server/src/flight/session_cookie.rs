//! Implements Flight sessions with cookies. The cookie holds all session state, so any node can serve the session.
//!
//! | cookie | meaning |
//! |---|---|
//! | `ID` | a session without settings, offered to every client. A client that sends the cookie back can use `SET` |
//! | `ID~EXPIRY~ZONE~CHECK` | a session with a time zone. `EXPIRY` is in seconds since 1970, and `CHECK` is a digest of the rest and the caller's name |
//! | `ID~EXPIRY~ZONE~postgres~CHECK` | a `PostgreSQL`-dialect session. `ZONE` may be empty. |
//!
//! The digest is not keyed with a secret, because a forged cookie could only contain settings that the caller may set anyway.
//!
//! Tests: `ci/tests/test_sessions.py`.

use std::num::NonZeroUsize;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chrono::Utc;
use flightcache_base::caller::Session;
use flightcache_base::caller::SessionState::{self, Lost, Open};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_statements::canonical_time_zone;
use flightcache_statements::settings::open_session;
use http::header::{COOKIE, SET_COOKIE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request};
use lru::LruCache;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

use crate::access::Caller;

/// The name of the session cookie. The Flightcache client relies on this name too.
const NAME: &str = "flightcache_session";
const POSTGRES: &str = "~postgres";
const LIFETIME_S: i64 = 24 * 3_600;
/// Age in seconds at which a session cookie is renewed.
const RENEWAL_S: i64 = 600;
const MAX_COOKIE_BYTES: usize = 160;
const MAX_SUPERSEDED: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();

/// A session's state, and whether it is in `PostgreSQL`'s dialect.
type Settings = (SessionState, bool);

/// The newer settings of sessions whose clients may still send an outdated cookie. The key is a digest of that cookie and the
/// caller's name.
///
/// The lock guards map operations only.
pub(super) struct SupersededCookies(Mutex<LruCache<String, Settings>>);

impl Default for SupersededCookies {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_SUPERSEDED)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    GetFlightInfo,
    DoAction,
    DoGet,
    DoPut,
    GetSchema,
}

/// The session of one request.
pub(super) struct SessionCookie {
    method: Method,
    is_adbc: bool,
    /// The cookie that the client sent.
    sent: Option<String>,
    /// The settings in the cookie that the client sent. That cookie is valid until `expires_at`.
    sent_settings: Settings,
    expires_at: i64,
    is_superseded: bool,
    session: Arc<Session>,
    caller: Caller,
}

impl SessionCookie {
    /// Reads the session from a request's cookie. Returns `None` if the request has no session and its method cannot start one.
    pub(super) fn read<B>(request: &Request<B>, caller: &Caller, superseded: &SupersededCookies) -> Option<Self> {
        let headers = request.headers();
        let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(';'));
        let sent = cookies.filter_map(|cookie| cookie.trim().strip_prefix(NAME)?.strip_prefix('=')).next_back();
        let sent = sent.map(|cookie| cookie.trim_matches('"')).filter(|cookie| !cookie.is_empty());
        let method = match request.uri().path().strip_prefix("/arrow.flight.protocol.FlightService/")? {
            "GetFlightInfo" => Method::GetFlightInfo,
            "DoAction" => Method::DoAction,
            "DoGet" if sent.is_some() => Method::DoGet,
            "DoPut" if sent.is_some() => Method::DoPut,
            "GetSchema" if sent.is_some() => Method::GetSchema,
            _ => return None,
        };
        let (sent_settings, expires_at) = parse(sent.unwrap_or_default(), caller);
        let newer = sent.map(|cookie| check(cookie, caller)).and_then(|key| superseded.0.lock().get(&key).cloned());
        let (state, is_postgres) = newer.clone().unwrap_or_else(|| sent_settings.clone());
        Some(Self {
            method,
            is_adbc: headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"ADBC")),
            sent: sent.map(str::to_owned),
            is_superseded: newer.is_some(),
            session: open_session(caller, state, is_postgres),
            sent_settings,
            expires_at,
            caller: caller.clone(),
        })
    }

    /// Returns the request's caller with the session attached. Without a cookie, only the action `SetSessionOptions` opens a
    /// session.
    pub(super) fn caller(&self) -> Caller {
        let has_session = self.sent.is_some() || self.method == Method::DoAction;
        if has_session { self.caller.clone().in_session(Arc::clone(&self.session)) } else { self.caller.clone() }
    }

    /// Adds an updated cookie to a response. Fails if the settings changed and the client is known to ignore the cookie.
    pub(super) fn write(self, response: &mut HeaderMap, superseded: &SupersededCookies, is_cluster: bool) -> Result<()> {
        let settings = (self.session.state(), self.session.has_chosen_postgres());
        let is_changed = self.is_superseded || settings != self.sent_settings;
        let now = Utc::now().timestamp();
        // Streaming calls do not renew the session cookie. Their response may arrive late, and overwrite a newer cookie from a
        // later call.
        let is_due = matches!(self.method, Method::GetFlightInfo | Method::DoAction)
            && (self.sent.is_none() || self.expires_at <= now + LIFETIME_S - RENEWAL_S);
        if self.method == Method::GetSchema || !(is_changed || is_due) {
            return Ok(());
        }
        // ADBC ignores cookies in the response to an update, so this node remembers the change for the next request.
        let is_dropped = self.is_adbc && self.method == Method::DoPut;
        if is_dropped && is_cluster {
            let message = "ADBC would lose a setting that is sent as an update: run it as a query, or set the session option";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        // Session settings need a cookie. Every ADBC client receives a cookie when it connects. If the client did not send that
        // cookie back, it has cookies disabled, so reject the setting.
        let has_zone = matches!(&settings.0, Open(Some(zone)) if &**zone != "UTC");
        if self.is_adbc && self.sent.is_none() && (has_zone || settings.1) {
            let name = if has_zone { "TimeZone" } else { "dialect" };
            let advice = "Set adbc.flight.sql.rpc.with_cookie_middleware to true";
            return Err(Error::invalid(format!("invalid value for {name}: a session needs cookies. {advice}")));
        }
        let is_closed = matches!(self.sent_settings, (Open(Some(_)), _) | (Open(None), true)) && matches!(settings.0, Lost(_));
        // ADBC may save the new cookie from a `DoAction` response on another thread. Its next requests can therefore still
        // carry the old cookie.
        let may_be_late = self.is_adbc && self.method == Method::DoAction && is_changed && matches!(settings.0, Open(_));
        if let Some(sent) = self.sent.as_deref().filter(|_| is_dropped || may_be_late || is_closed) {
            superseded.0.lock().put(check(sent, &self.caller), settings.clone());
        }
        let id = format!("{:016x}", rand::random::<u64>());
        let cookie = match settings.0 {
            Open(None) if !settings.1 => id,
            Open(zone) => {
                let text = format!("{id}~{}~{}", now + LIFETIME_S, settings_text(zone.as_deref(), settings.1));
                format!("{text}~{}", check(&text, &self.caller))
            }
            // Only `CloseSession` deletes the cookie. Until then, requests in an expired or invalid session keep failing.
            Lost(_) if self.method == Method::DoAction && is_changed => "; Max-Age=0".to_owned(),
            Lost(_) => return Ok(()),
        };
        // Omit `Max-Age` for an active session. The client would otherwise discard the expired cookie, and its time zone would
        // silently revert to UTC.
        response.extend(HeaderValue::try_from(format!("{NAME}={cookie}")).ok().map(|cookie| (SET_COOKIE, cookie)));
        Ok(())
    }
}

/// Returns the settings in a cookie, and its expiry in seconds since 1970.
fn parse(cookie: &str, caller: &Caller) -> (Settings, i64) {
    if cookie.len() <= "0123456789abcdef".len() && cookie.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return ((Open(None), false), i64::MAX);
    }
    let settings = || {
        let (text, sent_check) = cookie.rsplit_once('~').filter(|_| cookie.len() <= MAX_COOKIE_BYTES)?;
        let (expiry, settings) = text.split_once('~').filter(|_| sent_check == check(text, caller))?.1.split_once('~')?;
        Some((expiry.parse::<i64>().ok()?, parse_settings(settings).ok()?))
    };
    match settings() {
        Some((expiry, (_, postgres))) if expiry <= Utc::now().timestamp() => ((Lost("has expired"), postgres), i64::MAX),
        Some((expiry, (zone, postgres))) => ((Open(zone), postgres), expiry),
        None => ((Lost("belongs to another caller, or its cookie is damaged"), false), i64::MAX),
    }
}

/// Encodes a session's settings for its cookie and its tickets.
pub(super) fn settings_text(zone: Option<&str>, is_postgres: bool) -> String {
    [zone.unwrap_or_default(), if is_postgres { POSTGRES } else { "" }].concat()
}

pub(super) fn parse_settings(text: &str) -> Result<(Option<Arc<str>>, bool)> {
    let zone = text.strip_suffix(POSTGRES).unwrap_or(text);
    Ok(((!zone.is_empty()).then(|| canonical_time_zone(zone)).transpose()?, zone != text))
}

fn check(text: &str, caller: &Caller) -> String {
    URL_SAFE_NO_PAD.encode(&digest(&SHA256, format!("{text}~{}", caller.name()).as_bytes()).as_ref()[..12])
}
