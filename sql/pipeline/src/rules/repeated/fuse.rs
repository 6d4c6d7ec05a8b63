//! Merges two plans that return the same rows but different columns into one plan.
//!
//! The optimizer prunes each copy of a common table expression to the columns that its reader needs. The aggregates
//! `sum(a)` and `max(b)` by the same keys become one aggregate with both here, if their tables, filters and joins
//! are the same.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use datafusion::common::Column;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::{
    Aggregate, Expr, Filter, Join, LogicalPlan, Projection, SubqueryAlias, TableScanBuilder, TableSource, Window,
    build_join_schema,
};
use flightcache_dialect::walk::{ExprWalks as _, for_each_node};

use crate::rules::lazy_tables::is_same_table;

/// A plan that returns the columns of two merged plans. The first plan's columns keep their names.
pub(super) struct Fused {
    pub(super) plan: LogicalPlan,
    /// Maps each column of the second plan to its name in `plan`.
    pub(super) names: Names,
}

#[derive(Default)]
pub(super) struct Names(HashMap<Column, Column>);

impl Names {
    /// Rewrites an expression of the second plan to use the fused plan's columns. Returns `None` for an unknown column, and for a
    /// subquery, because subqueries compare their tables only by name.
    pub(super) fn apply(&self, expr: &Expr) -> Option<Expr> {
        let mut is_known = true;
        let renamed = expr.clone().transform_up_dyn(|part| {
            let name = part.try_as_col().map(|column| self.0.get(column));
            is_known &= name != Some(None);
            is_known &= !matches!(part, Expr::ScalarSubquery(_) | Expr::InSubquery(_) | Expr::Exists(_) | Expr::SetComparison(_));
            Ok(name.flatten().map_or(Transformed::no(part), |name| Transformed::yes(name.clone().into())))
        });
        is_known.then_some(renamed.ok()?.data)
    }

    /// Appends the expressions of `second` that `first` lacks, and returns the position in `first` of every expression of
    /// `second`.
    fn add(&self, first: &mut Vec<Expr>, second: &[Expr]) -> Option<Vec<usize>> {
        let position = |expr: &Expr| {
            let expr = self.apply(expr)?;
            let value = expr.clone().unalias();
            Some(first.iter().position(|known| known.clone().unalias() == value).unwrap_or_else(|| {
                // Rename the new column if its name is taken. Different expressions can share a name if the optimizer has
                // extracted a common subexpression in only one of the two plans.
                let is_taken = first.iter().any(|known| known.qualified_name() == expr.qualified_name());
                first.push(if is_taken { value.alias(format!("__fused_{}", first.len())) } else { expr });
                first.len() - 1
            }))
        };
        second.iter().map(position).collect()
    }
}

impl Fused {
    /// Records where the last columns of `second` are found in the merged `plan`. `positions` holds their indices in `plan`.
    ///
    /// Returns `None` if a column has different types in the two plans. This can happen with timestamp constants, which compare
    /// as equal even if their time zones differ.
    fn new(
        plan: LogicalPlan,
        second: &LogicalPlan,
        positions: impl DoubleEndedIterator<Item = usize>,
        mut names: Names,
    ) -> Option<Self> {
        for (at, own) in positions.rev().zip((0..second.schema().fields().len()).rev()) {
            let [fused, own] = [plan.schema().qualified_field(at), second.schema().qualified_field(own)];
            (fused.1.data_type() == own.1.data_type()).then_some(())?;
            names.0.insert(own.into(), fused.into());
        }
        Some(Self { plan, names })
    }
}

/// Merges two plans into one that has the columns of both. Returns `None` if their rows may differ or their column names
/// conflict.
pub(super) fn fuse(first: &LogicalPlan, second: &LogicalPlan) -> Option<Fused> {
    let all = 0..second.schema().fields().len();
    // Plan equality compares tables only by name, and all calls of a table function have the same name.
    if first == second && sources(first).iter().zip(&sources(second)).all(|(a, b)| is_same_table(a, b)) {
        return Fused::new(first.clone(), second, all, Names::default());
    }
    match (first, second) {
        (LogicalPlan::Projection(_), _) | (_, LogicalPlan::Projection(_)) => {
            let (mut exprs, a) = as_projection(first);
            let (wanted, b) = as_projection(second);
            let input = fuse(a, b)?;
            let positions = input.names.add(&mut exprs, &wanted)?;
            let plan = LogicalPlan::Projection(Projection::try_new(exprs, input.plan.into()).ok()?);
            Fused::new(plan, second, positions.into_iter(), Names::default())
        }
        (LogicalPlan::TableScan(a), LogicalPlan::TableScan(b)) => {
            (is_same_table(&a.source, &b.source) && a.filters == b.filters && a.fetch == b.fetch).then_some(())?;
            let wanted = b.projection.as_ref()?;
            let columns: BTreeSet<usize> = a.projection.as_ref()?.iter().chain(wanted).copied().collect();
            let scan = TableScanBuilder::from(a.clone()).with_projection(Some(columns.iter().copied().collect())).build().ok()?;
            let positions = wanted.iter().map(|column| columns.range(..column).count());
            Fused::new(LogicalPlan::TableScan(scan), second, positions, Names::default())
        }
        (LogicalPlan::SubqueryAlias(a), LogicalPlan::SubqueryAlias(b)) => {
            let Fused { plan, names } = fuse(&a.input, &b.input)?;
            let input = Arc::new(plan);
            let position = |column: &Column| input.schema().maybe_index_of_column(names.0.get(column)?);
            let positions: Vec<usize> = b.input.schema().columns().iter().map(position).collect::<Option<_>>()?;
            // Give up if the alias inserts a projection, which it does to rename duplicate columns.
            let alias =
                SubqueryAlias::try_new(Arc::clone(&input), a.alias.clone()).ok().filter(|new| Arc::ptr_eq(&new.input, &input))?;
            Fused::new(LogicalPlan::SubqueryAlias(alias), second, positions.into_iter(), Names::default())
        }
        (LogicalPlan::Filter(a), LogicalPlan::Filter(b)) => {
            let Fused { plan, names } = fuse(&a.input, &b.input)?;
            let predicate = names.apply(&b.predicate).filter(|predicate| *predicate == a.predicate)?;
            Some(Fused { plan: LogicalPlan::Filter(Filter::try_new(predicate, plan.into()).ok()?), names })
        }
        (LogicalPlan::Join(a), LogicalPlan::Join(b)) => fuse_joins(a, b),
        (LogicalPlan::Aggregate(a), LogicalPlan::Aggregate(b)) => {
            let input = fuse(&a.input, &b.input)?;
            let mut keys = a.group_expr.clone();
            let has_same_keys = input.names.add(&mut keys, &b.group_expr)?.into_iter().eq(0..a.group_expr.len());
            let mut calls = a.aggr_expr.clone();
            let positions = input.names.add(&mut calls, &b.aggr_expr)?;
            // Do not merge the aggregates if that adds a call with `ORDER BY`. One operator may be unable to satisfy the
            // different orders of its calls.
            let is_ordered =
                |call: &Expr| matches!(call.clone().unalias(), Expr::AggregateFunction(call) if !call.params.order_by.is_empty());
            (has_same_keys && !calls[a.aggr_expr.len()..].iter().any(is_ordered)).then_some(())?;
            let key_columns = all.len() - positions.len();
            let plan = LogicalPlan::Aggregate(Aggregate::try_new(input.plan.into(), keys, calls).ok()?);
            let positions = (0..key_columns).chain(positions.into_iter().map(|at| key_columns + at));
            Fused::new(plan, second, positions, Names::default())
        }
        (LogicalPlan::Window(a), LogicalPlan::Window(b)) => {
            let input = fuse(&a.input, &b.input)?;
            let mut calls = a.window_expr.clone();
            let positions = input.names.add(&mut calls, &b.window_expr)?;
            let order = |call: &Expr| match call.clone().unalias() {
                Expr::WindowFunction(call) => Some((call.params.partition_by, call.params.order_by)),
                _ => None,
            };
            calls[a.window_expr.len()..]
                .iter()
                .all(|call| order(call).is_some() && order(call) == order(&calls[0]))
                .then_some(())?;
            let input_columns = input.plan.schema().fields().len();
            let plan = LogicalPlan::Window(Window::try_new(calls, input.plan.into()).ok()?);
            Fused::new(plan, second, positions.into_iter().map(|at| input_columns + at), input.names)
        }
        _ => None,
    }
}

fn fuse_joins(a: &Join, b: &Join) -> Option<Fused> {
    let kind = |join: &Join| (join.join_type, join.null_equality, join.null_aware, join.filter.is_some());
    (kind(a) == kind(b)).then_some(())?;
    let left = fuse(&a.left, &b.left)?;
    let right = fuse(&a.right, &b.right)?;
    let on = b.on.iter().map(|(l, r)| left.names.apply(l).zip(right.names.apply(r))).collect::<Option<Vec<_>>>()?;
    // Give up if the two sides share a column name, as they may in a semi join. The combined map of names would be ambiguous.
    left.plan.schema().join(right.plan.schema()).ok()?;
    b.left.schema().join(b.right.schema()).ok()?;
    let mut names = Names(left.names.0.into_iter().chain(right.names.0).collect());
    (on == a.on && b.filter.as_ref().and_then(|filter| names.apply(filter)) == a.filter).then_some(())?;
    // A semi join returns only one side. Drop the other side's names, because a higher join may use them for different columns.
    names.0.retain(|column, _| b.schema.has_column(column));
    let schema = build_join_schema(left.plan.schema(), right.plan.schema(), &a.join_type).ok()?.into();
    Some(Fused { plan: LogicalPlan::Join(Join { left: left.plan.into(), right: right.plan.into(), schema, ..a.clone() }), names })
}

/// Returns the expressions and the input of a projection. Any other plan is treated as a projection of all its columns.
fn as_projection(plan: &LogicalPlan) -> (Vec<Expr>, &LogicalPlan) {
    match plan {
        LogicalPlan::Projection(projection) => (projection.expr.clone(), &projection.input),
        _ => (plan.schema().columns().into_iter().map(Expr::Column).collect(), plan),
    }
}

fn sources(plan: &LogicalPlan) -> Vec<Arc<dyn TableSource>> {
    let mut sources = Vec::new();
    for_each_node(plan, |node| {
        if let LogicalPlan::TableScan(scan) = node {
            sources.push(Arc::clone(&scan.source));
        }
    });
    sources
}
