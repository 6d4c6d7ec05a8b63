//! Virtual columns that function calls compute from a text, a list or a map. `scan/values.rs` computes and caches their values.

use std::sync::Arc;

use arrow::datatypes::{Field, Fields, Schema};
use datafusion::common::plan_err;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::physical_expr::expressions::{Column, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use flightcache_datafusion::fields::{Call, FieldPath};
use flightcache_datafusion::kernels::with_kernels;
use flightcache_proto::Result;
use flightcache_table::ColumnSource;

use crate::filter::of_expression;
use crate::guard;

/// The nested function calls that compute a virtual column from a text column, bound to the server's SQL functions.
pub(crate) struct BoundCalls {
    /// The column or nested field that is the input of the innermost function call.
    pub(super) text: Field,
    /// The nested calls, as an expression over a schema that has only `text`.
    expr: Arc<dyn PhysicalExpr>,
}

impl BoundCalls {
    /// Binds the function calls that `path` applies to its column. Returns `None` if `path` applies no functions.
    pub(super) fn of(path: &FieldPath, table: &Fields, functions: &SessionState) -> Result<Option<Self>> {
        if path.calls.is_empty() {
            return Ok(None);
        }
        let text = path.without_calls().field(table, "text").with_nullable(true);
        let schema = Schema::new(vec![text.clone()]);
        let bind = |text: Arc<dyn PhysicalExpr>, call @ Call { function, returns, .. }: &Call| {
            let constants = call.arguments(&text.data_type(&schema)?)?;
            let arguments = std::iter::once(text).chain(constants.into_iter().map(lit)).collect();
            let options = Arc::clone(functions.config_options());
            let call = ScalarFunctionExpr::try_new(functions.udf(function)?, arguments, &schema, options)?;
            if call.return_type() == returns {
                Ok(Arc::new(call) as _)
            } else {
                plan_err!("{function} does not return {returns}")
            }
        };
        let expr = path.calls.iter().try_fold(Arc::new(Column::new("text", 0)) as _, bind);
        Ok(Some(Self { text, expr: with_kernels(&expr.map_err(|error| of_expression(&error))?, &schema) }))
    }

    /// Returns the source of the computed column in a file, given the source of the text column.
    pub(super) fn source(&self, path: &FieldPath, text: &ColumnSource, result: &Field) -> ColumnSource {
        let identity = format!("{:?}", path.calls.iter().map(Call::written).collect::<Vec<_>>());
        let kernel = if let [call] = &path.calls[..] { call.of_lists(self.text.data_type()) } else { None };
        let computed = || Ok(text.computed(self.text.data_type(), &self.expr, kernel, &identity, result.data_type()));
        // If the input is a constant, the functions are evaluated immediately, so run them under resource limits.
        let is_constant = matches!(text, ColumnSource::Constant(_));
        let source = if is_constant { guard::confine("the expression", 0, computed) } else { computed() };
        source.unwrap_or_else(|error| ColumnSource::Unreadable(None, error))
    }
}
