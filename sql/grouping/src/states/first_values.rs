//! `first_value`, `last_value` and `any_value` for many groups. `arg_min`, `arg_max` and `DISTINCT ON` are planned as these.
//!
//! 1. Each group keeps the least [word](crate::arrays::words) of its first sort key. Without an order, a row's word is its number.
//! 2. The rows of a batch that have their group's least word are buffered as candidates.
//! 3. When there are many candidates, and at the end, they are compared by all keys, and one is kept for each group.
//!
//! The states are `DataFusion`'s: the value, the sort keys, and whether the group has a row.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute::{LexicographicalComparator, SortColumn, SortOptions, is_not_null};
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use super::buffered::BufferedRows;
use super::{check_all, passing};
use crate::NONE;
use crate::arrays::{fill_nulls, has_words, indices, lower_least, ordered_words, take};

/// Once more than `2 * groups + SPARE_CANDIDATES` rows are buffered, all but the best row of each group are dropped.
const SPARE_CANDIDATES: usize = 16 << 10;

pub(super) struct FirstValues {
    /// The sort order, chosen so that the row to return for each group sorts first.
    order: Vec<SortOptions>,
    is_last: bool,
    ignores_nulls: bool,
    seen_rows: u64,
    least_words: Vec<u64>,
    /// The rows that may still become a group's result. Their columns are the value, followed by the sort keys.
    candidates: BufferedRows,
}

impl FirstValues {
    pub(super) fn of(aggregate: &AggregateFunctionExpr) -> Option<Self> {
        let name = Some(aggregate.fun().name()).filter(|name| matches!(*name, "first_value" | "last_value" | "any_value"))?;
        let is_last = name == "last_value";
        let order: Vec<_> = aggregate.order_bys().iter().map(|key| if is_last { !key.options } else { key.options }).collect();
        let mut fields = aggregate.state_fields().ok()?;
        fields.pop();
        (fields.len() == 1 + order.len() && fields.iter().all(|field| has_words(field.data_type()))).then(|| Self {
            order,
            is_last,
            ignores_nulls: aggregate.ignore_nulls() || name == "any_value",
            seen_rows: 0,
            least_words: Vec::new(),
            candidates: BufferedRows::new(fields.iter().map(|field| field.data_type())),
        })
    }

    /// Returns a mask of the rows that may become a group's result.
    fn eligible(&self, values: &ArrayRef, filter: Option<&BooleanArray>) -> BooleanBuffer {
        let rows = passing(filter, values.nulls().filter(|_| self.ignores_nulls));
        rows.map_or_else(|| BooleanBuffer::new_set(values.len()), NullBuffer::into_inner)
    }

    /// Removes all candidates. Returns their columns, and the best candidate of each group or [`NONE`].
    fn take_best(&mut self) -> Result<(Vec<ArrayRef>, Vec<u32>)> {
        let (groups, columns) = self.candidates.take()?;
        let key = |(values, &options)| SortColumn { values: Arc::clone(values), options: Some(options) };
        let keys = LexicographicalComparator::try_new(&columns[1..].iter().zip(&self.order).map(key).collect::<Vec<_>>())?;
        let mut best = vec![NONE; self.least_words.len()];
        for (row, group) in groups.into_iter().enumerate() {
            let best = &mut best[group as usize];
            // Without `ORDER BY`, a group's latest candidate is its best, because a row is buffered only if it beats all earlier
            // candidates.
            if *best == NONE || self.order.is_empty() || keys.compare(row, *best as usize).is_lt() {
                *best = row as u32;
            }
        }
        Ok((columns, best))
    }
}

impl GroupsAccumulator for FirstValues {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.least_words.resize(groups, u64::MAX);
        let numbers = self.seen_rows..self.seen_rows + ids.len() as u64;
        self.seen_rows = numbers.end;
        let mut words = match self.order.first() {
            Some(&options) => ordered_words(&values[1], options)?,
            None => numbers.map(|number| if self.is_last { !number } else { number }).collect(),
        };
        let eligible = self.eligible(&values[0], filter);
        fill_nulls(&mut words, Some(&eligible.clone().into()), u64::MAX);
        let leading = &eligible & &lower_least(&mut self.least_words, ids, |id| id, &words);
        self.candidates.push(values, ids, Some(&leading.into()))?;
        if self.candidates.len() > 2 * groups + SPARE_CANDIDATES {
            let (columns, best) = self.take_best()?;
            let (ids, rows): (Vec<usize>, Vec<u32>) = best.into_iter().enumerate().filter(|&(_, row)| row != NONE).unzip();
            let rows = rows.into();
            self.candidates.push(&columns.iter().map(|column| take(column, &rows)).collect::<Result<Vec<_>>>()?, &ids, None)?;
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.update_batch(states, ids, Some(states[1 + self.order.len()].as_boolean()), groups)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        Ok(self.state(emit_to)?.swap_remove(0))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        check_all(emit_to)?;
        let (columns, best) = self.take_best()?;
        self.least_words = Vec::new();
        let best = indices(best);
        let has_row: ArrayRef = Arc::new(is_not_null(&best)?);
        columns.iter().map(|column| take(column, &best)).chain([Ok(has_row)]).collect()
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let has_row: ArrayRef = Arc::new(BooleanArray::from(self.eligible(&values[0], filter)));
        Ok([values, &[has_row]].concat())
    }

    fn size(&self) -> usize {
        self.least_words.capacity() * size_of::<u64>() + self.candidates.bytes()
    }
}
