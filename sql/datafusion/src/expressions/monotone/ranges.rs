//! Turns a comparison of a function of a column into ranges of the column itself, which statistics can decide.
//!
//! 1. The expression has to be a chain of the functions of `functions.rs`, from a column of integers, dates or timestamps.
//! 2. The chain is cut into steps wherever a value is of such a type again.
//! 3. From the outside in, each step turns ranges of its result into ranges of its operand (`step.rs`).
//!
//! For `strftime(CAST(ts AS DATE), '%Y-%m') = '2031-04'`, the outer step finds the days from April 1 to 30. The inner one finds
//! the timestamps of those days.

use std::cmp::Ordering;
use std::sync::Arc;

use arrow::datatypes::Schema;
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Operator::{self, And, Eq, Gt, GtEq, IsNotDistinctFrom, Lt, LtEq, NotEq, Or};
use datafusion::physical_expr::expressions::{BinaryExpr, CastExpr, Column, InListExpr, Literal, lit};
use flightcache_frontend::markers::Marker;

use super::functions::ordered_operand;
use super::step::{MonotoneFunction, Tests};
use super::{Expr, may_change_order};

/// Maximum length of a chain of expressions for which ranges are derived.
const MAX_CHAIN: usize = 12;
/// Maximum number of `IN` items that get a range each. A longer list is treated as one range from its minimum to its maximum.
const MAX_ITEMS: usize = 20;
/// Maximum number of range searches for one filter. Each search takes about 30 evaluations of 16 rows.
const MAX_SEARCHES: usize = 512;

/// Finds ranges for the conditions of one filter, with a bound on the work for all of them.
pub(super) struct RangeFinder<'a> {
    schema: &'a Schema,
    searches_left: usize,
}

/// Returns a condition on plain columns that is true wherever `filter` is, if `filter` compares functions of columns. Evaluating
/// the condition never fails.
pub(crate) fn implied_ranges(filter: &Expr, schema: &Schema) -> Option<Expr> {
    let mut finder = RangeFinder::new(schema);
    finder.implied(filter).filter(|_| finder.searches_left < MAX_SEARCHES)
}

impl<'a> RangeFinder<'a> {
    pub(super) fn new(schema: &'a Schema) -> Self {
        Self { schema, searches_left: MAX_SEARCHES }
    }

    /// Returns a condition on ranges of a column that includes all rows for which a comparison is true.
    ///
    /// Returns `None` if pruning handles the comparison directly, or if no ranges can be derived.
    pub(super) fn ranges(&mut self, condition: &Expr) -> Option<Expr> {
        let (compared, mut alternatives) = comparison(condition)?;
        let chain = std::iter::successors(Some(compared), |expr| ordered_operand(expr, self.schema));
        let chain: Vec<&Expr> = chain.take(MAX_CHAIN).collect();
        let (&column, functions) = chain.split_last().filter(|(innermost, _)| innermost.is::<Column>())?;
        let is_seen_through = |function: &&Expr| {
            function.is::<CastExpr>() && may_change_order(function, self.schema).is_ok_and(|may_change| !may_change)
                || matches!(Marker::of_physical(function), Some((Marker::Canonical, _)))
        };
        if functions.iter().all(is_seen_through) {
            return None;
        }
        let mut steps = Vec::new();
        for (function, operand) in functions.iter().zip(&chain[1..]).rev() {
            steps.extend(MonotoneFunction::over(&operand.data_type(self.schema).ok()?));
            steps.last_mut()?.compose(function)?;
        }
        for step in steps.iter().rev() {
            self.searches_left = self.searches_left.checked_sub(alternatives.len().max(1))?;
            alternatives = step.invert(&alternatives)?;
        }
        let test = |(operator, constant): (Operator, ScalarValue)| binary(Arc::clone(column), operator, lit(constant));
        let ranges = alternatives.into_iter().filter_map(|tests| tests.into_iter().map(test).reduce(|a, b| binary(a, And, b)));
        ranges.reduce(|a, b| binary(a, Or, b))
    }

    fn implied(&mut self, filter: &Expr) -> Option<Expr> {
        match filter.downcast_ref::<BinaryExpr>().map(|both| (both.left(), *both.op(), both.right())) {
            Some((left, And, right)) => {
                [left, right].into_iter().filter_map(|side| self.implied(side)).reduce(|a, b| binary(a, And, b))
            }
            Some((left, Or, right)) => Some(binary(self.implied(left)?, Or, self.implied(right)?)),
            _ if comparison(filter)?.0.is::<Column>() => Some(Arc::clone(filter)),
            _ => self.ranges(filter),
        }
    }
}

fn binary(left: Expr, operator: Operator, right: Expr) -> Expr {
    Arc::new(BinaryExpr::new(left, operator, right))
}

/// Splits a comparison with constants into the compared expression and a list of alternative tests. Wherever the condition is
/// true, at least one alternative passes.
pub(super) fn comparison(condition: &Expr) -> Option<(&Expr, Vec<Tests>)> {
    let constant = |expr: &Expr| Some(expr.downcast_ref::<Literal>()?.value().clone());
    let between = |low: &ScalarValue, high: &ScalarValue| vec![(GtEq, low.clone()), (LtEq, high.clone())];
    if let Some(list) = condition.downcast_ref::<InListExpr>().filter(|list| !list.negated()) {
        let mut items = list.list().iter().map(constant).collect::<Option<Vec<_>>>()?;
        items.retain(|item| !item.is_null());
        if items.len() <= MAX_ITEMS {
            return Some((list.expr(), items.iter().map(|item| between(item, item)).collect()));
        }
        let order = |a: &&ScalarValue, b: &&ScalarValue| a.partial_cmp(b).unwrap_or(Ordering::Equal);
        return Some((list.expr(), vec![between(items.iter().min_by(order)?, items.iter().max_by(order)?)]));
    }
    let both = condition.downcast_ref::<BinaryExpr>()?;
    let (compared, operator, value) = match constant(both.right()) {
        Some(value) => (both.left(), *both.op(), value),
        None => (both.right(), both.op().swap()?, constant(both.left())?),
    };
    let alternatives = match operator {
        _ if value.is_null() => return None,
        Eq | IsNotDistinctFrom => vec![between(&value, &value)],
        NotEq => vec![vec![(Lt, value.clone())], vec![(Gt, value)]],
        Lt | LtEq | Gt | GtEq => vec![vec![(operator, value)]],
        _ => return None,
    };
    Some((compared, alternatives))
}
