//! The values of a statement's early subqueries.
//!
//! If tables are opened without their objects, the key of an answer needs the statement's operators, and those need these values.
//! So the values are then cached as an answer of their own, and a cached statement runs no subquery. Their key is the
//! statement's, with what has been looked up so far.

use std::collections::HashSet;
use std::hash::Hash as _;

use arrow::array::RecordBatch;
use datafusion::common::{Result, exec_err};
use flightcache_datafusion::error::labelled;
use flightcache_engine::reuse::Reuse;
use flightcache_guard::{exempt, exempt_future};
use futures::FutureExt as _;

use super::super::execution::StatementRun;
use super::super::plan::{PhysicalPlan, PlannedStatement};
use super::super::session::Sql;
use super::AnswerCollector;
use super::key::KeyWriter;

/// Where the values come from. By default there are none.
#[derive(Default)]
pub(crate) struct SubquerySource<'a> {
    /// Computes them, without the nodes that are lost. `None` while the statement has no turn to run.
    pub(super) run: Option<(&'a mut StatementRun, &'a HashSet<String>)>,
    /// The statement's own part of its key, if they are cached.
    pub(super) statement_key: Option<&'a [u8]>,
}

impl<'a> SubquerySource<'a> {
    pub(crate) fn of_run(run: &'a mut StatementRun, lost: &'a HashSet<String>) -> Self {
        Self { run: Some((run, lost)), statement_key: None }
    }

    /// The only row of `query`, which has a statement's subqueries of one round.
    pub(crate) async fn row(
        &mut self,
        planned: &PlannedStatement,
        query: PhysicalPlan,
        round: usize,
        sql: &Sql,
    ) -> Result<RecordBatch> {
        let key = self.statement_key.and_then(|statement| {
            let mut bytes = Vec::new();
            ("subqueries", round, statement).hash(&mut KeyWriter(&mut bytes));
            planned.with_tables(bytes)
        });
        let lookup = sql.look_up(key, planned.names.cache().meter());
        let found = if self.run.is_some() { Some(exempt_future(lookup).await) } else { exempt(|| lookup.now_or_never()) };
        match (found, &mut self.run) {
            (Some(Reuse::Hit(rows)), _) if rows.len() == 1 => Ok(rows[0].clone()),
            (Some(Reuse::Compute(publisher)), Some((run, lost))) => {
                let collector = AnswerCollector::new(publisher, sql.engine.results().max_result_bytes());
                run.only_row(planned, query, collector, sql, lost).await.map_err(labelled)
            }
            _ => exec_err!("the statement's subqueries have not run"),
        }
    }
}
