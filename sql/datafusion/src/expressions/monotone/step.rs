//! Inverts a monotone function of one integer, date or timestamp, by searching for the operands that yield given results.
//!
//! The search evaluates the function itself, so units, time zones and rounding are handled exactly as for real rows. It covers a
//! *window* of operands in which nothing overflows. Any operand outside the window may give any result.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Int64Array, RecordBatch};
use arrow::compute::{DatePart, cast, date_part};
use arrow::datatypes::{DataType, Field, Int32Type, Schema, SchemaRef};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::ScalarFunctionExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr_common::datum::apply_cmp;

use super::Expr;
use super::clock::{DAY_SECONDS, SECOND_NS, clock_change, counts, in_unit_of, is_named, named_zone};
use super::functions::{constants, is_moment, with_operands};
use flightcache_frontend::literals::nanos_of_unit;

/// Half the width of the search window for times, in nanoseconds. The window spans 1684 to 2255, which fits nanosecond timestamps
/// and has only four-digit years.
const WINDOW_NS: i128 = 9_000_000_000 * SECOND_NS;
/// Number of points at which the function is evaluated in each round of the search for its inverse.
const PROBES: i128 = 16;
/// Safety margin around the end of a month, in seconds, where adding months does not preserve order. For example, January 30 at
/// 23:00 and January 31 at 01:00 both move to the last day of February, and so swap their order.
const MONTH_END_SECONDS: i64 = 4 * DAY_SECONDS;

/// A conjunction of comparisons with constants.
pub(super) type Tests = Vec<(Operator, ScalarValue)>;

pub(super) struct MonotoneFunction {
    /// A schema whose only column is the operand.
    schema: SchemaRef,
    function: Expr,
    /// The named time zones on which the function's result may depend.
    zones: BTreeSet<String>,
    adds_months: bool,
}

impl MonotoneFunction {
    /// Creates the identity function on a type. Returns `None` unless the type is an integer, a date or a timestamp.
    pub(super) fn over(operand: &DataType) -> Option<Self> {
        (operand.is_integer() || is_moment(operand)).then(|| {
            let schema = Arc::new(Schema::new(vec![Field::new("operand", operand.clone(), true)]));
            let zones = named_zone(operand).into_iter().map(str::to_owned).collect();
            Self { schema, function: Arc::new(Column::new("operand", 0)), zones, adds_months: false }
        })
    }

    /// Replaces this function `f(x)` with `outer(f(x))`. All other arguments of `outer` must be constants.
    pub(super) fn compose(&mut self, outer: &Expr) -> Option<()> {
        self.function = with_operands(outer, || Arc::clone(&self.function))?;
        self.add_zone(named_zone(&self.function.data_type(&self.schema).ok()?));
        let name = outer.downcast_ref::<ScalarFunctionExpr>().map(ScalarFunctionExpr::name);
        if name == Some("cast_in_zone") {
            self.add_zone(constants(outer).nth(1)?.try_as_str()?.filter(|zone| is_named(zone)));
        }
        let has_months = |constant: &ScalarValue| match constant {
            ScalarValue::IntervalMonthDayNano(Some(interval)) => interval.months != 0,
            other => matches!(other, ScalarValue::IntervalYearMonth(_)),
        };
        self.adds_months |=
            name != Some("date_bin") && matches!(self.operand(), DataType::Timestamp(..)) && constants(outer).any(has_months);
        Some(())
    }

    /// Converts conditions on `f(x)` into conditions on `x`, where `f` is this function. The items of each list are combined
    /// with `OR`.
    ///
    /// Every `x` whose result satisfies `alternatives` also satisfies the returned conditions. Returns `None` if no value of
    /// `x` can be ruled out.
    pub(super) fn invert(&self, alternatives: &[Tests]) -> Option<Vec<Tests>> {
        let window = self.window()?;
        let (&first, &last) = (window.start(), window.end());
        let mut ranges = vec![(i64::MIN, first + self.slack(first)?), (last - self.slack(last)?, i64::MAX)];
        for tests in alternatives {
            let mut range = (first, last);
            for (operator, constant) in tests {
                let found = self.search(&window, *operator, constant)?;
                range = (range.0.max(found.0), range.1.min(found.1));
            }
            ranges.extend(Some(range).filter(|(low, high)| low <= high));
        }
        ranges.sort_unstable();
        ranges.dedup_by(|next, before| {
            let is_joined = next.0 <= before.1.saturating_add(1);
            if is_joined {
                before.1 = before.1.max(next.1);
            }
            is_joined
        });
        let tests = |&(low, high): &(i64, i64)| -> Option<Tests> {
            let bounds = [(Operator::GtEq, low, i64::MIN), (Operator::LtEq, high, i64::MAX)];
            let bounds = bounds.into_iter().filter(|(_, bound, open_end)| bound != open_end);
            bounds.map(|(operator, bound, _)| Some((operator, ScalarValue::from(bound).cast_to(self.operand()).ok()?))).collect()
        };
        // A single range covers all operands, so it would rule out nothing.
        (ranges.len() > 1).then(|| ranges.iter().map(tests).collect())?
    }

    fn operand(&self) -> &DataType {
        self.schema.field(0).data_type()
    }

    fn add_zone(&mut self, zone: Option<&str>) {
        self.zones.extend(zone.map(str::to_owned));
    }

    fn operands(&self, counts: &[i64]) -> Option<ArrayRef> {
        cast(&Int64Array::from(counts.to_vec()), self.operand()).ok()
    }

    /// Evaluates the function for raw operand values. Returns `None` if it fails or is NULL for any of them.
    fn results(&self, counts: &[i64]) -> Option<ArrayRef> {
        let batch = RecordBatch::try_new(Arc::clone(&self.schema), vec![self.operands(counts)?]).ok()?;
        self.function.evaluate(&batch).ok()?.into_array(counts.len()).ok().filter(|results| results.logical_null_count() == 0)
    }

    /// Returns the range of input values to search. If the function fails or returns NULL at an end of the range, that end is
    /// halved until the function succeeds.
    fn window(&self) -> Option<RangeInclusive<i64>> {
        let operand = self.operand();
        let last = if is_moment(operand) {
            (WINDOW_NS / nanos_of_unit(operand)) as i64
        } else {
            i64::MAX >> (64 - 8 * operand.primitive_width()?)
        };
        let inner = |end: i64| {
            std::iter::successors(Some(end), |&end| (end != 0).then_some(end / 2)).find(|&end| self.results(&[end]).is_some())
        };
        Some(inner(if operand.is_unsigned_integer() { 0 } else { -last })?..=inner(last)?)
    }

    /// Returns the inclusive range of `x` within `window` for which `f(x) operator constant` may be true, where `f` is this
    /// function. `operator` is `<`, `<=`, `>` or `>=`. An empty range has its start after its end.
    fn search(&self, window: &RangeInclusive<i64>, operator: Operator, constant: &ScalarValue) -> Option<(i64, i64)> {
        let passes = |counts: &[i64]| -> Option<BooleanArray> {
            let compared = apply_cmp(operator, &self.results(counts)?.into(), &constant.clone().into()).ok()?;
            Some(compared.into_array(counts.len()).ok()?.as_boolean_opt()?.clone())
        };
        let (&first, &last) = (window.start(), window.end());
        let ends = passes(&[first, last])?;
        let last_passes = ends.value(1);
        if ends.value(0) == last_passes {
            return Some(if last_passes { (first, last) } else { (i64::MAX, i64::MIN) });
        }
        // Loop invariant: the comparison gives the same result at `below` as at `first`, and the same result at `above` as at
        // `last`.
        let mut below = first;
        let mut above = last;
        while below + 1 < above {
            let width = i128::from(above) - i128::from(below) - 2;
            let probes: Vec<i64> = (0..PROBES).map(|at| (i128::from(below) + 1 + width * at / (PROBES - 1)) as i64).collect();
            for (&probe, passes) in probes.iter().zip(passes(&probes)?.values()) {
                if passes == last_passes {
                    above = probe;
                    break;
                }
                below = probe;
            }
        }
        let slack = self.slack(above)?;
        Some(if last_passes { (above - slack, last) } else { (first, below + slack) })
    }

    /// Returns a safety margin for inputs near the value `count`: if `a` is less than `b` by at least this margin, the function
    /// preserves their order. The margin is 0 except near a clock change or the end of a month.
    fn slack(&self, count: i64) -> Option<i64> {
        if self.zones.is_empty() && !self.adds_months || !is_moment(self.operand()) {
            return Some(0);
        }
        let operand = self.operands(&[count])?;
        let day = date_part(&operand, DatePart::Day).ok()?.as_primitive::<Int32Type>().value(0);
        let mut slack =
            if self.adds_months && !(2..=26).contains(&day) { in_unit_of(MONTH_END_SECONDS, self.operand())? } else { 0 };
        for time in [operand, self.results(&[count])?].iter().filter(|time| is_moment(time.data_type())) {
            for zone in &self.zones {
                slack += clock_change(counts(time)?[0], time.data_type(), zone, self.operand())?;
            }
        }
        Some(slack)
    }
}
