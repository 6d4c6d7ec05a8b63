//! Accumulators of the checked `sum` and `avg` for a single group or window frame.

use std::collections::HashMap;
use std::fmt::{self, Debug};
use std::hash::Hash;
use std::marker::PhantomData;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, ArrowNativeTypeOp, ArrowPrimitiveType, AsArray as _, PrimitiveArray};
use arrow::datatypes::{ArrowNativeType as _, DataType, UInt64Type};
use datafusion::common::hash_utils::RandomState;
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, GroupsAccumulator};

use super::grouped_totals::GroupedTotals;
use super::overflow;

/// A type whose values are added up in the type `S`.
pub(super) trait Term<S: ArrowPrimitiveType>:
    ArrowPrimitiveType<Native: Into<S::Native> + TryFrom<S::Native> + Hash + Eq> + Send
{
}

impl<S: ArrowPrimitiveType, T> Term<S> for T where
    T: ArrowPrimitiveType<Native: Into<S::Native> + TryFrom<S::Native> + Hash + Eq> + Send
{
}

/// Creates the accumulators of one aggregate and type.
pub(super) trait Accumulators {
    fn total_type(&self) -> &DataType;
    fn single(self: Box<Self>) -> Box<dyn Accumulator>;
    fn distinct(self: Box<Self>) -> Box<dyn Accumulator>;
    fn grouped(self: Box<Self>) -> Box<dyn GroupsAccumulator>;
}

/// Describes a sum or an average of values of type `T`, whose total has type `S`. The state of a sum is the total. The state of
/// an average is the count and then the total.
pub(super) struct Summation<T: ArrowPrimitiveType, S> {
    pub(super) result: DataType,
    pub(super) total: DataType,
    /// The greatest magnitude of a decimal result.
    pub(super) limit: Option<T::Native>,
    pub(super) is_average: bool,
    pub(super) total_of: PhantomData<fn() -> S>,
}

impl<T: ArrowPrimitiveType, S> Debug for Summation<T, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.result, self.total)
    }
}

impl<T: Term<S>, S: ArrowPrimitiveType> Summation<T, S> {
    pub(super) fn overflow(&self) -> DataFusionError {
        overflow(if self.is_average { "avg" } else { "sum" }, "the total", &self.result)
    }

    /// Returns the sum or average for a total of `count` values, or `None` if it does not fit the result type.
    pub(super) fn result(&self, total: S::Native, count: u64) -> Option<T::Native> {
        let result = if self.is_average { total.div_checked(S::Native::usize_as(count as usize)).ok()? } else { total };
        let result = T::Native::try_from(result).ok()?;
        self.limit.is_none_or(|limit| result.is_le(limit) && result.is_ge(limit.neg_wrapping())).then_some(result)
    }

    fn scalar(&self, total: &Total<S::Native>, count: u64) -> Result<ScalarValue> {
        let result = || total.get().and_then(|total| self.result(total, count)).ok_or_else(|| self.overflow());
        ScalarValue::new_primitive::<T>((count > 0).then(result).transpose()?, &self.result)
    }
}

impl<T: Term<S>, S: ArrowPrimitiveType + Send> Accumulators for Summation<T, S> {
    fn total_type(&self) -> &DataType {
        &self.total
    }

    fn single(self: Box<Self>) -> Box<dyn Accumulator> {
        Box::new(SingleTotal { total: Total::new(&self.total), count: 0, summation: *self })
    }

    fn distinct(self: Box<Self>) -> Box<dyn Accumulator> {
        Box::new(DistinctTotal { total: Total::new(&self.total), counts: HashMap::default(), summation: *self })
    }

    fn grouped(self: Box<Self>) -> Box<dyn GroupsAccumulator> {
        Box::new(GroupedTotals::new(*self))
    }
}

/// A running total that may overflow temporarily, as the total of a sliding window can between adding and retracting values.
#[derive(Clone, Copy, Debug)]
struct Total<N> {
    wrapped: N,
    /// Number of times that the total has wrapped upwards, minus the number of times that it has wrapped downwards.
    carry: i64,
    /// Whether the total is an interval. Its months, days and nanoseconds overflow independently, so a later underflow cannot
    /// be assumed to undo an overflow.
    has_parts: bool,
}

impl<N: ArrowNativeTypeOp> Total<N> {
    fn new(data_type: &DataType) -> Self {
        Self { wrapped: N::ZERO, carry: 0, has_parts: matches!(data_type, DataType::Interval(_)) }
    }

    #[inline]
    fn add(&mut self, term: N) {
        if self.wrapped.add_checked(term).is_err() {
            self.carry += if self.has_parts || term.is_gt(N::ZERO) { 1 } else { -1 };
        }
        self.wrapped = self.wrapped.add_wrapping(term);
    }

    fn subtract(&mut self, term: N) {
        if self.wrapped.sub_checked(term).is_err() {
            self.carry += if self.has_parts || term.is_lt(N::ZERO) { 1 } else { -1 };
        }
        self.wrapped = self.wrapped.sub_wrapping(term);
    }

    /// Adds the values of an array that are not NULL, and returns their number.
    fn add_all<T: ArrowPrimitiveType<Native: Into<N>>>(&mut self, terms: &PrimitiveArray<T>) -> u64 {
        let values = terms.values();
        // A local copy can stay in registers during the loop.
        let mut total = *self;
        match terms.nulls() {
            Some(nulls) => nulls.valid_indices().for_each(|row| total.add(values[row].into())),
            None => values.iter().for_each(|&value| total.add(value.into())),
        }
        *self = total;
        (terms.len() - terms.null_count()) as u64
    }

    fn get(&self) -> Option<N> {
        (self.carry == 0).then_some(self.wrapped)
    }
}

struct SingleTotal<T: ArrowPrimitiveType, S: ArrowPrimitiveType> {
    summation: Summation<T, S>,
    total: Total<S::Native>,
    /// Number of values added. A sum counts each merged state as one value.
    count: u64,
}

impl<T: ArrowPrimitiveType, S: ArrowPrimitiveType> Debug for SingleTotal<T, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.summation.fmt(f)
    }
}

impl<T: Term<S>, S: ArrowPrimitiveType> Accumulator for SingleTotal<T, S> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.count += self.total.add_all(values[0].as_primitive::<T>());
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in values[0].as_primitive::<T>().iter().flatten() {
            self.total.subtract(value.into());
            self.count -= 1;
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        let is_average = self.summation.is_average;
        let totals = self.total.add_all(states[usize::from(is_average)].as_primitive::<S>());
        self.count += if is_average { states[0].as_primitive::<UInt64Type>().iter().flatten().sum() } else { totals };
        Ok(())
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let total = self.total.get().ok_or_else(|| self.summation.overflow())?;
        let total = ScalarValue::new_primitive::<S>((self.count > 0).then_some(total), &self.summation.total)?;
        Ok(self.summation.is_average.then(|| self.count.into()).into_iter().chain([total]).collect())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.summation.scalar(&self.total, self.count)
    }

    fn size(&self) -> usize {
        size_of_val(self)
    }
}

/// The accumulator of a `DISTINCT` sum or average. Its state is the list of the distinct values.
struct DistinctTotal<T: ArrowPrimitiveType, S: ArrowPrimitiveType> {
    summation: Summation<T, S>,
    total: Total<S::Native>,
    /// Number of times that each value has been added and not retracted.
    counts: HashMap<T::Native, u64, RandomState>,
}

impl<T: ArrowPrimitiveType, S: ArrowPrimitiveType> Debug for DistinctTotal<T, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.summation.fmt(f)
    }
}

impl<T: Term<S>, S: ArrowPrimitiveType> Accumulator for DistinctTotal<T, S> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in values[0].as_primitive::<T>().iter().flatten() {
            let count = self.counts.entry(value).or_default();
            if *count == 0 {
                self.total.add(value.into());
            }
            *count += 1;
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in values[0].as_primitive::<T>().iter().flatten() {
            let Some(count) = self.counts.get_mut(&value) else { continue };
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&value);
                self.total.subtract(value.into());
            }
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        states[0].as_list::<i32>().iter().flatten().try_for_each(|values| self.update_batch(&[values]))
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let values = PrimitiveArray::<T>::from_iter_values(self.counts.keys().copied());
        let values = values.with_data_type(self.summation.result.clone());
        Ok(vec![SingleRowListArrayBuilder::new(Arc::new(values)).build_list_scalar()])
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.summation.scalar(&self.total, self.counts.len() as u64)
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.counts.capacity() * (size_of::<(T::Native, u64)>() + 1)
    }
}
