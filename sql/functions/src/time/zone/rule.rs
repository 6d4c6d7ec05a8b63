//! The analyzer rule that applies the session's time zone. It runs twice:
//!
//! 1. Before constant folding, it rewrites the user's expressions. It also casts local times, dates and strings to instants
//!    (timestamps with a zone) where they are combined with an instant.
//! 2. After type coercion, it rewrites the casts that coercion has added, and gives the result's instants the session's zone.

use std::sync::Arc;

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::{BinaryExpr, Cast, ScalarFunction, TryCast};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::scalar_doc_sections::DOC_SECTION_DATETIME;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Operator, Projection, Union, cast, lit};
use datafusion::optimizer::AnalyzerRule;
use flightcache_datafusion::calendar::date_trunc;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

use super::super::parts::NUMBERS;
use super::super::unit::Unit;
use super::casts::{self, depends_on_zone, is_instant, is_local, unit_for};
use super::clock::{ADD, PARTS, has_days};
use super::labels;
use crate::forms::plain;
use flightcache_frontend::literals::{cast_union_column, session_zone};
use flightcache_frontend::stand_in::stand_in;

/// Functions whose arguments are all coerced to a common type.
const CHOICES: [&str; 6] = ["coalesce", "nvl", "nullif", "least", "greatest", "make_array"];
/// Functions that take several timestamps. Their first argument may be a string that is not a timestamp, such as a unit.
pub(super) const SPANS: [&str; 5] = ["date_diff", "date_sub", "age", "date_bin", "time_bucket"];
/// The format codes that make a pattern parse an absolute point in time rather than a local time.
const OFFSET_CODES: [&str; 8] = ["%z", "%:z", "%#z", "%Z", "%+", "%s", "TZH", "OF"];

/// An analyzer rule that applies the session's time zone to a plan. If the session has none, it applies the zones in the
/// timestamps' types. It runs both before and after type coercion.
#[derive(Debug)]
pub struct TimeZones {
    pub is_coerced: bool,
}

impl AnalyzerRule for TimeZones {
    fn name(&self) -> &'static str {
        if self.is_coerced { "time_zone_of_coercions" } else { "time_zone" }
    }

    fn analyze(&self, plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
        let Some(zone) = session_zone(config).map(Arc::<str>::from) else {
            return if self.is_coerced { follow_labels(plan) } else { Ok(plan) };
        };
        let mut may_have_new_types = false;
        let plan = plan.transform_up_with_subqueries_dyn(|node| {
            let node = if let LogicalPlan::Union(union) = node {
                unify_inputs(union, &zone)?
            } else {
                let schema = merge_schema(&node.inputs());
                let rewriter = Rewriter { zone: &zone, schema: &schema, is_coerced: self.is_coerced };
                rewrite_expressions(node, &|expr| rewriter.rewrite(expr))?
            };
            may_have_new_types |= node.transformed && !self.is_coerced;
            if may_have_new_types { node.data.recompute_schema().map(Transformed::yes) } else { Ok(node) }
        })?;
        if self.is_coerced { label_result(plan.data, &zone) } else { Ok(plan.data) }
    }
}

/// Makes the casts that type coercion has added use the time zone in each timestamp's Arrow type, for a session that has no time
/// zone. `Corrections` has already rewritten the user's expressions.
fn follow_labels(plan: LogicalPlan) -> Result<LogicalPlan> {
    let has_label = |of: &DataType| matches!(plain(of), DataType::Timestamp(_, Some(label)) if &**label != "UTC");
    let plan = plan.transform_up_with_subqueries_dyn(|node| {
        if !node.inputs().iter().any(|input| input.schema().fields().iter().any(|field| has_label(field.data_type()))) {
            return Ok(Transformed::no(node));
        }
        let schema = merge_schema(&node.inputs());
        rewrite_expressions(node, &|expr| Ok(labels::rewrite(&expr, &schema).map_or(Transformed::no(expr), Transformed::yes)))
    });
    Ok(plan?.data)
}

/// Rewrites the expressions of a plan node bottom-up, and preserves the node's column names.
pub(crate) fn rewrite_expressions(
    node: LogicalPlan,
    rewrite: &dyn Fn(Expr) -> Result<Transformed<Expr>>,
) -> Result<Transformed<LogicalPlan>> {
    let names = NamePreserver::new(&node);
    node.map_expressions_dyn(|expr| {
        // Save the column name first. An aggregate's name includes its `FILTER` and `ORDER BY` clauses, so rewriting them would
        // change it.
        let name = (!matches!(expr, Expr::GroupingSet(_))).then(|| names.save(&expr));
        let rewritten = expr.transform_up_dyn(rewrite)?;
        Ok(match name {
            Some(name) if rewritten.transformed => rewritten.update_data(|expr| name.restore(expr)),
            _ => rewritten,
        })
    })
}

/// If a union's column is a timestamp with a time zone in any input, casts it to such a type in all inputs. The session's zone
/// is applied to these casts later, after type coercion.
fn unify_inputs(mut union: Union, zone: &Arc<str>) -> Result<Transformed<LogicalPlan>> {
    let mut is_changed = false;
    for at in 0..union.schema.fields().len() {
        let types: Vec<_> = union.inputs.iter().map(|input| input.schema().field(at).data_type().clone()).collect();
        if !types.iter().any(is_instant) || !types.iter().any(is_local) {
            continue;
        }
        let to = DataType::Timestamp(types.iter().map(unit_for).max().unwrap_or(TimeUnit::Microsecond), Some(Arc::clone(zone)));
        cast_union_column(&mut union, at, &to)?;
        is_changed = true;
    }
    Ok(Transformed::new_transformed(LogicalPlan::Union(union), is_changed))
}

fn label_result(plan: LogicalPlan, zone: &Arc<str>) -> Result<LogicalPlan> {
    // Leave a `VALUES` plan as it is. Long `VALUES` lists take a fast path that evaluates this node directly, and a projection
    // on top would prevent that.
    if matches!(plan, LogicalPlan::Values(_) | LogicalPlan::Ddl(_)) {
        return Ok(plan);
    }
    let mut is_changed = false;
    let mut columns = Vec::new();
    for column in plan.schema().columns() {
        let mut expr = Expr::Column(column.clone());
        let is_relabelled = relabel(&mut expr, zone, plan.schema());
        is_changed |= is_relabelled;
        // Do not alias a column such as `max(t.at)`, because the table qualifier would then remain in its final name.
        columns.push(if is_relabelled && !column.name.contains('.') {
            expr.alias_qualified(column.relation, column.name)
        } else {
            expr
        });
    }
    if is_changed { Projection::try_new(columns, Arc::new(plan)).map(LogicalPlan::Projection) } else { Ok(plan) }
}

/// Casts `expr` to the time zone `zone`, if it is a timestamp with a different zone. Returns whether `expr` was changed.
pub(super) fn relabel(expr: &mut Expr, zone: &Arc<str>, schema: &DFSchema) -> bool {
    let Ok(DataType::Timestamp(unit, Some(label))) = expr.get_type(schema) else { return false };
    if label != *zone {
        *expr = cast(std::mem::take(expr), DataType::Timestamp(unit, Some(Arc::clone(zone))));
    }
    label != *zone
}

struct Rewriter<'a> {
    zone: &'a Arc<str>,
    schema: &'a DFSchema,
    is_coerced: bool,
}

impl Rewriter<'_> {
    /// Applies the session's zone to one expression, and preserves its name. The operands must have been rewritten already.
    fn rewrite(&self, mut expr: Expr) -> Result<Transformed<Expr>> {
        let is_unified = !self.is_coerced && self.unify_operands(&mut expr);
        let rewritten = match &expr {
            Expr::Cast(Cast { expr, field }) => self.cast(expr, field.data_type(), false),
            Expr::TryCast(TryCast { expr, field }) => self.cast(expr, field.data_type(), true),
            Expr::BinaryExpr(binary) => self.sum(binary).map(|sum| stand_in(&expr, sum)),
            Expr::ScalarFunction(call) if call.name().starts_with("to_timestamp") => self.read_instant(&expr, call)?,
            Expr::ScalarFunction(call) => self.call(&expr, call)?,
            _ => None,
        };
        Ok(rewritten.map_or(Transformed::new_transformed(expr, is_unified), Transformed::yes))
    }

    /// Returns the type of `expr`, or `DataType::Null` if the type cannot be determined before coercion.
    fn type_of(&self, expr: &Expr) -> DataType {
        expr.get_type(self.schema).unwrap_or(DataType::Null)
    }

    fn cast(&self, value: &Expr, to: &DataType, is_try: bool) -> Option<Expr> {
        let DataType::Timestamp(unit, label) = to else {
            let is_rewritten = depends_on_zone(&self.type_of(value), to);
            return is_rewritten.then(|| casts::call(value.clone(), to, self.zone, is_try));
        };
        let from = self.type_of(value);
        // A cast from text is always rewritten, because Arrow would convert a text with an offset to UTC.
        if !depends_on_zone(&from, to) && !from.is_string() {
            return None;
        }
        // Nanosecond timestamps end in the year 2262, so use microseconds for a literal that is out of their range.
        let micros = DataType::Timestamp(TimeUnit::Microsecond, label.clone());
        let fits = |to| {
            value
                .as_literal()
                .is_some_and(|value| value.to_array().and_then(|value| casts::convert(&value, to, self.zone, false)).is_ok())
        };
        let is_far = !self.is_coerced && *unit == TimeUnit::Nanosecond && !fits(to) && fits(&micros);
        Some(casts::call(value.clone(), if is_far { &micros } else { to }, self.zone, is_try))
    }

    /// Rewrites `timestamp + interval` or `timestamp - interval` to count days and months in the session's zone. Returns `None`
    /// if the result does not depend on the zone.
    fn sum(&self, binary: &BinaryExpr) -> Option<Expr> {
        let (time, interval) = calendar_sum(binary, self.schema)?;
        let data_type = Some(self.type_of(time)).filter(is_instant)?;
        let mut time = time.clone();
        relabel(&mut time, self.zone, self.schema);
        Some(cast(ADD.call(vec![time, interval]), data_type))
    }

    /// Casts the timestamp arguments of a date or time function to the session's zone, because the function takes the zone from
    /// its argument types. Returns `None` if no rewrite is needed.
    fn call(&self, written: &Expr, call: &ScalarFunction) -> Result<Option<Expr>> {
        let name = call.name();
        let is_of_times = call.func.documentation().is_some_and(|about| about.doc_section == DOC_SECTION_DATETIME)
            || NUMBERS.iter().chain(PARTS).any(|part| part.names[0] == name)
            || SPANS.contains(&name)
            || matches!(name, "printf" | "format");
        if !is_of_times || !call.args.iter().any(|arg| is_instant(&self.type_of(arg))) {
            return Ok(None);
        }
        // Use UTC for buckets. As in DuckDB and PostgreSQL, they have a fixed width and an absolute origin.
        let zone = if matches!(name, "date_bin" | "time_bucket") { "UTC".into() } else { Arc::clone(self.zone) };
        let mut args = call.args.clone();
        let is_relabelled = args.iter_mut().fold(false, |is_changed, arg| relabel(arg, &zone, self.schema) | is_changed);
        // In a zone such as +05:30, hours do not begin on UTC's hour boundaries, so truncate in local time first.
        let unit = args.first().and_then(|unit| Unit::parse(name, unit.as_literal()?.try_as_str()??).ok());
        if name == "date_diff" && !self.is_coerced && matches!(unit, Some(Unit::Nanoseconds(_, "hour"))) {
            for time in &mut args[1..] {
                *time = date_trunc().call(vec![lit("hour"), std::mem::take(time)]);
            }
            return Ok(Some(stand_in(written, call.func.call(args))));
        }
        if !is_relabelled {
            return Ok(None);
        }
        let relabelled = call.func.call(args);
        match self.type_of(written) {
            DataType::Null => Ok(Some(relabelled)),
            data_type => relabelled.cast_to(&data_type, self.schema).map(Some),
        }
    }

    /// Rewrites a call of a `to_timestamp` function to its version without a time zone, followed by a cast that applies the zone.
    /// Other nodes of the cluster have only the version without a zone.
    fn read_instant(&self, written: &Expr, call: &ScalarFunction) -> Result<Option<Expr>> {
        let to = self.type_of(written);
        let without_zone = call.func.inner().with_updated_config(&ConfigOptions::default());
        let (Some(function), Some(value), true) = (without_zone, call.args.first(), is_instant(&to)) else { return Ok(None) };
        let from = self.type_of(value);
        let is_offset_pattern = |expr: &Expr| {
            expr.as_literal()
                .and_then(|text| text.try_as_str()?)
                .is_some_and(|text| OFFSET_CODES.iter().any(|code| text.contains(code)))
        };
        let read = if call.args.len() == 1 && (from.is_string() || is_instant(&from)) {
            casts::call(value.clone(), &to, self.zone, false)
        } else {
            let is_utc = from.is_numeric() || written.exists_dyn(|expr| Ok(is_offset_pattern(expr)))?;
            casts::call(function.call(call.args.clone()), &to, if is_utc { "UTC" } else { self.zone }, false)
        };
        Ok(Some(stand_in(written, read)))
    }

    fn unify_operands(&self, expr: &mut Expr) -> bool {
        use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, Minus, NotEq};
        match expr {
            Expr::BinaryExpr(BinaryExpr {
                left,
                op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom,
                right,
            }) => self.unify(vec![left, right], true),
            Expr::BinaryExpr(BinaryExpr { left, op: Minus, right }) => self.unify(vec![left, right], false),
            Expr::Between(between) => self.unify(vec![&mut between.expr, &mut between.low, &mut between.high], true),
            Expr::InList(list) => self.unify([&mut *list.expr].into_iter().chain(&mut list.list).collect(), true),
            Expr::ScalarFunction(call) if CHOICES.contains(&call.name()) => self.unify(call.args.iter_mut().collect(), true),
            Expr::ScalarFunction(call) if SPANS.contains(&call.name()) => {
                self.unify(call.args.iter_mut().skip(1).collect(), true)
            }
            Expr::Case(case) => {
                let (tests, results): (Vec<_>, Vec<_>) =
                    case.when_then_expr.iter_mut().map(|(when, then)| (&mut **when, &mut **then)).unzip();
                let has_tests = self.unify(case.expr.as_deref_mut().into_iter().chain(tests).collect(), true);
                self.unify(results.into_iter().chain(case.else_expr.as_deref_mut()).collect(), true) || has_tests
            }
            _ => false,
        }
    }

    /// If any operand is a timestamp with a time zone, casts all operands to such a type and returns true. A column's zone is
    /// preferred, so that the column needs no cast.
    fn unify(&self, operands: Vec<&mut Expr>, reads_text: bool) -> bool {
        let types: Vec<_> = operands.iter().map(|operand| self.type_of(operand)).collect();
        let Some(label) = leading_label(operands.iter().map(|operand| &**operand), &types) else { return false };
        for (operand, from) in operands.into_iter().zip(&types) {
            if (is_local(from) || reads_text && from.is_string())
                && let Some(instant) = self.cast(operand, &DataType::Timestamp(unit_for(from), Some(Arc::clone(label))), false)
            {
                *operand = instant;
            } else {
                relabel(operand, label, self.schema);
            }
        }
        true
    }
}

/// Returns the zone that instants of these types are given when they are combined. A column's zone is preferred to that of a
/// constant, and any other zone to UTC.
pub(super) fn leading_label<'a, 'b>(operands: impl Iterator<Item = &'a Expr>, types: &'b [DataType]) -> Option<&'b Arc<str>> {
    let labels = operands.zip(types).filter_map(|(operand, data_type)| match data_type {
        DataType::Timestamp(_, Some(label)) => Some((operand.any_column_refs(), &**label != "UTC", label)),
        _ => None,
    });
    labels.max().map(|(.., label)| label)
}

/// Matches a timestamp with a zone plus or minus an interval that may have days or months. Returns the timestamp and the
/// interval, which is negated for a subtraction.
pub(super) fn calendar_sum<'a>(BinaryExpr { left, op, right }: &'a BinaryExpr, schema: &DFSchema) -> Option<(&'a Expr, Expr)> {
    if !matches!(op, Operator::Plus | Operator::Minus) {
        return None;
    }
    // Check the right operand first, because the left one may be a long chain of operators whose type is slow to compute.
    let (time, interval) = match right.get_type(schema).ok()? {
        DataType::Interval(_) if is_instant(&left.get_type(schema).ok()?) => (left, right),
        of if is_instant(&of) && matches!(left.get_type(schema), Ok(DataType::Interval(_))) => (right, left),
        _ => return None,
    };
    match interval.as_literal() {
        Some(ScalarValue::IntervalMonthDayNano(interval)) if !interval.is_some_and(has_days) => None,
        _ => Some((time, if *op == Operator::Minus { Expr::Negative(interval.clone()) } else { Expr::clone(interval) })),
    }
}
