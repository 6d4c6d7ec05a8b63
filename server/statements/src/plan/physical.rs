//! Builds the physical plan of an analysed statement.

use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::logical_expr::{ExplainFormat, LogicalPlan};
use datafusion::physical_plan::ExecutionPlan;
use flightcache_datafusion::to_datafusion;
use flightcache_dialect::walk::{for_each_node, has_node};
use flightcache_pipeline::{optimize, optimize_joins, shares_rows};
use futures::future::BoxFuture;

use super::early_subqueries::EarlySubqueries;
use super::generic::RunReport;
use super::sessions::{Spilling, StatementState};
use super::{PlannedStatement, files, granted, size};

/// Maximum nesting depth of the scalar subqueries that are evaluated during planning, one level per round. Any remaining
/// subqueries run with the rest of their statement.
const MAX_SUBQUERY_ROUNDS: usize = 4;
/// Maximum number of values in a batch. Operators allocate room for a whole batch in each column, however few rows they get.
const MAX_BATCH_VALUES: usize = 2 << 20;

/// A statement's physical plan. The file metadata for all its scans is loaded, but no rows have been read, except by scalar
/// subqueries that were evaluated during planning.
pub(crate) struct PhysicalPlan {
    pub(crate) plan: Arc<dyn ExecutionPlan>,
    pub(crate) state: StatementState,
    /// The optimised plan, or the one that an `EXPLAIN` explains. It is planned again if the statement runs in stages. This is
    /// `None` if the statement stays on this node in any case.
    pub(crate) logical: Option<Arc<LogicalPlan>>,
    /// Whether the rows go to the statement's reader. This is false for scalar subqueries that run during planning.
    pub(crate) is_streamed: bool,
    /// Whether the plan was copied from the cache of physical plans. That cache is used only for statements that are expected to
    /// process few rows.
    pub(crate) is_generic: bool,
    pub(crate) report: Option<RunReport>,
}

/// How a statement's physical plan is obtained.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operators {
    /// Reuse the cached physical plan of a statement that differs only in filter constants, if it suits this execution.
    MayBeGeneric,
    /// Always plan for the statement's actual constants. This is required if several nodes each run a partition of the
    /// statement, because all of them must choose the same files.
    Custom,
}

/// Supplies the values of the subqueries that run before their statement's operators are planned.
pub(crate) trait SubqueryValues: Send {
    /// Returns the single row of `query`, which holds the values of scalar subqueries that are evaluated during planning.
    fn row<'a>(
        &'a mut self,
        planned: &'a PlannedStatement,
        query: PhysicalPlan,
        round: usize,
    ) -> BoxFuture<'a, Result<RecordBatch>>;
}

impl PlannedStatement {
    /// Plans the statement's operators. `source` supplies the values of the scalar subqueries that run during planning.
    pub(crate) async fn physical(
        &self,
        spilling: Spilling,
        operators: Operators,
        source: &mut dyn SubqueryValues,
    ) -> Result<PhysicalPlan> {
        let mut plan = self.analysed.bind(&self.scope)?;
        let planner = &self.scope.planner;
        let nodes = if planner.is_cluster { planner.engine.slot_map().nodes().len().max(1) } else { 1 };
        let mut state = self.scope.state(spilling, self.now, nodes).map_err(to_datafusion)?;
        let has_granted_views = !self.scope.granted().is_empty();
        match &mut plan {
            _ if !has_granted_views => {}
            // Show only the logical plan. The physical plan would reveal the tables and statistics behind views that the caller
            // may read only through a `GRANT`.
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
        plan = Box::pin(files::fold_undescribed(plan, &self.scope)).await?;
        if matches!(plan, LogicalPlan::Explain(_)) || !has_subquery(&plan) {
            let may_be_generic = operators == Operators::MayBeGeneric
                && spilling == Spilling::AsEstimated
                && self.partition.is_none()
                && self.analysed.is_shared()
                && self.scope.shares_granted();
            let (generic, report) =
                if may_be_generic { Box::pin(self.generic_operators(&plan, &state)).await? } else { (None, None) };
            let physical = match generic {
                Some(plan) => PhysicalPlan { plan, state, logical: None, is_streamed: true, is_generic: true, report: None },
                None => Box::pin(self.operators(plan, false, state)).await?,
            };
            return Ok(PhysicalPlan { report: report.and_then(|report| report.of(&physical.plan)), ..physical });
        }
        let optimise = |plan| state.optimizer().optimize(plan, &*state, |_, _| {});
        plan = optimise(plan)?;
        let wants_all = nodes > 1 && !shares_rows(&plan);
        for round in 0..MAX_SUBQUERY_ROUNDS {
            let Some(subqueries) = EarlySubqueries::of(&plan, wants_all) else { break };
            let query = Box::pin(self.operators(subqueries.query()?, true, state.clone())).await?;
            let row = source.row(self, PhysicalPlan { is_streamed: false, ..query }, round).await?;
            // Inlining the subqueries' values can make the optimizer fail on an invalid cast that no row would reach at run
            // time. In that case, keep the subqueries in the plan, where they run a second time.
            let Ok(replaced) = subqueries.replace(plan.clone(), &row, &state).and_then(optimise) else { break };
            plan = replaced;
        }
        Box::pin(self.operators(plan, true, state)).await
    }

    /// Builds the physical plan for the statement, or for the subqueries that are evaluated during its planning. `is_optimised`
    /// says whether `DataFusion`'s logical optimizer has already run.
    async fn operators(&self, plan: LogicalPlan, is_optimised: bool, mut state: StatementState) -> Result<PhysicalPlan> {
        let optimised =
            if is_optimised { optimize_joins(plan, &state, |_, _| {}).await? } else { optimize(plan, &state).await? };
        let optimised = self.scope.catalog.narrow_column_scans(optimised)?;
        let mut width = 1;
        for_each_node(&optimised, |node| width = width.max(node.schema().fields().len()));
        if width * state.config().batch_size() > MAX_BATCH_VALUES {
            state
                .config_mut()
                .options_mut()
                .set("datafusion.execution.batch_size", &MAX_BATCH_VALUES.div_ceil(width).to_string())?;
        }
        let plan = state.query_planner().create_physical_plan(&optimised, &*state).await?;
        let logical = match optimised {
            LogicalPlan::Explain(explain) if explain.logical_optimization_succeeded && self.scope.granted().is_empty() => {
                Some(explain.plan)
            }
            LogicalPlan::Explain(_) => None,
            optimised => Some(Arc::new(optimised)),
        };
        Ok(PhysicalPlan { plan, state, logical, is_streamed: true, is_generic: false, report: None })
    }
}

fn has_subquery(plan: &LogicalPlan) -> bool {
    has_node(plan, |node| matches!(node, LogicalPlan::Subquery(_)))
}
