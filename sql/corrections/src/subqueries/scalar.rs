//! Unnests scalar subqueries.

use std::sync::{Arc, LazyLock};

use arrow::array::{AsArray as _, BooleanArray};
use arrow::datatypes::{DataType, Int64Type};
use datafusion::common::{DFSchema, Result, exec_err};
use datafusion::functions_aggregate::expr_fn::{count, first_value, max};
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{
    Aggregate, ColumnarValue, Distinct, Expr, ExprSchemable as _, FetchType, JoinType, Limit, LogicalPlan, Operator, ScalarUDF,
    SkipType, Volatility, create_udf, lit, when,
};
use flightcache_frontend::error::{Because as _, Cause};

use super::lift::Lifted;
use super::lift_groups::or_empty;
use super::outer::Outer;
use super::plans::{Names, columns, inline, project};

/// Returns the function `checked_single_row(rows)`, which fails if the row count exceeds one, and is true otherwise.
pub(crate) fn single_row() -> Arc<ScalarUDF> {
    static FUNCTION: LazyLock<Arc<ScalarUDF>> = LazyLock::new(|| {
        let check = |arguments: &[ColumnarValue]| {
            let rows = &ColumnarValue::values_to_arrays(arguments)?[0];
            if rows.as_primitive::<Int64Type>().iter().flatten().any(|rows| rows > 1) {
                return exec_err!("a scalar subquery returned more than one row. Add an aggregate, or ORDER BY and LIMIT 1")
                    .because(Cause::TooManyRows);
            }
            Ok(ColumnarValue::Array(Arc::new(BooleanArray::from(vec![true; rows.len()]))))
        };
        Arc::new(create_udf(
            "checked_single_row",
            vec![DataType::Int64],
            DataType::Boolean,
            Volatility::Immutable,
            Arc::new(check),
        ))
    });
    Arc::clone(&FUNCTION)
}

/// Groups `plan` by `keys`. Returns the aggregate and its last two columns: each group's row count, and `value` from an arbitrary
/// row of the group.
fn any_value(plan: LogicalPlan, keys: Vec<Expr>, value: Expr, names: &Names) -> Result<(LogicalPlan, [Expr; 2])> {
    let of = value.get_type(plan.schema())?;
    // `max` is faster than `first_value` for these types.
    let any = if of.is_integer() || of.is_decimal() || of.is_string() { max(value) } else { first_value(value, Vec::new()) };
    let (counting, rows) = names.define(count(lit(1_i64)));
    let (choosing, value) = names.define(any);
    Ok((LogicalPlan::Aggregate(Aggregate::try_new(Arc::new(plan), keys, vec![counting, choosing])?), [rows, value]))
}

fn only_value(rows: Expr, value: Expr) -> Result<Expr> {
    when(single_row().call(vec![rows]), value).end()
}

/// Makes the result of an uncorrelated scalar subquery nullable if the subquery may return no row. `DataFusion` assumes that the
/// result is never NULL if the selected column is non-nullable, or becomes so by simplification.
pub(super) fn nullable_if_empty(plan: LogicalPlan, names: &Names) -> Result<LogicalPlan> {
    let Some(column) = plan.schema().columns().pop().filter(|_| !has_one_row(&plan)) else {
        return Ok(plan);
    };
    let selected = Expr::from(column.clone());
    let declared = selected.get_type(plan.schema())?;
    // An aggregate without groups drops the metadata of a list's items, and then fails. So it receives the list without metadata.
    let plain = match &declared {
        DataType::List(item) if !item.metadata().is_empty() => DataType::new_list(item.data_type().clone(), true),
        other => other.clone(),
    };
    let selected = selected.cast_to(&plain, plan.schema())?;
    let (plan, [rows, value]) = any_value(plan, Vec::new(), selected, names)?;
    let value = only_value(rows, value)?;
    let value = if plain == declared { value } else { value.cast_to(&declared, plan.schema())? };
    project(plan, vec![value.alias(column.name)])
}

fn has_one_row(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Projection(_) | LogicalPlan::SubqueryAlias(_) => has_one_row(plan.inputs()[0]),
        LogicalPlan::Aggregate(node) => node.group_expr.is_empty(),
        LogicalPlan::EmptyRelation(node) => node.produce_one_row,
        _ => false,
    }
}

/// Returns whether a limit lets the first row through, if there is one.
pub(super) fn keeps_first_row(limit: &Limit) -> bool {
    matches!(
        (limit.get_skip_type(), limit.get_fetch_type()),
        (Ok(SkipType::Literal(0)), Ok(FetchType::Literal(None | Some(1..))))
    )
}

/// Returns whether an expression of an aggregate's columns is NULL when there are no rows, as `0.2 * avg(x)` is.
fn is_null_for_no_rows(expr: &Expr, node: &Aggregate) -> Result<bool> {
    match expr {
        Expr::Alias(alias) => is_null_for_no_rows(&alias.expr, node),
        Expr::Cast(cast) => is_null_for_no_rows(&cast.expr, node),
        Expr::BinaryExpr(binary) if matches!(binary.op, Operator::Plus | Operator::Minus | Operator::Multiply) => {
            Ok(is_null_for_no_rows(&binary.left, node)? || is_null_for_no_rows(&binary.right, node)?)
        }
        Expr::Column(column) => {
            Ok(or_empty(&node.aggr_expr[node.schema.index_of_column(column)?], expr.clone(), &node.schema)? == *expr)
        }
        _ => Ok(false),
    }
}

/// The result of a subquery that returns at most one row, as expressions that the outer query can evaluate.
pub(super) struct Row {
    pub(super) values: Vec<Expr>,
    /// The subquery returns its row only if all these conditions are true.
    conditions: Vec<Expr>,
}

impl Row {
    /// Builds an expression that yields `value` if the subquery returns a row. If it does not, the result is `otherwise`, or NULL
    /// by default.
    pub(super) fn choose(self, value: Expr, otherwise: Option<Expr>) -> Result<Expr> {
        match (conjunction(self.conditions), otherwise) {
            (None, _) => Ok(value),
            (Some(is_there), None) => when(is_there, value).end(),
            (Some(is_there), Some(otherwise)) => when(is_there, value).otherwise(otherwise),
        }
    }
}

impl Outer<'_> {
    /// Joins a scalar subquery to the outer rows, and returns the expression for its value.
    pub(super) fn scalar(&mut self, plan: &LogicalPlan) -> Result<Expr> {
        // Compute a value such as `0.2 * avg(x)` below the join, once for each group. It is then a plain column, which can become
        // a join key.
        if let LogicalPlan::Projection(projection) = plan
            && let LogicalPlan::Aggregate(total) = &*projection.input
            && total.group_expr.is_empty()
            && self.columns_of(&projection.expr)?.is_empty()
            && is_null_for_no_rows(&projection.expr[0], total)?
        {
            let lifted = self.project(self.groups(total)?, &projection.expr, &projection.schema)?;
            return Ok(self.left_join(lifted, plan.schema())?.remove(0));
        }
        if let Some(row) = self.only_row(plan)? {
            let value = row.values[0].clone();
            return row.choose(value, None);
        }
        if matches!(plan, LogicalPlan::Limit(limit) if matches!(limit.get_fetch_type(), Ok(FetchType::Literal(Some(..=1))))) {
            return Ok(self.left_join(self.lift(plan)?, plan.schema())?.remove(0));
        }
        let (lifted, keys) = self.keyed(self.lift(plan)?, &[])?;
        let key_count = keys.len();
        let (grouped, _) = any_value(lifted.plan, keys, columns(plan.schema()).remove(0), self.names)?;
        let schema = Arc::clone(grouped.schema());
        let values = self.left_join(Lifted::new(grouped, lifted.conditions), &schema)?;
        only_value(values[key_count].clone(), values[key_count + 1].clone())
    }

    fn left_join(&mut self, lifted: Lifted, schema: &DFSchema) -> Result<Vec<Expr>> {
        let inner = self.inner(lifted, schema)?;
        self.attach(JoinType::Left, inner.plan, inner.conditions)?;
        Ok(inner.values)
    }

    /// Decorrelates a subquery that is based on exactly one row: an aggregate without `GROUP BY`, or a query without `FROM`.
    /// Projections and filters of that row are allowed. Returns `None` for other plans.
    ///
    /// A left join is enough for the aggregate. An outer row without a match gets the result for an empty input, such as 0 for
    /// `count`.
    pub(super) fn only_row(&mut self, plan: &LogicalPlan) -> Result<Option<Row>> {
        let input = match plan {
            LogicalPlan::EmptyRelation(node) if node.produce_one_row => {
                return Ok(Some(Row { values: Vec::new(), conditions: Vec::new() }));
            }
            LogicalPlan::Aggregate(node) if node.group_expr.is_empty() => {
                let values = self.left_join(self.groups(node)?, &node.schema)?;
                let values = node.aggr_expr.iter().zip(values).map(|(call, value)| or_empty(call, value, self.joined.schema()));
                return Ok(Some(Row { values: values.collect::<Result<_>>()?, conditions: Vec::new() }));
            }
            _ if plan.expressions().iter().any(Expr::is_volatile) => return Ok(None),
            LogicalPlan::Limit(limit) if !keeps_first_row(limit) => return Ok(None),
            LogicalPlan::Projection(_)
            | LogicalPlan::Filter(_)
            | LogicalPlan::SubqueryAlias(_)
            | LogicalPlan::Sort(_)
            | LogicalPlan::Limit(_)
            | LogicalPlan::Distinct(Distinct::All(_)) => plan.inputs()[0],
            _ => return Ok(None),
        };
        let Some(mut row) = self.only_row(input)? else { return Ok(None) };
        let inlined = |expr: &Expr| self.localize(inline(expr.clone().unalias_nested().data, input.schema(), &row.values)?);
        match plan {
            LogicalPlan::Projection(node) => row.values = node.expr.iter().map(inlined).collect::<Result<_>>()?,
            LogicalPlan::Filter(node) => row.conditions.push(inlined(&node.predicate)?),
            _ => {}
        }
        Ok(Some(row))
    }
}
