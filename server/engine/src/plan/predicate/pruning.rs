//! A filter as a test against statistics.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column as ColumnExpr, InListExpr, Literal};
use datafusion::physical_expr::{PhysicalExpr, split_conjunction};
use datafusion::physical_optimizer::pruning::{PruningPredicate, PruningPredicateBuilder};

/// `DataFusion`'s test of a filter against statistics. A predicate builds it once.
pub(in crate::plan) struct Pruning {
    pub(in crate::plan) predicate: PruningPredicate,
    /// Columns whose NaN values never match the filter, see [`bounded_columns`].
    pub(in crate::plan) bounded: HashSet<String>,
    /// Columns that Bloom filters are asked about.
    pub(in crate::plan) literal_columns: Vec<String>,
}

impl Pruning {
    /// `None` if statistics cannot rule anything out.
    pub(super) fn new(filter: &Arc<dyn PhysicalExpr>, table: &SchemaRef) -> Option<Self> {
        let predicate = PruningPredicateBuilder::new().with_file_schema(Arc::clone(table)).try_build(Arc::clone(filter)).ok()?;
        let literal_columns = predicate.literal_columns();
        (!predicate.always_true()).then(|| Self { predicate, bounded: bounded_columns(filter), literal_columns })
    }
}

/// The columns that the filter bounds from below and from above, as in `a > 1 AND a < 5`.
///
/// Statistics leave NaN out, while comparisons order it before or after all numbers. So statistics of floats may only be used if NaN cannot
/// match, which two bounds make sure of.
fn bounded_columns(predicate: &Arc<dyn PhysicalExpr>) -> HashSet<String> {
    let (mut below, mut above) = (HashSet::new(), HashSet::new());
    for conjunct in split_conjunction(predicate) {
        if let Some(list) = conjunct.downcast_ref::<InListExpr>()
            && let Some(column) = list.expr().downcast_ref::<ColumnExpr>()
            && !list.negated()
            && list.list().iter().all(is_number)
        {
            below.insert(column.name().to_owned());
            above.insert(column.name().to_owned());
        }
        let Some(comparison) = conjunct.downcast_ref::<BinaryExpr>() else { continue };
        let (left, right) = (comparison.left(), comparison.right());
        let (column, op) = match (left.downcast_ref::<ColumnExpr>(), right.downcast_ref::<ColumnExpr>()) {
            (Some(column), None) if is_number(right) => (column, Some(*comparison.op())),
            (None, Some(column)) if is_number(left) => (column, comparison.op().swap()),
            _ => continue,
        };
        if matches!(op, Some(Operator::Gt | Operator::GtEq | Operator::Eq)) {
            below.insert(column.name().to_owned());
        }
        if matches!(op, Some(Operator::Lt | Operator::LtEq | Operator::Eq)) {
            above.insert(column.name().to_owned());
        }
    }
    below.intersection(&above).cloned().collect()
}

/// Whether an expression is a number other than NaN and the infinities.
fn is_number(expr: &Arc<dyn PhysicalExpr>) -> bool {
    match expr.downcast_ref::<Literal>().map(Literal::value) {
        Some(ScalarValue::Float64(Some(value))) => value.is_finite(),
        Some(ScalarValue::Float32(Some(value))) => value.is_finite(),
        Some(ScalarValue::Float16(Some(value))) => value.is_finite(),
        _ => false,
    }
}
