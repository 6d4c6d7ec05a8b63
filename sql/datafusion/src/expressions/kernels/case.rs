//! The kernel of a `CASE` whose conditions and results are cheap, as in `coalesce` of columns. It computes them for all rows, and
//! picks from whole columns. `DataFusion` filters the batch for each branch, and merges the results.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayData, ArrayRef, AsArray as _, BooleanArray, make_array};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer};
use arrow::datatypes::{ArrowNativeType, DataType, Schema};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::{ColumnarValue, Operator};
use datafusion::physical_expr::ScalarFunctionExpr;
use datafusion::physical_expr::expressions::{BinaryExpr, CaseExpr, CastExpr, Column, IsNotNullExpr, IsNullExpr, Literal};
use flightcache_grouping::arrays::interleave;

use super::{Call, Expr, Kernel, KernelExpr};
use crate::expressions::casts::cast_never_fails;

/// Maximum number of branches, since each costs a pass over all rows. `DataFusion`'s own passes cost more for texts.
const MAX_BRANCHES: usize = 8;
const MAX_TEXT_BRANCHES: usize = 16;

pub(super) fn choose(call: &Call<'_>) -> Option<Kernel> {
    let case = call.expr.downcast_ref::<CaseExpr>()?;
    // `AND` and `OR` with checked arithmetic are rewritten to `CASE true WHEN …`.
    let first = usize::from(case.expr().is_some());
    (first == 0 || call.constant(0) == Some(&true.into())).then_some(())?;
    let branches = case.when_then_expr();
    let count = branches.len();
    // The first condition runs for all rows anyway.
    (count <= MAX_TEXT_BRANCHES && call.expr.children()[first + 1..].iter().all(|it| is_cheap(it, call.schema))).then_some(())?;
    let results = || branches.iter().map(|(_, then)| then).chain(case.else_expr());
    let returns = call.return_type()?;
    let has_type = |expr: &Expr, wanted: &DataType| expr.data_type(call.schema).is_ok_and(|own| own == *wanted);
    let is_text = returns.is_string();
    let is_worthwhile = if is_text {
        // `DataFusion` is fast for a single branch between constants.
        results().all(|it| it.is::<Literal>() || it.is::<Column>()) && (count > 1 || results().any(|it| it.is::<Column>()))
    } else {
        count <= MAX_BRANCHES
            && (returns == DataType::Boolean || returns.is_numeric() && matches!(returns.primitive_width(), Some(4 | 8 | 16)))
    };
    let are_conditions = branches.iter().all(|(when, _)| has_type(when, &DataType::Boolean));
    (is_worthwhile && are_conditions && results().all(|result| has_type(result, &returns))).then_some(())?;
    let null = ColumnarValue::Scalar(ScalarValue::try_new_null(&returns).ok()?);
    Some(Arc::new(move |operands| {
        let operands = &operands[first..];
        let rows = operands.iter().find_map(|it| if let ColumnarValue::Array(array) = it { Some(array.len()) } else { None })?;
        let true_rows = |branch: usize| {
            let (values, nulls) = operands[2 * branch].to_array(rows).ok()?.as_boolean_opt()?.clone().into_parts();
            Some(nulls.map_or_else(|| values.clone(), |nulls| &values & nulls.inner()))
        };
        let conditions = (0..count).map(true_rows).collect::<Option<Vec<_>>>()?;
        let results = (0..count).map(|branch| &operands[2 * branch + 1]).chain([operands.get(2 * count).unwrap_or(&null)]);
        let mut results = results.map(|it| it.to_array(if is_text { 1 } else { rows }).ok()).collect::<Option<Vec<_>>>()?;
        if is_text {
            return pick_texts(&conditions, &results, rows);
        }
        let otherwise = results.pop()?;
        conditions.iter().zip(&results).rev().try_fold(otherwise, |otherwise, (is_true, then)| pick(is_true, then, &otherwise))
    }))
}

/// Numbers each row's branch, and copies all texts at once. A result that is constant has only one row.
fn pick_texts(conditions: &[BooleanBuffer], results: &[ArrayRef], rows: usize) -> Option<ArrayRef> {
    let mut chosen = vec![conditions.len(); rows];
    for (branch, is_true) in conditions.iter().enumerate().rev() {
        is_true.set_indices().for_each(|row| chosen[row] = branch);
    }
    let last: Vec<usize> = results.iter().map(|result| result.len().saturating_sub(1)).collect();
    let places: Vec<_> = chosen.into_iter().enumerate().map(|(row, branch)| (branch, row.min(last[branch]))).collect();
    interleave(&results.iter().map(AsRef::as_ref).collect::<Vec<_>>(), &places).ok()
}

/// Returns the number or Boolean of `then` in the rows of `is_true`, and that of `otherwise` in all other rows.
fn pick(is_true: &BooleanBuffer, then: &ArrayRef, otherwise: &ArrayRef) -> Option<ArrayRef> {
    fn values<T: ArrowNativeType>(is_true: &BooleanBuffer, then: &ArrayData, otherwise: &ArrayData) -> Buffer {
        let then = then.buffer::<T>(0);
        let mut values = otherwise.buffer::<T>(0)[..is_true.len()].to_vec();
        is_true.set_indices().for_each(|row| values[row] = then[row]);
        values.into()
    }
    let bits = |then: &BooleanBuffer, otherwise: &BooleanBuffer| &(is_true & then) | &(&!is_true & otherwise);
    let valid =
        |array: &ArrayRef| array.nulls().map_or_else(|| BooleanBuffer::new_set(array.len()), |nulls| nulls.inner().clone());
    let nulls = Some(NullBuffer::new(bits(&valid(then), &valid(otherwise))));
    if let (Some(then), Some(otherwise)) = (then.as_boolean_opt(), otherwise.as_boolean_opt()) {
        return Some(Arc::new(BooleanArray::new(bits(then.values(), otherwise.values()), nulls)));
    }
    let values = match then.data_type().primitive_width() {
        Some(4) => values::<u32>,
        Some(8) => values::<u64>,
        _ => values::<i128>,
    }(is_true, &then.to_data(), &otherwise.to_data());
    ArrayData::builder(then.data_type().clone()).len(then.len()).add_buffer(values).nulls(nulls).build().ok().map(make_array)
}

/// Returns whether an expression is cheap and rarely fails, so that it may also be computed for rows that do not need its value.
fn is_cheap(expr: &Expr, schema: &Schema) -> bool {
    use Operator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or};
    let kernel = expr.downcast_ref::<KernelExpr>();
    let expr = kernel.map_or(expr, |kernel| &kernel.original);
    let is_plain = |cast: &CastExpr| {
        let to = cast.cast_type();
        let widens = |from: &DataType| from.is_signed_integer() && matches!(to, DataType::Int64 | DataType::Float64);
        cast.expr().data_type(schema).is_ok_and(|from| widens(&from) || cast_never_fails(&from, to))
    };
    let adds = |call: &ScalarFunctionExpr| matches!(call.name(), "checked_add" | "checked_subtract");
    let is_known = expr.is::<Column>()
        || expr.is::<Literal>()
        || expr.is::<IsNullExpr>()
        || expr.is::<IsNotNullExpr>()
        || expr.is::<CaseExpr>() && kernel.is_some()
        || expr.downcast_ref::<BinaryExpr>().is_some_and(|it| matches!(it.op(), And | Or | Eq | NotEq | Lt | LtEq | Gt | GtEq))
        || expr.downcast_ref().is_some_and(is_plain)
        || expr.downcast_ref().is_some_and(adds);
    is_known && expr.children().into_iter().all(|child| is_cheap(child, schema))
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, Int64Array, StringArray};

    use super::super::harness::{assert_declined, assert_taken};
    use super::*;

    #[test]
    fn columns_can_be_results() {
        let texts = |step| Arc::new((0..40).map(|n| (n % step > 0).then(|| "é".repeat(n))).collect::<StringArray>()) as ArrayRef;
        for sql in ["coalesce(a, b)", "coalesce(a, b, 'none')", "CASE WHEN b IS NULL THEN a END"] {
            assert_taken(sql, &[texts(2), texts(3)]);
        }
    }

    #[test]
    fn the_first_true_condition_chooses_the_label() {
        let column: [ArrayRef; 1] = [Arc::new((-20..20).map(|n| (n % 7 != 3).then_some(n)).collect::<Int64Array>())];
        assert_taken("CASE WHEN a < 0 THEN 'low' WHEN a < 10 THEN 'a long text in the middle' ELSE 'high' END", &column);
        assert_taken("CASE WHEN a % 2 = 0 THEN NULL WHEN a BETWEEN 1 AND 9 THEN '' WHEN a IS NULL THEN 'none' END", &column);
        // The second condition would fail for a row that the first one takes.
        assert_declined("CASE WHEN a = 0 THEN 'zero' WHEN 10 / a > 1 THEN 'small' END", &column);
    }
}
