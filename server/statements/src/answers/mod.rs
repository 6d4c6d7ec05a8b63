//! Whole answers of statements, reused while their tables stay as they are.
//!
//! 1. The statement opens its tables for its caller, as fresh as their sources ask. So a hit obeys what a miss obeys.
//! 2. Its key is its text, parameters, time zone and time (`key.rs`), what it asks about its caller, what its names stand for, and the snapshots
//!    and objects that it reads. A granted view adds the same of its own query.
//! 3. On a miss it runs, and collects its batches while they are few (`collector.rs`). Statements with the same key wait for it.
//!
//! The answers are kept in the cache of `reuse/`. So are the values of subqueries that a key depends on (`subqueries.rs`).
//!
//! Tests: `server/tests/it/answers.rs`, `ci/tests/test_answers.py`, `ci/tests/test_format_rights.py`.

mod collector;
mod key;
mod subqueries;

use std::hash::Hash as _;
use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::DataFusionError;
use flightcache_base::telemetry::meter::{RequestDemand, ScanMeter};
use flightcache_datafusion::to_datafusion;
use flightcache_engine::reuse::{Kept, Publisher, Reuse};

pub(super) use self::collector::AnswerCollector;
pub(super) use self::key::StatementKey;
pub(super) use self::subqueries::SubquerySource;
use super::plan::{PhysicalPlan, PlannedStatement};
use super::session::Sql;
use super::state::Spilling;

/// The batches of an answer, and what its request asked for until it was complete.
pub(super) struct CachedAnswer {
    batches: Vec<RecordBatch>,
    demand: RequestDemand,
}

impl std::ops::Deref for CachedAnswer {
    type Target = [RecordBatch];

    fn deref(&self) -> &[RecordBatch] {
        &self.batches
    }
}

/// A cached answer, or the right to publish it.
pub(super) type AnswerLookup = Reuse<Kept<CachedAnswer>, Publisher>;

/// Everything that determines an answer.
pub(super) struct AnswerKey {
    bytes: Vec<u8>,
    /// Its tables and their objects. Evicting one of them removes the answer.
    urls: Vec<Arc<str>>,
}

impl PlannedStatement {
    /// The key of its answer, unless that is never reused. Also its operators, if the key needed them.
    ///
    /// Iceberg and Delta tables, and those with declared columns, are opened without their files. Only planning their scans finds those, and
    /// checks the caller's rights to them.
    pub(super) async fn answer_key(
        &self,
        sql: &Sql,
        spilling: Spilling,
        source: SubquerySource<'_>,
    ) -> Result<(Option<AnswerKey>, Option<PhysicalPlan>), DataFusionError> {
        let options = self.names.options().map_err(to_datafusion)?;
        let mut bytes = Vec::new();
        if self.partition.is_some()
            || !sql.engine.results().is_on()
            || self.analysed.identify(&self.names, self.now, &options, &mut key::KeyWriter(&mut bytes)).is_none()
        {
            return Ok((None, None));
        }
        self.names.cache().caller().plan_context().map_err(to_datafusion)?.hash(&mut key::KeyWriter(&mut bytes));
        let source = SubquerySource { run: source.run, statement_key: Some(&bytes) };
        let physical = if self.names.has_all_objects() { None } else { Some(self.physical(sql, spilling, source).await?) };
        Ok((self.with_tables(bytes), physical))
    }

    /// Completes a key by what has been looked up of the statement's tables. `None` if an object has no version.
    fn with_tables(&self, mut bytes: Vec<u8>) -> Option<AnswerKey> {
        let urls = self.names.identify(&mut key::KeyWriter(&mut bytes))?;
        Some(AnswerKey { bytes, urls })
    }
}

impl Sql {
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
