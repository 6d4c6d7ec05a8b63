//! Decides whether a scan may compute `DataFusion`'s own `date_bin` or `date_trunc`. Scans compute our amended versions,
//! which have the same results only for times near 1970.
//!
//! Tests: `python/tests/test_push_down_functions.py`.

use std::sync::Arc;

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::TreeNode as _;
use datafusion::common::{ColumnStatistics, ScalarValue};
use datafusion::physical_expr::expressions::{CastExpr, Column, Literal};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};

use super::TIME;
use crate::expressions::amended::Amended;

/// Maximum distance of a near time from 1970, in seconds. The difference of two near times fits in 64 bits of nanoseconds.
const MAX_NEAR_SECONDS: u64 = 4_500_000_000;

/// Returns the statistics of the table's column with the given index.
type StatisticsOf<'a> = &'a dyn Fn(usize) -> Option<ColumnStatistics>;

/// Returns whether an expression over a table calls `DataFusion`'s own `date_bin` or `date_trunc` for times that may be distant.
///
/// `DataFusion`'s `date_bin` returns NULL for a distant time, so the result is true unless statistics rule out such times.
/// Its `date_trunc` fails for a distant time, so a scan could only turn an error into the right value. For `date_trunc`, this
/// function therefore returns true only if statistics show a distant time.
pub(crate) fn may_reach_distant_times(expr: &Arc<dyn PhysicalExpr>, statistics: StatisticsOf<'_>) -> bool {
    let reaches = |call: &ScalarFunctionExpr| {
        let mut are_near = call.args().iter().skip(TIME).map(|time| is_near(time, statistics));
        match call.name() {
            _ if call.fun().inner().is::<Amended>() => false,
            "date_bin" => are_near.any(|is_near| is_near != Some(true)),
            "date_trunc" => are_near.any(|is_near| is_near == Some(false)),
            _ => false,
        }
    };
    expr.exists(|part| Ok(part.downcast_ref().is_some_and(reaches))).unwrap_or(true)
}

/// Returns whether all values of a constant or a column are near times, or `None` if that is unknown.
fn is_near(time: &Arc<dyn PhysicalExpr>, statistics: StatisticsOf<'_>) -> Option<bool> {
    let of_value = |value: &ScalarValue| {
        matches!(value.data_type(), DataType::Date32 | DataType::Timestamp(..)).then_some(())?;
        let seconds = value.cast_to(&DataType::Timestamp(TimeUnit::Second, None));
        Some(matches!(seconds, Ok(ScalarValue::TimestampSecond(Some(seconds), _)) if seconds.unsigned_abs() < MAX_NEAR_SECONDS))
    };
    if let Some(cast) = time.downcast_ref::<CastExpr>() {
        return is_near(cast.expr(), statistics);
    }
    if let Some(constant) = time.downcast_ref::<Literal>() {
        return of_value(constant.value());
    }
    let column = statistics(time.downcast_ref::<Column>()?.index())?;
    Some(of_value(column.min_value.get_value()?)? && of_value(column.max_value.get_value()?)?)
}
