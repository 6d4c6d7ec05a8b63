//! A request's demand is the store reads that it would make without a cache. Savings are measured against the demand.
//!
//! The *demand* of a request's parts, and of other nodes, is summed in the meter of the whole request, so that it can be stored
//! with a cached result. *Savings* stay in the meter that counts them, and go from there to the ledger. So no sum over meters
//! or nodes counts savings twice.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use flightcache_guard::exempt;
use flightcache_proto::action::StoreReads;

use super::ScanMeter;
use crate::telemetry::store_use::StoreUse;

/// Maximum number of reads that a request keeps for the access trace.
const MAX_TRACED: usize = 1 << 16;

/// The store reads that a request would have made so far without a cache.
#[derive(Clone, Debug, Default)]
pub struct RequestDemand {
    /// The store reads needed without a cache, by table URL. The key `None` holds reads whose table is not known here, such as
    /// those that another node made for a distributed statement.
    by_table: BTreeMap<Option<Arc<str>>, StoreReads>,
    /// The reads on this node, kept while an access trace is recorded. They are type-erased because only the engine knows their
    /// type.
    traced: Vec<Arc<dyn Any + Send + Sync>>,
}

impl RequestDemand {
    pub(super) fn total(&self) -> StoreReads {
        let mut total = StoreReads::default();
        self.by_table.values().for_each(|reads| total += *reads);
        total
    }

    /// Returns the approximate memory size of this value, in bytes.
    pub fn weight_bytes(&self) -> u64 {
        (self.by_table.len() * 64 + self.traced.len() * 128) as u64
    }
}

impl ScanMeter {
    pub(super) fn of_request(&self) -> &Self {
        self.whole.as_deref().map_or(self, Self::of_request)
    }

    /// Adds to the store reads that the request would have made without a cache.
    pub fn add_demand(&self, reads: StoreReads, traced: impl IntoIterator<Item = Arc<dyn Any + Send + Sync>>) {
        exempt(|| {
            let table = self.whole.as_ref().and_then(|_| self.charges.lock().tables.first().cloned());
            let demand = &mut self.of_request().charges.lock().demand;
            *demand.by_table.entry(table).or_default() += reads;
            demand.traced.extend(traced.into_iter().take(MAX_TRACED - demand.traced.len()));
        });
    }

    /// Returns the store reads that the whole request would have made so far without a cache.
    pub fn demand(&self) -> RequestDemand {
        exempt(|| self.of_request().charges.lock().demand.clone())
    }

    /// Resets the count of store reads needed without a cache. Called at the start of a statement, so that the statement's
    /// cached result does not include the reads of earlier statements in the same request.
    pub fn clear_demand(&self) {
        exempt(|| self.charges.lock().demand = RequestDemand::default());
    }

    /// Counts reads that would be needed without a cache, of which the cache supplied `saved_bytes`.
    pub fn add_needed(&self, needed: StoreReads, saved_bytes: u64) {
        *self.account.unsettled() += StoreUse::of_needed(needed, saved_bytes);
    }

    /// Accounts for reusing a cached result. `answer` holds the result's *demand*: the object store reads that computing it
    /// would take without a cache. This request's demand is raised to that level, and the increase is counted as saved. Returns
    /// the increase, and the reads that were added for the access trace.
    ///
    /// A cached result stores the demand of its whole request so far, so a subquery's reads are included both in the subquery's
    /// cached value and in the final result. Raising the demand, instead of adding to it, counts those reads only once, however
    /// often either result is looked up.
    pub fn raise_demand(self: &Arc<Self>, answer: &RequestDemand) -> (StoreReads, Vec<Arc<dyn Any + Send + Sync>>) {
        let own = self.demand();
        let saved = answer.total().saturating_sub(own.total());
        let mut left = saved;
        for (table, reads) in &answer.by_table {
            let lacking = reads.saturating_sub(own.by_table.get(table).copied().unwrap_or_default());
            let reads = StoreReads { requests: lacking.requests.min(left.requests), bytes: lacking.bytes.min(left.bytes) };
            left = left.saturating_sub(reads);
            // Use a separate meter for each table, which charges that table when it is dropped.
            let part = table.as_ref().map(|table| (self.part(), table)).inspect(|(part, table)| part.reads(table));
            let meter = part.as_ref().map_or(&**self, |(part, _)| part);
            meter.add_demand(reads, None);
            meter.add_needed(reads, reads.bytes);
        }
        let traced = answer.traced.get(own.traced.len()..).unwrap_or_default().to_vec();
        self.add_demand(StoreReads::default(), traced.iter().cloned());
        (saved, traced)
    }
}
