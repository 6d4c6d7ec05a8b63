//! The estimated values of a column, or of an expression over columns.

use arrow::datatypes::DataType;
use datafusion::common::{ColumnStatistics, ScalarValue};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{BinaryExpr, Cast, Expr, ExprSchemable as _, Operator, TryCast};
use flightcache_datafusion::checked::Operation;

use super::Estimate;

/// Size assumed for a value if neither its type nor the statistics give one.
const DEFAULT_BYTES: f64 = 32.0;
/// Bytes that a string occupies in addition to its text.
const STRING_OVERHEAD_BYTES: f64 = 8.0;
const DAY_SECONDS: f64 = 86_400.0;
const YEAR_DAYS: f64 = 365.25;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::rules) struct Values {
    /// Number of distinct values in the rows at this point of the plan.
    pub(in crate::rules) distinct: f64,
    /// Number of possible values that the rows are drawn from. A filter on another column lowers `distinct`, but not `domain`.
    pub(super) domain: f64,
    /// Whether `distinct` and `domain` come from statistics. Otherwise they are upper bounds.
    pub(super) is_counted: bool,
    /// The minimum and maximum of a numeric or temporal column. Dates and timestamps are measured in days.
    pub(super) range: Option<(f64, f64)>,
    /// The fraction of rows that are NULL.
    pub(in crate::rules) nulls: f64,
    /// Size of one value in Arrow format, in bytes.
    pub(in crate::rules) bytes: f64,
    /// Identifies the table or aggregate that the column comes from, within one [`Estimate`].
    pub(super) source: usize,
    /// Row count of the column's source table before any filter.
    pub(in crate::rules) source_rows: f64,
}

impl Values {
    pub(super) fn of_type(data_type: &DataType, rows: f64) -> Self {
        let (distinct, bytes) = match data_type {
            DataType::Boolean => (rows.min(2.0), 1.0),
            other => (rows, other.primitive_width().map_or(DEFAULT_BYTES, |bytes| bytes as f64)),
        };
        Self { distinct, domain: distinct, is_counted: false, range: None, nulls: 0.0, bytes, source: 0, source_rows: rows }
    }

    pub(super) fn of_statistics(column: &ColumnStatistics, data_type: &DataType, rows: f64) -> Self {
        let mut values = Self::of_type(data_type, rows);
        let bounds = column.min_value.get_value().zip(column.max_value.get_value());
        values.range = bounds.and_then(|(min, max)| number(min).zip(number(max))).filter(|(min, max)| min <= max);
        values.nulls = column.null_count.get_value().map_or(0.0, |&nulls| (nulls as f64 / rows).min(1.0));
        if let Some(&distinct) = column.distinct_count.get_value() {
            values.distinct = distinct as f64;
            values.is_counted = true;
        } else if let Some((min, max)) = values.range.filter(|_| data_type.is_integer() || *data_type == DataType::Date32) {
            values.distinct = max - min + 1.0;
        }
        values.distinct = values.distinct.min(rows * (1.0 - values.nulls)).max(1.0);
        values.domain = values.distinct;
        if data_type.primitive_width().is_none()
            && let Some(&bytes) = column.byte_size.get_value()
        {
            // The size in Parquet underestimates the length of dictionary-encoded strings. So also take the mean length of the
            // minimum and maximum values, and use the larger estimate.
            let length = |value: &ScalarValue| value.try_as_str().flatten().map_or(0.0, |text| text.len() as f64);
            let of_bounds = bounds.map_or(0.0, |(min, max)| f64::midpoint(length(min), length(max)));
            values.bytes = STRING_OVERHEAD_BYTES + of_bounds.max(bytes as f64 / rows);
        }
        values
    }

    /// Estimates the union of two columns. They are assumed to draw from the same set of values, unless one is a constant that
    /// tags its rows.
    pub(super) fn union(self, other: Self) -> Self {
        let is_tag = self.domain.min(other.domain) <= 1.0;
        let domain = if is_tag { self.domain + other.domain } else { self.domain.max(other.domain) };
        Self {
            distinct: (self.distinct + other.distinct).min(domain),
            domain,
            is_counted: self.is_counted && other.is_counted,
            range: self.range.zip(other.range).map(|(a, b)| (a.0.min(b.0), a.1.max(b.1))),
            nulls: f64::midpoint(self.nulls, other.nulls),
            bytes: self.bytes.max(other.bytes),
            ..self
        }
    }

    /// Lowers the distinct count as if a random fraction of `rows` were kept. A value disappears only if all its rows are
    /// dropped.
    pub(super) fn sample(&mut self, rows: f64, fraction: f64) {
        if fraction < 1.0 {
            let rows_of_value = (rows / self.distinct).max(1.0);
            self.distinct = (self.distinct * -(rows_of_value * (-fraction).ln_1p()).exp_m1()).max(1.0);
        }
    }

    /// Returns the average distance between adjacent values.
    pub(super) fn step(&self) -> f64 {
        self.range.map_or(0.0, |(min, max)| (max - min) / (self.domain - 1.0).max(1.0))
    }

    /// Returns the fraction of the possible values that lie in `low..=high`.
    pub(super) fn fraction_within(&self, low: f64, high: f64) -> f64 {
        let Some((min, max)) = self.range else { return 1.0 };
        let width = high.min(max) - low.max(min);
        let fraction = match (width < 0.0, max > min) {
            (true, _) => 0.0,
            (false, true) => (width + self.step()) / (max - min + self.step()),
            (false, false) => 1.0,
        };
        // Assume at least one matching value, because the statistics may be stale.
        fraction.max(1.0 / self.domain).min(1.0)
    }

    /// Estimates the result of a function that maps these values to at most `distinct` values.
    fn mapped_to(self, distinct: f64, range: Option<(f64, f64)>) -> Self {
        let distinct = distinct.max(1.0);
        Self { distinct: self.distinct.min(distinct), domain: self.domain.min(distinct), is_counted: true, range, ..self }
    }
}

impl Estimate {
    /// Estimates the values of an expression over the output's columns.
    pub(in crate::rules) fn values(&self, expr: &Expr) -> Values {
        let known = match expr {
            Expr::Column(column) => self.schema.maybe_index_of_column(column).map(|at| self.columns[at]),
            Expr::Alias(alias) => Some(self.values(&alias.expr)),
            Expr::Literal(value, _) => {
                let range = number(value).map(|value| (value, value));
                Some(Values { is_counted: true, range, ..Values::of_type(&value.data_type(), 1.0) })
            }
            Expr::Cast(Cast { expr: inner, .. }) | Expr::TryCast(TryCast { expr: inner, .. }) => self.cast(inner, expr),
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => self.shifted(left, *op, right),
            Expr::ScalarFunction(call) => {
                match (Operation::of_function(&call.func).and_then(Operation::operator), &call.args[..]) {
                    (Some(operator), [left, right]) => self.shifted(left, operator, right),
                    _ => self.time_buckets(call),
                }
            }
            _ => None,
        };
        known.unwrap_or_else(|| self.computed(expr))
    }

    /// Estimates the values of `left` plus or minus a literal.
    fn shifted(&self, left: &Expr, operator: Operator, right: &Expr) -> Option<Values> {
        let shift = match operator {
            Operator::Plus => number(right.as_literal()?)?,
            Operator::Minus => -number(right.as_literal()?)?,
            _ => return None,
        };
        let values = self.values(left);
        Some(Values { range: values.range.map(|(min, max)| (min + shift, max + shift)), ..values })
    }

    fn cast(&self, inner: &Expr, cast: &Expr) -> Option<Values> {
        let values = self.values(inner);
        let from = inner.get_type(&self.schema).ok()?;
        let to = cast.get_type(&self.schema).ok()?;
        let keeps_range = (from.is_numeric() && to.is_numeric()) || (from.is_temporal() && to.is_temporal());
        Some(match values.range.filter(|_| keeps_range) {
            Some((min, max)) if to == DataType::Date32 => values.mapped_to(max - min + 1.0, values.range),
            range => Values { range, ..values },
        })
    }

    /// Estimates the values of `date_part`, `date_trunc` or `date_bin` from the number of time units in the argument's range.
    fn time_buckets(&self, call: &ScalarFunction) -> Option<Values> {
        let [Expr::Literal(unit, _), time, ..] = &call.args[..] else { return None };
        let (days, parts) = match (call.name(), unit.try_as_str().flatten()) {
            ("date_bin", _) => (number(unit).filter(|days| *days > 0.0)?, f64::INFINITY),
            ("date_part" | "date_trunc", Some(unit)) => time_unit(&unit.to_ascii_lowercase())?,
            _ => return None,
        };
        let values = self.values(time);
        let buckets = values.range.map(|(min, max)| ((max - min) / days).ceil());
        Some(match call.name() {
            "date_part" => values.mapped_to(buckets.unwrap_or(parts).min(parts), None),
            _ => values.mapped_to(buckets?, values.range),
        })
    }

    /// Estimates an arbitrary expression, whose distinct count is at most the number of combinations of its input columns.
    fn computed(&self, expr: &Expr) -> Values {
        let mut arguments: Vec<usize> =
            expr.column_refs().into_iter().filter_map(|column| self.schema.maybe_index_of_column(column)).collect();
        arguments.sort_unstable();
        let arguments: Vec<Values> = arguments.into_iter().map(|at| self.columns[at]).collect();
        let of_type = Values::of_type(&expr.get_type(&self.schema).unwrap_or(DataType::Null), self.rows);
        let mut distinct = if expr.is_volatile() { self.rows } else { self.combinations(&arguments) }.min(of_type.distinct);
        if let Expr::Case(case) = expr
            && case.when_then_expr.iter().map(|(_, then)| then).chain(&case.else_expr).all(|then| then.as_literal().is_some())
        {
            distinct = distinct.min(case.when_then_expr.len() as f64 + 1.0);
        }
        match arguments[..] {
            [argument] if distinct < argument.distinct => Values { bytes: of_type.bytes, ..argument.mapped_to(distinct, None) },
            [argument] => Values { bytes: of_type.bytes, is_counted: false, range: None, ..argument },
            _ => Values { distinct, domain: distinct, ..of_type },
        }
    }
}

/// Returns a time unit's length in days, and the number of distinct values that `date_part` can return for it.
fn time_unit(name: &str) -> Option<(f64, f64)> {
    Some(match name {
        "year" => (YEAR_DAYS, 100.0),
        "quarter" => (YEAR_DAYS / 4.0, 4.0),
        "month" => (YEAR_DAYS / 12.0, 12.0),
        "week" => (7.0, 53.0),
        "day" => (1.0, 31.0),
        "dow" | "isodow" => (1.0, 7.0),
        "doy" => (1.0, 366.0),
        "hour" => (1.0 / 24.0, 24.0),
        "minute" => (60.0 / DAY_SECONDS, 60.0),
        "second" => (1.0 / DAY_SECONDS, 60.0),
        _ => return None,
    })
}

/// Converts a number to `f64`, and a date, timestamp or interval to days. Returns `None` for other types and non-finite values.
pub(super) fn number(value: &ScalarValue) -> Option<f64> {
    let days = |ticks: i64, per_second: f64| ticks as f64 / per_second / DAY_SECONDS;
    let number = match value {
        ScalarValue::Int32(value) | ScalarValue::Date32(value) => f64::from((*value)?),
        ScalarValue::Int64(value) => (*value)? as f64,
        ScalarValue::Decimal128(value, _, scale) => (*value)? as f64 / 10_f64.powi(i32::from(*scale)),
        ScalarValue::TimestampSecond(ticks, _) => days((*ticks)?, 1.0),
        ScalarValue::TimestampMillisecond(ticks, _) | ScalarValue::Date64(ticks) => days((*ticks)?, 1e3),
        ScalarValue::TimestampMicrosecond(ticks, _) => days((*ticks)?, 1e6),
        ScalarValue::TimestampNanosecond(ticks, _) => days((*ticks)?, 1e9),
        ScalarValue::IntervalMonthDayNano(Some(span)) => {
            f64::from(span.months) * YEAR_DAYS / 12.0 + f64::from(span.days) + days(span.nanoseconds, 1e9)
        }
        ScalarValue::Dictionary(_, value) => return number(value),
        other if other.data_type().is_numeric() => match other.cast_to(&DataType::Float64) {
            Ok(ScalarValue::Float64(value)) => value?,
            _ => return None,
        },
        _ => return None,
    };
    // The limit ensures that the difference of two results is finite too.
    (number.abs() < 1e300).then_some(number)
}
