//! Evaluates and caches the scalar subqueries that run during a statement's planning.
//!
//! For some tables, the files are known only after physical planning. The result cache key includes those files, and physical
//! planning needs the subqueries' values. The values are therefore cached separately, so that a cache hit for the statement runs
//! no subquery. Their key combines the statement's key with the table lookups made so far.

use arrow::array::RecordBatch;
use datafusion::common::{Result, exec_err};
use flightcache_datafusion::error::labelled;
use flightcache_datafusion::to_datafusion;
use flightcache_engine::reuse::Reuse;
use flightcache_guard::{exempt, exempt_future};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::Runner;
use super::execution::Execution;
use crate::plan::{AnswerKey, Operators, PhysicalPlan, PlannedStatement, Spilling, SubqueryValues};

/// Supplies the values of scalar subqueries that run during planning, from the result cache or by running the subqueries.
pub(super) struct SubquerySource<'a, 'run> {
    runner: &'a Runner,
    /// The execution that computes the values. `None` while the statement is not admitted.
    execution: Option<&'a mut Execution<'run>>,
    /// The part of the result cache key that comes from the statement itself, or `None` if the subqueries' values are not
    /// cached.
    statement_key: Option<Vec<u8>>,
}

impl<'a, 'run> SubquerySource<'a, 'run> {
    pub(super) fn cached(runner: &'a Runner) -> Self {
        Self { runner, execution: None, statement_key: None }
    }

    pub(super) fn computed(execution: &'a mut Execution<'run>) -> Self {
        Self { runner: execution.runner, execution: Some(execution), statement_key: None }
    }

    /// Returns the statement's result cache key, unless the result cannot be cached. Also returns the physical plan, if it had
    /// to be built to compute the key.
    ///
    /// Iceberg and Delta tables, and tables with declared columns, are opened without their files.
    /// Only planning their scans finds the files, and checks the caller's rights to these files.
    pub(super) async fn answer_key(
        mut self,
        planned: &PlannedStatement,
        spilling: Spilling,
    ) -> Result<(Option<AnswerKey>, Option<PhysicalPlan>)> {
        if planned.partition.is_none() && self.runner.engine.results().is_on() {
            self.statement_key = planned.own_key().map_err(to_datafusion)?;
        }
        let needs_operators =
            self.statement_key.is_some() && !planned.scope.all_tables().iter().all(|tables| tables.has_all_objects());
        let physical =
            if needs_operators { Some(planned.physical(spilling, Operators::MayBeGeneric, &mut self).await?) } else { None };
        Ok((self.statement_key.and_then(|own| planned.key_with_tables(("answer", own))), physical))
    }

    async fn only_row(&mut self, planned: &PlannedStatement, query: PhysicalPlan, round: usize) -> Result<RecordBatch> {
        let key = self.statement_key.as_ref().and_then(|own| planned.key_with_tables(("subqueries", round, own)));
        let lookup = self.runner.look_up(key, planned.scope.tables.cache.meter());
        let found = if self.execution.is_some() { Some(exempt_future(lookup).await) } else { exempt(|| lookup.now_or_never()) };
        match (found, &mut self.execution) {
            (Some(Reuse::Hit(rows)), _) if rows.batches.len() == 1 => Ok(rows.batches[0].clone()),
            (Some(Reuse::Compute(collector)), Some(execution)) => {
                execution.only_row(planned, query, collector).await.map_err(labelled)
            }
            _ => exec_err!("the statement's subqueries have not run"),
        }
    }
}

impl SubqueryValues for SubquerySource<'_, '_> {
    fn row<'a>(
        &'a mut self,
        planned: &'a PlannedStatement,
        query: PhysicalPlan,
        round: usize,
    ) -> BoxFuture<'a, Result<RecordBatch>> {
        self.only_row(planned, query, round).boxed()
    }
}
