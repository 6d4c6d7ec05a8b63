//! Decides which casts cannot fail.

use arrow::datatypes::DataType;
use datafusion::physical_expr::expressions::CastExpr;

/// Returns whether a cast succeeds for every value, including timestamps outside the range of the calendar.
pub fn cast_never_fails(from: &DataType, to: &DataType) -> bool {
    match (from, to) {
        (DataType::Dictionary(_, values), _) => cast_never_fails(values, to),
        (DataType::Timestamp(from_unit, _), DataType::Timestamp(unit, _)) => unit <= from_unit && is_total_cast(from, to),
        _ => from == to || (!from.is_temporal() && is_total_cast(from, to)),
    }
}

pub(crate) fn is_total_cast(from: &DataType, to: &DataType) -> bool {
    use DataType::{Date32, Decimal128, Dictionary, Timestamp};
    match (from, to) {
        _ if CastExpr::check_bigger_cast(to, from) => true,
        (Dictionary(_, values), _) => is_total_cast(values, to),
        (Decimal128(from_precision, from_scale), Decimal128(precision, scale)) => {
            let digits = |precision: u8, scale: i8| i16::from(precision) - i16::from(scale);
            scale >= from_scale && digits(*precision, *scale) >= digits(*from_precision, *from_scale)
        }
        (_, Decimal128(precision, scale)) if from.is_integer() => {
            let digits = from.primitive_width().map_or(i16::MAX, |bytes| (bytes as i16 * 5 + 1) / 2);
            *scale >= 0 && i16::from(*precision) - i16::from(*scale) >= digits
        }
        // Adding a time zone to a local time can fail, because daylight saving skips some local times.
        (Timestamp(_, from_zone), Timestamp(_, zone)) => from_zone.is_some() || zone.is_none(),
        (Timestamp(..), Date32) => true,
        _ if from.is_integer() && to.is_signed_integer() => from.primitive_width() < to.primitive_width(),
        _ => (from.is_numeric() && to.is_floating()) || (from.is_string() && to.is_string()),
    }
}
