//! Scalar subqueries that run before their statement's operators are planned, so that their values prune like constants.
//!
//! 1. The statement is optimised. That removes the subqueries which it never needs, and moves filters towards their scans.
//! 2. The uncorrelated subqueries in the filters of scans become one query, `SELECT (…), (…)`. It runs on the statement's tables,
//!    in its job.
//! 3. The values replace the subqueries, and the statement is optimised again. If subqueries are nested, that repeats from the
//!    inside out.
//!
//! In a cluster, all other subqueries above a scan run first too, because only a constant can be sent to other nodes. They stay in
//! the plan on one node, and if they may share rows with the rest of it.

use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::datasource::cte_worktable::CteWorkTable;
use datafusion::execution::SessionState;
use datafusion::logical_expr::expr::FieldMetadata;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, LogicalPlanBuilder, Projection, Subquery};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use flightcache_datafusion::CachedTable;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, for_each_node, for_each_part, has_node};

use super::walk::scanned;

/// Maximum number of subqueries that run in one round. The limit bounds the pairwise comparisons that find duplicates.
const MAX_SUBQUERIES: usize = 64;
/// Maximum bytes of a subquery's value that is inlined.
/// The optimizer copies constants many times, and a plan has to fit into a message.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// The distinct scalar subqueries that run together before their statement's operators are planned. None of them contains
/// another such subquery.
pub(super) struct EarlySubqueries(Vec<Subquery>);

impl EarlySubqueries {
    /// Collects the scalar subqueries of an optimised plan that can run before its operators are planned. Returns `None` if
    /// there are none. Without `wants_all`, only the subqueries whose values may prune a scan are collected.
    pub(super) fn of(plan: &LogicalPlan, wants_all: bool) -> Option<Self> {
        let subqueries_of = if wants_all { subqueries_above_scans } else { pruning_subqueries };
        let mut found: Vec<Subquery> = Vec::new();
        for_each_node(plan, |node| {
            for subquery in subqueries_of(node) {
                if found.len() < MAX_SUBQUERIES
                    && !found.iter().any(|other| is_same(other, &subquery))
                    && !has_node(&subquery.subquery, |inner| !subqueries_of(inner).is_empty())
                {
                    found.push(subquery);
                }
            }
        });
        (!found.is_empty()).then_some(Self(found))
    }

    /// Returns a query of one row, with a column for each subquery.
    /// The query needs no optimisation, since the subqueries are already optimised.
    pub(super) fn query(&self) -> Result<LogicalPlan> {
        let columns =
            self.0.iter().enumerate().map(|(at, subquery)| Expr::ScalarSubquery(subquery.clone()).alias(format!("value{at}")));
        Projection::try_new(columns.collect(), Arc::new(LogicalPlanBuilder::empty(true).build()?)).map(LogicalPlan::Projection)
    }

    /// Replaces the subqueries in `plan` by their values in `row`, which is the result of [`Self::query`].
    pub(super) fn replace(&self, plan: LogicalPlan, row: &RecordBatch, state: &SessionState) -> Result<LogicalPlan> {
        let values = self.0.iter().zip(row.columns()).map(|(subquery, values)| {
            let field = subquery.subquery.schema().field(0);
            let value = ScalarValue::try_from_array(values, 0)?.compacted().cast_to(field.data_type())?;
            if value.size() > MAX_VALUE_BYTES {
                return exec_err!("the value of a subquery is too long for a constant");
            }
            Ok(Expr::Literal(value, Some(FieldMetadata::from(&**field)).filter(|metadata| !metadata.is_empty())))
        });
        let values = values.collect::<Result<Vec<_>>>()?;
        let simplifier =
            ExprSimplifier::new(SimplifyContext::builder().with_config_options(Arc::clone(state.config_options())).build());
        let replace = |expr: Expr| {
            let mut has_value = false;
            expr.transform_up_dyn(|expr| {
                if let Expr::ScalarSubquery(subquery) = &expr
                    && let Some(at) = self.0.iter().position(|other| is_same(other, subquery))
                {
                    has_value = true;
                    return Ok(Transformed::yes(values[at].clone()));
                }
                // Fold constants now, before the optimizer runs. The rules that fix up comparisons only recognise literals, and
                // must apply before the optimizer removes a cast from the other operand.
                let folded = (has_value && has_only_literals(&expr)?).then(|| simplifier.simplify(expr.clone())).transpose()?;
                Ok(folded.filter(|folded| folded.as_literal().is_some()).map_or(Transformed::no(expr), Transformed::yes))
            })
        };
        let replaced = plan.transform_up_with_subqueries_dyn(|node| {
            // The type of a call may depend on whether an argument is a constant, as that of `round` does.
            for call in calls_with_subqueries(&node) {
                let schema = merge_schema(&node.inputs());
                if call
                    .get_type(&schema)
                    .is_ok_and(|before| replace(call).and_then(|new| new.data.get_type(&schema)).ok() != Some(before))
                {
                    return exec_err!("the value of a subquery would change the type of a call");
                }
            }
            let names = NamePreserver::new(&node);
            node.map_expressions_dyn(|expr| {
                // Leave grouping sets unchanged. Rewriting a key would change its column name, and a key cannot be given an
                // alias to preserve the name.
                if matches!(expr, Expr::GroupingSet(_)) {
                    return Ok(Transformed::no(expr));
                }
                let name = names.save(&expr);
                Ok(replace(expr)?.update_data(|expr| name.restore(expr)))
            })
        });
        Ok(replaced?.data)
    }
}

/// If `node` filters the rows of a table scan, returns the uncorrelated subqueries in its condition that can be evaluated in
/// advance.
fn pruning_subqueries(node: &LogicalPlan) -> Vec<Subquery> {
    let LogicalPlan::Filter(filter) = node else { return Vec::new() };
    // The optimizer moves a filter's common subexpressions into a projection below the filter.
    let common = if let LogicalPlan::Projection(projection) = &*filter.input { &projection.expr[..] } else { &[] };
    independent_subqueries(common.iter().chain([&filter.predicate]).filter(|_| may_reach_scan(&filter.input, false)))
}

/// If the rows of `node` come from a table scan, returns all its subqueries that can be evaluated in advance.
fn subqueries_above_scans(node: &LogicalPlan) -> Vec<Subquery> {
    let mut found = independent_subqueries(node.expressions().iter().filter(|expr| !matches!(expr, Expr::GroupingSet(_))));
    found.retain(|_| node.inputs().into_iter().any(|input| has_node(input, scans_cache)));
    found
}

fn calls_with_subqueries(node: &LogicalPlan) -> Vec<Expr> {
    let mut calls = Vec::new();
    for expr in node.expressions() {
        for_each_part(&expr, |part| {
            if matches!(part, Expr::ScalarFunction(call) if !independent_subqueries(call.args.iter()).is_empty()) {
                calls.push(part.clone());
            }
        });
    }
    calls
}

fn scans_cache(node: &LogicalPlan) -> bool {
    scanned(node).is_some_and(|table| table.is::<CachedTable>())
}

fn independent_subqueries<'a>(exprs: impl Iterator<Item = &'a Expr>) -> Vec<Subquery> {
    let mut found = Vec::new();
    for expr in exprs {
        for_each_part(expr, |expr| {
            if let Expr::ScalarSubquery(subquery) = expr
                && subquery.outer_ref_columns.is_empty()
                && !subquery.subquery.schema().field(0).data_type().is_nested()
                && !has_node(&subquery.subquery, needs_its_statement)
            {
                found.push(subquery.clone());
            }
        });
    }
    found
}

/// Returns whether a filter above `plan` could be pushed into a table scan after the filter's subqueries are replaced by their
/// values.
///
/// The search continues below a view's security barrier, because a filter with only constants may pass that barrier.
fn may_reach_scan(plan: &LogicalPlan, is_below_barrier: bool) -> bool {
    match plan {
        LogicalPlan::TableScan(_) => scans_cache(plan),
        LogicalPlan::Filter(_) | LogicalPlan::Projection(_) | LogicalPlan::SubqueryAlias(_) | LogicalPlan::Extension(_) => {
            let is_below_barrier = is_below_barrier || matches!(plan, LogicalPlan::Extension(_));
            plan.inputs().into_iter().any(|input| may_reach_scan(input, is_below_barrier))
        }
        LogicalPlan::Join(_) | LogicalPlan::Union(_) | LogicalPlan::Sort(_) => is_below_barrier,
        _ => false,
    }
}

/// Returns whether a plan node cannot run on its own, because it reads rows that another part of the statement produces. These
/// are the previous iteration of a recursive query, or the output of a shared subplan.
fn needs_its_statement(node: &LogicalPlan) -> bool {
    scanned(node).is_some_and(|table| table.is::<CteWorkTable>())
        || matches!(node, LogicalPlan::Extension(extension) if extension.node.name() == "Repeated")
}

fn has_only_literals(expr: &Expr) -> Result<bool> {
    let visit =
        |operand: &Expr| Ok(if operand.as_literal().is_some() { TreeNodeRecursion::Continue } else { TreeNodeRecursion::Stop });
    let is_operation =
        matches!(expr, Expr::BinaryExpr(_) | Expr::Cast(_) | Expr::TryCast(_) | Expr::Negative(_) | Expr::ScalarFunction(_));
    Ok(is_operation && expr.apply_children_dyn(visit)? != TreeNodeRecursion::Stop)
}

/// Returns whether two subqueries are the same.
///
/// Plan equality compares tables by name only, and different calls of a table function share a name, so the
/// providers are compared too.
fn is_same(a: &Subquery, b: &Subquery) -> bool {
    let providers = |subquery: &Subquery| {
        let mut providers = Vec::new();
        for_each_node(&subquery.subquery, |node| providers.extend(scanned(node).map(|table| Arc::as_ptr(&table).cast::<()>())));
        providers
    };
    a.subquery == b.subquery && providers(a) == providers(b)
}
