//! A client's predicate within a statement, as which a scan of a granted view runs.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, exec_err, plan_datafusion_err};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{ColumnarValue, Expr, ScalarUDF, Volatility, create_udf};
use flightcache_datafusion::predicate;
use flightcache_dialect::walk::ExprWalks as _;
use flightcache_frontend::to_datafusion;
use flightcache_proto::predicate::Predicate;

use super::StepBound;

/// The function whose argument is a `flightcache.v1.Predicate`, in hexadecimal digits.
pub const PREDICATE: &str = "_predicate";

pub(crate) fn predicate_function() -> Arc<ScalarUDF> {
    let unread = |_: &[ColumnarValue]| exec_err!("{PREDICATE} was not read");
    Arc::new(create_udf(PREDICATE, vec![DataType::Utf8], DataType::Boolean, Volatility::Immutable, Arc::new(unread)))
}

/// Replaces a call of [`PREDICATE`] by the expression that it holds.
#[derive(Debug)]
pub(crate) struct ReadPredicates;

impl FunctionRewrite for ReadPredicates {
    fn name(&self) -> &'static str {
        "read_predicates"
    }

    fn rewrite(&self, expr: Expr, schema: &DFSchema, options: &ConfigOptions) -> Result<Transformed<Expr>> {
        let digits = match &expr {
            Expr::ScalarFunction(call) if call.name() == PREDICATE => {
                call.args.first().and_then(|text| text.as_literal()?.try_as_str()?)
            }
            _ => return Ok(Transformed::no(expr)),
        };
        let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
        let bytes: Option<Vec<u8>> = digits.and_then(|digits| digits.as_bytes().chunks(2).map(byte).collect());
        let bytes = bytes.ok_or_else(|| plan_datafusion_err!("{PREDICATE} takes hexadecimal digits"))?;
        let read = Predicate::parse(&bytes).and_then(|parsed| predicate::read(&parsed)).map_err(to_datafusion)?;
        let bound = read.transform_up_dyn(|part| match part {
            Expr::Column(column) => Ok(Transformed::yes(schema.qualified_field_with_unqualified_name(&column.name)?.into())),
            other => StepBound.rewrite(other, schema, options),
        });
        Ok(Transformed::yes(bound?.data))
    }
}
