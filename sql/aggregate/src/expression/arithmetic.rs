//! Evaluates `+`, `-`, `*`, widening casts and casts to `DOUBLE` of integers and decimals with 64-bit arithmetic.
//!
//! The bounds of the operands determine the bounds of the result. If the result's bounds fit both 64 bits and the result's type,
//! no row can overflow, and the result equals that of Arrow's checked 128-bit arithmetic. Otherwise the original expression is
//! evaluated, and wraps or fails on overflow as it normally does.

use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::array::{ArrayRef, Float64Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DECIMAL128_MAX_SCALE, DataType, TimeUnit};
use datafusion::common::Result;
use datafusion::logical_expr::Operator;
use flightcache_grouping::arrays::{Offset as _, with_offsets};
use flightcache_piece::{Integers, Offsets, vectorized};

use super::{Graph, NodeId, Step};
use crate::vector::Vector;

pub(super) struct Arithmetic {
    operator: Operator,
    /// Each operand is multiplied by its factor first, which aligns the scales of decimals.
    operands: [(NodeId, i64); 2],
    allowed: RangeInclusive<i64>,
}

impl Arithmetic {
    pub(super) fn new(graph: &Graph, operator: Operator, left: NodeId, right: NodeId, result: &DataType) -> Option<Self> {
        let (factors, allowed) = match (operator, graph.data_type(left), graph.data_type(right), result) {
            (
                Operator::Plus | Operator::Minus,
                DataType::Decimal128(_, a),
                DataType::Decimal128(_, b),
                DataType::Decimal128(_, scale),
            ) if scale == a.max(b) => ([power_of_ten(*a, *scale)?, power_of_ten(*b, *scale)?], i64::MIN..=i64::MAX),
            (Operator::Multiply, DataType::Decimal128(_, a), DataType::Decimal128(_, b), DataType::Decimal128(_, scale))
                if a.checked_add(*b) == Some(*scale) && *scale <= DECIMAL128_MAX_SCALE =>
            {
                ([1, 1], i64::MIN..=i64::MAX)
            }
            (Operator::Plus | Operator::Minus | Operator::Multiply, a, b, _) if a == result && b == result => {
                ([1, 1], integer_range(result)?)
            }
            _ => return None,
        };
        Some(Self { operator, operands: [(left, factors[0]), (right, factors[1])], allowed })
    }

    pub(super) fn evaluate(&self, step: &mut Step<'_>) -> Result<Option<Arc<Integers>>> {
        let [(left, left_factor), (right, right_factor)] = self.operands;
        let Some(left) = step.integers(left)? else { return Ok(None) };
        let Some(right) = step.integers(right)? else { return Ok(None) };
        Ok(self.compute(&left, left_factor, &right, right_factor).map(Arc::new))
    }

    fn compute(&self, left: &Integers, left_factor: i64, right: &Integers, right_factor: i64) -> Option<Integers> {
        let (a, b) = scaled_bounds(left, left_factor)?;
        let (c, d) = scaled_bounds(right, right_factor)?;
        let (base, max) = match self.operator {
            Operator::Plus => (a.checked_add(c)?, b.checked_add(d)?),
            Operator::Minus => (a.checked_sub(d)?, b.checked_sub(c)?),
            _ => {
                let corners = [a.checked_mul(c)?, a.checked_mul(d)?, b.checked_mul(c)?, b.checked_mul(d)?];
                (corners.into_iter().min()?, corners.into_iter().max()?)
            }
        };
        if !self.allowed.contains(&base) || !self.allowed.contains(&max) {
            return None;
        }
        let nulls = NullBuffer::union(left.nulls.as_ref(), right.nulls.as_ref());
        // If one operand is constant, each result is a linear function of the other operand, and can be computed on the offsets
        // from its base value.
        let linear = |varying: &Integers, factor: i64, is_reversed: bool| {
            let span = max.abs_diff(base);
            let offsets = if is_reversed { affine(varying, factor.wrapping_neg(), span) } else { affine(varying, factor, 0) };
            Integers { base, max, offsets: Offsets::U64(offsets), nulls: nulls.clone() }
        };
        match self.operator {
            Operator::Plus | Operator::Minus if c == d => return Some(linear(left, left_factor, false)),
            Operator::Plus | Operator::Minus if a == b => {
                return Some(linear(right, right_factor, self.operator == Operator::Minus));
            }
            _ => {}
        }
        let mut values = affine(left, left_factor, a as u64);
        match self.operator {
            Operator::Plus => combine(&mut values, right, right_factor, base, u64::wrapping_add),
            Operator::Minus => combine(&mut values, right, right_factor, base, u64::wrapping_sub),
            _ => combine(&mut values, right, right_factor, base, u64::wrapping_mul),
        }
        Some(Integers { base, max, offsets: Offsets::U64(values), nulls })
    }
}

/// A cast that keeps each value, or multiplies it by a power of ten.
pub(super) struct Rescale {
    operand: NodeId,
    factor: i64,
    allowed: RangeInclusive<i64>,
}

impl Rescale {
    pub(super) fn new(operand: NodeId, from: &DataType, to: &DataType) -> Option<Self> {
        let (factor, allowed) = match (from, to) {
            (DataType::Timestamp(from, from_zone), DataType::Timestamp(to, to_zone)) => {
                // Casting a timestamp without a time zone to a type with a time zone shifts its value.
                if from_zone.is_none() && to_zone.is_some() {
                    return None;
                }
                (power_of_ten(digits(*from), digits(*to))?, i64::MIN..=i64::MAX)
            }
            (_, DataType::Decimal128(precision, scale)) => {
                let from_scale =
                    if let DataType::Decimal128(_, scale) = from { *scale } else { integer_range(from).map(|_| 0)? };
                let max = 10_i64.checked_pow(u32::from(*precision)).map_or(i64::MAX, |limit| limit - 1);
                (power_of_ten(from_scale, *scale)?, -max..=max)
            }
            _ => (1, integer_range(from).and(integer_range(to))?),
        };
        Some(Self { operand, factor, allowed })
    }

    pub(super) fn evaluate(&self, step: &mut Step<'_>) -> Result<Option<Arc<Integers>>> {
        let Some(operand) = step.integers(self.operand)? else { return Ok(None) };
        let fits = |(base, max): &(i64, i64)| self.allowed.contains(base) && self.allowed.contains(max);
        let Some((base, max)) = scaled_bounds(&operand, self.factor).filter(fits) else { return Ok(None) };
        if self.factor == 1 {
            return Ok(Some(operand));
        }
        let offsets = Offsets::U64(affine(&operand, self.factor, 0));
        Ok(Some(Arc::new(Integers { base, max, offsets, nulls: operand.nulls.clone() })))
    }
}

/// A cast of integers or decimals to `DOUBLE`. Arrow converts decimals from 128 bits, with a function call for each row.
pub(super) struct ToFloat {
    operand: NodeId,
    /// Ten to the power of the operand's scale.
    divisor: f64,
}

impl ToFloat {
    pub(super) fn new(operand: NodeId, from: &DataType, to: &DataType) -> Option<Self> {
        let scale = if let DataType::Decimal128(_, scale) = from { *scale } else { integer_range(from).map(|_| 0)? };
        (*to == DataType::Float64).then(|| Self { operand, divisor: 10_f64.powi(scale.into()) })
    }

    pub(super) fn evaluate(&self, step: &mut Step<'_>) -> Result<Option<ArrayRef>> {
        let Vector::Integers(integers) = step.vector(self.operand)? else { return Ok(None) };
        let base = integers.base;
        let mut floats: Vec<f64> = with_offsets!(&integers.offsets, offsets => {
            offsets.iter().map(|offset| base.wrapping_add_unsigned(offset.wide()) as f64).collect()
        });
        if self.divisor.to_bits() != 1_f64.to_bits() {
            for float in &mut floats {
                *float /= self.divisor;
            }
        }
        Ok(Some(Arc::new(Float64Array::new(floats.into(), integers.nulls.clone()))))
    }
}

/// Returns the number of fractional digits of a second that `unit` represents.
pub(super) fn digits(unit: TimeUnit) -> i8 {
    match unit {
        TimeUnit::Second => 0,
        TimeUnit::Millisecond => 3,
        TimeUnit::Microsecond => 6,
        TimeUnit::Nanosecond => 9,
    }
}

/// Returns the factor that converts scale `from` to scale `to`, or `None` if `to` is smaller or the factor overflows.
pub(super) fn power_of_ten(from: i8, to: i8) -> Option<i64> {
    10_i64.checked_pow(u32::try_from(to.checked_sub(from)?).ok()?)
}

/// Returns the range of an integer type, clamped to the range of `i64`. Returns `None` for other types.
fn integer_range(data_type: &DataType) -> Option<RangeInclusive<i64>> {
    let unused_bits = 64 - 8 * data_type.primitive_width().filter(|_| data_type.is_integer())? as u32;
    Some(if data_type.is_signed_integer() {
        i64::MIN >> unused_bits..=i64::MAX >> unused_bits
    } else {
        0..=i64::try_from(u64::MAX >> unused_bits).unwrap_or(i64::MAX)
    })
}

fn scaled_bounds(integers: &Integers, factor: i64) -> Option<(i64, i64)> {
    Some((integers.base.checked_mul(factor)?, integers.max.checked_mul(factor)?))
}

/// Returns `offset * factor + addend` for each row, modulo 2^64.
fn affine(integers: &Integers, factor: i64, addend: u64) -> Vec<u64> {
    let mut results = vec![0_u64; integers.len()];
    with_offsets!(&integers.offsets, offsets => vectorized(
        #[inline(always)]
        || {
            let rows = results.iter_mut().zip(offsets);
            // SIMD multiplication of 64-bit integers is slow, so the factors 1 and -1 avoid it.
            match factor {
                1 => rows.for_each(|(result, offset)| *result = addend.wrapping_add(offset.wide())),
                -1 => rows.for_each(|(result, offset)| *result = addend.wrapping_sub(offset.wide())),
                _ => rows.for_each(|(result, offset)| *result = offset.wide().wrapping_mul(factor as u64).wrapping_add(addend)),
            }
        },
    ));
    results
}

/// Replaces each value by `operation(value, right * factor) - base`, modulo 2^64.
fn combine(values: &mut [u64], right: &Integers, factor: i64, base: i64, operation: impl Fn(u64, u64) -> u64) {
    let right_base = right.base as u64;
    with_offsets!(&right.offsets, offsets => vectorized(
        #[inline(always)]
        || {
            for (value, offset) in values.iter_mut().zip(offsets) {
                let right = offset.wide().wrapping_add(right_base);
                let right = if factor == 1 { right } else { right.wrapping_mul(factor as u64) };
                *value = operation(*value, right).wrapping_sub(base as u64);
            }
        },
    ));
}
