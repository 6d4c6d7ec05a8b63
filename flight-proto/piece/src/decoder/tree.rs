//! Nested encodings of numbers, represented as a tree.
//!
//! A tree has a 64-bit value for each row, NULL or not: an integer in two's complement, or the bits of a float. Values are
//! decoded directly into the integer type that the caller wants, with a constant added, so a frame of reference needs no separate
//! pass.

use super::packed::{Packed, Plain};
use super::patches::Patches;
use super::runs::Runs;
use crate::instructions::vectorized;
use crate::lane::Lane;
use crate::rows::{RowBlock, Rows, STEP_ROWS};

pub(crate) struct Tree(pub(super) Node);

pub(super) enum Node {
    Constant(u64),
    Plain(Plain),
    Packed(Packed),
    /// Frame-of-reference encoding, in which each value is `base` plus an offset.
    Shifted {
        base: u64,
        offsets: Box<Tree>,
    },
    ZigZag(Box<Tree>),
    Patched {
        most: Box<Tree>,
        patches: Box<Patches>,
    },
    Runs(Box<Runs>),
    /// Each value is `high * factor + low`. This encodes timestamps that are split into days, seconds and subseconds.
    Scaled {
        high: Box<Tree>,
        factor: u64,
        low: Box<Tree>,
    },
    /// ALP encoding, in which each float is an integer multiplied by the first factor and then by the second.
    Doubles {
        integers: Box<Tree>,
        factors: [f64; 2],
    },
    Singles {
        integers: Box<Tree>,
        factors: [f32; 2],
    },
}

impl std::fmt::Display for Tree {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.0 {
            Node::Constant(_) => write!(f, "constant"),
            Node::Plain(_) => write!(f, "plain"),
            Node::Packed(packed) => write!(f, "packed {}", packed.width),
            Node::Shifted { offsets, .. } => write!(f, "shifted({offsets})"),
            Node::ZigZag(folded) => write!(f, "zigzag({folded})"),
            Node::Patched { most, .. } => write!(f, "patched({most})"),
            Node::Runs(runs) => write!(f, "runs({})", runs.values),
            Node::Scaled { high, low, .. } => write!(f, "scaled({high}, {low})"),
            Node::Doubles { integers, .. } | Node::Singles { integers, .. } => write!(f, "alp({integers})"),
        }
    }
}

impl Tree {
    pub(crate) fn as_runs(&self) -> Option<&Runs> {
        if let Node::Runs(runs) = &self.0 { Some(runs) } else { None }
    }

    /// Returns the values of `rows`, with `add` added to each.
    pub(crate) fn select<T: Lane>(&self, rows: &Rows, add: u64) -> Vec<T> {
        let mut values = Vec::with_capacity(rows.len());
        self.append(rows, add, &mut values);
        values
    }

    /// Appends the values of `rows` to `out`, with `add` added to each.
    pub(crate) fn append<T: Lane>(&self, rows: &Rows, add: u64, out: &mut Vec<T>) {
        for step in rows.steps() {
            let at = out.len();
            out.resize(at + step.len(), T::default());
            self.fill(step, add, &mut out[at..]);
        }
    }

    /// Writes the values of the rows in `step` to `out`, with `add` added to each. `out` must have one element for each row.
    pub(crate) fn fill<T: Lane>(&self, step: RowBlock<'_>, add: u64, out: &mut [T]) {
        match step {
            RowBlock::Ascending(rows) if self.is_dense(rows) => self.fill_by_windows(rows, add, out),
            _ => self.evaluate(step, add, out),
        }
    }

    /// Returns the value of one row.
    pub(crate) fn get(&self, row: usize) -> u64 {
        match &self.0 {
            Node::Constant(value) => *value,
            Node::Plain(plain) => plain.get(row),
            Node::Packed(packed) => packed.get(row),
            Node::Shifted { base, offsets } => offsets.get(row).wrapping_add(*base),
            _ => {
                let mut value = [0];
                self.evaluate(RowBlock::Unordered(&[row as u32]), 0, &mut value);
                value[0]
            }
        }
    }

    /// Returns the index of the first value that is at least `value`, or `len` if there is none. The tree must have `len`
    /// ascending values.
    pub(super) fn lower_bound(&self, len: usize, value: usize) -> usize {
        let mut range = 0..len;
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            range = if self.get(middle) < value as u64 { middle + 1..range.end } else { range.start..middle };
        }
        range.start
    }

    /// Returns the approximate cost of decoding one row by random access. A cost of N means that it takes as long as decoding N
    /// consecutive rows.
    fn single_row_cost(&self) -> usize {
        match &self.0 {
            Node::Constant(_) | Node::Plain(_) => 0,
            Node::Packed(_) => 8,
            Node::Runs(_) => 16,
            Node::Patched { most, .. } => most.single_row_cost().max(8),
            Node::Scaled { high, low, .. } => high.single_row_cost().max(low.single_row_cost()),
            Node::Shifted { offsets: child, .. }
            | Node::ZigZag(child)
            | Node::Doubles { integers: child, .. }
            | Node::Singles { integers: child, .. } => child.single_row_cost(),
        }
    }

    /// Returns whether `rows` are so close together that it is faster to decode the rows between them too.
    fn is_dense(&self, rows: &[u32]) -> bool {
        matches!(rows, [first, .., last] if ((last - first) as usize) < rows.len() * self.single_row_cost())
    }

    /// Writes the values of the ascending `rows`, plus `add`, to `out`. Instead of decoding each row separately, it decodes a
    /// whole range of consecutive rows at a time, and picks the requested rows from that range.
    fn fill_by_windows<T: Lane>(&self, mut rows: &[u32], add: u64, mut out: &mut [T]) {
        let mut window = [T::default(); STEP_ROWS];
        while let Some(&first) = rows.first() {
            // Align the window to 128 rows, because bit-packed values are unpacked in segments, and every multiple of 128
            // starts a segment.
            let start = first as usize / 128 * 128;
            let (here, later) = rows.split_at(rows.partition_point(|&row| (row as usize) < start + STEP_ROWS));
            let len = here[here.len() - 1] as usize + 1 - start;
            self.evaluate(RowBlock::Range { start, len }, add, &mut window[..len]);
            let (picked, rest) = out.split_at_mut(here.len());
            for (value, &row) in picked.iter_mut().zip(here) {
                *value = window[(row as usize).wrapping_sub(start) % STEP_ROWS];
            }
            rows = later;
            out = rest;
        }
    }

    /// Decodes exactly the rows in `step` into `out`, with `add` added to each value.
    fn evaluate<T: Lane>(&self, step: RowBlock<'_>, add: u64, out: &mut [T]) {
        let added = T::truncate(add);
        match (&self.0, step) {
            (Node::Constant(value), _) => out.fill(T::truncate(*value).plus(added)),
            (Node::Plain(plain), RowBlock::Range { start, .. }) => plain.decode(start, added, out),
            (Node::Plain(plain), RowBlock::Ascending(rows) | RowBlock::Unordered(rows)) => plain.gather(rows, added, out),
            (Node::Packed(packed), RowBlock::Range { start, .. }) => packed.decode(start, added, out),
            (Node::Packed(packed), RowBlock::Ascending(rows) | RowBlock::Unordered(rows)) => packed.gather(rows, added, out),
            (Node::Runs(runs), RowBlock::Range { start, .. }) => runs.decode(start, add, out),
            (Node::Runs(runs), RowBlock::Ascending(rows)) => runs.merge(rows, add, out),
            (Node::Runs(runs), RowBlock::Unordered(rows)) => runs.gather(rows, add, out),
            (Node::Shifted { base, offsets }, _) => offsets.evaluate(step, add.wrapping_add(*base), out),
            (Node::Patched { most, patches }, _) => {
                most.evaluate(step, add, out);
                patches.apply(step, add, out);
            }
            (Node::ZigZag(folded), _) => {
                // The right shift needs high bits that a narrower integer type would drop, so the values are decoded as 64-bit
                // integers.
                let mut wide = vec![0_u64; out.len()];
                folded.evaluate(step, 0, &mut wide);
                combine(out, &wide, move |_, value| T::truncate(value >> 1 ^ (value & 1).wrapping_neg()).plus(added));
            }
            (Node::Scaled { high, factor, low }, _) => {
                if let Node::Constant(high) = high.0 {
                    return low.evaluate(step, add.wrapping_add(high.wrapping_mul(*factor)), out);
                }
                let factor = T::truncate(*factor);
                if let Node::Constant(low) = low.0 {
                    high.fill(step, 0, out);
                    return convert(out, move |high| high.times(factor).plus(T::truncate(low).plus(added)));
                }
                let mut highs = vec![T::default(); out.len()];
                high.fill(step, 0, &mut highs);
                low.fill(step, add, out);
                combine(out, &highs, move |low, high| high.times(factor).plus(low));
            }
            (&Node::Doubles { ref integers, factors: [up, down] }, _) => {
                integers.evaluate(step, 0, out);
                convert(out, move |value| T::truncate((value.widen_unsigned() as i64 as f64 * up * down).to_bits()));
            }
            (&Node::Singles { ref integers, factors: [up, down] }, _) => {
                integers.evaluate(step, 0, out);
                convert(out, move |value| T::truncate((value.widen_unsigned() as i32 as f32 * up * down).to_bits().into()));
            }
        }
    }
}

fn convert<T: Lane>(values: &mut [T], function: impl Fn(T) -> T) {
    vectorized(
        #[inline(always)]
        move || {
            for value in values {
                *value = function(*value);
            }
        },
    );
}

fn combine<T: Lane, U: Lane>(values: &mut [T], others: &[U], function: impl Fn(T, U) -> T) {
    vectorized(
        #[inline(always)]
        move || {
            for (value, &other) in values.iter_mut().zip(others) {
                *value = function(*value, other);
            }
        },
    );
}
