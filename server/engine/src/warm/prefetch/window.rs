//! The window of a scan: the bounds that its filter puts on a column of times. This file predicts where a window will be next.

use arrow::array::{Array, AsArray as _, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type, Schema, TimeUnit};
use arrow::temporal_conversions::date32_to_datetime;
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, CastExpr, Column, Literal};
use datafusion::physical_expr::{PhysicalExprRef, ScalarFunctionExpr};
use serde::{Deserialize, Serialize};

const SECONDS_PER_DAY: i64 = 86_400;
/// An integer counts as a time if it lies in this range of seconds since 1970, or in the same range of a finer unit.
const EPOCH_SECONDS: std::ops::Range<i64> = 1_000_000_000..4_000_000_000;
/// A value after a gap of more days than this is taken for an error in the data, and not for the newest row.
const MAX_GAP_DAYS: i64 = 35;

/// A column of times. Its values are counted in *ticks*, which are its own units.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct TimeColumn {
    pub(super) name: String,
    /// The Arrow type of the bounds, or `None` for dates as text.
    data_type: Option<String>,
    ticks_per_day: i64,
}

/// One occurrence of a window. Each bound has a value in ticks, and says whether that value is included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Span {
    pub(super) low: Option<(i64, bool)>,
    pub(super) high: Option<(i64, bool)>,
    /// The column's greatest value at that time, if the window has no upper bound.
    pub(super) newest: Option<i64>,
}

/// Converts times, integers and dates as text to ticks.
pub(super) fn ticks(values: &dyn Array) -> Option<Int64Array> {
    let dates = values.data_type().is_string().then(|| cast(values, &DataType::Date32)).transpose().ok()?;
    Some(cast(dates.as_deref().unwrap_or(values), &DataType::Int64).ok()?.as_primitive::<Int64Type>().clone())
}

pub(super) fn ticks_of(value: &ScalarValue) -> Option<i64> {
    ticks(&value.to_array().ok()?)?.iter().next()?
}

fn ticks_per_day(data_type: &DataType) -> Option<i64> {
    Some(match data_type {
        DataType::Date32 => 1,
        DataType::Timestamp(TimeUnit::Second, _) => SECONDS_PER_DAY,
        DataType::Timestamp(TimeUnit::Millisecond, _) | DataType::Date64 => SECONDS_PER_DAY * 1_000,
        DataType::Timestamp(TimeUnit::Microsecond, _) => SECONDS_PER_DAY * 1_000_000,
        DataType::Timestamp(TimeUnit::Nanosecond, _) => SECONDS_PER_DAY * 1_000_000_000,
        _ => return None,
    })
}

/// Returns the operand of a `date_trunc`, and the greatest length of its unit in seconds.
fn truncated(expr: &PhysicalExprRef) -> Option<(&PhysicalExprRef, i64)> {
    let call = expr.downcast_ref::<ScalarFunctionExpr>().filter(|call| call.name() == "date_trunc")?;
    let [unit, operand] = call.args() else { return None };
    let unit = unit.downcast_ref::<Literal>()?.value().try_as_str()??;
    let minutes = [("minute", 1), ("hour", 60), ("day", 1_440), ("week", 7 * 1_440), ("month", 31 * 1_440)];
    minutes.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(unit)).map(|(_, minutes)| (operand, minutes * 60))
}

/// Returns the column and the bounds of a condition that compares a column, or its cast or truncation, with a time.
pub(super) fn as_bound(condition: &PhysicalExprRef, schema: &Schema) -> Option<(TimeColumn, Span)> {
    let comparison = condition.downcast_ref::<BinaryExpr>()?;
    let (compared, unit_seconds) = truncated(comparison.left()).unwrap_or((comparison.left(), 0));
    let operand = compared.downcast_ref::<CastExpr>().map(CastExpr::expr);
    let name = operand.unwrap_or(compared).downcast_ref::<Column>()?.name().to_owned();
    let value = comparison.right().downcast_ref::<Literal>()?.value();
    let is_date = |text: &str| text.len() == 10 && text.as_bytes()[4] == b'-';
    let value_ticks = match value.data_type() {
        text if text.is_string() && value.try_as_str()?.is_some_and(is_date) => 1,
        // An integer in an equality is more likely an id.
        integer if integer.is_integer() && *comparison.op() != Operator::Eq => {
            let value = ticks_of(value)?;
            SECONDS_PER_DAY * (0..4).map(|power| 1_000_i64.pow(power)).find(|unit| EPOCH_SECONDS.contains(&(value / unit)))?
        }
        other => ticks_per_day(&other)?,
    };
    let bound = Some((ticks_of(value)?, !matches!(comparison.op(), Operator::Gt | Operator::Lt)));
    let (low, high) = match comparison.op() {
        Operator::Gt | Operator::GtEq => (bound, None),
        Operator::Lt | Operator::LtEq => (None, bound),
        Operator::Eq => (bound, bound),
        _ => return None,
    };
    let unit = (i128::from(unit_seconds) * i128::from(value_ticks) / i128::from(SECONDS_PER_DAY)) as i64;
    let high = high.map(
        |(high, is_included)| if is_included && unit > 0 { (high.saturating_add(unit), false) } else { (high, is_included) },
    );
    let span = Span { low, high, newest: None };
    let Some(operand) = operand else {
        let data_type = Some(value.data_type()).filter(|it| !it.is_string()).map(|it| it.to_string());
        return Some((TimeColumn { name, data_type, ticks_per_day: value_ticks }, span));
    };
    let data_type = operand.data_type(schema).ok()?;
    let ticks_per_day = ticks_per_day(&data_type)?;
    // This is the column's last tick before the value's tick begins. Time zones are ignored, as the span is only a forecast.
    let before = |tick: i128| i64::try_from((tick * i128::from(ticks_per_day) - 1).div_euclid(value_ticks.into())).ok();
    let low = span.first().and_then(|first| before(first.into())?.checked_add(1));
    let high = span.last().and_then(|last| before(i128::from(last) + 1));
    Some((TimeColumn { name, data_type: Some(data_type.to_string()), ticks_per_day }, Span::between(low, high)))
}

impl TimeColumn {
    /// Returns the SQL conditions that select `span`.
    pub(super) fn conditions(&self, span: Span) -> Vec<String> {
        let condition = |operator: &str, (ticks, is_included): (i64, bool)| {
            let value = match &self.data_type {
                Some(data_type) => format!("arrow_cast({ticks}, '{}')", data_type.replace('\'', "''")),
                None => format!("'{}'", date32_to_datetime(ticks as i32).unwrap_or_default().date()),
            };
            format!("\"{}\" {operator}{} {value}", self.name.replace('"', "\"\""), if is_included { "=" } else { "" })
        };
        match span.low {
            Some(only @ (_, true)) if span.high == span.low => vec![condition("", only)],
            low => low.map(|low| condition(">", low)).into_iter().chain(span.high.map(|high| condition("<", high))).collect(),
        }
    }
}

impl Span {
    fn between(low: Option<i64>, high: Option<i64>) -> Self {
        Self { low: low.map(|low| (low, true)), high: high.map(|high| (high, true)), newest: None }
    }

    pub(super) fn intersect(self, other: Self) -> Self {
        Self { low: self.low.max(other.low), high: self.high.into_iter().chain(other.high).min(), newest: None }
    }

    pub(super) fn has_bounds_of(&self, other: &Self) -> bool {
        (self.low, self.high) == (other.low, other.high)
    }

    fn first(&self) -> Option<i64> {
        self.low.map(|(low, is_included)| low.saturating_add((!is_included).into()))
    }

    fn last(&self) -> Option<i64> {
        self.high.map(|(high, is_included)| high.saturating_sub((!is_included).into())).or(self.newest)
    }
}

/// The recent spans of a window, newest first. There is at least one.
pub(super) struct Window<'a> {
    pub(super) column: &'a TimeColumn,
    pub(super) spans: Vec<Span>,
}

impl Window<'_> {
    /// Returns the window's span if it has never moved.
    pub(super) fn fixed(&self) -> Option<Span> {
        Some(self.spans[0]).filter(|latest| self.spans.iter().all(|span| span.has_bounds_of(latest)))
    }

    fn length(&self) -> Option<i64> {
        self.spans.iter().filter_map(|span| Some(span.last()?.saturating_sub(span.first()?).max(0))).max()
    }

    fn lowest(&self) -> Option<i64> {
        self.spans.iter().map(Span::first).min().flatten()
    }

    /// Returns the span in which to look for the newest row. For a fixed window, it ends soon after the window.
    pub(super) fn search(&self) -> Span {
        let beyond = self.length().unwrap_or(0).saturating_add(1).saturating_mul(2);
        Span::between(self.lowest(), self.fixed().and_then(|span| span.high).map(|(high, _)| high.saturating_add(beyond)))
    }

    /// Returns the time of the newest row, given the greatest value of each row group.
    pub(super) fn newest(&self, mut maxima: Vec<i64>) -> Option<i64> {
        let max_gap = self.column.ticks_per_day.saturating_mul(MAX_GAP_DAYS);
        let mut reached = self.spans[0].last()?;
        maxima.sort_unstable();
        let is_near = |maximum: &i64| {
            let gap = maximum.saturating_sub(reached);
            reached = reached.max(*maximum);
            gap <= max_gap
        };
        maxima.into_iter().take_while(is_near).last()
    }

    /// Returns a span that should cover the window's next occurrence.
    pub(super) fn next(&self, newest: Option<i64>) -> Span {
        let latest = self.spans[0];
        let onwards = Span { high: None, ..latest };
        let known = newest.zip(self.length());
        if self.fixed().is_some() {
            // A window of whole days stands still until tomorrow. One that ends long before the newest row will stay.
            let behind = |newest: i64| newest.saturating_sub(latest.last().unwrap_or(newest));
            let is_recent = known.is_some_and(|(newest, length)| (1..=length.saturating_add(1)).contains(&behind(newest)));
            return if is_recent { onwards } else { latest };
        }
        if self.spans.iter().all(|span| span.low == latest.low) {
            return onwards;
        }
        let low = known.map(|(newest, length)| newest.saturating_sub(length).saturating_sub(length / 10));
        // Without an upper bound, the length comes from the data, and a single wrong time would inflate it.
        Span::between(if latest.high.is_some() { low.or(self.lowest()) } else { low.max(self.lowest()) }, None)
    }

    /// Returns the spans in which the next bounds are likely to fall. Only there does a scan read the window's column.
    pub(super) fn edges(&self, newest: Option<i64>) -> Vec<Span> {
        let Some((newest, length)) = newest.zip(self.length()) else { return Vec::new() };
        let latest = self.spans[0];
        let low = self.next(Some(newest)).first().filter(|_| self.spans.iter().any(|span| span.low != latest.low));
        let low = low.map(|low| Span::between(Some(low), Some(low.saturating_add(length / 5))));
        let has_high = self.spans.iter().any(|span| span.high != latest.high);
        low.into_iter().chain(has_high.then(|| Span::between(Some(newest.saturating_sub(length / 20)), None))).collect()
    }
}

#[cfg(test)]
mod tests {
    use datafusion::physical_expr::expressions::lit;

    use super::*;

    fn bound(operator: Operator, value: ScalarValue) -> Option<(TimeColumn, Span)> {
        let column = std::sync::Arc::new(Column::new("a\"t", 0));
        as_bound(&(std::sync::Arc::new(BinaryExpr::new(column, operator, lit(value))) as _), &Schema::empty())
    }

    #[test]
    fn only_times_are_bounds() {
        for (operator, value, expected) in [
            (Operator::Gt, ScalarValue::Date32(Some(7)), Some(r#""a""t" > arrow_cast(7, 'Date32')"#)),
            (Operator::Eq, "2027-01-03".into(), Some(r#""a""t" = '2027-01-03'"#)),
            (Operator::LtEq, 1_800_000_000_000_i64.into(), Some(r#""a""t" <= arrow_cast(1800000000000, 'Int64')"#)),
            (Operator::Eq, 1_800_000_000_i64.into(), None),
            (Operator::GtEq, 500_i64.into(), None),
            (Operator::Eq, "user-12345".into(), None),
            (Operator::NotEq, ScalarValue::Date32(Some(7)), None),
            (Operator::Gt, ScalarValue::Date32(None), None),
        ] {
            assert_eq!(bound(operator, value).map(|(column, span)| column.conditions(span).concat()).as_deref(), expected);
        }
    }

    #[test]
    fn a_window_is_expected_at_the_newest_rows_unless_it_stands_still() {
        let column = &bound(Operator::Gt, ScalarValue::Date32(Some(0))).unwrap().0;
        let closed = |low, high| Span::between(Some(low), Some(high));
        let open = |low, newest| Span { newest, ..Span::between(Some(low), None) };
        for (spans, maxima, expected) in [
            (vec![closed(101, 201), closed(100, 200)], vec![150, 230], open(120, None)),
            (vec![closed(101, 201), closed(100, 200)], vec![230, 99_999], open(120, None)),
            (vec![open(101, Some(201)), open(100, Some(200))], vec![230], open(120, None)),
            (vec![open(101, Some(99_999)), open(100, Some(99_999))], vec![99_999], open(100, None)),
            (vec![open(101, None), open(100, None)], vec![230], open(100, None)),
            (vec![closed(100, 201), closed(100, 200)], vec![230], open(100, None)),
            (vec![closed(9, 9), closed(8, 8)], vec![10], open(10, None)),
            (vec![closed(9, 9), closed(8, 8)], (8..=120).collect(), open(120, None)),
            (vec![closed(9, 9)], vec![10], open(9, None)),
            (vec![closed(1, 3)], vec![9], closed(1, 3)),
            (vec![closed(i64::MIN, i64::MAX), closed(0, 0)], vec![-9], open(i64::MIN, None)),
        ] {
            let window = Window { column, spans };
            assert_eq!(window.next(window.newest(maxima)), expected, "{:?}", window.spans);
        }
    }
}
