//! From an analysed statement to operators that are ready to run.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::common::{DataFusionError, Result};
use datafusion::logical_expr::{ExplainFormat, LogicalPlan};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::execution_plan::EmissionType;
use datafusion::physical_plan::explain::ExplainExec;
use flightcache_datafusion::{object_runs, spread, to_datafusion};
use flightcache_operators::sort_once;
use flightcache_pipeline::{optimize, optimize_joins};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::super::answers::SubquerySource;
use super::super::joins::end_joins_with;
use super::super::session::Sql;
use super::super::stages::{ReadyPlan, with_our_algorithms};
use super::super::state::{Spilling, StatementState};
use super::super::{granted, size, subqueries};
use super::PlannedStatement;
use super::early_subqueries::{EarlySubqueries, has_subquery};

/// Subqueries that are nested deeper than this run with the rest of their statement.
const MAX_SUBQUERY_ROUNDS: usize = 4;

/// A statement's operators. Planning them has described the objects of all its scans, and read rows only for early subqueries.
pub(crate) struct PhysicalPlan {
    pub(crate) plan: Arc<dyn ExecutionPlan>,
    state: StatementState,
    spilling: Spilling,
    /// Of `EXPLAIN`: the optimised plan that it explains.
    explained: Option<Arc<LogicalPlan>>,
    /// Its rows go to the statement's reader.
    is_streamed: bool,
}

impl PlannedStatement {
    /// Plans its operators. `source` supplies the values of the subqueries that run first.
    pub(crate) async fn physical(&self, sql: &Sql, spilling: Spilling, mut source: SubquerySource<'_>) -> Result<PhysicalPlan> {
        let mut plan = self.analysed.plan(&self.names)?;
        let nodes = if sql.stages.is_some() { sql.engine.slot_map().nodes().len().max(1) } else { 1 };
        let mut state = self.names.state(spilling, self.now, nodes).map_err(to_datafusion)?;
        let has_granted_views = !self.names.granted().is_empty();
        match &mut plan {
            _ if !has_granted_views => {}
            // Operators would show the views' tables and statistics.
            LogicalPlan::Explain(explain) => {
                state.config_mut().options_mut().explain.logical_plan_only = true;
                if explain.explain_format == ExplainFormat::Tree {
                    explain.explain_format = ExplainFormat::Indent;
                }
            }
            _ => {
                plan = granted::inline(plan)?;
                size::check(&plan)?;
            }
        }
        if matches!(plan, LogicalPlan::Explain(_)) || !has_subquery(&plan)? {
            return Box::pin(self.operators(plan, false, state, sql, spilling)).await;
        }
        let optimise = |plan| state.optimizer().optimize(plan, &*state, |_, _| {});
        plan = optimise(plan)?;
        for round in 0..MAX_SUBQUERY_ROUNDS {
            let Some(subqueries) = EarlySubqueries::of(&plan)? else { break };
            let query = Box::pin(self.operators(subqueries.query()?, true, state.clone(), sql, spilling)).await?;
            let row = Box::pin(source.row(self, PhysicalPlan { is_streamed: false, ..query }, round, sql)).await?;
            // The optimizer fails on a constant that cannot be cast, even if no row needs it. The subqueries then stay, and run
            // again.
            let Ok(replaced) = subqueries.replace(plan.clone(), &row, &state).and_then(optimise) else { break };
            plan = replaced;
        }
        Box::pin(self.operators(plan, true, state, sql, spilling)).await
    }

    /// Plans the statement or its early subqueries. `is_optimised` says that `DataFusion`'s logical rules have been applied.
    async fn operators(
        &self,
        plan: LogicalPlan,
        is_optimised: bool,
        mut state: StatementState,
        sql: &Sql,
        spilling: Spilling,
    ) -> Result<PhysicalPlan> {
        // The results of scalar subqueries could not be sent to other nodes: where they can be joined instead, they are.
        let mut joined = None;
        if sql.stages.is_some() && has_subquery(&plan)? && subqueries::can_be_joined(&plan)? {
            state.config_mut().options_mut().optimizer.enable_physical_uncorrelated_scalar_subquery = false;
            // That fails for one whose column has the name of another, and may leave others as they are.
            joined = match optimize(plan.clone(), &state).await {
                Err(error) if matches!(error.find_root(), DataFusionError::SchemaError(..)) => None,
                Ok(LogicalPlan::Explain(explain)) if !explain.logical_optimization_succeeded => None,
                optimised => Some(optimised?),
            };
            state.config_mut().options_mut().optimizer.enable_physical_uncorrelated_scalar_subquery = true;
        }
        let optimised = match joined {
            Some(optimised) => optimised,
            None if is_optimised => optimize_joins(plan, &state, |_, _| {}).await?,
            None => optimize(plan, &state).await?,
        };
        let optimised = self.names.narrow_column_scans(optimised)?;
        let plan = state.query_planner().create_physical_plan(&optimised, &*state).await?;
        // Some tables are described only now, for their scans.
        self.analysed.warn_of_mixed_types(&self.names);
        let explained = match optimised {
            LogicalPlan::Explain(explain) if explain.logical_optimization_succeeded && self.names.granted().is_empty() => {
                Some(explain.plan)
            }
            _ => None,
        };
        Ok(PhysicalPlan { plan, state, spilling, explained, is_streamed: true })
    }

    /// What is executed, and where: not on the nodes that are lost.
    pub(crate) async fn ready(
        &self,
        physical: PhysicalPlan,
        sql: &Sql,
        lost: &HashSet<String>,
        ended: &CancellationToken,
        began_at: Instant,
    ) -> Result<ReadyPlan> {
        let PhysicalPlan { plan, state, spilling, explained, is_streamed } = physical;
        let plan = match &self.partition {
            Some(partition) => partition.narrow(self, plan).map_err(to_datafusion)?,
            None => end_joins_with(ended, plan)?,
        };
        // A statement whose rows all come at its end can still start over when it meets an overwrite.
        if is_streamed && plan.properties().emission_type != EmissionType::Final {
            for (scan, may_skip) in spread::requests(&*plan) {
                self.names.cache_of(&scan.url).confirm(scan, may_skip, began_at).await.map_err(to_datafusion)?;
            }
        }
        let ready =
            match (sql.stages.as_ref().filter(|_| self.partition.is_none()), explained, plan.downcast_ref::<ExplainExec>()) {
                (None, ..) => ReadyPlan::here(plan, &state),
                (Some(stages), Some(explained), Some(told)) => {
                    let explained = state.query_planner().create_physical_plan(&explained, &*state).await?;
                    ReadyPlan::here(stages.explain(told, explained, &state).await?, &state)
                }
                (Some(stages), ..) => stages.ready(plan, &state, lost, &self.meter).await?,
            };
        let is_here = ready.nodes.is_empty();
        let mut plan = if is_here { object_runs::pack(ready.plan)? } else { ready.plan };
        // A statement that has run out of memory leaves all of it to the algorithms that spill.
        if spilling == Spilling::AsEstimated {
            plan = with_our_algorithms(if is_here { sort_once(plan)? } else { plan })?;
        }
        Ok(ReadyPlan { plan, ..ready })
    }
}
