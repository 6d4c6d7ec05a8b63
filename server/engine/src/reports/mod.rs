//! Reports on the caches: statistics, metrics, resident tables, and the traffic at other capacities.

mod datasets;
mod info;
mod residency;
mod sizing;
mod statistics;

use std::sync::Arc;

use flightcache_base::telemetry::ledger::Ledger;

pub use self::residency::Hottest;
use self::sizing::SizingHistory;
pub use self::statistics::TierCounts;
use crate::read_path::ReadPath;
use crate::warm::Prefetcher;

pub struct Reports {
    pub(crate) parts: Arc<ReadPath>,
    pub(crate) prefetcher: Arc<Prefetcher>,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) started_at: std::time::Instant,
    /// Earlier estimates of the object store traffic at other cache sizes. This lock is taken before the lock of the cache
    /// simulations, so that the history and the simulations are reset together.
    pub(crate) sizing_history: parking_lot::Mutex<SizingHistory>,
}
