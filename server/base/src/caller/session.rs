//! The settings that a caller has made. A door reads them from its protocol, and statements read and change them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flightcache_proto::{Error, ErrorKind, Result};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionState {
    /// With the canonical name of its `TimeZone`, if that is set.
    Open(Option<Arc<str>>),
    /// Its settings are gone, for a reason such as "has expired". Statements that need them fail until they are set again.
    Lost(&'static str),
}

/// The lock guards one read or one write of the state.
#[derive(Debug)]
pub struct Session(Mutex<SessionState>);

impl Session {
    pub fn new(state: SessionState) -> Arc<Self> {
        Arc::new(Self(Mutex::new(state)))
    }

    pub fn state(&self) -> SessionState {
        self.lock().clone()
    }

    pub fn set_time_zone(&self, zone: Option<&str>) {
        // The name outlives the statement's job.
        flightcache_guard::exempt(|| *self.lock() = SessionState::Open(zone.map(Arc::from)));
    }

    pub fn close(&self) {
        *self.lock() = SessionState::Lost("was closed");
    }

    pub(super) fn time_zone(&self) -> Result<Option<Arc<str>>> {
        match self.state() {
            SessionState::Open(zone) => Ok(zone),
            SessionState::Lost(reason) => Err(Error::new(
                ErrorKind::NotFound,
                format!("the session was lost: it {reason}. Set TimeZone again, or send RESET ALL"),
            )),
        }
    }

    fn lock(&self) -> MutexGuard<'_, SessionState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
