//! The effective capacity of a directory: the configured capacity, reduced if its device has less space.
//!
//! The available space is the size of the directory's files plus the device's free space. If that is less than the
//! configured capacity, the directory takes 15/16 of it. The rest is left for other users of the device. When they use
//! it, the next measurement gives up more space, so directories that share a device converge to equal parts.
//!
//! Tests: `ci/tests/test_disk.py`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::files::Files;
use super::{MAX_SEGMENT_BYTES, MIN_SEGMENTS};

/// Minimum capacity in bytes, even on a full device. If even this does not fit, writes fail and are suspended.
const MIN_CAPACITY_BYTES: u64 = 1 << 20;
/// How long the capacity stays limited after a write found the device full. Free space that a device reports may ignore
/// quotas.
const FULL_FOR: Duration = Duration::from_mins(10);

/// The effective capacity of a directory. Only the writer thread changes it.
pub(super) struct Room {
    configured_bytes: u64,
    capacity_bytes: AtomicU64,
    /// The directory's size in bytes when a write last found the device full, and the time of that write.
    full: Mutex<Option<(u64, Instant)>>,
}

impl Room {
    pub(super) fn new(configured_bytes: u64) -> Self {
        Self { configured_bytes, capacity_bytes: configured_bytes.into(), full: Mutex::default() }
    }

    pub(super) fn capacity_bytes(&self) -> u64 {
        self.capacity_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn shortfall_bytes(&self) -> u64 {
        self.configured_bytes - self.capacity_bytes()
    }

    /// Returns the size of a full segment in bytes.
    pub(super) fn segment_bytes(&self) -> u64 {
        (self.capacity_bytes() / MIN_SEGMENTS).min(MAX_SEGMENT_BYTES)
    }

    pub(super) fn note_full(&self, used_bytes: u64) {
        *self.full.lock() = Some((used_bytes, Instant::now()));
    }

    /// Queries the device's free space, and updates the capacity. `used_bytes` is the size of the directory's files.
    pub(super) fn measure(&self, files: &Files, used_bytes: u64) {
        let full = self.full.lock().filter(|(_, at)| at.elapsed() < FULL_FOR);
        let reported = files.free_bytes().map_or(u64::MAX, |free_bytes| free_bytes.saturating_add(used_bytes));
        let room_bytes = reported.min(full.map_or(u64::MAX, |(bytes, _)| bytes));
        let configured_bytes = self.configured_bytes;
        let usable = if room_bytes < configured_bytes { room_bytes / 16 * 15 } else { room_bytes };
        let capacity_bytes = usable.max(MIN_CAPACITY_BYTES).min(configured_bytes);
        let was_short = self.capacity_bytes.swap(capacity_bytes, Ordering::Relaxed) < configured_bytes;
        let directory = files.directory().display();
        if capacity_bytes < configured_bytes && !was_short {
            flightcache_base::log!(warn, %directory, configured_bytes, capacity_bytes, "the device has less room than --disk-capacity");
        } else if capacity_bytes == configured_bytes && was_short {
            flightcache_base::log!(info, %directory, "the device has room for --disk-capacity again");
        }
    }
}
