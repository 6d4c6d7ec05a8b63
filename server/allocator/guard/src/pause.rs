//! Chooses where the thread of a stuck job sleeps. The thread must not hold a lock that other threads need, and libraries do not
//! report when they hold a lock.
//!
//! The watchdog signals the thread at each tick. The thread then sleeps at the first of these places:
//!
//! 1. In the signal handler, if its allocations are being charged to the job and it has run for [`QUIET`] without allocating or
//!    freeing. Such a thread holds no shared lock, because code that works on shared state is exempt from accounting, is brief,
//!    or calls the allocator. That includes loggers, initializers, and destructors that return memory to a cache.
//! 2. Before its next charged allocation outside an initializer. That allocation could fail and unwind, so no shared lock may
//!    be held there anyway.
//!
//! All state is thread-local, so there is no lock. The state uses atomics because the signal handler accesses it too.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use crate::armed::with_armed;
use crate::initializer;
use crate::kernel::{self, ThreadClock};

/// CPU time that a thread must spend without calling the allocator before the signal handler may put the thread to sleep. No
/// lock is held for nearly this long, so the thread will not sleep while holding a lock.
pub(crate) const QUIET: Duration = Duration::from_millis(5);
/// Duration of one sleep, which is a little less than a tick of the watchdog.
const PAUSE: Duration = Duration::from_micros(24_500);

thread_local! {
    /// Whether the thread has called the allocator since the last signal.
    static HAS_CALLED_ALLOCATOR: AtomicBool = const { AtomicBool::new(true) };
    /// The thread's CPU time, in microseconds, when the signal handler last found that the thread had called the allocator.
    static QUIET_SINCE_US: AtomicU64 = const { AtomicU64::new(0) };
    static IS_DUE: AtomicBool = const { AtomicBool::new(false) };
}

#[inline]
pub(crate) fn note_allocator_call() {
    HAS_CALLED_ALLOCATOR.with(|has_called| has_called.store(true, Relaxed));
}

/// Puts the thread to sleep if that is safe. This runs in the signal handler, so it must not allocate, lock or panic.
pub(crate) fn on_signal() {
    if sleeps_at_signal(ThreadClock::current().read()) {
        kernel::sleep(PAUSE);
    }
}

/// Puts the thread of a stuck job to sleep if a pause is due and safe. The allocator calls this with memory accounting
/// disabled.
pub(crate) fn before_allocation() {
    if IS_DUE.with(|is_due| is_due.swap(false, Relaxed)) && !std::thread::panicking() && !initializer::is_running() {
        kernel::sleep(PAUSE);
    }
}

fn sleeps_at_signal(processor_time: Duration) -> bool {
    if HAS_CALLED_ALLOCATOR.with(|has_called| has_called.swap(false, Relaxed)) {
        QUIET_SINCE_US.with(|since| since.store(processor_time.as_micros().try_into().unwrap_or(u64::MAX), Relaxed));
    }
    let quiet_since = Duration::from_micros(QUIET_SINCE_US.with(|since| since.load(Relaxed)));
    let sleeps =
        processor_time.saturating_sub(quiet_since) >= QUIET && with_armed(|guard| guard.account.is_stuck()) == Some(true);
    IS_DUE.with(|is_due| is_due.store(!sleeps, Relaxed));
    sleeps
}
