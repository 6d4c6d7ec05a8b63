//! Widens the type of a `RANGE` frame's sort key, so that it represents each frame bound exactly.
//!
//! `DataFusion` computes `key ± offset` in the key's own type. It truncates an offset that is finer than that type. On overflow
//! it extends the frame to the edge of the partition, which includes NULL keys. For a date or timestamp key, it reads a plain
//! number as months.

use std::sync::Arc;

use arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, WindowFrame, WindowFrameBound, cast};
use datafusion::optimizer::AnalyzerRule as _;
use datafusion::optimizer::analyzer::type_coercion::TypeCoercion;
use flightcache_dialect::parameters::decimal;

/// Casts the sort key of a `RANGE` frame to a type that holds `key ± offset` exactly. Returns whether the frame has an offset.
/// This must run before type coercion, while offsets are still the strings that the user wrote.
pub(super) fn widen(key: &mut Expr, frame: &mut WindowFrame, input: &Arc<LogicalPlan>, config: &ConfigOptions) -> Result<bool> {
    use WindowFrameBound::{Following, Preceding};
    let offsets = [&mut frame.start_bound, &mut frame.end_bound].into_iter().filter_map(|bound| match bound {
        Preceding(ScalarValue::Utf8(Some(offset))) | Following(ScalarValue::Utf8(Some(offset))) => Some(offset),
        _ => None,
    });
    let offsets: Vec<&mut String> = offsets.collect();
    if offsets.is_empty() {
        return Ok(false);
    }
    // Coerce first, because until then a union or a `CASE` reports the type of its first branch.
    let keys = LogicalPlan::Projection(Projection::try_new(vec![key.clone()], Arc::clone(input))?);
    let keys = TypeCoercion::new().analyze(keys.clone(), config).unwrap_or(keys);
    let key_type = keys.schema().field(0).data_type();
    let key_type = if let DataType::Dictionary(_, values) = key_type { values } else { key_type };
    let wide = match key_type {
        DataType::Date32 | DataType::Date64 => for_times(offsets, None, None)?,
        DataType::Timestamp(unit, zone) => for_times(offsets, Some(*unit), zone.as_deref())?,
        DataType::Time32(_) | DataType::Time64(_) => {
            offsets.into_iter().try_for_each(count_nanoseconds)?;
            *key = cast(std::mem::take(key), DataType::Time64(TimeUnit::Nanosecond));
            Some(DataType::Int64)
        }
        _ => for_numbers(&offsets, key_type),
    };
    if let Some(wide) = wide {
        *key = cast(std::mem::take(key), wide);
    }
    Ok(true)
}

/// Converts a `RANGE` offset for a `TIME` key to nanoseconds. The frame does not wrap around midnight. An offset with days is
/// rejected, because `DuckDB` counts them and `PostgreSQL` ignores them.
fn count_nanoseconds(offset: &mut String) -> Result<()> {
    const DAY_NS: i64 = 86_400_000_000_000;
    let interval = parse_interval_month_day_nano(offset)?;
    if offset.parse::<f64>().is_ok() || interval.months != 0 || interval.days != 0 || interval.nanoseconds < 0 {
        return plan_err!("the offset {offset} of RANGE over a TIME must be hours, minutes or seconds, and not negative");
    }
    *offset = interval.nanoseconds.min(DAY_NS).to_string();
    Ok(())
}

/// Returns the finer timestamp type that a date or timestamp key needs for these `RANGE` offsets, if any. `unit` is `None` for a
/// date. Only a date accepts a plain number as an offset, which means days.
fn for_times(offsets: Vec<&mut String>, unit: Option<TimeUnit>, zone: Option<&str>) -> Result<Option<DataType>> {
    let mut needed = unit;
    for offset in offsets {
        if unit.is_none() && offset.parse::<u64>().is_ok() {
            offset.push_str(" days");
        } else if offset.parse::<f64>().is_ok() {
            return plan_err!("the offset {offset} of RANGE needs a unit, as in INTERVAL '{offset} days'");
        }
        let interval = parse_interval_month_day_nano(offset)?;
        needed = needed.max(match interval.nanoseconds {
            0 => None,
            nanoseconds if nanoseconds % 1_000_000_000 == 0 => Some(TimeUnit::Second),
            nanoseconds if nanoseconds % 1_000 == 0 => Some(TimeUnit::Microsecond),
            _ => Some(TimeUnit::Nanosecond),
        });
    }
    Ok(needed.filter(|_| needed != unit).map(|unit| DataType::Timestamp(unit, zone.map(Into::into))))
}

/// Returns a numeric type that holds `key ± offset` exactly for all `offsets`. Returns `None` for floats, and if no type is wide
/// enough.
fn for_numbers(offsets: &[&mut String], key: &DataType) -> Option<DataType> {
    use DataType::{Decimal128, Decimal256};
    let (mut digits, mut places) = match decimal(key) {
        Some((precision, scale)) => (usize::from(precision).checked_sub(scale.try_into().ok()?)?, scale.try_into().ok()?),
        None if key.is_integer() => (key.primitive_width()? * 3, 0),
        None => return None,
    };
    for offset in offsets {
        let plain = if offset.contains(['e', 'E']) { &offset.parse::<f64>().ok()?.to_string() } else { &**offset };
        let (whole, fraction) = plain.split_once('.').unwrap_or((plain, ""));
        digits = digits.max(whole.len());
        places = fraction.len().max(places);
    }
    // Adding the offset to the key may need one more digit.
    match digits + 1 + places {
        ..=18 if offsets.iter().all(|offset| offset.parse::<u64>().is_ok()) && places == 0 => Some(DataType::Int64),
        ..=38 => Some(Decimal128(38, places as i8)),
        39..=76 => Some(Decimal256(76, places as i8)),
        _ => None,
    }
}
