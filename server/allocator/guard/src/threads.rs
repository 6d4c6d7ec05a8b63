//! A pool of Tokio runtimes, from which each job borrows its own runtime. A job's threads can therefore block while they wait
//! for a core, and a poll that never returns delays no other job.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime};

use crate::{exempt, kernel, lock, scheduler};

/// Stack size of a job's thread, in bytes. Plans nest as deeply as statements do, and are dropped recursively. Only the pages
/// that are used take memory.
const STACK_BYTES: usize = 64 << 20;
/// Maximum number of runtimes in use for one `Purpose` that have one thread per core. Further runtimes have a quarter as many
/// threads, because the cores are busy anyway.
const WIDE_LEASES: usize = 16;
/// Maximum number of dedicated runtimes in use by scans. Further scans share one runtime, since the number of scans is
/// unbounded.
const MAX_SCAN_LEASES: usize = 128;
/// Idle time after which a runtime is shut down. `KEPT_RUNTIMES` idle runtimes are kept regardless.
const MAX_IDLE: Duration = Duration::from_secs(10);
const KEPT_RUNTIMES: usize = 3;

/// The idle runtimes, with the most recently used last. The lock is held to take or return a runtime, but not while the
/// watchdog shuts a runtime down.
static IDLE: Mutex<Vec<(Workers, Instant)>> = Mutex::new(Vec::new());
/// The runtime that jobs share. The lock is held while the runtime starts. If the start fails, the next caller tries again.
static SHARED: Mutex<Option<Arc<Threads>>> = Mutex::new(None);
static LEASES: [AtomicUsize; 3] = [const { AtomicUsize::new(0) }; 3];
static BEFORE_PARKING: OnceLock<fn()> = OnceLock::new();

/// Registers a hook that job threads call, outside any job's accounting, when they run out of work. The hook must not panic. Only
/// the first registration takes effect.
pub fn before_parking(hook: fn()) {
    BEFORE_PARKING.get_or_init(|| hook);
}

/// The kind of work for which a runtime is borrowed from the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Planning a statement, which needs only one thread.
    Planning,
    Statement,
    /// Evaluating the expressions, such as filters, in the scans of one request.
    Scan,
}

/// A Tokio runtime that is borrowed from the pool, and is returned on drop.
#[derive(Debug)]
pub struct Threads {
    handle: Handle,
    workers: Option<Workers>,
    /// The kind of work that this runtime was borrowed for, or `None` for the runtime that all jobs share.
    purpose: Option<Purpose>,
}

#[derive(Debug)]
struct Workers {
    runtime: Runtime,
    count: usize,
    /// The kernel ids of the live threads. Each thread takes the lock when it starts and ends, and the watchdog takes the lock to
    /// demote the threads.
    ids: Arc<Mutex<Vec<u32>>>,
    /// Whether the threads have the lowest priority. This is permanent, because raising a priority needs a privilege.
    is_demoted: AtomicBool,
}

impl Workers {
    fn start(count: usize) -> io::Result<Self> {
        let ids = Arc::new(Mutex::new(Vec::new()));
        let started = Arc::clone(&ids);
        let stopped = Arc::clone(&ids);
        let runtime = Builder::new_multi_thread()
            .worker_threads(count)
            .thread_name("sql")
            .thread_stack_size(STACK_BYTES)
            .on_thread_start(move || lock(&started).extend(kernel::thread_id()))
            .on_thread_stop(move || {
                scheduler::release();
                lock(&stopped).retain(|&id| Some(id) != kernel::thread_id());
            })
            .on_thread_park(|| {
                scheduler::release();
                BEFORE_PARKING.get().inspect(|hook| hook());
            })
            .enable_all()
            .build()?;
        Ok(Self { runtime, count, ids, is_demoted: AtomicBool::new(false) })
    }

    fn is_demoted(&self) -> bool {
        self.is_demoted.load(Ordering::Relaxed)
    }

    fn take_idle(count: usize) -> Option<Self> {
        let mut idle = lock(&IDLE);
        let at = idle.iter().rposition(|(workers, _)| workers.count == count && !workers.is_demoted())?;
        Some(idle.remove(at).0)
    }
}

impl Threads {
    /// Leases a runtime from the pool, or starts a new runtime. `cores` is the number of cores that the process uses.
    pub fn lease(purpose: Purpose, cores: usize) -> io::Result<Arc<Self>> {
        exempt(|| {
            let leases = LEASES[purpose as usize].load(Ordering::Relaxed);
            let count = match purpose {
                Purpose::Planning => 1,
                Purpose::Scan if leases >= MAX_SCAN_LEASES => return Self::shared(cores),
                _ if leases < WIDE_LEASES => cores,
                _ => (cores / 4).max(2).min(cores),
            };
            let workers = Workers::take_idle(count).map_or_else(|| Workers::start(count), Ok)?;
            LEASES[purpose as usize].fetch_add(1, Ordering::Relaxed);
            Ok(Self::of(workers, Some(purpose)))
        })
    }

    /// Returns the threads that any number of jobs share. Their priority is never lowered.
    pub fn shared(cores: usize) -> io::Result<Arc<Self>> {
        exempt(|| match &mut *lock(&SHARED) {
            Some(shared) => Ok(Arc::clone(shared)),
            none => Ok(Arc::clone(none.insert(Self::of(Workers::start(cores)?, None)))),
        })
    }

    fn of(workers: Workers, purpose: Option<Purpose>) -> Arc<Self> {
        Arc::new(Self { handle: workers.runtime.handle().clone(), workers: Some(workers), purpose })
    }

    /// Returns the runtime's handle. Tasks that are spawned on it directly belong to no job, so they have no memory limit and
    /// cannot be stopped with it.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns whether the threads have the lowest priority, because a stopped job keeps one of them busy.
    pub fn is_demoted(&self) -> bool {
        self.workers.as_ref().is_some_and(Workers::is_demoted)
    }

    pub(crate) fn demote(&self) {
        if let Some(workers) = self.workers.as_ref().filter(|_| self.purpose.is_some()) {
            workers.is_demoted.store(true, Ordering::Relaxed);
            // While the lock is held, no listed thread can end, so its id cannot be reused by another thread.
            lock(&workers.ids).iter().copied().for_each(kernel::lower_priority);
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(purpose) = self.purpose {
            LEASES[purpose as usize].fetch_sub(1, Ordering::Relaxed);
        }
        // The current thread may belong to the runtime, and a runtime cannot be shut down from its own thread.
        exempt(|| lock(&IDLE).extend(self.workers.take().map(|workers| (workers, Instant::now()))));
    }
}

/// Shuts down the idle runtimes that are not needed. Returns whether more runtimes may have to be shut down later.
pub(crate) fn trim(now: Instant) -> bool {
    let mut idle = lock(&IDLE);
    let mut surplus = idle.len().saturating_sub(KEPT_RUNTIMES);
    let is_needless = |(workers, since): &mut (Workers, Instant)| {
        // Shut down only runtimes without live tasks, because a library may still be running a cleanup task there.
        let ends =
            (workers.is_demoted() || surplus > 0 && now - *since >= MAX_IDLE) && workers.runtime.metrics().num_alive_tasks() == 0;
        surplus = surplus.saturating_sub(usize::from(ends));
        ends
    };
    let ended: Vec<_> = idle.extract_if(.., is_needless).collect();
    let has_more = idle.len() > KEPT_RUNTIMES || idle.iter().any(|(workers, _)| workers.is_demoted());
    drop(idle);
    for (workers, _) in ended {
        workers.runtime.shutdown_background();
    }
    has_more
}
