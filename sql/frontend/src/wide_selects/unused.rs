//! Drops the columns that wide subqueries only pass on, so that the analyzer and the optimizer never see them.
//!
//! Columns are traced by their unqualified names through the whole plan. Two columns of the same name count as one, so all copies
//! of a common table expression stay equal. A computed column stays, because analysing it may show an error.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::tree_node::TreeNodeRecursion::{Continue, Stop};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, SubqueryAlias};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

use super::MIN_COLUMNS;

/// Narrows the wide subqueries of a plan to the columns that it uses. All names in the plan must be resolved already.
pub fn drop_unused_columns(plan: LogicalPlan) -> Result<LogicalPlan> {
    if plan.apply_with_subqueries_dyn(|node| Ok(if may_be_narrowed(node) { Stop } else { Continue }))? != Stop {
        return Ok(plan);
    }
    let used = used_names(&plan)?;
    let narrowed = |input: Arc<LogicalPlan>, exprs: Vec<Expr>, schema: &DFSchema| {
        let fields = schema.iter().map(|(table, field)| (table.cloned(), Arc::clone(field)));
        let kept = exprs.into_iter().zip(fields).filter(|(expr, (_, it))| passed_on(expr).is_none() || used.contains(it.name()));
        let (exprs, fields) = kept.unzip();
        let schema = Arc::new(DFSchema::new_with_metadata(fields, schema.metadata().clone())?);
        Projection::try_new_with_schema(exprs, input, schema).map(LogicalPlan::Projection)
    };
    let rewritten = plan.transform_up_with_subqueries_dyn(|node| {
        let is_narrowed = may_be_narrowed(&node);
        let has_unused = node.schema().fields().iter().any(|field| !used.contains(field.name()));
        let node = match node {
            LogicalPlan::Projection(it) if is_narrowed && has_unused => narrowed(it.input, it.expr, &it.schema)?,
            LogicalPlan::SubqueryAlias(SubqueryAlias { mut input, alias, .. }) if has_unused => {
                let schema = Arc::clone(input.schema());
                if is_narrowed && schema.fields().len() >= MIN_COLUMNS && !matches!(*input, LogicalPlan::Projection(_)) {
                    input = Arc::new(narrowed(input, schema.columns().into_iter().map(Expr::Column).collect(), &schema)?);
                }
                LogicalPlan::SubqueryAlias(SubqueryAlias::try_new(input, alias)?)
            }
            LogicalPlan::Join(_) | LogicalPlan::Window(_) if has_unused => node.recompute_schema()?,
            _ => return Ok(Transformed::no(node)),
        };
        Ok(Transformed::yes(node))
    });
    Ok(rewritten?.data)
}

fn may_be_narrowed(node: &LogicalPlan) -> bool {
    node.schema().fields().len() >= MIN_COLUMNS
        && match node {
            LogicalPlan::SubqueryAlias(named) => !matches!(*named.input, LogicalPlan::TableScan(_)),
            other => matches!(other, LogicalPlan::Projection(_)),
        }
}

/// Returns the column that an item selects, if the item does no more than rename it.
fn passed_on(item: &Expr) -> Option<&Column> {
    if let Expr::Alias(alias) = item { alias.expr.try_as_col() } else { item.try_as_col() }
}

/// Returns the names of the columns that the result has, or that any node reads.
fn used_names(plan: &LogicalPlan) -> Result<HashSet<String>> {
    let names = |node: &LogicalPlan| node.schema().fields().iter().map(|field| field.name().clone()).collect::<Vec<_>>();
    let mut pending = names(plan);
    // The columns from which each renamed column comes.
    let mut sources: HashMap<String, Vec<String>> = HashMap::new();
    plan.apply_with_subqueries_dyn(|node| {
        use LogicalPlan as P;
        let is_narrowed = may_be_narrowed(node);
        match node {
            // A projection keeps at least one column.
            P::Projection(_) | P::SubqueryAlias(_) => pending.extend(node.schema().fields().first().map(|it| it.name().clone())),
            P::Filter(_) | P::Sort(_) | P::Limit(_) | P::Aggregate(_) | P::Window(_) | P::Join(_) => {}
            _ => pending.extend(node.inputs().into_iter().flat_map(names)),
        }
        node.apply_expressions_dyn(|expr| {
            match (expr, passed_on(expr).filter(|_| is_narrowed)) {
                (Expr::Alias(alias), Some(column)) => sources.entry(alias.name.clone()).or_default().push(column.name.clone()),
                (_, Some(_)) => {}
                (_, None) => {
                    _ = expr.apply_dyn(|part| {
                        if let Expr::Column(column) | Expr::OuterReferenceColumn(_, column) = part {
                            pending.push(column.name.clone());
                        }
                        Ok(Continue)
                    })?;
                }
            }
            Ok(Continue)
        })
    })?;
    let mut used = HashSet::new();
    while let Some(name) = pending.pop() {
        pending.extend(sources.remove(&name).into_iter().flatten());
        used.insert(name);
    }
    Ok(used)
}
