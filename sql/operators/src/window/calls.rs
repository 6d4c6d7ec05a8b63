//! Evaluates window functions for all rows of complete partitions at once.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, Float64Array, RecordBatch, UInt64Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::concat;
use arrow::datatypes::Schema;
use datafusion::common::{Result, ScalarValue};
use datafusion::physical_expr::PhysicalSortExpr;
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_expr::window::{PlainAggregateWindowExpr, SlidingAggregateWindowExpr, StandardWindowExpr, WindowExpr};
use datafusion::physical_plan::windows::WindowUDFExpr;
use flightcache_grouping::arrays::{indices, take};
use flightcache_grouping::keys::{Runs, changes};

use super::aggregates::FrameAggregate;
use super::frames::{Frame, offset};
use crate::task::evaluate;
use crate::{Expr, NONE};

#[derive(Debug)]
pub(super) struct Call {
    function: Function,
    order: Vec<PhysicalSortExpr>,
    ignores_nulls: bool,
}

#[derive(Debug)]
enum Function {
    RowNumber,
    Rank,
    DenseRank,
    PercentRank,
    CumulativeDistribution,
    Tile(u64),
    /// `lead` or `lag`. `lag` is represented by negating the offset.
    Shift {
        value: Expr,
        offset: i64,
        default: ScalarValue,
    },
    /// The value at position `place` in the frame. Positions count from 1 at the frame's start, or from -1 at its end.
    Nth {
        value: Expr,
        place: i64,
        frame: Frame,
    },
    Aggregate {
        value: Expr,
        aggregate: FrameAggregate,
        frame: Frame,
    },
}

/// Returns the window function of `call`, or `None` if the call is an aggregate.
pub(crate) fn window_function(call: &dyn WindowExpr) -> Option<&WindowUDFExpr> {
    call.as_any().downcast_ref::<StandardWindowExpr>()?.get_standard_func_expr().as_any().downcast_ref()
}

impl Call {
    /// Converts `call`, or returns `None` if it is not supported. `DataFusion` then evaluates the call, and reports any invalid
    /// arguments.
    pub(super) fn of(call: &dyn WindowExpr, input: &Schema) -> Option<Self> {
        let order = call.order_by().to_vec();
        let key = if let [key] = &order[..] { key.expr.data_type(input).ok() } else { None };
        let frame = || Frame::of(call.get_window_frame(), key.as_ref());
        let nth = |value: &Expr, place| Some(Function::Nth { value: Arc::clone(value), place, frame: frame()? });
        let Some(function) = window_function(call) else {
            let any = call.as_any();
            let function = (any.downcast_ref().map(PlainAggregateWindowExpr::get_aggregate_expr))
                .or_else(|| any.downcast_ref().map(SlidingAggregateWindowExpr::get_aggregate_expr))?;
            let [value] = <[Expr; 1]>::try_from(function.expressions()).ok()?;
            let ignores_nulls = function.ignore_nulls();
            // An `ASOF JOIN` is planned with the aggregate `last_value`.
            let function = if function.fun().name() == "last_value" && function.order_bys().is_empty() {
                nth(&value, -1)?
            } else {
                Function::Aggregate {
                    aggregate: FrameAggregate::of(function, &value.data_type(input).ok()?)?,
                    value,
                    frame: frame()?,
                }
            };
            return Some(Self { function, order, ignores_nulls });
        };
        let constant = |argument: &Expr| argument.downcast_ref::<Literal>().map(|literal| literal.value().clone());
        let positive = |argument: &Expr| offset(&constant(argument)?).filter(|&number| number > 0);
        // `DataFusion` exposes `IGNORE NULLS` only in its `Debug` output. Take the last match, because user-supplied strings come
        // earlier and could contain the same text.
        let ignores_nulls = format!("{function:?}").rsplit_once("ignore_nulls: ")?.1.starts_with("true");
        let function = match (function.fun().name(), function.args()) {
            ("row_number", []) => Function::RowNumber,
            ("rank", []) => Function::Rank,
            ("dense_rank", []) => Function::DenseRank,
            ("percent_rank", []) => Function::PercentRank,
            ("cume_dist", []) => Function::CumulativeDistribution,
            ("ntile", [tiles]) => Function::Tile(positive(tiles)? as u64),
            (name @ ("lag" | "lead"), [value, rest @ ..]) => {
                let data_type = value.data_type(input).ok().filter(|data_type| !data_type.is_null())?;
                let rows = rest.first().map_or(Some(1), |rows| offset(&constant(rows)?))?;
                let default = rest.get(1).map_or(Some(ScalarValue::Null), constant)?.cast_to(&data_type).ok()?;
                Function::Shift { value: Arc::clone(value), offset: if name == "lag" { -rows } else { rows }, default }
            }
            ("first_value", [value]) => nth(value, 1)?,
            ("last_value", [value]) => nth(value, -1)?,
            ("nth_value", [value, place]) => nth(value, positive(place)?)?,
            _ => return None,
        };
        Some(Self { function, order, ignores_nulls })
    }

    pub(super) fn order(&self) -> impl Iterator<Item = &Expr> {
        self.order.iter().map(|key| &key.expr)
    }

    /// Evaluates the function for every row of `batch`. `partition_changes` must be the [`changes`] that `partitions` was built
    /// from.
    pub(super) fn evaluate(&self, batch: &RecordBatch, partitions: &Runs, partition_changes: &BooleanBuffer) -> Result<Results> {
        let peers = || Ok(Runs::new(&(partition_changes | &changes(&evaluate(self.order(), batch)?, batch.num_rows())?)));
        let key = || self.order[0].evaluate_to_sort_column(batch);
        let values = |value: &Expr| evaluate([value], batch).map(|mut values| values.remove(0));
        let integers = |values: Vec<u64>| Ok(Results::Computed(Arc::new(UInt64Array::from(values))));
        let floats = |values: Vec<f64>| Ok(Results::Computed(Arc::new(Float64Array::from(values))));
        match &self.function {
            Function::RowNumber => integers(partitions.map_rows(|row, partition| u64::from(row - partition.start) + 1)),
            Function::Rank => {
                integers(by_peers(partitions, &peers()?, |peers, partition, _| u64::from(peers.start - partition.start) + 1))
            }
            Function::DenseRank => integers(by_peers(partitions, &peers()?, |_, _, number| number)),
            Function::PercentRank => floats(by_peers(partitions, &peers()?, |peers, partition, _| {
                f64::from(peers.start - partition.start) / (partition.len() - 1).max(1) as f64
            })),
            Function::CumulativeDistribution => floats(by_peers(partitions, &peers()?, |peers, partition, _| {
                f64::from(peers.end - partition.start) / partition.len() as f64
            })),
            Function::Tile(tiles) => {
                let mut numbers = Vec::with_capacity(batch.num_rows());
                for rows in partitions.iter().map(|partition| partition.len() as u64) {
                    // If the rows do not divide evenly, the first `ntile` buckets get one extra row each.
                    for tile in 1..=rows.min(*tiles) {
                        numbers.extend(std::iter::repeat_n(tile, (rows / tiles + u64::from(tile <= rows % tiles)) as usize));
                    }
                }
                integers(numbers)
            }
            Function::Shift { value, offset, default } => {
                let mut values = values(value)?;
                let counted = CountedRows::new(&values, self.ignores_nulls && *offset != 0);
                let mut outside = NONE;
                if !default.is_null() {
                    outside = values.len() as u32;
                    values = concat(&[&values, &default.to_array()?])?;
                }
                let shifted = |row: u32, partition: &Range<u32>| {
                    let found = counted.nth(row as usize + usize::from(*offset > 0), *offset);
                    found.filter(|row| partition.contains(row)).unwrap_or(outside)
                };
                Ok(Results::Picked(values, partitions.map_rows(shifted)))
            }
            Function::Nth { value, place, frame } => {
                let values = values(value)?;
                let counted = CountedRows::new(&values, self.ignores_nulls);
                let row = |frame: Range<usize>| {
                    let found = counted.nth(if *place > 0 { frame.start } else { frame.end }, *place);
                    found.filter(|&row| frame.contains(&(row as usize))).unwrap_or(NONE)
                };
                Ok(Results::Picked(values, frame.rows(partitions, &peers, &key)?.iter().map(row).collect()))
            }
            Function::Aggregate { value, aggregate, frame } => {
                aggregate.evaluate(&values(value)?, &frame.rows(partitions, &peers, &key)?)
            }
        }
    }
}

/// The rows that count towards a window function's offset: all rows, or only the non-NULL rows with `IGNORE NULLS`.
enum CountedRows {
    All,
    /// The indices of the non-NULL rows, and for each position (including the end) the number of non-NULL rows before it.
    Valid {
        rows: Vec<u32>,
        before: Vec<u32>,
    },
}

impl CountedRows {
    fn new(values: &ArrayRef, ignores_nulls: bool) -> Self {
        let Some(nulls) = values.logical_nulls().filter(|_| ignores_nulls) else { return Self::All };
        let mut count = 0;
        let mut before = vec![0];
        before.extend(nulls.iter().map(|is_valid| {
            count += u32::from(is_valid);
            count
        }));
        Self::Valid { rows: nulls.inner().set_indices_u32().collect(), before }
    }

    /// Returns the index of the row at offset `place` from `start`, skipping ignored NULLs. Both 0 and 1 mean the first row at or
    /// after `start`, and -1 means the last row before it.
    #[inline]
    fn nth(&self, start: usize, place: i64) -> Option<u32> {
        let distance = place - i64::from(place > 0);
        match self {
            Self::All => u32::try_from(start as i64 + distance).ok(),
            Self::Valid { rows, before } => rows.get(usize::try_from(i64::from(before[start]) + distance).ok()?).copied(),
        }
    }
}

/// Computes one value per peer group, and repeats it for each row of the group. `value` receives the rows of the peer group, the
/// rows of its partition, and the group's 1-based number within the partition.
fn by_peers<T: Copy>(partitions: &Runs, peers: &Runs, value: impl Fn(&Range<u32>, &Range<u32>, u64) -> T) -> Vec<T> {
    let mut values = Vec::new();
    let mut peers = peers.iter();
    for partition in partitions.iter() {
        for (number, peers) in (1..).zip(&mut peers) {
            values.extend(std::iter::repeat_n(value(&peers, &partition, number), peers.len()));
            if peers.end == partition.end {
                break;
            }
        }
    }
    values
}

/// A function's result for each row.
pub(super) enum Results {
    Computed(ArrayRef),
    /// An array of values, and for each row an index into the array or [`NONE`]. The values are copied one output batch at a
    /// time, because all rows may repeat the same long value.
    Picked(ArrayRef, Vec<u32>),
}

impl Results {
    pub(super) fn of_rows(&self, rows: Range<usize>) -> Result<ArrayRef> {
        match self {
            Self::Computed(values) => Ok(values.slice(rows.start, rows.len())),
            Self::Picked(values, numbers) => take(values, &indices(numbers[rows].to_vec())),
        }
    }
}
