//! Evaluates predicates directly on encoded integers (called keys) and on dictionary codes.
//!
//! 1. The piece's minimum and maximum may decide the test for all its rows.
//! 2. Otherwise, the candidate rows are unpacked step by step, as offsets from the minimum key, into the narrowest integer type.
//! 3. The test writes a byte for each row, which compilers vectorise, and the bytes are packed into bits.

use std::borrow::Cow;

use flightcache_proto::Result;

use crate::bits;
use crate::decoder::{Numbers, Tree};
use crate::encoded::Comparison;
use crate::instructions::vectorized;
use crate::key_set::KeySet;
use crate::lane::{Lane, narrowest};
use crate::rows::{RowBlock, STEP_ROWS};

/// Maximum number of value ranges that a filter checks with one comparison pass each. With more ranges, a single pass of set
/// lookups is faster.
const MAX_COMPARED_RANGES: usize = 6;
/// Maximum size of the bitmap that is built from a list of keys. Building a larger bitmap for each chunk costs more than it
/// saves.
const MAX_LIST_BITMAP_BYTES: usize = 256 << 10;
/// If fewer than one in this many rows are still selected, a comparison decodes only those rows instead of whole blocks of
/// rows.
const SPARSE_FOR_COMPARING: usize = 24;
/// If fewer than one in this many rows are still selected, a set lookup decodes only those rows instead of whole blocks of
/// rows.
const SPARSE_FOR_LOOKUPS: usize = 3;
/// A filter on run-length encoded data is evaluated once per run if there are at most this many runs per selected row. With
/// more runs, it is evaluated once per selected row.
const MAX_RUNS_PER_ROW: usize = 48;

/// A test of whether an integer key is, or is not, in some ranges or in a set.
pub(super) struct KeyTest<'a> {
    members: Members<'a>,
    is_negated: bool,
}

enum Members<'a> {
    /// Inclusive ranges in ascending order, which neither overlap nor touch.
    Ranges(Vec<(i64, i64)>),
    Set(Cow<'a, KeySet>),
}

impl<'a> KeyTest<'a> {
    pub(super) fn in_set(set: &'a KeySet) -> Self {
        Self { members: Members::Set(Cow::Borrowed(set)), is_negated: false }
    }

    /// Returns a predicate that matches the integers in `low..=high`. It matches nothing if `low > high`.
    pub(super) fn between(low: i128, high: i128) -> Self {
        let low = low.max(i64::MIN.into());
        let high = high.min(i64::MAX.into());
        let ranges = if low <= high { vec![(low as i64, high as i64)] } else { Vec::new() };
        Self { members: Members::Ranges(ranges), is_negated: false }
    }

    /// Returns a predicate that matches exactly the integers in `keys`, which must be in ascending order.
    pub(super) fn in_list(keys: impl Iterator<Item = i64> + Clone) -> Self {
        let mut ranges: Vec<(i64, i64)> = Vec::new();
        for key in keys.clone() {
            match ranges.last_mut() {
                Some((_, high)) if key.abs_diff(*high) <= 1 => *high = key,
                _ => ranges.push((key, key)),
            }
        }
        let set = (ranges.len() > MAX_COMPARED_RANGES).then(|| KeySet::from_keys(keys, MAX_LIST_BITMAP_BYTES)).flatten();
        Self { members: set.map_or(Members::Ranges(ranges), |set| Members::Set(Cow::Owned(set))), is_negated: false }
    }

    pub(super) fn negated_if(self, is_negated: bool) -> Self {
        Self { is_negated, ..self }
    }

    /// Clears the bits in `words` of the rows whose integer value fails this predicate. NULL rows are kept only if
    /// `keeps_nulls` is set. `bounds` must be the minimum and maximum value of `numbers`.
    pub(super) fn narrow(&self, numbers: &Numbers, bounds: (i64, i64), keeps_nulls: bool, words: &mut [u64]) -> Result<()> {
        let mut null_rows = Vec::new();
        if let Some(nulls) = numbers.nulls()? {
            let valid = bits::words_of(nulls.inner());
            if keeps_nulls {
                null_rows = words.to_vec();
                bits::subtract(&mut null_rows, &valid);
            }
            bits::intersect(words, &valid);
        }
        if self.is_negated {
            let mut members = words.to_vec();
            self.members.narrow(&numbers.tree, numbers.rows(), bounds, &mut members);
            bits::subtract(words, &members);
        } else {
            self.members.narrow(&numbers.tree, numbers.rows(), bounds, words);
        }
        for (word, null_rows) in words.iter_mut().zip(null_rows) {
            *word |= null_rows;
        }
        Ok(())
    }
}

impl Members<'_> {
    fn narrow(&self, tree: &Tree, rows: usize, (min, max): (i64, i64), words: &mut [u64]) {
        let clipped = match self {
            Self::Set(set) if !set.overlaps(min, max) => return words.fill(0),
            Self::Set(set) if set.covers(min, max) => return,
            Self::Set(set) => Members::Set(Cow::Borrowed(&**set)),
            Self::Ranges(ranges) => {
                let clipped = ranges.iter().map(|&(low, high)| (low.max(min), high.min(max)));
                match clipped.filter(|(low, high)| low <= high).collect::<Vec<_>>() {
                    none if none.is_empty() => return words.fill(0),
                    all if all == [(min, max)] => return,
                    some => Members::Ranges(some),
                }
            }
        };
        match tree.as_runs().filter(|runs| runs.len <= bits::count(words) * MAX_RUNS_PER_ROW) {
            Some(runs) => {
                let mut found = bits::ones(runs.len);
                clipped.narrow(&runs.values, runs.len, (min, max), &mut found);
                runs.narrow(&found, words);
            }
            None => narrowest!(max.abs_diff(min), narrow_offsets(&clipped, tree, rows, min, words)),
        }
    }
}

/// Filters the encoded integer column `tree`: if a row's value is not in `members`, clears the row's bit in the bitmask
/// `words`.
///
/// `base` must be the column's minimum. All ranges in `members` must lie between the column's minimum and maximum.
fn narrow_offsets<T: Lane>(members: &Members<'_>, tree: &Tree, rows: usize, base: i64, words: &mut [u64]) {
    let is_compared = matches!(members, Members::Ranges(ranges) if ranges.len() <= MAX_COMPARED_RANGES);
    let mut offsets = [T::default(); STEP_ROWS];
    narrow_steps(rows, if is_compared { SPARSE_FOR_COMPARING } else { SPARSE_FOR_LOOKUPS }, words, &mut |step, flags| {
        let offsets = &mut offsets[..step.len()];
        tree.fill(step, base.wrapping_neg() as u64, offsets);
        match members {
            Members::Set(set) => set.flag(base, offsets, flags),
            Members::Ranges(ranges) if is_compared => {
                flags.fill(0);
                for &(low, high) in ranges {
                    flag_range(offsets, T::truncate(low.abs_diff(base)), T::truncate(high.abs_diff(low)), flags);
                }
            }
            Members::Ranges(ranges) => {
                for (flag, offset) in flags.iter_mut().zip(offsets) {
                    let key = base.wrapping_add(offset.widen_unsigned() as i64);
                    let next = ranges.get(ranges.partition_point(|&(_, high)| high < key));
                    *flag = next.is_some_and(|&(low, _)| low <= key).into();
                }
            }
        }
    });
}

/// Sets `flags[i]` to 1 if `offsets[i]` lies in `low..=low + span`. Leaves the other flags unchanged.
fn flag_range<T: Lane>(offsets: &[T], low: T, span: T, flags: &mut [u8]) {
    vectorized(
        #[inline(always)]
        move || {
            for (flag, offset) in flags.iter_mut().zip(offsets) {
                *flag |= u8::from(offset.minus(low) <= span);
            }
        },
    );
}

/// Clears the bits in `words` of the rows for which `left <comparison> right` is false or NULL. Returns false and clears
/// nothing if the values of either column cannot be represented as `i64`.
pub(super) fn narrow_by_pairs(left: &Numbers, comparison: Comparison, right: &Numbers, words: &mut [u64]) -> Result<bool> {
    let Some(((left_min, left_max), (right_min, right_max))) = left.bounds().zip(right.bounds()) else { return Ok(false) };
    for nulls in [left.nulls()?, right.nulls()?].into_iter().flatten() {
        bits::intersect(words, &bits::words_of(nulls.inner()));
    }
    let base = left_min.min(right_min);
    narrowest!(left_max.max(right_max).abs_diff(base), compare_offsets(left, comparison, right, base, words));
    Ok(true)
}

fn compare_offsets<T: Lane>(left: &Numbers, comparison: Comparison, right: &Numbers, base: i64, words: &mut [u64]) {
    use Comparison::{Eq, Gt, GtEq, LtEq, NotEq};
    let (left, right) = if matches!(comparison, Gt | LtEq) { (right, left) } else { (left, right) };
    let is_equality = matches!(comparison, Eq | NotEq);
    let negation = u8::from(matches!(comparison, NotEq | GtEq | LtEq));
    let mut lefts = [T::default(); STEP_ROWS];
    let mut rights = [T::default(); STEP_ROWS];
    narrow_steps(left.rows(), SPARSE_FOR_COMPARING, words, &mut |step, flags| {
        left.tree.fill(step, base.wrapping_neg() as u64, &mut lefts[..step.len()]);
        right.tree.fill(step, base.wrapping_neg() as u64, &mut rights[..step.len()]);
        let pairs = flags.iter_mut().zip(lefts.iter().zip(&rights));
        vectorized(
            #[inline(always)]
            move || {
                for (flag, (left, right)) in pairs {
                    *flag = u8::from(if is_equality { left == right } else { left < right }) ^ negation;
                }
            },
        );
    });
}

/// Applies the predicate `flag` to the row bitmask `words`. `flag` writes one byte per row, and a 0 clears that row's bit.
///
/// Normally, `flag` is called on each block of rows that has any bit set. If fewer than `1 / sparse` of all bits are set,
/// `flag` is called only on the rows of those bits.
fn narrow_steps(rows: usize, sparse: usize, words: &mut [u64], flag: &mut dyn FnMut(RowBlock<'_>, &mut [u8])) {
    let mut flags = [0; STEP_ROWS];
    let mut test = |step: RowBlock<'_>, words: &mut [u64]| {
        flag(step, &mut flags[..step.len()]);
        bits::keep_flagged(words, &flags);
    };
    if bits::count(words) * sparse < rows {
        let candidates = bits::positions(words, 0);
        let mut found = bits::ones(candidates.len());
        for (candidates, found) in candidates.chunks(STEP_ROWS).zip(found.chunks_mut(STEP_ROWS / 64)) {
            test(RowBlock::Ascending(candidates), found);
        }
        return bits::keep_found(words, 0, &candidates, &found);
    }
    for (start, words) in (0..rows).step_by(STEP_ROWS).zip(words.chunks_mut(STEP_ROWS / 64)) {
        if !bits::is_zero(words) {
            test(RowBlock::Range { start, len: STEP_ROWS.min(rows - start) }, words);
        }
    }
}
