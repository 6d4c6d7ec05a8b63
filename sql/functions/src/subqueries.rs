//! Correlated subqueries of `EXISTS`, `IN`, `ANY` and `ALL` for which `DataFusion` would return wrong rows.
//!
//! It turns them into joins, grouped by the correlated columns. But an aggregate without `GROUP BY` has a row even where nothing matches, and
//! the join has none. Scalar subqueries get that right, so the test is made on them:
//!
//! | written | becomes |
//! |---|---|
//! | `EXISTS (SELECT count(*) FROM …)` | `true` |
//! | `EXISTS (SELECT 1 FROM … HAVING count(*) < 2)` | `((SELECT count(*) FROM …) < 2) IS TRUE` |
//! | `a IN (SELECT max(b) + 1 FROM …)` | `a = (SELECT max(b) FROM …) + 1` |

use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, Result, not_impl_err};
use datafusion::logical_expr::expr::{Exists, InSubquery, SetComparison, SetQuantifier};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::{conjunction, merge_schema, split_conjunction_owned};
use datafusion::logical_expr::{
    Aggregate, Distinct, Expr, FetchType, Filter, Join, JoinType, LogicalPlan, LogicalPlanBuilder, Operator, SkipType,
    binary_expr, lit, scalar_subquery, when,
};
use datafusion::optimizer::AnalyzerRule;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

/// Runs after types are coerced.
#[derive(Debug)]
pub(crate) struct CorrelatedAggregates;

impl AnalyzerRule for CorrelatedAggregates {
    fn name(&self) -> &'static str {
        "correlated_aggregates"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        Ok(plan.transform_up_with_subqueries_dyn(rewrite_node)?.data)
    }
}

fn rewrite_node(node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    if node.apply_subqueries_dyn(|_| Ok(TreeNodeRecursion::Stop))? != TreeNodeRecursion::Stop {
        return Ok(Transformed::no(node));
    }
    let schema = merge_schema(&node.inputs());
    let names = NamePreserver::new(&node);
    let is_projection = matches!(node, LogicalPlan::Projection(_));
    let node = node.map_expressions_dyn(|expr| {
        let name = names.save(&expr);
        let expr = expr.transform_up_dyn(|expr| match corrected(&expr, &schema)? {
            Some(corrected) => Ok(Transformed::yes(corrected)),
            // The optimizer would fail one of its own assertions.
            None if is_projection && matches!(expr, Expr::SetComparison(_)) => {
                not_impl_err!("{}", crate::messages::SUBQUERY_AS_VALUE)
            }
            None => Ok(Transformed::no(expr)),
        })?;
        Ok(if expr.transformed { expr.update_data(|expr| name.restore(expr)) } else { expr })
    })?;
    match node.data {
        LogicalPlan::Join(join) if node.transformed => with_filters_outside(join).map(Transformed::yes),
        _ => Ok(node),
    }
}

/// Moves the conditions that have correlated scalar subqueries out of `ON`, where none may stand, if the join means the same then.
fn with_filters_outside(mut join: Join) -> Result<LogicalPlan> {
    let mut kept = Vec::new();
    let mut above = Vec::new();
    for condition in join.filter.take().map(split_conjunction_owned).unwrap_or_default() {
        let mut columns: Vec<Column> = Vec::new();
        condition.apply_dyn(|expr| {
            if let Expr::ScalarSubquery(subquery) = expr {
                columns.extend(subquery.outer_ref_columns.iter().filter_map(|outer| match outer {
                    Expr::OuterReferenceColumn(_, column) => Some(column.clone()),
                    _ => None,
                }));
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        let is_only_of =
            |side: &LogicalPlan| columns.iter().chain(condition.column_refs()).all(|column| side.schema().has_column(column));
        let side = match join.join_type {
            _ if columns.is_empty() => None,
            JoinType::Inner => {
                above.push(condition);
                continue;
            }
            JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti if is_only_of(&join.right) => Some(&mut join.right),
            JoinType::Right | JoinType::RightSemi | JoinType::RightAnti if is_only_of(&join.left) => Some(&mut join.left),
            _ => None,
        };
        match side {
            Some(side) => *side = Arc::new(LogicalPlan::Filter(Filter::try_new(condition, Arc::clone(side))?)),
            None => kept.push(condition),
        }
    }
    join.filter = conjunction(kept);
    let join = LogicalPlan::Join(join);
    Ok(match conjunction(above) {
        Some(condition) => LogicalPlan::Filter(Filter::try_new(condition, Arc::new(join))?),
        None => join,
    })
}

fn corrected(expr: &Expr, outer: &DFSchema) -> Result<Option<Expr>> {
    // The comparison with each row, and the result for no rows.
    let (subquery, comparison, of_none) = match expr {
        Expr::Exists(Exists { subquery, negated }) => (subquery, None, *negated),
        Expr::InSubquery(InSubquery { expr, subquery, negated }) => {
            (subquery, Some((expr, if *negated { Operator::NotEq } else { Operator::Eq })), *negated)
        }
        Expr::SetComparison(SetComparison { expr, subquery, op, quantifier }) => {
            (subquery, Some((expr, *op)), *quantifier == SetQuantifier::All)
        }
        _ => return Ok(None),
    };
    if subquery.outer_ref_columns.is_empty() {
        return Ok(None);
    }
    let Some(row) = Row::of(&subquery.subquery, outer)? else { return refuse_other_forms(&subquery.subquery).map(|()| None) };
    let of_row = match comparison {
        Some((left, op)) => binary_expr((**left).clone(), op, row.values[0].clone()),
        None => lit(!of_none),
    };
    Ok(Some(match conjunction(row.conditions) {
        Some(is_there) => when(is_there, of_row).otherwise(lit(of_none))?,
        None => of_row,
    }))
}

fn is_correlated(plan: &LogicalPlan) -> bool {
    !plan.all_out_ref_exprs().is_empty()
}

fn is_correlated_total(aggregate: &Aggregate) -> bool {
    aggregate.group_expr.is_empty() && is_correlated(&aggregate.input)
}

/// Refuses what the join would drop: the row of an aggregate that [`Row::of`] does not reach, that of a grand total, and `OFFSET`.
fn refuse_other_forms(plan: &LogicalPlan) -> Result<()> {
    let walk = plan.apply_dyn(|node| match node {
        // What a lateral join refers to is its own.
        LogicalPlan::Subquery(_) => Ok(TreeNodeRecursion::Jump),
        LogicalPlan::Aggregate(aggregate) if is_correlated_total(aggregate) => not_impl_err!(
            "a correlated aggregate without GROUP BY at this place of a subquery. Write it as a scalar subquery: (SELECT count(*) …) > 0"
        ),
        LogicalPlan::Aggregate(aggregate) if matches!(aggregate.group_expr[..], [Expr::GroupingSet(_)]) && is_correlated(&aggregate.input) => {
            not_impl_err!("ROLLUP, CUBE or GROUPING SETS in a correlated subquery")
        }
        LogicalPlan::Limit(limit) if !matches!(limit.get_skip_type()?, SkipType::Literal(0)) && is_correlated(&limit.input) => {
            not_impl_err!("OFFSET in a correlated subquery. Count its rows: (SELECT count(*) …) > 1")
        }
        _ => Ok(TreeNodeRecursion::Continue),
    });
    walk.map(|_| ())
}

/// The only row of a subquery, as expressions of the query around it.
struct Row {
    values: Vec<Expr>,
    /// The row is there if all of these are true.
    conditions: Vec<Expr>,
}

impl Row {
    /// `None` unless the plan only picks and filters the row of a correlated aggregate without `GROUP BY`.
    fn of(plan: &LogicalPlan, outer: &DFSchema) -> Result<Option<Self>> {
        let input = match plan {
            LogicalPlan::Aggregate(aggregate) if is_correlated_total(aggregate) => return Self::of_total(aggregate).map(Some),
            LogicalPlan::Projection(_)
            | LogicalPlan::Filter(_)
            | LogicalPlan::SubqueryAlias(_)
            | LogicalPlan::Sort(_)
            | LogicalPlan::Distinct(Distinct::All(_)) => plan.inputs()[0],
            LogicalPlan::Limit(limit) => match (limit.get_skip_type(), limit.get_fetch_type()) {
                (Ok(SkipType::Literal(0)), Ok(FetchType::Literal(None | Some(1..)))) => &limit.input,
                _ => return Ok(None),
            },
            _ => return Ok(None),
        };
        // The columns that another correlated subquery refers to would be gone.
        let has_correlated = plan.apply_subqueries_dyn(|subquery| {
            let is_free = matches!(subquery, LogicalPlan::Subquery(subquery) if subquery.outer_ref_columns.is_empty());
            Ok(if is_free { TreeNodeRecursion::Continue } else { TreeNodeRecursion::Stop })
        })? == TreeNodeRecursion::Stop;
        let Some(mut row) = Self::of(input, outer)?.filter(|_| !has_correlated) else { return Ok(None) };
        let inlined = |expr: &Expr| {
            let inlined = expr.clone().unalias().transform_up_dyn(|expr| match expr {
                Expr::Column(column) => Ok(Transformed::yes(row.values[input.schema().index_of_column(&column)?].clone())),
                Expr::OuterReferenceColumn(_, column) if outer.has_column(&column) => Ok(Transformed::yes(Expr::Column(column))),
                other => Ok(Transformed::no(other)),
            });
            inlined.map(|inlined| inlined.data)
        };
        match plan {
            LogicalPlan::Projection(projection) => row.values = projection.expr.iter().map(inlined).collect::<Result<_>>()?,
            LogicalPlan::Filter(filter) => row.conditions.push(inlined(&filter.predicate)?),
            _ => {}
        }
        Ok(Some(row))
    }

    fn of_total(aggregate: &Aggregate) -> Result<Self> {
        let value = |call: &Expr| {
            let total = LogicalPlanBuilder::from(Arc::clone(&aggregate.input)).aggregate(Vec::<Expr>::new(), [call.clone()])?;
            let columns = total.schema().columns().into_iter().map(Expr::Column);
            Ok(scalar_subquery(Arc::new(total.project(columns)?.build()?)))
        };
        Ok(Self { values: aggregate.aggr_expr.iter().map(value).collect::<Result<_>>()?, conditions: Vec::new() })
    }
}
