//! The loops that accumulate the rows of a step into their groups.
//!
//! With few groups, rows are first reduced to 64-bit partial results. Each group has several partial results (lanes), which
//! consecutive rows use in rotation, so that an addition need not wait for the previous addition. With many groups, each row
//! updates its group's state directly.

use std::ops::Range;

use arrow::buffer::BooleanBuffer;
use arrow::util::bit_iterator::BitIndexIterator;
use flightcache_piece::vectorized;

use crate::expression::NodeId;
use crate::groups::GroupIds;

/// Number of partial results per group when there are few groups.
const LANES: usize = 4;
/// Minimum mean number of rows per group in a batch at which each group is accumulated in several independent partial results
/// (lanes).
const MIN_ROWS_A_GROUP: usize = 32;
/// Number of partial results when all rows are in one group. They fill two SIMD registers.
const VECTOR_LANES: usize = 8;

/// Cache key of a row mask: the expression node of the aggregate's filter, and the node of the argument whose NULLs are excluded.
/// Masks with equal keys are equal.
type Origin = (Option<NodeId>, Option<NodeId>);

/// The rows of a batch that contribute to an aggregate.
pub(super) struct Mask {
    /// Bitmap of the contributing rows, or `None` if all rows contribute.
    pub(super) rows: Option<BooleanBuffer>,
    pub(super) origin: Origin,
}

pub(crate) struct Targets {
    ids: Ids,
    /// Total number of groups, including the groups that have no row in this batch.
    pub(super) groups: usize,
    rows: usize,
    /// For each row mask seen so far, the cached number of selected rows in each lane (one of a group's partial results).
    counts: Vec<(Origin, Vec<u32>)>,
    indices: Option<Vec<usize>>,
}

enum Ids {
    One(usize),
    Runs(Vec<(u32, Range<usize>)>),
    /// For each row, the index of the partial result that it is added to: `group * LANES + row % LANES`.
    Lanes(Vec<u32>),
    Each(Vec<u32>),
}

impl Targets {
    pub(crate) fn new(ids: GroupIds, groups: usize, rows: usize) -> Self {
        let ids = match ids {
            GroupIds::One(id) => Ids::One(id as usize),
            GroupIds::Runs(runs) => Ids::Runs(runs),
            GroupIds::Each(ids) if groups > rows / MIN_ROWS_A_GROUP => Ids::Each(ids),
            GroupIds::Each(mut ids) => {
                vectorized(
                    #[inline(always)]
                    || {
                        for (id, row) in ids.iter_mut().zip(0..rows as u32) {
                            *id = id.wrapping_mul(LANES as u32) | (row % LANES as u32);
                        }
                    },
                );
                Ids::Lanes(ids)
            }
        };
        Self { ids, groups, rows, counts: Vec::new(), indices: None }
    }

    /// Returns whether there are too many groups to keep partial results for each. [`Targets::reduce`] then passes on every row
    /// individually.
    pub(super) fn has_many_groups(&self) -> bool {
        matches!(self.ids, Ids::Each(_))
    }

    /// Returns the group index of each row, in the form that `DataFusion`'s accumulators take.
    pub(super) fn indices(&mut self) -> &[usize] {
        self.indices.get_or_insert_with(|| match &self.ids {
            Ids::One(id) => vec![*id; self.rows],
            Ids::Runs(runs) => runs.iter().fold(Vec::with_capacity(self.rows), |mut ids, (id, run)| {
                ids.resize(run.end, *id as usize);
                ids
            }),
            Ids::Lanes(lanes) => lanes.iter().map(|&lane| lane as usize / LANES).collect(),
            Ids::Each(ids) => ids.iter().map(|&id| id as usize).collect(),
        })
    }

    /// Reduces the masked values with `add`, and calls `fold` with each group and partial result. A partial result may cover no
    /// rows, in which case it equals `identity`.
    #[inline(always)]
    pub(super) fn reduce<T: Copy, A: Copy>(
        &self,
        values: &[T],
        mask: &Mask,
        identity: A,
        add: impl Fn(A, T) -> A,
        mut fold: impl FnMut(usize, A),
    ) {
        match (&self.ids, &mask.rows) {
            (Ids::One(id), None) => {
                let (blocks, rest) = values.as_chunks::<VECTOR_LANES>();
                let partials = vectorized(
                    #[inline(always)]
                    || {
                        let mut partials = [identity; VECTOR_LANES];
                        for block in blocks {
                            for (partial, value) in partials.iter_mut().zip(block) {
                                *partial = add(*partial, *value);
                            }
                        }
                        partials
                    },
                );
                for partial in partials {
                    fold(*id, partial);
                }
                fold(*id, rest.iter().fold(identity, |partial, value| add(partial, *value)));
            }
            (Ids::One(id), Some(rows)) => fold(*id, rows.set_indices().fold(identity, |partial, row| add(partial, values[row]))),
            (Ids::Runs(runs), rows) => {
                for (id, run) in runs {
                    let partial = match rows {
                        Some(rows) => BitIndexIterator::new(rows.values(), rows.offset() + run.start, run.len())
                            .map(|row| values[run.start + row])
                            .fold(identity, &add),
                        None => values[run.clone()].iter().copied().fold(identity, &add),
                    };
                    fold(*id as usize, partial);
                }
            }
            (Ids::Lanes(lanes), rows) => {
                let mut partials = vec![identity; self.groups * LANES];
                for_each(lanes, values, rows.as_ref(), |lane, value| partials[lane] = add(partials[lane], value));
                for (lane, partial) in partials.into_iter().enumerate() {
                    fold(lane / LANES, partial);
                }
            }
            (Ids::Each(ids), rows) => for_each(ids, values, rows.as_ref(), |id, value| fold(id, add(identity, value))),
        }
    }

    /// Counts the masked rows, and calls `fold` with each group and partial count.
    #[inline(always)]
    pub(super) fn count(&mut self, mask: &Mask, mut fold: impl FnMut(usize, u32)) {
        match &self.ids {
            Ids::One(id) => fold(*id, mask.rows.as_ref().map_or(self.rows, BooleanBuffer::count_set_bits) as u32),
            Ids::Runs(runs) => {
                for (id, run) in runs {
                    let masked = |rows: &BooleanBuffer| rows.inner().count_set_bits_offset(rows.offset() + run.start, run.len());
                    fold(*id as usize, mask.rows.as_ref().map_or(run.len(), masked) as u32);
                }
            }
            Ids::Lanes(lanes) => {
                let counts = lane_counts(&mut self.counts, lanes, self.groups * LANES, mask);
                for (lane, count) in counts.iter().enumerate() {
                    fold(lane / LANES, *count);
                }
            }
            Ids::Each(ids) => for_each(ids, ids, mask.rows.as_ref(), |id, _| fold(id, 1)),
        }
    }
}

/// Counts the rows that `mask` selects in each of `len` lanes (partial results), where `lanes` gives each row's lane. The counts
/// are cached per mask in `known`.
fn lane_counts<'a>(known: &'a mut Vec<(Origin, Vec<u32>)>, lanes: &[u32], len: usize, mask: &Mask) -> &'a [u32] {
    if let Some(at) = known.iter().position(|(origin, _)| *origin == mask.origin) {
        return &known[at].1;
    }
    // If the mask selects most rows, it is cheaper to subtract the unselected rows from the counts of all rows.
    let (mut counts, rows, change) = match &mask.rows {
        Some(rows) if rows.count_set_bits() > rows.len() / 4 * 3 => {
            (lane_counts(known, lanes, len, &Mask { rows: None, origin: (None, None) }).to_vec(), Some(!rows), -1)
        }
        rows => (vec![0_u32; len], rows.clone(), 1),
    };
    let slots = &mut counts[..];
    for_each(lanes, lanes, rows.as_ref(), |lane, _| slots[lane] = slots[lane].wrapping_add_signed(change));
    known.push((mask.origin, counts));
    &known[known.len() - 1].1
}

#[inline(always)]
fn for_each<T: Copy>(ids: &[u32], values: &[T], rows: Option<&BooleanBuffer>, mut visit: impl FnMut(usize, T)) {
    if let Some(rows) = rows {
        for row in rows.set_indices() {
            visit(ids[row] as usize, values[row]);
        }
    } else {
        for (id, value) in ids.iter().zip(values) {
            visit(*id as usize, *value);
        }
    }
}
