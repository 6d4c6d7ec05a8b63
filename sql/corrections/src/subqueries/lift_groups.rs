//! Decorrelates aggregates, windows, limits and `DISTINCT`. These must process the rows for each outer row separately, so the
//! correlated conditions become their grouping or partition keys.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::{DFSchema, Result, not_impl_err};
use datafusion::functions_window::row_number::row_number;
use datafusion::logical_expr::expr::GroupingSet;
use datafusion::logical_expr::{
    Aggregate, DistinctOn, Expr, ExprFunctionExt as _, ExprSchemable as _, JoinType, Limit, LogicalPlan, Operator, Window,
    binary_expr, cast, lit, when,
};
use flightcache_dialect::walk::ExprWalks as _;

use super::lift::{Lifted, is_domain};
use super::outer::Outer;
use super::plans::{columns, distinct, filter, join, named, project};

/// Returns whether distinct values of type `inner` stay distinct when they are coerced for a comparison with type `outer`. If so,
/// an outer value matches at most one group.
fn keeps_values_apart(inner: &DataType, outer: &DataType) -> bool {
    inner == outer || (inner.is_integer() && outer.is_integer()) || (inner.is_string() && outer.is_string())
}

/// Replaces a NULL in `value` with the result of the aggregate `call` for empty input, such as 0 for `count`. `value` is the
/// aggregate's column after a left join.
pub(super) fn or_empty(call: &Expr, value: Expr, schema: &DFSchema) -> Result<Expr> {
    match call {
        Expr::Alias(alias) => or_empty(&alias.expr, value, schema),
        Expr::AggregateFunction(call) => match call.func.default_value(&value.get_type(schema)?) {
            Ok(empty) if !empty.is_null() => when(value.clone().is_not_null(), value).otherwise(lit(empty)),
            _ => Ok(value),
        },
        _ => Ok(value),
    }
}

impl Outer<'_> {
    /// Splits a correlated condition `inner = outer` into `(inner, operator, outer)`, if `inner` can serve as a grouping key.
    fn as_key(&self, condition: &Expr, schema: &DFSchema) -> Result<Option<(Expr, Operator, Expr)>> {
        let Expr::BinaryExpr(equality) = condition else { return Ok(None) };
        if matches!(equality.op, Operator::Eq | Operator::IsNotDistinctFrom) {
            for (inner, outer) in [(&*equality.left, &*equality.right), (&*equality.right, &*equality.left)] {
                if self.columns_of([inner])?.is_empty()
                    && !outer.any_column_refs()
                    && keeps_values_apart(&inner.get_type(schema)?, &outer.get_type(schema)?)
                {
                    return Ok(Some((inner.clone(), equality.op, outer.clone())));
                }
            }
        }
        Ok(None)
    }

    /// Rewrites the correlated conditions of `input` as equalities between key columns and outer values, and returns those key
    /// columns. Also joins in the outer columns that `exprs` refer to.
    pub(super) fn keyed(&self, input: Lifted, exprs: &[Expr]) -> Result<(Lifted, Vec<Expr>)> {
        let mut needed = self.columns_of(exprs)?;
        for condition in &input.conditions {
            if condition.any_column_refs() && self.as_key(condition, input.plan.schema())?.is_none() {
                needed = self.columns_of(exprs.iter().chain(&input.conditions))?;
            }
        }
        let input = self.bind(input, needed)?;
        let mut outputs = columns(input.plan.schema());
        let mut conditions = Vec::new();
        let mut keys: Vec<(Expr, Operator, Expr)> = Vec::new();
        let mut decided = Vec::new();
        for condition in &input.conditions {
            let Some((inner, op, outer)) = self.as_key(condition, input.plan.schema())? else {
                // This correlated condition cannot become a grouping key. If it reads the subquery's columns, evaluate it here,
                // using the outer values that were joined in. If it reads only outer columns, keep pulling it up.
                if condition.any_column_refs() {
                    decided.push(input.resolve(condition.clone())?);
                } else {
                    conditions.push(condition.clone());
                }
                continue;
            };
            let (output, key) =
                if inner.try_as_col().is_some_and(is_domain) { self.define_domain(inner) } else { self.names.define(inner) };
            outputs.push(output);
            // Two keys that equal the same outer value must equal each other. Filtering on that avoids a group for each of their
            // combinations.
            if let Some((other, ..)) = keys.iter().find(|other| other.1 == op && other.2 == outer) {
                decided.push(binary_expr(key.clone(), op, other.clone()));
            }
            conditions.push(binary_expr(key.clone(), op, outer.clone()));
            keys.push((key, op, outer));
        }
        let plan = filter(project(input.plan, outputs)?, decided)?;
        Ok((Lifted { plan, conditions, order: input.order }, keys.into_iter().map(|(key, ..)| key).collect()))
    }

    /// Decorrelates an aggregate by adding the correlation keys to its grouping keys. An outer row without matches gets no result
    /// row, even if the aggregate has no `GROUP BY`.
    pub(super) fn groups(&self, node: &Aggregate) -> Result<Lifted> {
        for call in &node.aggr_expr {
            if !call.any_column_refs() && call.exists_dyn(|expr| Ok(matches!(expr, Expr::OuterReferenceColumn(..))))? {
                return not_impl_err!(
                    "an aggregate of the outer query's columns within a subquery. Compute it in a subquery in FROM"
                );
            }
        }
        let (input, keys) = self.keyed(self.lift(&node.input)?, &[&node.group_expr[..], &node.aggr_expr].concat())?;
        let resolve = |expr: &Expr| {
            let resolved = input.resolve(expr.clone())?;
            Ok(if resolved == *expr { resolved } else { resolved.unalias().alias(expr.schema_name().to_string()) })
        };
        let resolve_all = |exprs: &[Expr]| exprs.iter().map(resolve).collect::<Result<Vec<_>>>();
        let groups = match &node.group_expr[..] {
            [Expr::GroupingSet(GroupingSet::GroupingSets(sets))] if sets.iter().all(|set| !set.is_empty()) => {
                let sets = sets.iter().map(|set| Ok([resolve_all(set)?, keys.clone()].concat()));
                vec![Expr::GroupingSet(GroupingSet::GroupingSets(sets.collect::<Result<_>>()?))]
            }
            [Expr::GroupingSet(_)] => {
                return not_impl_err!(
                    "a grand total of ROLLUP, CUBE or GROUPING SETS in a correlated subquery. Add it with UNION ALL"
                );
            }
            exprs => [resolve_all(exprs)?, keys].concat(),
        };
        let calls = resolve_all(&node.aggr_expr)?;
        Ok(Lifted::new(LogicalPlan::Aggregate(Aggregate::try_new(Arc::new(input.plan), groups, calls)?), input.conditions))
    }

    pub(super) fn aggregate(&self, node: &Aggregate) -> Result<Lifted> {
        let groups = self.groups(node)?;
        if !node.group_expr.is_empty() {
            return Ok(groups);
        }
        // An aggregate without `GROUP BY` must return a row for every outer row, even if nothing matches.
        let domain = self.domain(&self.columns_of(&groups.conditions)?)?;
        let on = groups.conditions.into_iter().map(|condition| domain.resolve(condition)).collect::<Result<_>>()?;
        let mut outputs = columns(domain.plan.schema());
        let plan = join(domain.plan, JoinType::Left, groups.plan, on)?;
        for (call, column) in node.aggr_expr.iter().zip(node.schema.columns()) {
            outputs.push(named(or_empty(call, column.clone().into(), plan.schema())?, &column));
        }
        Ok(Lifted::new(project(plan, outputs)?, domain.conditions))
    }

    pub(super) fn window(&self, node: &Window) -> Result<Lifted> {
        let (input, keys) = self.keyed(self.lift(&node.input)?, &node.window_expr)?;
        let calls = node.window_expr.iter().map(|call| {
            let mut resolved = input.resolve(call.clone())?.unalias_nested().data;
            if let Expr::WindowFunction(window) = &mut resolved {
                window.params.partition_by.splice(..0, keys.iter().cloned());
            }
            Ok(resolved.alias(call.schema_name().to_string()))
        });
        let calls = calls.collect::<Result<_>>()?;
        Ok(Lifted { plan: LogicalPlan::Window(Window::try_new(calls, Arc::new(input.plan))?), ..input })
    }

    /// Adds a `row_number()` in the subquery's sort order, partitioned by the correlation keys and `within`. Returns the new plan
    /// and that column.
    fn numbered(&self, input: Lifted, within: &[Expr]) -> Result<(Lifted, Expr)> {
        let (input, mut keys) = self.keyed(input, within)?;
        for expr in within {
            keys.push(input.resolve(expr.clone())?);
        }
        let mut call = row_number().partition_by(keys);
        if !input.order.is_empty() {
            call = call.order_by(input.order.clone());
        }
        let (call, number) = self.names.define(call.build()?);
        Ok((Lifted { plan: LogicalPlan::Window(Window::try_new(vec![call], Arc::new(input.plan))?), ..input }, number))
    }

    pub(super) fn limit(&self, node: &Limit) -> Result<Lifted> {
        let given = |count: &Option<Box<Expr>>| {
            count.as_deref().filter(|count| !matches!(count, Expr::Literal(value, _) if value.is_null())).cloned()
        };
        let (input, number) = self.numbered(self.lift(&node.input)?, &[])?;
        let position = match given(&node.skip) {
            Some(skip) => cast(number, DataType::Int64) - skip,
            None => number,
        };
        let after_skip = given(&node.skip).map(|_| position.clone().gt(lit(0_i64)));
        self.restrict(input, after_skip.into_iter().chain(given(&node.fetch).map(|fetch| position.lt_eq(fetch))).collect())
    }

    pub(super) fn distinct(&self, rows: &LogicalPlan) -> Result<Lifted> {
        let (input, keys) = self.keyed(self.lift(rows)?, &[])?;
        Ok(Lifted::new(distinct(project(input.plan, [columns(rows.schema()), keys].concat())?), input.conditions))
    }

    pub(super) fn distinct_on(&self, node: &DistinctOn) -> Result<Lifted> {
        let sorted = self.sort(self.lift(&node.input)?, node.sort_expr.as_deref().unwrap_or_default())?;
        let (input, number) = self.numbered(sorted, &node.on_expr)?;
        self.project(self.restrict(input, vec![number.eq(lit(1_u64))])?, &node.select_expr, &node.schema)
    }
}
