//! Pushes field accesses down to the scans, so that no operator carries a whole struct when only a part of it is used.
//!
//! 1. `nodes.rs` walks the optimised plan from its root, and tells each input which parts of its columns are needed.
//! 2. `expressions.rs` replaces the accesses in a node's expressions by columns, and adds those to what the node needs.
//! 3. Where a part cannot be pushed down further, a projection extracts it. Above a scan, [`MERGE_FIELDS`] then moves that
//!    projection into the scan.
//!
//! For `SELECT l[1].x FROM t ORDER BY id`, the projection needs the field `x` of the items of `l`, and the sort passes that on:
//!
//! ```text
//!  Projection: array_element(t.__field.l.x, 1)
//!    Sort: t.id
//!      Projection: t.id, _field_of_items(t.l, 'x') AS __field.l.x
//!        TableScan: t
//! ```
//!
//! The column for a nested field is named after its parent column and its path. So such names are ambiguous only if the parent
//! columns are, and equal plans stay equal after the rewrite.
//!
//! Accessing a field cannot fail, and the field of a NULL is NULL. So an access moves through filters, limits, barriers and both
//! sides of any join. The cast of a variant may fail. The cast stays above any operator that removes rows, and only its path is
//! pushed further down.

mod expressions;
mod lambdas;
mod nodes;
mod parameters;
mod scans;
mod steps;
#[cfg(test)]
mod tests;
mod unnest;

use std::sync::Arc;

use datafusion::catalog::Session;
use datafusion::common::Result;
use datafusion::datasource::source_as_provider;
use datafusion::execution::context::QueryPlanner;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_planner::{DefaultPhysicalPlanner, PhysicalPlanner as _};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};
use flightcache_macros::async_impl;
use flightcache_variant::is_variant;

pub use self::parameters::NUMBER_PARAMETERS;
pub use self::scans::MERGE_FIELDS;
use crate::expressions::fields::fields_within;
use crate::table::is_cached;

/// A query planner that pushes field accesses down, and then delegates to the wrapped planner, or to `DataFusion`'s default
/// planner if that is `None`.
///
/// This is not an optimizer rule, because the optimizer's next pass would merge the new projections with others and move filters
/// through them.
#[derive(Debug)]
pub struct FieldsPlanner(pub Option<Arc<dyn QueryPlanner + Send + Sync>>);

#[async_impl]
impl QueryPlanner for FieldsPlanner {
    async fn create_physical_plan(&self, plan: &LogicalPlan, session: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        let narrowed = may_narrow(plan)?.then(|| nodes::with_all_columns(plan.clone())).transpose()?;
        let plan = narrowed.as_ref().map_or(plan, |narrowed| &narrowed.data);
        match &self.0 {
            Some(planner) => planner.create_physical_plan(plan, session).await,
            None => DefaultPhysicalPlanner::default().create_physical_plan(plan, session).await,
        }
    }
}

/// Returns whether a plan may use only some nested fields of a cached table's column. For a plan without nested columns, only the
/// scans are inspected.
fn may_narrow(plan: &LogicalPlan) -> Result<bool> {
    let scans_nested_column = |node: &LogicalPlan| {
        let LogicalPlan::TableScan(scan) = node else { return false };
        scan.projected_schema.fields().iter().any(|field| fields_within(field).is_some() || is_variant(field))
            && source_as_provider(&scan.source).is_ok_and(|table| is_cached(&*table))
    };
    let takes_part = |node: &LogicalPlan| {
        let found = node.exists_expression(|expr| expr.exists_dyn(|expr| Ok(expressions::may_take_part(expr))));
        matches!(node, LogicalPlan::Unnest(_)) || matches!(found, Ok(true))
    };
    let has_name_of_part = |node: &LogicalPlan| node.schema().fields().iter().any(|field| steps::is_part(field.name()));
    let exists = |test: &dyn Fn(&LogicalPlan) -> bool| plan.exists_with_subqueries(|node| Ok(test(node)));
    Ok(exists(&scans_nested_column)? && exists(&takes_part)? && !exists(&has_name_of_part)?)
}
