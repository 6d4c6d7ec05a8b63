//! The watchdog thread, which checks all jobs periodically. It ends grace periods, enforces time limits, and keeps the process
//! within its limit on resident memory.

use std::sync::{LazyLock, Mutex};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use crate::{account, guard, lock, scheduler, system, threads};

const TICK: Duration = Duration::from_millis(25);
/// Number of ticks without a job after which the watchdog parks. Until then, a new job does not need to wake it.
const IDLE_TICKS: usize = 200;
/// Minimum size in bytes of a job that is stopped to reduce resident memory. Smaller jobs are not why the process is too large.
const MIN_STOPPED_BYTES: usize = 32 << 20;
/// Time that the allocator gets to return memory to the system after a job was stopped to reduce resident memory.
const RETURN_TIME: Duration = Duration::from_secs(2);

type ResidentLimit = Box<dyn Fn() -> u64 + Send>;

/// The function that returns the limit on resident bytes. The watchdog calls it with the lock held. It must not panic, as that
/// would end the watchdog.
static RESIDENT_LIMIT: Mutex<Option<ResidentLimit>> = Mutex::new(None);
static WATCHDOG: LazyLock<Option<Thread>> = LazyLock::new(|| {
    let started = thread::Builder::new().name("watchdog".to_owned()).spawn(watch);
    let started = started.inspect_err(|error| tracing::error!(%error, "no watchdog: statements stop only between their steps"));
    Some(started.ok()?.thread().clone())
});

/// Makes the watchdog stop the largest job whenever the process's anonymous resident memory exceeds `limit`, whose value may
/// change. This catches memory that the accounts miss: stacks, C libraries and fragmentation. Only a program should call this,
/// since a library does not own its process.
pub fn limit_resident_bytes(limit: impl Fn() -> u64 + Send + 'static) {
    *lock(&RESIDENT_LIMIT) = Some(Box::new(limit));
}

pub(crate) fn wake() {
    WATCHDOG.iter().for_each(Thread::unpark);
}

fn watch() {
    let mut idle_ticks = 0;
    let mut resident = ResidentGuard::default();
    loop {
        thread::sleep(TICK);
        let now = Instant::now();
        resident.look(now, || {
            let limit_bytes = lock(&RESIDENT_LIMIT).as_ref()?();
            Some((system::resident_bytes()?, limit_bytes))
        });
        let guards = guard::all();
        for guard in &guards {
            guard.watch(now);
        }
        idle_ticks = if threads::trim(now) | scheduler::tick() || !guards.is_empty() { 0 } else { idle_ticks + 1 };
        if idle_ticks >= IDLE_TICKS {
            thread::park();
            idle_ticks = 0;
        }
    }
}

/// Enforces the process's limit on resident memory. While the process is over the limit, this stops one job at a time.
#[derive(Default)]
pub(crate) struct ResidentGuard {
    next_stop_at: Option<Instant>,
}

impl ResidentGuard {
    /// Stops the largest job if the process is too large. `read` returns the resident bytes and their limit, and is called only
    /// if a job could be stopped.
    pub(crate) fn look(&mut self, now: Instant, read: impl FnOnce() -> Option<(u64, u64)>) {
        if self.next_stop_at.is_none_or(|at| now >= at)
            && account::allocated_bytes() >= MIN_STOPPED_BYTES
            && let Some((resident_bytes, limit_bytes)) = read()
            && resident_bytes > limit_bytes
            && account::stop_largest(MIN_STOPPED_BYTES)
        {
            tracing::warn!(resident_bytes, limit_bytes, "the process takes too much memory: stopping the largest statement");
            self.next_stop_at = Some(now + RETURN_TIME);
        }
    }
}
