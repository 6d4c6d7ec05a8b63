//! Simulates a memory tier over a disk tier, to compare the hit rates and write volumes of disk admission rules.

use std::time::Duration;

use flightcache_tiers::sizing::DiskModel;
use flightcache_traces::{ItemKey, Policy, Trace};

use super::SegmentedLru;

/// A rule that decides which chunks are written to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskRule {
    /// Every chunk that is loaded from the store is written.
    Loaded,
    /// Writes a chunk to disk only after it has been reused. There are two cases. Either a second request finds the chunk in
    /// memory, or the chunk is loaded from the store again. The second case counts only if the previous load is more recent
    /// than the last use of the disk's least recently used data.
    Reused,
    /// Like `Reused`, but other chunks are also written while the write rate is below a limit.
    ReusedOrSpare,
    /// Like [`DiskRule::Reused`], but other chunks are also written while the disk has free space. The server uses this
    /// rule.
    ReusedOrRoom,
    /// A chunk is written when it is evicted from memory.
    Evicted,
}

impl DiskRule {
    /// All rules, in the order in which they are reported.
    pub const ALL: [Self; 5] = [Self::Loaded, Self::Reused, Self::ReusedOrSpare, Self::ReusedOrRoom, Self::Evicted];

    /// Returns the name of this rule in result tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Loaded => "all loaded",
            Self::Reused => "reused",
            Self::ReusedOrSpare => "reused, spare writes",
            Self::ReusedOrRoom => "reused, free room",
            Self::Evicted => "evicted",
        }
    }
}

/// A simulation policy that combines the server's memory cache with a model of its disk tier and an admission rule.
pub struct TwoTiers<'a> {
    memory: SegmentedLru<'a>,
    disk: DiskModel,
    rule: DiskRule,
    spare: SpareWrites,
    /// The time of each remaining item access, in the order of the trace.
    times: std::vec::IntoIter<Duration>,
    /// The size in bytes of each item seen so far, indexed by key.
    sizes: Vec<u64>,
    disk_hit_bytes: u64,
}

impl<'a> TwoTiers<'a> {
    /// Creates two empty tiers for `trace`, for which `memory` must have been built too. `write_limit`, in bytes per second,
    /// only applies to [`DiskRule::ReusedOrSpare`].
    pub fn new(trace: &Trace, memory: SegmentedLru<'a>, disk_bytes: u64, rule: DiskRule, write_limit: u64) -> Self {
        let times = trace.accesses.iter().flat_map(|access| access.columns.iter().map(|_| Duration::from_micros(access.at_us)));
        Self {
            memory,
            disk: DiskModel::new(disk_bytes, 512 << 10),
            rule,
            spare: SpareWrites::new(write_limit),
            times: times.collect::<Vec<_>>().into_iter(),
            sizes: Vec::new(),
            disk_hit_bytes: 0,
        }
    }

    /// Returns the bytes written to disk for each byte of disk hits.
    pub fn written_per_hit(&self) -> f64 {
        self.disk.written_bytes() as f64 / self.disk_hit_bytes as f64
    }

    /// Returns the fraction of the bytes in memory that are also on disk, and so would survive a crash.
    pub fn share_kept(&self) -> f64 {
        let (mut resident, mut kept) = (0, 0);
        for key in self.memory.resident() {
            let bytes = self.sizes[key as usize];
            resident += bytes;
            kept += if self.disk.contains(hashed(key)) { bytes } else { 0 };
        }
        kept as f64 / resident.max(1) as f64
    }

    fn admits(&mut self, key: ItemKey, bytes: u64, is_new: bool, now: Duration) -> bool {
        let has_room = match self.rule {
            DiskRule::Loaded => true,
            DiskRule::Reused => false,
            DiskRule::ReusedOrSpare => self.spare.is_left(now),
            DiskRule::ReusedOrRoom => self.disk.has_room(),
            DiskRule::Evicted => return false,
        };
        // Normally, a chunk is written to disk only if it is hotter than the data that it would evict. While the disk has free
        // space, nothing is evicted, so any chunk that was requested before is written.
        self.disk.admits(hashed(key), bytes, has_room || (!is_new && self.disk.has_room()))
    }

    fn write(&mut self, key: ItemKey) {
        self.disk.write(hashed(key), self.sizes[key as usize], |hash| self.memory.contains(hash as ItemKey));
    }
}

impl Policy for TwoTiers<'_> {
    fn access(&mut self, key: ItemKey, bytes: u64, request: u64, _next_use: Option<u64>) -> bool {
        let now = self.times.next().expect("there is a time for each access");
        let is_new = key as usize == self.sizes.len();
        if is_new {
            self.sizes.push(bytes);
        }
        let in_memory = self.memory.find_or_load(key, bytes, request);
        let on_disk = if in_memory.is_some() { self.disk.contains(hashed(key)) } else { self.disk.read(hashed(key)) };
        let is_written = match in_memory {
            _ if on_disk => false,
            Some(is_reused) => is_reused && self.rule != DiskRule::Evicted,
            None => self.admits(key, bytes, is_new, now),
        };
        let written_before = self.disk.written_bytes();
        if is_written {
            self.write(key);
        }
        for evicted in self.memory.take_evicted() {
            if self.rule == DiskRule::Evicted {
                self.write(evicted);
            }
        }
        self.spare.take(self.disk.written_bytes() - written_before);
        if on_disk && in_memory.is_none() {
            self.disk_hit_bytes += bytes;
        }
        in_memory.is_some() || on_disk
    }
}

/// Converts an item key to the hash that the disk model expects. The lower 32 bits are the key, so the key can be recovered.
fn hashed(key: ItemKey) -> u64 {
    u64::from(key.wrapping_mul(0x9e37_79b9)) << 32 | u64::from(key)
}

/// A token bucket that limits optional disk writes. It holds at most one second's worth of bytes, and mandatory writes can
/// make its balance negative.
struct SpareWrites {
    bytes_per_second: f64,
    bytes: f64,
    filled_at: Duration,
}

impl SpareWrites {
    fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second as f64, bytes: bytes_per_second as f64, filled_at: Duration::ZERO }
    }

    fn is_left(&mut self, now: Duration) -> bool {
        let since_s = now.saturating_sub(self.filled_at).as_secs_f64();
        self.filled_at = now;
        self.bytes = (self.bytes + since_s * self.bytes_per_second).min(self.bytes_per_second);
        self.bytes > 0.0
    }

    fn take(&mut self, bytes: u64) {
        self.bytes -= bytes as f64;
    }
}
