//! The cached form of footers: compressed instead of parsed, with a schema that all files of a table share.
//!
//! A footer of a hundred columns takes a few KB in this form, and a hundred times as much when it is parsed.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use arrow::buffer::Buffer;
use bytes::Bytes;
use flightcache_base::telemetry::record::TracedRowGroup;
use flightcache_object::{ByteSegments, ObjectRef};
use flightcache_proto::{Error, ObjectId, Result, Version};
use flightcache_table::FileHead;
use parking_lot::Mutex;
use parquet::file::metadata::ParquetMetaData;

use super::footer::{Footer, MAX_METADATA_BYTES, panicked, parquet_error, row_group_starts};
use super::footer_repairs::decode;
use super::nan_counts::{NanFreeChunks, with_float_orders};
use super::schema::{FileSchema, SchemaInterner};
use super::statistics;

/// Maximum size of a footer that is packed and parsed on the calling thread. Longer footers use a blocking thread.
const MAX_INLINE_BYTES: usize = 128 << 10;
/// The fastest level of compression. Footers shrink to about a third at any level.
const ZSTD_LEVEL: i32 = 1;

#[cfg(test)]
thread_local! {
    /// Number of cached footers that this thread has parsed.
    pub(crate) static PARSED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The facts about an object version that are available without parsing its footer.
#[derive(Debug)]
pub struct FooterSummary {
    pub object: ObjectRef,
    /// The object and its version. `None` if the store reports no version, in which case nothing of the object may be cached.
    pub id: Option<Arc<ObjectId>>,
    /// Size of the object, in bytes.
    pub size: u64,
    pub rows: u64,
    pub schema: Arc<FileSchema>,
    /// Whether the footer came from another server instead of the store.
    pub is_of_peer: bool,
    /// The facts that table formats need about the file.
    pub(crate) head: Arc<FileHead>,
    /// Whether a peer sent the footer, and the object's data did not match it.
    pub(super) is_suspect: AtomicBool,
}

impl FooterSummary {
    pub fn version(&self) -> Option<&Version> {
        self.id.as_ref().map(|id| &id.version)
    }

    /// Returns how a column is decoded, or `None` if there is no such column.
    pub(crate) fn reading(&self, column: usize) -> Option<super::file_types::Reading> {
        self.schema.readings.get(self.schema.root_of(column)).copied()
    }

    /// Returns the identity of a row group in the access trace.
    pub(crate) fn traced(&self, row_group: u32) -> TracedRowGroup<'_> {
        TracedRowGroup { url: self.object.url(), row_group, schema: &self.schema.arrow }
    }

    /// Rebuilds the footer from `metadata`, which was parsed from the serialized footer `own`.
    fn with_metadata(&self, metadata: ParquetMetaData, own: &[u8]) -> Footer {
        Footer {
            object: self.object.clone(),
            id: self.id.clone(),
            size: self.size,
            starts: row_group_starts(&metadata),
            nan_free: NanFreeChunks::read(&metadata, own),
            metadata: with_float_orders(metadata, own),
            schema: Arc::clone(&self.schema.arrow),
            file_schema: Arc::clone(&self.schema),
            is_of_peer: self.is_of_peer,
        }
    }
}

#[derive(Debug)]
pub struct PackedFooter {
    /// The facts that are available without parsing the footer.
    pub summary: Arc<FooterSummary>,
    /// The serialized footer, compressed.
    bytes: Vec<u8>,
    /// Length of the serialized footer before compression, in bytes.
    length: usize,
    weight_bytes: usize,
    /// The parsed footer, while a request uses it.
    opened: Mutex<Weak<Footer>>,
    /// The id of the Iceberg or Delta table that this object version belongs to, or 0 if that is unknown. The lowest bit of the
    /// id is always cleared.
    pub(super) table: AtomicU64,
    pub(crate) row_groups: u32,
    /// See [`Footer::whole_page_index`].
    pub(super) page_index: Option<Range<u64>>,
}

impl std::ops::Deref for PackedFooter {
    type Target = FooterSummary;

    fn deref(&self) -> &FooterSummary {
        &self.summary
    }
}

impl PackedFooter {
    /// Converts a parsed footer to its compact cached form. `own` holds the serialized footer that it was parsed from.
    pub(super) async fn pack(footer: Footer, own: Bytes, known: &Arc<SchemaInterner>) -> Result<Self> {
        let (url, length, known) = (footer.object.shared_url(), own.len(), Arc::clone(known));
        let pack = move || {
            let bytes = zstd::bulk::compress(&own, ZSTD_LEVEL).map_err(|e| Error::internal(format!("packing a footer: {e}")))?;
            let (schema, schema_bytes) = known.share(&footer.file_schema);
            let page_index = footer.whole_page_index();
            let summary = FooterSummary {
                head: Arc::new(FileHead { schema: Arc::clone(&schema.arrow), ..statistics::head(&footer) }),
                rows: footer.rows(),
                is_suspect: false.into(),
                object: footer.object,
                id: footer.id,
                size: footer.size,
                schema,
                is_of_peer: footer.is_of_peer,
            };
            let weight_bytes = bytes.len()
                + schema_bytes
                + 2 * summary.object.url().len()
                + size_of::<(Self, FooterSummary, FileHead)>()
                + size_of_val(&*summary.head.null_columns)
                + 256;
            Ok(Self {
                summary: Arc::new(summary),
                bytes,
                length,
                weight_bytes,
                opened: Mutex::default(),
                table: AtomicU64::new(0),
                row_groups: footer.metadata.num_row_groups() as u32,
                page_index,
            })
        };
        beside(&url, length, pack).await
    }

    pub fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }

    /// Returns the number of bytes from the start of the metadata to the end of the object, which a suffix read has to cover.
    pub(super) fn tail_bytes(&self) -> u64 {
        self.length as u64 + 8
    }

    /// Returns the parsed footer. Concurrent requests share one copy.
    pub async fn open(self: &Arc<Self>) -> Result<Arc<Footer>> {
        if let Some(opened) = self.opened.lock().upgrade() {
            return Ok(opened);
        }
        let this = Arc::clone(self);
        beside(self.object.url(), self.length, move || {
            #[cfg(test)]
            PARSED.set(PARSED.get() + 1);
            let own = this.unpack()?;
            let metadata = decode(&own, Arc::clone(&this.schema.parquet));
            let metadata = metadata.map_err(|e| parquet_error(this.object.url(), "footer", &e))?;
            let footer = Arc::new(this.summary.with_metadata(metadata, &own));
            *this.opened.lock() = Arc::downgrade(&footer);
            Ok(footer)
        })
        .await
    }

    fn unpack(&self) -> Result<Vec<u8>> {
        zstd::bulk::decompress(&self.bytes, self.length)
            .map_err(|e| Error::internal(format!("{}: opening a footer: {e}", self.object.url())))
    }

    /// Serializes the footer for the disk: the object's size, the footer's length, its origin, and its compressed bytes.
    ///
    /// The origin's lowest bit is set if the footer came from another server. The other bits are [`PackedFooter::table`].
    pub(super) fn to_record(&self) -> Buffer {
        let numbers = [self.size, self.length as u64, u64::from(self.is_of_peer) | self.table.load(Ordering::Relaxed)]
            .map(u64::to_le_bytes);
        [numbers.as_flattened(), &*self.bytes].concat().into()
    }

    /// Parses a disk record into the object's size, its last bytes, and the footer's origin.
    pub(super) fn tail_of_record(record: &[u8]) -> Result<(u64, ByteSegments, u64)> {
        let unreadable = |why: &str| Error::internal(format!("a footer on disk: {why}"));
        let (size, rest) = record.split_first_chunk().ok_or_else(|| unreadable("it is cut off"))?;
        let (length, rest) = rest.split_first_chunk().ok_or_else(|| unreadable("it is cut off"))?;
        let (origin, packed) = rest.split_first_chunk().ok_or_else(|| unreadable("it is cut off"))?;
        let length = usize::try_from(u64::from_le_bytes(*length)).unwrap_or(usize::MAX);
        if length as u64 > MAX_METADATA_BYTES {
            return Err(unreadable("it exceeds the maximum size of a footer"));
        }
        let own = zstd::bulk::decompress(packed, length).map_err(|e| unreadable(&e.to_string()))?;
        let size = u64::from_le_bytes(*size);
        Ok((size, tail_of(own, size)?, u64::from_le_bytes(*origin)))
    }

    /// Returns the last bytes of the object, from the start of its footer, for sending to other servers.
    pub fn tail(&self) -> Result<ByteSegments> {
        tail_of(self.unpack()?, self.size)
    }
}

/// Rebuilds the last bytes of an object of `size` bytes from its serialized footer `own`.
fn tail_of(own: Vec<u8>, size: u64) -> Result<ByteSegments> {
    let mut tail = own;
    tail.extend_from_slice(&(tail.len() as u32).to_le_bytes());
    tail.extend_from_slice(b"PAR1");
    let start = size.checked_sub(tail.len() as u64).ok_or_else(|| Error::internal("a footer is longer than its object"))?;
    Ok(ByteSegments::at(start, tail.into()))
}

/// Runs `work` on this thread if `bytes` is small, and on a blocking thread otherwise.
async fn beside<T: Send + 'static>(url: &str, bytes: usize, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    if bytes <= MAX_INLINE_BYTES {
        return work();
    }
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| Err(panicked(url, "footer", panic)))
}
