//! The aggregates that need all values of a group: exact quantiles of doubles, and `array_agg` and `string_agg` with an order.
//!
//! The rows of all groups are buffered as they arrive, and are brought together by group only at the end. A group's state is the
//! list of its values. Some functions have a second list, with a struct of sort keys or with a count for each value.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Int64Array, LargeStringArray, StructArray};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::{LexicographicalComparator, SortColumn, SortOptions, cast};
use arrow::datatypes::{DataType, Int64Type};
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::Literal;

use super::buffered::{BufferedRows, by_group};
use super::lists::{item_types, items, lists, non_empty, ranges};
use super::statistics::Statistic;
use super::{check_all, passing};
use crate::MAX_ROWS;
use crate::arrays::{has_words, is_text, take};

/// Number of copies of the buffered rows that are in memory at once while the rows are reordered by group.
const COPIES: usize = 2;
/// An artificially large memory size that is reported when the buffered rows are about to overflow 32-bit offsets. It exceeds
/// every budget, which forces the operator to emit its states.
const EXCESSIVE_BYTES: usize = usize::MAX >> 16;

#[derive(Clone)]
enum Function {
    Quantile(Statistic),
    List,
    /// `string_agg`, with its separator.
    Joined(String),
}

pub(super) struct AllValues {
    function: Function,
    /// The item type of each state column. All state columns are lists.
    item_types: Vec<DataType>,
    /// The order of each group's values. It is empty for quantiles.
    order: Vec<SortOptions>,
    keeps_nulls: bool,
    has_text: bool,
    rows: BufferedRows,
    groups: usize,
}

impl AllValues {
    pub(super) fn of(aggregate: &AggregateFunctionExpr) -> Option<Self> {
        let item_types = item_types(aggregate).filter(|_| !aggregate.is_distinct() && !aggregate.is_reversed())?;
        let mut order: Vec<SortOptions> = aggregate.order_bys().iter().map(|key| key.options).collect();
        let mut types = vec![&item_types[0]];
        let function = if let [_, DataType::Struct(keys)] = &item_types[..] {
            types.extend(keys.iter().map(|key| key.data_type()));
            match (aggregate.fun().name(), &aggregate.expressions()[..]) {
                _ if keys.len() != order.len() || !types.iter().copied().all(has_words) => return None,
                ("array_agg", _) => Function::List,
                ("_plain_string_agg", [_, separator]) => {
                    Function::Joined(separator.downcast_ref::<Literal>()?.value().try_as_str()??.to_owned())
                }
                _ => return None,
            }
        } else {
            order.clear();
            match Statistic::of(aggregate.fun().name(), &aggregate.expressions(), aggregate.order_bys())? {
                Statistic::Mode(_) | Statistic::Histogram => return None,
                quantile => (item_types[0] == DataType::Float64).then_some(Function::Quantile(quantile))?,
            }
        };
        let keeps_nulls = matches!(function, Function::List) && !aggregate.ignore_nulls();
        let has_text = types.into_iter().any(is_text);
        Some(Self { function, rows: BufferedRows::new(&item_types), item_types, order, keeps_nulls, has_text, groups: 0 })
    }

    /// Converts a batch of `arguments` to the item types of the aggregate's state lists, and appends them to `rows`.
    fn add(&self, rows: &mut BufferedRows, arguments: &[ArrayRef], ids: &[usize], filter: Option<&BooleanArray>) -> Result<()> {
        let mut columns = vec![Arc::clone(&arguments[0])];
        match self.item_types.get(1) {
            Some(DataType::Struct(fields)) => {
                let keys = arguments[arguments.len() - fields.len()..].to_vec();
                columns.push(Arc::new(StructArray::try_new(fields.clone(), keys, None)?));
            }
            Some(_) => columns.push(Arc::new(Int64Array::from(vec![1; ids.len()]))),
            None => {}
        }
        rows.push(&columns, ids, passing(filter, arguments[0].nulls().filter(|_| !self.keeps_nulls)).as_ref())
    }

    fn take_rows(&mut self) -> BufferedRows {
        std::mem::replace(&mut self.rows, BufferedRows::new(&self.item_types))
    }

    /// Reorders `rows` by group. Returns the offset of each group, and the reordered columns.
    fn grouped(&self, mut rows: BufferedRows, count: usize) -> Result<(OffsetBuffer<i32>, Vec<ArrayRef>)> {
        let (groups, columns) = rows.take()?;
        let (offsets, mut rows) = by_group(&groups, count);
        drop(groups);
        if !self.order.is_empty() {
            let key = |(values, &options)| SortColumn { values: Arc::clone(values), options: Some(options) };
            let keys: Vec<_> = columns[1].as_struct().columns().iter().zip(&self.order).map(key).collect();
            let keys = LexicographicalComparator::try_new(&keys)?;
            // A group consists of a few sorted runs, which a stable sort merges.
            ranges(&offsets).for_each(|group| rows[group].sort_by(|&a, &b| keys.compare(a as usize, b as usize)));
        }
        if rows.is_sorted() {
            return Ok((offsets, columns));
        }
        let rows = rows.into();
        Ok((offsets, columns.into_iter().map(|column| take(&column, &rows)).collect::<Result<_>>()?))
    }

    fn states(&self, rows: BufferedRows, count: usize) -> Result<Vec<ArrayRef>> {
        let (offsets, columns) = self.grouped(rows, count)?;
        columns.into_iter().map(|items| lists(&offsets, items, None)).collect()
    }
}

impl GroupsAccumulator for AllValues {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        let mut rows = self.take_rows();
        self.add(&mut rows, values, ids, filter)?;
        (self.rows, self.groups) = (rows, groups);
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.groups = groups;
        let columns: Vec<ArrayRef> = states.iter().map(items).collect();
        let lists = states[0].as_list::<i32>();
        let mut owners = Vec::with_capacity(columns[0].len());
        lists.offsets().lengths().zip(ids).for_each(|(length, &id)| owners.resize(owners.len() + length, id));
        // Skip the items of NULL lists. `DataFusion` represents a filtered-out row as a NULL list that still has an item in the
        // child array.
        let of_lists: Option<NullBuffer> = lists.nulls().map(|nulls| {
            nulls
                .iter()
                .zip(lists.offsets().lengths())
                .flat_map(|(is_valid, length)| std::iter::repeat_n(is_valid, length))
                .collect()
        });
        let rows = NullBuffer::union(of_lists.as_ref(), columns[0].nulls().filter(|_| !self.keeps_nulls));
        self.rows.push(&columns, &owners, rows.as_ref())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        check_all(emit_to)?;
        let rows = self.take_rows();
        let (offsets, columns) = self.grouped(rows, self.groups)?;
        match &self.function {
            Function::List => lists(&offsets, Arc::clone(&columns[0]), Some(non_empty(&offsets))),
            Function::Joined(separator) => {
                let texts = cast(&columns[0], &DataType::LargeUtf8)?;
                let texts = texts.as_string::<i64>();
                let joined = ranges(&offsets).map(|group| {
                    (!group.is_empty()).then(|| group.map(|row| texts.value(row)).collect::<Vec<_>>().join(separator))
                });
                Ok(Arc::new(joined.collect::<LargeStringArray>()))
            }
            Function::Quantile(quantile) => {
                let counts = columns.get(1).map(|counts| &counts.as_primitive::<Int64Type>().values()[..]);
                quantile.results(&offsets, &columns[0], counts.unwrap_or_default())
            }
        }
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        check_all(emit_to)?;
        let rows = self.take_rows();
        self.states(rows, self.groups)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let ids: Vec<usize> = (0..values[0].len()).collect();
        let mut rows = BufferedRows::new(&self.item_types);
        self.add(&mut rows, values, &ids, filter)?;
        self.states(rows, ids.len())
    }

    fn size(&self) -> usize {
        let greatest_offset = if self.has_text { self.rows.bytes() } else { self.rows.len() };
        if greatest_offset > MAX_ROWS / 2 { EXCESSIVE_BYTES } else { COPIES * self.rows.bytes() }
    }
}
