//! Chunks of nested fields and of their enclosing columns. Each leaf is read from the store once, whether the field or the column
//! is requested first.
//!
//! - A field whose column is cached is a view of that chunk, and takes no memory of its own.
//! - If that column is too large to be encoded, a field that is read from it is copied out and encoded by itself.
//! - If that column is cached as Arrow, a field that is sent to a client as a chunk is encoded by itself too.
//! - A column reuses the pages of its resident fields, and replaces these fields in the cache.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::{Array as _, ArrayRef, AsArray as _, StructArray};
use arrow::datatypes::DataType;
use arrow::error::ArrowError;
use flightcache_object::ByteSegments;
use flightcache_piece::{Chunk, Piece};
use flightcache_proto::{Error, Populate, Result};
use flightcache_tiers::memory::Pinned;

use super::encode::Encoder;
use super::load::ChunkLoader;
use super::pages::WantedRows;
use super::row_group::RowGroupRef;
use super::tiers::{ChunkKey, PinnedChunk, ResidentChunk, Tiers};

/// A whole column is loaded from disk to serve one of its nested fields only if the column takes at most `1 / MAX_DISK_SHARE`
/// of the memory capacity.
const MAX_DISK_SHARE: u64 = 4;

impl ChunkLoader {
    /// Returns the chunks of the file columns `columns`, in that order.
    ///
    /// Missing chunks are loaded together, by one task that continues while any request waits for any of them. Resident chunks
    /// are returned without waiting.
    pub async fn chunks(self: &Arc<Self>, group: &RowGroupRef, columns: &[usize]) -> Result<Vec<PinnedChunk>> {
        let chunks = self.chunks_or_views(group, columns).await?;
        self.usage.count_demand(group, columns, group.ranges(columns));
        Ok(chunks)
    }

    /// Like [`Self::chunks`], for a reader that needs only `rows`. The statistics of avoided store reads then count only the
    /// pages that contain those rows.
    pub(crate) async fn chunks_for(
        self: &Arc<Self>,
        group: &RowGroupRef,
        columns: &[usize],
        rows: &WantedRows<impl Fn(std::ops::Range<usize>) -> bool>,
    ) -> Result<Vec<PinnedChunk>> {
        let chunks = self.chunks_or_views(group, columns).await?;
        self.usage.count_demand(group, columns, rows.ranges(group, columns));
        Ok(chunks)
    }

    async fn chunks_or_views(self: &Arc<Self>, group: &RowGroupRef, columns: &[usize]) -> Result<Vec<PinnedChunk>> {
        if columns.iter().all(|&column| group.footer.field_chunk(column).is_none()) {
            return self.own_chunks(group, columns).await;
        }
        let holders: Vec<usize> = columns.iter().map(|&column| self.tiers.holder(group, column, columns)).collect();
        let mut distinct = holders.clone();
        distinct.sort_unstable();
        distinct.dedup();
        let chunks = self.own_chunks(group, &distinct).await?;
        let of_holder = |(&column, holder): (&usize, usize)| {
            let chunk = &chunks[distinct.partition_point(|&other| other < holder)];
            if column == holder {
                return Ok(chunk.clone());
            }
            let view = view(group, column, holder, chunk).map_err(|error| group.column_error(column, &error))?;
            self.encoder.encode_apart(group, column, holder, &chunk.0, &view);
            Ok(PinnedChunk(
                self.tiers.chunks.detached(ResidentChunk { _viewed: Some(chunk.clone()), ..ResidentChunk::new(view) }, 0),
            ))
        };
        columns.iter().zip(holders).map(of_holder).collect()
    }
}

impl Encoder {
    /// Caches and encodes a nested field as a separate chunk. This helps if the enclosing column stays cached as Parquet,
    /// because every read would have to decode the field again.
    ///
    /// Does nothing if the cache is full, because the copy would evict data that is still needed.
    fn encode_apart(
        self: &Arc<Self>,
        group: &RowGroupRef,
        field: usize,
        holder: usize,
        held: &Pinned<ResidentChunk>,
        view: &Chunk,
    ) {
        let (Some(object), Chunk::Parquet(pages)) = (&group.footer.id, view) else { return };
        let key = group.key(object, field);
        let is_struct = matches!(group.footer.field(field).data_type(), DataType::Struct(_));
        let pays = held.stays_parquet.load(Ordering::Relaxed) && !is_struct;
        if pays
            && group.populate == Populate::Auto
            && self.tiers.chunks.may_grow(&key, pages.weight_bytes() as u64)
            && self.tiers.chunks.peek(&key).is_none()
            && self.tiers.is_in_memory(&group.key(object, holder), held)
        {
            let copy = ResidentChunk::new(Chunk::Parquet(pages.clone().into_own_memory()));
            let weight_bytes = copy.weight_bytes();
            self.settle_later(&key, &self.tiers.chunks.put(&key, group.request, copy, weight_bytes), group);
        }
    }

    /// Replaces each of `chunks` that is a view of a field in cached Arrow arrays by an encoded copy, and caches the copy.
    /// `columns` holds the file column of each chunk. Structs have no encoding, so their fields would be sent uncompressed.
    ///
    /// A view stays if its copy cannot be cached, because every request would have to encode it again. If the caller is cancelled
    /// or the encoder panics, nothing is cached.
    pub(crate) async fn encode_viewed_fields(&self, group: &RowGroupRef, columns: &[usize], chunks: &mut [PinnedChunk]) {
        let Some(object) = group.footer.id.as_ref().filter(|_| group.populate == Populate::Auto) else { return };
        for (&field, chunk) in columns.iter().zip(chunks) {
            let ResidentChunk { chunk: Chunk::Pieces(view), _viewed: Some(PinnedChunk(held)), .. } = &**chunk.0 else { continue };
            let key = group.key(object, field);
            // The enclosing column leaves memory when its object is invalidated, and the copy must not be cached after that.
            let is_current =
                || group.footer.with_enclosing(field).any(|outer| self.tiers.is_in_memory(&group.key(object, outer), held));
            let is_flat = !group.footer.field(field).data_type().is_nested();
            if !(is_flat && is_current() && self.tiers.chunks.may_grow(&key, view.weight_bytes() as u64)) {
                continue;
            }
            let view = view.clone();
            let encode =
                |piece: &Piece| if let Piece::Arrow(array) = piece { Piece::new(Arc::clone(array)) } else { piece.clone() };
            let encoded = self.cores.compute(group.meter.payer(), move || view.as_slice().iter().map(encode).collect()).await;
            if let Some(pieces) = encoded.ok().filter(|_| is_current()) {
                let copy = ResidentChunk::new(Chunk::Pieces(pieces));
                let weight_bytes = copy.weight_bytes();
                *chunk = PinnedChunk(self.tiers.chunks.put(&key, group.request, copy, weight_bytes));
            }
        }
    }
}

impl Tiers {
    /// Chooses the chunk from which to read `column`. Returns an enclosing column if that is cached or is also requested in
    /// `asked`, and otherwise `column` itself.
    fn holder(&self, group: &RowGroupRef, column: usize, asked: &[usize]) -> usize {
        let outermost = || group.footer.with_enclosing(column).filter(|outer| asked.contains(outer)).last();
        self.cached_holder(group, column).or_else(outermost).unwrap_or(column)
    }

    /// Returns the smallest cached column that contains `column`, which may be `column` itself. Columns in memory are preferred
    /// to columns on disk.
    pub(super) fn cached_holder(&self, group: &RowGroupRef, column: usize) -> Option<usize> {
        let is_on_disk = |&outer: &usize| {
            let bytes = group.footer.id.as_ref().and_then(|object| self.disk.record_bytes(&group.key(object, outer).to_record()));
            bytes.is_some_and(|bytes| outer == column || bytes <= self.memory.capacity_bytes() / MAX_DISK_SHARE)
        };
        let resident = group.footer.with_enclosing(column).find(|&outer| self.peek(group, outer, false).is_some());
        resident.or_else(|| group.footer.with_enclosing(column).find(is_on_disk))
    }

    /// Returns whether a column, or a column that encloses it, is in memory.
    pub(super) fn is_at_hand(&self, group: &RowGroupRef, column: usize) -> bool {
        group.footer.with_enclosing(column).any(|outer| self.peek(group, outer, false).is_some())
    }

    /// Returns the fields of a column that are resident as Parquet, each with its pages.
    fn resident_fields(&self, group: &RowGroupRef, column: usize) -> Vec<(ChunkKey, ByteSegments)> {
        let resident = |field: usize| {
            let key = group.key(group.footer.id.as_ref()?, field);
            let Chunk::Parquet(chunk) = &self.peek(group, field, false)?.chunk else { return None };
            Some((key, chunk.pages().clone()))
        };
        group.footer.enclosed(column).filter_map(resident).collect()
    }

    /// Splits a nested column into what is cached and what must be fetched. Returns the Parquet bytes of the fields that are
    /// already in memory, and the byte ranges of the remaining leaf columns.
    pub(super) fn leaves_to_read(&self, group: &RowGroupRef, column: usize) -> (Vec<ByteSegments>, Vec<std::ops::Range<u64>>) {
        let fields = self.resident_fields(group, column);
        let (mut known, mut missing) = (Vec::new(), Vec::new());
        for range in group.ranges(&[column]) {
            match fields.iter().find_map(|(_, pages)| pages.get(range.clone())) {
                Some(bytes) => known.push(ByteSegments::at(range.start, bytes)),
                None => missing.push(range),
            }
        }
        (known, missing)
    }

    /// Removes the cache entries that are redundant once a whole column is cached: its individual pages, and its nested fields
    /// unless they are encoded or pinned.
    pub(super) fn remove_parts_of(&self, group: &RowGroupRef, column: usize) {
        let Some(object) = &group.footer.id else { return };
        for part in group.footer.enclosed(column).chain([column]) {
            self.chunks.remove(&group.key_of_pages(object, part));
        }
        for (key, _) in self.resident_fields(group, column) {
            self.evict_unpinned(&key.to_record());
        }
    }
}

/// Extracts the nested field `column` from `chunk`, without copying data. `chunk` belongs to the column `holder`, which
/// contains that field.
pub(super) fn view(group: &RowGroupRef, column: usize, holder: usize, chunk: &Chunk) -> Result<Chunk> {
    let footer = &group.footer;
    let missing = || Error::internal("the field is missing from its enclosing column");
    match chunk {
        Chunk::Parquet(chunk) => {
            let leaf = |range: std::ops::Range<u64>| Some(ByteSegments::at(range.start, chunk.pages().get(range)?));
            let pages: Option<ByteSegments> = footer.chunk_ranges(group.row_group, column).map(leaf).collect();
            footer.parquet_chunk(group.row_group, column, pages.ok_or_else(missing)?).map(Chunk::Parquet)
        }
        Chunk::Pieces(pieces) => {
            let steps = &footer.field_chunk(column).ok_or_else(missing)?.steps;
            let steps = &steps[footer.field_chunk(holder).map_or(0, |outer| outer.steps.len())..];
            let of_piece = |piece: &Piece| match piece.field(steps)? {
                Piece::Arrow(values) => {
                    narrowed(values, footer.field(column).data_type()).map(Piece::Arrow).map_err(Error::internal_from)
                }
                encoded @ Piece::Encoded(_) => Ok(encoded),
            };
            pieces.as_slice().iter().map(of_piece).collect::<Result<_>>().map(Chunk::Pieces)
        }
    }
}

/// Removes from structs the fields that the type `to` lacks. This is how a variant's key is extracted from the variant.
fn narrowed(array: ArrayRef, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let (Some(structs), DataType::Struct(fields)) = (array.as_struct_opt().filter(|_| array.data_type() != to), to) else {
        return Ok(array);
    };
    let columns = fields.iter().map(|field| {
        let column = structs.column_by_name(field.name()).ok_or_else(|| ArrowError::SchemaError(field.name().clone()))?;
        narrowed(Arc::clone(column), field.data_type())
    });
    Ok(Arc::new(StructArray::try_new(fields.clone(), columns.collect::<Result<_, _>>()?, structs.nulls().cloned())?))
}
