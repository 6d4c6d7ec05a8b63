//! `count`, `sum`, `avg`, `min`, `max`, variances and standard deviations of each row's frame.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, Decimal128Array, Float64Array, Int64Array, UInt64Array, make_comparator};
use arrow::buffer::NullBuffer;
use arrow::compute::{SortOptions, cast};
use arrow::datatypes::{DataType, Decimal128Type, Float64Type, Int64Type, UInt64Type};
use datafusion::common::Result;
use datafusion::logical_expr::EmitTo;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use flightcache_grouping::arrays::has_words;
use flightcache_grouping::states::{GroupedMoments, Moments};

use super::calls::Results;
use super::frames::Frames;
use crate::NONE;

/// Maximum decimal precision, in digits, for which the sum of a partition cannot overflow 128 bits.
const MAX_PRECISION: u8 = 28;

#[derive(Debug)]
pub(super) enum FrameAggregate {
    Count,
    Extreme {
        is_max: bool,
    },
    FloatTotal {
        is_average: bool,
    },
    Variance(GroupedMoments),
    /// `sum` or `avg` of integers or decimals. The function's own accumulator turns the totals into results, so that its overflow
    /// checks and rounding apply.
    ExactTotal {
        function: Box<AggregateFunctionExpr>,
        total_type: DataType,
        is_average: bool,
    },
}

impl FrameAggregate {
    pub(super) fn of(function: &AggregateFunctionExpr, argument: &DataType) -> Option<Self> {
        let name = function.fun().name();
        // Float sums are renamed with the prefix `_plain_`, which keeps `DataFusion` from subtracting the rows that leave a
        // frame.
        let name = name.strip_prefix("_plain_").unwrap_or(name);
        let is_average = name == "avg";
        match (name, argument) {
            _ if function.is_distinct() => None,
            ("count", _) => Some(Self::Count),
            ("min" | "max", _) if has_words(argument) => Some(Self::Extreme { is_max: name == "max" }),
            ("sum" | "avg", DataType::Float64) => Some(Self::FloatTotal { is_average }),
            ("var" | "var_pop" | "stddev" | "stddev_pop", DataType::Float64) => GroupedMoments::of(name).map(Self::Variance),
            ("sum" | "avg", DataType::Int64 | DataType::UInt64 | DataType::Decimal128(..=MAX_PRECISION, _)) => {
                let total_type = function.state_fields().ok()?.pop()?.data_type().clone();
                let qualifies = matches!(total_type, DataType::Decimal128(..)) && function.groups_accumulator_supported();
                qualifies.then(|| Self::ExactTotal { function: Box::new(function.clone()), total_type, is_average })
            }
            _ => None,
        }
    }

    pub(super) fn evaluate(&self, values: &ArrayRef, frames: &Frames) -> Result<Results> {
        let nulls = values.logical_nulls().filter(|nulls| nulls.null_count() > 0);
        let is_valid = |row: usize| nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row));
        let counts = || match nulls {
            Some(_) => frames.fold(0, |row| u64::from(is_valid(row)), |a, b| a + b),
            None => frames.iter().map(|frame| frame.len() as u64).collect(),
        };
        let with_values =
            |counts: &[u64]| counts.contains(&0).then(|| counts.iter().map(|&count| count > 0).collect::<NullBuffer>());
        match self {
            Self::Count => {
                Ok(Results::Computed(Arc::new(Int64Array::from_iter_values(counts().into_iter().map(|count| count as i64)))))
            }
            Self::Extreme { is_max } => {
                let mut ordered = Arc::clone(values);
                if values.data_type().is_floating() {
                    // NaN is the greatest value, whatever its sign.
                    let floats = cast(values, &DataType::Float64)?;
                    let unsigned = |value: f64| if value.is_nan() { f64::NAN } else { value };
                    ordered = Arc::new(floats.as_primitive::<Float64Type>().unary::<_, Float64Type>(unsigned));
                }
                let compare = make_comparator(&ordered, &ordered, SortOptions { descending: *is_max, nulls_first: false })?;
                let better =
                    |a: u32, b: u32| if a == NONE || (b != NONE && compare(b as usize, a as usize).is_lt()) { b } else { a };
                Ok(Results::Picked(Arc::clone(values), frames.fold(NONE, |row| row as u32, better)))
            }
            Self::FloatTotal { is_average } => {
                let terms = values.as_primitive::<Float64Type>().values();
                let mut totals = frames.fold(0.0, |row| if is_valid(row) { terms[row] } else { 0.0 }, |a, b| a + b);
                let counts = counts();
                if *is_average {
                    totals.iter_mut().zip(&counts).for_each(|(total, &count)| *total /= count as f64);
                }
                Ok(Results::Computed(Arc::new(Float64Array::new(totals.into(), with_values(&counts)))))
            }
            Self::Variance(variance) => {
                let terms = values.as_primitive::<Float64Type>().values();
                let none = Moments::default();
                let of_row = |row| if is_valid(row) { none.with_pair(terms[row], 0.0) } else { none };
                Ok(Results::Computed(variance.results(&frames.fold(none, of_row, Moments::merged))))
            }
            Self::ExactTotal { function, total_type, is_average } => {
                fn totals<T: Copy + Into<i128>>(terms: &[T], frames: &Frames, is_valid: impl Fn(usize) -> bool) -> Vec<i128> {
                    frames.fold(0, |row| if is_valid(row) { terms[row].into() } else { 0 }, i128::wrapping_add)
                }
                let totals = match values.data_type() {
                    DataType::Int64 => totals(values.as_primitive::<Int64Type>().values(), frames, is_valid),
                    DataType::UInt64 => totals(values.as_primitive::<UInt64Type>().values(), frames, is_valid),
                    _ => totals(values.as_primitive::<Decimal128Type>().values(), frames, is_valid),
                };
                let counts = counts();
                let nulls = with_values(&counts);
                let states: [ArrayRef; 2] = [
                    Arc::new(UInt64Array::new(counts.into(), nulls.clone())),
                    Arc::new(Decimal128Array::new(totals.into(), nulls).with_data_type(total_type.clone())),
                ];
                let rows: Vec<usize> = (0..values.len()).collect();
                let mut accumulator = function.create_groups_accumulator()?;
                accumulator.merge_batch(&states[usize::from(!is_average)..], &rows, rows.len())?;
                accumulator.evaluate(EmitTo::All).map(Results::Computed)
            }
        }
    }
}
