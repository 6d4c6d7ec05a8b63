//! `(start, end) OVERLAPS (start, end)`

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, BooleanArray};
use arrow::datatypes::{DataType, FieldRef, Int64Type};
use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::Expr;

use super::{Place, text};
use crate::types::Scalar;

impl Place<'_> {
    /// Gives the four points of two periods one type. An end may be an interval, which counts from its start.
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

/// A period has its start but not its end, unless the two are equal. Its points may be in either order. If one is NULL, the
/// other is the start, and the result is NULL where it depends on the end.
pub(crate) fn overlaps(points: &[ArrayRef], _: &[FieldRef]) -> Result<ArrayRef> {
    let counts = points.iter().map(|points| Ok(arrow::compute::cast(points, &DataType::Int64)?)).collect::<Result<Vec<_>>>()?;
    let [a, b, c, d] = &counts[..] else { return plan_err!("OVERLAPS takes two pairs") };
    let period = |points| match points {
        (Some(one), Some(other)) => Some((i64::min(one, other), Some(i64::max(one, other)))),
        (one, other) => Some((one.or(other)?, None)),
    };
    let [left, right] = [(a, b), (c, d)]
        .map(|(starts, ends)| starts.as_primitive::<Int64Type>().iter().zip(ends.as_primitive::<Int64Type>()).map(period));
    let overlaps = |(left, right): (Option<(i64, Option<i64>)>, _)| {
        let (earlier, later) = (left?.min(right?), left?.max(right?));
        if earlier.0 < later.0 && later.0 < earlier.1? {
            return Some(true);
        }
        earlier.1.and(later.1).map(|_| earlier.0 == later.0)
    };
    Ok(Arc::new(left.zip(right).map(overlaps).collect::<BooleanArray>()))
}
