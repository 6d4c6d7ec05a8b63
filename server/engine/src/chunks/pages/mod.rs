//! Reads individual Parquet pages instead of whole column chunks, if a limit, a filter or a list of rows needs only a small
//! part of a chunk.
//!
//! 1. `needed.rs` finds the pages of the selected rows, and decides for each column between these and the whole chunk.
//! 2. The pages that are missing are read together, and join those that were read before. So a column has one entry of pages in
//!    memory.
//! 3. Once its pages have cost half of the chunk, the next miss loads the whole chunk, which replaces them. No pattern of reads
//!    costs more than twice the chunk.
//! 4. Columns that do not fit memory are never loaded whole. `window.rs` streams their pages instead.
//! 5. If a chunk is on disk, `parts.rs` reads only the needed parts from there.
//!
//! Pages are never re-encoded or sent to other nodes. The disk caches each page as a byte range (`disk_ranges.rs`). With a
//! disk, the cost of the page reads is remembered even after the pages are evicted from memory (`history.rs`). Loads follow the
//! rules of `load.rs` for cancellation and errors.
//!
//! Tests: `ci/tests/test_pages.py`.

mod estimate;
mod header;
mod history;
mod leaf;
mod needed;
mod parts;
mod record;
mod window;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use arrow::array::UInt32Array;
use flightcache_base::eager_task;
use flightcache_object::{ByteSegments, FetchLimits, reads_of};
use flightcache_piece::{Chunk, Selection};
use flightcache_proto::{ErrorKind, Populate, Result};
use flightcache_tiers::disk::WriteReason;
use flightcache_tiers::memory::{LoadGroup, Lookup, Pinned};

pub(crate) use self::estimate::WantedRows;
pub(super) use self::history::PartCosts;
pub(super) use self::leaf::LeafPages;
use self::needed::{NeededPages, are_few, bridges, length};
pub(super) use self::record::to_record;
pub(super) use self::window::Block;
use super::load::{ChunkLoader, ChunkPermit};
use super::row_group::RowGroupRef;
use super::savings::Usage;
use super::tiers::{PinnedChunk, ResidentChunk, Tiers};
use crate::cores::Cores;
use crate::disk_ranges::DiskRanges;
use crate::footers::{panicked, task_panicked};

/// Minimum cost of a read of pages, in bytes. Transferring this many bytes takes about as long as a request's latency.
const REQUEST_BYTES: u64 = 512 << 10;
/// Maximum number of times that a request waits for loads of individual pages. After that, the chunk is evidently popular, and
/// is loaded whole.
const MAX_WAITS: usize = 3;
/// Factor by which a read of the first pages grows if it did not reach the selected rows.
const GROWTH: u64 = 4;
/// `1 / SPARE_SHARE` of the memory limit is left free for footers, plans and batches. If columns exceed the cache capacity and
/// would also use this spare memory, they are read in parts instead of being loaded whole.
const SPARE_SHARE: u64 = 8;

/// The read history of a cache entry that holds only some pages.
#[derive(Debug, Default)]
pub(crate) struct PageHistory {
    /// Total cost of reading the pages so far, in bytes.
    spent_bytes: AtomicU64,
    /// Number of leading rows that the pages are known to contain. Used only if there is no page index.
    first_rows: AtomicUsize,
}

/// Maps each file column to the cache entry that holds its pages, and to whether an earlier request loaded that entry.
type FoundPages = HashMap<usize, (Pinned<ResidentChunk>, bool)>;

/// The permit to load a column's pages, the pages to read, and the column's previous entry.
type LedPages = (ChunkPermit, NeededPages, Option<Pinned<ResidentChunk>>);

/// Loads only the pages that a request needs, where that is cheaper than the whole chunks.
pub(crate) struct PageReader {
    pub(super) tiers: Arc<Tiers>,
    pub(super) usage: Arc<Usage>,
    pub(super) loader: Arc<ChunkLoader>,
    pub(super) cores: Arc<Cores>,
    pub(super) limits: FetchLimits,
}

impl PageReader {
    /// Returns the chunks of file columns, and the number of leading selected rows that they cover.
    ///
    /// The chunks cover all selected rows, unless the columns do not fit in memory. If individual pages are read, the pages of
    /// the columns in `later` are prefetched too. Repeated calls reuse the loaded bytes if the row group handle was created by
    /// [`RowGroupRef::keeping`].
    pub(crate) async fn chunks_of_rows(
        self: &Arc<Self>,
        group: &RowGroupRef,
        columns: &[usize],
        later: &[usize],
        rows: &Selection,
    ) -> Result<(Vec<PinnedChunk>, usize)> {
        if are_few(rows, group) && columns.iter().any(|&column| self.parted_holder(group, column).is_some()) {
            // Run the read in its own task, so that it progresses even if the caller stops polling. A stalled read could
            // otherwise block all requests that wait for memory behind it.
            let parts = Arc::clone(self).chunks_of_parts(group.clone(), columns.to_vec(), later.to_vec(), rows.clone());
            let panicked = |panic| Err(task_panicked(group.footer.object.url(), "reading from disk", panic));
            if let Some(found) = eager_task::spawn(parts).await.unwrap_or_else(panicked)? {
                return Ok(found);
            }
        }
        self.chunks_or_pages(group, columns, later, rows).await
    }

    /// Like `chunks_of_rows`, but reads the chunks that are on disk whole.
    async fn chunks_or_pages(
        self: &Arc<Self>,
        group: &RowGroupRef,
        columns: &[usize],
        later: &[usize],
        rows: &Selection,
    ) -> Result<(Vec<PinnedChunk>, usize)> {
        let on_disk = self.disk_ranges(group);
        let wanted = WantedRows { count: rows.len(), end: rows.end(), has_any: |range| rows.has_any(range) };
        let mut growth = 1;
        while !group.is_in_windows() {
            let needed = self.needed_pages(group, &[columns, later].concat(), rows, growth).await?;
            let is_paged = |column: &usize| needed.iter().any(|pages| pages.column == *column);
            let whole: Vec<usize> = columns.iter().copied().filter(|column| !is_paged(column)).collect();
            if needed.is_empty() || self.needs_windows(group, &whole, needed.iter().map(|pages| length(&pages.ranges)).sum()) {
                break;
            }
            let (pages, chunks) = futures::try_join!(self.pages(group, &needed), self.loader.chunks_for(group, &whole, &wanted))?;
            let Some(pages) = pages else { break };
            for (needed, (entry, is_hit)) in needed.iter().filter_map(|needed| Some((needed, pages.get(&needed.column)?))) {
                group.keep(needed.column, true, entry);
                let reason = if *is_hit { WriteReason::Reused } else { WriteReason::Loaded };
                if let Some(held) = pages_of(entry).filter(|_| group.populate == Populate::Auto) {
                    on_disk.write(held, &needed.ranges, reason);
                }
            }
            if !self.have_rows(group, &needed, &pages, rows).await? {
                growth *= GROWTH;
                continue;
            }
            self.count_pages(group, &group.uncounted(columns.to_vec()), &needed, &pages);
            let mut chunks = chunks.into_iter();
            let of_column = |column| pages.get(column).map(|(entry, _)| PinnedChunk(Arc::clone(entry))).or_else(|| chunks.next());
            return Ok((columns.iter().filter_map(of_column).collect(), rows.len()));
        }
        if group.is_in_windows() || self.needs_windows(group, columns, 0) {
            // Run the read in its own task, so that it progresses even if the caller stops polling. A stalled read could
            // otherwise block all requests that are queued behind it for memory or for the store.
            let window = eager_task::spawn(Arc::clone(self).window(group.clone(), columns.to_vec(), rows.clone()));
            return window.await.unwrap_or_else(|panic| Err(task_panicked(group.footer.object.url(), "reading pages", panic)));
        }
        Ok((self.loader.chunks_for(group, columns, &wanted).await?, rows.len()))
    }

    /// Returns whether these columns are too large to load whole, and must be read one range of rows at a time. `pages_bytes`
    /// is the additional memory needed for individually read pages.
    pub(crate) fn needs_windows(&self, group: &RowGroupRef, columns: &[usize], pages_bytes: u64) -> bool {
        let limit = self.tiers.memory.limit_bytes();
        let max_bytes = self.tiers.memory.capacity_bytes().clamp(limit - limit / SPARE_SHARE, limit);
        if group.weight_bytes(columns).saturating_add(pages_bytes) > max_bytes {
            return pages_bytes > 0 || !columns.iter().all(|&column| self.tiers.is_at_hand(group, column));
        }
        // If a chunk is too large to cache and has been read page by page, keep reading it in parts. Loading it whole would
        // repeat the full download on every cache miss.
        let is_paged = |column: usize| self.has_pages(group, &[column]) && self.tiers.cached_holder(group, column).is_none();
        columns.iter().any(|&column| self.exceeds_capacity(group, column) && is_paged(column))
    }

    fn exceeds_capacity(&self, group: &RowGroupRef, column: usize) -> bool {
        group.weight_bytes(&[column]) > self.tiers.memory.capacity_bytes()
    }

    fn disk_ranges(&self, group: &RowGroupRef) -> DiskRanges {
        DiskRanges::of(&self.tiers.disk, group.footer.id.as_ref())
    }

    /// Returns the total cost, in bytes, of fetching individual pages of this column from the store so far. `entry` is the
    /// cache entry that holds those pages.
    fn spent_bytes(&self, group: &RowGroupRef, column: usize, entry: Option<&Pinned<ResidentChunk>>) -> u64 {
        let kept = group.footer.id.as_ref().and_then(|object| self.tiers.part_costs.get(&group.key_of_pages(object, column)));
        kept.unwrap_or_else(|| entry.map_or(0, |entry| entry.history.spent_bytes.load(Ordering::Relaxed)))
    }

    /// Loads the `needed` pages, and returns the cache entries that hold them. A column has only one load at a time, so this
    /// may wait for other requests. Returns `None` after too many such waits.
    async fn pages(self: &Arc<Self>, group: &RowGroupRef, needed: &[NeededPages]) -> Result<Option<FoundPages>> {
        let Some(object) = &group.footer.id else { return Ok(None) };
        let mut found = FoundPages::new();
        for _ in 0..MAX_WAITS {
            let load = LoadGroup::new();
            let (mut led, mut pending) = (Vec::new(), Vec::new());
            for pages in needed {
                if found.contains_key(&pages.column) {
                    continue;
                }
                let key = group.key_of_pages(object, pages.column);
                let kept = group.kept_entry(pages.column, true).filter(|entry| !self.tiers.is_in_memory(&key, entry));
                if let Some(entry) = kept.clone().filter(|entry| pages.missing(Some(entry)).is_empty()) {
                    found.insert(pages.column, (entry, false));
                    continue;
                }
                match self.tiers.chunks.lookup_usable(&key, group.request, &load, |entry| pages.missing(Some(entry)).is_empty()) {
                    (Lookup::Hit { entry, is_reused }, _) => drop(found.insert(pages.column, (entry, is_reused))),
                    (Lookup::Wait { load, .. }, _) => pending.push((pages, load)),
                    (Lookup::Lead(permit, load), before) => {
                        // A column's pages accumulate in one cache entry, until enough reads from the store cause the whole
                        // chunk to be loaded. Reads from disk do not count towards that threshold. So with a disk, cap the
                        // entry's size here.
                        let max_bytes =
                            if self.tiers.disk.is_enabled() { self.tiers.memory.limit_bytes() / SPARE_SHARE } else { u64::MAX };
                        led.push((permit, pages.clone(), kept.or(before).filter(|entry| entry.weight_bytes() <= max_bytes)));
                        pending.push((pages, load));
                    }
                }
            }
            if !led.is_empty() {
                load.spawn(Arc::clone(self).load_pages(RowGroupRef { record: None, ..group.clone() }, led));
            }
            drop(load);
            for (pages, load) in pending {
                let abandoned = || group.error(ErrorKind::Internal, "the load of its pages ended without a result");
                let entry = load.wait().await.map_err(|error| error.or_abandoned(abandoned))?;
                if pages.missing(Some(&entry)).is_empty() {
                    found.insert(pages.column, (entry, false));
                }
            }
            if found.len() == needed.len() {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Reads missing pages from the disk or the store, and delivers them to the waiting requests.
    async fn load_pages(self: Arc<Self>, group: RowGroupRef, led: Vec<LedPages>) {
        let missing: Vec<Vec<Range<u64>>> =
            led.iter().map(|(_, pages, before)| pages.missing(before.as_ref().map(|entry| &***entry))).collect();
        let columns: Vec<usize> = led.iter().map(|(_, pages, _)| pages.column).collect();
        let on_disk = self.disk_ranges(&group);
        let far = missing.iter().flatten().filter(|range| !on_disk.has(range)).cloned().collect();
        let bridges = bridges(far, group.fetched_bytes(&columns).min(self.tiers.memory.limit_bytes() / SPARE_SHARE));
        let bridged_bytes = length(&bridges);
        let mut reservation = match self.tiers.memory.reserve(length(&missing.concat()) + bridged_bytes).await {
            Ok(reservation) => reservation,
            Err(error) => return led.into_iter().rev().for_each(|(permit, ..)| permit.fail(group.no_memory(&error))),
        };
        let (found, missing): (Vec<ByteSegments>, Vec<_>) =
            futures::future::join_all(missing.into_iter().map(|ranges| on_disk.read(ranges))).await.into_iter().unzip();
        group.tally.fetched(reads_of(&[missing.concat(), bridges.clone()].concat()));
        let done = |led: Option<(LedPages, ByteSegments)>, read: Result<ByteSegments>| {
            let Some(((permit, needed, before), found)) = led else { return };
            let found_bytes = found.len();
            self.tiers.metrics.disk_chunks.inc_by(group.meter.as_demand(u64::from(found_bytes > 0)));
            group.meter.chunks_from_disk.fetch_add(u64::from(found_bytes > 0), Ordering::Relaxed);
            let read_bytes = read.as_ref().map_or(0, ByteSegments::len);
            let known = before.as_ref().and_then(|entry| pages_of(entry)).cloned();
            let chunk = read.and_then(|read| {
                let chunk =
                    group.footer.parquet_chunk(group.row_group, needed.column, known.into_iter().chain([found, read]).collect());
                chunk.map_err(|error| group.column_error(needed.column, &error))
            });
            let resident = match chunk {
                Ok(chunk) => ResidentChunk::new(Chunk::Parquet(chunk.of_some_pages(needed.offsets))),
                Err(error) => return permit.fail(error),
            };
            let spent_before = self.spent_bytes(&group, needed.column, before.as_ref());
            let spent_bytes =
                if read_bytes == 0 { 0 } else { (read_bytes + bridged_bytes / columns.len() as u64).max(REQUEST_BYTES) };
            if self.tiers.disk.is_enabled() && group.populate == Populate::Auto {
                self.tiers.part_costs.add(permit.key().clone(), spent_bytes);
            }
            resident.history.spent_bytes.store(spent_before + spent_bytes, Ordering::Relaxed);
            self.tiers.metrics.miss_bytes.inc_by(group.meter.as_demand(read_bytes));
            let (weight_bytes, share) = (resident.weight_bytes(), reservation.split(read_bytes + found_bytes));
            if group.populate == Populate::Auto {
                permit.complete(resident, weight_bytes, share);
            } else {
                permit.answer_with(self.tiers.chunks.detached(resident, weight_bytes));
            }
        };
        let waiting = led.into_iter().zip(found).map(Some).zip(missing).chain([(None, bridges)]).collect();
        group.footer.object.read(group.footer.version(), waiting, &self.limits, &group.meter, done).await;
    }

    /// Returns whether the fetched pages include the last selected row. Without a page index, the only way to check is to
    /// decode that row.
    async fn have_rows(&self, group: &RowGroupRef, needed: &[NeededPages], found: &FoundPages, rows: &Selection) -> Result<bool> {
        let end = rows.end();
        let guessed = needed.iter().filter(|pages| pages.offsets.is_none());
        for (column, (entry, _)) in guessed.filter_map(|pages| Some((pages.column, found.get(&pages.column)?))) {
            if entry.history.first_rows.load(Ordering::Relaxed) >= end {
                continue;
            }
            let (chunk, data_type) = (Arc::clone(entry), group.footer.field(column).data_type().clone());
            let last_row = move || chunk.chunk.pick(&UInt32Array::from(vec![end as u32 - 1]), &data_type).map(drop);
            let named = |panic| Err(panicked(group.footer.object.url(), &format!("row group {}", group.row_group), panic));
            match self.cores.compute(group.meter.payer(), last_row).await.unwrap_or_else(named) {
                Ok(()) => drop(entry.history.first_rows.fetch_max(end, Ordering::Relaxed)),
                // This error may only mean that too few bytes were fetched, because a truncated page looks corrupt. Real
                // corruption is reported later, when the whole chunk is loaded.
                Err(error) if error.kind == ErrorKind::Corrupt => return Ok(false),
                Err(error) => return Err(group.column_error(column, &error)),
            }
        }
        Ok(true)
    }

    fn count_pages(&self, group: &RowGroupRef, columns: &[usize], needed: &[NeededPages], found: &FoundPages) {
        let (columns, found): (Vec<usize>, Vec<_>) =
            columns.iter().filter_map(|column| Some((*column, found.get(column)?))).unzip();
        for (entry, is_hit) in &found {
            let count = if *is_hit { &group.meter.chunks_hit } else { &group.meter.chunks_missed };
            count.fetch_add(1, Ordering::Relaxed);
            self.tiers.metrics.hit_bytes.inc_by(group.meter.as_demand(if *is_hit { entry.weight_bytes() } else { 0 }));
        }
        group.looked_up(&columns, found.iter().map(|(_, is_hit)| *is_hit));
        let (paged, ranges): (Vec<usize>, Vec<_>) = needed.iter().map(|pages| (pages.column, pages.missing(None))).unzip();
        let used = needed.iter().filter(|pages| columns.contains(&pages.column)).flat_map(|pages| pages.ranges.clone());
        self.usage.sample_ranges(group, &used.collect::<Vec<_>>());
        let bridges = bridges(ranges.concat(), group.fetched_bytes(&paged));
        self.usage.count_demand(group, &columns, [ranges.concat(), bridges].concat());
    }
}

fn pages_of(entry: &ResidentChunk) -> Option<&ByteSegments> {
    if let Chunk::Parquet(chunk) = &entry.chunk { Some(chunk.pages()) } else { None }
}
