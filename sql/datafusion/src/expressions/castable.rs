//! The function `_castable`, which prepares values so that Arrow's cast gives SQL's result.
//!
//! | cast | Arrow | `_castable` |
//! |---|---|---|
//! | a float to an integer | truncates | rounds, with ties to even |
//! | a decimal to an integer | truncates | rounds, with ties away from zero |
//! | a timestamp to a coarser unit | truncates | rounds, with ties away from 1970 |
//! | text to a decimal | refuses an exponent | moves the decimal point instead |
//! | text with a zone to a date or a local time | converts the time to UTC | drops the zone |
//!
//! The cast itself keeps Arrow's meaning, which clients and other releases rely on in predicates.

use std::sync::{Arc, LazyLock};

use arrow::array::timezone::Tz;
use arrow::array::{Array as _, ArrayRef, AsArray as _, StringViewArray, make_array};
use arrow::compute::cast;
use arrow::datatypes::{DECIMAL256_MAX_PRECISION, DataType, FieldRef, Float64Type, Int64Type};
use datafusion::common::utils::take_function_args;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, lit,
};
use flightcache_dialect::parameters::decimal;
use flightcache_frontend::literals::nanos_of_unit;
use flightcache_piece::children;

pub const NAME: &str = "_castable";

/// Returns the function `_castable(value, NULL::target)`. Its result has the type and the column name of `value`.
pub fn function() -> Arc<ScalarUDF> {
    static FUNCTION: LazyLock<Arc<ScalarUDF>> =
        LazyLock::new(|| Arc::new(Castable(Signature::any(2, Volatility::Immutable)).into()));
    Arc::clone(&FUNCTION)
}

/// Builds a call that prepares `value` for a cast to `to`.
pub fn call(value: Expr, to: &DataType) -> Result<Expr> {
    Ok(function().call(vec![value, lit(ScalarValue::try_new_null(to)?)]))
}

/// Returns whether the function may change values of the type `from` that are cast to `to`.
pub fn is_needed(from: &DataType, to: &DataType) -> bool {
    match (from, to) {
        (DataType::Dictionary(_, from), _) => is_needed(from, to),
        (_, DataType::Dictionary(_, to)) => is_needed(from, to),
        (DataType::Timestamp(finer, _), DataType::Timestamp(unit, _)) => finer > unit,
        _ if let Some((_, scale)) = decimal(from) => scale > 0 && to.is_integer(),
        _ if from.is_nested() => targets(from, to).any(|(from, to)| is_needed(from, to)),
        _ => from.is_floating() && to.is_integer() || from.is_string() && (to.is_decimal() || is_local(to)),
    }
}

fn is_local(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Date32 | DataType::Date64 | DataType::Timestamp(_, None))
}

/// Returns the text that a cast to `to` must read in place of `text`, or `None` if `text` needs no change.
pub fn respelled(text: &str, to: &DataType) -> Option<String> {
    if to.is_decimal() { without_exponent(text) } else { without_zone(text).map(str::to_owned) }
}

/// Returns the local time of a text such as `2024-01-01 01:00:00+02`. Returns `None` if the text does not end in a zone.
fn without_zone(text: &str) -> Option<&str> {
    let time = text.get("2024-01-01".len()..)?.strip_prefix([' ', 'T', 't'])?;
    let zone = time.trim_start_matches(|next| matches!(next, '0'..='9' | ':' | '.'));
    (!zone.is_empty() && zone != "Z" && zone.trim().parse::<Tz>().is_ok()).then(|| &text[..text.len() - zone.len()])
}

/// Pairs the type of each child of `from` with the type to which it is cast. Fields match by name, or else by position.
fn targets<'a>(from: &'a DataType, to: &'a DataType) -> impl Iterator<Item = (&'a DataType, &'a DataType)> {
    children(from).iter().enumerate().map(|(at, own)| {
        let target = children(to).iter().find(|other| other.name() == own.name()).or(children(to).get(at));
        (own.data_type(), target.unwrap_or(own).data_type())
    })
}

/// Prepares `values` for a cast to `to`.
pub fn prepared(values: &ArrayRef, to: &DataType) -> Result<ArrayRef> {
    let from = values.data_type();
    let changed: ArrayRef = match (from, to) {
        _ if !is_needed(from, to) => return Ok(Arc::clone(values)),
        (_, DataType::Dictionary(_, to)) => return prepared(values, to),
        (DataType::Dictionary(..), _) => {
            values.as_any_dictionary().with_values(prepared(values.as_any_dictionary().values(), to)?)
        }
        (DataType::Timestamp(..), _) => {
            let step = (nanos_of_unit(to) / nanos_of_unit(from)) as i64;
            let nearest = |ticks: i64| ticks.saturating_add(ticks.signum() * (step / 2)) / step * step;
            Arc::new(cast(values, &DataType::Int64)?.as_primitive::<Int64Type>().unary::<_, Int64Type>(nearest))
        }
        _ if from.is_nested() => {
            let data = values.to_data();
            let parts = data.child_data().iter().zip(targets(from, to));
            let parts =
                parts.map(|(part, (_, to))| Ok(prepared(&make_array(part.clone()), to)?.to_data())).collect::<Result<_>>()?;
            make_array(data.into_builder().child_data(parts).build()?)
        }
        // Arrow rounds a decimal to a smaller scale. The result may have one more digit than its type declares.
        _ if from.is_decimal() => return whole_decimals(values),
        _ if from.is_floating() => Arc::new(
            cast(values, &DataType::Float64)?.as_primitive::<Float64Type>().unary::<_, Float64Type>(f64::round_ties_even),
        ),
        _ => {
            let texts = cast(values, &DataType::Utf8View)?;
            let texts = texts.as_string_view();
            if !texts.iter().flatten().any(|text| respelled(text, to).is_some()) {
                return Ok(Arc::clone(values));
            }
            let plain = |text: &str| respelled(text, to).unwrap_or_else(|| text.to_owned());
            Arc::new(texts.iter().map(|text| text.map(plain)).collect::<StringViewArray>())
        }
    };
    Ok(cast(&changed, from)?)
}

fn whole_decimals(values: &ArrayRef) -> Result<ArrayRef> {
    use DataType::{Decimal32, Decimal64, Decimal128, Decimal256};
    let roomy = match *values.data_type() {
        Decimal32(_, scale) => Decimal32(9, scale),
        Decimal64(_, scale) => Decimal64(18, scale),
        Decimal128(_, scale) => Decimal128(38, scale),
        ref wide => wide.clone(),
    };
    let whole = cast(&cast(values, &Decimal256(DECIMAL256_MAX_PRECISION, 0))?, &roomy)?;
    Ok(make_array(whole.to_data().into_builder().data_type(values.data_type().clone()).build()?))
}

/// Writes a number such as `1.5e3` without its exponent. Returns `None` for any other text.
fn without_exponent(text: &str) -> Option<String> {
    let (mantissa, exponent) = text.trim().split_once(['e', 'E'])?;
    let unsigned = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let digits = [whole, fraction].concat();
    (!digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())).then_some(())?;
    // Beyond these positions of the point, a number rounds to zero, or fits no decimal.
    let room = i64::from(DECIMAL256_MAX_PRECISION) + 1;
    let point = exponent.parse::<i64>().ok()?.saturating_add(whole.len() as i64).clamp(-room, digits.len() as i64 + room);
    let zeros = |count: i64| "0".repeat(count.max(0) as usize);
    let padded = [zeros(-point), zeros(1), digits.clone(), zeros(point - digits.len() as i64)].concat();
    let (whole, fraction) = padded.split_at(point.max(0) as usize + 1);
    Some(format!("{}{whole}.{fraction}0", &mantissa[..mantissa.len() - unsigned.len()]))
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Castable(Signature);

impl ScalarUDFImpl for Castable {
    fn name(&self) -> &'static str {
        NAME
    }

    fn schema_name(&self, arguments: &[Expr]) -> Result<String> {
        Ok(arguments.first().map_or_default(|value| value.schema_name().to_string()))
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(take_function_args::<2, _>(NAME, types)?[0].clone())
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs) -> Result<FieldRef> {
        Ok(Arc::clone(take_function_args::<2, _>(NAME, call.arg_fields)?[0]))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [value, to] = take_function_args(NAME, call.args)?;
        Ok(match value {
            ColumnarValue::Array(values) => prepared(&values, &to.data_type())?.into(),
            ColumnarValue::Scalar(value) => {
                ScalarValue::try_from_array(&prepared(&value.to_array()?, &to.data_type())?, 0)?.into()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::without_exponent;

    #[test]
    fn an_exponent_moves_the_point() {
        for text in ["1.5e3", "-1.5E-3", "+12e0", ".5e1", "5.e-1", " 123456789e+5 ", "0e400", "7e-70"] {
            let plain = without_exponent(text).unwrap();
            assert!(!plain.contains(['e', 'E']));
            assert_eq!(plain.parse::<f64>(), text.trim().parse::<f64>(), "{text}");
        }
        assert!(["e3", "1e", "1.2.3e4", "--1e1", "1e1.5", "true", "15"].into_iter().all(|text| without_exponent(text).is_none()));
    }
}
