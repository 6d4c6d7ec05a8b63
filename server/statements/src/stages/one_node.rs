//! Plans and operators that run on one node, however much they read.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use arrow_flight::encode::{DictionaryHandling, FlightDataEncoderBuilder};
use datafusion::common::Result;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::physical_expr::scalar_subquery::ScalarSubqueryExpr;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::joins::{CrossJoinExec, NestedLoopJoinExec};
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::scalar_subquery::ScalarSubqueryExec;
use datafusion::physical_plan::{ExecutionPlan, Partitioning};
use datafusion_distributed::NetworkBoundaryExt as _;
use flightcache_corrections::RepeatedExec;
use flightcache_operators::has_private_options;

use super::Plan;

/// Returns whether a plan would give a wrong result or hang on several nodes. `is_large` returns whether the output of a subplan
/// may be too large to hold in memory.
pub(super) fn needs_one_node(plan: &dyn ExecutionPlan, is_large: &dyn Fn(&Plan) -> bool) -> bool {
    // This hash repartition preserves the sort order, which an operator above it may rely on. Across nodes, the order would be
    // lost, or the nodes would deadlock (`merge.rs`).
    let stays_sorted = plan.downcast_ref::<RepartitionExec>().is_some_and(|spread| {
        matches!(spread.partitioning(), Partitioning::Hash(..)) && spread.properties().output_ordering().is_some()
    });
    // The left side of these joins is broadcast, and a broadcast holds all its rows in memory.
    let is_product = plan.is::<NestedLoopJoinExec>() || plan.is::<CrossJoinExec>();
    let is_held = is_product && plan.children().first().is_some_and(|left| !is_one_row(&***left) && is_large(left));
    // Encoding a plan loses its grouping sets if none of them has a key, as in `GROUP BY ()`.
    let keys = plan.downcast_ref::<AggregateExec>().map(AggregateExec::group_expr);
    stays_sorted
        || is_held
        || keys.is_some_and(|keys| keys.has_grouping_set() && keys.expr().is_empty())
        || has_private_options(plan)
        || plan.children().into_iter().any(|child| needs_one_node(&**child, is_large))
}

/// Returns whether an operator shares rows or values through the memory of this process. Its stage gets a single task, which runs
/// here without being encoded.
pub(super) fn stays_here(plan: &Plan) -> bool {
    let search = plan.apply_expressions(&mut |expr| {
        expr.apply(|part| Ok(if part.is::<ScalarSubqueryExpr>() { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue }))
    });
    plan.is::<RepeatedExec>() || plan.is::<ScalarSubqueryExec>() || !matches!(search, Ok(TreeNodeRecursion::Continue))
}

/// Returns whether sending rows between the stages of the distributed `plan` would corrupt their types or values.
pub(super) fn garbles_rows(plan: &Arc<dyn ExecutionPlan>) -> Result<bool> {
    plan.exists(|plan| Ok(plan.is_network_boundary() && !is_announced_as_it_is(&plan.schema())))
}

/// Returns whether the encoder of `arrow-flight`, through which tasks send their rows, transmits `schema` unchanged.
///
/// The encoder declares a `LargeList` as a `List` at any depth, but sends 64-bit offsets, so the receiver decodes wrong lists
/// without an error. It also drops a union's nullability and metadata. This function queries the encoder itself, so it holds for
/// any version of the encoder.
fn is_announced_as_it_is(schema: &SchemaRef) -> bool {
    let encoder = FlightDataEncoderBuilder::new().with_dictionary_handling(DictionaryHandling::Resend);
    encoder.with_schema(Arc::clone(schema)).build(futures::stream::empty()).known_schema().as_ref() == Some(schema)
}

fn is_one_row(plan: &dyn ExecutionPlan) -> bool {
    match plan.downcast_ref::<AggregateExec>() {
        Some(aggregate) => aggregate.group_expr().is_empty(),
        None => matches!(plan.children()[..], [input] if is_one_row(&**input)),
    }
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::{DataType, Field, Schema};
    use datafusion::physical_expr::expressions::col;
    use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
    use datafusion::physical_plan::empty::EmptyExec;
    use datafusion::physical_plan::sorts::sort::SortExec;

    use super::*;

    #[test]
    fn rows_that_stay_sorted_are_not_spread_over_nodes() {
        let schema = Arc::new(Schema::new(vec![Field::new("a", DataType::Int64, true)]));
        let column = col("a", &schema).unwrap();
        let order = LexOrdering::new([PhysicalSortExpr::new_default(Arc::clone(&column))]).unwrap();
        let rows: Arc<dyn ExecutionPlan> = Arc::new(EmptyExec::new(schema));
        let sorted: Arc<dyn ExecutionPlan> = Arc::new(SortExec::new(order, Arc::clone(&rows)));
        let by_value = Partitioning::Hash(vec![column], 2);
        for (input, partitioning, expected) in [
            (&sorted, by_value.clone(), true),
            (&rows, by_value, false),
            // A round-robin repartition keeps rows on their node.
            (&sorted, Partitioning::RoundRobinBatch(2), false),
        ] {
            let spread = RepartitionExec::try_new(Arc::clone(input), partitioning).unwrap();
            assert_eq!(needs_one_node(&spread, &|_| true), expected, "{spread:?}");
        }
    }
}
