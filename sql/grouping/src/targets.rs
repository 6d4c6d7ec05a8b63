//! The loops that accumulate the rows of a batch into their groups.
//!
//! With few groups, rows are first reduced to 64-bit partial results. Each group has several partial results (lanes), which
//! consecutive rows use in rotation, so that an addition need not wait for the previous addition. With many groups, each row
//! updates its group's state directly.

use arrow::buffer::BooleanBuffer;
use arrow::util::bit_iterator::BitIndexIterator;
use flightcache_piece::vectorized;

use crate::keys::Runs;

/// Number of partial results per group when there are few groups.
const LANES: usize = 4;
/// Minimum mean number of rows per group in a batch at which each group is accumulated in several independent partial results
/// (lanes).
const MIN_ROWS_A_GROUP: usize = 32;
/// Number of partial results when all rows are in one group. They fill two SIMD registers.
const VECTOR_LANES: usize = 8;

/// The groups of a batch's rows.
pub enum GroupIds {
    /// All rows are in this group.
    One(u32),
    /// Runs of adjacent rows, and the group of each run.
    Runs(Runs, Vec<u32>),
    Each(Vec<u32>),
}

/// The groups of a batch's rows, prepared for accumulating. A *mask* selects the rows that contribute, and `None` selects all.
pub struct Targets {
    ids: GroupIds,
    /// Whether `ids` has each row's lane in place of its group: `group * LANES + row % LANES`.
    has_lanes: bool,
    /// Total number of groups, including the groups that have no row in this batch.
    pub groups: usize,
    rows: usize,
    counts: Vec<LaneCounts>,
    indices: Option<Vec<usize>>,
}

/// A mask, and the number of its rows in each lane.
type LaneCounts = (Option<BooleanBuffer>, Vec<u32>);

impl Targets {
    pub fn new(mut ids: GroupIds, groups: usize, rows: usize) -> Self {
        let has_lanes = groups <= rows / MIN_ROWS_A_GROUP;
        if has_lanes && let GroupIds::Each(ids) = &mut ids {
            vectorized(
                #[inline(always)]
                || {
                    for (id, row) in ids.iter_mut().zip(0..rows as u32) {
                        *id = id.wrapping_mul(LANES as u32) | (row % LANES as u32);
                    }
                },
            );
        }
        Self { ids, has_lanes, groups, rows, counts: Vec::new(), indices: None }
    }

    pub(crate) fn of_indices(ids: &[usize], groups: usize) -> Self {
        Self::new(GroupIds::Each(ids.iter().map(|&id| id as u32).collect()), groups, ids.len())
    }

    pub(crate) fn is_one_group(&self) -> bool {
        matches!(self.ids, GroupIds::One(_))
    }

    /// Returns the group of each row, if there are too many groups to keep partial results for each.
    pub(crate) fn of_many_groups(&self) -> Option<&[u32]> {
        let GroupIds::Each(ids) = &self.ids else { return None };
        (!self.has_lanes).then_some(ids)
    }

    /// Returns the group index of each row, in the form that `DataFusion`'s accumulators take.
    pub fn indices(&mut self) -> &[usize] {
        self.indices.get_or_insert_with(|| match &self.ids {
            GroupIds::One(id) => vec![*id as usize; self.rows],
            GroupIds::Runs(runs, ids) => runs.spread(ids.iter().map(|&id| id as usize)),
            GroupIds::Each(lanes) if self.has_lanes => lanes.iter().map(|&lane| lane as usize / LANES).collect(),
            GroupIds::Each(ids) => ids.iter().map(|&id| id as usize).collect(),
        })
    }

    /// Reduces the masked values with `add`, and calls `fold` with each group and partial result. A partial result may cover no
    /// rows, in which case it equals `identity`.
    #[inline(always)]
    pub(crate) fn reduce<T: Copy, A: Copy>(
        &self,
        values: &[T],
        mask: Option<&BooleanBuffer>,
        identity: A,
        add: impl Fn(A, T) -> A,
        mut fold: impl FnMut(usize, A),
    ) {
        match (&self.ids, mask) {
            (GroupIds::One(id), None) => {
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
                    fold(*id as usize, partial);
                }
                fold(*id as usize, rest.iter().fold(identity, |partial, value| add(partial, *value)));
            }
            (GroupIds::One(id), Some(rows)) => {
                fold(*id as usize, rows.set_indices().fold(identity, |partial, row| add(partial, values[row])));
            }
            (GroupIds::Runs(runs, ids), rows) => {
                for (run, id) in runs.iter().map(|run| run.start as usize..run.end as usize).zip(ids) {
                    let partial = match rows {
                        Some(rows) => BitIndexIterator::new(rows.values(), rows.offset() + run.start, run.len())
                            .map(|row| values[run.start + row])
                            .fold(identity, &add),
                        None => values[run].iter().copied().fold(identity, &add),
                    };
                    fold(*id as usize, partial);
                }
            }
            (GroupIds::Each(lanes), rows) if self.has_lanes => {
                let mut partials = vec![identity; self.groups * LANES];
                for_each(lanes, values, rows, |lane, value| partials[lane] = add(partials[lane], value));
                for (lane, partial) in partials.into_iter().enumerate() {
                    fold(lane / LANES, partial);
                }
            }
            (GroupIds::Each(ids), rows) => for_each(ids, values, rows, |id, value| fold(id, add(identity, value))),
        }
    }

    /// Counts the masked rows, and calls `fold` with each group and partial count.
    #[inline(always)]
    pub(crate) fn count(&mut self, mask: Option<&BooleanBuffer>, mut fold: impl FnMut(usize, u32)) {
        match &self.ids {
            GroupIds::One(id) => fold(*id as usize, mask.map_or(self.rows, BooleanBuffer::count_set_bits) as u32),
            GroupIds::Runs(runs, ids) => {
                for (run, id) in runs.iter().map(|run| run.start as usize..run.end as usize).zip(ids) {
                    let masked = |rows: &BooleanBuffer| rows.inner().count_set_bits_offset(rows.offset() + run.start, run.len());
                    fold(*id as usize, mask.map_or(run.len(), masked) as u32);
                }
            }
            GroupIds::Each(lanes) if self.has_lanes => {
                let counts = lane_counts(&mut self.counts, lanes, self.groups * LANES, mask);
                for (lane, count) in counts.iter().enumerate() {
                    fold(lane / LANES, *count);
                }
            }
            GroupIds::Each(ids) => for_each(ids, ids, mask, |id, _| fold(id, 1)),
        }
    }
}

/// Counts the rows that `mask` selects in each of `len` lanes (partial results), where `lanes` gives each row's lane. The counts
/// are cached per mask in `known`.
fn lane_counts<'a>(known: &'a mut Vec<LaneCounts>, lanes: &[u32], len: usize, mask: Option<&BooleanBuffer>) -> &'a [u32] {
    if let Some(at) = known.iter().position(|(rows, _)| rows.as_ref() == mask) {
        return &known[at].1;
    }
    // If the mask selects most rows, it is cheaper to subtract the unselected rows from the counts of all rows.
    let (mut counts, rows, change) = match mask {
        Some(rows) if rows.count_set_bits() > rows.len() / 4 * 3 => {
            (lane_counts(known, lanes, len, None).to_vec(), Some(!rows), -1)
        }
        rows => (vec![0_u32; len], rows.cloned(), 1),
    };
    let slots = &mut counts[..];
    for_each(lanes, lanes, rows.as_ref(), |lane, _| slots[lane] = slots[lane].wrapping_add_signed(change));
    known.push((mask.cloned(), counts));
    &known[known.len() - 1].1
}

#[inline(always)]
pub(crate) fn for_each<T: Copy>(ids: &[u32], values: &[T], rows: Option<&BooleanBuffer>, mut visit: impl FnMut(usize, T)) {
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
