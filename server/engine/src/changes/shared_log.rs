//! The log of user-requested changes that nodes exchange (see `catch_up.rs`).
//!
//! A change may arrive many times, and seems a little more recent each time. It therefore has a random id, and a node applies
//! each id once. All nodes use the same id for a refresh. For a write or an eviction, each node chooses its own id.
//!
//! A change that was restored from disk has lost its time, and then affects only the footers on other nodes' disks. Such a copy
//! has the bit [`UNDATED`] in its id, so that it does not hide the original from a node that has cached data in memory.

use std::num::NonZeroUsize;

use flightcache_object::{ChangeLog, Demand};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of URLs in the log. It keeps a message within gRPC's limit.
const MAX_URLS: usize = 1_024;
/// Maximum number of applied ids that are remembered. A change with an older id is applied again.
const MAX_APPLIED: NonZeroUsize = NonZeroUsize::new(8_192).unwrap();
const UNDATED: u64 = 1;

pub(super) struct SharedLog {
    changes: ChangeLog,
    /// The ids of the changes that this node has applied. The lock guards map operations only.
    applied: Mutex<LruCache<u64, ()>>,
}

/// Returns `ids`, or a new id for a change without any. Release 0.1.5 stored its changes without ids.
fn or_new_id(ids: &[u64]) -> Vec<u64> {
    if ids.is_empty() { vec![rand::random::<u64>() & !UNDATED] } else { ids.to_vec() }
}

impl SharedLog {
    /// Creates the log from what an earlier process stored: the ids that it had applied, and its changes, which get the time `at`.
    pub(super) fn restore(applied: &[u64], changes: &[(String, Vec<u64>)], at: Instant) -> Self {
        let log = Self { changes: ChangeLog::new(MAX_URLS), applied: Mutex::new(LruCache::sparse(MAX_APPLIED)) };
        log.mark_applied(applied);
        for (url, ids) in changes {
            log.changes.record_with_ids(url, at, &or_new_id(ids).iter().map(|id| id | UNDATED).collect::<Vec<_>>(), false);
        }
        log
    }

    /// Adds a change that this node has just applied. Nodes that pass the same `seed` give the change the same id.
    pub(super) fn add(&self, url: &str, seed: u64) {
        let ids = [xxh3_64_with_seed(url.as_bytes(), seed) & !UNDATED];
        self.changes.record_with_ids(url, Instant::now(), &ids, true);
        self.mark_applied(&ids);
    }

    /// Adds an entry of another node's log, and calls `apply` unless this node has applied all of its changes. Returns whether
    /// `apply` was called.
    pub(super) fn merge(&self, url: &str, at: Instant, ids: &[u64], apply: impl FnOnce()) -> bool {
        let ids = &or_new_id(ids);
        let is_applied = |id: u64| self.applied.lock().get(&id).is_some();
        let is_new = !ids.iter().all(|&id| is_applied(id) || is_applied(id & !UNDATED));
        // An id must not be marked before its change is applied, because the ids may be stored at any moment.
        if is_new {
            apply();
            self.mark_applied(ids);
        }
        self.changes.record_with_ids(url, at, ids, false);
        is_new
    }

    /// Returns each changed URL with the time of its latest change, and the ids of its changes.
    pub(super) fn entries(&self) -> Vec<(String, Instant, Vec<u64>)> {
        self.changes.records_with_ids(Demand::ALL)
    }

    /// Returns the ids of the changes that this node has applied, oldest first.
    pub(super) fn applied_ids(&self) -> Vec<u64> {
        self.applied.lock().iter().rev().map(|(id, ())| *id).collect()
    }

    /// Returns the id of the change that this node has applied or seen again most recently.
    pub(super) fn latest_id(&self) -> Option<u64> {
        self.applied.lock().iter().next().map(|(id, ())| *id)
    }

    fn mark_applied(&self, ids: &[u64]) {
        for &id in ids {
            self.applied.lock().put(id, ());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const URL: &str = "s3://lake/t";

    fn empty() -> SharedLog {
        SharedLog::restore(&[], &[], Instant::now())
    }

    fn restarted(log: &SharedLog) -> SharedLog {
        let changes: Vec<_> = log.entries().into_iter().map(|(url, _, ids)| (url, ids)).collect();
        SharedLog::restore(&log.applied_ids(), &changes, Instant::now() - Duration::from_hours(1))
    }

    /// Sends the log of `from` to `to` with a delay of a minute, and returns the number of entries that `to` applies.
    fn send(from: &SharedLog, to: &SharedLog) -> usize {
        from.entries().iter().filter(|(url, at, ids)| to.merge(url, *at + Duration::from_mins(1), ids, || ())).count()
    }

    #[test]
    fn a_change_is_applied_once_even_after_a_restart() {
        let [sender, informed, away] = [empty(), empty(), empty()];
        sender.add(URL, 7);
        informed.add(URL, 7);
        assert_eq!([send(&sender, &informed), send(&sender, &away), send(&informed, &away)], [0, 1, 0]);
        let returned = restarted(&away);
        assert_eq!([send(&sender, &returned), send(&returned, &sender)], [0, 0]);
    }

    #[test]
    fn an_earlier_change_that_arrives_late_does_not_hide_a_later_one() {
        let [first, second] = [empty(), empty()];
        first.add(URL, 1);
        second.add(URL, 2);
        assert_eq!([send(&first, &second), send(&second, &first)], [1, 1]);
    }

    #[test]
    fn a_copy_without_its_time_does_not_hide_the_original() {
        let [sender, away] = [empty(), empty()];
        sender.add(URL, 7);
        let returned = restarted(&sender);
        assert_eq!([send(&returned, &away), send(&returned, &away), send(&sender, &away)], [1, 0, 1]);
    }

    #[test]
    fn changes_without_ids_and_merged_changes_are_applied() {
        let [sender, receiver] = [empty(), empty()];
        assert!((0..2).all(|_| receiver.merge(URL, Instant::now(), &[], || ())));
        sender.add(&format!("{URL}/missed"), 0);
        for part in 0..MAX_URLS {
            sender.add(&format!("{URL}/{part}"), 0);
            receiver.add(&format!("{URL}/{part}"), 0);
        }
        assert_eq!(send(&sender, &receiver), 1);
    }
}
