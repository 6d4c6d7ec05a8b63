//! The row group that a request reads.

use std::sync::Arc;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::record::{ColumnLookup, RowGroupRecord};
use flightcache_object::read_bytes;
use flightcache_proto::{Error, ErrorKind, ObjectId, Part, Populate, Slot};
use flightcache_tiers::memory::ReserveError;

use super::kept::Kept;
use super::runs::Run;
use super::savings::Tally;
use super::tiers::{CHUNK_OVERHEAD_BYTES, ChunkKey};
use crate::footers::Footer;

/// A row group of an object version, with the context of the request that reads it.
#[derive(Clone)]
pub struct RowGroupRef {
    pub(crate) footer: Arc<Footer>,
    pub row_group: u32,
    pub request: u64,
    pub(crate) populate: Populate,
    pub meter: Arc<ScanMeter>,
    pub record: Option<Arc<RowGroupRecord>>,
    /// Whether the row group is read for another server of the cluster.
    pub(crate) is_for_peer: bool,
    /// The run of neighbouring row groups that are read from the store together with this row group.
    pub(crate) run: Option<Arc<Run>>,
    /// The data that the request has loaded from this row group and still needs.
    pub(crate) kept: Option<Arc<Kept>>,
    pub(crate) tally: Arc<Tally>,
}

impl RowGroupRef {
    /// Creates a reference to a row group that is read for a client, without coalescing its reads with those of its neighbours
    /// and without an access trace.
    pub(crate) fn new(footer: Arc<Footer>, row_group: u32, request: u64, meter: Arc<ScanMeter>) -> Self {
        let tally = Arc::new(Tally::new(&meter));
        Self {
            footer,
            row_group,
            request,
            populate: Populate::Auto,
            meter,
            record: None,
            is_for_peer: false,
            run: None,
            kept: None,
            tally,
        }
    }

    pub(crate) fn slot(&self) -> Slot {
        Slot::of(self.footer.object.url(), Part::RowGroup(self.row_group))
    }

    /// Returns the number of rows in the row group.
    pub fn rows(&self) -> usize {
        self.footer.row_group_rows(self.row_group)
    }

    pub(crate) fn key(&self, object: &Arc<ObjectId>, column: usize) -> ChunkKey {
        ChunkKey::new(object, self.row_group, column, self.footer.reading(column))
    }

    pub(super) fn key_of_pages(&self, object: &Arc<ObjectId>, column: usize) -> ChunkKey {
        ChunkKey { is_preview: true, ..self.key(object, column) }
    }

    /// Returns the number of bytes that are read for these columns, including the gaps between them.
    pub(super) fn fetched_bytes(&self, columns: &[usize]) -> u64 {
        read_bytes(&self.ranges(columns))
    }

    /// Returns the bytes that the chunks of these columns take in memory when they are loaded as Parquet.
    pub(crate) fn weight_bytes(&self, columns: &[usize]) -> u64 {
        let weight = |&column: &usize| self.footer.compressed_bytes(self.row_group, column) + 2 * CHUNK_OVERHEAD_BYTES;
        columns.iter().map(weight).fold(0, u64::saturating_add)
    }

    /// Returns the estimated size in bytes of the decoded values of these columns.
    pub(super) fn decoded_bytes(&self, columns: &[usize]) -> u64 {
        columns.iter().map(|&column| self.footer.decoded_bytes_estimate(self.row_group, column)).sum()
    }

    pub(crate) fn ranges(&self, columns: &[usize]) -> Vec<std::ops::Range<u64>> {
        columns.iter().flat_map(|&column| self.footer.chunk_ranges(self.row_group, column)).collect()
    }

    /// Records a look-up of file columns in the access trace. `resident` yields for each column whether it was a hit.
    pub(super) fn looked_up(&self, columns: &[usize], resident: impl Iterator<Item = bool>) {
        let Some(record) = &self.record else { return };
        let found = columns.iter().zip(resident).map(|(&column, hit)| {
            // This size is provisional. `traced.rs` replaces it with the actual size once the chunk is loaded.
            let bytes = self.footer.compressed_bytes(self.row_group, column).saturating_add(CHUNK_OVERHEAD_BYTES);
            ColumnLookup { column: self.footer.file_schema.root_of(column) as u32, bytes, hit }
        });
        record.looked_up(found);
    }

    pub(crate) fn error(&self, kind: ErrorKind, what: &str) -> Error {
        Error::new(kind, format!("{} row group {}: {what}", self.footer.object.url(), self.row_group))
    }

    /// Adds the object, the row group and the column's name to an error in decoding a column.
    pub(crate) fn column_error(&self, column: usize, error: &Error) -> Error {
        let error = self.footer.decode_error(error);
        self.error(error.kind, &format!("column {:?}: {}", self.footer.field(column).name(), error.message))
    }

    pub(crate) fn no_memory(&self, error: &ReserveError) -> Error {
        self.error(ErrorKind::ResourceExhausted, &error.to_string())
    }
}
