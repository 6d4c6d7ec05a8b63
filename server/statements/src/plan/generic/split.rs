//! Splits a plan into the comparisons that its only scan can evaluate, and the rest.
//!
//! For example, `WHERE tenant = 7 AND ts > now() AND s LIKE 'x%'` has two comparisons, and the rest keeps `s LIKE 'x%'`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::catalog::TableProvider;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, ScalarValue};
use datafusion::execution::SessionState;
use datafusion::logical_expr::builder::LogicalTableSource;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{Expr, ExprSchemable as _, Filter, LogicalPlan, TableScan, Volatility, binary_expr, lit};
use datafusion::physical_expr::{PhysicalExpr, create_physical_expr};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, contains, has_node, has_subexpression};
use flightcache_engine::filter::only_compares;
use flightcache_pipeline::barrier::is_barrier;

use crate::plan::comparison::{Comparison, unnamed};
use crate::plan::key::{may_be_in_constant, volatility};
use crate::plan::walk::scanned;

/// Maximum number of nodes in a plan that is split. The limit bounds the recursion over the plan.
const MAX_NODES: usize = 64;

pub(super) struct Split {
    /// The plan without its comparisons of columns with constants. Its scan holds only the table's schema, not the open table.
    pub(super) rest: LogicalPlan,
    pub(super) table: Arc<dyn TableProvider>,
    scan: LogicalPlan,
    /// The comparisons, expressed over the columns of `scan`.
    comparisons: Vec<Expr>,
}

impl Split {
    /// Splits a plan into its comparisons of columns with constants, and the remaining plan.
    ///
    /// Returns `None` unless the plan is a chain of nodes above one scan, has a comparison that can be pushed to the scan, and
    /// otherwise calls only immutable functions.
    pub(super) fn of(plan: &LogicalPlan) -> Option<Self> {
        use LogicalPlan::{Aggregate, Distinct, Limit, Projection, Sort, SubqueryAlias, Window};
        let mut nodes = 0;
        let has_other = has_node(plan, |node| {
            nodes += 1;
            let is_known = matches!(node, LogicalPlan::TableScan(_) | LogicalPlan::Filter(_) | Projection(_) | SubqueryAlias(_))
                || matches!(node, Aggregate(_) | Distinct(_) | Limit(_) | Sort(_) | Window(_));
            nodes > MAX_NODES || !(is_known || is_barrier(node))
        });
        if has_other {
            return None;
        }
        let mut scan = None;
        let mut comparisons = Vec::new();
        let rest = plan.clone().transform_up_dyn(|node| {
            Ok(Transformed::yes(match node {
                LogicalPlan::TableScan(own) => {
                    scan = Some(LogicalPlan::TableScan(own.clone()));
                    LogicalPlan::TableScan(TableScan { source: Arc::new(LogicalTableSource::new(own.source.schema())), ..own })
                }
                LogicalPlan::Filter(Filter { predicate, input, .. }) => {
                    let mut kept = split_conjunction(&predicate);
                    kept.retain(|conjunct| over_scan(conjunct, &input).map(|moved| comparisons.push(moved)).is_none());
                    match conjunction(kept.into_iter().cloned()) {
                        Some(kept) => LogicalPlan::Filter(Filter::try_new(kept, input)?),
                        None => Arc::unwrap_or_clone(input),
                    }
                }
                other => other,
            }))
        });
        let rest = rest.ok().filter(|_| !comparisons.is_empty())?.data;
        let may_vary = has_subexpression(&rest, |part| volatility(part) != Volatility::Immutable);
        let scan = scan.filter(|_| !may_vary)?;
        Some(Self { rest, table: scanned(&scan)?, scan, comparisons })
    }

    pub(super) fn compared_columns(&self) -> BTreeSet<usize> {
        let columns = self.comparisons.iter().flat_map(Expr::column_refs);
        columns.filter_map(|column| self.scan.schema().maybe_index_of_column(column)).collect()
    }

    /// Returns the comparisons with their constants folded.
    /// Returns `None` if folding fails, or leaves a comparison that could fail for some row.
    pub(super) fn filters(&self, state: &SessionState) -> Option<Vec<Arc<dyn PhysicalExpr>>> {
        let schema = self.scan.schema();
        let mut filters = Vec::new();
        let mut others = self.comparisons.clone();
        others.retain(|comparison| in_column_type(comparison, schema).map(|plain| filters.push(plain)).is_none());
        if let Some(others) = conjunction(others) {
            let filter = LogicalPlan::Filter(Filter::try_new(others, Arc::new(self.scan.clone())).ok()?);
            let LogicalPlan::Filter(filter) = state.optimizer().optimize(filter, state, |_, _| {}).ok()? else { return None };
            // Accept only comparisons that cannot fail. They were pushed below the security barriers of views, where an error
            // could reveal a hidden row.
            (matches!(*filter.input, LogicalPlan::TableScan(_)) && only_compares(&filter.predicate, schema)).then_some(())?;
            filters.push(filter.predicate);
        }
        let context = PhysicalPlanningContext::default();
        let physical = |filter| create_physical_expr(filter, schema, state.execution_props(), &context).ok();
        filters.iter().flat_map(split_conjunction).map(physical).collect()
    }
}

/// Returns whether a filter condition should be kept out of the cached plan, and applied separately in each execution. The
/// condition must be likely to change between executions. After constant folding, it must consist only of comparisons.
fn is_comparing(condition: &Expr, schema: &DFSchema) -> bool {
    let mut pending = vec![condition];
    while let Some(term) = pending.pop().map(unnamed) {
        match term {
            Expr::BinaryExpr(binary) if binary.op.is_logic_operator() => pending.extend([&*binary.left, &*binary.right]),
            Expr::IsNull(operand) if matches!(**operand, Expr::Column(_)) || value_of(operand).is_some() => {}
            _ if Comparison::of(term, schema).is_some() => {}
            // Also accept a comparison of a local timestamp column with `now()`. The column is wrapped in a time zone
            // conversion, but the optimizer moves that conversion to the constant.
            _ if contains(term, |part| volatility(part) == Volatility::Stable)
                && !contains(term, |part| !matches!(part, Expr::Column(_)) && !may_be_in_constant(part)) => {}
            _ => return false,
        }
    }
    condition.any_column_refs()
}

/// Rewrites a conjunct over the output of `input` to use the scan's columns. Returns `None` unless it passes `is_comparing`
/// and can be pushed down to the scan.
fn over_scan(conjunct: &Expr, input: &LogicalPlan) -> Option<Expr> {
    is_comparing(conjunct, input.schema()).then_some(())?;
    let columns = conjunct.column_refs().into_iter().map(|column| Some((column, scanned_column(column, input)?)));
    let columns: HashMap<&Column, Expr> = columns.collect::<Option<_>>()?;
    let renamed = unnamed(conjunct).clone().transform_up_dyn(|part| {
        Ok(part.try_as_col().and_then(|column| columns.get(column).cloned()).map_or(Transformed::no(part), Transformed::yes))
    });
    Some(renamed.ok()?.data)
}

fn scanned_column(column: &Column, mut input: &LogicalPlan) -> Option<Expr> {
    let mut at = input.schema().maybe_index_of_column(column)?;
    loop {
        match input {
            LogicalPlan::TableScan(scan) if scan.projection.is_none() && scan.fetch.is_none() => {
                return Some(input.schema().qualified_field(at).into());
            }
            LogicalPlan::Projection(projection) => {
                at = projection.input.schema().maybe_index_of_column(unnamed(&projection.expr[at]).try_as_col()?)?;
            }
            LogicalPlan::Sort(sort) if sort.fetch.is_none() => {}
            LogicalPlan::Filter(_) | LogicalPlan::SubqueryAlias(_) => {}
            other if is_barrier(other) => {}
            _ => return None,
        }
        input = input.inputs().first()?;
    }
}

/// Rewrites a comparison so that the column is not cast, and the literals have the column's type. Returns `None` if that would
/// require evaluating an expression.
///
/// This lets most executions skip the optimizer.
fn in_column_type(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let comparison = Comparison::of(expr, schema)?;
    let column = Expr::Column(comparison.column.clone());
    let data_type = column.get_type(schema).ok()?;
    let mut literals = comparison.constants.iter().map(|constant| exactly_as(value_of(constant)?, &data_type).map(lit));
    Some(match expr {
        Expr::InList(list) => column.in_list(literals.collect::<Option<_>>()?, list.negated),
        Expr::Between(between) if !between.negated => {
            column.clone().gt_eq(literals.next()??).and(column.lt_eq(literals.next()??))
        }
        Expr::BinaryExpr(binary) => {
            let operator = if binary.left.any_column_refs() { binary.op } else { binary.op.swap()? };
            binary_expr(column, operator, literals.next()??)
        }
        _ => return None,
    })
}

fn value_of(constant: &Expr) -> Option<ScalarValue> {
    match unnamed(constant) {
        Expr::Literal(value, _) if !value.is_null() => Some(value.clone()),
        Expr::Cast(cast) => exactly_as(value_of(&cast.expr)?, cast.field.data_type()),
        _ => None,
    }
}

/// Converts `value` to the type `to`, or returns `None` if comparisons with the value could give different results. Floats
/// always give `None`, because the optimizer has to normalize them before they are compared.
fn exactly_as(value: ScalarValue, to: &DataType) -> Option<ScalarValue> {
    let from = value.data_type();
    if from == *to {
        let is_plain =
            matches!(to, DataType::Timestamp(..) | DataType::Date32 | DataType::FixedSizeBinary(_) | DataType::Boolean);
        return (is_plain || to.is_integer() || to.is_string() || to.is_decimal()).then_some(value);
    }
    (from.is_integer() && to.is_integer() || from.is_string() && to.is_string()).then(|| value.cast_to(to).ok())?
}

#[cfg(test)]
mod tests {
    use datafusion::prelude::SessionContext;

    use super::*;

    /// Plans `sql`, and extracts its comparisons with constants. Returns the remaining plan, and the comparisons as text.
    async fn split(sql: &str) -> Option<(LogicalPlan, String)> {
        let context = SessionContext::new();
        context.sql("CREATE TABLE t (a INT, b INT, s VARCHAR)").await.unwrap();
        let state = context.state();
        let plan = state.create_logical_plan(sql).await.unwrap();
        let split = Split::of(&state.analyzer().execute_and_check(plan, state.config_options(), |_, _| {}).unwrap())?;
        let filters: Vec<String> = split.filters(&state)?.iter().map(ToString::to_string).collect();
        Some((split.rest, filters.join(", ")))
    }

    #[tokio::test]
    async fn comparisons_follow_their_columns_to_the_scan() {
        let sql = |value, pattern| {
            format!(
                "SELECT * FROM (SELECT a AS b, b AS a, s FROM t) WHERE {value} < a AND s LIKE '{pattern}' AND b BETWEEN 1 AND 2"
            )
        };
        let (rest, filters) = split(&sql("5", "x%")).await.unwrap();
        assert_eq!(filters, "b@1 > 5, a@0 >= 1, a@0 <= 2");
        assert_eq!(split(&sql("3 + 4", "x%")).await.unwrap(), (rest.clone(), "a@0 >= 1, a@0 <= 2, b@1 > 7".to_owned()));
        assert_ne!(split(&sql("5", "y%")).await.unwrap().0, rest);
    }

    #[tokio::test]
    async fn nothing_is_moved_that_would_change_a_result() {
        for sql in [
            "SELECT * FROM (SELECT a FROM t LIMIT 3) WHERE a = 1",
            "SELECT * FROM (SELECT a, sum(b) OVER () FROM t) WHERE a = 1",
            "SELECT * FROM (SELECT DISTINCT ON (b) a FROM t) WHERE a = 1",
            "SELECT * FROM (SELECT -a AS a FROM t) WHERE a = 1",
            "SELECT a FROM t WHERE a = 1 OR b / a = 1",
            "SELECT * FROM (SELECT a, -b AS b FROM t) WHERE a = 1 OR b = 1",
            "SELECT a FROM t WHERE s::INT = 1",
            "SELECT a FROM t WHERE a::TINYINT = 1",
            "SELECT a FROM t WHERE a < random()",
            "SELECT now() FROM t WHERE a = 1",
            "SELECT (SELECT max(a) FROM t) FROM t WHERE a = 1",
        ] {
            assert!(split(sql).await.is_none(), "{sql}");
        }
    }
}
