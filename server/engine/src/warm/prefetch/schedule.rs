//! Decides when a table is prefetched or checked. This file does no I/O and reads no clock.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub(super) const DAY_MS: u64 = 86_400_000;
/// Time between a change and its prefetch, in which further changes of the same job may arrive.
const DELAY: Duration = Duration::from_millis(500);
/// A table is checked for this long after its last use.
const CHECKED_FOR_MS: u64 = 4 * DAY_MS;
pub(super) const MIN_CHECK_INTERVAL: Duration = Duration::from_mins(10);
/// The price of one page of a listing, in reads.
pub(super) const LISTING_READS: i64 = 12;
/// Checks may cost what a table has saved, divided by this number.
pub(super) const SAVINGS_DIVISOR: i64 = 10;
/// Number of prefetches in a row that may go unused.
const MAX_UNUSED: u32 = 2;
/// One more prefetch is allowed this long after the last use, because a weekend has three nights.
const WEEKEND_MS: u64 = 2 * DAY_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    /// Prefetches the table as of this time or later.
    Prefetch(Instant),
    Check,
}

/// This node's work on a table.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) task: Option<AbortOnDropHandle<Option<()>>>,
    /// The time of the earliest change that waits for a prefetch.
    pub(super) changed_at: Option<Instant>,
    /// The time up to which changes have been noticed.
    pub(super) noticed_at: Option<Instant>,
    /// The id of the newest state that this node knows of, and of the state for which all work is done.
    pub(super) seen_state: Option<u64>,
    pub(super) done_state: Option<u64>,
    /// Whether the table comes from the file, and has not been prefetched since.
    pub(super) is_restored: bool,
    /// Hashes of the files that the last prefetch has covered.
    pub(super) done_files: Arc<HashSet<u64>>,
    /// The table's last use, in milliseconds since 1970 and in the memory's logical time.
    pub(super) used_ms: u64,
    pub(super) used_tick: u64,
    /// Number of prefetches since the last use.
    pub(super) unused: u32,
    pub(super) checks: Checks,
    /// Whether a failure was logged, and no prefetch has succeeded since.
    pub(super) is_failing: bool,
    /// Whether the other nodes lack a change of the table's record, and when they last got it.
    pub(super) is_unsent: bool,
    pub(super) sent_at: Option<Instant>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Checks {
    /// When this node last considered a check, and when it last asked the store, in milliseconds since 1970.
    pub(super) considered_ms: u64,
    pub(super) checked_ms: u64,
    /// The hash of the last listing, and when the first listing with that hash was requested.
    pub(super) last: Option<(u64, Instant)>,
    /// The hash of the last listing on which two checks agreed.
    pub(super) agreed: Option<u64>,
    /// The price of the last check, in reads.
    pub(super) cost: i64,
    /// The credit that an earlier process stored, less the price of all checks since, in reads.
    pub(super) credit: i64,
}

/// Returns whether the work on a table or a scan stops, after `unused` prefetches and `idle_ms` without a use.
pub(super) fn is_abandoned(unused: u32, idle_ms: u64) -> bool {
    unused >= MAX_UNUSED + u32::from(idle_ms >= WEEKEND_MS)
}

/// Returns whether the state that a request has last `seen` is newer than the `state` that was open at `opened_at`. A request
/// that arrived earlier may have seen an older one.
pub(super) fn is_superseded(state: Option<u64>, opened_at: Instant, seen: Option<(u64, Instant)>) -> bool {
    seen.is_some_and(|(seen, arrived_at)| Some(seen) != state && arrived_at > opened_at)
}

impl Progress {
    pub(super) fn note_change(&mut self, at: Instant) {
        self.changed_at.get_or_insert(at);
    }

    /// Returns the job that is due, if any. Changes are ignored while earlier work has gone unused.
    pub(super) fn take_job(&mut self, now: Instant, now_ms: u64) -> Option<Job> {
        let idle_ms = now_ms.saturating_sub(self.used_ms);
        if is_abandoned(self.unused, idle_ms) {
            self.changed_at = None;
            return None;
        }
        if self.changed_at.is_some() {
            return self.changed_at.take_if(|at| *at + DELAY <= now).map(Job::Prefetch);
        }
        let waited = Duration::from_millis(idle_ms.min(now_ms.saturating_sub(self.checks.considered_ms)));
        (waited >= MIN_CHECK_INTERVAL && idle_ms < CHECKED_FOR_MS).then(|| {
            self.checks.considered_ms = now_ms;
            Job::Check
        })
    }
}

impl Checks {
    /// Returns whether to ask the store now. `credit` is the number of reads that the cluster may still spend on the table.
    ///
    /// A small credit is spread over the remaining days, so that it is not gone before the night. A change is confirmed sooner.
    pub(super) fn is_due(&self, credit: i64, freshness: Duration, used_ms: u64, now_ms: u64) -> bool {
        let Ok(checks @ 1..) = u64::try_from(credit / self.cost.max(LISTING_READS)) else { return false };
        let last_ms = used_ms.max(self.checked_ms);
        let is_unconfirmed = self.last.is_some_and(|(hash, _)| Some(hash) != self.agreed);
        let spread_ms = if is_unconfirmed { 0 } else { used_ms.saturating_add(CHECKED_FOR_MS).saturating_sub(last_ms) / checks };
        Duration::from_millis(now_ms.saturating_sub(last_ms)) >= Duration::from_millis(spread_ms).max(freshness / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_state_of_a_later_request_supersedes_a_prefetch() {
        let earlier = Instant::now();
        let (opened_at, later) = (earlier + DELAY, earlier + 2 * DELAY);
        let seen = [Some((2, later)), Some((1, later)), Some((2, earlier)), None];
        assert_eq!(seen.map(|seen| is_superseded(Some(1), opened_at, seen)), [true, false, false, false]);
    }
}
