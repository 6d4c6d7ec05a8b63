//! The loops that bring the rows of a step to their groups.
//!
//! With few groups, rows are first reduced to partial results of 64 bits. Each group has several, which rows take in turns, so that an addition
//! need not wait for the one before it. With many groups, each row updates its group's state.

use arrow::buffer::BooleanBuffer;
use flightcache_piece::vectorized;

use crate::expression::NodeId;
use crate::groups::GroupIds;

/// Partial results of each group, if there are few groups.
const LANES: usize = 4;
/// Groups are few if a step has at least so many rows for each.
const MIN_ROWS_A_GROUP: usize = 32;
/// Partial results if all rows are in one group: two vectors' worth.
const VECTOR_LANES: usize = 8;

/// The filter of a mask, and the argument whose NULLs it leaves out. Masks with equal origins are equal.
type Origin = (Option<NodeId>, Option<NodeId>);

/// The rows that count for an aggregate.
pub(super) struct Mask {
    /// `None` for all rows.
    pub(super) rows: Option<BooleanBuffer>,
    pub(super) origin: Origin,
}

pub(crate) struct Targets {
    ids: Ids,
    /// All groups, with those that have no row in this step.
    pub(super) groups: usize,
    rows: usize,
    /// The rows of each lane, by the origin of the mask.
    counts: Vec<(Origin, Vec<u32>)>,
    indices: Option<Vec<usize>>,
}

enum Ids {
    One(usize),
    /// `group * LANES + row % LANES`.
    Lanes(Vec<u32>),
    Each(Vec<u32>),
}

impl Targets {
    pub(crate) fn new(ids: GroupIds, groups: usize, rows: usize) -> Self {
        let ids = match ids {
            GroupIds::One(id) => Ids::One(id as usize),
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

    /// Whether each partial result of [`Targets::reduce`] is that of exactly one row.
    pub(super) fn has_many_groups(&self) -> bool {
        matches!(self.ids, Ids::Each(_))
    }

    /// The group of each row, as `DataFusion`'s accumulators take them.
    pub(super) fn indices(&mut self) -> &[usize] {
        self.indices.get_or_insert_with(|| match &self.ids {
            Ids::One(id) => vec![*id; self.rows],
            Ids::Lanes(lanes) => lanes.iter().map(|&lane| lane as usize / LANES).collect(),
            Ids::Each(ids) => ids.iter().map(|&id| id as usize).collect(),
        })
    }

    /// Reduces values with `add`, and gives the partial results to `fold` with their groups. A partial result may be of no rows.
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

    /// Gives numbers of rows to `fold` with their groups.
    #[inline(always)]
    pub(super) fn count(&mut self, mask: &Mask, mut fold: impl FnMut(usize, u32)) {
        match &self.ids {
            Ids::One(id) => fold(*id, mask.rows.as_ref().map_or(self.rows, BooleanBuffer::count_set_bits) as u32),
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

/// The rows of a mask in each of `len` lanes. They are counted once for each origin.
fn lane_counts<'a>(known: &'a mut Vec<(Origin, Vec<u32>)>, lanes: &[u32], len: usize, mask: &Mask) -> &'a [u32] {
    if let Some(at) = known.iter().position(|(origin, _)| *origin == mask.origin) {
        return &known[at].1;
    }
    // If a mask has most rows, the others are taken from all rows.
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
