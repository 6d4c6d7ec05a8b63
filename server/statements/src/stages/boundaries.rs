//! Adapts a plan to the network boundaries between its stages, before and after `datafusion-distributed` cuts it.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::scalar_subquery::ScalarSubqueryExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ExecutionPlanProperties as _, Partitioning, replace_children_if_necessary};
use datafusion_distributed::{NetworkBroadcastExec, NetworkShuffleExec};
use flightcache_corrections::RepeatedExec;
use flightcache_operators::{CompactBatchesExec, merging_states};

use super::Plan;

pub(super) fn with_child(plan: &Plan, at: usize, child: Plan) -> Result<Plan> {
    let mut children: Vec<Plan> = plan.children().into_iter().cloned().collect();
    children[at] = child;
    replace_children_if_necessary(Arc::clone(plan), children)
}

/// Returns the operator that deals out the rows of a shuffle or a broadcast. It has to stay the root of its stage.
fn exchange_of(boundary: &Plan) -> Option<&Plan> {
    (boundary.is::<NetworkShuffleExec>() || boundary.is::<NetworkBroadcastExec>()).then(|| boundary.children()[0])
}

/// Returns the plan whose rows cross a boundary.
pub(super) fn rows_of(boundary: &Plan) -> &Plan {
    exchange_of(boundary).unwrap_or(boundary).children()[0]
}

/// Replaces the plan whose rows cross a boundary by one with the same columns and partitions.
pub(super) fn with_rows(boundary: &Plan, rows: Plan) -> Result<Plan> {
    with_child(boundary, 0, if let Some(exchange) = exchange_of(boundary) { with_child(exchange, 0, rows)? } else { rows })
}

/// Lets the library cut a plan in more places.
pub(super) fn prepare_cuts(plan: Plan) -> Result<Plan> {
    plan.transform_up(|mut plan| {
        // A shuffle loses the order of its rows, so they are sorted where they arrive.
        if let Some(exchange) = plan.downcast_ref::<RepartitionExec>().filter(|exchange| exchange.preserve_order())
            && let (Partitioning::Hash(..), Some(order)) = (exchange.partitioning(), plan.output_ordering())
        {
            let rows = Arc::new(RepartitionExec::try_new(Arc::clone(exchange.input()), exchange.partitioning().clone())?);
            let sort = SortExec::new(order.clone(), Arc::new(CompactBatchesExec::new(rows, false)));
            return Ok(Transformed::yes(Arc::new(sort.with_preserve_partitioning(true)) as _));
        }
        let has_subqueries = plan.is::<ScalarSubqueryExec>();
        if !has_subqueries && !plan.is::<RepeatedExec>() {
            return Ok(Transformed::no(plan));
        }
        // This node collects the rows of a subquery or a repeated subplan. A coalesce lets all nodes compute them.
        for at in usize::from(has_subqueries)..plan.children().len() {
            let rows = Arc::clone(plan.children()[at]);
            if rows.output_partitioning().partition_count() > 1 {
                plan = with_child(&plan, at, Arc::new(CoalescePartitionsExec::new(rows)))?;
            }
        }
        Ok(Transformed::yes(plan))
    })
    .data()
}

/// Merges states before their shuffle if they were aggregated below a join, where they had finer keys.
pub(super) fn merge_joined_states(plan: Plan) -> Result<Plan> {
    fn is_joined(plan: &Plan) -> bool {
        plan.is::<HashJoinExec>() || !plan.is::<AggregateExec>() && matches!(plan.children()[..], [input] if is_joined(input))
    }
    plan.transform_up(|plan| {
        if let Some(last) = plan.downcast_ref::<AggregateExec>().filter(|last| *last.mode() == AggregateMode::FinalPartitioned)
            && let Some(exchange) = last.input().downcast_ref::<RepartitionExec>().filter(|exchange| is_joined(exchange.input()))
            && let Some(merged) = merging_states(last, exchange.input()).filter(|_| exchange.input().output_ordering().is_none())
        {
            return with_child(&plan, 0, with_child(last.input(), 0, merged)?).map(Transformed::yes);
        }
        Ok(Transformed::no(plan))
    })
    .data()
}

/// Compacts the batches of each broadcast, which keeps them all and counts the whole buffers of every slice.
pub(super) fn compact_broadcasts(plan: Plan) -> Result<Plan> {
    plan.transform_up(|plan| {
        if !plan.is::<NetworkBroadcastExec>() || rows_of(&plan).is::<CompactBatchesExec>() || plan.schema().fields().is_empty() {
            return Ok(Transformed::no(plan));
        }
        with_rows(&plan, Arc::new(CompactBatchesExec::new(Arc::clone(rows_of(&plan)), false))).map(Transformed::yes)
    })
    .data()
}
