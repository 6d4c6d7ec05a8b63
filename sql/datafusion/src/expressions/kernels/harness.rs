//! Compares kernels with the expressions that they replace. An expression is SQL over the columns `a`, `b`, `c` and so on.

use std::sync::{Arc, LazyLock};

use arrow::array::{ArrayRef, RecordBatch};
use datafusion::common::DFSchema;
use datafusion::execution::SessionState;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::prelude::SessionContext;

use super::{Expr, KernelExpr, with_kernels};
use crate::expressions::checked::Operation;
use crate::expressions::{amended, calendar};

/// Asserts that a kernel computes the outermost call of `sql`, with the result of `DataFusion`.
#[track_caller]
pub(super) fn assert_taken(sql: &str, columns: &[ArrayRef]) {
    assert!(compare(sql, columns), "no kernel computed {sql} of {columns:?}");
}

/// Asserts that the outermost call of `sql` is left to `DataFusion`, whose result or error is unchanged.
#[track_caller]
pub(super) fn assert_declined(sql: &str, columns: &[ArrayRef]) {
    assert!(!compare(sql, columns), "a kernel computed {sql} of {columns:?}");
}

/// Asserts that kernels change no result or error of `sql`, for the whole columns and for slices of them. Returns whether a kernel
/// computed the outermost call for the whole columns.
#[track_caller]
pub(super) fn compare(sql: &str, columns: &[ArrayRef]) -> bool {
    let columns = ('a'..='z').zip(columns).map(|(name, column)| (name.to_string(), Arc::clone(column), true));
    let batch = RecordBatch::try_from_iter_with_nullable(columns).unwrap();
    let original = plan(sql, &batch);
    let faster = with_kernels(&original, batch.schema_ref());
    let rows = batch.num_rows();
    for batch in [batch.clone(), batch.slice(rows / 3, rows / 2), batch.slice(rows / 2, rows.min(1)), batch.slice(rows, 0)] {
        let evaluate = |expr: &Expr| {
            let result = expr.evaluate(&batch).and_then(|result| result.into_array(batch.num_rows()));
            result.inspect(|result| result.to_data().validate_full().unwrap()).map_err(|error| error.strip_backtrace())
        };
        assert_eq!(evaluate(&faster), evaluate(&original), "{sql} of {:?}", batch.columns());
    }
    faster.downcast_ref::<KernelExpr>().is_some_and(|call| (call.kernel)(&call.operands(&batch).unwrap()).is_some())
}

fn plan(sql: &str, batch: &RecordBatch) -> Expr {
    static SESSION: LazyLock<SessionState> = LazyLock::new(|| {
        let session = SessionContext::new();
        let others = [calendar::date_bin(), calendar::date_trunc(), amended::log(), amended::list_contains()];
        for function in amended::functions_of_scans().into_iter().chain(others).chain(Operation::ALL.map(Operation::function)) {
            session.register_udf(Arc::unwrap_or_clone(function));
        }
        let mut state = session.state();
        state.config_mut().options_mut().sql_parser.map_string_types_to_utf8view = false;
        state
    });
    let schema = Arc::new(DFSchema::try_from(batch.schema()).unwrap());
    let simplifier = ExprSimplifier::new(SimplifyContext::builder().with_schema(Arc::clone(&schema)).build());
    let expr = simplifier.coerce(SESSION.create_logical_expr(sql, &schema).unwrap(), &schema).unwrap();
    SESSION.create_physical_expr(simplifier.simplify(expr).unwrap(), &schema).unwrap()
}
