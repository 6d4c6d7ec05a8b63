//! Rows that come as column chunks: put together from the parts of their set, then decoded beside the tasks that receive.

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

/// Chunk sets that an answer holds at most: one is being read, the others are decoded until their reader comes.
pub const SETS_AHEAD: usize = 4;
/// Batches of a set that are being decoded, or wait for their reader.
const BATCHES_AHEAD: usize = 3;

/// What accounts for a set, if anything does, and keeps the set's own bytes accounted.
type SetAccount = Option<(Arc<dyn ReceiveMemory>, HeldBytes)>;

/// Rows, and what keeps them accounted until their reader has them.
type HeldBatch = (RecordBatch, Option<HeldBytes>);

/// The chunk sets of an answer that are not read yet.
#[derive(Debug, Default)]
pub(super) struct ChunkSetQueue {
    memory: Option<Arc<dyn ReceiveMemory>>,
    partial: Option<PartialChunkSet>,
    decoding: VecDeque<DecodeTask>,
    /// Rows of an abandoned set that have to come as record batches before anything else does.
    missing_rows: u64,
}

/// A set of which parts are missing.
#[derive(Debug)]
struct PartialChunkSet {
    /// What announced its first part.
    announced: ChunkSetPart,
    bytes: MutableBuffer,
    account: SetAccount,
}

/// A set on its way into batches. Dropped, it stops before the next one.
#[derive(Debug)]
struct DecodeTask {
    batches: mpsc::Receiver<Result<HeldBatch>>,
    _task: AbortOnDropHandle<()>,
}

impl ChunkSetQueue {
    /// Of an answer for which `memory` accounts.
    pub(super) fn new(memory: Option<Arc<dyn ReceiveMemory>>) -> Self {
        Self { memory, ..Self::default() }
    }

    /// Whether all that came has been read.
    pub(super) fn is_empty(&self) -> bool {
        self.decoding.is_empty()
    }

    /// Whether parts of another set may come.
    pub(super) fn has_room(&self) -> bool {
        self.decoding.len() < SETS_AHEAD
    }

    /// Whether no set is cut off.
    pub(super) fn is_complete(&self) -> bool {
        self.partial.is_none()
    }

    /// Whether rows of an abandoned set are still to come.
    pub(super) fn awaits_rows(&self) -> bool {
        self.missing_rows > 0
    }

    /// Counts rows that came as a record batch.
    pub(super) fn received(&mut self, rows: usize) {
        self.missing_rows = self.missing_rows.saturating_sub(rows as u64);
    }

    /// Takes a part; the last one of a set starts its decoding. Runs within Tokio.
    pub(super) fn push(&mut self, part: &ChunkSetPart, body: &Buffer, schema: &SchemaRef) -> Result<()> {
        let PartialChunkSet { announced, mut bytes, account } = match self.partial.take() {
            Some(partial) => partial,
            None if self.awaits_rows() => return Err(malformed(part, "rows are missing of an abandoned set before it")),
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
            return Err(malformed(&announced, "its parts are longer than it"));
        }
        bytes.extend_from_slice(body);
        if (bytes.len() as u64) < announced.total_bytes {
            self.partial = Some(PartialChunkSet { announced, bytes, account });
        } else {
            self.decoding.push_back(DecodeTask::start(announced, bytes.into(), Arc::clone(schema), account));
        }
        Ok(())
    }

    /// The next batch of the oldest set; `None` once it is through. May be dropped while it waits.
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

/// Never runs: without a decoder, no request accepts chunk sets.
#[cfg(not(feature = "encoded"))]
async fn decode_set(announced: ChunkSetPart, _: Buffer, _: SchemaRef, _: SetAccount, sender: &mpsc::Sender<Result<HeldBatch>>) {
    let message = format!("{}: decoding column chunks needs the cargo feature `encoded`", what(&announced));
    drop(sender.send(Err(Error::new(flightcache_proto::ErrorKind::Unsupported, message))).await);
}
