//! Provides jobs, which are groups of tasks with a memory limit that the allocator enforces. A job can be stopped even in the
//! middle of a function call. The crate also has a scheduler that shares the cores between users. It is independent of SQL.
//!
//! ```text
//!  Job --spawns on--> Threads (its own)         watchdog: grace periods, time limits, the resident set
//!   |                    | each poll                 |
//!   +-- Guard <----------+ arms the thread           v
//!         +-- Account <-- Accounted (the allocator) charges the account, and refuses a stopped job's allocations
//! ```
//!
//! A stopped job is ended by the first of these mechanisms that takes effect:
//!
//! 1. Its tasks are not polled again.
//! 2. A thread that stays in one poll has an allocation refused, and unwinds to the start of that poll. [`set_unwinding`] turns this off.
//! 3. A thread that does not even allocate gets the lowest priority, and is not used again.
//!
//! A program opts in by making [`Accounted`] its global allocator. Without that, only mechanisms 1 and 3 apply.
//!
//! # Locks
//!
//! Each lock is described where it is declared. Locks are held briefly, never across an `await`, and only while the thread's
//! allocations are not charged to a job. A thread that holds a lock is therefore never denied memory, and a cancelled future holds
//! no lock. No thread waits inside the allocator.
//!
//! Reading order: `job`, `guard`, `progress`, `armed`, `allocator`, `initializer`, `account`, `blocks`, `threads`, `watchdog`,
//! `scheduler`, `kernel`, `system`.
//!
//! Tests: `server/allocator/tests/guard.rs`, `server/tests/it/guard.rs`, `ci/tests/test_hostile.py`.

mod account;
mod allocator;
mod armed;
mod blocks;
mod guard;
mod initializer;
mod job;
mod kernel;
mod progress;
mod scheduler;
mod system;
#[cfg(test)]
mod tests;
mod threads;
mod watchdog;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use account::{Allowance, Declared, Stop, allocated_bytes, limit_bytes, owner_limit_bytes, stuck_bytes};
pub use allocator::{Accounted, SetHook, is_enforced, set_unwinding};
pub use armed::{exempt, exempt_future};
pub use guard::{Guard, open_jobs, stuck_jobs_of};
pub use job::{Job, confine, inherit, inherit_blocking};
pub use scheduler::{Core, Payer, Share, checkpoint, scheduled, set_cores};
pub use system::{host_memory_bytes, process_cpu_time};
pub use threads::{Purpose, Threads, before_parking};
pub use watchdog::limit_resident_bytes;

/// Locks `mutex` and ignores poisoning. No lock of this crate guards more than one collection, so a panic leaves nothing half
/// changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
