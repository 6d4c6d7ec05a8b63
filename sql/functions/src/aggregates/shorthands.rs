//! Aggregates that are shorthands for built-in aggregates, such as `count_if` and `list`. They are replaced during planning, so
//! that they can be pushed down into scans like the built-in aggregates.

use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _};
use arrow::datatypes::{DataType, Float64Type};
use datafusion::common::{DFSchema, Result, ScalarValue, internal_err, plan_err};
use datafusion::functions_aggregate as built_in;
use datafusion::functions_nested::expr_fn::make_array;
use datafusion::functions_window::nth_value::{first_value_udwf, last_value_udwf};
use datafusion::logical_expr::expr::{AggregateFunction, NullTreatment, WindowFunction, WindowFunctionParams};
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawAggregateExpr, RawWindowExpr};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Expr, WindowFunctionDefinition, lit, when};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;

use super::{Description, described};
use crate::arguments::cast;

type Target = fn() -> Arc<AggregateUDF>;

/// Aliases of built-in aggregates. Each entry has the aliases, the parameters for the help text, and the aggregate to call.
const SYNONYMS: [(&[&str], &str, Target); 8] = [
    (&["list"], "value", built_in::array_agg::array_agg_udaf),
    (&["first", "arbitrary"], "value", built_in::first_last::first_value_udaf),
    (&["last"], "value", built_in::first_last::last_value_udaf),
    (&["group_concat", "listagg"], "text[, separator]", built_in::string_agg::string_agg_udaf),
    (&["variance"], "number", built_in::variance::var_samp_udaf),
    (&["every"], "condition", built_in::bool_and_or::bool_and_udaf),
    (&["approx_count_distinct"], "value", built_in::approx_distinct::approx_distinct_udaf),
    (
        &["approx_quantile", "approx_percentile"],
        "number, fraction",
        built_in::approx_percentile_cont::approx_percentile_cont_udaf,
    ),
];

/// The quantile aggregates that accept a list of fractions as well as a single fraction.
const QUANTILES: [&str; 3] = ["percentile_cont", "quantile_disc", "approx_percentile_cont"];
/// Maximum number of fractions in one call of a quantile. Each fraction becomes a separate aggregate with its own state.
const MAX_FRACTIONS: usize = 128;

pub(super) fn all() -> Vec<AggregateUDF> {
    let synonyms = SYNONYMS.iter().map(|(names, parameters, target)| Shorthand {
        description: Description::new(names, parameters, &format!("Another name for {}.", target().name())),
        target: Some(target()),
    });
    let count_if = Description::new(
        &["count_if", "countif"],
        "condition",
        "The rows in which a condition is true; NULL if it has no value.",
    );
    synonyms.chain([Shorthand { description: count_if, target: None }]).map(AggregateUDF::from).collect()
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Shorthand {
    description: Description,
    /// The built-in aggregate that replaces this shorthand. `None` for `count_if`, which expands to an expression.
    target: Option<Arc<AggregateUDF>>,
}

impl AggregateUDFImpl for Shorthand {
    described!();

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        internal_err!("{} was not replaced", self.name())
    }

    fn accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        internal_err!("{} was not replaced", self.name())
    }

    fn supports_null_handling_clause(&self) -> bool {
        self.target.as_ref().is_some_and(|target| target.supports_null_handling_clause())
    }
}

/// A planner extension that rewrites aggregate calls. It replaces shorthands such as `count_if`, makes `any_value` respect its
/// `ORDER BY`, splits a list of quantiles into separate calls, and gives `string_agg` its default separator.
#[derive(Debug)]
pub struct Expansion;

/// Returns the expression that replaces an aggregate call, or `None` if the call needs no rewrite. `call` builds a call of any
/// aggregate with the original clauses, such as `FILTER` and `ORDER BY`.
fn expanded(
    function: &Arc<AggregateUDF>,
    args: &[Expr],
    call: impl Fn(Arc<AggregateUDF>, Vec<Expr>) -> Expr,
) -> Result<Option<Expr>> {
    let shorthand = function.inner().downcast_ref::<Shorthand>();
    let target = shorthand.map_or(Some(function), |shorthand| shorthand.target.as_ref());
    let expr = match (target, args) {
        (Some(target), [value, list, more @ ..])
            if QUANTILES.contains(&target.name())
                && let Some(fractions) = fractions(list)? =>
        {
            let of = |fraction: &f64| call(Arc::clone(target), [&[value.clone(), lit(*fraction)], more].concat());
            // If the quantiles are NULL, return NULL rather than a list of NULLs.
            when(of(fractions.first().unwrap_or(&0.5)).is_not_null(), make_array(fractions.iter().map(of).collect())).end()?
        }
        (Some(target), [text]) if target.name() == "string_agg" => call(Arc::clone(target), vec![text.clone(), lit(",")]),
        (Some(_), _) if shorthand.is_none() => return Ok(None),
        (Some(target), _) => call(Arc::clone(target), args.to_vec()),
        (None, [condition]) => {
            let count = |value| call(built_in::count::count_udaf(), vec![value]);
            when(count(condition.clone()).gt(lit(0_i64)), count(when(condition.clone(), lit(1_i64)).end()?)).end()?
        }
        (None, _) => return plan_err!("count_if takes one condition"),
    };
    Ok(Some(expr.alias(call(Arc::clone(function), args.to_vec()).schema_name().to_string())))
}

/// Evaluates a constant list of quantile fractions. Returns `None` if the expression is not a constant list.
fn fractions(list: &Expr) -> Result<Option<Vec<f64>>> {
    let simplifier = ExprSimplifier::new(SimplifyContext::default());
    let folded = simplifier.coerce(list.clone(), &DFSchema::empty()).and_then(|list| simplifier.simplify(list));
    let Ok(Expr::Literal(ScalarValue::List(list), _)) = folded else { return Ok(None) };
    let items = cast(&list.value(0), &DataType::Float64)?;
    match items.as_primitive::<Float64Type>().iter().collect::<Option<Vec<_>>>() {
        Some(fractions) if list.is_valid(0) && fractions.len() <= MAX_FRACTIONS => Ok(Some(fractions)),
        _ => plan_err!("a list of quantiles takes at most {MAX_FRACTIONS} fractions, and no NULL"),
    }
}

impl ExprPlanner for Expansion {
    fn plan_aggregate(&self, raw: RawAggregateExpr) -> Result<PlannerResult<RawAggregateExpr>> {
        let call = |function: Arc<AggregateUDF>, args| {
            // `approx_quantile` ignores an `ORDER BY`, as in DuckDB. Its target would count from the top for a descending key.
            let ignores_order = function.supports_within_group_clause() && !raw.func.supports_within_group_clause();
            let order_by = if ignores_order { Vec::new() } else { raw.order_by.clone() };
            let call = AggregateFunction::new_udf(function, args, raw.distinct, raw.filter.clone(), order_by, raw.null_treatment);
            Expr::AggregateFunction(call)
        };
        // DataFusion's `any_value` ignores ORDER BY, so use `first_value` instead.
        if raw.func.name() == "any_value" && !raw.order_by.is_empty() {
            let first = AggregateFunction::new_udf(
                built_in::first_last::first_value_udaf(),
                raw.args.clone(),
                false,
                raw.filter.clone(),
                raw.order_by.clone(),
                Some(NullTreatment::IgnoreNulls),
            );
            let name = call(Arc::clone(&raw.func), raw.args.clone()).schema_name().to_string();
            return Ok(PlannerResult::Planned(Expr::AggregateFunction(first).alias(name)));
        }
        Ok(expanded(&raw.func, &raw.args, call)?.map_or(PlannerResult::Original(raw), PlannerResult::Planned))
    }

    fn plan_window(&self, raw: RawWindowExpr) -> Result<PlannerResult<RawWindowExpr>> {
        let WindowFunctionDefinition::AggregateUDF(function) = &raw.func_def else { return Ok(PlannerResult::Original(raw)) };
        let call = |function: Arc<AggregateUDF>, args| {
            // Use the window versions of `first_value` and `last_value`, because the aggregates do not support sliding frames.
            let fun = match function.name() {
                "first_value" if raw.filter.is_none() => first_value_udwf().into(),
                "last_value" if raw.filter.is_none() => last_value_udwf().into(),
                _ => function.into(),
            };
            let params = WindowFunctionParams {
                args,
                partition_by: raw.partition_by.clone(),
                order_by: raw.order_by.clone(),
                window_frame: raw.window_frame.clone(),
                filter: raw.filter.clone(),
                null_treatment: raw.null_treatment,
                distinct: raw.distinct,
            };
            Expr::from(WindowFunction { fun, params })
        };
        Ok(expanded(function, &raw.args, call)?.map_or(PlannerResult::Original(raw), PlannerResult::Planned))
    }
}
