//! Memory accounting for groups and their states, per response and across all responses.
//!
//! Nothing waits for this memory and nothing fails for lack of it: states that take too much are sent early.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum number of bytes that the groups of one response may take.
const MAX_BYTES: usize = 64 << 20;
/// Bytes that one table of groups may always take, even if the other limits are exceeded.
const MIN_BYTES: usize = 2 << 20;
/// Maximum total memory, in bytes, for the aggregation hash tables of all running requests. Each table may still grow to
/// `MIN_BYTES` when this limit is exceeded.
const ALL_BYTES: usize = 128 << 20;

/// The memory counters for one request's aggregation: the bytes that this request uses, and the bytes that all requests use.
#[derive(Clone)]
pub(super) struct ResponseMemory {
    all: Arc<AtomicUsize>,
    own: Arc<AtomicUsize>,
}

/// The bytes that one table of groups takes. They are counted until this value is dropped.
pub(super) struct Share {
    memory: ResponseMemory,
    bytes: usize,
}

impl ResponseMemory {
    pub(super) fn new(all: Arc<AtomicUsize>) -> Self {
        Self { all, own: Arc::default() }
    }

    pub(super) fn share(&self) -> Share {
        Share { memory: self.clone(), bytes: 0 }
    }
}

impl Share {
    pub(super) fn resize(&mut self, bytes: usize) {
        // Atomic additions wrap, so this subtracts as well.
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        self.memory.own.fetch_add(change, Ordering::Relaxed);
        self.memory.all.fetch_add(change, Ordering::Relaxed);
    }

    /// Returns whether this table of groups exceeds a memory limit, so that its states must be sent now.
    pub(super) fn is_too_large(&self) -> bool {
        let ResponseMemory { all, own } = &self.memory;
        self.bytes > MIN_BYTES && (own.load(Ordering::Relaxed) > MAX_BYTES || all.load(Ordering::Relaxed) > ALL_BYTES)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_tables_give_way_and_small_ones_stay() {
        let all = Arc::new(AtomicUsize::new(0));
        let response = ResponseMemory::new(Arc::clone(&all));
        let mut small = response.share();
        let mut large = response.share();
        small.resize(MIN_BYTES);
        large.resize(MAX_BYTES - MIN_BYTES);
        assert!(!large.is_too_large());
        large.resize(MAX_BYTES);
        assert!(large.is_too_large() && !small.is_too_large());
        large.resize(MIN_BYTES + 1);
        assert!(!large.is_too_large());
        let mut other = ResponseMemory::new(Arc::clone(&all)).share();
        other.resize(ALL_BYTES);
        assert!(large.is_too_large() && !small.is_too_large());
        drop((small, large, other));
        assert_eq!(all.load(Ordering::Relaxed), 0);
    }
}
