//! The finished statements and scans of all nodes. The node that receives the caller's request decides what the caller sees.

use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_proto::action::{self, FinishedRequest, History, HistoryRequest};
use flightcache_proto::{Result, ScanStats};

use super::{Activity, PATIENCE};

/// Maximum time to wait for all records of another node.
const PATIENCE_FOR_ALL: Duration = Duration::from_secs(10);

impl Activity {
    /// Returns the selected records that the caller may see. A request from another node gets those of this node.
    pub(crate) async fn history(&self, mut request: HistoryRequest) -> Result<History> {
        if request.passed_on {
            self.caller.check_server()?;
            return Ok(History { requests: self.engine.history().select(&request), missing_nodes: Vec::new() });
        }
        if !self.caller.may_manage() && request.user.replace(self.caller.user()).is_some_and(|user| user != self.caller.user()) {
            return Err(self.caller.denied("", "only a manager may see the requests of another user"));
        }
        let view = self.clone();
        let collect = async move {
            let patience = if request.limit.is_some() { PATIENCE } else { PATIENCE_FOR_ALL };
            let passed_on = HistoryRequest { passed_on: true, ..request.clone() };
            let (parts, missing_nodes) = view.reports_of_others::<History>(action::HISTORY, &passed_on, patience).await?;
            let mut requests = view.engine.history().select(&request);
            requests.extend(parts.into_iter().flat_map(|part| part.requests));
            requests.reverse();
            request.arrange(&mut requests);
            Ok(History { requests: requests.into_iter().map(|record| shown_to(&view.caller, record)).collect(), missing_nodes })
        };
        self.outside_job(collect).await?
    }
}

/// Returns what a caller may know of a record, which is their own unless they are a manager.
fn shown_to(caller: &Caller, mut record: FinishedRequest) -> FinishedRequest {
    if caller.may_manage() {
        let is_own = record.user == caller.user() && !record.is_concealed;
        record.tables.retain(|(url, _)| is_own || caller.may_read_table(url));
        return FinishedRequest { is_concealed: false, ..record };
    }
    if !record.is_concealed {
        return record;
    }
    let stats = ScanStats { rows: record.stats.rows, stale: record.stats.stale, ..ScanStats::default() };
    FinishedRequest { stats, tables: Vec::new(), planning_us: 0, ..record }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flightcache_base::caller::{CallerKind, Role};

    use super::*;

    #[test]
    fn a_granted_view_shows_its_costs_and_tables_only_to_managers_who_may_read_them() {
        let caller = |manage: bool, read: &str| {
            let role = Role { read: vec![read.to_owned()], manage, ..Role::default() };
            Caller::new(CallerKind::Client, "ann".to_owned(), "", vec![Arc::new(role)], ())
        };
        let record = FinishedRequest {
            user: "ann".to_owned(),
            stats: ScanStats { rows: 2, store_bytes: 9, ..ScanStats::default() },
            tables: vec![("s3://lake/t".to_owned(), Some("7".to_owned()))],
            is_concealed: true,
            ..FinishedRequest::default()
        };
        for (caller, expected) in [
            (caller(false, "s3://lake/"), (2, 0, 0)),
            (caller(true, "s3://other/"), (2, 9, 0)),
            (caller(true, "s3://lake/"), (2, 9, 1)),
        ] {
            let FinishedRequest { stats, tables, .. } = shown_to(&caller, record.clone());
            assert_eq!((stats.rows, stats.store_bytes, tables.len()), expected);
        }
    }
}
