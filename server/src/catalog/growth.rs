//! A bound on the results of functions that may be far larger than their arguments.
//!
//! `repeat('x', 2000000000)` is a short expression with a result of 2 GB. `DataFusion`'s memory pools do not see that: they count what operators
//! keep, not what an expression allocates for a batch. So filters and SQL statements are rewritten. Each call of such a function first computes
//! the size of its result from the arguments, and fails if that is too large.

mod measure;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, exec_datafusion_err, plan_err};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable as _, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl,
    Signature, Volatility,
};

use self::measure::{Growth, MAX_CONSTANT_BYTES, check};
use super::fixed_bytes;

/// The name of the function that checks the size of an operand.
pub(super) const BOUNDED_OPERAND: &str = "bounded";
/// Bytes that a NULL may take of a type that values are cast to.
const MAX_FIXED_BYTES: u64 = 4 << 10;

/// Rewrites expressions so that they use [`BoundedFunction`]s. Refuses constants and types that are too large.
#[derive(Debug)]
pub(crate) struct GrowthBound;

impl GrowthBound {
    /// The functions that rewritten plans name, of all there are.
    pub(crate) fn functions<'a>(all: impl Iterator<Item = &'a Arc<ScalarUDF>>) -> Vec<Arc<ScalarUDF>> {
        all.map(|function| bounded(function).unwrap_or_else(|| Arc::clone(function))).chain([bounded_operand()]).collect()
    }
}

/// A function that checks what it makes, if that may be large.
fn bounded(function: &Arc<ScalarUDF>) -> Option<Arc<ScalarUDF>> {
    let growth = Growth::of(function.name())?;
    Some(Arc::new(ScalarUDF::new_from_impl(BoundedFunction { function: Arc::clone(function), growth })))
}

fn bounded_operand() -> Arc<ScalarUDF> {
    Arc::new(ScalarUDF::new_from_impl(BoundedOperand { signature: Signature::any(1, Volatility::Immutable) }))
}

/// A function that checks the size of its result first. Otherwise it behaves like the function itself, except that planning does not simplify
/// it: the simplified expression would lack the check.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct BoundedFunction {
    function: Arc<ScalarUDF>,
    growth: Growth,
}

impl ScalarUDFImpl for BoundedFunction {
    fn name(&self) -> &str {
        self.function.name()
    }

    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        self.function.inner().schema_name(args)
    }

    fn signature(&self) -> &Signature {
        self.function.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.function.inner().return_type(types)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        self.function.inner().return_field_from_args(args)
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.function.inner().coerce_types(types)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        check(self.name(), self.growth, &args.args, args.number_rows)?;
        self.function.inner().invoke_with_args(args)
    }
}

/// A function that returns its argument after checking its size. It bounds the operands of operators, which cannot be replaced themselves.
#[derive(Debug, PartialEq, Eq, Hash)]
struct BoundedOperand {
    signature: Signature,
}

impl ScalarUDFImpl for BoundedOperand {
    fn name(&self) -> &'static str {
        BOUNDED_OPERAND
    }

    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        args.first().map_or_else(|| plan_err!("nothing to measure"), |inner| Ok(inner.schema_name().to_string()))
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        types.first().cloned().ok_or_else(|| exec_datafusion_err!("nothing to measure"))
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        args.arg_fields.first().cloned().ok_or_else(|| exec_datafusion_err!("nothing to measure"))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        check("||", Growth::Sum, &args.args, args.number_rows)?;
        args.args.into_iter().next().ok_or_else(|| exec_datafusion_err!("nothing to measure"))
    }
}

impl FunctionRewrite for GrowthBound {
    fn name(&self) -> &'static str {
        "bound_growth"
    }

    fn rewrite(&self, expr: Expr, schema: &DFSchema, _: &ConfigOptions) -> Result<Transformed<Expr>> {
        let is_cast = match &expr {
            Expr::ScalarFunction(call) => matches!(call.func.name(), "arrow_cast" | "arrow_try_cast"),
            other => matches!(other, Expr::Cast(_) | Expr::TryCast(_)),
        };
        if is_cast {
            let data_type = expr.get_type(schema)?;
            if fixed_bytes(&data_type) > MAX_FIXED_BYTES {
                return plan_err!("a cast to {data_type}, of which each value takes {} bytes", fixed_bytes(&data_type));
            }
        }
        match expr {
            Expr::ScalarFunction(ScalarFunction { func, args }) => Ok(match bounded(&func) {
                Some(func) => Transformed::yes(Expr::ScalarFunction(ScalarFunction { func, args })),
                None => Transformed::no(Expr::ScalarFunction(ScalarFunction { func, args })),
            }),
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::StringConcat, right }) => {
                let (left, right) = (checked(*left), checked(*right));
                let joined = BinaryExpr { left: Box::new(left), op: Operator::StringConcat, right: Box::new(right) };
                Ok(Transformed::yes(Expr::BinaryExpr(joined)))
            }
            Expr::Literal(value, _) if value.size() as u128 > MAX_CONSTANT_BYTES => {
                plan_err!("a constant of {} bytes; at most {MAX_CONSTANT_BYTES} are taken", value.size())
            }
            other => Ok(Transformed::no(other)),
        }
    }
}

fn checked(expr: Expr) -> Expr {
    if matches!(expr, Expr::Literal(..)) {
        return expr;
    }
    Expr::ScalarFunction(ScalarFunction { func: bounded_operand(), args: vec![expr] })
}
