//! Converts a filter into a pruning predicate, which is evaluated on row group statistics.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::common::ScalarValue;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{
    BinaryExpr, CastExpr, Column, InListExpr, IsNotNullExpr, IsNullExpr, Literal, NotExpr,
};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_optimizer::pruning::{PruningPredicate, PruningPredicateBuilder};
use flightcache_datafusion::monotone::can_prune;
use flightcache_frontend::markers::Marker;

use super::Predicate;

type Expr = Arc<dyn PhysicalExpr>;

/// The `DataFusion` pruning predicate of a filter, which rules out row groups by their statistics. It is built once per filter.
pub(in crate::filter) struct Pruning {
    pub(in crate::filter) predicate: PruningPredicate,
    pub(in crate::filter) nan_matches: NanMatches,
}

/// The float columns in which a NaN could satisfy a filter. They are listed separately for NaNs that sort below all numbers and
/// NaNs that sort above.
///
/// In a SQL filter, every NaN sorts above all numbers. A client's serialized predicate may use Arrow's order, in which a
/// negative NaN sorts below all numbers. For example, no NaN satisfies `a < 5` in SQL, and no NaN satisfies `a > 1 AND a < 5`
/// in either order, so pruning by these filters needs no NaN counts.
#[derive(Default)]
pub(in crate::filter) struct NanMatches {
    pub(in crate::filter) below: HashSet<String>,
    pub(in crate::filter) above: HashSet<String>,
}

impl Pruning {
    /// Builds the test for `filter`. Returns `None` if statistics cannot rule anything out.
    pub(super) fn new(filter: &Predicate) -> Option<Self> {
        let builder = PruningPredicateBuilder::new().with_file_schema(Arc::clone(&filter.table));
        let predicate = builder.try_build(Arc::clone(filter.announced())).ok()?;
        can_prune(&predicate).then(|| Self { predicate, nan_matches: NanMatches::of(filter) })
    }
}

impl NanMatches {
    fn of(filter: &Predicate) -> Self {
        let mut canonical = HashSet::new();
        let mut plain = HashSet::new();
        for conjunct in &filter.conjuncts {
            // The result can be ignored, because the closure never returns an error.
            let _ = conjunct.physical().apply(|expr| {
                if let Some((Marker::Canonical, operand)) = Marker::of_physical(expr) {
                    canonical.extend(collect_columns(operand).iter().map(|column| column.name().to_owned()));
                }
                plain.extend(expr.downcast_ref::<Column>().map(Column::name));
                // Do not descend into function calls and NULL tests. Pruning never uses the minimum and maximum of the columns
                // inside them.
                let is_opaque = expr.is::<ScalarFunctionExpr>() || expr.is::<IsNullExpr>() || expr.is::<IsNotNullExpr>();
                Ok(if is_opaque { TreeNodeRecursion::Jump } else { TreeNodeRecursion::Continue })
            });
        }
        let mut matches = Self::default();
        for &at in filter.columns.iter().filter(|&&at| filter.table.field(at).data_type().is_floating()) {
            let column = filter.table.field(at).name();
            let may_match = |is_negative| {
                let mut conjuncts = filter.conjuncts.iter().filter(|conjunct| conjunct.columns().contains(&at));
                !conjuncts.any(|conjunct| Nan { column, is_negative }.fails(conjunct.physical()))
            };
            if may_match(true) && plain.contains(column.as_str()) {
                matches.below.insert(column.clone());
            }
            if may_match(false) || may_match(true) && canonical.contains(column) {
                matches.above.insert(column.clone());
            }
        }
        matches
    }
}

/// A hypothetical positive or negative NaN in a column, used to check whether a filter could match such a value.
#[derive(Clone, Copy)]
struct Nan<'a> {
    column: &'a str,
    is_negative: bool,
}

impl Nan<'_> {
    /// Returns `true` if a row that contains this NaN certainly does not satisfy `condition`.
    fn fails(self, condition: &Expr) -> bool {
        if let Some(list) = condition.downcast_ref::<InListExpr>() {
            return !list.negated() && self.is_below_numbers(list.expr()).is_some() && list.list().iter().all(is_number);
        }
        if let Some(call) = condition.downcast_ref::<NotExpr>().and_then(|not| not.arg().downcast_ref::<ScalarFunctionExpr>()) {
            return call.name() == "isnan" && call.args().iter().any(|argument| self.is_below_numbers(argument).is_some());
        }
        let Some(binary) = condition.downcast_ref::<BinaryExpr>() else { return false };
        let (operand, operator) = match (binary.left(), *binary.op(), binary.right()) {
            (left, Operator::And, right) => return self.fails(left) || self.fails(right),
            (left, Operator::Or, right) => return self.fails(left) && self.fails(right),
            (left, operator, right) if is_number(right) => (left, Some(operator)),
            (left, operator, right) if is_number(left) => (right, operator.swap()),
            _ => return false,
        };
        matches!(
            (operator, self.is_below_numbers(operand)),
            (Some(Operator::Eq), Some(_))
                | (Some(Operator::Gt | Operator::GtEq), Some(true))
                | (Some(Operator::Lt | Operator::LtEq), Some(false))
        )
    }

    /// Returns whether this NaN sorts below all numbers when it is read through `operand`. Returns `None` unless `operand` is
    /// the NaN's column, possibly converted to another float type.
    fn is_below_numbers(self, operand: &Expr) -> Option<bool> {
        match (Marker::of_physical(operand), operand.downcast_ref::<CastExpr>()) {
            (Some((Marker::Canonical, inner)), _) => self.is_below_numbers(inner).map(|_| false),
            (_, Some(cast)) if cast.cast_type().is_floating() => self.is_below_numbers(cast.expr()),
            _ => (operand.downcast_ref::<Column>()?.name() == self.column).then_some(self.is_negative),
        }
    }
}

/// Whether an expression is a constant float other than NaN.
fn is_number(expr: &Expr) -> bool {
    match expr.downcast_ref::<Literal>().map(Literal::value) {
        Some(ScalarValue::Float64(Some(value))) => !value.is_nan(),
        Some(ScalarValue::Float32(Some(value))) => !value.is_nan(),
        Some(ScalarValue::Float16(Some(value))) => !value.is_nan(),
        _ => false,
    }
}
