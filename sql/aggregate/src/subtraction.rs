//! Removes deleted rows from partial states, given the states of those rows alone.
//!
//! | aggregate | after the rows are removed |
//! |---|---|
//! | `count`, and `sum` and `avg` of integers and decimals | the difference. A sum without values is NULL |
//! | `min`, `max` | unchanged, unless a deleted row has that value |
//! | any other | unknown |
//!
//! The states must count the rows of each group and the values of each sum. [`Plan::missing_counts`] says which counts to add.

use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, ArrowNativeTypeOp as _, ArrowPrimitiveType, AsArray as _, BooleanArray, PrimitiveArray, RecordBatch,
    make_comparator,
};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{SortOptions, filter_record_batch};
use arrow::datatypes::{DataType, Decimal128Type, Float64Type, Int64Type, UInt64Type};
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_plan::aggregates::AggregateExec;
use flightcache_datafusion::markers::canonical;
use flightcache_grouping::keys::GroupKeys;

use crate::merger::Merger;
use crate::plan::Plan;

/// The magnitude below which a float holds every integer exactly.
const EXACT_FLOATS: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// How deleted rows change the states of one aggregate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Count,
    Sum,
    /// The states are a count and a sum.
    Average,
    Extreme,
}

/// What subtraction needs to know about the aggregates of a plan. All positions are those of aggregates.
pub(crate) struct Subtraction {
    /// The effect on each aggregate, and the position of the count of its values, if there is one.
    effects: Vec<(Effect, Option<usize>)>,
    /// The position of `count(*)`.
    row_count: Option<usize>,
}

impl Subtraction {
    pub(crate) fn new(exec: &AggregateExec, effects: &[Effect]) -> Self {
        let operands = |at: usize| (exec.aggr_expr()[at].expressions(), &exec.filter_expr()[at]);
        let counts = || (0..effects.len()).filter(|&at| effects[at] == Effect::Count);
        let counts_rows = |&at: &usize| {
            let (arguments, filter) = operands(at);
            filter.is_none() && arguments[0].downcast_ref::<Literal>().is_some_and(|literal| !literal.value().is_null())
        };
        let with_count =
            |(at, &effect)| (effect, counts().find(|&count| effect == Effect::Sum && operands(count) == operands(at)));
        Self { row_count: counts().find(counts_rows), effects: effects.iter().enumerate().map(with_count).collect() }
    }
}

impl Plan {
    /// Returns the counts that [`Plan::subtract`] needs and the plan lacks, or `None` if an aggregate cannot be subtracted from.
    /// Each item is the position of a sum whose values must be counted, or `None` for `count(*)`.
    pub fn missing_counts(&self) -> Option<Vec<Option<usize>>> {
        let Subtraction { effects, row_count } = self.subtraction.as_ref()?;
        let sums = (0..effects.len()).filter(|&at| effects[at] == (Effect::Sum, None));
        Some(sums.map(Some).chain(row_count.is_none().then_some(None)).collect())
    }

    /// Returns `states` without the rows whose states are `deleted`. Those rows must be among the rows of `states`. Returns `None`
    /// if the result cannot be known exactly.
    pub fn subtract(self: &Arc<Self>, states: &RecordBatch, deleted: &RecordBatch) -> Option<RecordBatch> {
        let Subtraction { effects, row_count } = self.subtraction.as_ref()?;
        let keys = self.key_schema.fields().len();
        let mut starts = vec![keys];
        for (at, (effect, _)) in effects.iter().enumerate() {
            starts.push(starts[at] + 1 + usize::from(*effect == Effect::Average));
        }
        let (groups, targets) = if keys == 0 {
            (states.num_rows().min(1), vec![0; deleted.num_rows()])
        } else {
            let mut groups = GroupKeys::new(Arc::clone(&self.key_schema));
            let numbers = groups.add(&states.columns()[..keys]).ok()?;
            let mut rows = vec![0; groups.count()];
            numbers.iter().enumerate().for_each(|(row, &number)| rows[number as usize] = row);
            let targets = groups.add(&deleted.columns()[..keys]).ok()?.into_iter().map(|it| rows.get(it as usize).copied());
            (rows.len(), targets.collect::<Option<Vec<usize>>>()?)
        };
        if groups < states.num_rows() {
            let merged = Merger::merged(self, std::slice::from_ref(states)).ok()??;
            return (merged.num_rows() == groups).then(|| self.subtract(&merged, deleted))?;
        }
        let less = |column: usize| difference(states.column(column), deleted.column(column), &targets);
        let has_rows = is_positive(&less(starts[(*row_count)?])?);
        let mut columns = states.columns().to_vec();
        for (&(effect, count), &start) in effects.iter().zip(&starts) {
            let null_unless = |values: ArrayRef, is_valid: &BooleanBuffer| {
                arrow::compute::nullif(&values, &BooleanArray::new(!is_valid, None)).ok()
            };
            match effect {
                Effect::Count => columns[start] = less(start)?,
                Effect::Sum => columns[start] = null_unless(less(start)?, &is_positive(&less(starts[count?])?))?,
                Effect::Average => {
                    let counts = less(start)?;
                    let has_values = is_positive(&counts);
                    columns[start + 1] = null_unless(less(start + 1)?, &has_values)?;
                    columns[start] = if keys == 0 { counts } else { null_unless(counts, &has_values)? };
                }
                Effect::Extreme => {
                    let [best, lost] = [states, deleted].map(|batch| canonical(Arc::clone(batch.column(start))));
                    let compare = make_comparator(&best, &lost, SortOptions::default()).ok()?;
                    let is_lost =
                        |(at, &row): (usize, &usize)| has_rows.value(row) && lost.is_valid(at) && compare(row, at).is_eq();
                    (!targets.iter().enumerate().any(is_lost)).then_some(())?;
                }
            }
        }
        filter_record_batch(&RecordBatch::try_new(states.schema(), columns).ok()?, &BooleanArray::new(has_rows, None)).ok()
    }
}

fn is_positive(counts: &ArrayRef) -> BooleanBuffer {
    let values = counts.to_data().buffer::<u64>(0)[..counts.len()].iter().map(|&count| count > 0).collect();
    counts.nulls().map_or(BooleanBuffer::clone(&values), |nulls| &values & nulls.inner())
}

/// Subtracts each of the `terms` from the total in the row that `targets` gives for it. A NULL term changes nothing.
fn difference(totals: &ArrayRef, terms: &ArrayRef, targets: &[usize]) -> Option<ArrayRef> {
    fn typed<T: ArrowPrimitiveType>(
        totals: &ArrayRef,
        terms: &ArrayRef,
        targets: &[usize],
        is_exact: fn(T::Native) -> bool,
    ) -> Option<ArrayRef> {
        let mut values = totals.as_primitive::<T>().values().to_vec();
        for (term, &row) in terms.as_primitive::<T>().iter().zip(targets) {
            if let Some(term) = term.filter(|term| !term.is_zero()) {
                let total = values.get_mut(row).filter(|total| is_exact(**total) && is_exact(term))?;
                *total = total.sub_checked(term).ok().filter(|rest| is_exact(*rest))?;
            }
        }
        Some(Arc::new(
            PrimitiveArray::<T>::new(values.into(), totals.nulls().cloned()).with_data_type(totals.data_type().clone()),
        ))
    }
    match totals.data_type() {
        DataType::Int64 => typed::<Int64Type>(totals, terms, targets, |_| true),
        DataType::UInt64 => typed::<UInt64Type>(totals, terms, targets, |_| true),
        DataType::Decimal128(..) => typed::<Decimal128Type>(totals, terms, targets, |_| true),
        // The average of integers has their sum as a float.
        DataType::Float64 => typed::<Float64Type>(totals, terms, targets, |sum| sum.abs() < EXACT_FLOATS),
        _ => None,
    }
}
