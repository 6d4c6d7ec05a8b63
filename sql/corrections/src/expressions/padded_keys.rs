//! Gives a partition key such as `month=05` the spelling of its folder wherever a statement turns it into text. The key is an
//! integer, so `year || month || day` would otherwise merge days.

use arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::functions::expr_fn::{character_length, lpad};
use datafusion::functions_nested::expr_fn::array_replace_all;
use datafusion::logical_expr::{Cast, Expr, ExprSchemable as _, TryCast, cast, lit, when};
use flightcache_datafusion::schema::PADDED_KEY;
use flightcache_dialect::AnalyzerPass;
use flightcache_frontend::marks::{Mark, Marked, Share};

const PADDED: Mark = Mark { key: PADDED_KEY, fits: DataType::is_integer, also_through: "", made_by: None };
/// Functions that print the items of their first argument. A list's cast to text has become the second.
const OF_LISTS: [&str; 2] = ["array_to_string", "_print_list"];

/// This rule follows type coercion, after which every conversion to text is a cast.
pub const SPELL_PADDED_KEYS: AnalyzerPass = AnalyzerPass("spell_padded_keys", |plan, _| PADDED.rewrite(plan, spelled));

/// Applies the rule to the filter of a scan.
pub fn spell_padded_keys(filter: Expr, table: &DFSchema) -> Result<Expr> {
    spelled(filter, &PADDED.in_table(table)).data()
}

/// Returns the positions of the arguments that a call prints without a cast. A pattern such as `%d` asks for a number.
fn printed_arguments(expr: &Expr) -> std::ops::Range<usize> {
    let Expr::ScalarFunction(call) = expr else { return 0..0 };
    let pattern = call.args.first().and_then(|it| it.as_literal()?.try_as_str()?);
    match (call.name(), pattern) {
        (name, _) if OF_LISTS.contains(&name) => 0..1,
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
        if let Expr::Cast(Cast { expr: key, field }) | Expr::TryCast(TryCast { expr: key, field }) = &expr
            && is_text(field.data_type())
            && keys.has(key)
        {
            return as_text(key, field.data_type(), keys).map(Transformed::yes);
        }
        let positions = printed_arguments(&expr);
        let Expr::ScalarFunction(call) = &mut expr else { return Ok(Transformed::no(expr)) };
        let to = if OF_LISTS.contains(&call.name()) { DataType::new_list(DataType::Utf8, true) } else { DataType::Utf8 };
        let mut is_changed = false;
        for key in call.args[positions].iter_mut().filter(|it| keys.has(it)) {
            *key = as_text(key, &to, keys)?;
            is_changed = true;
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    })
}

/// Returns whether a type is text, or a list of texts.
fn is_text(data_type: &DataType) -> bool {
    data_type.is_string() || matches!(data_type, DataType::List(item) if item.data_type().is_string())
}

/// Casts a key, or a list of keys, to the type `to` of text. Fails if it is not known which of the values are keys.
fn as_text(key: &Expr, to: &DataType, keys: &Marked<'_>) -> Result<Expr> {
    let is_alike = match key.get_type(&*keys.schema)? {
        DataType::List(item) => to.is_nested() && item.data_type().is_integer(),
        other => !to.is_nested() && !other.is_nested(),
    };
    if keys.share(key) == Share::Part || !is_alike {
        return plan_err!(
            "the text of {key} is not clear, because it may hold partition values such as month=05 beside other values. Cast the \
             partition column first: to VARCHAR for 05, or to INTEGER for 5"
        );
    }
    if !to.is_nested() {
        return padded(key, to);
    }
    let texts = cast(key.clone(), DataType::new_list(DataType::Utf8, true));
    let pad = |texts, digit| array_replace_all(texts, lit(format!("{digit}")), lit(format!("0{digit}")));
    Ok(cast((0..10).fold(texts, pad), to.clone()))
}

/// Puts a zero before a single digit. A literal among the branches of a `CASE` may have any value.
fn padded(key: &Expr, to: &DataType) -> Result<Expr> {
    let text = cast(key.clone(), to.clone());
    let is_digit = cast(character_length(text.clone()), DataType::Int64).eq(lit(1_i64));
    when(is_digit, cast(lpad(vec![text.clone(), lit(2_i64), cast(lit("0"), to.clone())]), to.clone())).otherwise(text)
}
