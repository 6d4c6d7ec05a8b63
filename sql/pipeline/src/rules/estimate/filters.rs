//! The selectivity of predicates.
//!
//! Conjuncts apply one after the other, and each narrows its column. So `d >= 10 AND d < 20` is one range, and a conjunct that is
//! repeated or implied counts once.

use datafusion::common::ScalarValue;
use datafusion::logical_expr::utils::{iter_conjunction, split_binary};
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};

use super::values::number;
use super::{Estimate, Values, key_domains};

/// Selectivity assumed for a predicate that cannot be analysed.
const DEFAULT: f64 = 0.25;
/// Selectivity assumed for `<` or `>` between two columns.
const COLUMN_COMPARISON: f64 = 0.5;
/// Selectivity assumed for a pattern match, such as `LIKE`.
const PATTERN: f64 = 0.1;
/// Minimum selectivity of an equality on a column that has no distinct count.
const UNCOUNTED_EQUALITY: f64 = 0.01;

impl Estimate {
    /// Estimates the fraction of rows for which a predicate is true.
    pub(crate) fn selectivity(&self, predicate: &Expr) -> f64 {
        self.clone().narrow(predicate)
    }

    pub(super) fn filter(&mut self, predicate: &Expr) {
        let before = self.columns.clone();
        let fraction = self.narrow(predicate);
        for (column, before) in self.columns.iter_mut().zip(before) {
            // `own` is the fraction of rows that pass the conditions on this column. The conditions on other columns are
            // assumed to keep a random sample of those rows.
            let own = column.domain / before.domain;
            column.sample(self.rows * own, fraction / own);
        }
        self.rows = (self.rows * fraction).max(1.0);
    }

    /// Returns a predicate's selectivity, and narrows the columns that it compares with constants.
    fn narrow(&mut self, predicate: &Expr) -> f64 {
        iter_conjunction(predicate).map(|conjunct| self.narrow_by_conjunct(conjunct).clamp(0.0, 1.0)).product()
    }

    fn narrow_by_conjunct(&mut self, conjunct: &Expr) -> f64 {
        match conjunct {
            Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }) => self.any_of(&split_binary(conjunct, Operator::Or)),
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => match (is_constant(left), is_constant(right), op.swap()) {
                (false, true, _) => self.compare(left, *op, right),
                (true, false, Some(op)) => self.compare(right, op, left),
                _ => self.compare_columns(left, *op, right),
            },
            Expr::Between(between) if !between.negated => {
                self.compare(&between.expr, Operator::GtEq, &between.low)
                    * self.compare(&between.expr, Operator::LtEq, &between.high)
            }
            Expr::InList(list) if list.negated => 1.0 - self.clone().one_of(&list.expr, list.list.len(), None).min(1.0 - PATTERN),
            Expr::InList(list) => self.one_of(&list.expr, list.list.len(), None),
            Expr::Like(like) | Expr::SimilarTo(like) if like.negated => 1.0 - PATTERN,
            Expr::Like(_) | Expr::SimilarTo(_) => PATTERN,
            // Apply a minimum selectivity, because outer joins and functions produce NULLs that the statistics do not count.
            Expr::IsNull(inner) => self.values(inner).nulls.max(UNCOUNTED_EQUALITY),
            Expr::IsNotNull(inner) => {
                let values = self.values(inner);
                self.set(inner, Values { nulls: 0.0, ..values });
                1.0 - values.nulls
            }
            Expr::Not(inner) | Expr::IsFalse(inner) | Expr::IsNotTrue(inner) => (1.0 - self.selectivity(inner)).max(PATTERN),
            Expr::IsTrue(inner) => self.narrow(inner),
            Expr::Literal(value, _) => f64::from(*value == ScalarValue::Boolean(Some(true))),
            Expr::Column(_) => 0.5,
            _ => DEFAULT,
        }
    }

    /// Estimates the selectivity of an `OR`. Its branches are assumed to be disjoint if they all restrict the same column, and
    /// independent otherwise.
    fn any_of(&mut self, branches: &[&Expr]) -> f64 {
        let mut sum = 0.0;
        let mut none = 1.0;
        let mut merged: Option<Vec<Values>> = None;
        for branch in branches {
            let mut narrowed = self.clone();
            let fraction = narrowed.narrow(branch);
            sum += fraction;
            none *= 1.0 - fraction;
            let Some(merged) = &mut merged else {
                merged = Some(narrowed.columns);
                continue;
            };
            for (all, one) in merged.iter_mut().zip(narrowed.columns) {
                *all = Values { distinct: all.distinct + one.distinct, domain: all.domain + one.domain, ..all.union(one) };
            }
        }
        let mut are_disjoint = false;
        for (column, merged) in self.columns.iter_mut().zip(merged.unwrap_or_default()) {
            are_disjoint |= merged.domain <= column.domain;
            if merged.domain < column.domain {
                *column = Values { distinct: merged.distinct.min(column.distinct), ..merged };
            }
        }
        if are_disjoint { sum } else { 1.0 - none }
    }

    fn compare(&mut self, expr: &Expr, op: Operator, constant: &Expr) -> f64 {
        let value = constant.as_literal().and_then(number);
        let values = self.values(expr);
        let (low, high) = match (op, value) {
            (Operator::Eq | Operator::IsNotDistinctFrom, _) => return self.one_of(expr, 1, value),
            (Operator::NotEq | Operator::IsDistinctFrom, _) => {
                return (1.0 - values.nulls) * (1.0 - 1.0 / values.domain.max(2.0));
            }
            (Operator::RegexMatch | Operator::RegexIMatch, _) => return PATTERN,
            (Operator::RegexNotMatch | Operator::RegexNotIMatch, _) => return 1.0 - PATTERN,
            (Operator::Lt, Some(value)) => (f64::MIN, value - values.step()),
            (Operator::LtEq, Some(value)) => (f64::MIN, value),
            (Operator::Gt, Some(value)) => (value + values.step(), f64::MAX),
            (Operator::GtEq, Some(value)) => (value, f64::MAX),
            _ => return DEFAULT,
        };
        let Some((min, max)) = values.range else { return DEFAULT };
        let fraction = values.fraction_within(low, high);
        let range = Some((low.clamp(min, max), high.clamp(min, max)));
        let distinct = (values.distinct * fraction).max(1.0);
        self.set(expr, Values { distinct, domain: (values.domain * fraction).max(1.0), range, nulls: 0.0, ..values });
        fraction * (1.0 - values.nulls)
    }

    /// Estimates the selectivity of `expr` being equal to one of `count` constants. `value` is the constant if there is only one
    /// and it is numeric.
    fn one_of(&mut self, expr: &Expr, count: usize, value: Option<f64>) -> f64 {
        let values = self.values(expr);
        let count = (count as f64).clamp(1.0, values.domain);
        // Apply a minimum selectivity only if the number of distinct values is a guess. A known value range bounds that number
        // well enough.
        let least = if values.is_counted || values.range.is_some() { 0.0 } else { UNCOUNTED_EQUALITY };
        let range = value.map(|value| (value, value)).or(values.range);
        self.set(
            expr,
            Values { distinct: values.distinct.min(count), domain: count, is_counted: true, range, nulls: 0.0, ..values },
        );
        (count * (1.0 / values.domain).max(least)).min(1.0) * (1.0 - values.nulls)
    }

    fn compare_columns(&self, left: &Expr, op: Operator, right: &Expr) -> f64 {
        let equal = || 1.0 / key_domains(&[self.values(left), self.values(right)]).into_iter().fold(1.0, f64::max);
        match op {
            Operator::Eq | Operator::IsNotDistinctFrom => equal(),
            Operator::NotEq | Operator::IsDistinctFrom => (1.0 - equal()).max(COLUMN_COMPARISON),
            Operator::Lt | Operator::LtEq | Operator::Gt | Operator::GtEq => COLUMN_COMPARISON,
            _ => DEFAULT,
        }
    }

    /// Updates a column's estimate if `expr` is that column or an order-preserving cast of it.
    fn set(&mut self, expr: &Expr, values: Values) {
        let column = match expr {
            Expr::Cast(cast) if values.range.is_some() => cast.expr.try_as_col(),
            expr => expr.try_as_col(),
        };
        if let Some(at) = column.and_then(|column| self.schema.maybe_index_of_column(column)) {
            self.columns[at] = values;
        }
    }
}

/// Returns whether an expression refers to no columns, like a literal or an uncorrelated subquery.
fn is_constant(expr: &Expr) -> bool {
    !expr.any_column_refs()
}
