//! Reading a shard.
//!
//! 1. Each row range (run) of the shard becomes a request (share) to a server that owns its row group. Several requests are
//!    prefetched.
//! 2. A task collects the shares' rows in a buffer, shuffles the buffer, and cuts it into batches. Without a seed, a buffer is
//!    one batch.
//! 3. A buffer's worth of batches waits for the reader, while the task fills the next buffer.
//!
//! A resumed read starts with the buffer that holds its first batch. Dropping the stream ends the task, and cancels its
//! requests. An error or a panic of the task is the stream's last item.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use arrow::error::ArrowError;
use flightcache_proto::{Error, ErrorKind, ObjectShare, Part, Result, Share, Slot, Ticket};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::buffer::Buffer;
use super::cut::Run;
use super::{BATCH_BYTES, BUFFER_BYTES, Progress, Shard, ShardState};
use crate::client::Client;
use crate::receive::{Payload, Transfer};
use crate::share::{self, ShareRequest};

/// Minimum number of row group requests that a shard's reader keeps in flight. If row groups are small, the reader sends more
/// requests, up to a maximum, to fill its shuffle buffer.
const MIN_SHARES_AHEAD: u64 = 4;
const MAX_SHARES_AHEAD: u64 = 32;
const MAX_BATCHES_AHEAD: u64 = 1_024;
const BATCHES_CUT_TOGETHER: u64 = 128;
/// Maximum number of row numbers in one request.
const MAX_ROW_NUMBERS: u64 = 65_536;

/// The batches of a [`Shard`]. Dropping the stream cancels the work on both the client and the server.
pub struct ShardStream {
    schema: SchemaRef,
    state: ShardState,
    batches: BoxStream<'static, Result<(RecordBatch, Progress)>>,
}

impl ShardStream {
    /// Returns the schema of the batches.
    pub fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    /// Returns the state after the batches that the stream has yielded so far.
    pub fn state(&self) -> ShardState {
        self.state.clone()
    }
}

impl Stream for ShardStream {
    type Item = Result<RecordBatch>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some((batch, progress)) = ready!(self.batches.poll_next_unpin(cx)?) else { return Poll::Ready(None) };
        self.state.progress = progress;
        Poll::Ready(Some(Ok(batch)))
    }
}

impl Client {
    /// Reads a shard from the owners of its row groups. It fails with [`ErrorKind::Changed`] if a file was overwritten, and the
    /// version of the snapshot is no longer cached. [The module](crate::shards) has an example.
    pub fn read_shard(&self, shard: &Shard) -> Result<ShardStream> {
        shard.check()?;
        let Ticket::Share(template) = Ticket::parse(&shard.header.ticket)? else {
            return Err(Error::invalid("the shard's ticket does not describe a part of a scan"));
        };
        let schema = shard.schema()?;
        let (sender, mut receiver) = mpsc::channel(shard.start.buffer_batches.min(MAX_BATCHES_AHEAD) as usize);
        let rows = rows(self.clone(), shard.clone(), template);
        let batches = batches(shard.clone(), Arc::clone(&schema), rows);
        let send_all = async move {
            let mut batches = pin!(batches);
            while let Some(batch) = batches.next().await
                && sender.send(batch).await.is_ok()
            {}
        };
        let batches = async_stream::try_stream! {
            let task = AbortOnDropHandle::new(tokio::spawn(send_all));
            while let Some(batch) = receiver.recv().await {
                yield batch?;
            }
            task.await.map_err(|e| Error::internal(format!("reading a shard panicked: {e}")))?;
        };
        Ok(ShardStream { schema, state: shard.state(), batches: batches.boxed() })
    }
}

/// A batch read from one of a shard's row ranges. `run` is the index of that range, and `row` is the number of rows read from
/// it before this batch.
struct RunRows {
    run: usize,
    row: u64,
    rows: RecordBatch,
}

/// Reads the shard's row ranges in order. A resumed shard starts at the position saved in its checkpoint, which is the start of
/// a shuffle buffer.
fn rows(client: Client, shard: Shard, template: Share) -> impl Stream<Item = Result<RunRows>> + Send {
    let Progress { run: first_run, row: first_row, .. } = shard.start.progress;
    let (row_groups, bytes) = shard.size();
    let ahead = (BUFFER_BYTES.saturating_mul(row_groups) / bytes.max(1)).clamp(MIN_SHARES_AHEAD, MAX_SHARES_AHEAD);
    // When resuming without a filter, the request leaves out the rows that were already delivered. With a filter, their
    // positions are unknown, so they are read again and discarded.
    let left_out = if shard.batches.is_some() { first_row } else { 0 };
    let requests = shard.runs.into_iter().enumerate().skip(first_run).flat_map(move |(at, mut run)| {
        run.rows.start += if at == first_run { left_out } else { 0 };
        let (url, version) = shard.objects[run.object].clone();
        let slot = Some(Slot::of(&url, Part::RowGroup(run.row_group)));
        let objects = vec![ObjectShare { url, version, row_groups: Some(vec![run.row_group]) }];
        shares(Share { objects, ..template.clone() }, run)
            .map(move |share| (at, ShareRequest::new(Ticket::Share(share).encode(), slot, true)))
    });
    async_stream::try_stream! {
        let mut payloads = pin!(share::read_ahead(client, Box::new(requests) as Requests, Transfer::Chunks, Arc::default(), ahead as usize));
        let mut last_run = first_run;
        let mut end = left_out;
        while let Some((run, payload)) = payloads.try_next().await? {
            let Payload::Batch(rows) = payload else { continue };
            let row = if run == last_run { end } else { 0 };
            last_run = run;
            end = row + rows.num_rows() as u64;
            let from = if run == first_run { row.max(first_row) } else { row };
            if from < end {
                yield RunRows { run, row: from, rows: rows.slice((from - row) as usize, (end - from) as usize) };
            }
        }
    }
}

type Requests = Box<dyn Iterator<Item = (usize, ShareRequest)> + Send>;

/// Returns the requests that read `run`, a range of rows within one row group. `whole` is the request for that entire row
/// group.
///
/// A run that starts in the middle of its row group is requested by row numbers, so that the earlier rows are not read.
fn shares(whole: Share, run: Run) -> impl Iterator<Item = Share> {
    let is_from_start = run.rows.start == run.group_rows.start;
    let step = if is_from_start { run.len().max(1) } else { (BATCH_BYTES / run.row_bytes.max(1)).clamp(1, MAX_ROW_NUMBERS) };
    run.rows.clone().step_by(step as usize).map(move |start| {
        let mut share = whole.clone();
        if is_from_start {
            share.scan.limit = (run.rows != run.group_rows).then_some(run.len());
        } else {
            share.scan.rows = Some((start..run.rows.end.min(start.saturating_add(step))).collect());
        }
        share
    })
}

/// Groups rows into the shard's output batches. Each batch is paired with the position from which a read would resume after
/// that batch.
fn batches(
    shard: Shard,
    schema: SchemaRef,
    rows: impl Stream<Item = Result<RunRows>> + Send,
) -> impl Stream<Item = Result<(RecordBatch, Progress)>> + Send {
    let sizes = shard.batch_sizes();
    let ShardState { index, seed, batch_rows, buffer_batches, mut progress, .. } = shard.start;
    let all_batches = shard.batches;
    drop(shard);
    let buffer_batches = if seed.is_some() { buffer_batches } else { 1 };
    let failed =
        |e: ArrowError| Error::new(ErrorKind::ResourceExhausted, format!("rows do not fit one batch; lower batch_rows: {e}"));
    async_stream::try_stream! {
        let mut rows = pin!(rows.fuse());
        let mut rest = None;
        while all_batches.is_none_or(|all| progress.batches < all) {
            // The next shuffle buffer holds the batches with the numbers `first..end`. It holds fewer batches if the input runs
            // out.
            let first = progress.batches - progress.batches % buffer_batches;
            let end = first + buffer_batches;
            let offset = |batch: u64| (sizes.rows_of(batch) - sizes.rows_of(first)) as usize;
            let mut parts = Vec::new();
            let mut missing = offset(end);
            let mut after = Progress { batches: end, ..progress };
            while missing > 0 {
                let next = if rest.is_some() { rest.take() } else { rows.try_next().await? };
                let Some(RunRows { run, row, rows }) = next else { break };
                let taken = missing.min(rows.num_rows());
                missing -= taken;
                after = Progress { run, row: row + taken as u64, ..after };
                parts.push(rows.slice(0, taken));
                rest = (taken < rows.num_rows()).then(|| RunRows { run, row: after.row, rows: rows.slice(taken, rows.num_rows() - taken) });
            }
            if missing > 0 && all_batches.is_some() {
                Err(Error::new(ErrorKind::Changed, "the shard has fewer rows than when it was cut"))?;
            }
            let buffer = Buffer::new(&schema, parts, seed.map(|seed| [seed, index as u64, first])).map_err(failed)?;
            let last = all_batches.unwrap_or(first + (buffer.rows() as u64).div_ceil(batch_rows)).min(end);
            while progress.batches < last {
                let together = progress.batches..last.min(progress.batches + BATCHES_CUT_TOGETHER);
                let ranges: Vec<_> = together.map(|batch| offset(batch)..offset(batch + 1).min(buffer.rows())).collect();
                for batch in buffer.batches(&ranges).map_err(failed)? {
                    let batches = progress.batches + 1;
                    progress = if batches == end { after } else { Progress { batches, ..progress } };
                    yield (batch, progress);
                }
            }
            if missing > 0 {
                break;
            }
        }
    }
}
