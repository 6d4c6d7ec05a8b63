//! The `GroupsAccumulator` of the checked `sum` and `avg`.

use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, ArrowNativeTypeOp as _, ArrowPrimitiveType, AsArray as _, BooleanArray, PrimitiveArray, UInt64Array,
};
use arrow::buffer::NullBuffer;
use arrow::datatypes::UInt64Type;
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::NullState;

use super::totals::{Summation, Term};

pub(super) struct GroupedTotals<T: ArrowPrimitiveType, S: ArrowPrimitiveType> {
    summation: Summation<T, S>,
    totals: Vec<S::Native>,
    /// Number of values in each group. Empty for a sum.
    counts: Vec<u64>,
    nulls: NullState,
}

impl<T: Term<S>, S: ArrowPrimitiveType + Send> GroupedTotals<T, S> {
    pub(super) fn new(summation: Summation<T, S>) -> Self {
        Self { summation, totals: Vec::new(), counts: Vec::new(), nulls: NullState::new() }
    }

    /// Adds values or partial totals to their groups. `count` is called with the group of each term that is added.
    fn add<V: ArrowPrimitiveType<Native: Into<S::Native>> + Send>(
        &mut self,
        terms: &PrimitiveArray<V>,
        ids: &[usize],
        filter: Option<&BooleanArray>,
        groups: usize,
        count: impl Fn(&mut [u64], usize) + Sync,
    ) -> Result<()> {
        self.totals.resize(groups, S::Native::ZERO);
        self.counts.resize(if self.summation.is_average { groups } else { 0 }, 0);
        let totals = &mut self.totals[..];
        let counts = &mut self.counts[..];
        let mut has_overflowed = false;
        self.nulls.accumulate(ids, terms, filter, groups, |group, term| {
            match totals[group].add_checked(term.into()) {
                Ok(total) => totals[group] = total,
                Err(_) => has_overflowed = true,
            }
            count(counts, group);
        });
        if has_overflowed { Err(self.summation.overflow()) } else { Ok(()) }
    }

    fn take(&mut self, emit_to: EmitTo) -> (PrimitiveArray<S>, Vec<u64>) {
        let totals = PrimitiveArray::new(emit_to.take_needed(&mut self.totals).into(), self.nulls.build(emit_to));
        (totals, if self.summation.is_average { emit_to.take_needed(&mut self.counts) } else { Vec::new() })
    }

    fn states(&self, totals: PrimitiveArray<S>, counts: impl FnOnce() -> Vec<u64>) -> Vec<ArrayRef> {
        let counts = self.summation.is_average.then(|| UInt64Array::new(counts().into(), totals.nulls().cloned()));
        let totals: ArrayRef = Arc::new(totals.with_data_type(self.summation.total.clone()));
        counts.map(|counts| Arc::new(counts) as ArrayRef).into_iter().chain([totals]).collect()
    }
}

impl<T: Term<S>, S: ArrowPrimitiveType + Send> GroupsAccumulator for GroupedTotals<T, S> {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        let values = values[0].as_primitive::<T>();
        if self.summation.is_average {
            self.add(values, ids, filter, groups, |counts, group| counts[group] += 1)
        } else {
            self.add(values, ids, filter, groups, |_, _| {})
        }
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        let is_average = self.summation.is_average;
        self.add(states[usize::from(is_average)].as_primitive::<S>(), ids, None, groups, |_, _| {})?;
        if is_average {
            for (&group, count) in ids.iter().zip(states[0].as_primitive::<UInt64Type>()) {
                self.counts[group] += count.unwrap_or(0);
            }
        }
        Ok(())
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let values = values[0].as_primitive::<T>();
        let is_true = filter.map(|filter| NullBuffer::new(filter.values().clone()));
        let passed = NullBuffer::union(is_true.as_ref(), filter.and_then(BooleanArray::nulls));
        let totals = values.values().iter().map(|&value| value.into()).collect();
        let totals = PrimitiveArray::new(totals, NullBuffer::union(values.nulls(), passed.as_ref()));
        Ok(self.states(totals, || vec![1; values.len()]))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let (totals, counts) = self.take(emit_to);
        Ok(self.states(totals, || counts))
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let (totals, counts) = self.take(emit_to);
        let mut results = Vec::with_capacity(totals.len());
        for (group, &total) in totals.values().iter().enumerate() {
            // A group without values has a total of zero, and is NULL.
            let count = counts.get(group).map_or(1, |&count| count.max(1));
            results.push(self.summation.result(total, count).ok_or_else(|| self.summation.overflow())?);
        }
        let results = PrimitiveArray::<T>::new(results.into(), totals.nulls().cloned());
        Ok(Arc::new(results.with_data_type(self.summation.result.clone())))
    }

    fn size(&self) -> usize {
        self.totals.capacity() * size_of::<S::Native>() + self.counts.capacity() * size_of::<u64>() + self.nulls.size()
    }
}
