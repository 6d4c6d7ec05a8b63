//! Counts and sums. The same states take encoded integers and Arrow arrays, for one group or for many.

use std::ops::AddAssign;
use std::sync::Arc;

use arrow::array::{ArrayRef, ArrowNativeTypeOp, UInt64Array};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::datatypes::{IntervalDayTime, IntervalMonthDayNano, i256};
use flightcache_piece::Integers;

use crate::arrays::Offset;
use crate::targets::for_each;
use crate::{Targets, with_offsets};

/// Returns the entries of the first `groups` groups, from an array that is allocated only as far as it is used.
#[inline]
fn entries<T: Copy + Default>(array: &mut Vec<T>, groups: usize) -> &mut [T] {
    if array.len() < groups {
        array.resize(groups, T::default());
    }
    array
}

#[cold]
#[inline(never)]
fn add_rarely<T: Copy + Default + AddAssign>(array: &mut Vec<T>, group: usize, term: T) {
    entries(array, group + 1)[group] += term;
}

/// Removes and returns the entries of the first `groups` groups, as far as they are allocated.
fn take_first<T>(array: &mut Vec<T>, groups: usize) -> Vec<T> {
    if groups < array.len() { array.drain(..groups).collect() } else { std::mem::take(array) }
}

/// The number of values of each group. With many groups, a row updates only one byte, so the counts stay in the CPU caches.
#[derive(Debug, Default)]
pub struct Counts {
    totals: Vec<u64>,
    /// For each group, the number of values that have been counted but not added to `totals`.
    pending: Vec<u8>,
}

impl Counts {
    pub fn bytes(&self) -> usize {
        self.totals.capacity() * size_of::<u64>() + self.pending.capacity()
    }

    /// Returns a function that adds one to the count of a group.
    fn incrementer(&mut self, groups: usize) -> impl FnMut(usize) {
        let totals = &mut self.totals;
        let pending = entries(&mut self.pending, groups);
        #[inline(always)]
        move |group| {
            pending[group] = pending[group].wrapping_add(1);
            if pending[group] == 0 {
                add_rarely(totals, group, 1 << u8::BITS);
            }
        }
    }

    /// Counts the rows that `mask` selects, or all rows if it is `None`.
    pub fn add(&mut self, mask: Option<&BooleanBuffer>, targets: &mut Targets) {
        if let Some(ids) = targets.of_many_groups() {
            let mut increment = self.incrementer(targets.groups);
            for_each(ids, ids, mask, |group, _| increment(group));
        } else {
            let totals = self.totals(targets.groups);
            targets.count(mask, |group, count| totals[group] += u64::from(count));
        }
    }

    /// Adds the partial `counts` that `mask` selects.
    pub(super) fn merge(&mut self, counts: &[u64], mask: Option<&BooleanBuffer>, targets: &Targets) {
        let totals = self.totals(targets.groups);
        targets.reduce(counts, mask, 0, |sum, count| sum + count, |group, count| totals[group] += count);
    }

    fn totals(&mut self, groups: usize) -> &mut [u64] {
        entries(&mut self.totals, groups)
    }

    /// Counts one value for each group, for an aggregate that only needs to know which groups have values.
    pub(super) fn mark(&mut self, groups: usize) {
        self.pending.resize(groups, 1);
    }

    /// Removes the first `groups` groups, and returns their counts.
    pub fn take(&mut self, groups: usize) -> Vec<u64> {
        let mut totals = take_first(&mut self.totals, groups);
        let pending = take_first(&mut self.pending, groups);
        entries(&mut totals, groups).iter_mut().zip(pending).for_each(|(total, pending)| *total += u64::from(pending));
        totals
    }
}

/// The sum and the number of values of each group. A sum may leave the range of `N` for a while, so whether it overflows does not
/// depend on the order of the rows.
#[derive(Debug, Default)]
pub struct Sums<N> {
    totals: Vec<N>,
    pub(super) counts: Counts,
    /// How often each total has wrapped upwards, minus how often it has wrapped downwards.
    carries: Vec<i64>,
    /// The part of each sum of narrow integers that is not in `totals`. Smaller states cause fewer misses of the CPU caches.
    pending: Vec<i64>,
}

/// The finished sums of some groups.
pub struct Totals<N> {
    /// The sums, which wrap around if they overflow.
    pub values: Vec<N>,
    /// The number of values of each group. It is empty if the values were not counted.
    pub counts: Vec<u64>,
    pub has_overflowed: bool,
}

impl<N> Totals<N> {
    /// Returns a mask of the groups that have values, or `None` if all groups have.
    pub fn nulls(&self) -> Option<NullBuffer> {
        self.counts.contains(&0).then(|| BooleanBuffer::collect_bool(self.counts.len(), |at| self.counts[at] > 0).into())
    }

    /// Returns the first state column of `avg`. As in `DataFusion`, a count of zero is NULL only if there are group keys.
    pub fn count_column(&self, is_grouped: bool) -> ArrayRef {
        Arc::new(UInt64Array::new(self.counts.clone().into(), self.nulls().filter(|_| is_grouped)))
    }
}

/// A type in which values are added up.
pub trait Total: ArrowNativeTypeOp {
    const CAN_OVERFLOW: bool = true;
    /// Whether the type is an interval whose parts overflow independently, so that no later term undoes an overflow.
    const HAS_PARTS: bool = false;

    /// Returns 1 if adding `term` wraps upwards, -1 if it wraps downwards, and 0 otherwise.
    #[inline(always)]
    fn carry(self, term: Self) -> i64 {
        self.add_checked(term).map_or_else(|_| if Self::HAS_PARTS || term.is_gt(Self::ZERO) { 1 } else { -1 }, |_| 0)
    }
}

impl Total for i32 {}
impl Total for i256 {}

impl Total for IntervalDayTime {
    const HAS_PARTS: bool = true;
}

impl Total for IntervalMonthDayNano {
    const HAS_PARTS: bool = true;
}

impl Total for f64 {
    const CAN_OVERFLOW: bool = false;
}

impl Total for i128 {
    /// Avoids Arrow's checked addition, whose error message slows the loops down.
    #[inline(always)]
    fn carry(self, term: Self) -> i64 {
        if self.checked_add(term).is_some() {
            return 0;
        }
        std::hint::cold_path();
        term.signum() as i64
    }
}

/// Adds a term to a total that wraps around, and counts the wraps in its carry.
#[inline(always)]
fn plus<N: Total>((total, carry): (N, i64), term: N) -> (N, i64) {
    (total.add_wrapping(term), carry.wrapping_add(total.carry(term)))
}

/// Returns a function that adds a term and its carry to the total of a group.
#[inline(always)]
fn adder<N: Total>(totals: &mut Vec<N>, carries: &mut Vec<i64>, groups: usize) -> impl FnMut(usize, (N, i64)) {
    let totals = entries(totals, groups);
    #[inline(always)]
    move |group, (term, mut carry)| {
        (totals[group], carry) = plus((totals[group], carry), term);
        if carry != 0 {
            add_rarely(carries, group, carry);
        }
    }
}

impl<N: Total> Sums<N> {
    pub fn bytes(&self) -> usize {
        self.totals.capacity() * size_of::<N>()
            + (self.pending.capacity() + self.carries.capacity()) * size_of::<i64>()
            + self.counts.bytes()
    }

    /// Adds and counts the `terms` that `mask` selects.
    pub fn add<T: Copy + Into<N>>(&mut self, terms: &[T], mask: Option<&BooleanBuffer>, targets: &mut Targets) {
        if let Some(ids) = targets.of_many_groups() {
            let mut increment = self.counts.incrementer(targets.groups);
            let mut add = adder(&mut self.totals, &mut self.carries, targets.groups);
            return for_each(ids, terms, mask, |group, term| {
                increment(group);
                add(group, (term.into(), 0));
            });
        }
        self.add_uncounted(terms, mask, targets);
        self.counts.add(mask, targets);
    }

    pub(super) fn add_uncounted<T: Copy + Into<N>>(&mut self, terms: &[T], mask: Option<&BooleanBuffer>, targets: &Targets) {
        let mut add = adder(&mut self.totals, &mut self.carries, targets.groups);
        // One batch cannot overflow a wider type.
        if size_of::<T>() < size_of::<N>() || !N::CAN_OVERFLOW {
            targets.reduce(terms, mask, N::ZERO, |sum, term| sum.add_wrapping(term.into()), |group, sum| add(group, (sum, 0)));
        } else {
            targets.reduce(terms, mask, (N::ZERO, 0), |sum, term| plus(sum, term.into()), add);
        }
    }

    /// Removes a term from the only group.
    pub(super) fn retract(&mut self, term: N) {
        self.totals[0] = self.totals[0].sub_wrapping(term);
        // The subtraction has wrapped exactly if the addition that undoes it wraps.
        entries(&mut self.carries, 1)[0] += self.totals[0].carry(term) * if N::HAS_PARTS { 1 } else { -1 };
        self.counts.totals[0] -= 1;
    }

    /// Returns the total of the only group unless it has overflowed, and the number of its values.
    pub(super) fn single(&mut self) -> (Option<N>, u64) {
        (self.carries.iter().all(|&carry| carry == 0).then(|| entries(&mut self.totals, 1)[0]), self.counts.totals(1)[0])
    }

    /// Removes the first `groups` groups, and returns their sums.
    pub fn take(&mut self, groups: usize, is_counted: bool) -> Totals<N> {
        let mut values = take_first(&mut self.totals, groups);
        values.resize(groups, N::ZERO);
        let has_overflowed = take_first(&mut self.carries, groups).iter().any(|&carry| carry != 0);
        Totals { values, counts: self.counts.take(if is_counted { groups } else { 0 }), has_overflowed }
    }
}

impl Sums<i128> {
    /// Like [`Sums::add`], for encoded integers. Only [`Sums::take_integers`] returns their complete sums.
    pub fn add_integers(&mut self, integers: &Integers, mask: Option<&BooleanBuffer>, targets: &mut Targets) {
        let base = integers.base;
        if integers.span().checked_mul(integers.len() as u64).is_none() {
            return self.add(&integers.to_i64(), mask, targets);
        }
        if let Some(ids) = targets.of_many_groups() {
            let pending = entries(&mut self.pending, targets.groups);
            let mut excess = Vec::new();
            with_offsets!(&integers.offsets, offsets => {
                let mut increment = self.counts.incrementer(targets.groups);
                for_each(ids, offsets, mask, |group, offset| {
                    let value = base.wrapping_add_unsigned(offset.wide());
                    increment(group);
                    match pending[group].checked_add(value) {
                        Some(more) => pending[group] = more,
                        None => excess.push((group, value)),
                    }
                });
            });
            return excess
                .into_iter()
                .for_each(|(group, value)| adder(&mut self.totals, &mut self.carries, targets.groups)(group, (value.into(), 0)));
        }
        self.counts.add(mask, targets);
        let mut add = adder(&mut self.totals, &mut self.carries, targets.groups);
        if integers.span() > 0 {
            with_offsets!(&integers.offsets, offsets => {
                let add_offset = |sum: u64, offset| sum.wrapping_add(Offset::wide(offset));
                targets.reduce(offsets, mask, 0, add_offset, |group, sum| add(group, (sum.into(), 0)));
            });
        }
        targets.count(mask, |group, count| add(group, (i128::from(base).wrapping_mul(count.into()), 0)));
    }

    /// Removes all `groups` groups, and returns their sums.
    pub fn take_integers(&mut self, groups: usize) -> Totals<i128> {
        let pending = std::mem::take(&mut self.pending);
        let mut add = adder(&mut self.totals, &mut self.carries, groups);
        pending.into_iter().enumerate().for_each(move |(group, sum)| add(group, (sum.into(), 0)));
        self.take(groups, true)
    }
}
