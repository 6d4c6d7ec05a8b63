//! Sums, minima and maxima of integers and decimals, and sums of floats.
//!
//! Integer sums are kept in 128 bits and truncated to the width of the state at the end, which gives the same result as
//! `DataFusion`'s wrapping additions. A checked sum has a 128-bit state, and fails if that state overflows.

use std::cell::Cell;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, Decimal128Array, Float64Array, UInt64Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DataType, Decimal128Type, Float64Type, UInt64Type};
use datafusion::common::{Result, internal_datafusion_err};
use flightcache_piece::{Integers, PIECE_ROWS};

use super::targets::{Mask, Targets};
use crate::vector::{Offset, array_of, with_offsets};

/// Largest offset from a base value for which the sum of a whole batch of offsets is guaranteed to fit in 64 bits.
const MAX_NARROW_SPAN: u64 = u64::MAX / PIECE_ROWS as u64;

/// The integer-like values of a batch.
pub(super) enum Numbers {
    Narrow(Arc<Integers>),
    Wide(Vec<i128>),
}

impl Numbers {
    pub(super) fn of_integers(integers: Arc<Integers>) -> Self {
        if integers.span() <= MAX_NARROW_SPAN { Self::Narrow(integers) } else { Self::widened(&integers) }
    }

    fn widened(integers: &Integers) -> Self {
        Self::Wide(integers.to_i64().into_iter().map(i128::from).collect())
    }

    /// Converts a `Decimal128` or `UInt64` array whose values may not fit in an `i64`.
    pub(super) fn of_wide_array(array: &ArrayRef) -> Result<Self> {
        let decimals = array.as_primitive_opt::<Decimal128Type>().map(|array| array.values().to_vec());
        let unsigned = || array.as_primitive_opt::<UInt64Type>().map(|array| array.values().iter().map(|&v| v.into()).collect());
        decimals.or_else(unsigned).map(Self::Wide).ok_or_else(|| internal_datafusion_err!("{} is no integer", array.data_type()))
    }
}

/// The number of values of each group. With many groups, a row updates only one byte, so the counts stay in the CPU caches.
#[derive(Default)]
pub(super) struct Counts {
    totals: Vec<u64>,
    /// For each group, the number of values that have been counted but not yet added to `totals`.
    pending: Vec<u8>,
}

impl Counts {
    fn grow(&mut self, groups: usize) {
        self.totals.resize(groups, 0);
        self.pending.resize(groups, 0);
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.totals.capacity() * size_of::<u64>() + self.pending.capacity()
    }

    /// Returns a function that adds one to the count of a group.
    fn incrementer(&mut self, groups: usize) -> impl FnMut(usize) {
        self.grow(groups);
        let totals = &mut self.totals[..];
        let pending = &mut self.pending[..];
        #[inline(always)]
        move |group| {
            pending[group] = pending[group].wrapping_add(1);
            if pending[group] == 0 {
                totals[group] += 1 << u8::BITS;
            }
        }
    }

    pub(super) fn add(&mut self, mask: &Mask, targets: &mut Targets) {
        if targets.has_many_groups() {
            let mut increment = self.incrementer(targets.groups);
            targets.count(mask, |group, _| increment(group));
        } else {
            self.grow(targets.groups);
            targets.count(mask, |group, count| self.totals[group] += u64::from(count));
        }
    }

    /// Returns the complete count of each group.
    pub(super) fn finish(&mut self, groups: usize) -> &[u64] {
        self.grow(groups);
        self.totals.iter_mut().zip(self.pending.drain(..)).for_each(|(total, pending)| *total += u64::from(pending));
        &self.totals
    }
}

/// The sum and the number of values of each group.
#[derive(Default)]
pub(super) struct Sums<T> {
    totals: Vec<T>,
    counts: Counts,
    /// The part of each integer sum that is not yet added to `totals`. With many groups, narrow integers are added here first,
    /// because smaller states cause fewer CPU cache misses.
    pending: Vec<i64>,
    /// Whether an integer sum has overflowed 128 bits.
    pub(super) has_wrapped: bool,
}

impl<T: Copy + Default> Sums<T> {
    fn grow(&mut self, groups: usize) {
        self.totals.resize(groups, T::default());
        self.counts.grow(groups);
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.totals.capacity() * size_of::<T>() + self.counts.weight_bytes() + self.pending.capacity() * size_of::<i64>()
    }

    /// Returns a null buffer in which the groups without values are NULL, or `None` if every group has a value.
    fn nulls(&self) -> Option<NullBuffer> {
        self.counts.totals.contains(&0).then(|| self.counts.totals.iter().map(|&count| count > 0).collect())
    }

    /// Returns the counts, which are the first state column of `avg`. As in `DataFusion`, a count of zero becomes NULL only if
    /// the aggregate has group keys.
    pub(super) fn counts(&self, is_grouped: bool) -> ArrayRef {
        Arc::new(UInt64Array::new(self.counts.totals.clone().into(), self.nulls().filter(|_| is_grouped)))
    }
}

impl Sums<i128> {
    pub(super) fn add(&mut self, numbers: &Numbers, mask: &Mask, targets: &mut Targets) {
        if let Numbers::Narrow(integers) = numbers
            && targets.has_many_groups()
        {
            return self.add_pending(integers, mask, targets);
        }
        self.grow(targets.groups);
        let sums = &mut self.totals[..];
        let counts = &mut self.counts.totals[..];
        let has_wrapped = Cell::new(false);
        let plus = |a: i128, b: i128| {
            a.checked_add(b).unwrap_or_else(|| {
                has_wrapped.set(true);
                a.wrapping_add(b)
            })
        };
        let mut add = |group: usize, sum: i128| sums[group] = plus(sums[group], sum);
        match numbers {
            Numbers::Narrow(integers) => {
                if integers.span() > 0 {
                    with_offsets!(&integers.offsets, offsets => {
                        let add_offset = |sum: u64, offset| sum.wrapping_add(Offset::wide(offset));
                        targets.reduce(offsets, mask, 0, add_offset, |group, sum| add(group, sum.into()));
                    });
                }
                let base = i128::from(integers.base);
                targets.count(mask, |group, count| {
                    add(group, base.wrapping_mul(count.into()));
                    counts[group] += u64::from(count);
                });
            }
            Numbers::Wide(values) => {
                targets.reduce(values, mask, 0, plus, add);
                targets.count(mask, |group, count| counts[group] += u64::from(count));
            }
        }
        self.has_wrapped |= has_wrapped.get();
    }

    fn add_pending(&mut self, integers: &Integers, mask: &Mask, targets: &Targets) {
        self.pending.resize(targets.groups, 0);
        let pending = &mut self.pending[..];
        let base = integers.base;
        let mut carries = Vec::new();
        with_offsets!(&integers.offsets, offsets => {
            let mut increment = self.counts.incrementer(targets.groups);
            let value = |_, offset| base.wrapping_add_unsigned(Offset::wide(offset));
            targets.reduce(offsets, mask, 0, value, |group, value| {
                increment(group);
                match pending[group].checked_add(value) {
                    Some(more) => pending[group] = more,
                    None => carries.push((group, value)),
                }
            });
        });
        for (group, value) in carries {
            self.grow(targets.groups);
            self.add_to_total(group, value);
        }
    }

    fn add_to_total(&mut self, group: usize, sum: i64) {
        let (total, has_wrapped) = self.totals[group].overflowing_add(sum.into());
        self.totals[group] = total;
        self.has_wrapped |= has_wrapped;
    }

    /// Adds the pending sums and counts to the totals, so that the totals of all groups are complete.
    pub(super) fn finish(&mut self, groups: usize) {
        self.grow(groups);
        for (group, sum) in std::mem::take(&mut self.pending).into_iter().enumerate() {
            self.add_to_total(group, sum);
        }
        self.counts.finish(groups);
    }

    pub(super) fn sums(&self, data_type: &DataType) -> Result<ArrayRef> {
        array_of_wide(self.totals.iter().copied(), self.nulls(), data_type)
    }
}

impl Sums<f64> {
    pub(super) fn add(&mut self, array: &ArrayRef, mask: &Mask, targets: &mut Targets) -> Result<()> {
        let values = array.as_primitive_opt::<Float64Type>();
        let values = values.ok_or_else(|| internal_datafusion_err!("{} is no float", array.data_type()))?;
        self.grow(targets.groups);
        let sums = &mut self.totals[..];
        targets.reduce(values.values(), mask, 0.0, |sum, value| sum + value, |group, sum| sums[group] += sum);
        self.counts.add(mask, targets);
        Ok(())
    }

    /// Completes the counts of all groups.
    pub(super) fn finish(&mut self, groups: usize) {
        self.grow(groups);
        self.counts.finish(groups);
    }

    pub(super) fn sums(&self) -> ArrayRef {
        Arc::new(Float64Array::new(self.totals.clone().into(), self.nulls()))
    }
}

/// The minimum or the maximum of each group.
pub(super) struct Extremes {
    is_max: bool,
    /// Greatest value of each group so far. For `min`, values are stored with their bits inverted, which reverses their order.
    greatest: Vec<Option<i128>>,
    /// Each group's greatest value among those that fit in 64 bits, or `i64::MIN` if it has none. This is a faster form of
    /// `greatest`: an entry is a quarter of the size, and is updated without a branch.
    narrow: Vec<i64>,
}

impl Extremes {
    pub(super) fn new(is_max: bool) -> Self {
        Self { is_max, greatest: Vec::new(), narrow: Vec::new() }
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.greatest.capacity() * size_of::<Option<i128>>() + self.narrow.capacity() * size_of::<i64>()
    }

    fn inversion(&self) -> i128 {
        if self.is_max { 0 } else { !0 }
    }

    pub(super) fn add(&mut self, numbers: &Numbers, mask: &Mask, targets: &Targets) {
        let inversion = self.inversion();
        match numbers {
            Numbers::Narrow(integers) if integers.base > i64::MIN && integers.max < i64::MAX => {
                self.narrow.resize(targets.groups, i64::MIN);
                let narrow = &mut self.narrow[..];
                let base = integers.base;
                with_offsets!(&integers.offsets, offsets => {
                    let best = |best: i64, offset| best.max(base.wrapping_add_unsigned(Offset::wide(offset)) ^ inversion as i64);
                    targets.reduce(offsets, mask, i64::MIN, best, |group, value| narrow[group] = narrow[group].max(value));
                });
            }
            Numbers::Narrow(integers) => self.add(&Numbers::widened(integers), mask, targets),
            Numbers::Wide(values) => {
                self.greatest.resize(targets.groups, None);
                let greatest = &mut self.greatest[..];
                let fold = |group: usize, value: Option<i128>| greatest[group] = greatest[group].max(value);
                targets.reduce(values, mask, None, |best, value| best.max(Some(value ^ inversion)), fold);
            }
        }
    }

    pub(super) fn values(&mut self, groups: usize, data_type: &DataType) -> Result<ArrayRef> {
        if self.greatest.is_empty() && self.narrow.len() == groups && !self.narrow.contains(&i64::MIN) {
            return array_of_wide(self.narrow.iter().map(|&value| i128::from(value) ^ self.inversion()), None, data_type);
        }
        self.greatest.resize(groups, None);
        for (greatest, narrow) in self.greatest.iter_mut().zip(std::mem::take(&mut self.narrow)) {
            *greatest = (narrow > i64::MIN).then_some(i128::from(narrow)).max(*greatest);
        }
        let nulls = self.greatest.contains(&None).then(|| self.greatest.iter().map(Option::is_some).collect());
        array_of_wide(self.greatest.iter().map(|value| value.map_or(0, |value| value ^ self.inversion())), nulls, data_type)
    }
}

fn array_of_wide(values: impl Iterator<Item = i128>, nulls: Option<NullBuffer>, data_type: &DataType) -> Result<ArrayRef> {
    Ok(match data_type {
        DataType::Decimal128(..) => Arc::new(Decimal128Array::new(values.collect(), nulls).with_data_type(data_type.clone())),
        DataType::UInt64 => Arc::new(UInt64Array::new(values.map(|value| value as u64).collect(), nulls)),
        DataType::Float64 => Arc::new(Float64Array::new(values.map(|value| value as f64).collect(), nulls)),
        _ => array_of(values.map(|value| value as i64), nulls, data_type)?,
    })
}
