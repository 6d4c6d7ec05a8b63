//! Tracks the blocks that are charged to accounts, by address. A freed block is credited to its own account, whichever thread
//! frees it.
//!
//! Like a heap profiler, this module tracks only a sample of the small blocks. It picks about one block per [`INTERVAL_BYTES`]
//! that a thread allocates, and charges the whole interval to that block. The estimate is unbiased, is accurate to a few
//! percent at 1 GiB, and returns to 0 when all blocks are freed.
//!
//! Tracked blocks are aligned to [`ALIGN`]. Most untracked blocks are not, so they can be freed without a lookup.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::account::Charge;
use crate::lock;

pub(crate) const ALIGN: usize = 4 << 10;
/// The mean sampling interval, in bytes. Every block of at least this size is tracked, and is charged with its exact size.
pub(crate) const INTERVAL_BYTES: usize = 512 << 10;
const SHARD_BITS: u32 = 8;

/// The charges of tracked blocks, sharded by address. No other lock is taken while a shard is locked.
static SHARDS: [Mutex<BTreeMap<usize, Charge>>; 1 << SHARD_BITS] = [const { Mutex::new(BTreeMap::new()) }; 1 << SHARD_BITS];

thread_local! {
    static BYTES_TO_SAMPLE: Cell<usize> = const { Cell::new(INTERVAL_BYTES) };
    static RANDOM: Cell<u64> = const { Cell::new(0x2545_F491_4F6C_DD1D) };
    /// Whether this thread holds the lock of a shard in `SHARDS`. Any memory that the thread frees meanwhile belongs to the
    /// shard's own `BTreeMap`, and is not tracked.
    static IS_IN_SHARD: Cell<bool> = const { Cell::new(false) };
}

/// Returns the bytes to charge for a new block, or 0 if the block is not tracked.
#[inline]
pub(crate) fn sample(size: usize) -> usize {
    if size >= INTERVAL_BYTES {
        return size;
    }
    match BYTES_TO_SAMPLE.get().checked_sub(size) {
        Some(left) => {
            BYTES_TO_SAMPLE.set(left);
            0
        }
        None => next_sample(size),
    }
}

/// Draws the next sampling interval, and returns the bytes to charge. Intervals are random, because a fixed interval might always
/// sample the same allocation of a loop.
#[cold]
fn next_sample(size: usize) -> usize {
    let mut left = BYTES_TO_SAMPLE.get();
    let mut bytes = 0;
    while left < size {
        let random = RANDOM.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        RANDOM.set(random);
        left += INTERVAL_BYTES / 2 + (random >> 32) as usize % INTERVAL_BYTES;
        bytes += INTERVAL_BYTES;
    }
    BYTES_TO_SAMPLE.set(left - size);
    bytes
}

pub(crate) fn track(block: *mut u8, charge: Charge) {
    in_shard(block, |shard| shard.insert(block.addr(), charge));
}

/// Stops tracking a block, and returns its charge if it was tracked.
#[inline]
pub(crate) fn untrack(block: *mut u8) -> Option<Charge> {
    if !block.addr().is_multiple_of(ALIGN) || IS_IN_SHARD.get() {
        return None;
    }
    in_shard(block, |shard| shard.remove(&block.addr()))
}

#[inline(never)]
fn in_shard<T>(block: *mut u8, change: impl FnOnce(&mut BTreeMap<usize, Charge>) -> T) -> T {
    let hash = (block.addr() as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    IS_IN_SHARD.set(true);
    let changed = crate::exempt(|| change(&mut lock(&SHARDS[(hash >> (u64::BITS - SHARD_BITS)) as usize])));
    IS_IN_SHARD.set(false);
    changed
}
