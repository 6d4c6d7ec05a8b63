//! One snapshot of an Iceberg or Delta table for all its scans in one statement.
//!
//! `DataFusion` plans each scan separately, and gives a table provider only the statement's session and start time. Through the
//! FFI, not even the start time is known. So two scans are treated as part of one statement if their session and start time
//! agree, and the first scan's plan still exists and has not begun to run.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use datafusion::catalog::Session;
use parking_lot::{Mutex, MutexGuard};

use crate::metadata::snapshot::TableSnapshot;

/// Maximum time for which later scans reuse the table snapshot of a plan that has not run yet. It applies if the statement's
/// start time is unknown, so that an unexecuted plan cannot keep later statements on an old snapshot.
const MAX_PLANNING: Duration = Duration::from_secs(10);

/// The first scans of the statements that are being planned. The lock guards the list only.
#[derive(Default)]
pub(crate) struct StatementSnapshots(Mutex<Vec<FirstScan>>);

struct FirstScan {
    statement: (String, Option<i64>),
    planned_at: Instant,
    snapshot: Weak<TableSnapshot>,
}

impl StatementSnapshots {
    /// Returns the identifier of the snapshot that an earlier scan of this statement reads.
    pub(crate) fn pinned(&self, state: &dyn Session) -> Option<String> {
        let statement = statement(state);
        self.planning().iter().find(|scan| scan.statement == statement)?.snapshot.upgrade()?.pinned.clone()
    }

    /// Records the snapshot of a statement's scan.
    pub(crate) fn note(&self, state: &dyn Session, snapshot: &Arc<TableSnapshot>) {
        self.planning().push(FirstScan {
            statement: statement(state),
            planned_at: Instant::now(),
            snapshot: Arc::downgrade(snapshot),
        });
    }

    fn planning(&self) -> MutexGuard<'_, Vec<FirstScan>> {
        let mut scans = self.0.lock();
        scans.retain(|scan| {
            let is_waiting = scan.snapshot.upgrade().is_some_and(|snapshot| !snapshot.is_read.load(Ordering::Relaxed));
            is_waiting && (scan.statement.1.is_some() || scan.planned_at.elapsed() < MAX_PLANNING)
        });
        scans
    }
}

fn statement(state: &dyn Session) -> (String, Option<i64>) {
    let start = state.execution_props().query_execution_start_time;
    (state.session_id().to_owned(), start.and_then(|start| start.timestamp_nanos_opt()))
}
