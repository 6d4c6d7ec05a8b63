//! Where the partitions, the peers and the frames of sorted rows begin and end.

use std::ops::Range;

use arrow::array::{Array as _, AsArray as _};
use arrow::compute::SortColumn;
use arrow::datatypes::{DataType, Decimal128Type, TimeUnit};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{WindowFrame, WindowFrameBound, WindowFrameUnits};
use flightcache_grouping::arrays::{fill_nulls, words};
use flightcache_grouping::keys::Runs;

/// An offset that exceeds the size of any partition, and to which a row index can be added without an overflow.
const MAX_OFFSET: i64 = 1 << 40;
const DAY_NS: i64 = 86_400_000_000_000;

/// One end of a frame.
#[derive(Clone, Copy, Debug)]
enum Bound {
    Partition,
    Peers,
    /// An offset from the current row, in rows. Negative offsets refer to preceding rows.
    Rows(i64),
    /// An offset from the current row's sort key, in the units in which the key is stored.
    Range(i64),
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
    /// Converts `frame`, or returns `None` if a bound is a `GROUPS` offset, or a `RANGE` offset without a fixed size.
    /// `key` is the type of the sort key, if there is only one.
    pub(super) fn of(frame: &WindowFrame, key: Option<&DataType>) -> Option<Self> {
        let exact = |distance: &ScalarValue| in_units(distance, key?).filter(|&distance| distance >= 0);
        let bound = |bound: &WindowFrameBound| match (bound, frame.units) {
            _ if bound.is_unbounded() => Some(Bound::Partition),
            (WindowFrameBound::CurrentRow, WindowFrameUnits::Rows) => Some(Bound::Rows(0)),
            (WindowFrameBound::CurrentRow, _) => Some(Bound::Peers),
            (WindowFrameBound::Preceding(rows), WindowFrameUnits::Rows) => Some(Bound::Rows(-offset(rows)?)),
            (WindowFrameBound::Following(rows), WindowFrameUnits::Rows) => Some(Bound::Rows(offset(rows)?)),
            (WindowFrameBound::Preceding(distance), WindowFrameUnits::Range) => Some(Bound::Range(-exact(distance)?)),
            (WindowFrameBound::Following(distance), WindowFrameUnits::Range) => Some(Bound::Range(exact(distance)?)),
            _ => None,
        };
        Some(Self([bound(&frame.start_bound)?, bound(&frame.end_bound)?]))
    }

    /// Returns the frame of each row. `peers` and `key`, which returns the first sort key, are called only if a bound needs them.
    pub(super) fn rows(
        self,
        partitions: &Runs,
        peers: &dyn Fn() -> Result<Runs>,
        key: &dyn Fn() -> Result<SortColumn>,
    ) -> Result<Frames> {
        let positions = |bound: Bound, is_end: bool| -> Result<Vec<u32>> {
            let edge = |_, run: &Range<u32>| if is_end { run.end } else { run.start };
            Ok(match bound {
                Bound::Partition => partitions.map_rows(edge),
                Bound::Peers => peers()?.map_rows(edge),
                Bound::Rows(offset) => partitions.map_rows(|row, partition| {
                    (i64::from(row) + offset + i64::from(is_end)).max(partition.start.into()).min(partition.end.into()) as u32
                }),
                Bound::Range(offset) => range_bounds(partitions, &key()?, offset, is_end)?,
            })
        };
        Ok(Frames { starts: positions(self.0[0], false)?, ends: positions(self.0[1], true)? })
    }
}

/// Converts a `RANGE` offset to the units in which a key is stored. Months have no fixed size, nor do days in a time zone.
fn in_units(distance: &ScalarValue, key: &DataType) -> Option<i64> {
    match (distance, key) {
        (ScalarValue::Decimal128(distance, _, scale), DataType::Decimal128(_, of_key)) if scale == of_key => {
            (*distance)?.try_into().ok()
        }
        (ScalarValue::IntervalMonthDayNano(Some(interval)), _) if interval.months == 0 => {
            let unit_ns = match key {
                DataType::Timestamp(_, Some(zone)) if interval.days != 0 && !matches!(&**zone, "UTC" | "+00:00") => return None,
                DataType::Date32 => DAY_NS,
                DataType::Timestamp(TimeUnit::Second, _) => 1_000_000_000,
                DataType::Timestamp(TimeUnit::Millisecond, _) => 1_000_000,
                DataType::Timestamp(TimeUnit::Microsecond, _) => 1_000,
                DataType::Timestamp(TimeUnit::Nanosecond, _) => 1,
                _ => return None,
            };
            let total_ns = DAY_NS.checked_mul(interval.days.into())?.checked_add(interval.nanoseconds)?;
            (total_ns % unit_ns == 0).then_some(total_ns / unit_ns)
        }
        _ => offset(distance).filter(|&distance| key.is_integer() && distance < MAX_OFFSET),
    }
}

/// Computes one bound of each row's `RANGE` frame. A start is the partition's first row whose key is at least `offset` past the
/// current key in sort order. An end (`is_end`) is the first row that is more than `offset` past it. The frame of a NULL key
/// covers the rows with NULL keys.
fn range_bounds(partitions: &Runs, key: &SortColumn, offset: i64, is_end: bool) -> Result<Vec<u32>> {
    let options = key.options.unwrap_or_default();
    let in_order = |key: i128| if options.descending { !key } else { key };
    let mut keys: Vec<i128> = match key.values.as_primitive_opt::<Decimal128Type>() {
        Some(decimals) => decimals.values().iter().copied().map(in_order).collect(),
        None => words(&key.values)?.into_iter().map(|word| in_order(word.into())).collect(),
    };
    // Represent NULL by an extreme `i128`, which is far outside the range of any 38-digit decimal.
    let of_null = if options.nulls_first { i128::MIN } else { i128::MAX - 1 };
    fill_nulls(&mut keys, key.values.nulls(), of_null);
    let mut bound = 0;
    Ok(partitions.map_rows(|row, partition| {
        let key = keys[row as usize];
        let target = key.saturating_add(i128::from(if key == of_null { 0 } else { offset }) + i128::from(is_end));
        bound = partition.start.max(bound);
        while bound < partition.end && keys[bound as usize] < target {
            bound += 1;
        }
        bound
    }))
}

/// Converts an integer scalar to an `i64`, clamped to ±[`MAX_OFFSET`].
pub(super) fn offset(value: &ScalarValue) -> Option<i64> {
    let ScalarValue::Int64(offset) = value.cast_to(&DataType::Int64).ok()? else { return None };
    Some(offset.filter(|_| value.data_type().is_integer())?.clamp(-MAX_OFFSET, MAX_OFFSET))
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
