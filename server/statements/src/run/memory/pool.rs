//! The memory pool of all statements: first come, first served while it has room, and fair shares once it fills up.
//!
//! A plan registers dozens of operators that could spill, and nearly all of them hold next to nothing. With equal shares from the start, the
//! one aggregate that needs memory would spill while the pool is almost empty.
//!
//! A user whose role has a limit gets a budget within the pool, which follows the same rules.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use datafusion::common::{Result, human_readable_size, resources_err};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation};
use flightcache_guard::{Declared, Guard, exempt};
use parking_lot::Mutex;

/// Once only `1 / FAIR_PART` of the memory pool is free, each operator is limited to an equal share, so that operators which
/// start late still get memory.
const FAIR_PART: usize = 4;
/// Minimum size in bytes of the pool's reserve, from which an operator gets memory only up to an equal share. In a pool smaller
/// than this, operators are always limited to equal shares.
const MIN_FAIR_BYTES: usize = 256 << 20;

/// The memory pool of all statements. Its errors name no other consumer, which would reveal one user's statement to another user.
#[derive(Debug)]
pub(super) struct StatementPool {
    limit_bytes: usize,
    /// The lock guards the counters only.
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    all: Budget,
    /// The budget of each user whose role limits memory. An entry exists while the user has consumers.
    users: HashMap<Arc<str>, Budget>,
    /// The statement execution that each memory consumer belongs to, by the consumer's id.
    jobs: HashMap<usize, ConsumerJob>,
}

#[derive(Debug)]
struct ConsumerJob {
    /// The amount of memory that the statement has reserved from the pool. When memory runs out, statements that have allocated
    /// more than they reserved are stopped first.
    declared: Declared,
    /// The job's user and that user's memory limit in bytes, if the user has a limit.
    limited: Option<(Arc<str>, usize)>,
}

/// The number of consumers in a group, and the bytes that they have reserved.
#[derive(Debug, Default)]
struct Budget {
    consumers: usize,
    spilling_consumers: usize,
    spillable_bytes: usize,
    unspillable_bytes: usize,
}

impl Budget {
    fn total_bytes(&self) -> usize {
        self.spillable_bytes + self.unspillable_bytes
    }

    fn bytes_of(&mut self, consumer: &MemoryConsumer) -> &mut usize {
        if consumer.can_spill() { &mut self.spillable_bytes } else { &mut self.unspillable_bytes }
    }

    /// Returns the bytes by which a reservation may grow within `limit_bytes`.
    fn available_bytes(&self, limit_bytes: usize, reservation: &MemoryReservation) -> usize {
        let free_bytes = limit_bytes.saturating_sub(self.total_bytes());
        if !reservation.consumer().can_spill() {
            return free_bytes;
        }
        let share_bytes = limit_bytes.saturating_sub(self.unspillable_bytes) / self.spilling_consumers.max(1);
        let fair_bytes = share_bytes.saturating_sub(reservation.size());
        // As long as the total stays within this many bytes, any reservation may grow beyond its share.
        let open_bytes = limit_bytes.saturating_sub((limit_bytes / FAIR_PART).max(MIN_FAIR_BYTES));
        // In a small pool, no consumer may exceed its fair share. Grant that share even if the pool is full. Otherwise a sort
        // that has just started would fail, because it has nothing to spill.
        if open_bytes == 0 {
            return fair_bytes;
        }
        fair_bytes.min(free_bytes).max(open_bytes.saturating_sub(self.total_bytes()))
    }
}

impl Usage {
    /// Applies `change` to the pool's budget and to the budget of the consumer's user. Returns the counter of memory that the
    /// consumer's statement has reserved.
    fn change(&mut self, consumer: &MemoryConsumer, change: impl Fn(&mut Budget)) -> Option<&Declared> {
        change(&mut self.all);
        let job = self.jobs.get(&consumer.id())?;
        if let Some((user, _)) = &job.limited {
            exempt(|| change(self.users.entry(Arc::clone(user)).or_default()));
        }
        Some(&job.declared)
    }

    fn grow(&mut self, consumer: &MemoryConsumer, bytes: usize) {
        self.change(consumer, |budget| *budget.bytes_of(consumer) += bytes).inspect(|job| job.grow(bytes));
    }
}

impl StatementPool {
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self { limit_bytes, usage: Mutex::default() }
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
        let job = Guard::current().map(|guard| {
            let share = guard.payer().map(|payer| (**payer).as_ref());
            let limited = share.and_then(|share| Some((Arc::clone(&share.user), share.memory_bytes?)));
            (consumer.id(), ConsumerJob { declared: guard.declared(), limited })
        });
        let mut usage = self.usage.lock();
        exempt(|| usage.jobs.extend(job));
        usage.change(consumer, |budget| {
            budget.consumers += 1;
            budget.spilling_consumers += usize::from(consumer.can_spill());
        });
    }

    fn unregister(&self, consumer: &MemoryConsumer) {
        let mut usage = self.usage.lock();
        usage.change(consumer, |budget| {
            budget.consumers -= 1;
            budget.spilling_consumers -= usize::from(consumer.can_spill());
        });
        usage.jobs.remove(&consumer.id());
        usage.users.retain(|_, budget| budget.consumers > 0);
    }

    fn grow(&self, reservation: &MemoryReservation, additional: usize) {
        self.usage.lock().grow(reservation.consumer(), additional);
    }

    fn shrink(&self, reservation: &MemoryReservation, bytes: usize) {
        let consumer = reservation.consumer();
        self.usage.lock().change(consumer, |budget| *budget.bytes_of(consumer) -= bytes).inspect(|job| job.shrink(bytes));
    }

    fn try_grow(&self, reservation: &MemoryReservation, additional: usize) -> Result<()> {
        let mut usage = self.usage.lock();
        let of_all = (usage.all.available_bytes(self.limit_bytes, reservation), self.limit_bytes, "");
        let limited = usage.jobs.get(&reservation.consumer().id()).and_then(|job| job.limited.as_ref());
        let of_user = limited.and_then(|(user, limit)| {
            Some((usage.users.get(user)?.available_bytes(*limit, reservation), *limit, "your role's "))
        });
        let (available_bytes, limit_bytes, whose) = of_user.map_or(of_all, |of_user| of_user.min(of_all));
        if additional <= available_bytes {
            usage.grow(reservation.consumer(), additional);
            return Ok(());
        }
        drop(usage);
        // Operators spill only if they get this error variant, without a context around it.
        resources_err!(
            "Failed to allocate additional {} for {}, which holds {}: {} are available to it in {whose}sql_memory ({})",
            human_readable_size(additional),
            reservation.consumer().name(),
            human_readable_size(reservation.size()),
            human_readable_size(available_bytes),
            human_readable_size(limit_bytes)
        )
    }

    fn reserved(&self) -> usize {
        self.usage.lock().all.total_bytes()
    }

    /// Returns the limit that applies to the calling statement. Operators size their buffers and batches by this limit.
    fn memory_limit(&self) -> MemoryLimit {
        let of_role = Guard::current().and_then(|guard| (**guard.payer()?).as_ref().memory_bytes);
        MemoryLimit::Finite(self.limit_bytes.min(of_role.unwrap_or(usize::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use flightcache_proto::cause::Cause;

    use super::*;
    use crate::request::from_datafusion;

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
        assert_eq!(from_datafusion(&refused).cause, Some(Cause::OperatorMemory));
        // The other consumers still get their fair shares of memory, until the pool is full.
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
