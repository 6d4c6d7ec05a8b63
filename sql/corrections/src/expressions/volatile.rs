//! `DataFusion` expands `BETWEEN` and `coalesce` into forms with two copies of an operand, so `random()` would be evaluated
//! twice. With a volatile operand, they are replaced by functions that evaluate it once.

use std::sync::{Arc, LazyLock};

use arrow::array::AsArray as _;
use arrow::compute::kernels::zip::zip;
use arrow::compute::{and_kleene, is_not_null};
use arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::common::utils::take_function_args;
use datafusion::logical_expr::{
    Between, ColumnarValue, Expr, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::physical_expr_common::datum::apply_cmp;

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

/// Replaces a `BETWEEN` or `coalesce` that has a volatile operand with a function that evaluates the operand once. Types must be
/// coerced already.
pub(super) fn draw_once(expr: &mut Expr) {
    match expr {
        Expr::Between(Between { expr: value, negated, low, high }) if value.is_volatile() => {
            let within = Once::Between.function().call([value, low, high].map(|operand| std::mem::take(&mut **operand)).into());
            *expr = if *negated { !within } else { within };
        }
        Expr::ScalarFunction(call)
            if matches!(call.name(), "coalesce" | "nvl") && call.args.iter().rev().skip(1).any(Expr::is_volatile) =>
        {
            call.func = Once::Coalesce.function();
        }
        _ => {}
    }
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
