//! Gets column chunks from memory, from a load in flight, or by a new load from the disk, a peer or the object store.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use flightcache_cluster::Cluster;
use flightcache_object::{ByteSegments, FetchLimits, reads_of};
use flightcache_piece::{Chunk, ParquetChunk};
use flightcache_proto::{Error, ErrorKind, Populate, Result};
use flightcache_tiers::disk::WriteReason;
use flightcache_tiers::memory::{LoadGroup, Lookup, Permit, Pinned, Reservation, ReserveError, SharedLoad};
use futures::future::BoxFuture;

use super::encode::Encoder;
use super::pages::PageHistory;
use super::row_group::RowGroupRef;
use super::savings::Usage;
use super::tiers::{CHUNK_OVERHEAD_BYTES, ChunkKey, PinnedChunk, ResidentChunk, Tiers};

/// Maximum number of attempts to get a request's chunks through the cache while memory is scarce. After that, the request
/// reserves memory for all its chunks at once, and reads them without caching.
const MAX_LOOKUPS: usize = 2;
/// Interval at which a request from another node checks for memory pressure while it waits for a load in flight.
const PEER_PATIENCE: Duration = Duration::from_secs(2);

pub(super) type ChunkPermit = Permit<ChunkKey, ResidentChunk, Error>;
/// A resident chunk, or a chunk that is being loaded.
type FoundChunk = Result<Pinned<ResidentChunk>, PendingChunk>;

/// A chunk that is being loaded.
struct PendingChunk {
    load: SharedLoad<ResidentChunk, Error>,
    /// Whether another request started the load.
    is_reused: bool,
}

impl ResidentChunk {
    pub(super) fn new(chunk: Chunk) -> Self {
        Self {
            chunk,
            uses: AtomicU32::new(1),
            is_reused: AtomicBool::new(false),
            is_settled: AtomicBool::new(false),
            awaits_encoding: AtomicBool::new(false),
            readers: AtomicU32::new(0),
            encoding: tokio::sync::Mutex::new(()),
            stays_parquet: AtomicBool::new(false),
            growth_bytes: 0.into(),
            history: PageHistory::default(),
            float_bounds: std::sync::OnceLock::new(),
            _viewed: None,
            _blocks: Vec::new(),
        }
    }

    /// Returns an entry for the same chunk in another encoding, which keeps the count of uses.
    pub(super) fn reshaped(&self, chunk: Chunk) -> Self {
        Self { uses: self.uses.load(Ordering::Relaxed).into(), is_reused: true.into(), ..Self::new(chunk) }
    }

    pub(super) fn weight_bytes(&self) -> u64 {
        self.chunk.weight_bytes() as u64 + CHUNK_OVERHEAD_BYTES
    }
}

/// A chunk from another server, with the reservation that accounts for its memory.
pub(crate) struct PulledChunk {
    pub(crate) chunk: Chunk,
    pub(crate) held: Reservation,
}

/// Chunks by file column.
pub(crate) type PulledChunks = HashMap<usize, PulledChunk>;

/// Other servers that may have a chunk. They are tried before the object store.
pub(crate) trait ChunkPeers: Send + Sync {
    /// Returns those of the columns that a peer has sent. `transit` accounts for the bytes on their way.
    fn pull<'a>(&'a self, group: &'a RowGroupRef, columns: &'a [usize], transit: Reservation) -> BoxFuture<'a, PulledChunks>;
}

/// Loads whole chunks.
pub struct ChunkLoader {
    pub(super) tiers: Arc<Tiers>,
    pub(super) usage: Arc<Usage>,
    pub(super) encoder: Arc<Encoder>,
    pub(super) limits: FetchLimits,
    pub(super) cluster: Arc<Cluster>,
    pub(super) peers: Arc<dyn ChunkPeers>,
}

impl ChunkLoader {
    /// Like `ChunkLoader::chunks`, but caches each column under its own key, even if an enclosing column is cached.
    pub(crate) async fn own_chunks(self: &Arc<Self>, group: &RowGroupRef, columns: &[usize]) -> Result<Vec<PinnedChunk>> {
        // Do not count requests from peers when measuring how busy a hash slot is, because giving the slot more owners would
        // not spread those requests.
        if !group.is_for_peer {
            self.cluster.touched(|| group.slot(), || group.decoded_bytes(columns));
        }
        let group = &group.keeping(&self.tiers.memory);
        for lookups in 1..=MAX_LOOKUPS {
            let missing: Vec<usize> =
                columns.iter().copied().filter(|&column| group.kept_entry(column, false).is_none()).collect();
            let loaded = if let Some(object) = &group.footer.id {
                let keys: Vec<ChunkKey> = missing.iter().map(|&column| group.key(object, column)).collect();
                let (found, has_joined) = self.look_up(group, &keys);
                if lookups == 1 {
                    self.count(group, &missing, &found);
                    self.usage.sample(group, &keys);
                }
                let landed = self.landed(group, &keys, found);
                let landed =
                    if has_joined && group.is_for_peer { self.unless_memory_is_short(group, landed).await } else { landed.await };
                match landed {
                    // This request may have shared a load that another node had requested. Such a load fails instead of waiting
                    // for memory. Retry, so that a local request starts a new load, which does wait.
                    Err(error) if has_joined && !group.is_for_peer && error.kind == ErrorKind::ResourceExhausted => continue,
                    landed => landed?,
                }
            } else {
                group.meter.chunks_missed.fetch_add(missing.len() as u64, Ordering::Relaxed);
                group.looked_up(&missing, std::iter::repeat(false));
                missing.iter().copied().zip(self.uncached(group, &missing).await?.into_iter().map(|chunk| chunk.0)).collect()
            };
            for (column, entry) in &loaded {
                group.keep(*column, false, entry);
            }
            // A chunk can be missing here only if it was taken from this request and evicted, to free memory for another
            // request.
            let chunk =
                |column: &usize| loaded.get(column).cloned().or_else(|| self.tiers.peek(group, *column, false)).map(PinnedChunk);
            if let Some(chunks) = columns.iter().map(chunk).collect() {
                return Ok(chunks);
            }
        }
        group.keep_only(&[]);
        self.uncached(group, columns).await
    }

    /// Looks up chunks, and starts to load the chunks that are neither resident nor in flight. Also returns whether any chunk
    /// joined another request's load.
    fn look_up(self: &Arc<Self>, group: &RowGroupRef, keys: &[ChunkKey]) -> (Vec<FoundChunk>, bool) {
        let load = LoadGroup::new();
        let (mut found, mut permits) = (Vec::with_capacity(keys.len()), Vec::new());
        let mut has_joined = false;
        for lookup in self.tiers.chunks.lookup_all(keys, group.request, group.populate == Populate::Auto, &load) {
            found.push(match lookup {
                Lookup::Hit { entry, is_reused } => {
                    if is_reused && !group.is_for_peer {
                        self.encoder.settle_later(&keys[found.len()], &entry, group);
                    }
                    Ok(entry)
                }
                Lookup::Wait { load, is_reused } => {
                    has_joined = true;
                    Err(PendingChunk { load, is_reused })
                }
                Lookup::Lead(permit, load) => {
                    permits.push(permit);
                    Err(PendingChunk { load, is_reused: false })
                }
            });
        }
        if !permits.is_empty() {
            // Do not pass the access trace record to the load, because the record must end with this request and the load may
            // outlive it.
            let group = RowGroupRef { record: None, ..group.clone() };
            load.spawn(Arc::clone(self).load(group, permits));
        }
        // Returning drops this function's handle to the load. The load then continues only while some request waits for it.
        (found, has_joined)
    }

    /// Awaits the future `landed` on behalf of a peer, but fails if loads on this node are waiting for memory. This avoids a
    /// deadlock, because those loads could in turn be waiting for the same peer.
    async fn unless_memory_is_short<T>(&self, group: &RowGroupRef, landed: impl Future<Output = Result<T>>) -> Result<T> {
        let is_short = async {
            tokio::time::sleep(PEER_PATIENCE).await;
            while !self.tiers.memory.is_awaited() {
                tokio::time::sleep(PEER_PATIENCE).await;
            }
        };
        tokio::select! {
            biased;
            landed = landed => landed,
            () = is_short => Err(group.error(ErrorKind::ResourceExhausted, "it is being loaded, and loads wait for memory")),
        }
    }

    /// Waits for the chunks in `found` that are still loading, and returns them keyed by column. During the wait, the request
    /// holds on to the chunks that are already in memory, unless other requests need that memory.
    async fn landed(
        self: &Arc<Self>,
        group: &RowGroupRef,
        keys: &[ChunkKey],
        found: Vec<FoundChunk>,
    ) -> Result<HashMap<usize, Pinned<ResidentChunk>>> {
        let mut pending = Vec::new();
        for (key, found) in keys.iter().zip(found) {
            match found {
                Ok(entry) => group.keep(key.file_column(), false, &entry),
                Err(chunk) => pending.push((key, chunk)),
            }
        }
        let mut loaded = HashMap::new();
        for (key, PendingChunk { load, is_reused }) in pending {
            let abandoned = || group.error(ErrorKind::Internal, "the load ended without an answer");
            let entry = load.wait().await.map_err(|error| error.or_abandoned(abandoned))?;
            if is_reused && !group.is_for_peer && self.tiers.is_in_memory(key, &entry) {
                self.encoder.settle_later(key, &entry, group);
            }
            loaded.insert(key.file_column(), entry);
        }
        Ok(loaded)
    }

    fn count(&self, group: &RowGroupRef, columns: &[usize], found: &[FoundChunk]) {
        for (entry, &column) in found.iter().zip(columns) {
            match entry {
                Ok(entry) => {
                    entry.uses.fetch_add(group.meter.as_demand(1) as u32, Ordering::Relaxed);
                    group.meter.chunks_hit.fetch_add(1, Ordering::Relaxed);
                    self.tiers.metrics.hit_bytes.inc_by(group.meter.as_demand(entry.weight_bytes()));
                }
                Err(_) => self.usage.count_miss(group, column),
            }
        }
        group.looked_up(columns, found.iter().map(Result::is_ok));
    }

    /// Runs one load: reserves memory, fetches the chunks from the disk, a peer or the store, and delivers each chunk to its
    /// waiters through `permits`.
    async fn load(self: Arc<Self>, group: RowGroupRef, permits: Vec<ChunkPermit>) {
        let (began, all) = (Instant::now(), permits.len());
        // Read the invalidation counter before loading. If a loaded chunk does not fit in the memory cache, an unchanged
        // counter shows that the chunk is still valid and may be written to disk.
        let forget_count = (group.populate == Populate::Auto).then(|| self.tiers.disk.forget_count());
        let columns: Vec<usize> = permits.iter().map(|permit| permit.key().file_column()).collect();
        // On an error, fail the chunks from last to first. A waiting request wakes when its first chunk fails, and may retry at
        // once. By then all other chunks have failed too, so the retry starts a new load instead of joining this one.
        let fail =
            |permits: Vec<ChunkPermit>, error: Error| permits.into_iter().rev().for_each(|permit| permit.fail(error.clone()));
        let mut reservation = match self.reserve(&group, group.weight_bytes(&columns)).await {
            Ok(reserved) => reserved,
            Err(error) => return fail(permits, error),
        };
        for permit in &permits {
            self.tiers.part_costs.reset(permit.key());
        }
        let permits = self.load_from_disk(&group, permits, &mut reservation).await;
        let missing = permits.len();
        let report = |from_store: usize| {
            let figures = [
                ("flightcache.row_group", u64::from(group.row_group)),
                ("flightcache.chunks_from_disk", (all - missing) as u64),
                ("flightcache.chunks_from_servers", (missing - from_store) as u64),
                ("flightcache.chunks_from_store", from_store as u64),
            ];
            group.meter.stage("load", began, &figures);
        };
        let columns: Vec<usize> = permits.iter().map(|permit| permit.key().file_column()).collect();
        let mut pulled = self.pulled(&group, &columns, reservation.split(0)).await;
        let mut left = Vec::new();
        for permit in permits {
            match pulled.remove(&permit.key().file_column()) {
                Some(PulledChunk { chunk, held }) => {
                    let resident = ResidentChunk::new(chunk);
                    let (key, weight) = (permit.key().clone(), resident.weight_bytes());
                    let entry = permit.complete(resident, weight, held);
                    self.tiers.write_to_disk(&key, &entry, WriteReason::Loaded, forget_count);
                }
                None => left.push(permit),
            }
        }
        if left.is_empty() {
            return report(0);
        }
        let columns: Vec<usize> = left.iter().map(|permit| permit.key().file_column()).collect();
        // Do not measure the store's latency if the bytes were fetched together with the footer or with neighbouring row
        // groups.
        let asks_store = !self.tiers.whole_objects.has(&group.footer) && group.run.is_none();
        let started = Instant::now();
        let hand_over = |column: usize, permit: ChunkPermit, chunk: Result<ParquetChunk>| {
            let share = reservation.split(group.weight_bytes(&[column]));
            let resident = match chunk {
                Ok(chunk) => ResidentChunk::new(Chunk::Parquet(chunk)),
                Err(error) => return permit.fail(error),
            };
            let (key, weight) = (permit.key().clone(), resident.weight_bytes());
            self.tiers.metrics.miss_bytes.inc_by(group.meter.as_demand(weight));
            let entry = permit.complete(resident, weight, share);
            if self.tiers.is_in_memory(&key, &entry) {
                self.tiers.remove_parts_of(&group, column);
            }
            self.tiers.write_to_disk(&key, &entry, WriteReason::Loaded, forget_count);
        };
        self.read_parquet(&group, columns.iter().copied().zip(left).collect(), hand_over).await;
        if asks_store {
            self.tiers.tier_times.store.observe(group.fetched_bytes(&columns), started.elapsed());
        }
        report(columns.len());
    }

    /// Reserves memory for chunks of a row group.
    async fn reserve(&self, group: &RowGroupRef, bytes: u64) -> Result<Reservation> {
        // A load for a peer must not wait for memory, or two servers could wait for each other.
        if group.is_for_peer {
            let refused = || group.error(ErrorKind::ResourceExhausted, "there is no memory for it at the moment");
            return self.tiers.memory.try_reserve(bytes).ok_or_else(refused);
        }
        self.tiers.memory.reserve(bytes).await.map_err(|error| match error {
            ReserveError::TooLarge { wanted, limit } => group.error(
                ErrorKind::ResourceExhausted,
                &format!(
                    "loading its columns whole needs {wanted} bytes, the bound is {limit}; name fewer columns or raise --capacity"
                ),
            ),
            ReserveError::TimedOut { .. } => group.no_memory(&error),
        })
    }

    /// Reads file columns from the object store. Calls `done` with each chunk as soon as its bytes arrive, along with the value
    /// that was passed with the column.
    async fn read_parquet<T>(
        &self,
        group: &RowGroupRef,
        columns: Vec<(usize, T)>,
        mut done: impl FnMut(usize, T, Result<ParquetChunk>),
    ) {
        let footer = &group.footer;
        let mut read = |(column, with, known): (usize, T, Vec<ByteSegments>), pages: Result<ByteSegments>| {
            let chunk = |pages| footer.parquet_chunk(group.row_group, column, known.into_iter().chain([pages]).collect());
            done(column, with, pages.and_then(|pages| chunk(pages).map_err(|error| group.column_error(column, &error))));
        };
        let numbers: Vec<usize> = columns.iter().map(|(column, _)| *column).collect();
        group.tally.fetched(reads_of(&group.ranges(&numbers)));
        let whole = self.tiers.whole_objects.take(group, numbers.len()).map(ByteSegments::whole);
        let at_hand = if whole.is_some() { Ok(whole.as_ref()) } else { self.bytes_of_run(group, &numbers).await };
        let mut waiting = Vec::new();
        for (column, with) in columns {
            let (known, ranges) = self.tiers.leaves_to_read(group, column);
            match at_hand.clone().map(|bytes| bytes?.copy_of(&ranges)).transpose() {
                Some(pages) => read((column, with, known), pages),
                None => waiting.push(((column, with, known), ranges)),
            }
        }
        footer.object.read(footer.version(), waiting, &self.limits, &group.meter, read).await;
    }

    /// Reads chunks without caching them. This serves objects without a version, and row groups that memory has no room for.
    pub(crate) async fn uncached(self: &Arc<Self>, group: &RowGroupRef, columns: &[usize]) -> Result<Vec<PinnedChunk>> {
        let bytes = group.weight_bytes(columns).max(self.tiers.bytes_on_disk(group, columns));
        let mut reserved = self.reserve(group, bytes).await?;
        let mut read = self.tiers.chunks_on_disk(group, columns).await;
        let missing = columns.iter().copied().filter(|column| !read.contains_key(column));
        let missing: Vec<_> = missing.map(|column| (column, ())).collect();
        if !missing.is_empty() {
            let mut failed = None;
            let keep = |column: usize, (), chunk: Result<ParquetChunk>| match chunk {
                Ok(chunk) => drop(read.insert(column, Chunk::Parquet(chunk))),
                Err(error) => failed = Some(error),
            };
            self.read_parquet(group, missing, keep).await;
            if let Some(error) = failed {
                return Err(error);
            }
        }
        let detach = |column: &usize| {
            let chunk = read.get(column).cloned().ok_or_else(|| group.error(ErrorKind::Internal, "a column was not read"))?;
            let resident = ResidentChunk::new(chunk);
            let weight = resident.weight_bytes();
            drop(reserved.split(weight));
            Ok(PinnedChunk(self.tiers.chunks.detached(resident, weight)))
        };
        columns.iter().map(detach).collect()
    }

    /// Pulls chunks from peers. Returns no chunks if there is no peer to request them from.
    async fn pulled(&self, group: &RowGroupRef, columns: &[usize], transit: Reservation) -> HashMap<usize, PulledChunk> {
        // An object that arrived whole with its footer, or was generated here, is already in memory.
        if columns.is_empty()
            || self.tiers.whole_objects.has(&group.footer)
            || flightcache_object::is_generated(group.footer.object.url())
        {
            return HashMap::new();
        }
        self.peers.pull(group, columns, transit).await
    }

    /// Returns the chunk of each file column if it is in memory or on disk. Chunks from the disk are neither cached in memory nor
    /// counted as hits.
    pub(crate) async fn held(&self, group: &RowGroupRef, columns: &[usize]) -> Result<Vec<Option<PinnedChunk>>> {
        let mut held = self.tiers.resident(group, columns);
        for (&column, chunk) in columns.iter().zip(&mut held).filter(|(_, chunk)| chunk.is_none()) {
            let bytes = self.tiers.bytes_on_disk(group, &[column]);
            let Some(object) = group.footer.id.as_ref().filter(|_| bytes > 0) else { continue };
            let reserved = self.reserve(group, bytes).await?;
            let data_type = group.footer.field(column).data_type();
            let read = self.tiers.read_record(&group.key(object, column), data_type, group.rows()).await;
            drop(reserved);
            *chunk = read.map(|read| self.tiers.detached(read));
        }
        Ok(held)
    }
}
