//! The memory pool of all statements: first come, first served while it has room, and fair shares once it fills up.
//!
//! A plan registers dozens of operators that could spill, and nearly all of them hold next to nothing. With equal shares from the start, the
//! one aggregate that needs memory would spill while the pool is almost empty.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use datafusion::common::{Result, human_readable_size, resources_err};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation};
use flightcache_guard::{Declared, Guard, exempt};

/// The last part of the pool is given out in fair shares only, so that operators which start late can still work.
const FAIR_PART: usize = 4;
/// That part has at least so many bytes. A smaller pool has fair shares from the start.
const MIN_FAIR_BYTES: usize = 256 << 20;

/// Its errors name no other consumer, as that would tell one user of another's statement.
#[derive(Debug)]
pub(super) struct StatementPool {
    limit_bytes: usize,
    /// While no more than this is reserved, any reservation may grow.
    open_bytes: usize,
    /// The lock guards the counters only.
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    spilling_consumers: usize,
    spillable_bytes: usize,
    unspillable_bytes: usize,
    /// The job of each consumer, by its id. The guard stops first those jobs whose memory the pool has not granted.
    jobs: HashMap<usize, Declared>,
}

impl Usage {
    fn total_bytes(&self) -> usize {
        self.spillable_bytes + self.unspillable_bytes
    }

    fn grow(&mut self, reservation: &MemoryReservation, bytes: usize) {
        *self.bytes_of(reservation) += bytes;
        if let Some(job) = self.jobs.get(&reservation.consumer().id()) {
            job.grow(bytes);
        }
    }

    fn shrink(&mut self, reservation: &MemoryReservation, bytes: usize) {
        *self.bytes_of(reservation) -= bytes;
        if let Some(job) = self.jobs.get(&reservation.consumer().id()) {
            job.shrink(bytes);
        }
    }

    fn bytes_of(&mut self, reservation: &MemoryReservation) -> &mut usize {
        if reservation.consumer().can_spill() { &mut self.spillable_bytes } else { &mut self.unspillable_bytes }
    }
}

impl StatementPool {
    pub(super) fn new(limit_bytes: usize) -> Self {
        let open_bytes = limit_bytes.saturating_sub((limit_bytes / FAIR_PART).max(MIN_FAIR_BYTES));
        Self { limit_bytes, open_bytes, usage: Mutex::default() }
    }

    /// Bytes by which a reservation may grow.
    fn available_bytes(&self, usage: &Usage, reservation: &MemoryReservation) -> usize {
        let free_bytes = self.limit_bytes.saturating_sub(usage.total_bytes());
        if !reservation.consumer().can_spill() {
            return free_bytes;
        }
        let share_bytes = self.limit_bytes.saturating_sub(usage.unspillable_bytes) / usage.spilling_consumers.max(1);
        let fair_bytes = share_bytes.saturating_sub(reservation.size());
        // Where nobody can exceed its share, a share is never refused: a sort that holds nothing cannot spill to make room.
        if self.open_bytes == 0 {
            return fair_bytes;
        }
        fair_bytes.min(free_bytes).max(self.open_bytes.saturating_sub(usage.total_bytes()))
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for StatementPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name(), human_readable_size(self.limit_bytes))
    }
}

impl MemoryPool for StatementPool {
    fn name(&self) -> &'static str {
        "sql_memory"
    }

    fn register(&self, consumer: &MemoryConsumer) {
        let job = Guard::current().map(|guard| (consumer.id(), guard.declared()));
        let mut usage = self.usage();
        usage.spilling_consumers += usize::from(consumer.can_spill());
        exempt(|| usage.jobs.extend(job));
    }

    fn unregister(&self, consumer: &MemoryConsumer) {
        let mut usage = self.usage();
        usage.spilling_consumers -= usize::from(consumer.can_spill());
        usage.jobs.remove(&consumer.id());
    }

    fn grow(&self, reservation: &MemoryReservation, additional: usize) {
        self.usage().grow(reservation, additional);
    }

    fn shrink(&self, reservation: &MemoryReservation, bytes: usize) {
        self.usage().shrink(reservation, bytes);
    }

    fn try_grow(&self, reservation: &MemoryReservation, additional: usize) -> Result<()> {
        let mut usage = self.usage();
        let available_bytes = self.available_bytes(&usage, reservation);
        if additional <= available_bytes {
            usage.grow(reservation, additional);
            return Ok(());
        }
        drop(usage);
        // Other nodes get the text alone, and recognise it by its first words (`is_out_of_memory`).
        resources_err!(
            "Failed to allocate additional {} for {}, which holds {}: {} are available to it in {self}",
            human_readable_size(additional),
            reservation.consumer().name(),
            human_readable_size(reservation.size()),
            human_readable_size(available_bytes)
        )
    }

    fn reserved(&self) -> usize {
        self.usage().total_bytes()
    }

    fn memory_limit(&self) -> MemoryLimit {
        MemoryLimit::Finite(self.limit_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::super::error::{from_datafusion, is_out_of_memory};
    use super::*;

    const MIB: usize = 1 << 20;

    fn pool(limit_bytes: usize, spilling_consumers: usize) -> (Arc<dyn MemoryPool>, Vec<MemoryReservation>) {
        let pool: Arc<dyn MemoryPool> = Arc::new(StatementPool::new(limit_bytes));
        let spilling =
            (0..spilling_consumers).map(|_| MemoryConsumer::new("sort").with_can_spill(true).register(&pool)).collect();
        (pool, spilling)
    }

    #[test]
    fn idle_operators_do_not_make_a_busy_one_spill() {
        let (pool, spilling) = pool(4_096 * MIB, 32);
        spilling[0].try_grow(3_072 * MIB).unwrap();
        let refused = spilling[0].try_grow(1).unwrap_err();
        assert!(is_out_of_memory(&from_datafusion(&refused)), "{refused}");
        // The others still get their shares, until the pool is full.
        for other in &spilling[1..9] {
            assert!(other.try_grow(129 * MIB).is_err());
            other.try_grow(128 * MIB).unwrap();
        }
        assert!(spilling[9].try_grow(1).is_err());
        assert_eq!(pool.reserved(), 4_096 * MIB);
        drop(spilling);
        assert_eq!(pool.reserved(), 0);
    }

    #[test]
    fn a_small_pool_has_fair_shares_of_what_joins_leave() {
        let (pool, spilling) = pool(100 * MIB, 4);
        let join = MemoryConsumer::new("join").register(&pool);
        join.try_grow(20 * MIB).unwrap();
        assert!(spilling[0].try_grow(20 * MIB + 1).is_err());
        spilling[0].try_grow(20 * MIB).unwrap();
        assert!(join.try_grow(60 * MIB + 1).is_err());
        join.try_grow(60 * MIB).unwrap();
    }
}
