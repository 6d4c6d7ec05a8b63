//! Gives a partition key such as `month=05` the spelling of its folder wherever a statement turns it into text. The key is an
//! integer, so `year || month || day` would otherwise merge days.

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DFSchema, Result};
use datafusion::functions::expr_fn::{character_length, lpad};
use datafusion::functions_nested::expr_fn::array_replace_all;
use datafusion::logical_expr::{Cast, Expr, LogicalPlan, TryCast, cast, lit, when};
use datafusion::optimizer::AnalyzerRule;
use flightcache_datafusion::schema::PADDED_KEY;
use flightcache_frontend::marks::{Mark, Marked};

const PADDED: Mark = Mark { key: PADDED_KEY, fits: DataType::is_integer, also_through: "", made_by: None, needs_all: true };

/// This rule follows type coercion, after which every conversion to text is a cast.
#[derive(Debug)]
pub struct SpellPaddedKeys;

impl AnalyzerRule for SpellPaddedKeys {
    fn name(&self) -> &'static str {
        "spell_padded_keys"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        PADDED.rewrite(plan, spelled)
    }
}

/// Applies the rule to the filter of a scan.
pub fn spell_padded_keys(filter: Expr, table: &DFSchema) -> Result<Expr> {
    spelled(filter, &PADDED.in_table(table)).data()
}

fn printed(expr: &Expr) -> Option<&Expr> {
    let (Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field })) = expr else { return None };
    field.data_type().is_string().then_some(expr)
}

/// Returns the positions of the arguments that a call prints without a cast. A pattern such as `%d` asks for a number.
fn printed_arguments(expr: &Expr) -> std::ops::Range<usize> {
    let Expr::ScalarFunction(call) = expr else { return 0..0 };
    let pattern = call.args.first().and_then(|it| it.as_literal()?.try_as_str()?);
    match (call.name(), pattern) {
        ("array_to_string", _) => 0..1,
        ("printf", Some(pattern)) if !pattern.replace("%%", "").replace("%s", "").contains('%') => 1..call.args.len(),
        ("format", Some(pattern))
            if pattern.split('{').skip(1).all(|it| it.find(':').is_none_or(|at| it[..at].contains('}'))) =>
        {
            1..call.args.len()
        }
        _ => 0..0,
    }
}

fn spelled(expr: Expr, keys: &Marked<'_>) -> Result<Transformed<Expr>> {
    expr.transform_up(|mut expr| {
        if let Expr::Cast(Cast { field, .. }) | Expr::TryCast(TryCast { field, .. }) = &expr
            && let Some(key) = printed(&expr).filter(|it| keys.has(it))
        {
            return padded(key, field.data_type()).map(Transformed::yes);
        }
        let positions = printed_arguments(&expr);
        let Expr::ScalarFunction(call) = &mut expr else { return Ok(Transformed::no(expr)) };
        let (is_of_list, mut is_changed) = (call.name() == "array_to_string", false);
        for key in call.args[positions].iter_mut().filter(|it| keys.has(it)) {
            *key = if is_of_list {
                let texts = cast(key.clone(), DataType::new_list(DataType::Utf8, true));
                (0..10).fold(texts, |texts, digit| array_replace_all(texts, lit(format!("{digit}")), lit(format!("0{digit}"))))
            } else {
                padded(key, &DataType::Utf8)?
            };
            is_changed = true;
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    })
}

/// Puts a zero before a single digit. A literal among the branches of a `CASE` may have any value.
fn padded(key: &Expr, to: &DataType) -> Result<Expr> {
    let text = cast(key.clone(), to.clone());
    let is_digit = cast(character_length(text.clone()), DataType::Int64).eq(lit(1_i64));
    when(is_digit, cast(lpad(vec![text.clone(), lit(2_i64), cast(lit("0"), to.clone())]), to.clone())).otherwise(text)
}
