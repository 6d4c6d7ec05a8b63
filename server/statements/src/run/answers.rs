//! Whole answers of statements, reused while their tables stay as they are.
//!
//! 1. The statement opens its tables for its caller, as fresh as their sources ask. So a hit obeys what a miss obeys.
//! 2. Its key is its text, parameters, time zone and time (`plan/key.rs`), what it asks about its caller, what its names stand for, and the snapshots
//!    and objects that it reads. A granted view adds the same of its own query.
//! 3. On a miss it runs, and collects its batches while they are few (`answer_collector.rs`). Statements with the same key wait for it.
//!
//! The answers are kept in the cache of `reuse/`. So are the values of subqueries that a key depends on (`subqueries.rs`).
//!
//! Tests: `server/tests/it/answers.rs`, `ci/tests/test_answers.py`, `ci/tests/test_format_rights.py`.

use std::sync::Arc;

use arrow::array::RecordBatch;
use flightcache_base::telemetry::meter::{RequestDemand, ScanMeter};
use flightcache_engine::reuse::{Kept, Publisher, Reuse};

use super::Runner;
use crate::plan::AnswerKey;

/// The batches of an answer, and what its request asked for until it was complete.
pub(super) struct CachedAnswer {
    pub(crate) batches: Vec<RecordBatch>,
    pub(crate) demand: RequestDemand,
}

impl std::ops::Deref for CachedAnswer {
    type Target = [RecordBatch];

    fn deref(&self) -> &[RecordBatch] {
        &self.batches
    }
}

/// A cached answer, or the right to publish it.
pub(super) type AnswerLookup = Reuse<Kept<CachedAnswer>, Publisher>;

impl Runner {
    /// Waits if another statement is computing the same answer.
    pub(super) async fn look_up(&self, key: Option<AnswerKey>, meter: &Arc<ScanMeter>) -> AnswerLookup {
        let Some(AnswerKey { bytes, urls }) = key else { return Reuse::Compute(Publisher::unwanted()) };
        let found: AnswerLookup = self.engine.results().answer(&bytes, urls, meter).await;
        if let Reuse::Hit(answer) = &found {
            self.engine.count_reused_answer(&answer.demand, meter);
        }
        found
    }
}
