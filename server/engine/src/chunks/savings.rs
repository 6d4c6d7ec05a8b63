//! Counts what reads would have cost without a cache. `store_use.rs` of `flightcache-base` compares that with the requests sent.
//!
//! 1. Each read of a row group adds the requests and bytes that the store would have served to the row group's [`Demand`]. Bytes
//!    that the request has read before cost nothing. So a filter's column counts once if it is returned too.
//! 2. The loads that the request itself starts report what they actually read from the store.
//! 3. When the row group is finished, the difference in bytes was saved: by memory, a disk, another node, or another request's
//!    load.
//!
//! A cached filter mask or partial aggregate stores the `Demand` of its computation, which is added in step 1 when the result
//! is reused. A cached statement result stores the `Demand` of its whole request. Reads of footers and indexes are never
//! included.

use std::cmp::Reverse;
use std::hash::{BuildHasher as _, BuildHasherDefault};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::sightings::Sightings;
use flightcache_base::telemetry::meter::{RequestDemand, ScanMeter};
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::record::{RequestRecord, RowGroupRecord};
use flightcache_object::reads_of;
use flightcache_proto::action::StoreReads;
use flightcache_proto::relay::{ByteRange, StoreDemand};
use flightcache_tiers::sizing::Sizing;
use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3Default;

use super::row_group::RowGroupRef;
use super::runs::Run;
use super::sizing::EncodedSizes;
use super::tiers::Tiers;
use super::traced::TracedRead;

/// The reads of one row group that the store would have served without a cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct Demand {
    reads: StoreReads,
    /// The byte ranges in ascending order. No range lies within another.
    ranges: Vec<Range<u64>>,
    /// Whether this row group is fetched together with its neighbours, in one request that covers all columns. If so, `reads`
    /// is this row group's share of that request.
    is_of_run: bool,
    /// The reads for the access trace. Empty unless a trace is recorded.
    traced: Vec<Arc<TracedRead>>,
}

impl Demand {
    pub(crate) fn weight_bytes(&self) -> u64 {
        (size_of::<Self>() + size_of_val(&*self.ranges)) as u64 + self.traced.iter().map(|read| read.weight_bytes()).sum::<u64>()
    }

    /// Returns a copy that excludes the byte ranges of `chunks`. If the row group is fetched together with its neighbours, the
    /// request and byte counts stay the same, because such a fetch covers all columns anyway.
    pub(crate) fn without(&self, chunks: &[(usize, Range<u64>)]) -> Self {
        let mut demand = self.clone();
        demand.ranges.retain(|range| !chunks.iter().any(|(_, chunk)| chunk.contains(&range.start)));
        if !self.is_of_run && demand.ranges.len() < self.ranges.len() {
            demand.reads = reads_of(&demand.ranges);
        }
        demand
    }

    /// Serializes these store reads, to be sent to another node along with a cached result. The details for the access trace
    /// are not included.
    pub(crate) fn to_message(&self) -> StoreDemand {
        let ranges = self.ranges.iter().map(|range| ByteRange { start: range.start, end: range.end, column: 0 }).collect();
        StoreDemand { requests: self.reads.requests, bytes: self.reads.bytes, ranges, is_of_run: self.is_of_run }
    }

    pub(crate) fn from_message(StoreDemand { requests, bytes, ranges, is_of_run }: StoreDemand) -> Self {
        let ranges = ranges.into_iter().map(|range| range.start..range.end).collect();
        Self { reads: StoreReads { requests, bytes }, ranges, is_of_run, traced: Vec::new() }
    }

    fn covers(&self, range: &Range<u64>) -> bool {
        self.ranges[..self.ranges.partition_point(|own| own.start <= range.start)].last().is_some_and(|own| range.end <= own.end)
    }
}

/// Compares one request's actual store reads for a row group with the reads that it would need without a cache. The difference
/// is recorded as savings on drop, even if the request was cancelled.
pub(crate) struct Tally {
    meter: Arc<ScanMeter>,
    /// The reads counted so far. The lock is never held across an await, and is taken before the lock of the request's meter.
    state: Mutex<TallyState>,
}

#[derive(Default)]
struct TallyState {
    demand: Demand,
    fetched_bytes: u64,
    /// The coalesced read that covers this row group, if any, and this row group's number. The load of a neighbouring row group
    /// may perform that read, and so fetch this row group's bytes too.
    run: Option<(Arc<Run>, u32)>,
    /// The server's metrics. They are set when the first read is counted.
    metrics: Option<Arc<Metrics>>,
}

impl Tally {
    pub(crate) fn new(meter: &Arc<ScanMeter>) -> Self {
        Self { meter: Arc::clone(meter), state: Mutex::default() }
    }

    /// Returns the store reads that the work so far would have needed without a cache. They are stored with a cached result, to
    /// count the savings when it is reused.
    pub(crate) fn demand(&self) -> Demand {
        self.state.lock().demand.clone()
    }

    /// Marks the reads in `demand` as already counted by this request, so that the same bytes are not counted twice.
    pub(crate) fn continue_from(&self, demand: &Demand) {
        self.state.lock().demand = Demand { reads: StoreReads::default(), traced: Vec::new(), ..demand.clone() };
    }

    /// Makes the tally count no savings. This is for work that would not have been done without a cache, such as warming.
    pub(crate) fn save_nothing(&self) {
        self.state.lock().metrics = None;
    }

    /// Notes reads that the store serves for this row group, here or through another node.
    pub(crate) fn fetched(&self, reads: StoreReads) {
        self.state.lock().fetched_bytes += reads.bytes;
    }

    fn add(&self, state: &mut TallyState, more: &Demand, metrics: &Arc<Metrics>) {
        let demand = &mut state.demand;
        demand.reads += more.reads;
        demand.is_of_run |= more.is_of_run;
        demand.traced.extend_from_slice(&more.traced);
        demand.ranges.extend_from_slice(&more.ranges);
        demand.ranges.sort_unstable_by_key(|range| (range.start, Reverse(range.end)));
        demand.ranges.dedup_by(|later, earlier| later.end <= earlier.end);
        state.metrics.get_or_insert_with(|| Arc::clone(metrics));
        self.meter.add_demand(more.reads, more.traced.iter().map(|read| Arc::clone(read) as _));
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        let TallyState { demand, fetched_bytes, run, metrics } = &*self.state.lock();
        let is_read_with_run = run.as_ref().is_some_and(|(run, row_group)| run.has_read(*row_group));
        let Some(metrics) = metrics.as_ref().filter(|_| !self.meter.is_speculative()) else { return };
        let is_cached = !is_read_with_run && (!demand.is_of_run || *fetched_bytes == 0);
        let saved_bytes = if is_cached { demand.reads.bytes.saturating_sub(*fetched_bytes) } else { 0 };
        self.meter.add_needed(demand.reads, saved_bytes);
        count_needed(metrics, demand.reads, saved_bytes);
    }
}

fn count_needed(metrics: &Metrics, needed: StoreReads, saved_bytes: u64) {
    metrics.needed_requests.inc_by(needed.requests);
    metrics.needed_bytes.inc_by(needed.bytes);
    metrics.saved_bytes.inc_by(saved_bytes);
}

/// Counts the uses of chunks: for savings, for access traces, and for the models of other capacities.
pub(crate) struct Usage {
    pub(super) tiers: Arc<Tiers>,
    pub(super) sizing: Sizing,
    pub(super) encoded_sizes: EncodedSizes,
    pub(super) reused_bytes: AtomicU64,
    /// The chunks that were missed lately, with and without their versions.
    pub(super) missed: Sightings,
}

impl Usage {
    /// Counts a successful read of file columns, which without a cache would have fetched `ranges`.
    pub(crate) fn count_demand(&self, group: &RowGroupRef, columns: &[usize], mut ranges: Vec<Range<u64>>) {
        // The requesting node counts the savings itself.
        if group.is_for_peer {
            return;
        }
        let traced = self.trace_read(group, columns, &ranges).into_iter().collect();
        let mut state = group.tally.state.lock();
        ranges.retain(|range| !state.demand.covers(range));
        state.run = group.run.clone().map(|run| (run, group.row_group));
        let share = group.run.as_ref().and_then(|run| run.share_of(group.row_group)).filter(|_| !ranges.is_empty());
        let reads = match share {
            _ if state.demand.is_of_run => StoreReads::default(),
            Some(share) => share.saturating_sub(state.demand.reads),
            None => reads_of(&ranges),
        };
        group.tally.add(&mut state, &Demand { reads, ranges, is_of_run: share.is_some(), traced }, &self.tiers.metrics);
    }

    /// Counts the object store reads that were avoided by reusing a cached filter mask or partial aggregate.
    pub(crate) fn count_reuse(&self, tally: &Tally, record: Option<&RowGroupRecord>, demand: &Demand) {
        tally.add(&mut tally.state.lock(), demand, &self.tiers.metrics);
        self.reused_bytes.fetch_add(tally.meter.as_demand(demand.reads.bytes), Ordering::Relaxed);
        if let Some(record) = record {
            demand.traced.iter().for_each(|read| self.trace(record, read));
        }
    }

    /// Counts the store reads that were avoided because cached results made it unnecessary to open some row groups. `groups`
    /// yields each row group's entry in the access trace, and its avoided reads.
    pub(crate) fn count_unopened<'a>(
        &self,
        meter: &ScanMeter,
        groups: impl Iterator<Item = (Option<Arc<RowGroupRecord>>, &'a Demand)>,
    ) {
        let mut reads = StoreReads::default();
        let mut traced = Vec::new();
        for (record, demand) in groups.filter(|_| !meter.is_speculative()) {
            reads += demand.reads;
            traced.extend(demand.traced.iter().map(|read| Arc::clone(read) as _));
            if let Some(record) = record {
                demand.traced.iter().for_each(|read| self.trace(&record, read));
            }
        }
        meter.add_demand(reads, traced);
        meter.add_needed(reads, reads.bytes);
        count_needed(&self.tiers.metrics, reads, reads.bytes);
        self.reused_bytes.fetch_add(reads.bytes, Ordering::Relaxed);
    }

    /// Counts a missed chunk, and its cause if this node remembers an earlier miss of the chunk or of another version of it.
    pub(super) fn count_miss(&self, group: &RowGroupRef, column: usize) {
        let meter = &group.meter;
        meter.chunks_missed.fetch_add(1, Ordering::Relaxed);
        let Some(id) = &group.footer.id else { return };
        let hasher = BuildHasherDefault::<Xxh3Default>::default();
        let place = hasher.hash_one((&id.url, group.row_group, column));
        match (self.missed.note(hasher.hash_one((place, &id.version))), self.missed.note(place)) {
            (true, _) => meter.chunks_evicted.fetch_add(1, Ordering::Relaxed),
            (false, true) => meter.chunks_rewritten.fetch_add(1, Ordering::Relaxed),
            (false, false) => 0,
        };
    }

    /// Counts the reads that a reused statement result has saved on all nodes.
    pub(crate) fn count_answer(&self, meter: &Arc<ScanMeter>, record: Option<&Arc<RequestRecord>>, demand: &RequestDemand) {
        let (saved, traced) = meter.raise_demand(demand);
        count_needed(&self.tiers.metrics, saved, saved.bytes);
        self.reused_bytes.fetch_add(saved.bytes, Ordering::Relaxed);
        if let Some(record) = record {
            self.trace_all(record, traced.iter().filter_map(|read| read.downcast_ref()));
        }
    }

    /// Returns the total Parquet bytes that reused results have saved reading.
    pub(crate) fn reused_bytes(&self) -> u64 {
        self.reused_bytes.load(Ordering::Relaxed)
    }
}
