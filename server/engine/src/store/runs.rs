//! Small row groups that follow each other, and are read with one request.
//!
//! The bytes belong to the scan. Chunks are copied out of them as the row groups are loaded, and they go with the last row group.

use std::ops::Range;

use flightcache_object::ByteSegments;
use flightcache_proto::Result;
use flightcache_tiers::memory::Reservation;
use tokio::sync::OnceCell;

use super::{RowGroupRef, Store};
use crate::plan::RowGroupPlan;

const MAX_RUN_BYTES: u64 = 4 << 20;
/// A scan with a limit may need only its first rows.
const MAX_LIMITED_RUN_BYTES: u64 = 512 << 10;
/// A larger row group is worth a request of its own.
const MAX_ROW_GROUP_BYTES: u64 = 512 << 10;
/// For each row group, a run may read so many bytes that are not needed.
const MAX_UNNEEDED_BYTES: u64 = 64 << 10;

/// Row groups of one object, in the order of their bytes.
pub(crate) struct Run {
    row_groups: Vec<(u32, Range<u64>)>,
    /// The first load that needs the store reads them, and the others wait. If it is cancelled or fails, the next one reads.
    bytes: OnceCell<Option<(ByteSegments, Reservation)>>,
}

impl Run {
    /// The run that begins with the first of these row groups; `None` if that is read alone.
    ///
    /// With a filter it is not known which columns will be needed, so only tiny row groups are joined.
    pub(crate) fn starting(row_groups: &[RowGroupPlan], has_filter: bool, has_limit: bool) -> Option<Self> {
        let start = row_groups.first()?.bytes().start;
        let max_bytes = if has_limit { MAX_LIMITED_RUN_BYTES } else { MAX_RUN_BYTES };
        let mut end = start;
        let joins = |group: &&RowGroupPlan| {
            let own = group.bytes();
            let before = std::mem::replace(&mut end, own.end);
            let needed = if has_filter { 0 } else { group.compressed_bytes };
            before <= own.start
                && own.end - start <= max_bytes
                && own.end - before <= MAX_ROW_GROUP_BYTES.min(needed.saturating_add(MAX_UNNEEDED_BYTES))
        };
        let row_groups: Vec<_> = row_groups.iter().take_while(joins).map(|group| (group.number, group.bytes())).collect();
        (row_groups.len() > 1).then(|| Self { row_groups, bytes: OnceCell::new() })
    }

    /// The number of its row groups.
    pub(crate) fn count(&self) -> usize {
        self.row_groups.len()
    }
}

impl Store {
    /// The bytes of a row group's run. They span the row groups that lack one of `columns` when the first of them is loaded.
    ///
    /// `None` if there is no run, if only one row group lacks a column, or if memory has no room.
    pub(super) async fn bytes_of_run<'a>(&self, group: &'a RowGroupRef, columns: &[usize]) -> Result<Option<&'a ByteSegments>> {
        let Some(run) = &group.run else { return Ok(None) };
        let read = async || {
            let mut other = group.clone();
            let mut lacking = run.row_groups.iter().filter(|(number, _)| {
                other.row_group = *number;
                columns.iter().any(|&column| self.cached_holder(&other, column).is_none())
            });
            let Some(((_, first), (_, last))) = lacking.next().zip(lacking.next_back()) else { return Ok(None) };
            let Some(reserved) = self.memory.try_reserve(last.end - first.start) else { return Ok(None) };
            let (footer, range) = (&group.footer, first.start..last.end);
            Ok(Some((footer.object.ranges(footer.version(), &[range], &self.limits, &group.meter).await?, reserved)))
        };
        let bytes: Result<_> = run.bytes.get_or_try_init(read).await;
        Ok(bytes?.as_ref().map(|(bytes, _)| bytes))
    }
}
