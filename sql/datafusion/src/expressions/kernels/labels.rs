//! The kernel of a `CASE` whose results are text literals or text columns, as in `coalesce` of columns. It numbers each row's
//! branch, and copies all texts at once. `DataFusion` filters the batch for each branch, and merges the results.

use std::sync::Arc;

use arrow::array::AsArray as _;
use arrow::datatypes::{DataType, Schema};
use datafusion::common::ScalarValue;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::logical_expr::{ColumnarValue, Operator};
use datafusion::physical_expr::expressions::{BinaryExpr, CaseExpr, CastExpr, Column, IsNotNullExpr, IsNullExpr, Literal};
use flightcache_grouping::arrays::interleave;

use super::{Call, Expr, Kernel};
use crate::expressions::casts::cast_never_fails;

/// Maximum number of branches, since each costs a pass over all rows.
const MAX_BRANCHES: usize = 16;

pub(super) fn choose(call: &Call<'_>) -> Option<Kernel> {
    let case = call.expr.downcast_ref::<CaseExpr>().filter(|case| case.expr().is_none())?;
    let branches = case.when_then_expr();
    let results: Vec<&Expr> = branches.iter().map(|(_, then)| then).chain(case.else_expr()).collect();
    let returns = call.return_type().filter(DataType::is_string)?;
    let is_ready = |result: &&Expr| {
        (result.is::<Literal>() || result.is::<Column>()) && result.data_type(call.schema).is_ok_and(|own| own == returns)
    };
    // `DataFusion` is fast for a single branch between constants.
    let is_worthwhile = branches.len() > 1 || results.iter().any(|result| result.is::<Column>());
    (branches.len() <= MAX_BRANCHES && is_worthwhile && results.iter().all(is_ready)).then_some(())?;
    // A kernel's operands are computed for all rows, which `CASE` does only with its first condition.
    let is_harmless = |when: &Expr| matches!(when.exists(|part| Ok(!is_cheap_and_total(part, call.schema))), Ok(false));
    branches[1..].iter().all(|(when, _)| is_harmless(when)).then_some(())?;
    let count = branches.len();
    let null = ColumnarValue::Scalar(ScalarValue::try_new_null(&returns).ok()?);
    Some(Arc::new(move |operands| {
        let rows = operands.iter().find_map(|it| if let ColumnarValue::Array(array) = it { Some(array.len()) } else { None })?;
        let mut chosen = vec![count; rows];
        for branch in (0..count).rev() {
            let condition = operands[2 * branch].to_array(rows).ok()?;
            let (values, nulls) = condition.as_boolean_opt()?.clone().into_parts();
            let is_true = nulls.map_or_else(|| values.clone(), |nulls| &values & nulls.inner());
            is_true.set_indices().for_each(|row| chosen[row] = branch);
        }
        let results = (0..count).map(|branch| &operands[2 * branch + 1]).chain([operands.get(2 * count).unwrap_or(&null)]);
        let results = results.map(|result| result.to_array(1).ok()).collect::<Option<Vec<_>>>()?;
        // A constant has only one row.
        let last: Vec<usize> = results.iter().map(|result| result.len().saturating_sub(1)).collect();
        let places: Vec<_> = chosen.into_iter().enumerate().map(|(row, branch)| (branch, row.min(last[branch]))).collect();
        interleave(&results.iter().map(AsRef::as_ref).collect::<Vec<_>>(), &places).ok()
    }))
}

/// Returns whether a node, apart from its children, takes little time and cannot fail.
fn is_cheap_and_total(expr: &Expr, schema: &Schema) -> bool {
    use Operator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or};
    let never_fails = |cast: &CastExpr| cast.expr().data_type(schema).is_ok_and(|from| cast_never_fails(&from, cast.cast_type()));
    expr.is::<Column>()
        || expr.is::<Literal>()
        || expr.is::<IsNullExpr>()
        || expr.is::<IsNotNullExpr>()
        || expr.downcast_ref::<BinaryExpr>().is_some_and(|it| matches!(it.op(), And | Or | Eq | NotEq | Lt | LtEq | Gt | GtEq))
        || expr.downcast_ref().is_some_and(never_fails)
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
