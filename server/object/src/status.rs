//! Whether a source can be read, as far as this server knows.

use std::sync::Arc;

use flightcache_proto::Error;
use parking_lot::{Mutex, MutexGuard};

use super::transport::Admission;

#[derive(Clone, Debug, Default)]
pub enum SourceStatus {
    /// The source has been neither checked nor read.
    #[default]
    Unknown,
    Up,
    /// The store is down, or the last check failed and nothing has been read since.
    Failing(Error),
}

#[derive(Default)]
pub(super) struct Health {
    /// The result of the last check or successful read. The lock is held only to read or replace the value.
    status: Mutex<SourceStatus>,
    /// The URL of the most recent object whose download was abnormally slow. The lock is held only to take or replace the
    /// value.
    crawling: Mutex<Option<Arc<str>>>,
    /// The admission control that tracks the store's outages. `None` if the store does not use HTTP.
    pub(super) admission: Option<Arc<Admission>>,
}

impl Health {
    pub(super) fn new(admission: Option<Arc<Admission>>) -> Self {
        Self { admission, ..Self::default() }
    }

    pub(super) fn status(&self) -> MutexGuard<'_, SourceStatus> {
        self.status.lock()
    }

    pub(super) fn crawling(&self) -> MutexGuard<'_, Option<Arc<str>>> {
        self.crawling.lock()
    }

    pub(super) fn note_read(&self) {
        *self.status() = SourceStatus::Up;
    }
}
