//! Records the memory size of columns in the access trace. The trace lists only top-level columns, so nested fields and
//! individual pages count towards their top-level column.

use std::ops::Range;
use std::sync::Arc;

use flightcache_base::telemetry::record::{ColumnLookup, RequestRecord, RowGroupRecord, TracedRowGroup};
use flightcache_proto::ObjectId;

use super::row_group::RowGroupRef;
use super::savings::Usage;
use super::tiers::{CHUNK_OVERHEAD_BYTES, ChunkKey};
use crate::footers::FileSchema;

/// Columns of a row group that were read together. Cached results keep this record, so that their reuse appears in the trace too.
#[derive(Debug)]
pub(super) struct TracedRead {
    object: Arc<ObjectId>,
    schema: Arc<FileSchema>,
    row_group: u32,
    /// The key of each root column, and the size in bytes of the parts that were read, as loaded.
    roots: Vec<(ChunkKey, u64)>,
}

impl TracedRead {
    pub(super) fn weight_bytes(&self) -> u64 {
        (size_of::<Self>() + size_of_val(&*self.roots)) as u64
    }
}

impl Usage {
    /// Records a read of `ranges` of file columns in the trace. Returns `None` without a trace, and for objects that are never
    /// cached.
    pub(super) fn trace_read(&self, group: &RowGroupRef, columns: &[usize], ranges: &[Range<u64>]) -> Option<Arc<TracedRead>> {
        // A speculative read is not traced, but the reuse of its results is.
        let object = group.footer.id.as_ref().filter(|_| group.record.is_some() || group.meter.is_speculative())?;
        let schema = Arc::clone(&group.footer.file_schema);
        let root = |&column: &usize| {
            let root = schema.root_of(column);
            let leaves = group.ranges(&[root]);
            let own = ranges.iter().filter(|range| leaves.iter().any(|leaf| leaf.contains(&range.start)));
            (group.key(object, root), own.map(|range| range.end - range.start).fold(CHUNK_OVERHEAD_BYTES, u64::saturating_add))
        };
        let roots = columns.iter().map(root).collect();
        let read = TracedRead { object: Arc::clone(object), schema, row_group: group.row_group, roots };
        group.record.as_ref().inspect(|record| self.trace(record, &read));
        Some(Arc::new(read))
    }

    /// Records a read's columns with their current size in memory, or with their loaded size if they are not resident.
    pub(super) fn trace(&self, record: &RowGroupRecord, read: &TracedRead) {
        let size = |(key, loaded_bytes): &(ChunkKey, u64)| {
            let root = key.file_column();
            let parts = read.schema.columns().enclosed(root).chain([root]).map(|part| key.column + (part - root) as u32);
            let keys = parts.flat_map(|column| [false, true].map(|is_preview| ChunkKey { column, is_preview, ..key.clone() }));
            let bytes: u64 = keys.filter_map(|key| self.tiers.chunks.peek(&key)).map(|entry| entry.weight_bytes()).sum();
            ColumnLookup { column: root as u32, bytes: if bytes > 0 { bytes } else { *loaded_bytes }, hit: bytes > 0 }
        };
        record.weighed(read.roots.iter().map(size).collect());
    }

    /// Records reads of several row groups, with one line for each row group.
    pub(super) fn trace_all<'a>(&self, record: &Arc<RequestRecord>, reads: impl Iterator<Item = &'a TracedRead>) {
        let mut reads: Vec<_> = reads.collect();
        reads.sort_by_key(|read| (&read.object.url, read.row_group));
        for reads in reads.chunk_by(|a, b| (&a.object, a.row_group) == (&b.object, b.row_group)) {
            let TracedRead { object, schema, row_group, .. } = reads[0];
            let line = record.row_group(&TracedRowGroup { url: &object.url, row_group: *row_group, schema: &schema.arrow });
            for read in reads {
                self.trace(&line, read);
            }
        }
    }
}
