//! The time granularity of a group key. A key by day can be computed from a key by hour, since each hour lies within one day.

use std::sync::Arc;

use arrow::datatypes::{DataType, Schema};
use datafusion::common::ScalarValue;
use datafusion::physical_expr::ScalarFunctionExpr;
use datafusion::physical_expr::expressions::{CastExpr, Column};

use super::Expr;
use super::time::{DAY_NS, HOUR_NS, SECOND_NS, calendar_unit, literal, stride};

/// A division of time into buckets of equal width, in the local time of a time zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grain {
    width_ns: i64,
    origin_ns: i64,
    /// The time zone, or `None` for UTC and for timestamps without a time zone.
    zone: Option<Arc<str>>,
}

/// A function of a timestamp column that is constant within each time bucket.
pub struct Bucketed {
    /// Index of the timestamp column in the schema.
    pub column: usize,
    /// The buckets within which the function is constant.
    pub grain: Grain,
    /// Whether each result is a timestamp within its own bucket, so that the result can represent all timestamps of that bucket.
    pub truncates: bool,
}

impl Grain {
    /// Returns whether each bucket of `self` lies within a single bucket of `coarser`.
    pub fn refines(&self, coarser: &Self) -> bool {
        let shift = i128::from(coarser.origin_ns) - i128::from(self.origin_ns);
        // In a time zone, accept only coarser buckets of a day or more. A clock change may skip the start of an hour, as on the
        // Chatham Islands. Truncation can then move a time into the next hour, but not into another day.
        let is_on_clock = self.zone == coarser.zone && (self.zone.is_none() || coarser.width_ns >= DAY_NS);
        is_on_clock && coarser.width_ns % self.width_ns == 0 && shift % i128::from(self.width_ns) == 0
    }
}

impl Bucketed {
    /// Recognises `date_bin`, `date_trunc`, `date_part` and casts to dates. Returns `None` for other expressions.
    pub fn of(expr: &Expr, schema: &Schema) -> Option<Self> {
        let local = |time: &Expr, width_ns: i64| {
            let DataType::Timestamp(_, zone) = time.data_type(schema).ok()? else { return None };
            Some(Grain { width_ns, origin_ns: 0, zone: zone.filter(|zone| !matches!(&**zone, "UTC" | "+00:00")) })
        };
        if let Some(cast) = expr.downcast_ref::<CastExpr>() {
            // With a session time zone, the result is cast back to the time zone of its column. That cast does not change the
            // instant.
            if let (DataType::Timestamp(from_unit, Some(_)), DataType::Timestamp(unit, Some(_))) =
                (cast.expr().data_type(schema).ok()?, cast.cast_type())
            {
                return Self::of(cast.expr(), schema).filter(|_| from_unit == *unit);
            }
            let grain = local(cast.expr(), DAY_NS).filter(|_| *cast.cast_type() == DataType::Date32)?;
            return Some(Self { column: time_column(cast.expr(), schema)?, grain, truncates: false });
        }
        let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
        let [first, time, rest @ ..] = call.args() else { return None };
        let first = literal(first)?;
        let (grain, truncates) = match call.name() {
            "date_bin" => {
                let (width_ns, origin_ns) = stride(first, rest).filter(|(width_ns, _)| *width_ns > 0)?;
                // A column in seconds can represent the start of a bucket only if the bucket starts at a whole second.
                let is_whole = width_ns % SECOND_NS == 0 && origin_ns % SECOND_NS == 0;
                let has_months = matches!(first, ScalarValue::IntervalMonthDayNano(Some(it)) if it.months != 0);
                (Grain { width_ns, origin_ns, zone: None }, is_whole && !has_months)
            }
            name @ ("date_trunc" | "date_part") => {
                let unit = first.try_as_str()??.to_lowercase();
                let grain = local(time, calendar_unit(&unit)?)?;
                // In a time zone, accept only hours and longer units. `date_trunc` truncates minutes in UTC. Some historical
                // offsets include seconds, so the result may not be the start of a local minute.
                let is_on_clock = grain.zone.is_none() || grain.width_ns >= HOUR_NS;
                (grain, name == "date_trunc" && is_on_clock && matches!(&*unit, "minute" | "hour" | "day"))
            }
            _ => return None,
        };
        Some(Self { column: time_column(time, schema)?, grain, truncates })
    }
}

/// Returns the index of the timestamp column that `time` refers to, looking through casts that preserve every instant.
fn time_column(time: &Expr, schema: &Schema) -> Option<usize> {
    let DataType::Timestamp(unit, zone) = time.data_type(schema).ok()? else { return None };
    let Some(cast) = time.downcast_ref::<CastExpr>() else { return time.downcast_ref::<Column>().map(Column::index) };
    let DataType::Timestamp(from_unit, from_zone) = cast.expr().data_type(schema).ok()? else { return None };
    (from_unit <= unit && from_zone.is_some() == zone.is_some()).then(|| time_column(cast.expr(), schema))?
}
