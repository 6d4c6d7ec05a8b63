//! `count(DISTINCT)`, `sum(DISTINCT)`, `mode`, `quantile_disc`, `mad` and `histogram` for many groups. A group's state is the list
//! of its distinct values. For the last four functions, a second list says how often each value occurs.
//!
//! A single hash table holds all (group, value) pairs. The accumulators of single groups instead keep one set per group, which
//! takes kilobytes even for a single string.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Int64Array, UInt32Array};
use arrow::buffer::{BooleanBuffer, NullBuffer, OffsetBuffer};
use arrow::compute::{cast, filter};
use arrow::datatypes::{DataType, Float64Type, Int64Type, UInt32Type, UInt64Type};
use datafusion::common::{Result, resources_err};
use datafusion::functions_aggregate::count::count_udaf;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use datafusion::physical_expr::expressions::lit;

use super::buffered::by_group;
use super::lists::{item_types, items, lists};
use super::statistics::{Statistic, canonical};
use super::{check_all, groups_accumulator, passing};
use crate::MAX_ROWS;
use crate::arrays::take;
use crate::keys::KeyTable;

/// Maximum number of values that are merged at a time. A limit is needed because one partial result may list very many distinct
/// values.
const STEP_VALUES: usize = 8 << 10;

#[derive(Clone, PartialEq)]
enum Function {
    Count,
    /// `sum(DISTINCT)`, with the plain `sum` that adds the values and checks for an overflow.
    Sum(Arc<AggregateFunctionExpr>),
    Statistic(Statistic),
}

pub(super) struct DistinctValues {
    function: Function,
    value_type: DataType,
    pairs: KeyTable,
    /// Number of rows with each (group, value) pair. Empty unless the function needs it.
    frequencies: Vec<i64>,
    /// Number of distinct values in each group.
    counts: Vec<i64>,
}

/// The distinct values of all groups, one group after the other.
struct GroupedValues {
    offsets: OffsetBuffer<i32>,
    values: ArrayRef,
    frequencies: Vec<i64>,
}

impl DistinctValues {
    pub(super) fn of(aggregate: &AggregateFunctionExpr) -> Option<Self> {
        let value_type = item_types(aggregate)?.swap_remove(0);
        let function = match (aggregate.fun().name(), aggregate.field().data_type(), aggregate.is_distinct()) {
            (_, _, true) if *aggregate.fun() == *count_udaf() && aggregate.expressions().len() == 1 => Function::Count,
            ("sum", DataType::Int64, true) => {
                let plain = AggregateExprBuilder::new(Arc::new(aggregate.fun().clone()), vec![lit(0_i64)]);
                Function::Sum(Arc::new(plain.alias(aggregate.name()).build().ok()?))
            }
            (name @ ("histogram" | "mode" | "quantile_disc" | "mad"), _, false) => {
                Function::Statistic(Statistic::of(name, &aggregate.expressions(), aggregate.order_bys())?)
            }
            _ => return None,
        };
        // Leave `count(DISTINCT)` of floats to `DataFusion`'s accumulator. In a session without our corrections it counts 0.0
        // and -0.0 separately, and this accumulator would change that result.
        let takes_floats = function != Function::Count;
        (takes_floats && value_type.is_floating() || KeyTable::supports(std::slice::from_ref(&value_type)))
            .then(|| Self::new(function, value_type))
    }

    fn new(function: Function, value_type: DataType) -> Self {
        let pairs =
            KeyTable::new(&[DataType::UInt32, if value_type.is_floating() { DataType::UInt64 } else { value_type.clone() }]);
        Self { function, value_type, pairs, frequencies: Vec::new(), counts: Vec::new() }
    }

    /// Returns the non-NULL values that pass the filter `rows`, and a mask of their rows (`None` if no row can be excluded). A
    /// dictionary is unpacked.
    fn counted(&self, values: &ArrayRef, rows: Option<&BooleanArray>) -> Result<(ArrayRef, Option<NullBuffer>)> {
        let values = cast(values, &self.value_type)?;
        let Some(rows) = passing(rows, values.nulls()) else { return Ok((values, None)) };
        Ok((filter(&values, &BooleanArray::new(rows.inner().clone(), None))?, Some(rows)))
    }

    /// Adds the values that pass the filter `rows`. `times` returns the number of occurrences that a row stands for.
    fn add(&mut self, values: &ArrayRef, ids: &[usize], rows: Option<&BooleanArray>, times: impl Fn(usize) -> i64) -> Result<()> {
        let (mut values, rows) = self.counted(values, rows)?;
        if self.value_type.is_floating() {
            let bits = |value| canonical(value).to_bits();
            values = Arc::new(cast(&values, &DataType::Float64)?.as_primitive::<Float64Type>().unary::<_, UInt64Type>(bits));
        }
        let rows: Vec<usize> = rows.map_or_else(|| (0..ids.len()).collect(), |rows| rows.valid_indices().collect());
        let ids = UInt32Array::from_iter_values(rows.iter().map(|&row| ids[row] as u32));
        let mut next = self.pairs.len() as u32;
        let numbers = self.pairs.add(&[Arc::new(ids.clone()), values])?;
        for (&number, &id) in numbers.iter().zip(ids.values()) {
            let is_new = number == next;
            self.counts[id as usize] += i64::from(is_new);
            next += u32::from(is_new);
        }
        if self.has_frequencies() {
            self.frequencies.resize(self.pairs.len(), 0);
            numbers.into_iter().zip(rows).for_each(|(number, row)| self.frequencies[number as usize] += times(row));
        }
        if self.pairs.len() > MAX_ROWS { resources_err!("an aggregate has more than {MAX_ROWS} distinct values") } else { Ok(()) }
    }

    fn has_frequencies(&self) -> bool {
        matches!(self.function, Function::Statistic(_))
    }

    fn sums(&self, plain: &Arc<AggregateFunctionExpr>) -> Result<ArrayRef> {
        let columns = self.pairs.columns(0..self.pairs.len())?;
        let ids: Vec<usize> = columns[0].as_primitive::<UInt32Type>().values().iter().map(|&id| id as usize).collect();
        // Pass an all-true filter, because some groups may be empty. An accumulator that gets no filter may assume that every
        // group has a row.
        let all = BooleanBuffer::new_set(ids.len()).into();
        let mut sums = groups_accumulator(plain)?;
        sums.update_batch(&columns[1..], &ids, Some(&all), self.counts.len())?;
        sums.evaluate(EmitTo::All)
    }

    fn take_all(&mut self, emit_to: EmitTo) -> Result<Self> {
        check_all(emit_to)?;
        Ok(std::mem::replace(self, Self::new(self.function.clone(), self.value_type.clone())))
    }

    /// Brings the values of each group together, with a counting sort.
    fn grouped(self) -> Result<GroupedValues> {
        let columns = self.pairs.columns(0..self.pairs.len())?;
        drop(self.pairs);
        let (offsets, order) = by_group(columns[0].as_primitive::<UInt32Type>().values(), self.counts.len());
        let frequencies = order.iter().map_while(|&pair| self.frequencies.get(pair as usize).copied()).collect();
        let mut values = take(&columns[1], &order.into())?;
        if self.value_type.is_floating() {
            values = Arc::new(values.as_primitive::<UInt64Type>().unary::<_, Float64Type>(f64::from_bits));
        }
        Ok(GroupedValues { offsets, values: cast(&values, &self.value_type)?, frequencies })
    }

    fn states(&self, GroupedValues { offsets, values, frequencies }: GroupedValues) -> Result<Vec<ArrayRef>> {
        let frequencies = self.has_frequencies().then(|| Arc::new(Int64Array::from(frequencies)) as ArrayRef);
        std::iter::once(values).chain(frequencies).map(|items| lists(&offsets, items, None)).collect()
    }
}

impl GroupsAccumulator for DistinctValues {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], rows: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.counts.resize(groups, 0);
        self.add(&values[0], ids, rows, |_| 1)
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.counts.resize(groups, 0);
        let values = items(&states[0]);
        let frequencies = states.get(1).map_or_default(|lists| items(lists).as_primitive::<Int64Type>().values().clone());
        let lengths = states[0].as_list::<i32>().offsets().lengths();
        let mut owners = lengths.zip(ids).flat_map(|(length, &id)| std::iter::repeat_n(id, length));
        for start in (0..values.len()).step_by(STEP_VALUES) {
            let ids: Vec<usize> = owners.by_ref().take(STEP_VALUES).collect();
            self.add(&values.slice(start, ids.len()), &ids, None, |row| frequencies[start + row])?;
        }
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let all = self.take_all(emit_to)?;
        match &self.function {
            Function::Count => Ok(Arc::new(Int64Array::from(all.counts))),
            Function::Sum(plain) => all.sums(plain),
            Function::Statistic(of) => all.grouped().and_then(|all| of.results(&all.offsets, &all.values, &all.frequencies)),
        }
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let grouped = self.take_all(emit_to)?.grouped()?;
        self.states(grouped)
    }

    fn convert_to_state(&self, values: &[ArrayRef], rows: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let (counted, rows) = self.counted(&values[0], rows)?;
        let lengths = (0..values[0].len()).map(|row| usize::from(rows.as_ref().is_none_or(|rows| rows.is_valid(row))));
        self.states(GroupedValues {
            offsets: OffsetBuffer::from_lengths(lengths),
            frequencies: vec![1; counted.len()],
            values: counted,
        })
    }

    fn size(&self) -> usize {
        self.pairs.bytes() + (self.counts.capacity() + self.frequencies.capacity()) * size_of::<i64>()
    }
}
