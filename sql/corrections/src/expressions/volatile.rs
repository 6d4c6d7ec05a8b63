//! `DataFusion` expands `BETWEEN` and `coalesce` into forms with two copies of an operand, so `random()` would be evaluated
//! twice, and nested calls would grow exponentially. Such calls are replaced by functions that evaluate each operand once.

use std::sync::{Arc, LazyLock};

use arrow::array::AsArray as _;
use arrow::compute::kernels::zip::zip;
use arrow::compute::{and_kleene, is_not_null};
use arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::utils::take_function_args;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{
    Between, ColumnarValue, Expr, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::physical_expr_common::datum::apply_cmp;
use flightcache_dialect::walk::ExprWalks as _;

/// Maximum number of copies that nested expansions may make of an operand.
const MAX_COPIES: usize = 8;
/// The same if a later operand may fail. Only the expansion skips the rows that do not need that operand.
const MAX_LAZY_COPIES: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Once {
    Between,
    /// A version of `coalesce` that evaluates every argument exactly once, without short-circuiting.
    Coalesce,
}

impl Once {
    pub(super) fn function(self) -> Arc<ScalarUDF> {
        Arc::new(self.into())
    }
}

/// Replaces a `BETWEEN` or `coalesce` whose operand must not be copied with a function that evaluates it once. Types must be
/// coerced already.
pub(super) fn draw_once(expr: &mut Expr) {
    flatten(expr);
    if !must_not_expand(expr) {
        return;
    }
    match expr {
        Expr::Between(Between { expr: value, negated, low, high }) => {
            let within = Once::Between.function().call([value, low, high].map(|operand| std::mem::take(&mut **operand)).into());
            *expr = if *negated { !within } else { within };
        }
        Expr::ScalarFunction(call) => call.func = Once::Coalesce.function(),
        _ => {}
    }
}

/// Turns `coalesce(coalesce(a, b), c)` into `coalesce(a, b, c)`.
fn flatten(expr: &mut Expr) {
    if let Expr::ScalarFunction(outer) = expr
        && is_coalesce(outer)
        // With a volatile argument, the outer call will evaluate all its arguments.
        && !outer.args.iter().any(Expr::is_volatile)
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

fn must_not_expand(expr: &Expr) -> bool {
    let copied = copied_operands(expr);
    let is_plain = |it: &Expr| matches!(it, Expr::Column(_) | Expr::Literal(..));
    let is_lazy = match expr {
        Expr::Between(between) => !is_plain(&between.high),
        Expr::ScalarFunction(call) => !call.args.iter().skip(1).all(is_plain),
        _ => false,
    };
    let max_copies = if is_lazy { MAX_LAZY_COPIES } else { MAX_COPIES };
    copied.iter().any(|operand| operand.is_volatile() || 2 * most_copies(operand) > max_copies)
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

impl ScalarUDFImpl for Once {
    fn name(&self) -> &'static str {
        if *self == Self::Between { "_between" } else { "_coalesce" }
    }

    fn signature(&self) -> &Signature {
        static SIGNATURE: LazyLock<Signature> = LazyLock::new(|| Signature::variadic_any(Volatility::Immutable));
        &SIGNATURE
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types.first().filter(|_| *self == Self::Coalesce).cloned().unwrap_or(DataType::Boolean))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let rows = call.number_rows;
        if *self == Self::Between {
            let [value, low, high] = take_function_args(self.name(), &call.args)?;
            let above = apply_cmp(Operator::GtEq, value, low)?.into_array(rows)?;
            let below = apply_cmp(Operator::LtEq, value, high)?.into_array(rows)?;
            return Ok(ColumnarValue::Array(Arc::new(and_kleene(above.as_boolean(), below.as_boolean())?)));
        }
        let mut first = arrow::array::new_null_array(call.return_type(), rows);
        for next in &call.args {
            first = zip(&is_not_null(&first)?, &first, &next.to_array(rows)?)?;
        }
        Ok(first.into())
    }
}
