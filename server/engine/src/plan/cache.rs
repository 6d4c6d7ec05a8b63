//! The cache of plans, keyed by ticket. Dashboards repeat the same requests, and planning takes longer than reading a small
//! result.
//!
//! A plan depends on its ticket, its snapshot and the footers, so it is looked up with all three. The snapshot and the footers
//! are first validated against their sources' freshness. A plan for another snapshot, or for another version of an object, is not
//! used.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flightcache_proto::{Error, ScanRequest, Ticket};
use flightcache_tiers::memory::{Cache, CacheKey, Memory};

use super::scan_plan::{ObjectPlan, Purpose, ScanPlan};
use crate::footers::FooterRef;

/// Cached plans may take at most `1 / CAPACITY_SHARE` of the memory capacity, unless a single plan is larger. The fraction is
/// small, because planning again is much cheaper than reading data again.
const CAPACITY_SHARE: u64 = 16;
/// Maximum size of a filter whose plan is cached. The memory use of larger filters cannot be estimated well enough.
const MAX_FILTER_BYTES: usize = 4 << 10;
/// Estimated fixed memory use of a cached plan, in bytes. `FIELD_BYTES` is added for each field of the plan's table.
const PLAN_BYTES: usize = 4 << 10;
const FIELD_BYTES: usize = 512;
/// Estimated bytes of memory that a plan uses per byte of its filter. The factor is high because the plan holds two expression
/// trees for the filter, and a literal of a few bytes becomes a whole node in each.
const BYTES_PER_FILTER_BYTE: usize = 256;

/// The hash of a ticket. If two tickets collide, the later plan replaces the earlier plan.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct TicketHash(u64);

impl CacheKey for TicketHash {
    fn partition_hash(&self) -> u64 {
        self.0
    }
}

pub(crate) struct PlanCache {
    resident: Arc<Cache<TicketHash, CachedPlan, Error>>,
    hashes: RandomState,
    total_bytes: Arc<AtomicU64>,
}

struct CachedPlan {
    ticket: Ticket,
    purpose: Purpose,
    plan: Arc<ScanPlan>,
    bytes: u64,
    total_bytes: Arc<AtomicU64>,
}

impl Drop for CachedPlan {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl PlanCache {
    pub(super) fn new(memory: &Arc<Memory>) -> Self {
        Self { resident: Cache::of_metadata(memory, 4), hashes: RandomState::new(), total_bytes: Arc::default() }
    }

    /// Returns the cached plan of a ticket, if it was made for this snapshot and these footers.
    pub(super) fn get<'a>(
        &self,
        ticket: &Ticket,
        purpose: Purpose,
        request: u64,
        snapshot: u64,
        footers: impl ExactSizeIterator<Item = &'a FooterRef>,
    ) -> Option<Arc<ScanPlan>> {
        if is_never_kept(ticket.request()) {
            return None;
        }
        let kept = self.resident.get(&TicketHash(self.hashes.hash_one((ticket, purpose))), request)?;
        let objects = &kept.plan.objects;
        let is_same =
            objects.len() == footers.len() && objects.iter().zip(footers).all(|(object, footer)| object.footer.holds_for(footer));
        (is_same && kept.plan.snapshot.header.id == snapshot && kept.purpose == purpose && kept.ticket == *ticket)
            .then(|| Arc::clone(&kept.plan))
    }

    /// Caches a plan, unless it is too large, has dynamic filters of joins or top-k, or depends on the time of its request.
    pub(super) fn keep(&self, ticket: &Ticket, purpose: Purpose, request: u64, plan: &Arc<ScanPlan>) {
        // A ticket for part of a scan can fix the value of `now()`. For any other ticket, `now()` is the time of the request.
        let is_of_now = match ticket {
            Ticket::Scan(_) => true,
            Ticket::Share(share) => share.asked_at_us == 0,
        };
        let is_of_its_time = is_of_now && plan.predicate.as_ref().is_some_and(|predicate| predicate.depends_on_time());
        // Dynamic filters hold the keys of one particular join, so a plan that has such filters would never be reused.
        let has_hints = plan.predicate.as_ref().is_some_and(|predicate| predicate.has_hints());
        if is_never_kept(&plan.request) || is_of_its_time || has_hints {
            return;
        }
        let hash = TicketHash(self.hashes.hash_one((ticket, purpose)));
        let bytes = bytes_of(ticket, plan) as u64;
        let capacity_bytes = self.resident.memory().capacity_bytes();
        if bytes > capacity_bytes {
            return;
        }
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
        let kept = CachedPlan {
            ticket: ticket.clone(),
            purpose,
            plan: Arc::clone(plan),
            bytes,
            total_bytes: Arc::clone(&self.total_bytes),
        };
        let max_bytes = capacity_bytes / CAPACITY_SHARE;
        while self.total_bytes.load(Ordering::Relaxed) > max_bytes && self.resident.evict_coldest() {}
        self.resident.put(&hash, request, kept, bytes);
    }

    /// Frees the plans of the tables that have a matching URL or object.
    pub(super) fn evict_if(&self, matches: impl Fn(&str) -> bool) {
        self.resident
            .remove_values_if(|cached| cached.plan.snapshot.has_url(cached.plan.objects.iter().map(|it| &it.file), &matches));
    }

    pub(super) fn clear(&self) {
        self.resident.remove_if(|_| true);
    }
}

/// Returns whether the plan of `request` would take too much memory to be worth caching.
fn is_never_kept(request: &ScanRequest) -> bool {
    request.rows.is_some() || filter_bytes(request) > MAX_FILTER_BYTES
}

fn filter_bytes(request: &ScanRequest) -> usize {
    let sent = request.predicate.iter().chain(&request.aggregation).map(Vec::len).sum::<usize>();
    request.filter.as_ref().map_or(0, String::len) + sent
}

fn bytes_of(ticket: &Ticket, plan: &ScanPlan) -> usize {
    let names = |request: &ScanRequest| request.columns.iter().flatten().map(|name| name.len() + 32).sum::<usize>();
    let request = ticket.request();
    let parts = match ticket {
        Ticket::Scan(_) => 0,
        Ticket::Share(share) => {
            let objects =
                share.objects.iter().map(|object| object.url.len() + 128 + object.row_groups.iter().flatten().count() * 4);
            objects.sum::<usize>() + share.schema.as_ref().map_or(0, Vec::len)
        }
    };
    request.url.len() + 2 * names(request) + parts + plan_bytes(plan)
}

/// Estimates the bytes of a plan, without the names in its request.
pub(crate) fn plan_bytes(plan: &ScanPlan) -> usize {
    let filter = filter_bytes(&plan.request) * BYTES_PER_FILTER_BYTE;
    let of_object = |object: &ObjectPlan| object.held_bytes() + size_of_val(&object.row_groups[..]) + size_of::<ObjectPlan>();
    let fields = plan.table.fields().len() + plan.schema.fields().len();
    let objects = plan.objects.iter().map(of_object).sum::<usize>();
    PLAN_BYTES + fields * FIELD_BYTES + filter + objects
}
