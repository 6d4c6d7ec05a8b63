//! Where the partitions, the peers and the frames of sorted rows begin and end.

use std::ops::Range;

use arrow::array::ArrayRef;
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp::distinct;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{WindowFrame, WindowFrameBound, WindowFrameUnits};

/// Runs of rows with equal keys, stored as the index of each run's first row, followed by the total number of rows.
pub(super) struct Runs(Vec<u32>);

/// Returns, for each row except the first, whether any key differs from that of the previous row.
pub(super) fn changes(keys: &[ArrayRef], rows: usize) -> Result<BooleanBuffer> {
    keys.iter().try_fold(BooleanBuffer::new_unset(rows - 1), |changes, key| {
        Ok(&changes | distinct(&key.slice(0, rows - 1), &key.slice(1, rows - 1))?.values())
    })
}

impl Runs {
    pub(super) fn new(changes: &BooleanBuffer) -> Self {
        let starts = changes.set_indices_u32().map(|before| before + 1);
        Self(std::iter::once(0).chain(starts).chain([changes.len() as u32 + 1]).collect())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range<u32>> {
        self.0.windows(2).map(|bounds| bounds[0]..bounds[1])
    }

    /// Returns a value for each row, by calling `value` with the row's index and the range of its run.
    #[inline]
    pub(super) fn map_rows<T>(&self, mut value: impl FnMut(u32, &Range<u32>) -> T) -> Vec<T> {
        let mut values = Vec::with_capacity(self.0[self.0.len() - 1] as usize);
        for run in self.iter() {
            values.extend(run.clone().map(|row| value(row, &run)));
        }
        values
    }
}

/// One end of a frame.
#[derive(Clone, Copy, Debug)]
enum Bound {
    Partition,
    Peers,
    /// An offset from the current row, in rows. Negative offsets refer to preceding rows.
    Rows(i64),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Frame([Bound; 2]);

/// The range of rows in each row's frame. Starts and ends are both non-decreasing. A frame whose end is not after its start is
/// empty.
pub(super) struct Frames {
    starts: Vec<u32>,
    ends: Vec<u32>,
}

impl Frame {
    /// Converts `frame`, or returns `None` if a bound is a `RANGE` or `GROUPS` offset, which is not supported.
    pub(super) fn of(frame: &WindowFrame) -> Option<Self> {
        let bound = |bound: &WindowFrameBound| match (bound, frame.units) {
            _ if bound.is_unbounded() => Some(Bound::Partition),
            (WindowFrameBound::CurrentRow, WindowFrameUnits::Rows) => Some(Bound::Rows(0)),
            (WindowFrameBound::CurrentRow, _) => Some(Bound::Peers),
            (WindowFrameBound::Preceding(rows), WindowFrameUnits::Rows) => Some(Bound::Rows(-offset(rows)?)),
            (WindowFrameBound::Following(rows), WindowFrameUnits::Rows) => Some(Bound::Rows(offset(rows)?)),
            _ => None,
        };
        Some(Self([bound(&frame.start_bound)?, bound(&frame.end_bound)?]))
    }

    pub(super) fn rows(self, partitions: &Runs, peers: &dyn Fn() -> Result<Runs>) -> Result<Frames> {
        let positions = |bound: Bound, is_end: bool| -> Result<Vec<u32>> {
            let edge = |_, run: &Range<u32>| if is_end { run.end } else { run.start };
            Ok(match bound {
                Bound::Partition => partitions.map_rows(edge),
                Bound::Peers => peers()?.map_rows(edge),
                Bound::Rows(offset) => partitions.map_rows(|row, partition| {
                    (i64::from(row) + offset + i64::from(is_end)).max(partition.start.into()).min(partition.end.into()) as u32
                }),
            })
        };
        Ok(Frames { starts: positions(self.0[0], false)?, ends: positions(self.0[1], true)? })
    }
}

/// Converts an integer scalar to an `i64`, clamped to ±2^40. No partition is that large, and adding a row index cannot overflow.
pub(super) fn offset(value: &ScalarValue) -> Option<i64> {
    let ScalarValue::Int64(offset) = value.cast_to(&arrow::datatypes::DataType::Int64).ok()? else { return None };
    Some(offset.filter(|_| value.data_type().is_integer())?.clamp(-1 << 40, 1 << 40))
}

impl Frames {
    pub(super) fn iter(&self) -> impl Iterator<Item = Range<usize>> {
        self.starts.iter().zip(&self.ends).map(|(&start, &end)| start as usize..end.max(start) as usize)
    }

    /// Combines the values of each row's frame, in amortized constant time per row.
    ///
    /// This is the two-stacks algorithm (Tangwongsan, Hirzel and Schneider, 2017). It never subtracts, so it also works for
    /// `max`, and an infinity does not affect the frames that no longer contain it.
    ///
    /// The rows that have entered a frame so far are split at `middle`. The rows from `middle` on share one running total. Each
    /// earlier row stores the total from that row up to `middle`. These totals are recomputed when a frame starts after `middle`.
    pub(super) fn fold<T: Copy>(&self, empty: T, value: impl Fn(usize) -> T, combine: impl Fn(T, T) -> T) -> Vec<T> {
        let mut earlier: Vec<T> = Vec::new();
        let mut later = empty;
        let mut middle = 0;
        let mut entered = 0;
        let total = |frame: Range<usize>| {
            if frame.is_empty() {
                return empty;
            }
            if frame.start >= entered {
                (later, middle, entered) = (empty, frame.start, frame.start);
            }
            later = (entered..frame.end).fold(later, |total, row| combine(total, value(row)));
            entered = frame.end;
            if frame.start > middle {
                let mut total = empty;
                earlier.clear();
                earlier.extend(frame.clone().rev().map(|row| {
                    total = combine(value(row), total);
                    total
                }));
                (later, middle) = (empty, entered);
            }
            if frame.start < middle { combine(earlier[middle - 1 - frame.start], later) } else { later }
        };
        self.iter().map(total).collect()
    }
}
