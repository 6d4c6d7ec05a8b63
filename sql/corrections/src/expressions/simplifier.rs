//! Runs `DataFusion`'s simplifier, after correcting or hiding the expressions that it would get wrong.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, DFSchemaRef, Result};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, contains};
use flightcache_frontend::literals::is_comparison;
use flightcache_frontend::markers::Marker;

use super::{casts, floats, operands, shields, volatile};

type Rule = Arc<dyn OptimizerRule + Send + Sync>;

/// Simplifies a scan's filter, whose types are coerced.
///
/// `is_text` is true for a filter that was given as SQL, whose float comparisons are normalized here. A predicate from a client's
/// plan already specifies where floats are normalized.
pub fn simplify_filter(simplifier: &ExprSimplifier, filter: Expr, schema: &DFSchema, is_text: bool) -> Result<Expr> {
    shields::remove(simplifier.simplify(guarded(filter, schema, is_text)?)?)
}

fn guarded(expr: Expr, schema: &DFSchema, canonicalizes_floats: bool) -> Result<Expr> {
    let corrected = expr.transform_up_dyn(|mut part| {
        // Remove our marker functions from a correlated comparison, because `DataFusion` turns it into a join only if it sees a
        // plain column. The next optimizer pass then corrects the join's keys.
        if let Expr::BinaryExpr(BinaryExpr { left, op, right }) = &mut part
            && is_comparison(*op)
            && (left.contains_outer() || right.contains_outer())
        {
            Marker::Opaque.remove(left);
            Marker::Opaque.remove(right);
            return Ok(Transformed::yes(part));
        }
        if canonicalizes_floats {
            floats::canonicalize_operands(&mut part, schema);
        }
        operands::restate(&mut part, schema)?;
        volatile::draw_once(&mut part, schema)?;
        casts::hide(&mut part, schema);
        Ok(Transformed::yes(part))
    });
    shields::put(corrected?.data, schema)
}

/// Runs the rule `simplify_expressions`, and corrects or hides the expressions that the rule would get wrong.
pub fn simplify_guarded(
    rule: &dyn OptimizerRule,
    mut plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let schema = input_schema(&plan)?;
    let names = NamePreserver::new(&plan);
    floats::canonicalize_keys(&mut plan, &schema);
    let mut keys_left = if let LogicalPlan::Aggregate(aggregate) = &plan { aggregate.group_expr.len() } else { 0 };
    let plan = plan.map_expressions_dyn(|expr| {
        // An aggregate node's grouping keys are visited before its aggregate calls, so the first expressions are the keys.
        let is_key = keys_left > 0;
        keys_left -= usize::from(is_key);
        if !is_key && matches!(expr, Expr::Column(_) | Expr::Literal(..)) {
            return Ok(Transformed::no(expr));
        }
        keeping_names(expr, &names, &|mut expr| {
            if is_key {
                floats::canonicalize(&mut expr, &schema);
            }
            guarded(expr, &schema, true)
        })
    })?;
    let is_aggregate = matches!(plan.data, LogicalPlan::Aggregate(_));
    let mut plan = rule.rewrite(plan.data, config)?.data;
    // The simplifier may have put a projection above the aggregate. The temporary markers must then be removed from the
    // aggregate below it too.
    if is_aggregate && matches!(plan, LogicalPlan::Projection(_)) {
        plan = plan.map_children_dyn(without_shields)?.data;
    }
    Ok(Transformed::yes(without_shields(plan)?.data))
}

fn without_shields(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let names = NamePreserver::new(&plan);
    plan.map_expressions_dyn(|expr| {
        if contains(&expr, |part| matches!(Marker::of(part), Some((Marker::Shield | Marker::ConstantShield, _)))) {
            keeping_names(expr, &names, &shields::remove)
        } else {
            Ok(Transformed::no(expr))
        }
    })
}

/// Applies `rewrite` to an expression, or to each key of a grouping set, and preserves the output names.
fn keeping_names(expr: Expr, names: &NamePreserver, rewrite: &dyn Fn(Expr) -> Result<Expr>) -> Result<Transformed<Expr>> {
    match expr {
        Expr::GroupingSet(_) => expr.map_children(|key| keeping_names(key, names, rewrite)),
        Expr::Alias(_) => rewrite(expr).map(Transformed::yes),
        _ => {
            let name = names.save(&expr);
            Ok(Transformed::yes(name.restore(rewrite(expr)?)))
        }
    }
}

fn input_schema(plan: &LogicalPlan) -> Result<DFSchemaRef> {
    Ok(match (plan, &plan.inputs()[..]) {
        (LogicalPlan::TableScan(scan), _) if !scan.filters.is_empty() => {
            Arc::new(DFSchema::try_from_qualified_schema(scan.table_name.clone(), &scan.source.schema())?)
        }
        (_, [input]) => Arc::clone(input.schema()),
        (LogicalPlan::Union(_), _) => Arc::clone(plan.schema()),
        (_, inputs) => Arc::new(merge_schema(inputs)),
    })
}

/// Wraps the rule `push_down_filter`, and first moves the literal of each comparison to the right. The rule inlines literals and
/// then merges comparisons, and would treat `5 = x AND x = 5` as a contradiction. See `operands::orient`.
#[derive(Debug)]
pub struct OrientFilters(pub Rule);

impl OptimizerRule for OrientFilters {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.0.apply_order()
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        oriented(plan)?.transform_data(|plan| self.0.rewrite(plan, config))
    }
}

/// Moves literals to the right side of comparisons, in a filter and in the filters directly below it.
fn oriented(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let LogicalPlan::Filter(filter) = &plan else { return Ok(Transformed::no(plan)) };
    let plan =
        if matches!(*filter.input, LogicalPlan::Filter(_)) { plan.map_children_dyn(oriented)? } else { Transformed::no(plan) };
    let orient = |mut part| {
        let is_changed = operands::orient(&mut part);
        Ok(Transformed::new_transformed(part, is_changed))
    };
    plan.transform_data(|plan| plan.map_expressions_dyn(|predicate| predicate.transform_up_dyn(orient)))
}
