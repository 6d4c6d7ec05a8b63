//! Chooses the consecutive small row groups that are read with one request.

use crate::chunks::Run;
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

/// Returns the consecutive small row groups, starting with `unit`, that one store request reads. Returns `None` if `unit`
/// is read alone.
pub(super) fn run_from(plan: &ScanPlan, unit: Unit, is_cluster: bool) -> Option<Run> {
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
    (row_groups.len() >= if is_cluster { MIN_SHARED_ROW_GROUPS } else { 2 }).then(|| Run::new(row_groups))
}
