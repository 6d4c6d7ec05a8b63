//! Medians and percentiles of measurements.

/// Returns the median of `values` (the upper one for an even count), or NaN if there are none.
pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns the nearest-rank percentile of `ascending` at the quantile `share`, from 0 to 1. Returns NaN if the slice is
/// empty.
pub(crate) fn percentile(ascending: &[f64], share: f64) -> f64 {
    let rank = (share * ascending.len() as f64).ceil() as usize;
    ascending.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_of_the_nearest_rank() {
        let hundred: Vec<f64> = (1..=100).map(f64::from).collect();
        assert_eq!([0.5, 0.99, 0.991, 1.0, 0.0].map(|share| percentile(&hundred, share) as u32), [50, 99, 100, 100, 1]);
        assert_eq!(percentile(&[7.0], 0.99) as u32, 7);
        assert!(percentile(&[], 0.5).is_nan());
    }
}
