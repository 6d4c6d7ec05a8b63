//! Computes an aggregate once if a statement has it several times.
//!
//! `DataFusion` copies a common table expression to each place that names it. Copies that are still equal after optimisation share their rows
//! here, if they make a small result of much work. Nothing is kept beyond the statement.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::logical_expr::{LogicalPlan, TableSource};
use flightcache_corrections::mark_repeated;

use super::estimate::estimate;

/// Less work is done again: shared rows take no filters from above.
const MIN_WORK_ROWS: f64 = 50_000.0;
/// Shared rows are held until the statement ends, and do not spill.
const MAX_SHARED_BYTES: f64 = (64 << 20) as f64;
/// Bounds the comparisons.
const MAX_CANDIDATES: usize = 256;

/// The plans that a statement has more than once.
#[derive(Default)]
pub(super) struct RepeatedPlans(Vec<LogicalPlan>);

impl RepeatedPlans {
    pub(super) fn of(plan: &LogicalPlan) -> Result<Self> {
        let mut seen: Vec<(LogicalPlan, usize)> = Vec::new();
        let visit = |node: &LogicalPlan| {
            Ok(match node {
                // Its operators run again in each iteration.
                LogicalPlan::RecursiveQuery(_) => TreeNodeRecursion::Stop,
                LogicalPlan::Aggregate(_) | LogicalPlan::Window(_) => {
                    if let Some((_, copies)) = seen.iter_mut().find(|(other, _)| is_same(node, other)) {
                        *copies += 1;
                        // What is inside was counted with the first copy.
                        return Ok(TreeNodeRecursion::Jump);
                    }
                    seen.push((node.clone(), 1));
                    if seen.len() > MAX_CANDIDATES { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue }
                }
                _ => TreeNodeRecursion::Continue,
            })
        };
        if plan.apply_with_subqueries(visit)? == TreeNodeRecursion::Stop {
            return Ok(Self::default());
        }
        let repeated = seen.into_iter().filter(|(plan, copies)| *copies > 1 && is_worth_sharing(plan));
        Ok(Self(repeated.map(|(plan, _)| plan).collect()))
    }

    /// Marks each copy.
    pub(super) fn mark(&self, plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
        if self.0.is_empty() {
            return Ok(Transformed::no(plan));
        }
        let number = self.0.iter().position(|other| is_same(&plan, other));
        let marked =
            plan.map_subqueries(|plan| self.mark(plan))?.transform_data(|plan| plan.map_children(|plan| self.mark(plan)))?;
        let Some(number) = number else { return Ok(marked) };
        Ok(Transformed::yes(mark_repeated(format!("number={number}"), marked.data)))
    }
}

/// The equality of plans takes tables by their names, which table functions share.
fn is_same(a: &LogicalPlan, b: &LogicalPlan) -> bool {
    a == b && sources(a).iter().zip(&sources(b)).all(|(a, b)| Arc::ptr_eq(a, b))
}

fn sources(plan: &LogicalPlan) -> Vec<Arc<dyn TableSource>> {
    let mut sources = Vec::new();
    // The closure never fails.
    let _ = plan.apply_with_subqueries(|node| {
        if let LogicalPlan::TableScan(scan) = node {
            sources.push(Arc::clone(&scan.source));
        }
        Ok(TreeNodeRecursion::Continue)
    });
    sources
}

fn is_worth_sharing(plan: &LogicalPlan) -> bool {
    let output = estimate(plan);
    let until_volatile = |node: &LogicalPlan| {
        node.apply_expressions(|expr| Ok(if expr.is_volatile() { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue }))
    };
    output.is_known
        && output.work >= MIN_WORK_ROWS
        && output.bytes() <= MAX_SHARED_BYTES
        && plan.apply_with_subqueries(until_volatile).is_ok_and(|end| end != TreeNodeRecursion::Stop)
}
