//! Exact quantiles of the doubles of one group, by selection.

/// Relative tolerance for rounding errors in the rank of a quantile. It equals that of `quantile_disc` for a single group.
const RANK_TOLERANCE: f64 = 1e-15;

/// A statistic of the sorted values of a group.
#[derive(Clone, Copy, Debug)]
pub enum Quantile {
    Median,
    /// `percentile_cont`, with the fraction for an ascending order.
    Continuous(f64),
    Discrete {
        fraction: f64,
        is_descending: bool,
    },
    /// `mad`, the median of the distances from the median.
    Deviation,
}

/// Returns the zero-based rank of a discrete quantile: the first of `rows` sorted rows at which the cumulative fraction reaches
/// `fraction`.
pub(super) fn discrete_rank(rows: i64, fraction: f64) -> i64 {
    ((rows as f64 * fraction * (1.0 - RANK_TOLERANCE)).ceil() as i64 - 1).max(0)
}

/// Maps all NaNs to the same value, and both zeros too.
pub(super) fn canonical(value: f64) -> f64 {
    if value.is_nan() { f64::NAN } else { value + 0.0 }
}

impl Quantile {
    /// Returns the quantile, or `None` if there are no values. `counts` says how often each value occurs. It is `None` if each
    /// occurs once. The values are overwritten.
    pub fn of(self, values: &mut [f64], counts: Option<&[i64]>) -> Option<f64> {
        let rows = Some(counts.map_or(values.len() as i64, |counts| counts.iter().sum())).filter(|&rows| rows > 0)?;
        for value in &mut *values {
            *value = canonical(*value);
        }
        let median = |values: &mut [f64]| neighbours(values, counts, (rows - 1) / 2, rows % 2 == 0).map(|(a, b)| a.midpoint(b));
        match self {
            Self::Median => median(values),
            Self::Continuous(fraction) => {
                let position = (rows - 1) as f64 * fraction;
                let (low, high) = neighbours(values, counts, position as i64, position.fract() > 0.0)?;
                Some(interpolate(low, high, position.fract()))
            }
            Self::Discrete { fraction, is_descending } => {
                let rank = discrete_rank(rows, fraction);
                Some(neighbours(values, counts, if is_descending { rows - 1 - rank } else { rank }, false)?.0)
            }
            Self::Deviation => {
                let middle = median(values)?;
                for value in &mut *values {
                    *value = (*value - middle).abs();
                }
                median(values)
            }
        }
    }
}

/// Returns the point at `weight` of the way from `low` to `high`.
fn interpolate(low: f64, high: f64, weight: f64) -> f64 {
    let distance = high - low;
    if low.total_cmp(&high).is_eq() {
        low
    } else if distance.is_finite() {
        low + distance * weight
    } else {
        // The distance has overflowed, or an end is infinite. This form rounds more, but has the right value in both cases.
        low * (1.0 - weight) + high * weight
    }
}

/// Returns the values at `rank` and at `rank + 1` in sorted order, or the value at `rank` twice if `wants_next` is false.
/// Reorders `values` only if `counts` is `None`.
fn neighbours(values: &mut [f64], counts: Option<&[i64]>, rank: i64, wants_next: bool) -> Option<(f64, f64)> {
    let Some(counts) = counts else {
        let (_, &mut low, above) = values.select_nth_unstable_by(rank as usize, f64::total_cmp);
        return Some((low, if wants_next { above.iter().copied().min_by(f64::total_cmp)? } else { low }));
    };
    let mut sorted: Vec<(f64, i64)> = values.iter().copied().zip(counts.iter().copied()).collect();
    sorted.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
    let at = |mut rank: i64| {
        sorted.iter().find_map(|&(value, count)| {
            rank -= count;
            (rank < 0).then_some(value)
        })
    };
    at(rank).zip(at(rank + i64::from(wants_next)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_and_infinite_neighbours_do_not_overflow() {
        let infinity = f64::INFINITY;
        for (ends, right) in
            [([-infinity, 5.0], -infinity), ([5.0, infinity], infinity), ([-1e308, 1e308], 0.0), ([1e308, 1.7e308], 1.35e308)]
        {
            for quantile in [Quantile::Median, Quantile::Continuous(0.5)] {
                assert_eq!(quantile.of(&mut ends.clone(), None), Some(right), "{quantile:?} of {ends:?}");
            }
        }
    }

    #[test]
    fn counts_stand_for_repeated_values() {
        let discrete = |fraction, is_descending| Quantile::Discrete { fraction, is_descending };
        for (quantile, right) in [
            (Quantile::Median, 2.5),
            (Quantile::Continuous(0.75), 8.5),
            (discrete(0.0, false), 1.0),
            (discrete(0.5, false), 1.0),
            (discrete(0.5, true), 4.0),
            (discrete(1.0, false), 10.0),
            (Quantile::Deviation, 1.5),
        ] {
            assert_eq!(quantile.of(&mut [10.0, 1.0, 4.0, 1.0, 10.0, 1.0], None), Some(right));
            assert_eq!(quantile.of(&mut [10.0, 1.0, 4.0, 1.0], Some(&[2, 2, 1, 1])), Some(right));
            assert_eq!(quantile.of(&mut [], None), None);
        }
    }
}
