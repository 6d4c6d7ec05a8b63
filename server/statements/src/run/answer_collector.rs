//! Collects an answer while it is small.
//!
//! Other statements may wait for it. So the statement that collects does not wait for its own reader: it runs ahead, and what its reader has
//! not taken yet waits here.

use arrow::array::RecordBatch;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::reuse::{Publisher, compacted};

use super::answers::CachedAnswer;

/// Larger answers are not kept, whatever the capacity.
const MAX_ANSWER_BYTES: u64 = 1 << 20;

/// Dropping it publishes nothing, and lets one of the waiting statements compute the answer.
pub(crate) struct AnswerCollector {
    publisher: Publisher,
    batches: Vec<RecordBatch>,
    /// So many of the first batches went to the reader.
    sent: usize,
    bytes: u64,
    max_bytes: u64,
}

impl AnswerCollector {
    /// `None` if nobody wants the answer kept. `max_bytes` is the cache's own bound.
    pub(crate) fn new(publisher: Publisher, max_bytes: u64) -> Option<Self> {
        let max_bytes = max_bytes.min(MAX_ANSWER_BYTES);
        publisher.is_wanted().then_some(Self { publisher, batches: Vec::new(), sent: 0, bytes: 0, max_bytes })
    }

    /// Adds a copy of a batch. Returns false, and adds nothing, if the answer cannot be kept with it.
    pub(crate) fn push(&mut self, batch: &RecordBatch) -> bool {
        let Some((copy, bytes)) = compacted(batch).filter(|(_, bytes)| self.bytes + bytes <= self.max_bytes) else {
            return false;
        };
        self.bytes += bytes;
        self.batches.push(copy);
        true
    }

    /// The next batch that the reader has not got.
    pub(crate) fn unsent(&self) -> Option<&RecordBatch> {
        self.batches.get(self.sent)
    }

    pub(crate) fn mark_sent(&mut self) {
        self.sent += 1;
    }

    /// The answer is complete, and is published unless it is stale. Returns the batches that the reader has not got.
    pub(crate) fn finish(self, meter: &ScanMeter) -> Vec<RecordBatch> {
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
    pub(crate) fn give_up(mut self) -> Vec<RecordBatch> {
        self.publisher.bypass();
        self.batches.split_off(self.sent)
    }
}
