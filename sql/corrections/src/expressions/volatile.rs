//! `DataFusion` expands `BETWEEN` and `coalesce` into forms with two copies of an operand, so `random()` would be evaluated
//! twice, and nested calls would grow exponentially. Such an operand is evaluated once, and bound to a lambda's parameter:
//! `coalesce(random(), x)` becomes `_let(random(), v -> coalesce(v, x))`.

use std::sync::{Arc, LazyLock};

use arrow::datatypes::{Field, FieldRef};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DFSchema, Result, internal_err};
use datafusion::logical_expr::expr::{HigherOrderFunction, Lambda, LambdaVariable, ScalarFunction};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable as _, HigherOrderFunctionArgs, HigherOrderReturnFieldArgs, HigherOrderSignature,
    HigherOrderUDF, HigherOrderUDFImpl, LambdaParametersProgress, ValueOrLambda, Volatility,
};
use flightcache_dialect::walk::ExprWalks as _;

/// Maximum number of copies that nested expansions may make of an operand.
const MAX_COPIES: usize = 8;
const PARAMETER: &str = "flightcache.operand";

/// The function `_let(value, parameter -> body)`.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Let;

pub(crate) fn let_function() -> Arc<HigherOrderUDF> {
    Arc::new(HigherOrderUDF::new_from_impl(Let))
}

/// Binds each operand of a `BETWEEN` or `coalesce` that must not be copied. Types must be coerced already.
pub(super) fn draw_once(expr: &mut Expr, schema: &DFSchema) -> Result<()> {
    flatten(expr);
    let must_not_copy = |operand: &Expr| operand.is_volatile() || 2 * most_copies(operand) > MAX_COPIES;
    let Some(at) = copied_operands(expr).iter().position(must_not_copy) else { return Ok(()) };
    let operand = match expr {
        Expr::Between(between) => &mut *between.expr,
        // Only the rows that the earlier arguments leave NULL may evaluate the operand.
        Expr::ScalarFunction(call) if at > 0 => {
            let mut rest = call.func.call(call.args.split_off(at));
            draw_once(&mut rest, schema)?;
            call.args.push(rest);
            return Ok(());
        }
        Expr::ScalarFunction(call) => &mut call.args[0],
        _ => return Ok(()),
    };
    let field = Arc::new(Field::new(PARAMETER, operand.get_type(schema)?, true));
    let value = std::mem::replace(operand, Expr::LambdaVariable(LambdaVariable::new(PARAMETER.to_owned(), Some(field))));
    draw_once(expr, schema)?;
    let body = Expr::Lambda(Lambda::new(vec![PARAMETER.to_owned()], std::mem::take(expr)));
    *expr = Expr::HigherOrderFunction(HigherOrderFunction::new(let_function(), vec![value, body]));
    Ok(())
}

/// Turns `coalesce(coalesce(a, b), c)` into `coalesce(a, b, c)`.
fn flatten(expr: &mut Expr) {
    if let Expr::ScalarFunction(outer) = expr
        && is_coalesce(outer)
        && let Some(Expr::ScalarFunction(inner)) = outer.args.first_mut()
        && is_coalesce(inner)
    {
        let first = std::mem::take(&mut inner.args);
        outer.args.splice(..1, first);
        outer.func = datafusion::functions::core::coalesce();
    }
}

fn is_coalesce(call: &ScalarFunction) -> bool {
    matches!(call.name(), "coalesce" | "nvl")
}

/// Returns the operands of which an expression's expansion has two copies.
fn copied_operands(expr: &Expr) -> &[Expr] {
    match expr {
        Expr::Between(between) => std::slice::from_ref(&*between.expr),
        Expr::ScalarFunction(call) if is_coalesce(call) => call.args.split_last().map_or(&[], |it| it.1),
        _ => &[],
    }
}

/// Returns how often the expansion of an expression has its most copied part.
fn most_copies(expr: &Expr) -> usize {
    let mut most = 1;
    let mut pending = vec![(expr, 1_usize)];
    while let Some((part, copies)) = pending.pop() {
        most = most.max(copies);
        let _ = part.apply_children_dyn(|operand| {
            let is_copied = copied_operands(part).as_ptr_range().contains(&std::ptr::from_ref(operand));
            pending.push((operand, copies.saturating_mul(1 + usize::from(is_copied))));
            Ok(TreeNodeRecursion::Continue)
        });
    }
    most
}

impl HigherOrderUDFImpl for Let {
    fn name(&self) -> &'static str {
        "_let"
    }

    fn signature(&self) -> &HigherOrderSignature {
        static SIGNATURE: LazyLock<HigherOrderSignature> = LazyLock::new(|| HigherOrderSignature::any(2, Volatility::Immutable));
        &SIGNATURE
    }

    fn lambda_parameters(
        &self,
        _: usize,
        fields: &[ValueOrLambda<FieldRef, Option<FieldRef>>],
    ) -> Result<LambdaParametersProgress> {
        let [ValueOrLambda::Value(value), _] = fields else { return internal_err!("_let takes a value first") };
        Ok(LambdaParametersProgress::Complete(vec![vec![Arc::new(Field::new(PARAMETER, value.data_type().clone(), true))]]))
    }

    fn return_field_from_args(&self, call: HigherOrderReturnFieldArgs) -> Result<FieldRef> {
        let [_, ValueOrLambda::Lambda(body)] = call.arg_fields else { return internal_err!("_let takes a lambda second") };
        Ok(Arc::new(Field::new("", body.data_type().clone(), true)))
    }

    fn clear_null_values(&self) -> bool {
        false
    }

    fn invoke_with_args(&self, call: HigherOrderFunctionArgs) -> Result<ColumnarValue> {
        let [ValueOrLambda::Value(value), ValueOrLambda::Lambda(body)] = &call.args[..] else {
            return internal_err!("_let takes a value and a lambda");
        };
        body.evaluate(&[&|| value.to_array(call.number_rows)], |captured| Ok(captured.to_vec()))
    }
}
