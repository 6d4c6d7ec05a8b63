//! Estimates the misses of caches of other sizes, by running small models of the real policies on a sample of the chunk
//! uses.
//!
//! 1. **Chunks are sampled by their hashes**, so a model sees all uses of a chunk or none (Waldspurger and
//!    others: *Cache Modeling and Optimization using Miniature Simulations*, USENIX ATC 2017). A chunk of at least
//!    one *unit*, 1/2,048 of the capacity, is always sampled. A chunk of a tenth of a unit is sampled with a
//!    probability of a tenth, and counts ten times. This bounds the size of the models.
//! 2. **A model of memory** is a [`Cache`] without values. The models of the disk (`disk.rs`) receive the misses of the
//!    memory model that has the real capacity.
//! 3. **Only differences are reported**: how much more each model missed than the model of the real size. The caller
//!    adds the differences to the bytes really requested from the store, so traffic that the models do not see is still
//!    counted once.
//! 4. **The work is bounded.** The models process 50,000 uses per 40 seconds and skip further uses. Their misses are
//!    extrapolated to the skipped uses.
//!
//! One mutex guards the models. It is held for the chunks of one row group, never across an await, and no lock of the
//! real cache is taken while it is held.

mod disk;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::disk::DiskModel;
use crate::memory::{Cache, CacheKey, LoadGroup, Lookup, Memory};

/// The modelled capacities, as multiples of the real capacity.
pub const SCALES: [f64; 6] = [0.25, 0.5, 1.0, 2.0, 4.0, 8.0];
const REAL: usize = 2;
const UNITS: u64 = 2_048;
const USES_PER_PERIOD: u32 = 50_000;
const PERIOD: Duration = Duration::from_secs(40);

/// One request's use of a chunk.
#[derive(Clone, Copy, Debug)]
pub struct ChunkUse {
    /// A hash of the chunk's key.
    pub hash: u64,
    /// Bytes that are read from the object store if the column chunk is not cached.
    pub store_bytes: u64,
    /// Bytes that the chunk takes in memory when it is first loaded.
    pub loaded_bytes: u64,
    /// Bytes that the column chunk takes after it is converted from Parquet to the cache's own encoding.
    pub encoded_bytes: u64,
}

impl ChunkUse {
    /// Returns whether this column chunk is included when a cache of `capacity_bytes` is simulated. The simulation uses only a
    /// sample of the chunks.
    pub fn is_sampled(&self, capacity_bytes: u64) -> bool {
        self.scaled(capacity_bytes).is_some()
    }

    /// Samples this chunk access for the simulation of a cache of `capacity_bytes`. Returns `None` if the chunk is not sampled.
    /// Otherwise, returns the access with its sizes scaled up: a chunk that is sampled with probability 0.1 counts ten times.
    fn scaled(self, capacity_bytes: u64) -> Option<Self> {
        let factor = ((capacity_bytes / UNITS) as f64 / self.loaded_bytes.max(1) as f64).max(1.0);
        let times = |bytes: u64| (bytes as f64 * factor) as u64;
        (self.hash as f64 * factor <= u64::MAX as f64).then(|| Self {
            // Sampled hashes are all small, so mix them: the models' tables need hashes whose high bits vary.
            hash: self.hash.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            store_bytes: times(self.store_bytes),
            loaded_bytes: times(self.loaded_bytes),
            encoded_bytes: times(self.encoded_bytes),
        })
    }
}

/// For each of [`SCALES`], how many more bytes a cache of that size would have requested from the store than the real
/// cache. A negative value means fewer bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ExtraMisses {
    /// For each simulated memory capacity, how many more bytes would have been read from the object store than with the real
    /// capacity. The disk capacity is unchanged.
    pub memory: [f64; 6],
    /// For each simulated disk capacity, how many more bytes would have been read from the object store than with the real
    /// capacity. The memory capacity is unchanged.
    pub disk: [f64; 6],
    /// The bytes that the model of the real capacities would have read.
    pub modelled: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Hashed(u64);

impl CacheKey for Hashed {
    fn partition_hash(&self) -> u64 {
        0
    }
}

/// A simulated memory cache. The value of an entry says whether the chunk has been encoded.
type MemoryModel = Arc<Cache<Hashed, bool, Infallible>>;

/// Simulates one node's cache at several capacities, to estimate the effect of resizing it.
pub struct Sizing {
    state: Mutex<SizingState>,
}

struct SizingState {
    capacity_bytes: u64,
    disk_bytes: u64,
    memories: [MemoryModel; 6],
    /// One simulated disk cache for each simulated capacity. Empty if the node has no disk.
    disks: Vec<DiskModel>,
    extra: ExtraMisses,
    /// Total size in the object store of all sampled chunk accesses, in bytes. `taken_bytes` is the part that was actually
    /// simulated.
    offered_bytes: f64,
    taken_bytes: f64,
    period_began: Instant,
    uses_in_period: u32,
}

impl Sizing {
    /// Creates empty simulated caches, whose sizes are multiples of the real capacities. `memory` supplies the real memory
    /// capacity. `disk_bytes` is the real disk capacity, or 0 if there is no disk.
    pub fn new(memory: &Memory, disk_bytes: u64) -> Self {
        Self { state: Mutex::new(SizingState::new(memory, disk_bytes)) }
    }

    /// Resets the simulated caches. Call this after the real cache's memory capacity has changed.
    pub fn restart(&self, memory: &Memory) {
        let mut state = self.state.lock();
        *state = SizingState::new(memory, state.disk_bytes);
    }

    /// Replays a request's accesses to column chunks on the simulated caches. `other_bytes` is the memory that the real cache
    /// spends on entries which are not simulated.
    pub fn record(&self, request: u64, uses: &[ChunkUse], other_bytes: u64) {
        let mut state = self.state.lock();
        let capacity_bytes = state.capacity_bytes;
        let bytes: f64 = uses.iter().filter_map(|used| used.scaled(capacity_bytes)).map(|used| used.store_bytes as f64).sum();
        state.offered_bytes += bytes;
        if state.uses_in_period >= USES_PER_PERIOD {
            if state.period_began.elapsed() < PERIOD {
                return;
            }
            (state.period_began, state.uses_in_period) = (Instant::now(), 0);
        }
        state.uses_in_period = state.uses_in_period.saturating_add(uses.len() as u32);
        state.taken_bytes += bytes;
        for (model, scale) in state.memories.iter().zip(SCALES) {
            let all_bytes = (capacity_bytes as f64 * scale) as u64;
            let left_bytes = all_bytes - other_bytes.min(all_bytes / 2);
            if left_bytes.abs_diff(model.memory().capacity_bytes()) > all_bytes / UNITS {
                model.memory().set_capacity(left_bytes);
            }
        }
        for used in uses {
            state.take(request, *used);
        }
    }

    /// Estimates how many more bytes caches of other sizes would have read from the object store than the real cache did. The
    /// estimate covers the time since the simulation was started or reset.
    pub fn extra_misses(&self) -> ExtraMisses {
        let state = self.state.lock();
        let whole = |bytes: f64| bytes * state.offered_bytes / state.taken_bytes.max(1.0);
        let ExtraMisses { memory, disk, modelled } = state.extra;
        ExtraMisses { memory: memory.map(whole), disk: disk.map(whole), modelled: whole(modelled) }
    }
}

impl SizingState {
    fn new(real: &Memory, disk_bytes: u64) -> Self {
        let memory = |scale: f64| {
            let capacity_bytes = (real.capacity_bytes() as f64 * scale) as u64;
            // A simulated cache serves no requests, so its memory for requests in flight (the reserve) needs no limit.
            Cache::new(&Memory::new(capacity_bytes, u64::MAX, Duration::ZERO, real.protected_share()), 1)
        };
        let disk = |scale: f64| DiskModel::new((disk_bytes as f64 * scale) as u64, disk_bytes / UNITS);
        Self {
            capacity_bytes: real.capacity_bytes(),
            disk_bytes,
            memories: SCALES.map(memory),
            disks: SCALES.into_iter().filter(|_| disk_bytes > 0).map(disk).collect(),
            extra: ExtraMisses::default(),
            offered_bytes: 0.0,
            taken_bytes: 0.0,
            period_began: Instant::now(),
            uses_in_period: 0,
        }
    }

    fn take(&mut self, request: u64, used: ChunkUse) {
        let Some(in_memory) = used.scaled(self.capacity_bytes) else { return };
        let found = self.memories.each_ref().map(|model| find_or_load(model, request, in_memory));
        // Sample again for the disk simulation. A larger capacity samples fewer chunks, and they are all among the chunks
        // sampled for memory.
        let Some(used) = used.scaled(self.capacity_bytes.max(self.disk_bytes)) else { return };
        let mut on_disk = [false; 6];
        for (disk, is_there) in self.disks.iter_mut().zip(&mut on_disk) {
            *is_there = if found[REAL].is_some() { disk.contains(used.hash) } else { disk.read(used.hash) };
            if !*is_there && found[REAL].unwrap_or_else(|| disk.admits(used.hash, used.encoded_bytes, disk.has_room())) {
                disk.write(used.hash, used.encoded_bytes, |hash| self.memories[REAL].peek(&Hashed(hash)).is_some());
            }
        }
        let missed = |memory: usize, disk: usize| f64::from(found[memory].is_none() && !on_disk[disk]) * used.store_bytes as f64;
        self.extra.modelled += missed(REAL, REAL);
        for at in 0..SCALES.len() {
            self.extra.memory[at] += missed(at, REAL) - missed(REAL, REAL);
            self.extra.disk[at] += missed(REAL, at) - missed(REAL, REAL);
        }
    }
}

/// Simulates a use of a chunk as the real cache handles it. Returns `None` on a miss. On a hit, returns whether another
/// request had used the chunk before.
fn find_or_load(model: &MemoryModel, request: u64, used: ChunkUse) -> Option<bool> {
    let key = Hashed(used.hash);
    match model.lookup(&key, request, true, &LoadGroup::new()) {
        Lookup::Hit { entry, is_reused } => {
            if is_reused && !**entry && model.may_grow(&key, used.encoded_bytes.saturating_sub(entry.weight_bytes())) {
                model.replace(&key, &entry, true, used.encoded_bytes, None);
            }
            Some(is_reused)
        }
        Lookup::Lead(permit, _load) => {
            permit.complete(false, used.loaded_bytes, None);
            None
        }
        Lookup::Wait { .. } => None,
    }
}
