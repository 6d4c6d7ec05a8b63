//! Computes an aggregate or a window once if a statement has it several times.
//!
//! `DataFusion` copies a common table expression to each place that names it. Copies that still have the same rows after
//! optimisation are fused into one plan (`fuse.rs`), whose rows they share. Nothing is kept beyond the statement.

mod fuse;

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Column, Result};
use datafusion::logical_expr::{Expr, Filter, LogicalPlan, Projection};
use flightcache_corrections::mark_repeated;
use flightcache_dialect::walk::has_subexpression;

use self::fuse::fuse;
use super::estimate::estimate;

/// Minimum number of rows that a subplan must process to be shared. Smaller subplans are recomputed, because filters cannot be
/// pushed into a shared subplan.
const MIN_WORK_ROWS: f64 = 50_000.0;
/// If one side of a join is smaller by more than this factor, its key filter is expected to skip most of the other side's work.
const NARROWING_FACTOR: f64 = 8.0;
/// Maximum number of distinct subplans that are compared with each other.
const MAX_CANDIDATES: usize = 64;

/// The plans that a statement has more than once, each with the columns of all its copies.
#[derive(Default)]
pub(super) struct RepeatedPlans(Vec<LogicalPlan>);

impl RepeatedPlans {
    pub(super) fn of(plan: &LogicalPlan) -> Result<Self> {
        // Each subplan comes with its number of candidates, which all its copies share, and with its number of copies.
        let mut seen: Vec<(LogicalPlan, usize, usize)> = Vec::new();
        let visit = |node: &LogicalPlan| {
            // The operators of a recursive query run again in each iteration, so their results cannot be shared.
            if matches!(node, LogicalPlan::RecursiveQuery(_)) || seen.len() > MAX_CANDIDATES {
                return Ok(TreeNodeRecursion::Stop);
            }
            if is_candidate(node) {
                let size = count_candidates(node);
                for (other, _, copies) in seen.iter_mut().filter(|(_, other_size, _)| *other_size == size) {
                    if let Some(fused) = fuse(other, node).filter(|fused| !is_volatile(&fused.plan)) {
                        *other = fused.plan;
                        *copies += 1;
                        // Skip the inputs of a repeated subplan, because they were counted at its first occurrence.
                        return Ok(TreeNodeRecursion::Jump);
                    }
                }
                seen.push((node.clone(), size, 1));
            }
            Ok(TreeNodeRecursion::Continue)
        };
        if plan.apply_with_subqueries(visit)? == TreeNodeRecursion::Stop {
            return Ok(Self::default());
        }
        let repeated = seen.into_iter().filter(|(shared, _, copies)| *copies > 1 && is_worth_sharing(shared, plan));
        Ok(Self(repeated.map(|(shared, ..)| shared).collect()))
    }

    /// Replaces each copy of a repeated subplan by a projection of the shared plan.
    pub(super) fn mark(&self, plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
        if self.0.is_empty() {
            return Ok(Transformed::no(plan));
        }
        let mark_inputs = |plan: LogicalPlan| {
            plan.map_subqueries(|plan| self.mark(plan))?.transform_data(|plan| plan.map_children(|plan| self.mark(plan)))
        };
        let copy = self.0.iter().enumerate().find_map(|(number, shared)| Some((number, columns_in(shared, &plan)?)));
        let Some((number, columns)) = copy else { return mark_inputs(plan) };
        let shared = mark_repeated(format!("number={number}"), mark_inputs(self.0[number].clone())?.data);
        let projection = Projection::try_new_with_schema(columns, shared.into(), Arc::clone(plan.schema()))?;
        Ok(Transformed::yes(LogicalPlan::Projection(projection)))
    }
}

/// Returns whether an optimised plan has a subplan that is computed once for several copies.
pub fn shares_rows(plan: &LogicalPlan) -> bool {
    RepeatedPlans::of(plan).is_ok_and(|repeated| !repeated.0.is_empty())
}

fn is_candidate(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::Aggregate(_) | LogicalPlan::Window(_))
}

fn count_candidates(plan: &LogicalPlan) -> usize {
    let mut count = 0;
    let _ = plan.apply(|node| {
        count += usize::from(is_candidate(node));
        Ok(TreeNodeRecursion::Continue)
    });
    count
}

/// Returns expressions that select the columns of `copy` from `shared`, if `shared` has the same rows and all those columns.
fn columns_in(shared: &LogicalPlan, copy: &LogicalPlan) -> Option<Vec<Expr>> {
    let fused =
        is_candidate(copy).then(|| fuse(shared, copy))?.filter(|fused| fused.plan.schema().iter().eq(shared.schema().iter()))?;
    let column = |column: Column| Some(fused.names.apply(&column.clone().into())?.alias_qualified(column.relation, column.name));
    copy.schema().columns().into_iter().map(column).collect()
}

fn is_volatile(plan: &LogicalPlan) -> bool {
    has_subexpression(plan, Expr::is_volatile_node)
}

/// Returns whether `shared` does enough work to be worth sharing. A large result does not prevent sharing, because group counts
/// are often greatly overestimated. If the rows do not fit in memory, each copy runs separately.
fn is_worth_sharing(shared: &LogicalPlan, statement: &LogicalPlan) -> bool {
    let output = estimate(shared);
    output.is_known && output.work.max(output.rows) >= MIN_WORK_ROWS && is_computed_in_full(shared, statement)
}

/// Returns whether `plan` will probably compute all rows of at least one copy of the subplan `shared`. A copy does not count if
/// a selective join or a filter on a window rank lets it skip most of its work.
fn is_computed_in_full(shared: &LogicalPlan, plan: &LogicalPlan) -> bool {
    let is_in = |plan: &LogicalPlan| is_computed_in_full(shared, plan);
    let in_inputs = match plan {
        _ if columns_in(shared, plan).is_some() => true,
        LogicalPlan::Filter(filter) => is_in(ranked_rows(filter).unwrap_or(&filter.input)),
        LogicalPlan::Join(join) if !join.on.is_empty() => [(&join.left, &join.right), (&join.right, &join.left)]
            .into_iter()
            .any(|(side, other)| is_in(side) && estimate(side).rows <= NARROWING_FACTOR * estimate(other).rows),
        _ => plan.inputs().into_iter().any(is_in),
    };
    let until_found =
        |subquery: &LogicalPlan| Ok(if is_in(subquery) { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue });
    in_inputs || plan.apply_subqueries(until_found).is_ok_and(|end| end == TreeNodeRecursion::Stop)
}

/// Returns the input of the ranking window below `filter`, if the filter uses a rank. `TopRowsExec` may then drop most rows
/// before they reach the window.
fn ranked_rows(filter: &Filter) -> Option<&LogicalPlan> {
    let input = if let LogicalPlan::Projection(projection) = &*filter.input { &projection.input } else { &filter.input };
    let LogicalPlan::Window(window) = &**input else { return None };
    let is_rank = |call: &Expr| matches!(call.clone().unalias(), Expr::WindowFunction(call) if matches!(call.fun.name(), "row_number" | "rank" | "dense_rank"));
    let reads_rank = filter.predicate.column_refs().iter().any(|column| !window.input.schema().has_column(column));
    (reads_rank && window.window_expr.iter().all(is_rank)).then_some(&window.input)
}
