//! The open connections of this node's `PostgreSQL` port, with the state of each and the means to cancel or terminate it.

use std::collections::HashMap;
use std::sync::Arc;

use chrono::Utc;
use flightcache_base::caller::Caller;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::statement_registry::listed_text;

/// Number of random low bits in a process id. The high bits are a hash of the node's id.
const RANDOM_BITS: u32 = 20;
pub(crate) const ACTIVE: &str = "active";

/// Returns the high bits of a node's process ids. The result keeps all process ids positive.
fn prefix_of(node: &str) -> i32 {
    (xxh3_64(node.as_bytes()) % (i32::MAX >> RANDOM_BITS) as u64) as i32 + 1
}

/// Returns whether `node` may have assigned `process_id`. This is usually true for only one node of a cluster.
pub(super) fn may_have(node: &str, process_id: i32) -> bool {
    process_id >> RANDOM_BITS == prefix_of(node)
}

/// A connection, as nodes report it to each other. Times are microseconds since 1970.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionActivity {
    pub(crate) id: String,
    pub(crate) process_id: i32,
    pub(crate) node: String,
    /// The result of [`Caller::name`].
    pub(crate) caller: String,
    /// The result of [`Caller::user`].
    pub(crate) user: String,
    pub(crate) address: String,
    pub(crate) database: String,
    /// The value of `session_user`.
    pub(crate) session_user: String,
    pub(crate) application: String,
    /// The connection's state, as `pg_stat_activity` names it.
    pub(crate) state: String,
    /// The beginning of the connection's current or last statement.
    pub(crate) sql: String,
    /// The ids of the connection's running statements, including those of cursors.
    pub(crate) statements: Vec<String>,
    pub(crate) connected_us: i64,
    pub(crate) transaction_us: Option<i64>,
    pub(crate) statement_us: Option<i64>,
    pub(crate) changed_us: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Signal {
    /// Cancels the request that the connection is currently handling, if any. The connection stays open.
    Cancel,
    Terminate,
}

/// A request between nodes that selects the connections matching all given fields, and optionally signals them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConnectionsRequest {
    pub(super) id: Option<String>,
    pub(super) process_id: Option<i32>,
    pub(super) secret: Option<i32>,
    pub(super) signal: Option<Signal>,
}

/// The open connections by process id. The lock guards the map only, and is acquired before the lock of a connection's activity.
#[derive(Default)]
pub(crate) struct ConnectionRegistry(Mutex<HashMap<i32, Arc<OpenConnection>>>);

/// The state that a connection's task shares with the registry.
pub struct OpenConnection {
    pub process_id: i32,
    /// The secret key that a cancel request must present.
    pub secret: i32,
    /// Signals a cancellation. The signal has an effect only while the connection is handling a message.
    pub cancelled: Notify,
    pub terminated: CancellationToken,
    /// The connection's current state, as listings report it. The lock is held only to read or update the fields.
    activity: Mutex<ConnectionActivity>,
}

impl ConnectionRegistry {
    /// Registers a connection of this `node` until [`Self::close`] is called.
    /// Returns `None` if `limit` connections are already open.
    pub(crate) fn open(
        &self,
        node: &str,
        caller: &Caller,
        database: &str,
        user: &str,
        limit: usize,
    ) -> Option<Arc<OpenConnection>> {
        let random = || Uuid::new_v4().as_fields().0.cast_signed();
        let mut all = self.0.lock();
        // Half of the process ids stay free, so that a random search quickly finds a free id.
        if all.len() >= limit.min(1 << (RANDOM_BITS - 1)) {
            return None;
        }
        let process_id = std::iter::repeat_with(|| prefix_of(node) << RANDOM_BITS | random().rem_euclid(1 << RANDOM_BITS))
            .find(|id| !all.contains_key(id))?;
        let activity = ConnectionActivity {
            id: Uuid::new_v4().to_string(),
            process_id,
            node: node.to_owned(),
            caller: caller.name().to_owned(),
            user: caller.user(),
            address: caller.address().to_owned(),
            database: database.to_owned(),
            session_user: listed_text(user),
            connected_us: Utc::now().timestamp_micros(),
            ..ConnectionActivity::default()
        };
        let open = Arc::new(OpenConnection {
            process_id,
            secret: random(),
            cancelled: Notify::new(),
            terminated: CancellationToken::new(),
            activity: activity.into(),
        });
        all.insert(process_id, Arc::clone(&open));
        Some(open)
    }

    pub(crate) fn close(&self, connection: &OpenConnection) {
        self.0.lock().remove(&connection.process_id);
    }

    /// Signals the selected connections, and returns them.
    pub(super) fn select(&self, request: &ConnectionsRequest) -> Vec<ConnectionActivity> {
        let selected = |open: &Arc<OpenConnection>| {
            if request.process_id.is_some_and(|id| id != open.process_id) || request.secret.is_some_and(|key| key != open.secret)
            {
                return None;
            }
            let activity =
                Some(open.activity.lock().clone()).filter(|found| request.id.as_ref().is_none_or(|id| *id == found.id))?;
            match request.signal {
                Some(Signal::Cancel) => open.cancelled.notify_waiters(),
                Some(Signal::Terminate) => open.terminated.cancel(),
                None => {}
            }
            Some(activity)
        };
        self.0.lock().values().filter_map(selected).collect()
    }
}

impl OpenConnection {
    /// Records that the connection has received a statement.
    pub fn set_active(&self, sql: &str) {
        let now = Utc::now().timestamp_micros();
        let mut activity = self.activity.lock();
        ACTIVE.clone_into(&mut activity.state);
        activity.sql = listed_text(sql);
        activity.transaction_us.get_or_insert(now);
        activity.statement_us = Some(now);
        activity.changed_us = now;
    }

    /// Records that the connection waits for its client.
    pub fn set_idle(&self, state: &str, application: &str) {
        let mut activity = self.activity.lock();
        state.clone_into(&mut activity.state);
        activity.application = listed_text(application);
        activity.changed_us = Utc::now().timestamp_micros();
    }

    pub fn end_transaction(&self) {
        self.activity.lock().transaction_us = None;
    }
}
