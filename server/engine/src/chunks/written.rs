//! Caching the row groups of an object that was just written, from the writer's bytes.

use std::ops::Range;

use bytes::Bytes;
use flightcache_object::ByteSegments;
use flightcache_piece::Chunk;
use flightcache_proto::{Error, Result};
use flightcache_tiers::disk::WriteReason;

use super::tiers::{ChunkKey, ResidentChunk, Tiers};
use crate::footers::Footer;

/// Maximum bytes of one put that a node caches in memory. Half of the memory's capacity is a further limit.
const MAX_MEMORY_BYTES: u64 = 256 << 20;
/// Maximum bytes of one put that a node caches on disk. A quarter of the disks' capacity is a further limit.
const MAX_DISK_BYTES: u64 = 2 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tier {
    Memory,
    Disk,
}

impl Tiers {
    /// Returns the maximum number of bytes of one written object that this node caches in a tier.
    pub fn room_for_written(&self, tier: Tier) -> u64 {
        match tier {
            Tier::Memory => MAX_MEMORY_BYTES.min(self.memory.capacity_bytes() / 2),
            Tier::Disk => MAX_DISK_BYTES.min(self.disk.capacity_bytes() / 4),
        }
    }

    /// Caches the chunks of a row group, unless its footer has been invalidated.
    pub async fn keep_written(
        &self,
        footer: &Footer,
        row_group: u32,
        bytes: &ByteSegments,
        tier: Tier,
        request: u64,
    ) -> Result<()> {
        let Some(object) = &footer.id else { return Ok(()) };
        for column in 0..footer.schema.fields().len() {
            if tier == Tier::Disk && self.disk.is_busy() {
                self.disk.flush().await;
            }
            tokio::task::yield_now().await;
            let pages: Option<ByteSegments> =
                footer.chunk_ranges(row_group, column).map(|range| unshared(bytes, range)).collect();
            let pages = pages.ok_or_else(|| Error::internal("bytes of a written row group are missing"))?;
            let chunk = footer.parquet_chunk(row_group, column, pages)?;
            let forget_count = self.disk.forget_count();
            // Mark the footer as recently used, so that inserting the object's chunks does not evict it. Stop if the footer is
            // no longer cached.
            if !self.footers.touch(object, request) {
                break;
            }
            let key = ChunkKey::new(object, row_group, column, footer.reading(column));
            let resident = ResidentChunk::new(Chunk::Parquet(chunk));
            let weight_bytes = resident.weight_bytes();
            if tier == Tier::Disk {
                self.write_to_disk(&key, &self.chunks.detached(resident, weight_bytes), WriteReason::Reused, Some(forget_count));
                continue;
            }
            let entry = self.chunks.put(&key, request, resident, weight_bytes);
            self.write_to_disk(&key, &entry, WriteReason::Loaded, Some(forget_count));
        }
        Ok(())
    }
}

/// Returns the bytes of `range` in a buffer that keeps no other bytes in memory. A range that spans several blocks is already a
/// copy.
fn unshared(blocks: &ByteSegments, range: Range<u64>) -> Option<ByteSegments> {
    let start = range.start;
    let bytes = blocks.get(range)?;
    Some(ByteSegments::at(start, if bytes.is_unique() { bytes } else { Bytes::copy_from_slice(&bytes) }))
}
