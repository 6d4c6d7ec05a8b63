//! Makes casts round where Arrow truncates, by passing their operands through [`castable`].

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::functions::expr_fn::round;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{Cast, Expr, ExprSchemable as _, TryCast, cast, try_cast};
use flightcache_datafusion::castable;
use flightcache_frontend::stand_in::{is_stand_in, stand_in};

use super::calls::plain;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundCasts {
    /// Rewrites casts to timestamps. This precedes type coercion, whose own casts must not round.
    ToTimestamps,
    /// Rewrites all other casts. This follows type coercion, before which a `CASE` has the type of its first result.
    ToOthers,
}

impl RoundCasts {
    pub const NAME: &str = "round_casts";
}

impl FunctionRewrite for RoundCasts {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn rewrite(&self, mut expr: Expr, schema: &DFSchema, _: &ConfigOptions) -> Result<Transformed<Expr>> {
        let is_try = matches!(expr, Expr::TryCast(_));
        let (Expr::Cast(Cast { expr: value, field }) | Expr::TryCast(TryCast { expr: value, field })) = &mut expr else {
            return Ok(Transformed::no(expr));
        };
        let to = field.data_type();
        let is_own = match self {
            Self::ToTimestamps => matches!(to, DataType::Timestamp(..)),
            Self::ToOthers => to.is_integer() || to.is_decimal() || to.is_nested() || matches!(to, DataType::Date32),
        };
        let Some(Ok(from)) = (is_own && !is_prepared(value, to)).then(|| value.get_type(schema)) else {
            return Ok(Transformed::no(expr));
        };
        **value = match to {
            DataType::Timestamp(TimeUnit::Second | TimeUnit::Millisecond, zone) if plain(&from).is_string() => {
                let parse = if is_try { try_cast } else { cast };
                let precise = DataType::Timestamp(TimeUnit::Microsecond, zone.clone());
                let text = std::mem::take(&mut **value);
                let text = if zone.is_some() || is_prepared(&text, &precise) { text } else { castable::call(text, &precise)? };
                castable::call(parse(text, precise), to)?
            }
            _ if !castable::is_needed(&from, to) => return Ok(Transformed::no(expr)),
            // Servers of any release can evaluate `round`.
            _ if from.is_decimal() => stand_in(value, round(vec![Expr::clone(value)])),
            _ => castable::call(std::mem::take(value), to)?,
        };
        Ok(Transformed::yes(expr))
    }
}

/// Returns whether `value` is known to need no preparation for a cast to `to`.
fn is_prepared(value: &Expr, to: &DataType) -> bool {
    match value {
        Expr::ScalarFunction(call) if is_stand_in(value) => is_prepared(&call.args[0], to),
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("round" | "trunc" | "floor" | "ceil", [_]) => true,
            (castable::NAME, [_, Expr::Literal(target, _)]) => target.data_type() == *to,
            _ => false,
        },
        Expr::Literal(text, _) => {
            let is_rounded = matches!(to, DataType::Timestamp(TimeUnit::Second | TimeUnit::Millisecond, _)) || to.is_nested();
            !is_rounded && text.try_as_str().flatten().is_some_and(|text| castable::respelled(text, to).is_none())
        }
        _ => false,
    }
}
