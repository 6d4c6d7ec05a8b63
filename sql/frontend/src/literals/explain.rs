//! Protects `EXPLAIN` from the constants and the text that make `DataFusion` panic while it prints a plan.

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::{DFSchema, Result, ScalarValue, not_impl_err};
use datafusion::logical_expr::{ExplainFormat, Expr, ExprSchemable as _, LogicalPlan};
use flightcache_dialect::walk::has_subexpression;

use super::Rewriter;

pub(crate) fn make_printable(plan: &mut LogicalPlan, config: &ConfigOptions) -> Result<()> {
    if !matches!(plan, LogicalPlan::Explain(_) | LogicalPlan::Analyze(_)) {
        return Ok(());
    }
    let rewriter = Rewriter { schema: &DFSchema::empty(), config, keeps_units: false };
    let is_least_date = |part: &Expr| {
        matches!(part.get_type(rewriter.schema), Ok(DataType::Date64))
            && rewriter.evaluated(part) == Some(ScalarValue::Date64(Some(i64::MIN)))
    };
    if has_subexpression(plan, is_least_date) {
        return not_impl_err!("EXPLAIN of the least Date64");
    }
    // The tree format uses character counts as byte offsets when it wraps text, so non-ASCII text can make it panic.
    if let LogicalPlan::Explain(explain) = plan
        && explain.explain_format == ExplainFormat::Tree
        && !explain.plan.display_indent_schema().to_string().is_ascii()
    {
        explain.explain_format = ExplainFormat::Indent;
    }
    Ok(())
}
