//! The registry of statements that are being planned or run. It lets a request other than the result's reader cancel a statement.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::action::{StatementInfo, StatementUsage};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::request::StatementRequest;

/// Maximum number of characters of a statement's text that a listing shows.
const TOLD_CHARS: usize = 1_000;

pub(super) fn listed_text(sql: &str) -> String {
    sql.chars().take(TOLD_CHARS).collect()
}

/// The statements in flight, by the id in their handles.
///
/// The lock guards the map, and is held while `list` calls its predicate.
#[derive(Debug, Default)]
pub(crate) struct StatementRegistry(Mutex<HashMap<Vec<u8>, RunningStatement>>);

/// A running statement. The same statement handle may be executed by several result streams at once, and `answers` counts them.
#[derive(Debug)]
struct RunningStatement {
    caller: Caller,
    meter: Arc<ScanMeter>,
    sql: String,
    began: Instant,
    token: CancellationToken,
    answers: usize,
}

/// The registration of one result stream. Dropping this value unregisters the stream.
pub(crate) struct RegisteredStatement {
    running: Arc<StatementRegistry>,
    id: Vec<u8>,
    /// The token that is cancelled when the statement is cancelled.
    pub(crate) token: CancellationToken,
}

impl StatementRegistry {
    /// Registers a statement's result stream, so that it can be listed and cancelled. The stream is registered under the id in
    /// the statement's handle, or under a new id if the handle has none.
    pub(crate) fn register(self: &Arc<Self>, request: &StatementRequest, began: Instant) -> RegisteredStatement {
        let StatementRequest { handle, caller, meter, .. } = request;
        let id = if handle.id.is_empty() { Uuid::new_v4().into_bytes().to_vec() } else { handle.flight_id().to_vec() };
        meter.set_id(Uuid::from_slice(&id).unwrap_or_default().to_string());
        let mut running = self.0.lock();
        let statement = running.entry(id.clone()).or_insert_with(|| RunningStatement {
            caller: caller.clone(),
            meter: Arc::clone(meter),
            sql: listed_text(&handle.sql),
            began,
            token: CancellationToken::new(),
            answers: 0,
        });
        statement.answers += 1;
        RegisteredStatement { running: Arc::clone(self), id, token: statement.token.clone() }
    }

    /// Returns the statements that `is_wanted` selects, the longest-running first. Also cancels them if `ends` is set.
    pub(super) fn list(&self, node: &str, ends: bool, is_wanted: impl Fn(&StatementUsage) -> bool) -> Vec<StatementUsage> {
        let running = self.0.lock();
        let wanted = running.iter().filter_map(|(id, running)| {
            let statement = StatementInfo {
                id: Uuid::from_slice(id).ok()?.to_string(),
                node: node.to_owned(),
                caller: running.caller.name().to_owned(),
                sql: running.sql.clone(),
                running_ms: running.began.elapsed().as_millis() as u64,
            };
            let cpu_us = ScanMeter::as_ref(&running.meter).used().as_micros() as u64;
            let listed = Some(StatementUsage { statement, user: running.caller.user(), cpu_us }).filter(&is_wanted)?;
            if ends {
                running.token.cancel();
            }
            Some(listed)
        });
        let mut wanted: Vec<_> = wanted.collect();
        wanted.sort_by_key(|listed| std::cmp::Reverse(listed.statement.running_ms));
        wanted
    }

    /// Returns the ids of the statements of the `PostgreSQL` port, by the process ids of their connections.
    pub(super) fn ids_by_process(&self) -> HashMap<i32, Vec<String>> {
        let mut ids = HashMap::<_, Vec<_>>::new();
        for (id, running) in self.0.lock().iter() {
            let process_id = running.caller.postgres().and_then(|session| session.settings.get("flightcache.backend_pid"));
            if let (Some(Ok(process_id)), Ok(id)) = (process_id.map(|text| text.parse()), Uuid::from_slice(id)) {
                ids.entry(process_id).or_default().push(id.to_string());
            }
        }
        ids
    }

    /// Cancels the result streams with this id, if the caller started them or is a manager. Returns whether any were cancelled.
    pub(crate) fn cancel(&self, id: &[u8], caller: &Caller) -> bool {
        let is_allowed = |statement: &&RunningStatement| caller.may_manage() || caller.is_same(&statement.caller);
        let token = self.0.lock().get(id).filter(is_allowed).map(|statement| statement.token.clone());
        token.inspect(CancellationToken::cancel).is_some()
    }
}

impl Drop for RegisteredStatement {
    fn drop(&mut self) {
        let mut running = self.running.0.lock();
        if let Some(statement) = running.get_mut(&self.id) {
            statement.answers -= 1;
            if statement.answers == 0 {
                running.remove(&self.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Handle;

    #[test]
    fn all_answers_of_an_id_are_cancelled() {
        let running = Arc::new(StatementRegistry::default());
        let everybody = Caller::everybody();
        let id = |id: &[u8]| if id.is_empty() { Vec::new() } else { id.repeat(16) };
        let register = |name: &[u8]| {
            let handle = Handle { id: id(name), ..Handle::of("SELECT 1") };
            running.register(&StatementRequest::new(handle, &everybody, &Arc::default()), Instant::now())
        };
        let cancel = |name: &[u8]| running.cancel(&id(name), &everybody);
        let (one, two, other, nameless) = (register(b"a"), register(b"a"), register(b"b"), register(b""));
        let all = running.list("node", false, |_| true);
        assert!(all.len() == 3 && all.iter().all(|listed| listed.statement.sql == "SELECT 1"), "{all:?}");
        assert!(cancel(b"a") && !cancel(b"c") && !cancel(b""));
        assert!(one.token.is_cancelled() && two.token.is_cancelled());
        assert!(!other.token.is_cancelled() && !nameless.token.is_cancelled());
        drop(one);
        assert!(cancel(b"a"), "one is left");
        drop((two, other, nameless));
        assert!(!cancel(b"a") && running.0.lock().is_empty());
    }
}
