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

use super::{RowGroupRef, Store};
use crate::plan::{RowGroupPlan, ScanPlan, Unit};

const MAX_RUN_BYTES: u64 = 4 << 20;
/// Maximum size in bytes of a read that combines consecutive row groups, if the scan has a limit. It is small, because such a
/// scan may need only the first rows.
const MAX_LIMITED_RUN_BYTES: u64 = 512 << 10;
/// Maximum size in bytes of a row group that is fetched together with its neighbours. A larger row group is worth a request of
/// its own.
const MAX_ROW_GROUP_BYTES: u64 = 512 << 10;
/// Size in bytes up to which a row group is fetched together with its neighbours, however little of it is needed.
const TINY_BYTES: u64 = 16 << 10;
/// Maximum number of unneeded bytes per row group when consecutive row groups are fetched in one request. The unneeded bytes
/// also must not exceed `MAX_UNNEEDED_FACTOR` times the needed bytes. Row groups of at most `TINY_BYTES` are exempt.
const MAX_UNNEEDED_BYTES: u64 = 64 << 10;
const MAX_UNNEEDED_FACTOR: u64 = 8;
/// In a cluster, tiny row groups are fetched in one request only if there are at least this many. Every node that owns some of
/// the row groups repeats that request.
const MIN_SHARED_ROW_GROUPS: usize = 16;

/// Consecutive small row groups of one object that are fetched with a single request, in file order.
pub(crate) struct Run {
    row_groups: Vec<(u32, Range<u64>)>,
    /// The bytes of all these row groups, fetched once. The first caller that needs the bytes fetches them, while other callers
    /// wait. If that caller fails or is cancelled, the next caller takes over.
    bytes: OnceCell<Option<(ByteSegments, Reservation)>>,
}

impl Run {
    /// Returns the consecutive small row groups, starting with `unit`, that one store request reads. Returns `None` if `unit`
    /// is read alone.
    pub(crate) fn starting(plan: &ScanPlan, unit: Unit, is_cluster: bool) -> Option<Self> {
        let row_groups = plan.row_groups_from(unit);
        let start = row_groups.first()?.bytes().start;
        let max_bytes = if plan.request.limit.is_some() { MAX_LIMITED_RUN_BYTES } else { MAX_RUN_BYTES };
        let mut end = start;
        let joins = |group: &&RowGroupPlan| {
            let own = group.bytes();
            let before = std::mem::replace(&mut end, own.end);
            // With a filter, count no bytes as certainly needed: if no row matches, some columns are never read.
            let needed = if plan.predicate.is_some() { 0 } else { group.compressed_bytes };
            let unneeded = group.compressed_bytes.saturating_mul(MAX_UNNEEDED_FACTOR).clamp(TINY_BYTES, MAX_UNNEEDED_BYTES);
            let fits = |bytes: u64| bytes <= MAX_ROW_GROUP_BYTES.min(needed.saturating_add(unneeded));
            before <= own.start
                && own.end - start <= max_bytes
                && if is_cluster {
                    own.end - own.start <= TINY_BYTES && own.end - before <= MAX_ROW_GROUP_BYTES
                } else {
                    fits(own.end - before)
                }
        };
        let row_groups: Vec<_> = row_groups.iter().take_while(joins).map(|group| (group.number, group.bytes())).collect();
        (row_groups.len() >= if is_cluster { MIN_SHARED_ROW_GROUPS } else { 2 })
            .then(|| Self { row_groups, bytes: OnceCell::new() })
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

impl Store {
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
