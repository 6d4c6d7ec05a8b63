//! `count(DISTINCT)` for many groups, with `DataFusion`'s states: a list of values for each group.
//!
//! A single hash table holds all (group, value) pairs. `DataFusion` instead keeps one set per group, which takes kilobytes even
//! for a single string.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Int64Array, ListArray, UInt32Array};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::{cast, filter};
use arrow::datatypes::{DataType, Field, UInt32Type};
use datafusion::common::{Result, internal_err, resources_err};
use datafusion::functions_aggregate::count::count_udaf;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::GroupsAccumulatorAdapter;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use crate::MAX_ROWS;
use crate::gather::take;
use crate::keys::KeyTable;

/// Maximum number of values that are merged at a time, since a list of states may be long.
const STEP_VALUES: usize = 8 << 10;

/// Creates an accumulator for unordered groups: this crate's for a supported `count(DISTINCT)`, and `DataFusion`'s otherwise.
/// Callers must emit all groups at once.
pub fn groups_accumulator(aggregate: &Arc<AggregateFunctionExpr>) -> Result<Box<dyn GroupsAccumulator>> {
    if aggregate.is_distinct()
        && *aggregate.fun() == *count_udaf()
        && aggregate.expressions().len() == 1
        && let DataType::List(item) = aggregate.state_fields()?[0].data_type()
        && KeyTable::supports(&[item.data_type().clone()])
    {
        return Ok(Box::new(DistinctCounts::new(item.data_type().clone())));
    }
    if aggregate.groups_accumulator_supported() {
        return aggregate.create_groups_accumulator();
    }
    let aggregate = Arc::clone(aggregate);
    Ok(Box::new(GroupsAccumulatorAdapter::new(move || aggregate.create_accumulator())))
}

struct DistinctCounts {
    value_type: DataType,
    pairs: KeyTable,
    counts: Vec<i64>,
}

impl DistinctCounts {
    fn new(value_type: DataType) -> Self {
        Self { pairs: KeyTable::new(&[DataType::UInt32, value_type.clone()]), value_type, counts: Vec::new() }
    }

    /// Returns the non-NULL values that pass the filter `rows`, and a mask of their rows (`None` if no row can be excluded). A
    /// dictionary is unpacked.
    fn counted(&self, values: &ArrayRef, rows: Option<&BooleanArray>) -> Result<(ArrayRef, Option<NullBuffer>)> {
        let values = cast(values, &self.value_type)?;
        let is_true = rows.map(|rows| NullBuffer::new(rows.values().clone()));
        let passed = NullBuffer::union(is_true.as_ref(), rows.and_then(BooleanArray::nulls));
        let Some(rows) = NullBuffer::union(values.nulls(), passed.as_ref()) else { return Ok((values, None)) };
        Ok((filter(&values, &BooleanArray::new(rows.inner().clone(), None))?, Some(rows)))
    }

    fn take_all(&mut self, emit_to: EmitTo) -> Result<Self> {
        if emit_to != EmitTo::All {
            return internal_err!("unordered groups are emitted all at once");
        }
        Ok(std::mem::replace(self, Self::new(self.value_type.clone())))
    }

    fn lists(&self, lengths: impl Iterator<Item = usize>, values: &ArrayRef) -> Result<Vec<ArrayRef>> {
        let item = Arc::new(Field::new_list_field(self.value_type.clone(), true));
        Ok(vec![Arc::new(ListArray::try_new(item, OffsetBuffer::from_lengths(lengths), cast(values, &self.value_type)?, None)?)])
    }
}

impl GroupsAccumulator for DistinctCounts {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], rows: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.counts.resize(groups, 0);
        let (values, rows) = self.counted(&values[0], rows)?;
        let ids = match rows {
            Some(rows) => UInt32Array::from_iter_values(rows.valid_indices().map(|row| ids[row] as u32)),
            None => UInt32Array::from_iter_values(ids.iter().map(|&id| id as u32)),
        };
        let mut next = self.pairs.len() as u32;
        for (number, &id) in self.pairs.add(&[Arc::new(ids.clone()), values])?.into_iter().zip(ids.values()) {
            let is_new = number == next;
            self.counts[id as usize] += i64::from(is_new);
            next += u32::from(is_new);
        }
        if self.pairs.len() > MAX_ROWS { resources_err!("an aggregate has more than {MAX_ROWS} distinct values") } else { Ok(()) }
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.counts.resize(groups, 0);
        let lists = states[0].as_list::<i32>();
        let mut owners = lists.offsets().lengths().zip(ids).flat_map(|(length, &id)| std::iter::repeat_n(id, length));
        for start in (lists.offsets()[0] as usize..lists.offsets()[lists.len()] as usize).step_by(STEP_VALUES) {
            let ids: Vec<usize> = owners.by_ref().take(STEP_VALUES).collect();
            self.update_batch(&[lists.values().slice(start, ids.len())], &ids, None, groups)?;
        }
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        Ok(Arc::new(Int64Array::from(self.take_all(emit_to)?.counts)))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let Self { pairs, counts, .. } = self.take_all(emit_to)?;
        let columns = pairs.columns(0..pairs.len())?;
        drop(pairs);
        // A counting sort brings the values of each group together.
        let lengths = counts.iter().map(|&count| count as usize);
        let mut places = OffsetBuffer::<i32>::from_lengths(lengths.clone()).to_vec();
        let mut order = vec![0; columns[0].len()];
        for (pair, &id) in (0..).zip(columns[0].as_primitive::<UInt32Type>().values()) {
            order[places[id as usize] as usize] = pair;
            places[id as usize] += 1;
        }
        self.lists(lengths, &take(&columns[1], &order.into())?)
    }

    fn convert_to_state(&self, values: &[ArrayRef], rows: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let (counted, rows) = self.counted(&values[0], rows)?;
        self.lists((0..values[0].len()).map(|row| usize::from(rows.as_ref().is_none_or(|rows| rows.is_valid(row)))), &counted)
    }

    fn size(&self) -> usize {
        self.pairs.bytes() + self.counts.capacity() * size_of::<i64>()
    }
}
