//! Runs: consecutive small row groups that are read with one request.
//!
//! The bytes belong to the scan. Chunks are copied out of them as the row groups are loaded, and the bytes are freed with the
//! last row group.

use std::ops::Range;

use flightcache_object::ByteSegments;
use flightcache_proto::Result;
use flightcache_proto::action::StoreReads;
use flightcache_tiers::memory::Reservation;
use tokio::sync::OnceCell;

use super::load::ChunkLoader;
use super::row_group::RowGroupRef;

/// Consecutive small row groups of one object that are fetched with a single request, in file order.
pub(crate) struct Run {
    row_groups: Vec<(u32, Range<u64>)>,
    /// The bytes of all these row groups, fetched once. The first caller that needs the bytes fetches them, while other callers
    /// wait. If that caller fails or is cancelled, the next caller takes over.
    bytes: OnceCell<Option<(ByteSegments, Reservation)>>,
}

impl Run {
    pub(crate) fn new(row_groups: Vec<(u32, Range<u64>)>) -> Self {
        Self { row_groups, bytes: OnceCell::new() }
    }

    /// Returns the number of row groups in this coalesced read.
    pub(crate) fn count(&self) -> usize {
        self.row_groups.len()
    }

    /// Returns the part of a coalesced read's cost that is attributed to `row_group`. The request is attributed to the first
    /// row group, and the bytes of each gap to the row group that follows the gap.
    pub(super) fn share_of(&self, row_group: u32) -> Option<StoreReads> {
        let at = self.position(row_group)?;
        let own = &self.row_groups[at].1;
        let start = at.checked_sub(1).map_or(own.start, |before| self.row_groups[before].1.end);
        Some(StoreReads { requests: u64::from(at == 0), bytes: own.end - start })
    }

    /// Returns whether this coalesced read has read a row group's bytes from the store.
    pub(super) fn has_read(&self, row_group: u32) -> bool {
        let Some(Some((bytes, _))) = self.bytes.get() else { return false };
        self.position(row_group).is_some_and(|at| bytes.get(self.row_groups[at].1.clone()).is_some())
    }

    /// Returns the index of a row group in the run. Binary search works because writers number row groups in the order of their
    /// bytes.
    fn position(&self, row_group: u32) -> Option<usize> {
        self.row_groups.binary_search_by_key(&row_group, |(number, _)| *number).ok()
    }
}

impl ChunkLoader {
    /// Fetches this row group and its small neighbours with one store request, and returns the bytes. Later calls reuse those
    /// bytes. Row groups at either end are left out if their `columns` are already cached.
    ///
    /// Returns `None` if no combined read was planned, if fewer than two row groups need fetching, or if there is not enough
    /// memory.
    pub(super) async fn bytes_of_run<'a>(&self, group: &'a RowGroupRef, columns: &[usize]) -> Result<Option<&'a ByteSegments>> {
        let Some(run) = &group.run else { return Ok(None) };
        let read = async || {
            let mut other = group.clone();
            let mut lacking = run.row_groups.iter().filter(|(number, _)| {
                other.row_group = *number;
                columns.iter().any(|&column| self.tiers.cached_holder(&other, column).is_none())
            });
            let Some(((_, first), (_, last))) = lacking.next().zip(lacking.next_back()) else { return Ok(None) };
            let Some(reserved) = self.tiers.memory.try_reserve(last.end - first.start) else { return Ok(None) };
            let (footer, range) = (&group.footer, first.start..last.end);
            Ok(Some((footer.object.ranges(footer.version(), &[range], &self.limits, &group.meter).await?, reserved)))
        };
        let bytes: Result<_> = run.bytes.get_or_try_init(read).await;
        Ok(bytes?.as_ref().map(|(bytes, _)| bytes))
    }
}
