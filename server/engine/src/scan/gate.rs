//! Limits a *speculative* scan, which no user has requested. Each of its row groups passes the gate before it is read.
//!
//! A row group waits before it looks up any result or chunk, so no user's request ever waits behind the gate.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flightcache_proto::{ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::Scanner;
use super::reuse_keys::PlannedUnit;
use super::unit_reader::MAX_AHEAD;
use crate::chunks::RowGroupRef;
use crate::rate::Rate;

/// Maximum time for which a step of speculative work waits for an idle server. The work then runs at its low weight
/// for `TURN`, so that it also ends on a server that is never idle.
const PATIENCE: Duration = Duration::from_secs(1);
const TURN: Duration = Duration::from_millis(250);
/// The capacity divided by this number is kept free for footers and results, and for chunks that grow when they are encoded.
const SPARE_SHARE: u64 = 12;
/// A speculative scan reads at most the capacity divided by this number ahead.
pub(super) const AHEAD_SHARE: u64 = 16;

pub(crate) struct Gate {
    rate: Arc<Rate>,
    /// The memory's logical time of the table's last use. Only entries that were last used before it may be evicted.
    used_at: u64,
    charged_bytes: AtomicU64,
    /// The lock guards only this field.
    turn_ends_at: Mutex<Instant>,
    /// Number of row groups that have passed.
    pub(crate) row_groups: AtomicU64,
}

impl Gate {
    pub(crate) fn new(rate: Arc<Rate>, used_at: u64) -> Self {
        Self {
            rate,
            used_at,
            turn_ends_at: Mutex::new(Instant::now()),
            charged_bytes: AtomicU64::new(0),
            row_groups: AtomicU64::new(0),
        }
    }

    /// Frees memory for `bytes` and for one result. Returns false if only more recently used entries are left.
    pub(crate) fn make_room(&self, scanner: &Scanner, bytes: u64) -> bool {
        let memory = scanner.store.memory();
        memory.make_room_before(self.used_at, bytes.saturating_add(memory.capacity_bytes() / SPARE_SHARE))
            && scanner.results.make_room_before(self.used_at)
    }

    /// Waits a limited time for the server to be idle, and for as long as any reader waits for memory.
    pub(crate) async fn yield_to_users(&self, scanner: &Scanner) {
        let turn_ends_at = || self.turn_ends_at.lock();
        let has_turn = *turn_ends_at() > Instant::now();
        if !has_turn && timeout(PATIENCE, scanner.idle.until_idle()).await.is_err() {
            *turn_ends_at() = Instant::now() + TURN;
        }
        while scanner.store.memory().is_awaited() {
            sleep(PATIENCE).await;
        }
    }

    /// Waits until a row group may be read. Fails with `ResourceExhausted` if there is no room for it.
    pub(super) async fn pass(&self, scanner: &Scanner, unit: PlannedUnit<'_>, group: &RowGroupRef) -> Result<()> {
        let store = &scanner.store;
        let read: Vec<usize> = unit.conjuncts().flat_map(|it| it.columns()).chain(&unit.plan.output).copied().collect();
        let mut missing = unit.object.file_columns(&read);
        let bytes = |columns: &[usize]| {
            columns.iter().map(|&it| group.footer.compressed_bytes(group.row_group, it)).fold(0, u64::saturating_add)
        };
        missing.retain(|&column| store.tiers.whole_in_memory(&group.footer, group.row_group, column).is_none());
        let memory_bytes = bytes(&missing);
        missing.retain(|&column| !store.tiers.has_any_of(&unit.object.footer, group.row_group, column));
        let store_bytes = bytes(&missing).min(group.footer.size);
        // Footers and the gaps between chunks are charged once they have been read.
        let read_bytes = group.meter.store_bytes.load(Ordering::Relaxed);
        let owed_bytes = read_bytes.saturating_sub(self.charged_bytes.fetch_max(read_bytes, Ordering::Relaxed));
        self.charged_bytes.fetch_add(store_bytes, Ordering::Relaxed);
        self.rate.take(owed_bytes + store_bytes).await;
        self.yield_to_users(scanner).await;
        // Other row groups may have passed without having reserved their memory yet.
        let ahead_bytes = memory_bytes.saturating_mul(MAX_AHEAD as u64).min(store.memory().capacity_bytes() / AHEAD_SHARE);
        if !self.make_room(scanner, memory_bytes.max(ahead_bytes)) {
            return Err(group.error(ErrorKind::ResourceExhausted, "the cache is full of more recently used data"));
        }
        self.row_groups.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}
