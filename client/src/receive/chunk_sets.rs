//! Receives rows that the server sends as encoded column chunks instead of Arrow batches. The chunks for a range of rows form a
//! *chunk set*. Each set is reassembled from its messages, and then decoded in a background task.

#[cfg(feature = "encoded")]
mod decoder;

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::buffer::{Buffer, MutableBuffer};
use arrow::datatypes::SchemaRef;
use flightcache_proto::chunks::{ChunkSetPart, MAX_SET_BYTES};
use flightcache_proto::{Error, Result};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

#[cfg(feature = "encoded")]
use self::decoder::decode_set;
use crate::memory::{HeldBytes, ReceiveMemory};

/// Maximum number of sets of column chunks that are buffered for one response. One set is being read, and the other sets are
/// decoded ahead of the reader.
pub const SETS_AHEAD: usize = 4;
/// Maximum number of batches that are decoded ahead of the reader, for each set of column chunks.
const BATCHES_AHEAD: usize = 3;

/// The memory tracker, together with the guard that accounts for one received set of column chunks. `None` if memory is not
/// tracked.
type SetAccount = Option<(Arc<dyn ReceiveMemory>, HeldBytes)>;

/// A decoded batch, and the guard that accounts for its memory until the reader takes the batch.
type HeldBatch = (RecordBatch, Option<HeldBytes>);

/// A queue of the sets of column chunks that a response has delivered, but that the reader has not consumed yet.
#[derive(Debug, Default)]
pub(super) struct ChunkSetQueue {
    memory: Option<Arc<dyn ReceiveMemory>>,
    partial: Option<PartialChunkSet>,
    decoding: VecDeque<DecodeTask>,
    /// Number of rows that the server still has to resend. If the server aborts a set of column chunks midway, it must send
    /// that set's rows as record batches before anything else.
    missing_rows: u64,
}

/// A set of column chunks that spans several messages, not all of which have arrived yet.
#[derive(Debug)]
struct PartialChunkSet {
    /// The header of the first message of this set of column chunks.
    announced: ChunkSetPart,
    bytes: MutableBuffer,
    account: SetAccount,
}

/// A task that decodes a set of column chunks into batches. Dropping it stops the decoding before the next batch.
#[derive(Debug)]
struct DecodeTask {
    batches: mpsc::Receiver<Result<HeldBatch>>,
    _task: AbortOnDropHandle<()>,
}

impl ChunkSetQueue {
    /// Creates the queue of a response whose column chunks are accounted for in `memory`.
    pub(super) fn new(memory: Option<Arc<dyn ReceiveMemory>>) -> Self {
        Self { memory, ..Self::default() }
    }

    /// Returns whether all completely received sets of column chunks have been read.
    pub(super) fn is_empty(&self) -> bool {
        self.decoding.is_empty()
    }

    /// Returns whether the queue can take another set of column chunks.
    pub(super) fn has_room(&self) -> bool {
        self.decoding.len() < SETS_AHEAD
    }

    /// Returns whether no set of column chunks is partly received.
    pub(super) fn is_complete(&self) -> bool {
        self.partial.is_none()
    }

    /// Returns whether the server has aborted a set of column chunks, and has not yet resent all of its rows as record batches.
    pub(super) fn awaits_rows(&self) -> bool {
        self.missing_rows > 0
    }

    /// Counts rows that came as a record batch.
    pub(super) fn received(&mut self, rows: usize) {
        self.missing_rows = self.missing_rows.saturating_sub(rows as u64);
    }

    /// Adds a part of a set of column chunks. The last part starts the set's decoding. Must be called within a Tokio runtime.
    pub(super) fn push(&mut self, part: &ChunkSetPart, body: &Buffer, schema: &SchemaRef) -> Result<()> {
        let PartialChunkSet { announced, mut bytes, account } = match self.partial.take() {
            Some(partial) => partial,
            None if self.awaits_rows() => return Err(malformed(part, "rows are missing from an earlier, abandoned chunk set")),
            None if part.total_bytes > MAX_SET_BYTES => {
                return Err(malformed(part, &format!("{} bytes, more than {MAX_SET_BYTES}", part.total_bytes)));
            }
            None => PartialChunkSet {
                account: self.memory.as_ref().map(|memory| (Arc::clone(memory), memory.hold(part.total_bytes))),
                bytes: MutableBuffer::with_capacity(part.total_bytes as usize),
                announced: part.clone(),
            },
        };
        let of_set = ChunkSetPart { offset: 0, is_abandoned: false, ..part.clone() };
        if part.offset != bytes.len() as u64 || of_set != announced {
            return Err(malformed(&announced, "its parts do not follow each other"));
        }
        if part.is_abandoned {
            self.missing_rows = announced.rows.saturating_sub(announced.skipped_rows);
            return Ok(());
        }
        if body.len() as u64 > announced.total_bytes - part.offset {
            return Err(malformed(&announced, "its parts are longer than it announced"));
        }
        bytes.extend_from_slice(body);
        if (bytes.len() as u64) < announced.total_bytes {
            self.partial = Some(PartialChunkSet { announced, bytes, account });
        } else {
            self.decoding.push_back(DecodeTask::start(announced, bytes.into(), Arc::clone(schema), account));
        }
        Ok(())
    }

    /// Returns the next batch of the oldest set of column chunks, or `None` when that set is finished. This method is cancel
    /// safe.
    pub(super) async fn next_batch(&mut self) -> Option<Result<RecordBatch>> {
        let decoding = self.decoding.front_mut()?;
        if let Some(batch) = decoding.batches.recv().await {
            return Some(batch.map(|(batch, _)| batch));
        }
        self.decoding.pop_front();
        None
    }
}

fn what(part: &ChunkSetPart) -> String {
    format!("{} row group {}", part.url, part.row_group)
}

fn malformed(part: &ChunkSetPart, why: &str) -> Error {
    Error::internal(format!("{}: the server's chunks cannot be put together: {why}", what(part)))
}

impl DecodeTask {
    fn start(announced: ChunkSetPart, set: Buffer, schema: SchemaRef, account: SetAccount) -> Self {
        let (sender, batches) = mpsc::channel(BATCHES_AHEAD);
        let task = tokio::spawn(async move { decode_set(announced, set, schema, account, &sender).await });
        Self { batches, _task: AbortOnDropHandle::new(task) }
    }
}

/// A stub for builds without the `encoded` feature. It is never called, because such builds never request encoded column
/// chunks.
#[cfg(not(feature = "encoded"))]
async fn decode_set(announced: ChunkSetPart, _: Buffer, _: SchemaRef, _: SetAccount, sender: &mpsc::Sender<Result<HeldBatch>>) {
    let message = format!("{}: decoding column chunks needs the cargo feature `encoded`", what(&announced));
    drop(sender.send(Err(Error::new(flightcache_proto::ErrorKind::Unsupported, message))).await);
}
