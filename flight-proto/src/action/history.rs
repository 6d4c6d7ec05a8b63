//! The records of finished statements and scans.

use serde::{Deserialize, Serialize};

use crate::ScanStats;

/// Input of [`HISTORY`](super::HISTORY).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryRequest {
    /// Selects only the requests that failed or were refused.
    pub failed: bool,
    /// Selects only the requests of this user.
    pub user: Option<String>,
    /// Selects only the requests that began at or after this time, in milliseconds since 1970.
    pub since_ms: u64,
    /// Whether the slowest requests come first. Otherwise the latest ones do.
    pub slowest: bool,
    /// Maximum number of records.
    pub limit: Option<usize>,
    /// Whether another server forwarded this request, to get only this node's records.
    pub passed_on: bool,
}

impl HistoryRequest {
    /// Returns whether a record meets the request's conditions.
    pub fn selects(&self, record: &FinishedRequest) -> bool {
        (!self.failed || record.outcome != "ok")
            && self.user.as_ref().is_none_or(|user| *user == record.user)
            && record.began_ms >= self.since_ms
    }

    /// Sorts records, and drops those beyond the limit.
    pub fn arrange<T: AsRef<FinishedRequest>>(&self, records: &mut Vec<T>) {
        let key = |record: &FinishedRequest| if self.slowest { record.elapsed_us } else { record.began_ms };
        records.reverse();
        records.sort_by_key(|record| std::cmp::Reverse(key(record.as_ref())));
        records.truncate(self.limit.unwrap_or(usize::MAX));
    }
}

/// The output of [`HISTORY`](super::HISTORY), or one of its results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// The selected records.
    pub requests: Vec<FinishedRequest>,
    /// The ids of the nodes that did not respond, whose records are missing.
    pub missing_nodes: Vec<String>,
}

/// A statement or a scan that has ended. Servers store this form, so a field must keep its name and meaning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FinishedRequest {
    /// The id, which a statement also had while it ran.
    pub id: String,
    /// The node that received the request.
    pub node: String,
    /// The user, named as in [`UsageRow::user`](super::UsageRow::user).
    pub user: String,
    /// The client's `application_name` or user agent.
    pub application: String,
    /// Whether the request is a scan, and not a statement.
    pub is_scan: bool,
    /// The beginning of the statement, or the scan's URL and filter, without secrets. It is empty after an erasure.
    pub text: String,
    /// `ok`, or the kind of the error that the user was told.
    pub outcome: String,
    /// When the request began, in milliseconds since 1970.
    pub began_ms: u64,
    /// Microseconds of waiting, planning and running together.
    pub elapsed_us: u64,
    /// Microseconds of waiting for admission.
    pub waiting_us: u64,
    /// Microseconds of planning, including that of the earlier calls which prepared the statement.
    pub planning_us: u64,
    /// The work of all nodes.
    pub stats: ScanStats,
    /// The URL of each table that was read, with its snapshot if it has snapshots.
    pub tables: Vec<(String, Option<String>)>,
    /// Whether the statement read a granted view. Only a manager then gets its costs and tables.
    pub is_concealed: bool,
}

impl AsRef<Self> for FinishedRequest {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl FinishedRequest {
    /// Returns the microseconds between the end of planning and the last row.
    pub fn running_us(&self) -> u64 {
        self.elapsed_us.saturating_sub(self.waiting_us + self.planning_us)
    }

    /// Says why the aggregates of some row groups were computed instead of reused, if any were.
    pub fn why_not_reused(&self) -> Option<String> {
        let ScanStats { states_new, states_too_large, states_uncacheable, .. } = self.stats;
        let causes = [
            (states_new, "no earlier result for these rows and conditions"),
            (states_too_large, "too many groups"),
            (states_uncacheable, "reuse is off, or the result is not cacheable"),
        ];
        let causes: Vec<_> =
            causes.iter().filter(|(count, _)| *count > 0).map(|(count, cause)| format!("{cause} ({count})")).collect();
        (!causes.is_empty()).then(|| causes.join("; "))
    }

    /// Returns a few lines with the times, costs and snapshots.
    pub fn summary(&self) -> String {
        let ms = |us: u64| format!("{:.1} ms", us as f64 / 1e3);
        let stats = &self.stats;
        let [waiting, planning, running, cpu] = [self.waiting_us, self.planning_us, self.running_us(), stats.cpu_us].map(ms);
        let unread = stats.chunks_missed.saturating_sub(stats.chunks_evicted + stats.chunks_rewritten);
        let mut lines = vec![
            format!("Time: {waiting} waiting, {planning} planning, {running} running; {cpu} of CPU time on all nodes."),
            format!("Store: {} requests and {} bytes, including planning.", stats.store_requests, stats.store_bytes),
            format!(
                "Chunks: {} hit; {} missed, of which {unread} never read, {} of a new version, {} evicted.",
                stats.chunks_hit, stats.chunks_missed, stats.chunks_rewritten, stats.chunks_evicted
            ),
            format!("Reused: the states of {} row groups, and the masks of {}.", stats.states_reused, stats.masks_reused),
        ];
        lines.extend(self.why_not_reused().map(|causes| format!("Row groups aggregated anew: {causes}.")));
        lines.extend(self.tables.iter().filter_map(|(url, snapshot)| Some(format!("Snapshot: {} of {url}", snapshot.as_ref()?))));
        lines.join("\n")
    }
}
