//! The cache of complete statement results, which are reused while their tables are unchanged.
//!
//! 1. The statement opens its tables for its caller, as fresh as their sources require. So a cache hit is subject to the same
//!    rights and freshness as a miss.
//! 2. The key consists of the text, parameters, time zone and time (`plan/key.rs`), the values of caller functions, the
//!    definitions of all names, and the snapshots and objects read. A granted view adds the same parts for its own query.
//! 3. On a miss the statement runs, and collects its batches while they are small. Statements with the same key wait for it.
//!
//! The results are stored in the cache of `reuse/`, as are the values of subqueries that a key depends on (`subqueries.rs`).
//!
//! Tests: `server/tests/it/answers.rs`, `ci/tests/test_answers.py`, `ci/tests/test_format_rights.py`.

use std::sync::Arc;

use arrow::array::RecordBatch;
use flightcache_base::telemetry::meter::{RequestDemand, ScanMeter};
use flightcache_engine::reuse::compacted;
use flightcache_engine::reuse::{Kept, Publisher, Reuse};
use flightcache_engine::warm::Occurrence;

use super::Runner;
use crate::plan::AnswerKey;

/// Maximum bytes of a cached result, regardless of the cache's capacity.
const MAX_ANSWER_BYTES: u64 = 1 << 20;

/// The batches of a cached result, and the object store reads that computing it would take without any cache.
pub(super) struct CachedAnswer {
    pub(super) batches: Vec<RecordBatch>,
    demand: RequestDemand,
    /// The scans that computed the result. Each reuse counts as another occurrence of them.
    scans: Vec<Arc<Occurrence>>,
}

/// The outcome of a result cache lookup. A hit holds the result. A miss holds a collector for storing the new result, if it
/// should be cached.
type AnswerLookup = Reuse<Kept<CachedAnswer>, Option<AnswerCollector>>;

impl Runner {
    /// Looks up a cached result. Waits if another statement is computing the same result.
    pub(super) async fn look_up(&self, key: Option<AnswerKey>, meter: &Arc<ScanMeter>) -> AnswerLookup {
        let Some(AnswerKey { bytes, urls, objects }) = key else { return Reuse::Compute(None) };
        match self.engine.results().answer::<CachedAnswer>(&bytes, urls, objects, meter).await {
            Reuse::Hit(answer) => {
                self.engine.reports.count_reused_answer(&answer.demand, meter);
                self.engine.prefetcher().observe(&answer.scans);
                Reuse::Hit(answer)
            }
            Reuse::Compute(publisher) if publisher.is_wanted() => {
                let max_bytes = self.engine.results().max_result_bytes().min(MAX_ANSWER_BYTES);
                Reuse::Compute(Some(AnswerCollector { publisher, batches: Vec::new(), sent: 0, bytes: 0, max_bytes }))
            }
            Reuse::Compute(_) => Reuse::Compute(None),
        }
    }
}

/// Collects a result for the cache, as long as the result is small enough.
///
/// Other statements may be waiting for the result. So the collecting statement does not wait for its own reader.
/// The statement runs ahead, and the collector buffers the batches that the reader has not taken yet.
///
/// Dropping the collector publishes nothing, and lets one of the waiting statements compute the result.
pub(super) struct AnswerCollector {
    publisher: Publisher,
    batches: Vec<RecordBatch>,
    /// Number of batches that were already sent to the reader.
    sent: usize,
    bytes: u64,
    max_bytes: u64,
}

impl AnswerCollector {
    /// Adds a copy of a batch. Returns false, and adds nothing, if the result could not be cached with this batch.
    pub(super) fn push(&mut self, batch: &RecordBatch) -> bool {
        let Some((copy, bytes)) = compacted(batch).filter(|(_, bytes)| self.bytes + bytes <= self.max_bytes) else {
            return false;
        };
        self.bytes += bytes;
        self.batches.push(copy);
        true
    }

    /// Returns the next batch that was not sent to the reader yet.
    pub(super) fn unsent(&self) -> Option<&RecordBatch> {
        self.batches.get(self.sent)
    }

    pub(super) fn mark_sent(&mut self) {
        self.sent += 1;
    }

    /// Publishes the complete result, unless it is stale. Returns the batches that were not sent to the reader yet.
    pub(super) fn finish(self, meter: &ScanMeter, scans: &[Arc<Occurrence>]) -> Vec<RecordBatch> {
        let unsent = self.batches[self.sent..].to_vec();
        // Do not cache a result that was computed from stale data during an outage of the object store.
        if !meter.snapshot().stale {
            let demand = meter.demand();
            let weight_bytes =
                self.bytes + demand.weight_bytes() + scans.iter().map(|scan| scan.weight_bytes() as u64).sum::<u64>();
            self.publisher.publish(CachedAnswer { batches: self.batches, demand, scans: scans.to_vec() }, weight_bytes);
        }
        unsent
    }

    /// Gives up caching a result that is too large. Returns the batches that were not sent to the reader yet.
    pub(super) fn give_up(mut self) -> Vec<RecordBatch> {
        self.publisher.bypass();
        self.batches.split_off(self.sent)
    }
}
