//! Whether a key that is used again may displace others: only if it returns sooner than they do.
//!
//! Tests: `server/tiers/src/memory/tests/scan_resistance.rs`, `server/tiers/src/memory/tests/loops.rs`, `ci/tests/test_loops.py`.

use std::sync::atomic::Ordering;

use super::evict::Memory;
use super::history::{CAPACITY_TICKS, History, rank};
use super::policy::Segment;

/// A key that was used so often without a quick reuse is taken for part of a loop.
const LOOP_USES: u8 = 2;

/// What one use makes of a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Use {
    pub(super) history: History,
    /// Another request used it last.
    pub(super) is_reuse: bool,
    /// It has earned a place among the protected entries.
    pub(super) is_deserving: bool,
    /// It should not even displace an entry on probation.
    pub(super) is_futile: bool,
}

impl Memory {
    /// The clock of uses.
    pub(super) fn now(&self) -> u64 {
        self.clock.load(Ordering::Relaxed)
    }

    /// Advances the clock by a use of so many bytes.
    pub(super) fn tick(&self, weight_bytes: u64) -> u64 {
        let share = weight_bytes as f64 / self.capacity_bytes().max(1) as f64;
        let ticks = ((share * CAPACITY_TICKS as f64) as u64).clamp(1, CAPACITY_TICKS);
        self.clock.fetch_add(ticks, Ordering::Relaxed).wrapping_add(ticks)
    }
}

/// Judges the uses of one cache.
#[derive(Clone, Copy)]
pub(super) struct Judge<'a> {
    pub(super) memory: &'a Memory,
    /// Every reuse earns protection.
    pub(super) is_lenient: bool,
}

impl Judge<'_> {
    /// Judges a use of a key that is `resident` in a segment, or has just been loaded. It may be called under a partition's lock.
    pub(super) fn judge(self, before: Option<History>, resident: Option<Segment>, request: u64, weight_bytes: u64) -> Use {
        let Self { memory, is_lenient } = self;
        let mut history = History::after(before, request, memory.tick(weight_bytes));
        let share = memory.policy.guarded_share();
        history.heat *= u8::from(share.is_some());
        let Some(before) = before.filter(|before| !before.is_of(request)) else {
            return Use { history, is_reuse: false, is_deserving: false, is_futile: false };
        };
        let deserving = Use { history, is_reuse: true, is_deserving: true, is_futile: false };
        let Some(share) = share.filter(|_| !is_lenient) else { return deserving };
        let has_room = || {
            let protected_bytes = memory.protected_bytes.load(Ordering::Acquire).saturating_add(weight_bytes);
            protected_bytes as f64 <= memory.budget.unpinned_capacity() as f64 * share
        };
        // Reading ahead shuffles the uses of a loop a little. So the victim must have waited half as long again as this key.
        let margin = history.tick.saturating_sub(before.tick) / 2;
        let outranks = |segment: Segment, rank: u64| {
            memory.coldest(segment).is_none_or(|(victim, _)| victim.rank.saturating_add(margin) < rank)
        };
        let previous_rank = rank(before.tick, before.heat.max(history.heat));
        if resident == Some(Segment::Protected) || has_room() || outranks(Segment::Protected, previous_rank) {
            return deserving;
        }
        let is_futile = resident.is_none() && before.slow_uses >= LOOP_USES && !outranks(Segment::Probation, before.tick);
        Use { is_deserving: false, is_futile, ..deserving }
    }
}
