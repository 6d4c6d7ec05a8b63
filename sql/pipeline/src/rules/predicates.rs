//! Embeds a client's scan predicate in a SQL statement. This is needed because a scan of a view that restricts the caller's
//! access runs as a statement.
//!
//! The predicate is already planned, so it stays hidden in a placeholder call until the analyzer has corrected the function calls
//! that came from SQL text.

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result, internal_err};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    ColumnarValue, Expr, Filter, LogicalPlan, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use flightcache_datafusion::predicate;
use flightcache_dialect::walk::ExprWalks as _;
use flightcache_frontend::to_datafusion;
use flightcache_proto::predicate::Predicate;

use super::StepBound;

/// Adds a scan predicate, without its optional dynamic filters, to the `WHERE` clause of a plain `SELECT`. The plan must not be
/// analysed yet.
pub fn with_predicate(plan: LogicalPlan, predicate: &Predicate) -> Result<LogicalPlan> {
    match plan {
        LogicalPlan::Limit(_) | LogicalPlan::Projection(_) => {
            Ok(plan.map_children(|input| with_predicate(input, predicate).map(Transformed::yes))?.data)
        }
        LogicalPlan::Filter(filter) => {
            let expr = predicate::read(predicate).map_err(to_datafusion)?;
            let hidden = ScalarUDF::new_from_impl(Hidden { expr, signature: Signature::nullary(Volatility::Immutable) });
            Filter::try_new(filter.predicate.and(hidden.call(Vec::new())), filter.input).map(LogicalPlan::Filter)
        }
        other => internal_err!("a predicate needs a WHERE clause, not {}", other.display()),
    }
}

/// A placeholder function that carries an expression and hides it from rewrites. No session registers it, so SQL cannot call
/// it.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Hidden {
    expr: Expr,
    signature: Signature,
}

impl ScalarUDFImpl for Hidden {
    flightcache_dialect::fixed_type_function!("_predicate", self.signature, DataType::Boolean);

    fn invoke_with_args(&self, _: ScalarFunctionArgs) -> Result<ColumnarValue> {
        internal_err!("a predicate was not read")
    }
}

/// A rewrite that unwraps a client's scan predicate from the placeholder call in which [`with_predicate`] has hidden it.
#[derive(Debug)]
pub(crate) struct ReadPredicates;

impl FunctionRewrite for ReadPredicates {
    fn name(&self) -> &'static str {
        "read_predicates"
    }

    fn rewrite(&self, expr: Expr, schema: &DFSchema, options: &ConfigOptions) -> Result<Transformed<Expr>> {
        let Expr::ScalarFunction(call) = &expr else { return Ok(Transformed::no(expr)) };
        let Some(hidden) = call.func.inner().downcast_ref::<Hidden>() else { return Ok(Transformed::no(expr)) };
        let bound = hidden.expr.clone().transform_up_dyn(|part| match part {
            Expr::Column(column) => Ok(Transformed::yes(schema.qualified_field_with_unqualified_name(&column.name)?.into())),
            other => StepBound.rewrite(other, schema, options),
        });
        Ok(Transformed::yes(bound?.data))
    }
}
