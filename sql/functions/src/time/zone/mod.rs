//! Implements the session time zone, as in `DuckDB` and `PostgreSQL`.
//!
//! Arrow uses the zone in a timestamp's type, called its *label* here, and fails for a local time that daylight saving skips or
//! repeats. Once the session has a zone, the label is ignored: a timestamp with any label is an *instant*, and the session's zone
//! determines its local time.
//!
//! - `rule.rs`: the analyzer rule that applies the session's zone wherever a zone matters. Columns keep their types, so they prune as before.
//! - `labels.rs`: what that rule does without a session zone.
//! - `casts.rs`: conversions between instants and local times, dates or text.
//! - `clock.rs`: the offsets of a zone, and days or months added to an instant.

pub(crate) mod casts;
pub(crate) mod clock;
pub(crate) mod labels;
mod rule;

use std::ops::ControlFlow;
use std::sync::Arc;

use arrow::array::timezone::Tz;
use arrow::datatypes::DataType;
use datafusion::common::{DFSchema, Result, plan_datafusion_err};
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::ExprSchemable as _;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr};
use flightcache_dialect::walk::visit_expressions_mut;
use flightcache_frontend::error::{Because as _, Cause};
use flightcache_frontend::identifiers::SyntaxRewrites;

pub use self::casts::cast_in_zone;
pub use self::rule::TimeZones;
pub(crate) use self::rule::rewrite_expressions;
use crate::arrows::call;

/// An internal spelling of the session time zone UTC. A statement is planned in this zone to find the result columns that come
/// from `now()` or `TIMESTAMPTZ`. These get a time zone, while `to_timestamp` keeps its usual return type.
///
/// Users cannot select this zone, since [`zone_name`] never returns this spelling.
pub const DECLARED_INSTANTS: &str = "+00:00";

/// Returns the canonical name of a time zone. `text` is an IANA name in any letter case, or an offset east of UTC such as
/// `+05:30` or `-8`.
pub fn zone_name(text: &str) -> Result<Arc<str>> {
    let offset = || {
        let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
        let (hours, minutes) = digits.split_once(':').unwrap_or((digits, "0"));
        let hours = hours.parse::<u8>().ok().filter(|hours| *hours < 16)?;
        let minutes = minutes.parse::<u8>().ok().filter(|minutes| *minutes < 60)?;
        let sign = if text.starts_with('-') { '-' } else { '+' };
        Some(if hours == 0 && minutes == 0 { "UTC".into() } else { format!("{sign}{hours:02}:{minutes:02}").into() })
    };
    let named = chrono_tz::TZ_VARIANTS.iter().map(|zone| zone.name()).find(|name| name.eq_ignore_ascii_case(text));
    named.map(Arc::from).or_else(offset).ok_or_else(|| {
        let shown: String = text.chars().take(64).collect();
        plan_datafusion_err!(
            "there is no time zone {shown:?}: write a name such as 'Europe/Paris', or an offset such as '+05:30'"
        )
        .because(Cause::InvalidArgument)
    })
}

fn parse_zone(text: &str) -> Result<Tz> {
    text.parse().or_else(|_| Ok(zone_name(text)?.parse()?))
}

/// Sets the time zone in which a statement is planned. `state` must be the statement's own copy of a session that has the rule
/// [`TimeZones`].
pub fn set_time_zone(state: &mut SessionState, zone: &str) -> Result<()> {
    state.config_mut().options_mut().execution.time_zone = Some(zone.to_owned());
    let functions = state.scalar_functions().values().filter(|function| zone != DECLARED_INSTANTS || function.name() == "now");
    let updated: Vec<_> = functions.filter_map(|function| function.inner().with_updated_config(state.config_options())).collect();
    for function in updated {
        state.register_udf(Arc::new(function))?;
    }
    let mut rewrites = state.config().get_extension::<SyntaxRewrites>().map(|rewrites| rewrites.0.clone()).unwrap_or_default();
    rewrites.push(at_time_zone);
    state.config_mut().set_extension(Arc::new(SyntaxRewrites(rewrites)));
    state.register_expr_planner(Arc::new(InstantDifferences(zone.into())))
}

/// Rewrites `AT TIME ZONE` to a call of `timezone`. The planner would use a cast, which only changes the zone in the timestamp's
/// type.
fn at_time_zone(statement: &mut Statement) -> Result<()> {
    match statement {
        Statement::Explain(explain) => return at_time_zone(&mut explain.statement),
        Statement::Statement(sql) => {
            let _ = visit_expressions_mut(sql, |expr| {
                if let Expr::AtTimeZone { timestamp, time_zone } = expr {
                    *expr = call("timezone", [Expr::clone(time_zone), Expr::clone(timestamp)]);
                }
                ControlFlow::<()>::Continue(())
            });
        }
        _ => {}
    }
    Ok(())
}

/// A planner extension that casts two timestamps to the same zone before they are subtracted. `DataFusion` rejects a subtraction
/// of timestamps whose zones differ.
#[derive(Debug)]
struct InstantDifferences(Arc<str>);

impl ExprPlanner for InstantDifferences {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        if expr.op == BinaryOperator::Minus && matches!(expr.right.get_type(schema), Ok(DataType::Timestamp(_, Some(_)))) {
            rule::relabel(&mut expr.left, &self.0, schema);
            rule::relabel(&mut expr.right, &self.0, schema);
        }
        Ok(PlannerResult::Original(expr))
    }
}
