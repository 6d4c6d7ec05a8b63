//! Hides unreliable functional dependencies, which say that the keys of a `GROUP BY` determine its other columns.
//!
//! `DataFusion` keeps these dependencies across `UNNEST` and further aggregates, where they no longer hold, and it treats
//! `CAST(key AS …)` as the key. It then wrongly drops a `DISTINCT` or keys of `GROUP BY` and `ORDER BY`, and ignores ties in a
//! window's order. Rebuilding a plan node derives the dependencies again, so each rule that uses them needs its own workaround.

use std::cell::Cell;
use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, FunctionalDependencies, Result};
use datafusion::logical_expr::planner::{PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning};
use datafusion::logical_expr::{Aggregate, Distinct, Expr, LogicalPlan};
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};
use datafusion::sql::sqlparser::ast::TableFactor;
use flightcache_dialect::walk::PlanWalks as _;

use super::rules::Rewritten;

fn has_dependencies(plan: &LogicalPlan) -> bool {
    !plan.schema().functional_dependencies().is_empty()
}

/// Removes the functional dependencies from a plan's output schema.
fn hide(plan: &mut LogicalPlan) -> Result<()> {
    use LogicalPlan as P;
    if !has_dependencies(plan) {
        return Ok(());
    }
    let schema = match plan {
        P::Filter(node) => return hide(Arc::make_mut(&mut node.input)),
        P::Sort(node) => return hide(Arc::make_mut(&mut node.input)),
        P::Limit(node) => return hide(Arc::make_mut(&mut node.input)),
        P::Distinct(Distinct::All(input)) => return hide(Arc::make_mut(input)),
        P::Distinct(Distinct::On(node)) => &mut node.schema,
        P::Projection(node) => &mut node.schema,
        P::SubqueryAlias(node) => &mut node.schema,
        P::Aggregate(node) => &mut node.schema,
        P::Window(node) => &mut node.schema,
        P::Join(node) => &mut node.schema,
        P::Union(node) => &mut node.schema,
        P::Unnest(node) => &mut node.schema,
        P::RecursiveQuery(node) => &mut node.schema,
        _ => return Ok(()),
    };
    *schema = Arc::new(DFSchema::clone(schema).with_functional_dependencies(FunctionalDependencies::empty())?);
    Ok(())
}

/// Hides the functional dependencies of subqueries, views and common table expressions from the SQL planner.
#[derive(Debug)]
pub struct HideDependencies;

thread_local! {
    /// Set while a relation is delegated to the default planner. Delegating calls this planner again, which must then decline the
    /// relation.
    static IS_PASSED_ON: Cell<bool> = const { Cell::new(false) };
}

impl RelationPlanner for HideDependencies {
    fn plan_relation(&self, relation: TableFactor, context: &mut dyn RelationPlannerContext) -> Result<RelationPlanning> {
        if IS_PASSED_ON.take() || !matches!(relation, TableFactor::Table { .. } | TableFactor::Derived { .. }) {
            return Ok(RelationPlanning::Original(Box::new(relation)));
        }
        IS_PASSED_ON.set(true);
        let plan = context.plan(relation);
        IS_PASSED_ON.set(false);
        let mut plan = plan?;
        // Refuse a type that has grown too large before the next query doubles it again.
        plan.schema().fields().iter().try_for_each(|it| flightcache_frontend::count_nested_fields(it.data_type()).map(drop))?;
        if plan.schema().fields().iter().any(|field| field.data_type().is_null()) {
            plan = plan.transform_up_dyn(type_nulls_of_union)?.data;
        }
        hide(&mut plan)?;
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation { plan, alias: None })))
    }
}

/// Gives each untyped `NULL` column of a union the type that it has in a later input. Before type coercion, a union reports the
/// types of its first input, so the planner would reject `sum` of such a column.
fn type_nulls_of_union(node: LogicalPlan) -> Rewritten {
    let LogicalPlan::Union(mut union) = node else { return node.recompute_schema().map(Transformed::yes) };
    let mut fields: Vec<_> = union.schema.iter().map(|(table, field)| (table.cloned(), Arc::clone(field))).collect();
    for (at, (_, field)) in fields.iter_mut().enumerate().filter(|(_, (_, field))| field.data_type().is_null()) {
        if let Some(known) = union.inputs.iter().map(|input| input.schema().field(at).data_type()).find(|of| !of.is_null()) {
            Arc::make_mut(field).set_data_type(known.clone());
        }
    }
    union.schema = Arc::new(DFSchema::new_with_metadata(fields, union.schema.metadata().clone())?);
    Ok(Transformed::yes(LogicalPlan::Union(union)))
}

pub fn replace_distinct(rule: &dyn OptimizerRule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    match plan {
        LogicalPlan::Distinct(Distinct::All(input)) if has_dependencies(&input) && !input.schema().fields().is_empty() => {
            let keys = input.schema().columns().into_iter().map(Expr::Column).collect();
            Ok(Transformed::yes(LogicalPlan::Aggregate(Aggregate::try_new(input, keys, Vec::new())?)))
        }
        plan => rule.rewrite(plan, config),
    }
}

/// Runs the optimizer rule that removes redundant keys. Sorts with functional dependencies are skipped, because `DataFusion`
/// may have derived those dependencies incorrectly. The physical planner still removes their duplicate keys.
pub fn drop_repeated_keys(rule: &dyn OptimizerRule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    if matches!(plan, LogicalPlan::Sort(_)) && has_dependencies(&plan) {
        return Ok(Transformed::no(plan));
    }
    rule.rewrite(plan, config)
}

pub(super) fn drop_unused_columns(rule: &dyn OptimizerRule, mut plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    if plan.exists_with_subqueries(|node| Ok(matches!(node, LogicalPlan::Aggregate(node) if has_dependencies(&node.input))))? {
        let hide_input = |mut node| {
            if let LogicalPlan::Aggregate(aggregate) = &mut node {
                hide(Arc::make_mut(&mut aggregate.input))?;
            }
            Ok(Transformed::yes(node))
        };
        plan = plan.transform_up_with_subqueries_dyn(hide_input)?.data;
    }
    rule.rewrite(plan, config)
}

/// Runs the rule that turns a join with a unique side into a semi join, unless the plan may have false functional dependencies.
pub fn eliminate_joins(rule: &dyn OptimizerRule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    let is_doubtful = |node: &LogicalPlan| match node {
        LogicalPlan::Unnest(_) => has_dependencies(node),
        LogicalPlan::Aggregate(node) => {
            node.schema.functional_dependencies().iter().any(|key| key.source_indices.len() < node.group_expr.len())
        }
        _ => false,
    };
    if plan.exists_with_subqueries(|node| Ok(is_doubtful(node)))? {
        Ok(Transformed::no(plan))
    } else {
        rule.rewrite(plan, config)
    }
}
