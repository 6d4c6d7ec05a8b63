//! Gathers batches of any size into row groups.
//!
//! 1. Batches are queued until there is enough data to justify spawning a task.
//! 2. The task copies a *slice* of a few MiB from the queue, in the stored types. That joins small batches and splits large ones.
//! 3. Slices make a row group, until it has enough rows or bytes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch};
use flightcache_datafusion::schema::fixed_bytes;
use flightcache_piece::{PIECE_ROWS, held_bytes};
use flightcache_proto::scan::MAX_ROW_BYTES;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::TryStreamExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::Batches;
use crate::budget::{Budget, GatheringShare};
use crate::layout::{Column, WriteLayout};
use crate::size::{expanded_bytes, sum};

const MAX_ROWS: usize = 16 * PIECE_ROWS;
/// Target size of a row group in Arrow bytes. A table of more than [`WIDE_LEAVES`] columns gets twice as much, since each row
/// group adds much to its footer.
const TARGET_BYTES: usize = 32 << 20;
const WIDE_LEAVES: usize = 256;
const SLICES_IN_A_GROUP: usize = 8;
/// Number of bytes of input batches that are queued before they are copied into a row group. A row group may also grow to this
/// size before it counts against the memory that all writes share.
const OWN_BYTES: usize = 1 << 20;
/// Approximate bytes that an array takes in addition to its buffers.
const ARRAY_BYTES: usize = 256;
/// Interval at which a write that is waiting for input checks whether its memory allowance for buffered rows has shrunk.
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct RowGroup {
    /// The slices of each column.
    pub(super) columns: Vec<Vec<ArrayRef>>,
    pub(super) rows: usize,
    pub(super) bytes: usize,
    pub(super) reservation: Option<OwnedSemaphorePermit>,
}

pub(super) struct RowGroups<'a> {
    url: &'a str,
    budget: &'a Budget,
    layout: Arc<WriteLayout>,
    leaves: usize,
    /// The put's share of the memory for gathering rows, or `None` while the put is small.
    share: Option<GatheringShare>,
    /// The input stream, or `None` after it has ended.
    input: Option<Batches>,
    queue: VecDeque<RecordBatch>,
    /// Bytes that have been queued since the queue was last empty.
    queued_bytes: usize,
}

impl<'a> RowGroups<'a> {
    pub(super) fn new(url: &'a str, budget: &'a Budget, layout: Arc<WriteLayout>, input: Batches) -> Self {
        Self {
            url,
            budget,
            leaves: layout.leaves(),
            layout,
            share: None,
            input: Some(input),
            queue: VecDeque::new(),
            queued_bytes: 0,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<RowGroup>> {
        let mut group = RowGroup { columns: vec![Vec::new(); self.layout.columns.len()], ..RowGroup::default() };
        while group.rows < MAX_ROWS && group.bytes < self.target_bytes() {
            let Ok(received) = timeout(PATIENCE, self.receive()).await else { continue };
            received?;
            if self.queue.is_empty() {
                break;
            }
            self.add_slice(&mut group, OWN_BYTES.max(self.target_bytes() / SLICES_IN_A_GROUP)).await?;
            if self.share.is_none() && group.bytes > OWN_BYTES {
                self.share = Some(self.budget.gathering_share());
            }
        }
        if group.bytes > OWN_BYTES {
            // Reserve extra memory for a very large value, which is copied several times during encoding.
            group.reservation = self.budget.reserve_row_group(group.bytes + 3 * group.bytes / group.rows).await;
        }
        Ok((group.rows > 0).then_some(group))
    }

    fn target_bytes(&self) -> usize {
        let alone = if self.leaves > WIDE_LEAVES { 2 * TARGET_BYTES } else { TARGET_BYTES };
        self.share.as_ref().map_or(alone, |share| share.bytes().min(alone))
    }

    /// Reads input batches into the queue. This method is cancel safe.
    async fn receive(&mut self) -> Result<()> {
        while self.queued_bytes < OWN_BYTES
            && let Some(input) = &mut self.input
        {
            tokio::task::consume_budget().await;
            let columns = self.layout.inputs;
            match input.try_next().await? {
                None => self.input = None,
                Some(batch) if batch.num_columns() != columns => {
                    let message = format!("{}: a batch has {} columns, and the schema {columns}", self.url, batch.num_columns());
                    return Err(Error::invalid(message));
                }
                Some(batch) if batch.num_rows() > 0 => {
                    // Cap the number of columns whose per-array overhead is counted. In a very wide table, the overhead of a
                    // single one-row batch would otherwise fill the queue, leaving no room to collect and merge small batches.
                    self.queued_bytes += held_bytes(batch.columns()) + self.leaves.min(WIDE_LEAVES) * ARRAY_BYTES;
                    self.queue.push_back(batch);
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    async fn add_slice(&mut self, group: &mut RowGroup, max_bytes: usize) -> Result<()> {
        let layout = Arc::clone(&self.layout);
        let mut queue = std::mem::take(&mut self.queue);
        let max_rows = MAX_ROWS - group.rows;
        let slice = move || {
            let batches = take_rows(&layout, &mut queue, max_rows, max_bytes)?;
            let gather = |column: &Column| column.gather(&batches);
            for (column, stated) in &layout.partitions {
                column.check_partition(&gather(column)?, stated.as_deref())?;
            }
            let arrays = layout.columns.iter().map(gather).collect::<Result<Vec<_>>>()?;
            Ok((held_bytes(&arrays), arrays, queue))
        };
        let (bytes, arrays, queue) = self.budget.compute(self.url, slice).await?;
        if queue.is_empty() {
            self.queued_bytes = 0;
        }
        self.queue = queue;
        group.rows += arrays[0].len();
        group.bytes += bytes + self.leaves * ARRAY_BYTES;
        for (column, array) in group.columns.iter_mut().zip(arrays) {
            column.push(array);
        }
        Ok(())
    }
}

/// Takes at most `max_rows` rows and `max_bytes` bytes from the front of `queue`, but at least one row.
fn take_rows(
    layout: &WriteLayout,
    queue: &mut VecDeque<RecordBatch>,
    mut max_rows: usize,
    mut max_bytes: usize,
) -> Result<Vec<RecordBatch>> {
    let mut taken = Vec::new();
    while max_rows > 0
        && let Some(batch) = queue.front_mut()
    {
        let mut rows = batch.num_rows().min(max_rows);
        let mut bytes = bytes_of(layout, batch, rows, max_bytes);
        if bytes > max_bytes && !taken.is_empty() {
            break;
        }
        while bytes > max_bytes && rows > 1 {
            rows = rows.div_ceil(2);
            bytes = bytes_of(layout, batch, rows, max_bytes);
        }
        if bytes > max_bytes && bytes_of(layout, batch, 1, MAX_ROW_BYTES) + batch.num_columns() * 16 > MAX_ROW_BYTES {
            return Err(row_too_large(batch));
        }
        max_rows -= rows;
        max_bytes = max_bytes.saturating_sub(bytes);
        if rows < batch.num_rows() {
            taken.push(batch.slice(0, rows));
            *batch = batch.slice(rows, batch.num_rows() - rows);
            break;
        }
        taken.extend(queue.pop_front());
    }
    Ok(taken)
}

/// Returns the size in bytes of the first `rows` rows of a batch in the stored types, or `limit + 1` if it exceeds `limit`.
fn bytes_of(layout: &WriteLayout, batch: &RecordBatch, rows: usize, limit: usize) -> usize {
    let columns = layout.columns.iter().chain(layout.partitions.iter().map(|(column, _)| column));
    let sizes = columns.map(|column| match column.input.map(|at| batch.column(at)) {
        Some(array) if !array.data_type().is_null() => expanded_bytes(array, 0..rows, limit),
        _ => rows.saturating_mul(fixed_bytes(column.physical.data_type()) as usize),
    });
    sum(sizes, limit).min(limit + 1)
}

fn row_too_large(batch: &RecordBatch) -> Error {
    let widest = (0..batch.num_columns()).max_by_key(|&at| expanded_bytes(batch.column(at), 0..1, MAX_ROW_BYTES));
    let name = batch.schema_ref().field(widest.unwrap_or_default()).name();
    let message = format!("one row exceeds the limit of {} MiB; its widest column is {name:?}", MAX_ROW_BYTES >> 20);
    Error::new(ErrorKind::ResourceExhausted, message)
}
