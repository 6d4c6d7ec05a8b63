//! Implements `generate_series` and `range`, both as list functions and as table functions.
//!
//! Each timestamp of a series is the previous one plus the step, as `+` computes it. In `FROM`, a call is planned as the `UNNEST`
//! of a list, so the arguments may be any expressions. [`STREAM_SERIES`] then avoids building the list where `DataFusion`'s
//! streaming generator gives the same rows.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, Decimal128Array, Int64Array, ListArray};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::{DataType, Decimal128Type, Field, IntervalMonthDayNano, IntervalMonthDayNanoType, Schema, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue, exec_err, resources_datafusion_err};
use datafusion::datasource::provider_as_source;
use datafusion::functions_table::generate_series::{GenSeriesArgs, GenerateSeriesTable};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, col};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::PlanWalks as _;
use flightcache_frontend::error::{Because as _, Cause};

use super::moments::tick_ns;
use super::unit::DAY_NS;
use super::zone::clock::{add_interval, has_days, is_fixed, zone_of};
use crate::arguments::{Arguments, Integers, cast, position};
use crate::forms::Form::{self, Computed};
use crate::forms::{INTERVAL, Resolved, plain};
use crate::function::Function;

const PARAMETERS: &str = "[start, ]stop[, step]";
const LIST: &[Form] = &[Computed(of_integers), Computed(of_decimals), Computed(of_dates), Computed(of_timestamps)];
const ROWS: &[Form] = &[Computed(of_integers), Computed(of_decimals), Computed(of_timestamps)];

pub(crate) const FUNCTIONS: &[Function] = &[
    Function::new(&["generate_series"], PARAMETERS, "A list of numbers, dates or timestamps, up to `stop`.", LIST).kernel(series),
    Function::new(&["range"], PARAMETERS, "A list of numbers, dates or timestamps before `stop`.", LIST).kernel(series),
    Function::new(&["_generate_series"], PARAMETERS, "The rows of `generate_series` in FROM.", ROWS).kernel(series),
    Function::new(&["_range"], PARAMETERS, "The rows of `range` in FROM.", ROWS).kernel(series),
];

fn of_integers(given: &[DataType]) -> Resolved {
    let is_taken = (1..=3).contains(&given.len()) && given.iter().map(plain).all(|of| of.is_integer() || of.is_null());
    is_taken.then(|| (vec![DataType::Int64; given.len()], DataType::new_list(DataType::Int64, true)))
}

fn of_decimals(given: &[DataType]) -> Resolved {
    let scale = |of: &DataType| match *plain(of) {
        DataType::Decimal32(_, scale) | DataType::Decimal64(_, scale) | DataType::Decimal128(_, scale) => Some(scale),
        ref other => (other.is_integer() || other.is_null()).then_some(0),
    };
    let item = DataType::Decimal128(38, given.iter().try_fold(0, |most, of| Some(scale(of)?.max(most)))?);
    (2..=3).contains(&given.len()).then(|| (vec![item.clone(); given.len()], DataType::new_list(item, true)))
}

fn of_dates(given: &[DataType]) -> Resolved {
    let bounds = given.get(..2)?;
    let has_dates =
        !bounds.iter().any(|of| matches!(plain(of), DataType::Timestamp(..))) && !bounds.iter().all(DataType::is_null);
    of_times(given, DataType::Date32).filter(|_| has_dates)
}

fn of_timestamps(given: &[DataType]) -> Resolved {
    let zone = given.iter().find_map(|of| if let DataType::Timestamp(_, zone) = plain(of) { zone.clone() } else { None });
    of_times(given, DataType::Timestamp(TimeUnit::Nanosecond, zone))
}

fn of_times(given: &[DataType], item: DataType) -> Resolved {
    use DataType::{Date32, Date64, Duration, Interval, Null, Timestamp};
    let [start, stop, step] = given else { return None };
    let is_bound = |of: &DataType| of.is_string() || matches!(of, Null | Date32 | Date64 | Timestamp(..));
    let is_step = |of: &DataType| of.is_string() || matches!(of, Null | Interval(_) | Duration(_));
    (is_bound(plain(start)) && is_bound(plain(stop)) && is_step(plain(step)))
        .then(|| (vec![item.clone(), item.clone(), INTERVAL], DataType::new_list(item, true)))
}

fn includes_stop(function: &str) -> bool {
    function.ends_with("series")
}

fn series(arguments: &Arguments) -> Result<ArrayRef> {
    let item = arguments.array(0).data_type();
    if let DataType::Decimal128(_, scale) = item {
        return decimal_series(arguments, 10_i128.saturating_pow(scale.unsigned_abs().into()));
    }
    let constant = |value| Integers::new(&Int64Array::from(vec![value]));
    let starts = if arguments.count() == 1 { constant(0)? } else { arguments.integers(0)? };
    let stops = arguments.integers(usize::from(arguments.count() > 1))?;
    let mut lists = Lists { function: arguments.name, values: Vec::new(), lengths: Vec::new() };
    if item.is_integer() {
        let steps = if arguments.count() == 3 { arguments.integers(2)? } else { constant(1)? };
        for row in 0..arguments.rows {
            lists.push(starts.get(row), stops.get(row), steps.get(row).map(|step| move |at| Some(at + i128::from(step))))?;
        }
        return lists.finish(item, Int64Array::from);
    }
    let zone = zone_of(item)?;
    let tick_ns = i128::from(tick_ns(item)?);
    let steps = arguments.array(2).as_primitive::<IntervalMonthDayNanoType>();
    for row in 0..arguments.rows {
        let step = position(steps, row).map(|at| steps.value(at));
        if *item == DataType::Date32 && step.is_some_and(|step| step.nanoseconds % DAY_NS != 0) {
            return exec_err!("a list of dates takes a step of whole days: cast its start to TIMESTAMP")
                .because(Cause::InvalidArgument);
        }
        let next = step.map(|step| move |at| Some(add_interval(zone, at * tick_ns, step, 1)? / tick_ns));
        lists.push(starts.get(row), stops.get(row), next)?;
    }
    lists.finish(item, Int64Array::from)
}

/// Builds a series of decimals for each row. `one` is the default step: the number 1 as an unscaled decimal value.
fn decimal_series(arguments: &Arguments, one: i128) -> Result<ArrayRef> {
    let item = arguments.array(0).data_type();
    let mut lists = Lists { function: arguments.name, values: Vec::new(), lengths: Vec::new() };
    for row in 0..arguments.rows {
        let count = |at| {
            let counts = arguments.array(at).as_primitive::<Decimal128Type>();
            position(counts, row).map(|at| counts.value(at))
        };
        let step = if arguments.count() == 3 { count(2) } else { Some(one) };
        lists.push(count(0), count(1), step.map(|step| move |at: i128| Some(at.saturating_add(step))))?;
    }
    lists.finish(item, |counts| Decimal128Array::from(counts).with_data_type(item.clone()))
}

/// A builder of one series for each row. Decimals and times are stored as their underlying integers.
struct Lists<T> {
    function: &'static str,
    values: Vec<T>,
    /// The length of each row's list, or `None` if the list is NULL.
    lengths: Vec<Option<usize>>,
}

impl<T: Into<i128> + TryFrom<i128>> Lists<T> {
    /// Appends the series from `start` to `stop`, or NULL if an argument is `None`. `next` computes the following value, and ends
    /// the series by returning `None` outside the supported range of dates.
    fn push(&mut self, start: Option<T>, stop: Option<T>, next: Option<impl Fn(i128) -> Option<i128>>) -> Result<()> {
        let (Some(mut value), Some(stop), Some(next)) = (start.map(T::into), stop.map(T::into), next) else {
            self.lengths.push(None);
            return Ok(());
        };
        let function = self.function.trim_start_matches('_');
        let stalled = || exec_err!("the step of {function} must lead in one direction, and cannot be zero");
        let Some(first_step) = next(value).map(|second| second - value).filter(|step| *step != 0) else {
            return stalled().because(Cause::InvalidArgument);
        };
        let direction = first_step.signum();
        let last = if includes_stop(function) { stop } else { stop - direction };
        let too_long = || resources_datafusion_err!("the list of {function} is too long: give it constant bounds in FROM");
        // Check that the list fits 32-bit offsets. The estimate is exact unless the steps vary in length, as months do.
        let before = self.values.len();
        let estimate = last.checked_sub(value).and_then(|span| span.checked_div(first_step)).ok_or_else(too_long)?;
        let estimate = estimate.saturating_add(1).max(0);
        i32::try_from(estimate.saturating_add(before as i128)).map_err(|_| too_long())?;
        self.values.try_reserve(estimate as usize).map_err(|_| too_long())?;
        while last.cmp(&value) as i128 * direction >= 0 {
            self.values.extend(T::try_from(value).ok());
            match next(value) {
                Some(after) if (after - value).signum() == direction => value = after,
                Some(_) => return stalled().because(Cause::InvalidArgument),
                None => break,
            }
        }
        i32::try_from(self.values.len()).map_err(|_| too_long())?;
        self.lengths.push(Some(self.values.len() - before));
        Ok(())
    }

    fn finish<A: Array>(self, item: &DataType, array: impl FnOnce(Vec<T>) -> A) -> Result<ArrayRef> {
        let offsets = OffsetBuffer::from_lengths(self.lengths.iter().map(|length| length.unwrap_or(0)));
        let nulls = self.lengths.iter().map(Option::is_some).collect();
        let values = cast(&array(self.values), item)?;
        Ok(Arc::new(ListArray::try_new(Arc::new(Field::new_list_field(item.clone(), true)), offsets, values, Some(nulls))?))
    }
}

/// An analyzer rule that replaces a series with constant arguments in `FROM` by `DataFusion`'s streaming generator, which does
/// not hold all rows in memory. It runs after type coercion, and after the session's time zone is applied.
pub const STREAM_SERIES: AnalyzerPass = AnalyzerPass("stream_series", |plan, config| {
    let streamed = plan.transform_up_with_subqueries_dyn(|node| {
        let Some(series) = constant_series(&node, config) else { return Ok(Transformed::no(node)) };
        let (table, field) = node.schema().qualified_field(0);
        let schema = Arc::new(Schema::new(vec![Field::new("value", field.data_type().clone(), false)]));
        let source = provider_as_source(Arc::new(GenerateSeriesTable::new(schema, series)));
        let column = col("value").alias_qualified(table.cloned(), field.name());
        LogicalPlanBuilder::scan("generate_series()", source, None)?.project([column])?.build().map(Transformed::yes)
    });
    Ok(streamed?.data)
});

/// Returns the arguments of the series that `node` unnests, if they are constant and daylight saving cannot affect the series.
fn constant_series(node: &LogicalPlan, config: &ConfigOptions) -> Option<GenSeriesArgs> {
    use ScalarValue::{Int64, IntervalMonthDayNano as Step, TimestampNanosecond as Time};
    let LogicalPlan::Unnest(unnest) = node else { return None };
    let LogicalPlan::Projection(projection) = &*unnest.input else { return None };
    let ([Expr::Alias(list)], LogicalPlan::EmptyRelation(_)) = (&projection.expr[..], &*projection.input) else { return None };
    let Expr::ScalarFunction(call) = &*list.expr else { return None };
    let name = ["generate_series", "range"].into_iter().find(|name| call.name().strip_prefix('_') == Some(name))?;
    let include_end = includes_stop(name);
    // This context has no query start time, so `now()` is not folded into a constant.
    let simplifier = ExprSimplifier::new(SimplifyContext::builder().with_config_options(Arc::new(config.clone())).build());
    let constant = |argument: &Expr| simplifier.simplify(argument.clone()).ok()?.as_literal().cloned();
    let integers = |start, end, step| (step != 0).then_some(GenSeriesArgs::Int64Args { start, end, step, include_end, name });
    match call.args.iter().map(constant).collect::<Option<Vec<_>>>()?[..] {
        [Int64(Some(end))] => integers(0, end, 1),
        [Int64(Some(start)), Int64(Some(end))] => integers(start, end, 1),
        [Int64(Some(start)), Int64(Some(end)), Int64(Some(step))] => integers(start, end, step),
        [Time(Some(start), ref zone), Time(Some(end), _), Step(Some(step))] => {
            let is_steady = zone.as_deref().is_none_or(is_fixed) || !has_days(step);
            let series = GenSeriesArgs::TimestampArgs { start, end, step, tz: zone.clone(), include_end, name };
            (is_steady && has_one_sign(step)).then_some(series)
        }
        _ => None,
    }
}

fn has_one_sign(step: IntervalMonthDayNano) -> bool {
    let parts = [step.months.into(), step.days.into(), step.nanoseconds];
    parts.iter().any(|part| *part > 0) != parts.iter().any(|part| *part < 0)
}
