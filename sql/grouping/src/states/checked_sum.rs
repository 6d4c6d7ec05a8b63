//! The accumulator of a `sum` or an `avg` that fails on overflow. The state of a sum is its total, and that of an average is the
//! count and the total. With `DISTINCT`, the state is the list of the values.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, ArrowNativeTypeOp as _, AsArray as _, BooleanArray, PrimitiveArray, UInt64Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{self as types, ArrowNativeType as _, ArrowPrimitiveType, DataType, DecimalType, IntervalUnit, TimeUnit};
use datafusion::common::hash_utils::RandomState;
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use flightcache_frontend::error::{Because as _, Cause};

use super::passing;
use super::sums::{Sums, Total, Totals};
use crate::{GroupIds, Targets};

/// Maximum precision of a `Decimal128` sum that is not checked. A sum has 10 more digits than its terms, so at this precision it
/// takes 10^13 rows to overflow 128 bits.
const MAX_UNCHECKED_PRECISION: u8 = 35;

/// A sum or an average, for a single group or for many. Only a single group supports `DISTINCT`.
pub trait CheckedSum: Accumulator + GroupsAccumulator {
    fn total_type(&self) -> &DataType;
}

/// Creates the accumulator for a result type, or returns `None` if `DataFusion`'s accumulators cannot overflow for that type.
pub fn checked_sum(result: &DataType, is_average: bool, is_distinct: bool) -> Option<Box<dyn CheckedSum>> {
    macro_rules! sum {
        ($term:ident in $total:ident, $total_type:expr $(, $digits:ident)?) => {
            Box::new(Sum::<types::$term, types::$total> {
                result: result.clone(),
                total: $total_type,
                limit: None$(.or(types::$term::MAX_FOR_EACH_PRECISION.get(usize::from($digits)).copied()))?,
                is_average,
                needs_counts: is_average,
                groups: 0,
                sums: Sums::default(),
                occurrences: is_distinct.then(HashMap::default),
            })
        };
    }
    let wide = |scale: i8| DataType::Decimal128(types::DECIMAL128_MAX_PRECISION, scale);
    let same = result.clone();
    Some(match *result {
        DataType::Duration(TimeUnit::Second) => sum!(DurationSecondType in Decimal128Type, wide(0)),
        DataType::Duration(TimeUnit::Millisecond) => sum!(DurationMillisecondType in Decimal128Type, wide(0)),
        DataType::Duration(TimeUnit::Microsecond) => sum!(DurationMicrosecondType in Decimal128Type, wide(0)),
        DataType::Duration(TimeUnit::Nanosecond) => sum!(DurationNanosecondType in Decimal128Type, wide(0)),
        _ if is_average => return None,
        DataType::Int64 => sum!(Int64Type in Decimal128Type, wide(0)),
        DataType::UInt64 => sum!(UInt64Type in Decimal128Type, wide(0)),
        DataType::Decimal32(digits, scale) => sum!(Decimal32Type in Decimal128Type, wide(scale), digits),
        DataType::Decimal64(digits, scale) => sum!(Decimal64Type in Decimal128Type, wide(scale), digits),
        DataType::Decimal128(digits, _) if digits > MAX_UNCHECKED_PRECISION => {
            sum!(Decimal128Type in Decimal128Type, same, digits)
        }
        DataType::Decimal256(digits, _) => sum!(Decimal256Type in Decimal256Type, same, digits),
        DataType::Interval(IntervalUnit::YearMonth) => sum!(IntervalYearMonthType in IntervalYearMonthType, same),
        DataType::Interval(IntervalUnit::DayTime) => sum!(IntervalDayTimeType in IntervalDayTimeType, same),
        DataType::Interval(IntervalUnit::MonthDayNano) => sum!(IntervalMonthDayNanoType in IntervalMonthDayNanoType, same),
        _ => return None,
    })
}

/// Returns the error for an operation whose result does not fit its type. `value` describes what was computed.
pub fn overflow(operation: &str, value: &str, data_type: &DataType) -> DataFusionError {
    let advice = match data_type {
        DataType::Duration(_) | DataType::Interval(_) => "cast to DOUBLE seconds first, with date_part('epoch', x)",
        DataType::Int64 | DataType::UInt64 => "cast an operand to DECIMAL(38, 0) or DOUBLE",
        DataType::Decimal32(..) | DataType::Decimal64(..) => "cast an operand to a DECIMAL of 38 digits, or to DOUBLE",
        integer if integer.is_integer() => "cast an operand to BIGINT",
        _ => "cast an operand to DOUBLE, or to a DECIMAL of a smaller scale",
    };
    DataFusionError::Execution(format!("overflow in {operation}: {value} is out of range for {data_type}; {advice}"))
        .because(Cause::OutOfRange)
}

/// A type whose values are added up in the native type `N`.
trait Term<N>: ArrowPrimitiveType<Native: Into<N> + TryFrom<N> + Hash + Eq> + Debug {}

impl<N, T: ArrowPrimitiveType<Native: Into<N> + TryFrom<N> + Hash + Eq> + Debug> Term<N> for T {}

/// A sum or an average of values of type `T`, whose totals have type `S`.
#[derive(Debug)]
struct Sum<T: ArrowPrimitiveType, S: ArrowPrimitiveType> {
    result: DataType,
    total: DataType,
    /// The greatest magnitude of a decimal result.
    limit: Option<T::Native>,
    is_average: bool,
    /// Whether the values of many groups are counted. Until a sum meets a filter or a NULL, each group is known to have a value.
    needs_counts: bool,
    groups: usize,
    sums: Sums<S::Native>,
    /// With `DISTINCT`, the number of times that each value has been added and not retracted.
    occurrences: Option<HashMap<T::Native, u64, RandomState>>,
}

impl<T: Term<S::Native>, S: ArrowPrimitiveType<Native: Total> + Debug> Sum<T, S> {
    fn overflow(&self) -> DataFusionError {
        overflow(if self.is_average { "avg" } else { "sum" }, "the total", &self.result)
    }

    /// Returns the sum or average for a total of `count` values, or `None` if it does not fit the result type.
    fn result(&self, total: S::Native, count: u64) -> Option<T::Native> {
        let result = if self.is_average { total.div_wrapping(S::Native::usize_as(count.max(1) as usize)) } else { total };
        let result = T::Native::try_from(result).ok()?;
        self.limit.is_none_or(|limit| result.is_le(limit) && result.is_ge(limit.neg_wrapping())).then_some(result)
    }

    fn count_if(&mut self, is_needed: bool) {
        if is_needed && !std::mem::replace(&mut self.needs_counts, true) {
            self.sums.counts.mark(self.groups);
        }
    }

    fn add<V: Copy + Into<S::Native>>(&mut self, terms: &[V], rows: Option<&NullBuffer>, mut targets: Targets) {
        let mask = rows.filter(|rows| rows.null_count() > 0).map(NullBuffer::inner);
        self.count_if(mask.is_some() || targets.is_one_group());
        self.groups = targets.groups;
        if self.needs_counts { self.sums.add(terms, mask, &mut targets) } else { self.sums.add_uncounted(terms, mask, &targets) }
    }

    fn merge(&mut self, states: &[ArrayRef], targets: Targets) {
        let totals = states[usize::from(self.is_average)].as_primitive::<S>();
        if !self.is_average {
            return self.add(totals.values(), totals.nulls(), targets);
        }
        let mask = totals.nulls().map(NullBuffer::inner);
        self.groups = targets.groups;
        self.sums.add_uncounted(totals.values(), mask, &targets);
        self.sums.counts.merge(states[0].as_primitive::<types::UInt64Type>().values(), mask, &targets);
    }

    fn take(&mut self, emit_to: EmitTo) -> Result<Totals<S::Native>> {
        let groups = if let EmitTo::First(groups) = emit_to { groups } else { self.groups };
        self.groups -= groups;
        Some(self.sums.take(groups, self.needs_counts)).filter(|totals| !totals.has_overflowed).ok_or_else(|| self.overflow())
    }

    fn states(&self, totals: Vec<S::Native>, nulls: Option<NullBuffer>, counts: impl FnOnce() -> Vec<u64>) -> Vec<ArrayRef> {
        let counts = self.is_average.then(|| Arc::new(UInt64Array::new(counts().into(), nulls.clone())) as ArrayRef);
        let totals: ArrayRef = Arc::new(PrimitiveArray::<S>::new(totals.into(), nulls).with_data_type(self.total.clone()));
        counts.into_iter().chain([totals]).collect()
    }
}

impl<T: Term<S::Native>, S: ArrowPrimitiveType<Native: Total> + Debug> CheckedSum for Sum<T, S> {
    fn total_type(&self) -> &DataType {
        &self.total
    }
}

impl<T: Term<S::Native>, S: ArrowPrimitiveType<Native: Total> + Debug> GroupsAccumulator for Sum<T, S> {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        let terms = values[0].as_primitive::<T>();
        // Even a filter that all rows pass means that some groups may have no row.
        self.count_if(filter.is_some());
        self.add(terms.values(), passing(filter, terms.nulls()).as_ref(), Targets::of_indices(ids, groups));
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.merge(states, Targets::of_indices(ids, groups));
        Ok(())
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let totals = values[0].as_primitive::<T>().values().iter().map(|&value| value.into()).collect();
        Ok(self.states(totals, passing(filter, values[0].nulls()), || vec![1; values[0].len()]))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let totals = self.take(emit_to)?;
        let nulls = totals.nulls();
        Ok(self.states(totals.values, nulls, || totals.counts))
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let totals = self.take(emit_to)?;
        let mut results = Vec::with_capacity(totals.values.len());
        for (group, &total) in totals.values.iter().enumerate() {
            let count = if self.is_average { totals.counts[group] } else { 1 };
            results.push(self.result(total, count).ok_or_else(|| self.overflow())?);
        }
        Ok(Arc::new(PrimitiveArray::<T>::new(results.into(), totals.nulls()).with_data_type(self.result.clone())))
    }

    fn size(&self) -> usize {
        self.sums.bytes()
    }
}

impl<T: Term<S::Native>, S: ArrowPrimitiveType<Native: Total> + Debug> Accumulator for Sum<T, S> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let terms = values[0].as_primitive::<T>();
        if let Some(occurrences) = &mut self.occurrences {
            let is_new = |term: &T::Native| *occurrences.entry(*term).and_modify(|count| *count += 1).or_insert(1) == 1;
            let new: Vec<_> = terms.iter().flatten().filter(is_new).collect();
            self.add(&new, None, Targets::new(GroupIds::One(0), 1, new.len()));
        } else {
            self.add(terms.values(), terms.nulls(), Targets::new(GroupIds::One(0), 1, terms.len()));
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for term in values[0].as_primitive::<T>().iter().flatten() {
            if let Some(occurrences) = &mut self.occurrences
                && let Some(count @ 2..) = occurrences.remove(&term)
            {
                occurrences.insert(term, count - 1);
            } else {
                self.sums.retract(term.into());
            }
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        if self.occurrences.is_some() {
            return states[0].as_list::<i32>().iter().flatten().try_for_each(|terms| Accumulator::update_batch(self, &[terms]));
        }
        self.merge(states, Targets::new(GroupIds::One(0), 1, states[0].len()));
        Ok(())
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        if let Some(occurrences) = &self.occurrences {
            let terms = PrimitiveArray::<T>::from_iter_values(occurrences.keys().copied()).with_data_type(self.result.clone());
            return Ok(vec![SingleRowListArrayBuilder::new(Arc::new(terms)).build_list_scalar()]);
        }
        let (total, count) = self.sums.single();
        let total = ScalarValue::new_primitive::<S>((count > 0).then_some(total.ok_or_else(|| self.overflow())?), &self.total)?;
        Ok(self.is_average.then(|| count.into()).into_iter().chain([total]).collect())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let (total, count) = self.sums.single();
        let result = || total.and_then(|total| self.result(total, count)).ok_or_else(|| self.overflow());
        ScalarValue::new_primitive::<T>((count > 0).then(result).transpose()?, &self.result)
    }

    fn size(&self) -> usize {
        let distinct = self.occurrences.as_ref().map_or(0, HashMap::capacity);
        size_of::<Self>() + self.sums.bytes() + distinct * (size_of::<(T::Native, u64)>() + 1)
    }
}
