//! Orders joins by estimated cost ([why](../../../../../docs/decisions/0028-join-order.md)).
//!
//! 1. `graph.rs` takes a tree of joins apart into relations, classes of equal keys and other conditions.
//! 2. `sizes.rs` estimates the rows of any set of those relations.
//! 3. `search.rs` finds the cheapest tree.
//! 4. `assemble.rs` makes a plan of it, with the columns of the original.
//!
//! Tests: `sql/pipeline/src/rules/tests/random_joins.rs`, `ci/tests/test_join_order.py`.

mod assemble;
mod graph;
mod search;
mod sizes;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::logical_expr::{Expr, LogicalPlan, Projection};
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

use self::graph::JoinGraph;
pub(super) use self::search::build_cost;
use self::sizes::Sizes;

/// Reorders inner joins, and places semi, anti and left joins among them. The left input of each inner join is its build side.
///
/// The new joins carry all columns of their inputs, so `OptimizeProjections` has to follow.
#[derive(Debug)]
pub(crate) struct ReorderJoins;

impl OptimizerRule for ReorderJoins {
    fn name(&self) -> &'static str {
        "reorder_joins"
    }

    fn rewrite(&self, plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        reorder_with_subqueries(plan)
    }
}

fn reorder_with_subqueries(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    plan.transform_down(|node| node.map_subqueries(reorder_with_subqueries))?.transform_data(reorder)
}

fn reorder(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let Some(mut graph) = JoinGraph::of(&plan) else { return plan.map_children(reorder) };
    let columns = plan.schema().columns();
    drop(plan);
    for relation in &mut graph.relations {
        relation.plan = Arc::new(reorder(Arc::unwrap_or_clone(std::mem::take(&mut relation.plan)))?.data);
    }
    let sizes = Sizes::of(&graph, &columns);
    let tree = search::cheapest(&graph, &sizes)?;
    let joined = assemble::plan(&graph, &sizes, &tree)?;
    let projection = Projection::try_new(columns.into_iter().map(Expr::Column).collect(), joined)?;
    Ok(Transformed::yes(LogicalPlan::Projection(projection)))
}
