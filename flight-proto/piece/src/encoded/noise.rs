//! Recognises doubles that use all their digits, such as measurements and scores, at a small part of the cost of compressing them.
//!
//! Floats shrink only if they repeat, or if a power of ten turns most of them into integers of a narrow range.

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::datatypes::Float64Type;

/// The magnitude below which scaling a decimal and rounding it gives its exact digits: 2 to the power of 51.
const MAX_SCALED: f64 = 2_251_799_813_685_248.0;
/// Number of powers of ten, from 1 on, that a double represents exactly.
const EXACT_POWERS: usize = 23;

/// Returns whether `sample` consists of distinct, widely spread doubles, of which fewer than a quarter are decimals. Returns
/// `false` in case of doubt.
pub(super) fn is_noise(sample: &ArrayRef) -> bool {
    let doubles = sample.as_primitive_opt::<Float64Type>().filter(|doubles| doubles.null_count() == 0 && !doubles.is_empty());
    let Some(values) = doubles.map(|doubles| &doubles.values()[..]) else { return false };
    // An outlier must not choose the scale, so the quartiles stand for the range.
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    let low = sorted[sorted.len() / 4];
    let high = sorted[sorted.len() * 3 / 4];
    let magnitude = low.abs().max(high.abs());
    let powers = std::iter::successors(Some(1.0), |power| Some(power * 10.0)).take(EXACT_POWERS);
    let Some(scale) = powers.take_while(|power| magnitude * power < MAX_SCALED).last() else { return false };
    let decimals = values.iter().filter(|&&value| ((value * scale).round() / scale).to_bits() == value.to_bits());
    high - low > magnitude / 4.0 && sorted.is_sorted_by(|a, b| a < b) && decimals.count() < values.len() / 4
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::Float64Array;

    use super::super::compress::compress;
    use super::*;

    /// Applies `shape` to 1,024 distinct values between -1 and 1.
    fn sample(shape: impl Fn(f64) -> f64) -> ArrayRef {
        Arc::new(Float64Array::from_iter_values((1..=1_024).map(|at| shape(f64::from(at).sin()))))
    }

    #[test]
    fn noise_is_recognised_and_would_not_have_shrunk() {
        for noise in [sample(|value| value), sample(f64::abs), sample(|value| value * 5e6)] {
            assert!(is_noise(&noise));
            assert!(compress(&noise, 7 * noise.len()).is_none());
        }
    }

    #[test]
    fn values_that_may_shrink_are_not_noise() {
        let shapes: [fn(f64) -> f64; 7] = [
            |value| (value * 1e12).round() / 100.0,
            |value| (value * 1e12).round() * 0.01,
            |value| if value > 0.999 { value * 1e14 } else { (value * 1e12).round() / 1e12 },
            |value| (value * 20.0).round().sin(),
            |value| value + 1_000.0,
            |value| value * 1e18,
            |_| f64::NAN,
        ];
        assert_eq!(shapes.map(|shape| is_noise(&sample(shape))), [false; 7]);
    }
}
