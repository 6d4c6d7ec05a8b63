//! A caller's session settings. Each protocol front end reads them from its requests, and statements read and change them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use flightcache_proto::{Error, ErrorKind, Result};
use parking_lot::Mutex;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionState {
    /// The session is usable. Holds the canonical name of its `TimeZone`, if that is set.
    Open(Option<Arc<str>>),
    /// The session's settings were lost, for a reason such as "has expired". Statements that need them fail until they are set
    /// again.
    Lost(&'static str),
}

/// A caller's session. Its lock is held only for one read or write of the state. The atomic flag records whether later requests
/// use `PostgreSQL`'s dialect.
#[derive(Debug)]
pub struct Session(Mutex<SessionState>, Option<Arc<PostgresSession>>, Option<StartTimes>, AtomicBool);

/// The start times of a statement and of its transaction on a `PostgreSQL` connection.
#[derive(Clone, Copy, Debug)]
pub struct StartTimes {
    pub transaction: SystemTime,
    pub statement: SystemTime,
}

/// The state of a `PostgreSQL` connection that its statements can see. The front end replaces it whenever a setting changes.
#[derive(Debug, Default)]
pub struct PostgresSession {
    pub database: String,
    pub search_path: Vec<String>,
    pub settings: BTreeMap<String, String>,
    /// The changes that `set_config` calls have requested, for the front end to apply. Each has a name, a value, and whether it
    /// lasts only until the transaction ends. The lock is held only for one push or take.
    pub requests: Mutex<Vec<(String, String, bool)>>,
}

impl Session {
    pub fn new(state: SessionState) -> Arc<Self> {
        Self::in_dialect(state, None)
    }

    pub fn in_dialect(state: SessionState, postgres: Option<PostgresSession>) -> Arc<Self> {
        let is_postgres = postgres.is_some();
        Arc::new(Self(Mutex::new(state), postgres.map(Arc::new), None, is_postgres.into()))
    }

    /// Creates a session whose statements use `PostgreSQL`'s dialect.
    pub fn of_postgres(zone: Arc<str>, postgres: PostgresSession) -> Arc<Self> {
        Self::in_dialect(SessionState::Open(Some(zone)), Some(postgres))
    }

    /// Returns a copy of the session for one statement. The copy keeps `times` even if the statement's cursor outlives the
    /// transaction.
    pub fn started_at(&self, times: StartTimes) -> Arc<Self> {
        Arc::new(Self(Mutex::new(self.state()), self.1.clone(), Some(times), self.1.is_some().into()))
    }

    pub fn start_times(&self) -> Option<StartTimes> {
        self.2
    }

    pub fn postgres(&self) -> Option<&Arc<PostgresSession>> {
        self.1.as_ref()
    }

    pub fn state(&self) -> SessionState {
        self.0.lock().clone()
    }

    pub fn set_time_zone(&self, zone: Option<&str>) {
        // The zone's name outlives the statement, so its allocation is not charged to the statement's memory limit.
        flightcache_guard::exempt(|| *self.0.lock() = SessionState::Open(zone.map(Arc::from)));
    }

    /// Sets whether later requests use `PostgreSQL`'s dialect. The current request keeps its dialect.
    pub fn choose_postgres(&self, is_postgres: bool) {
        self.3.store(is_postgres, Ordering::Relaxed);
    }

    pub fn has_chosen_postgres(&self) -> bool {
        self.3.load(Ordering::Relaxed)
    }

    pub fn close(&self) {
        *self.0.lock() = SessionState::Lost("was closed");
    }

    pub(super) fn time_zone(&self) -> Result<Option<Arc<str>>> {
        match self.state() {
            // A session in `PostgreSQL`'s dialect always has a time zone, which defaults to UTC.
            SessionState::Open(zone) => Ok(zone.or_else(|| self.1.as_ref().map(|_| "UTC".into()))),
            SessionState::Lost(reason) => Err(Error::new(
                ErrorKind::NotFound,
                format!("the session was lost: it {reason}. Set TimeZone again, or send RESET ALL"),
            )),
        }
    }
}
