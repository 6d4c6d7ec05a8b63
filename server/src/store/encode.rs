//! What becomes of chunks that a second request uses, behind the answers: they are encoded, which takes twice as long as decoding them and
//! makes all later uses several times as fast, and written to disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::datatypes::DataType;
use flightcache_piece::{Chunk, Encoding, ParquetChunk, PieceList};
use flightcache_proto::Result;

use super::{ChunkKey, ResidentChunk, RowGroupRef, Store};
use crate::catalog::panicked;
use crate::disk::WriteReason;
use crate::memory::{Pinned, Reservation};

/// What is encoded may take so many times the bytes of its Parquet pages: it is faster, but what does not fit is slowest.
const MAX_GROWTH: u64 = 4;
/// As Arrow, a chunk may be so many times its Parquet bytes: of one that unfolds into more, there would be no end.
const MAX_UNFOLDING: u64 = 256;
/// And so many bytes in any case.
const MIN_UNFOLDED_BYTES: u64 = 64 << 20;

/// What came of encoding a chunk.
enum EncodeOutcome {
    Pieces(PieceList, Reservation),
    /// It unfolds into too much.
    TooLarge,
    /// There is no memory to spare for it.
    Postponed,
}

impl Store {
    /// Has a chunk that is of use encoded, if it rests as Parquet, by a task of its own; then it is written to disk.
    pub(super) fn settle_later(self: &Arc<Self>, key: &ChunkKey, entry: &Pinned<ResidentChunk>, group: &RowGroupRef) {
        if entry.is_settled.load(Ordering::Relaxed) || entry.is_settled.swap(true, Ordering::Relaxed) {
            return;
        }
        entry.is_reused.store(true, Ordering::Relaxed);
        if !matches!(entry.chunk, Chunk::Parquet(_)) {
            self.write_to_disk(key, entry, WriteReason::Reused, None);
            return;
        }
        // In this order: who forgets it removes it from memory before the count changes.
        let forget_count = Some(self.disk.forget_count()).filter(|_| self.is_in_memory(key, entry));
        let (store, key, entry) = (Arc::clone(self), key.clone(), Arc::downgrade(entry));
        let data_type = group.footer.schema.field(key.root_column()).data_type().clone();
        tokio::spawn(async move {
            // Few at a time ask for cores, so that readers wait for few; the others hold no memory meanwhile.
            let Ok(_turn) = store.encoders.acquire().await else { return };
            let Some(entry) = entry.upgrade() else { return };
            let Chunk::Parquet(chunk) = &entry.chunk else { return };
            match store.encode(&key, chunk.clone(), &data_type).await {
                Ok(EncodeOutcome::Pieces(pieces, reservation)) => {
                    let resident = entry.reshaped(Chunk::Pieces(pieces));
                    let weight = resident.weight_bytes();
                    if weight > entry.weight_bytes().saturating_mul(MAX_GROWTH) {
                        store.write_to_disk(&key, &entry, WriteReason::Reused, forget_count);
                        return;
                    }
                    let encoded = if store.is_in_memory(&key, &entry) {
                        store.chunks.replace(&key, &entry, resident, weight, Some(reservation))
                    } else {
                        // Evicted meanwhile. The disk may have room for it.
                        drop(reservation);
                        Some(store.chunks.detached(resident, weight))
                    };
                    if let Some(encoded) = encoded {
                        store.metrics.encoded_chunks.inc();
                        store.write_to_disk(&key, &encoded, WriteReason::Improved, forget_count);
                    }
                }
                Ok(EncodeOutcome::TooLarge) => drop(store.write_to_disk(&key, &entry, WriteReason::Reused, forget_count)),
                // A later use may have it encoded, unless it is evicted before.
                Ok(EncodeOutcome::Postponed) => {
                    store.write_to_disk(&key, &entry, WriteReason::Reused, forget_count);
                    entry.is_settled.store(false, Ordering::Relaxed);
                }
                // Whoever reads it is told.
                Err(error) => tracing::debug!(url = &*key.object.url, row_group = key.row_group, cause = %error, "not encoded"),
            }
        });
    }

    /// A chunk in pieces. Between them, whoever waits for a core has it.
    async fn encode(&self, key: &ChunkKey, chunk: ParquetChunk, data_type: &DataType) -> Result<EncodeOutcome> {
        let most_bytes = (chunk.weight_bytes() as u64).saturating_mul(MAX_UNFOLDING).max(MIN_UNFOLDED_BYTES);
        // It takes about as much as it is now. Nothing is evicted for it.
        let Some(mut reservation) = self.memory.try_reserve_free(chunk.weight_bytes() as u64) else {
            return Ok(EncodeOutcome::Postponed);
        };
        let mut encoding = Encoding::begin(&chunk, data_type)?;
        loop {
            let Ok(permit) = Arc::clone(&self.cpu).acquire_owned().await else { return Ok(EncodeOutcome::Postponed) };
            if self.memory.is_awaited() {
                return Ok(EncodeOutcome::Postponed);
            }
            let step = move || {
                let _permit = permit;
                let is_over = encoding.step()?;
                Ok((encoding, is_over))
            };
            let stepped = tokio::task::spawn_blocking(step).await;
            let is_over;
            (encoding, is_over) = stepped.unwrap_or_else(|panic| Err(panicked(&key.object.url, "encoding", panic)))?;
            if encoding.plain_bytes() as u64 > most_bytes {
                return Ok(EncodeOutcome::TooLarge);
            }
            let more = (encoding.weight_bytes() as u64).saturating_sub(reservation.bytes());
            if !reservation.try_grow(more) {
                return Ok(EncodeOutcome::Postponed);
            }
            if is_over {
                return Ok(EncodeOutcome::Pieces(encoding.finish(), reservation));
            }
        }
    }
}
