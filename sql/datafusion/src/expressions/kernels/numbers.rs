//! Kernels of rounding, signs, roots, division by a constant, `greatest` and `least`.

use std::cmp::Ordering;
use std::hint::select_unpredictable;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, ArrowNativeTypeOp as _, AsArray as _, PrimitiveArray, downcast_primitive_array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{ArrowPrimitiveType, DataType, Decimal128Type, Float64Type, Int32Type, Int64Type};
use datafusion::logical_expr::{ColumnarValue, Operator};
use flightcache_piece::vectorized;

use super::{Call, Kernel, unary};
use crate::expressions::checked::as_binary;

pub(super) fn choose(call: &Call<'_>) -> Option<Kernel> {
    match call.name {
        "floor" | "ceil" | "trunc" | "round" => rounding(call),
        "signum" if call.return_type()? == DataType::Float64 => {
            Some(mapping::<Float64Type>(DataType::Float64, |value| (if value == 0.0 { 0.0 } else { value.signum() }, true)))
        }
        // `DataFusion` calls a function for each row, to check for a negative value.
        "sqrt" if call.return_type()? == DataType::Float64 => {
            Some(mapping::<Float64Type>(DataType::Float64, |value| (value.sqrt(), value >= 0.0)))
        }
        "greatest" | "least" if call.return_type()?.is_primitive() => {
            let wanted = if call.name == "least" { Ordering::Less } else { Ordering::Greater };
            Some(Arc::new(move |operands| {
                let mut arrays = ColumnarValue::values_to_arrays(operands).ok()?.into_iter();
                let first = arrays.next()?;
                arrays.try_fold(first, |best, other| {
                    let best = &*best;
                    downcast_primitive_array!(best => Some(extremes(best, other.as_primitive_opt()?, wanted)), _ => None)
                })
            }))
        }
        _ => match as_binary(call.expr)?.0 {
            Operator::Divide => division(call, Divisor::quotient),
            Operator::Modulo => division(call, |divisor, value| value - divisor.quotient(value) * divisor.value as i64),
            _ => None,
        },
    }
}

/// A positive constant that divides by a multiplication with its reciprocal, which is several times faster than a division.
#[derive(Clone, Copy)]
struct Divisor {
    value: u64,
    reciprocal: u64,
}

impl Divisor {
    fn new(value: i64) -> Option<Self> {
        let value = u64::try_from(value).ok()?;
        Some(Self { value, reciprocal: u64::MAX.checked_div(value)? })
    }

    /// Returns the quotient, rounded towards zero.
    #[inline]
    fn quotient(self, dividend: i64) -> i64 {
        let size = dividend.unsigned_abs();
        // The reciprocal is at most 1 below `2^64 / value`, so the estimate is at most 1 below the quotient.
        let estimate = ((u128::from(size) * u128::from(self.reciprocal)) >> 64) as u64;
        let quotient = (estimate + u64::from(size - estimate * self.value >= self.value)) as i64;
        if dividend < 0 { quotient.wrapping_neg() } else { quotient }
    }
}

fn division(call: &Call<'_>, divide: impl Fn(Divisor, i64) -> i64 + Copy + Send + Sync + 'static) -> Option<Kernel> {
    let divisor = Divisor::new(call.integer(1)?)?;
    // The constant has the dividend's type, which takes longer to compute.
    Some(match call.constant(1)?.data_type() {
        DataType::Int32 => mapping::<Int32Type>(DataType::Int32, move |value| (divide(divisor, value.into()) as i32, true)),
        _ => mapping::<Int64Type>(DataType::Int64, move |value| (divide(divisor, value), true)),
    })
}

fn rounding(call: &Call<'_>) -> Option<Kernel> {
    let types = call.types()?;
    let places = if types.len() > 1 { i32::from(i8::try_from(call.integer(1)?).ok()?) } else { 0 };
    let returns = call.return_type()?;
    Some(match (call.name, &types[..], &returns) {
        ("floor", [DataType::Float64], _) => mapping::<Float64Type>(returns, |value| (value.floor(), true)),
        ("ceil", [DataType::Float64], _) => mapping::<Float64Type>(returns, |value| (value.ceil(), true)),
        // Adding zero turns a negative zero into a positive one, as `DataFusion` does.
        ("trunc", [DataType::Float64], _) => mapping::<Float64Type>(returns, |value| ((value + 0.0).trunc(), true)),
        ("round", [DataType::Float64, ..], _) => {
            let factor = 10_f64.powi(places);
            mapping::<Float64Type>(returns, move |value| {
                let rounded = (value * factor).round() / factor;
                (rounded, rounded.is_finite())
            })
        }
        ("round", [DataType::Int64, _], DataType::Int64) if places < 0 => {
            let unit = 10_i64.checked_pow(places.unsigned_abs())?;
            let divisor = Divisor::new(unit)?;
            mapping::<Int64Type>(returns, move |value| {
                let (moved, has_overflowed) = value.overflowing_add(if value < 0 { -unit / 2 } else { unit / 2 });
                (divisor.quotient(moved) * unit, !has_overflowed)
            })
        }
        (name, [DataType::Decimal128(_, scale), ..], &DataType::Decimal128(precision, new_scale)) => {
            let power = |scale: i8| 10_i64.checked_pow(u32::try_from(i32::from(scale) - places).ok()?);
            let divisor = power(*scale)?;
            let factor = i128::from(power(new_scale)?);
            let limit = 10_u128.checked_pow(precision.into())?;
            // A division truncates, so first move a negative value down by `down`, and any other value up by `up`.
            let (down, up) = match name {
                "floor" => (divisor - 1, 0),
                "ceil" => (0, divisor - 1),
                "round" => (divisor / 2, divisor / 2),
                _ => (0, 0),
            };
            let divisor = Divisor::new(divisor)?;
            mapping::<Decimal128Type>(returns, move |value| {
                let moved = value.wrapping_add(if value < 0 { -down } else { up }.into());
                let rounded = i128::from(divisor.quotient(moved as i64)) * factor;
                (rounded, i64::try_from(moved).is_ok() && rounded.unsigned_abs() < limit)
            })
        }
        _ => return None,
    })
}

/// Makes a kernel from a function that returns a row's result, and whether that result is right. The kernel declines a batch that
/// has a wrong result. It uses the processor's newer instructions, because the baseline of x86-64 has none that rounds a float.
fn mapping<T: ArrowPrimitiveType>(
    returns: DataType,
    function: impl Fn(T::Native) -> (T::Native, bool) + Copy + Send + Sync + 'static,
) -> Kernel {
    unary(move |array| {
        let mut values = array.as_primitive_opt::<T>()?.values().to_vec();
        let places = &mut values[..];
        let are_right = vectorized(
            #[inline(always)]
            move || {
                let mut are_right = true;
                for value in places {
                    let (result, is_right) = function(*value);
                    *value = result;
                    are_right &= is_right;
                }
                are_right
            },
        );
        are_right.then(|| {
            Arc::new(PrimitiveArray::<T>::new(values.into(), array.nulls().cloned()).with_data_type(returns.clone())) as _
        })
    })
}

/// Returns the lesser or the greater value of each row. A row is NULL only if both of its values are NULL.
fn extremes<T: ArrowPrimitiveType>(left: &PrimitiveArray<T>, right: &PrimitiveArray<T>, wanted: Ordering) -> ArrayRef {
    let pairs = left.values().iter().zip(right.values());
    let mut values: Vec<_> =
        pairs.map(|(&left, &right)| select_unpredictable(left.compare(right) == wanted, left, right)).collect();
    for (array, other) in [(left, right), (right, left)] {
        if let Some(nulls) = array.nulls() {
            (!nulls.inner()).set_indices().for_each(|row| values[row] = other.value(row));
        }
    }
    let nulls = left.nulls().zip(right.nulls()).map(|(left, right)| NullBuffer::new(left.inner() | right.inner()));
    Arc::new(PrimitiveArray::<T>::new(values.into(), nulls).with_data_type(left.data_type().clone()))
}

#[cfg(test)]
mod tests {
    use arrow::array::{Decimal128Array, Float64Array, Int64Array};
    use arrow::compute::cast;

    use super::super::harness::{assert_declined, assert_taken};
    use super::*;

    const ROUNDINGS: [&str; 6] = ["floor(a)", "ceil(a)", "trunc(a)", "round(a)", "round(a, 1)", "round(a, -1)"];

    fn floats(values: impl IntoIterator<Item = f64>) -> [ArrayRef; 1] {
        [Arc::new(values.into_iter().map(Some).chain([None]).collect::<Float64Array>())]
    }

    fn decimals(values: impl IntoIterator<Item = i128>, precision: u8) -> [ArrayRef; 1] {
        let array: Decimal128Array = values.into_iter().map(Some).chain([None]).collect();
        [Arc::new(array.with_precision_and_scale(precision, 2).unwrap())]
    }

    #[test]
    fn numbers_round_as_in_datafusion() {
        let odd = [-0.0, 0.5_f64.next_down(), 4_503_599_627_370_497.0, 1e300];
        for sql in ROUNDINGS {
            assert_taken(sql, &floats((-200..200).map(|step| f64::from(step) / 20.0).chain(odd)));
            assert_taken(sql, &decimals(-1_100..1_100, 9));
            assert_declined(sql, &decimals([1, 1 << 63], 38));
        }
        assert_taken("trunc(a, 1)", &decimals(-200..200, 9));
        assert_taken("round(a, 2)", &decimals(-200..200, 9));
        assert_taken("sqrt(a)", &floats([-0.0, 0.0, 2.0, f64::INFINITY]));
        assert_declined("sqrt(a)", &floats([2.0, -1.0]));
        assert_taken("signum(a)", &floats([-2.5, -0.0, 0.0, 1e-300, f64::NAN]));
        assert_taken("floor(a)", &floats([f64::NAN, f64::NEG_INFINITY]));
    }

    #[test]
    fn integers_round_half_away_from_zero() {
        let integers = |values: Vec<i64>| -> [ArrayRef; 1] { [Arc::new(Int64Array::from(values))] };
        for sql in ["round(a, -1)", "round(a, -3)", "round(a, -18)"] {
            assert_taken(sql, &integers((-1_600..1_600).chain([i64::MAX / 2, i64::MIN / 2]).collect()));
        }
        assert_declined("round(a, -1)", &integers(vec![1, i64::MAX]));
    }

    #[test]
    fn constants_divide_all_integers() {
        for divisor in [2, 3, 7, 1_000, 1 << 32, i64::MAX / 2, i64::MAX] {
            let multiples = [0, divisor, i64::MAX / divisor * divisor, i64::MAX];
            let values = multiples.into_iter().flat_map(|value| [value, value - 1, -value, -value - 1, 1 - value]);
            let column: [ArrayRef; 1] = [Arc::new(values.map(Some).chain([None]).collect::<Int64Array>())];
            for call in ["(a /", "(a %", "checked_divide(a,", "checked_modulo(a,"] {
                assert_taken(&format!("{call} {divisor})"), &column);
                assert_taken(&format!("{call} 7::INT)"), &[cast(&column[0], &DataType::Int32).unwrap()]);
                assert_declined(&format!("{call} 0)"), &column);
                assert_declined(&format!("{call} -1)"), &column);
            }
            assert_taken("checked_divide(a, 1)", &column);
        }
    }

    #[test]
    fn overflows_are_left_to_datafusion() {
        assert_declined("round(a, 2)", &floats([1.0, f64::MAX]));
        assert_declined("ceil(a)", &decimals([1, 999], 3));
    }

    #[test]
    fn extremes_skip_nulls_and_order_all_floats() {
        let values = [None, Some(-0.0), Some(0.0), Some(-3.0), Some(7.0), Some(f64::NAN), Some(f64::INFINITY)];
        let columns = [1, 7].map(|run| (0..49).map(|row| values[row / run % 7]).collect::<Float64Array>());
        for data_type in [DataType::Float64, DataType::Int32, DataType::Decimal128(9, 2)] {
            let columns = columns.each_ref().map(|column| cast(column, &data_type).unwrap());
            for sql in ["greatest(a, b)", "least(a, b)", "least(1, a, b)", "greatest(a, NULL)"] {
                assert_taken(sql, &columns);
            }
        }
    }
}
