//! Whole answers of statements, reused while their tables stay as they are.
//!
//! 1. The statement opens its tables for its caller, as fresh as their sources ask. So a hit obeys what a miss obeys.
//! 2. Its key is its text, parameters, time zone and time (`plan/key.rs`), what it asks about its caller, what its names stand for, and the snapshots
//!    and objects that it reads. A granted view adds the same of its own query.
//! 3. On a miss it runs, and collects its batches while they are few. Statements with the same key wait for it.
//!
//! The answers are kept in the cache of `reuse/`. So are the values of subqueries that a key depends on (`subqueries.rs`).
//!
//! Tests: `server/tests/it/answers.rs`, `ci/tests/test_answers.py`, `ci/tests/test_format_rights.py`.

use std::sync::Arc;

use arrow::array::RecordBatch;
use flightcache_base::telemetry::meter::{RequestDemand, ScanMeter};
use flightcache_engine::reuse::{Kept, Publisher, Reuse, compacted};

use super::Runner;
use crate::plan::AnswerKey;

/// Larger answers are not kept, whatever the capacity.
const MAX_ANSWER_BYTES: u64 = 1 << 20;

/// The batches of an answer, and what its request asked for until it was complete.
pub(super) struct CachedAnswer {
    pub(super) batches: Vec<RecordBatch>,
    demand: RequestDemand,
}

/// A cached answer, or else a collector if the answer is to be kept.
type AnswerLookup = Reuse<Kept<CachedAnswer>, Option<AnswerCollector>>;

impl Runner {
    /// Waits if another statement is computing the same answer.
    pub(super) async fn look_up(&self, key: Option<AnswerKey>, meter: &Arc<ScanMeter>) -> AnswerLookup {
        let Some(AnswerKey { bytes, urls, objects }) = key else { return Reuse::Compute(None) };
        match self.engine.results().answer_of_lists::<CachedAnswer>(&bytes, urls, objects, meter).await {
            Reuse::Hit(answer) => {
                self.engine.count_reused_answer(&answer.demand, meter);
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

/// Collects an answer while it is small.
///
/// Other statements may wait for it. So the statement that collects does not wait for its own reader: it runs ahead, and what its
/// reader has not taken yet waits here.
///
/// Dropping it publishes nothing, and lets one of the waiting statements compute the answer.
pub(super) struct AnswerCollector {
    publisher: Publisher,
    batches: Vec<RecordBatch>,
    /// So many of the first batches went to the reader.
    sent: usize,
    bytes: u64,
    max_bytes: u64,
}

impl AnswerCollector {
    /// Adds a copy of a batch. Returns false, and adds nothing, if the answer cannot be kept with it.
    pub(super) fn push(&mut self, batch: &RecordBatch) -> bool {
        let Some((copy, bytes)) = compacted(batch).filter(|(_, bytes)| self.bytes + bytes <= self.max_bytes) else {
            return false;
        };
        self.bytes += bytes;
        self.batches.push(copy);
        true
    }

    /// The next batch that the reader has not got.
    pub(super) fn unsent(&self) -> Option<&RecordBatch> {
        self.batches.get(self.sent)
    }

    pub(super) fn mark_sent(&mut self) {
        self.sent += 1;
    }

    /// The answer is complete, and is published unless it is stale. Returns the batches that the reader has not got.
    pub(super) fn finish(self, meter: &ScanMeter) -> Vec<RecordBatch> {
        let unsent = self.batches[self.sent..].to_vec();
        // What was served during an outage was not confirmed by the store.
        if !meter.snapshot().stale {
            let demand = meter.demand();
            let weight_bytes = self.bytes + demand.weight_bytes();
            self.publisher.publish(CachedAnswer { batches: self.batches, demand }, weight_bytes);
        }
        unsent
    }

    /// The answer is too large. Returns the batches that the reader has not got.
    pub(super) fn give_up(mut self) -> Vec<RecordBatch> {
        self.publisher.bypass();
        self.batches.split_off(self.sent)
    }
}
