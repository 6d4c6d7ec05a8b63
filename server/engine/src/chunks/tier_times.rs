//! Measures the read times of the disk and the store, because some disks are slower than the store for large reads.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// The disk is skipped if it is slower than the store by more than this factor. The factor exceeds 1 because requests to the
/// store cost money.
const MAX_RATIO: f64 = 2.0;
/// The disk is bypassed only if a read is expected to take at least this many seconds. A shorter delay could be caused by a
/// busy CPU rather than by a slow disk.
const MIN_SLOW_SECONDS: f64 = 0.02;
/// Number of size classes in which reads are measured. Each class ends at four times the bytes of the previous class.
const CLASSES: usize = 16;
const FIRST_CLASS_BYTES: u64 = 16 << 10;
/// The weight of the last read in a moving average.
const SMOOTHING: f64 = 0.2;
/// A read's time is capped at this multiple of the average, so that one stall does not make a tier slow.
const MAX_OUTLIER: f64 = 3.0;
/// Minimum number of measured reads before the average is used.
const MIN_READS: u32 = 8;
/// One in this many reads goes to a slow disk anyway, to check whether the disk is still slow.
const RETRIED: u32 = 32;

/// The average read times of one tier, by size class.
#[derive(Debug, Default)]
pub(super) struct ReadTimes(Mutex<[ReadTime; CLASSES]>);

#[derive(Clone, Copy, Debug, Default)]
struct ReadTime {
    reads: u32,
    seconds_per_byte: f64,
}

fn class_of(bytes: u64) -> usize {
    (0..CLASSES - 1).find(|class| bytes <= FIRST_CLASS_BYTES << (2 * class)).unwrap_or(CLASSES - 1)
}

impl ReadTimes {
    pub(super) fn observe(&self, bytes: u64, elapsed: Duration) {
        let time = &mut self.0.lock()[class_of(bytes)];
        let seconds_per_byte = elapsed.as_secs_f64() / bytes.max(1) as f64;
        let before = match time.reads {
            0 => seconds_per_byte,
            // The first sample could not be checked for being an outlier, so cap it relative to the second sample.
            1 => time.seconds_per_byte.min(MAX_OUTLIER * seconds_per_byte),
            _ => time.seconds_per_byte,
        };
        time.seconds_per_byte = before + SMOOTHING * (seconds_per_byte.min(MAX_OUTLIER * before) - before);
        time.reads = time.reads.saturating_add(1);
    }

    fn seconds_per_byte(&self, bytes: u64) -> Option<f64> {
        let time = self.0.lock()[class_of(bytes)];
        (time.reads >= MIN_READS).then_some(time.seconds_per_byte)
    }
}

/// The read times of the disk and of the object store.
#[derive(Debug, Default)]
pub(crate) struct TierTimes {
    pub(super) disk: ReadTimes,
    pub(super) store: ReadTimes,
    passed_over: AtomicU32,
}

impl TierTimes {
    /// Returns whether a read of `bytes` bytes should go to the store although the data is on disk.
    pub(super) fn is_disk_slower(&self, bytes: u64) -> bool {
        let times = self.disk.seconds_per_byte(bytes).zip(self.store.seconds_per_byte(bytes));
        times.is_some_and(|(disk, store)| disk > MAX_RATIO * store && disk * bytes as f64 > MIN_SLOW_SECONDS)
            && self.passed_over.fetch_add(1, Ordering::Relaxed) % RETRIED != RETRIED - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_stall_in_the_first_read_nor_a_few_milliseconds_make_a_disk_slow() {
        let times = TierTimes::default();
        for read in 0..MIN_READS {
            times.disk.observe(1 << 20, Duration::from_millis(if read == 0 { 1_000 } else { 5 }));
            times.store.observe(1 << 20, Duration::from_millis(1));
        }
        assert!(!times.is_disk_slower(1 << 20));
    }

    #[test]
    fn a_slow_disk_is_passed_over_for_what_it_is_slow_at() {
        let times = TierTimes::default();
        let (small, large) = (100 << 10, 50 << 20);
        for _ in 0..MIN_READS {
            assert!(!times.is_disk_slower(large));
            // Simulate a disk that reads 100 MB/s, and a store that reads 500 MB/s with a latency of 30 ms.
            times.disk.observe(small, Duration::from_millis(1));
            times.disk.observe(large, Duration::from_millis(500));
            times.store.observe(small, Duration::from_millis(30));
            times.store.observe(large, Duration::from_millis(130));
        }
        times.disk.observe(small, Duration::from_secs(1));
        assert!(!times.is_disk_slower(small), "one stall says little");
        assert_eq!((0..2 * RETRIED).filter(|_| !times.is_disk_slower(large)).count(), 2);
        // The disk becomes faster.
        for _ in 0..20 {
            times.disk.observe(large, Duration::from_millis(50));
        }
        assert!(!times.is_disk_slower(large));
    }
}
