//! Keeps the errors of the groups that are dropped. An overflow or a division by zero fails a statement, whichever group has it.
//!
//! - The arguments of all aggregates are evaluated for every row, before any row is dropped.
//! - No row is dropped unless the magnitudes of all terms prove that no sum overflows.
//! - No row is dropped if an expression over the aggregates' results may fail.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, RecordBatch};
use arrow::datatypes::{DataType, Decimal128Type, Int64Type, Schema, UInt64Type};
use datafusion::common::Result;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::ScalarFunctionExpr;
use datafusion::physical_expr::expressions::{BinaryExpr, CaseExpr, CastExpr, Column, IsNotNullExpr, IsNullExpr, Literal};
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};

use crate::Expr;
use crate::task::evaluate;

/// The functions that mark a value for the planner, and return it.
const MARKERS: [&str; 3] = ["_canonical", "_opaque", "_unordered"];

/// The parts of an aggregate that may fail for a group.
#[derive(Clone, Debug, Default)]
pub(super) struct Checks {
    /// The computed arguments and filters, apart from the terms of `sums`.
    computed: Vec<Expr>,
    /// The term of each sum that may overflow, and the magnitude at which it does.
    sums: Vec<(Expr, f64)>,
}

impl Checks {
    /// Collects the checks of `aggregate`. `inputs` has the arguments or the state columns of each of its functions.
    pub(super) fn of(aggregate: &AggregateExec, inputs: &[Vec<Expr>]) -> Self {
        let mut checks = Self::default();
        for (function, inputs) in aggregate.aggr_expr().iter().zip(inputs) {
            match (function.fun().name(), &inputs[..], sum_limit(function.field().data_type())) {
                ("sum", [term], Some(limit)) => checks.sums.push((Arc::clone(term), limit)),
                _ => checks.computed.extend(inputs.iter().cloned()),
            }
        }
        if *aggregate.mode() == AggregateMode::Partial {
            checks.computed.extend(aggregate.filter_expr().iter().flatten().cloned());
        }
        let schema = aggregate.input().schema();
        checks.computed.retain(|expr| may_fail(expr, &schema));
        checks
    }

    /// Fails if an argument fails for a row of `batch`. Otherwise returns the greatest share of its type's range that the batch
    /// can add to a sum. No sum overflows while the shares of all batches add up to less than 1.
    pub(super) fn range_share(&self, batch: &RecordBatch) -> Result<f64> {
        evaluate(&self.computed, batch)?;
        self.sums.iter().try_fold(0.0, |share: f64, (term, limit)| Ok(share.max(magnitude(&evaluate([term], batch)?[0]) / limit)))
    }
}

/// Returns a magnitude, in units of the last digit, that a sum of the type `result` can hold with a margin for rounding. Returns
/// `None` if the sum cannot overflow.
fn sum_limit(result: &DataType) -> Option<f64> {
    match *result {
        // A sum of decimals has 10 more digits than its terms, unless that exceeds 38 digits.
        DataType::Float64 | DataType::Decimal128(..38, _) => None,
        DataType::Decimal32(..) => Some(9e8),
        DataType::Decimal64(..) => Some(9e17),
        DataType::Decimal128(..) => Some(9e37),
        _ => Some(9e18),
    }
}

/// Returns an upper bound for the sum of the magnitudes of `terms`, which is infinite for an unsupported type.
fn magnitude(terms: &ArrayRef) -> f64 {
    fn total<T: Copy>(terms: &[T], magnitude: impl Fn(T) -> u128) -> f64 {
        terms.iter().fold(0, |total, &term| magnitude(term).saturating_add(total)) as f64
    }
    match terms.data_type() {
        DataType::Int64 => total(terms.as_primitive::<Int64Type>().values(), |term| term.unsigned_abs().into()),
        DataType::UInt64 => total(terms.as_primitive::<UInt64Type>().values(), u128::from),
        DataType::Decimal128(..) => total(terms.as_primitive::<Decimal128Type>().values(), i128::unsigned_abs),
        _ => f64::INFINITY,
    }
}

/// Returns whether `expr` may fail for some row. It returns true unless all parts of `expr` are known not to.
pub(super) fn may_fail(expr: &Expr, schema: &Schema) -> bool {
    let is_safe = |part: &Expr| {
        let result = part.data_type(schema)?;
        Ok(if let Some(binary) = part.downcast_ref::<BinaryExpr>() {
            use Operator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or, StringConcat};
            result.is_floating() || matches!(binary.op(), And | Or | Eq | NotEq | Lt | LtEq | Gt | GtEq | StringConcat)
        } else if let Some(cast) = part.downcast_ref::<CastExpr>() {
            let from = cast.expr().data_type(schema)?;
            cast.is_bigger_cast(&from)
                || from.is_numeric() && result == DataType::Float64
                || from.is_integer() && matches!(result, DataType::Decimal128(20.., 0))
        } else if let Some(call) = part.downcast_ref::<ScalarFunctionExpr>() {
            MARKERS.contains(&call.name()) || call.name() == "round" && result.is_floating()
        } else {
            part.is::<Column>()
                || part.is::<Literal>()
                || part.is::<CaseExpr>()
                || part.is::<IsNullExpr>()
                || part.is::<IsNotNullExpr>()
        })
    };
    expr.exists(|part| is_safe(part).map(|is_safe: bool| !is_safe)).unwrap_or(true)
}

#[cfg(test)]
mod tests {
    use arrow::array::Int64Array;
    use arrow::datatypes::Field;
    use datafusion::physical_expr::expressions::{binary, cast, col, lit};

    use super::*;

    #[test]
    fn only_expressions_that_are_known_to_succeed_are_safe() {
        let schema = Schema::new(vec![Field::new("n", DataType::Int64, true)]);
        let n = col("n", &schema).unwrap();
        let double = cast(Arc::clone(&n), &schema, DataType::Float64).unwrap();
        assert!(!may_fail(&binary(lit(1.0), Operator::Divide, double, &schema).unwrap(), &schema));
        assert!(may_fail(&binary(lit(1_i64), Operator::Divide, Arc::clone(&n), &schema).unwrap(), &schema));
        assert!(may_fail(&cast(n, &schema, DataType::Int8).unwrap(), &schema));
    }

    #[test]
    fn terms_of_both_signs_count_towards_an_overflow() {
        let checks = Checks { computed: Vec::new(), sums: vec![(Arc::new(Column::new("", 0)), 9e18)] };
        let share = |terms: Vec<i64>| {
            checks
                .range_share(&RecordBatch::try_from_iter([("", Arc::new(Int64Array::from(terms)) as ArrayRef)]).unwrap())
                .unwrap()
        };
        assert!(share(vec![1 << 61, -1 << 61]) < 1.0);
        assert!(share(vec![-1 << 62, 1 << 62, -1 << 62]) > 1.0);
    }
}
