//! Minima and maxima of integer-like values.

use arrow::array::ArrayRef;
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use datafusion::common::Result;
use flightcache_piece::Integers;

use crate::arrays::{Offset, array_of};
use crate::{Targets, with_offsets};

/// The minimum or the maximum of each group.
pub struct Extremes {
    is_max: bool,
    /// Greatest value of each group so far. For `min`, values are stored with their bits inverted, which reverses their order.
    greatest: Vec<Option<i128>>,
    /// Each group's greatest value among those that fit in 64 bits, or `i64::MIN` if it has none. This is a faster form of
    /// `greatest`: an entry is a quarter of the size, and is updated without a branch.
    narrow: Vec<i64>,
}

impl Extremes {
    pub fn new(is_max: bool) -> Self {
        Self { is_max, greatest: Vec::new(), narrow: Vec::new() }
    }

    pub fn bytes(&self) -> usize {
        self.greatest.capacity() * size_of::<Option<i128>>() + self.narrow.capacity() * size_of::<i64>()
    }

    fn inversion(&self) -> i128 {
        if self.is_max { 0 } else { !0 }
    }

    /// Adds the `values` that `mask` selects.
    pub fn add<T: Copy + Into<i128>>(&mut self, values: &[T], mask: Option<&BooleanBuffer>, targets: &Targets) {
        let inversion = self.inversion();
        self.greatest.resize(targets.groups, None);
        let greatest = &mut self.greatest[..];
        let fold = |group: usize, value: Option<i128>| greatest[group] = greatest[group].max(value);
        targets.reduce(values, mask, None, |best, value| best.max(Some(value.into() ^ inversion)), fold);
    }

    /// Like [`Extremes::add`], for encoded integers.
    pub fn add_integers(&mut self, integers: &Integers, mask: Option<&BooleanBuffer>, targets: &Targets) {
        let inversion = self.inversion() as i64;
        let base = integers.base;
        if base == i64::MIN || integers.max == i64::MAX {
            return self.add(&integers.to_i64(), mask, targets);
        }
        self.narrow.resize(targets.groups, i64::MIN);
        let narrow = &mut self.narrow[..];
        with_offsets!(&integers.offsets, offsets => {
            let best = |best: i64, offset| best.max(base.wrapping_add_unsigned(Offset::wide(offset)) ^ inversion);
            targets.reduce(offsets, mask, i64::MIN, best, |group, value| narrow[group] = narrow[group].max(value));
        });
    }

    pub fn values(&mut self, groups: usize, data_type: &DataType) -> Result<ArrayRef> {
        if self.greatest.is_empty() && self.narrow.len() == groups && !self.narrow.contains(&i64::MIN) {
            return array_of(self.narrow.iter().map(|&value| i128::from(value) ^ self.inversion()), None, data_type);
        }
        self.greatest.resize(groups, None);
        for (greatest, narrow) in self.greatest.iter_mut().zip(std::mem::take(&mut self.narrow)) {
            *greatest = (narrow > i64::MIN).then_some(i128::from(narrow)).max(*greatest);
        }
        let nulls = self.greatest.contains(&None).then(|| self.greatest.iter().map(Option::is_some).collect());
        array_of(self.greatest.iter().map(|value| value.map_or(0, |value| value ^ self.inversion())), nulls, data_type)
    }
}
