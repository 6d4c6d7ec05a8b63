//! `count(DISTINCT)`, `mode` and `quantile_disc` for many groups. A group's state is the list of its distinct values. For `mode`
//! and `quantile_disc`, a second list says how often each value occurs.
//!
//! A single hash table holds all (group, value) pairs. The accumulators of single groups instead keep one set per group, which
//! takes kilobytes even for a single string.

use std::cmp::Reverse;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Int64Array, ListArray, UInt32Array, make_comparator};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::{SortOptions, cast, filter};
use arrow::datatypes::{DataType, Field, Float64Type, Int64Type, UInt32Type, UInt64Type};
use datafusion::common::{Result, ScalarValue, resources_err};
use datafusion::functions_aggregate::count::count_udaf;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::Literal;

use super::accumulators::{check_all, passing};
use crate::gather::{indices, take};
use crate::keys::KeyTable;
use crate::sort::words::ordered_words;
use crate::{MAX_ROWS, NONE};

/// Maximum number of values that are merged at a time, since a list of states may be long.
const STEP_VALUES: usize = 8 << 10;
/// Relative tolerance for rounding errors in the rank of a quantile. It equals that of `quantile_disc` for a single group.
const RANK_TOLERANCE: f64 = 1e-15;

#[derive(Clone, Copy, PartialEq)]
enum Statistic {
    Count,
    /// The most frequent value. Of several such values, it is the first in this order.
    Mode(SortOptions),
    /// The first value in this order that the given fraction of the rows does not come after.
    Quantile(SortOptions, f64),
}

pub(super) struct DistinctValues {
    statistic: Statistic,
    value_type: DataType,
    pairs: KeyTable,
    /// Number of rows with each pair. Empty for `Statistic::Count`.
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
        let order = aggregate.order_bys().first().map(|key| key.options).unwrap_or_default();
        let statistic = match (aggregate.fun().name(), &aggregate.expressions()[..], aggregate.is_distinct()) {
            (_, [_], true) if *aggregate.fun() == *count_udaf() => Statistic::Count,
            ("mode", [_], false) => Statistic::Mode(order),
            ("quantile_disc", [_, fraction], false) => match fraction.downcast_ref::<Literal>()?.value() {
                ScalarValue::Float64(Some(fraction @ 0.0..=1.0)) => Statistic::Quantile(order, *fraction),
                _ => return None,
            },
            _ => return None,
        };
        let DataType::List(item) = aggregate.state_fields().ok()?[0].data_type().clone() else { return None };
        let value_type = item.data_type().clone();
        // In a user's own session, `count(DISTINCT)` tells floats apart by their bits, so it keeps `DataFusion`'s accumulator.
        let takes_floats = statistic != Statistic::Count;
        (takes_floats && value_type.is_floating() || KeyTable::supports(std::slice::from_ref(&value_type)))
            .then(|| Self::new(statistic, value_type))
    }

    fn new(statistic: Statistic, value_type: DataType) -> Self {
        let pairs =
            KeyTable::new(&[DataType::UInt32, if value_type.is_floating() { DataType::UInt64 } else { value_type.clone() }]);
        Self { statistic, value_type, pairs, frequencies: Vec::new(), counts: Vec::new() }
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
            // All NaNs are the same value, and so are both zeros.
            let bits = |value: f64| if value.is_nan() { f64::NAN } else { value + 0.0 }.to_bits();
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
        if self.statistic != Statistic::Count {
            self.frequencies.resize(self.pairs.len(), 0);
            numbers.into_iter().zip(rows).for_each(|(number, row)| self.frequencies[number as usize] += times(row));
        }
        if self.pairs.len() > MAX_ROWS { resources_err!("an aggregate has more than {MAX_ROWS} distinct values") } else { Ok(()) }
    }

    fn take_all(&mut self, emit_to: EmitTo) -> Result<Self> {
        check_all(emit_to)?;
        Ok(std::mem::replace(self, Self::new(self.statistic, self.value_type.clone())))
    }

    /// Brings the values of each group together, with a counting sort.
    fn grouped(self) -> Result<GroupedValues> {
        let columns = self.pairs.columns(0..self.pairs.len())?;
        drop(self.pairs);
        let offsets = OffsetBuffer::<i32>::from_lengths(self.counts.iter().map(|&count| count as usize));
        let mut places = offsets.to_vec();
        let mut order = vec![0_u32; columns[0].len()];
        for (pair, &id) in (0..).zip(columns[0].as_primitive::<UInt32Type>().values()) {
            order[places[id as usize] as usize] = pair;
            places[id as usize] += 1;
        }
        let frequencies = order.iter().map_while(|&pair| self.frequencies.get(pair as usize).copied()).collect();
        let mut values = take(&columns[1], &order.into())?;
        if self.value_type.is_floating() {
            values = Arc::new(values.as_primitive::<UInt64Type>().unary::<_, Float64Type>(f64::from_bits));
        }
        Ok(GroupedValues { offsets, values: cast(&values, &self.value_type)?, frequencies })
    }

    fn states(&self, GroupedValues { offsets, values, frequencies }: GroupedValues) -> Result<Vec<ArrayRef>> {
        let list = |items: ArrayRef| -> Result<ArrayRef> {
            let item = Arc::new(Field::new_list_field(items.data_type().clone(), true));
            Ok(Arc::new(ListArray::try_new(item, offsets.clone(), items, None)?))
        };
        let frequencies = (self.statistic != Statistic::Count).then(|| Arc::new(Int64Array::from(frequencies)) as ArrayRef);
        std::iter::once(values).chain(frequencies).map(list).collect()
    }
}

impl GroupsAccumulator for DistinctValues {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], rows: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.counts.resize(groups, 0);
        self.add(&values[0], ids, rows, |_| 1)
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.counts.resize(groups, 0);
        let items = |lists: &ArrayRef| {
            let lists = lists.as_list::<i32>();
            let first = lists.offsets()[0];
            lists.values().slice(first as usize, (lists.offsets()[lists.len()] - first) as usize)
        };
        let values = items(&states[0]);
        let frequencies =
            states.get(1).map(|lists| items(lists).as_primitive::<Int64Type>().values().clone()).unwrap_or_default();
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
        let (Statistic::Mode(order) | Statistic::Quantile(order, _)) = self.statistic else {
            return Ok(Arc::new(Int64Array::from(all.counts)));
        };
        let GroupedValues { offsets, values, frequencies } = all.grouped()?;
        let compare = make_comparator(&values, &values, order)?;
        let mut rows: Vec<(u64, usize)> = ordered_words(&values, order)?.into_iter().zip(0..).collect();
        let chosen = offsets.windows(2).map(|ends| {
            let group = ends[0] as usize..ends[1] as usize;
            rows[group.clone()].sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| compare(a.1, b.1)));
            let mut rows = rows[group.clone()].iter().map(|&(_, row)| row);
            let Statistic::Quantile(_, fraction) = self.statistic else {
                return rows.min_by_key(|&row| Reverse(frequencies[row]));
            };
            let mut rank = (frequencies[group].iter().sum::<i64>() as f64 * fraction * (1.0 - RANK_TOLERANCE)).ceil() as i64;
            rows.find(|&row| {
                rank -= frequencies[row];
                rank <= 0
            })
        });
        take(&values, &indices(chosen.map(|row| row.map_or(NONE, |row| row as u32)).collect()))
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
