//! Implements `(start, end) OVERLAPS (start, end)`.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, BooleanArray};
use arrow::datatypes::{DataType, FieldRef, Int64Type};
use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::Expr;
use flightcache_frontend::literals::unit_ns;

use super::{Place, text};
use crate::types::Scalar;

impl Place<'_> {
    /// Casts the four endpoints of an `OVERLAPS` to a common type. If the end of a period is an interval, it is added to the
    /// start.
    pub(super) fn periods(&self, mut points: Vec<Expr>) -> Result<Vec<Expr>> {
        let types: Vec<DataType> = points.iter().map(|point| self.data_type(point)).collect();
        let common = match () {
            () if types.iter().any(|of| matches!(of, DataType::Time32(_) | DataType::Time64(_))) => Scalar::Time,
            () if types.iter().any(|of| matches!(of, DataType::Timestamp(_, Some(_)))) => Scalar::Timestamptz,
            () => Scalar::Timestamp,
        };
        for (at, of) in types.iter().enumerate() {
            let point = std::mem::take(&mut points[at]);
            points[at] = match of {
                DataType::Interval(_) | DataType::Duration(_) if at % 2 == 1 => points[at - 1].clone() + point,
                _ if of.is_temporal() || of.is_null() || text(&point).is_some() => self.cast(point, common.into())?,
                _ => return plan_err!("OVERLAPS takes dates, times or timestamps"),
            };
        }
        Ok(points)
    }
}

/// Converts times or timestamps to nanoseconds, so that different units can be compared. The results may exceed 64 bits.
fn nanoseconds(points: &ArrayRef) -> Result<Vec<Option<i128>>> {
    let tick_ns = match points.data_type() {
        DataType::Dictionary(_, values) => return nanoseconds(&arrow::compute::cast(points, values)?),
        DataType::Timestamp(unit, _) | DataType::Time32(unit) | DataType::Time64(unit) => unit_ns(*unit),
        _ => return plan_err!("OVERLAPS takes dates, times or timestamps"),
    };
    let ticks = arrow::compute::cast(points, &DataType::Int64)?;
    Ok(ticks.as_primitive::<Int64Type>().iter().map(|ticks| Some(i128::from(ticks?) * i128::from(tick_ns))).collect())
}

/// Evaluates `OVERLAPS` for the four endpoints of two periods.
///
/// A period includes its start and excludes its end, unless the two are equal. Its endpoints may be in either order. If one
/// endpoint is NULL, the other is the start, and the result is NULL where it depends on the end.
pub(crate) fn overlaps(points: &[ArrayRef], _: &[FieldRef]) -> Result<ArrayRef> {
    let counts = points.iter().map(nanoseconds).collect::<Result<Vec<_>>>()?;
    let [a, b, c, d] = &counts[..] else { return plan_err!("OVERLAPS takes two pairs") };
    let period = |points| match points {
        (Some(one), Some(other)) => Some((i128::min(one, other), Some(i128::max(one, other)))),
        (one, other) => Some((one.or(other)?, None)),
    };
    let [left, right] = [(a, b), (c, d)].map(|(starts, ends)| starts.iter().copied().zip(ends.iter().copied()).map(period));
    let overlaps = |(left, right): (Option<(i128, Option<i128>)>, _)| {
        let (earlier, later) = (left?.min(right?), left?.max(right?));
        if earlier.0 < later.0 && later.0 < earlier.1? {
            return Some(true);
        }
        earlier.1.and(later.1).map(|_| earlier.0 == later.0)
    };
    Ok(Arc::new(left.zip(right).map(overlaps).collect::<BooleanArray>()))
}
