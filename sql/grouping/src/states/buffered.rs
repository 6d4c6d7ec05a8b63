//! Buffers the arguments of an aggregate together with their groups.

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, new_empty_array};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::{cast, concat, filter};
use arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::GroupsAccumulatorAdapter;
use flightcache_piece::{compact, held_bytes};

use crate::arrays::slices;

/// Rows are buffered until there are this many per group on average, so that each call of a group's accumulator processes many
/// rows.
const ROWS_PER_GROUP: usize = 32;
/// Number of buffered rows at which the buffer is flushed to the per-group accumulators, however many groups there are.
const MAX_DEFERRED_ROWS: usize = 256 << 10;

pub(super) struct BufferedRows {
    /// The group of each row.
    groups: Vec<u32>,
    /// The arrays of each column. The first array is empty, and gives the column's type.
    columns: Vec<Vec<ArrayRef>>,
    column_bytes: usize,
}

impl BufferedRows {
    pub(super) fn new<'a>(types: impl IntoIterator<Item = &'a DataType>) -> Self {
        Self { groups: Vec::new(), columns: types.into_iter().map(|of| vec![new_empty_array(of)]).collect(), column_bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.groups.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.groups.capacity() * size_of::<u32>() + self.column_bytes
    }

    /// Adds the rows of a batch that the mask `rows` selects. Columns beyond those of this buffer are ignored.
    pub(super) fn push(&mut self, columns: &[ArrayRef], ids: &[usize], rows: Option<&NullBuffer>) -> Result<()> {
        match rows {
            Some(rows) if rows.null_count() == rows.len() => return Ok(()),
            Some(rows) => self.groups.extend(rows.valid_indices().map(|row| ids[row] as u32)),
            None => self.groups.extend(ids.iter().map(|&id| id as u32)),
        }
        let rows = rows.map(|rows| BooleanArray::from(rows.inner().clone()));
        for (arrays, column) in self.columns.iter_mut().zip(columns) {
            let selected = rows.as_ref().map_or_else(|| Ok(Arc::clone(column)), |rows| filter(column, rows))?;
            let kept = [compact(cast(&selected, arrays[0].data_type())?)];
            self.column_bytes += held_bytes(&kept);
            arrays.extend(kept);
        }
        Ok(())
    }

    /// Removes all rows, and returns their groups and columns.
    pub(super) fn take(&mut self) -> Result<(Vec<u32>, Vec<ArrayRef>)> {
        let mut columns = Vec::new();
        for arrays in &mut self.columns {
            columns.push(concat(&arrays.iter().map(AsRef::as_ref).collect::<Vec<_>>())?);
            arrays.truncate(1);
        }
        self.column_bytes = 0;
        Ok((std::mem::take(&mut self.groups), columns))
    }
}

/// Orders rows by their groups, with a stable counting sort. Returns the offset of each of the `count` groups, and the rows.
pub(super) fn by_group(groups: &[u32], count: usize) -> (OffsetBuffer<i32>, Vec<u32>) {
    let mut places = vec![0_i32; count + 1];
    for &group in groups {
        places[group as usize + 1] += 1;
    }
    let mut start = 0;
    for place in &mut places {
        start += std::mem::replace(place, start);
    }
    let mut rows = vec![0; groups.len()];
    for (row, &group) in (0..).zip(groups) {
        let place = &mut places[group as usize + 1];
        rows[*place as usize] = row;
        *place += 1;
    }
    (OffsetBuffer::new(places.into()), rows)
}

/// Coalesces small batches for an aggregate that has an accumulator for each group. Such an accumulator has a high cost per call:
/// a t-digest, for example, is merged in each call.
pub(super) struct Deferred {
    inner: GroupsAccumulatorAdapter,
    rows: Option<BufferedRows>,
    groups: usize,
}

impl Deferred {
    pub(super) fn new(inner: GroupsAccumulatorAdapter) -> Self {
        Self { inner, rows: None, groups: 0 }
    }

    /// Flushes the buffered rows to the accumulators, and returns the accumulators.
    fn flushed(&mut self) -> Result<&mut GroupsAccumulatorAdapter> {
        if let Some(mut rows) = self.rows.take() {
            let (groups, columns) = rows.take()?;
            let ids: Vec<usize> = groups.into_iter().map(|group| group as usize).collect();
            self.inner.update_batch(&columns, &ids, None, self.groups)?;
        }
        Ok(&mut self.inner)
    }
}

impl GroupsAccumulator for Deferred {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        let types = || values.iter().map(|values| values.data_type());
        if ids.len() >= groups * ROWS_PER_GROUP || filter.is_some() || !types().all(DataType::is_primitive) {
            return self.flushed()?.update_batch(values, ids, filter, groups);
        }
        // This creates the accumulators of new groups, so that their memory counts from now on.
        if std::mem::replace(&mut self.groups, groups) != groups {
            self.inner.update_batch(&slices(values, &(0..0)), &[], None, groups)?;
        }
        let rows = self.rows.get_or_insert_with(|| BufferedRows::new(types()));
        rows.push(values, ids, None)?;
        if rows.len() >= MAX_DEFERRED_ROWS.min(groups * ROWS_PER_GROUP) { self.flushed().map(drop) } else { Ok(()) }
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.flushed()?.merge_batch(states, ids, groups)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        self.flushed()?.evaluate(emit_to)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.flushed()?.state(emit_to)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        self.inner.convert_to_state(values, filter)
    }

    fn size(&self) -> usize {
        self.inner.size() + self.rows.as_ref().map_or(0, BufferedRows::bytes)
    }
}
