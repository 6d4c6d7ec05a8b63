//! The state that a job's tasks, its supervisor and the watchdog share: the job's memory account, and whether the job is stopped.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::account::{Account, Declared, Stop};
use crate::kernel::ThreadClock;
use crate::progress::Progress;
use crate::threads::Threads;
use crate::{Payer, Share, armed, exempt, lock, scheduler, watchdog};

/// The grace period in which a stopped job can finish its current polls by itself.
const GRACE: Duration = Duration::from_millis(200);
/// A stopped job counts as stuck once a single poll has used this much CPU time without the job freeing memory. CPU time is
/// used instead of wall time, so that the host's load has no effect.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// Wall time after which a stopped job that has not returned from its poll is counted by `stuck_jobs_of`.
const LINGERS_AFTER: Duration = Duration::from_secs(1);
/// Parts of the panic messages that the standard library and Arrow use when a size overflows its type.
const TOO_LARGE: [&str; 5] =
    ["capacity overflow", "offset overflow", "failed to round", "failed to create layout", "LayoutError"];

/// The guards (memory account and stop flag) of all live jobs, keyed by address. No guard is dropped while the lock is held.
static GUARDS: Mutex<BTreeMap<usize, Weak<Guard>>> = Mutex::new(BTreeMap::new());

/// The state of one job. Its memory counts until the last reference to this is dropped.
#[derive(Debug)]
pub struct Guard {
    pub(crate) account: Arc<Account>,
    /// The job's threads. The job's tasks keep them alive, and they return to the pool when the last task ends.
    pub(crate) threads: Weak<Threads>,
    stopped: CancellationToken,
    /// The CPU clock of the thread that opened the guard, and the reading of that clock at which the job times out.
    time_limit: Option<(ThreadClock, Duration)>,
    names: Option<Names>,
    /// Tracks the job's running polls. Worker threads lock it before and after each poll, even if the poll unwinds, and the
    /// watchdog locks it to check a stopped job. While it is locked, no other lock of this crate is taken, except by the
    /// allocator.
    progress: Mutex<Progress>,
}

pub(crate) struct Names {
    pub(crate) payer: Payer,
    pub(crate) id: String,
}

impl Names {
    fn share(&self) -> &Share {
        (*self.payer).as_ref()
    }
}

impl std::fmt::Debug for Names {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Names").field(self.share()).field(&self.id).finish()
    }
}

impl Guard {
    pub(crate) fn open(threads: Option<&Arc<Threads>>, names: Option<Names>, time: Option<Duration>) -> Arc<Self> {
        exempt(|| {
            let clock = ThreadClock::current();
            let guard = Arc::new(Self {
                account: Account::open(names.as_ref().map(Names::share)),
                threads: threads.map_or_else(Weak::new, Arc::downgrade),
                stopped: CancellationToken::new(),
                time_limit: time.map(|time| (clock, clock.read().saturating_add(time))),
                names,
                progress: Mutex::default(),
            });
            lock(&GUARDS).insert(Arc::as_ptr(&guard).addr(), Arc::downgrade(&guard));
            watchdog::wake();
            guard
        })
    }

    /// Returns the guard (memory account and stop flag) of the job that the current thread works for.
    pub fn current() -> Option<Arc<Self>> {
        armed::works_for()
    }

    /// Returns the id that the job was started with.
    pub fn id(&self) -> Option<&str> {
        self.names.as_ref().map(|names| names.id.as_str())
    }

    /// Returns a handle to the request that this job's CPU time is charged to.
    pub fn payer(&self) -> Option<&Payer> {
        self.names.as_ref().map(|names| &names.payer)
    }

    /// Returns the bytes that the job has allocated and not freed, as estimated from a sample.
    pub fn bytes(&self) -> usize {
        self.account.bytes()
    }

    pub fn declared(&self) -> Declared {
        Declared(Arc::clone(&self.account))
    }

    /// Returns why the job was stopped, or `None` if it was not. A stopped job's tasks are dropped, so a stream that a task fed
    /// may wrongly appear complete.
    pub fn cause(&self) -> Option<Stop> {
        self.account.cause()
    }

    /// Stops the job, unless it is stopped already.
    pub fn stop(&self, cause: Stop) {
        self.account.stop(cause);
        exempt(|| self.stopped.cancel());
        self.names.as_ref().map(Names::share).inspect(|share| scheduler::interrupt(share));
    }

    /// Waits until the job is stopped, and returns the cause.
    pub async fn stopped(&self) -> Stop {
        self.stopped.cancelled().await;
        self.cause().unwrap_or(Stop::Dropped)
    }

    /// Returns a token that is cancelled when the job is stopped.
    pub fn token(&self) -> CancellationToken {
        self.stopped.child_token()
    }

    /// Runs `work` with its allocations charged to this job, unless the job is stopped. A panic stops the job. The result is
    /// dropped if the job was stopped during the call.
    pub(crate) fn call<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> Result<T, Stop> {
        let mut made = None;
        if !self.account.is_stopped() {
            let clock = ThreadClock::current();
            exempt(|| lock(&self.progress).enter(clock));
            let outcome = catch_unwind(AssertUnwindSafe(|| armed::arm(self, work)));
            exempt(|| lock(&self.progress).leave(clock));
            made = outcome.map_err(|panic| self.account.stop(cause_of(&*panic))).ok();
        }
        match (made, self.cause()) {
            (Some(made), None) => Ok(made),
            (_, cause) => {
                let cause = cause.unwrap_or(Stop::Panicked);
                // Call `stop` even if the allocator has already marked the job as stopped. The allocator cannot wake the tasks
                // that wait for the job to stop, and this call does.
                self.stop(cause);
                Err(cause)
            }
        }
    }

    /// Performs the watchdog's periodic check: enforces the time limit, ends the grace period, and demotes the job if it is
    /// stuck.
    pub(crate) fn watch(&self, now: Instant) {
        if self.time_limit.is_some_and(|(clock, end)| clock.read() >= end) {
            self.account.stop(Stop::Timeout);
        }
        let Some(cause) = self.cause() else { return };
        self.stop(cause);
        let mut progress = lock(&self.progress);
        let computed = progress.look(now, self.bytes(), ThreadClock::read);
        if progress.stopped_for(now) >= GRACE {
            self.account.set_overdue();
        }
        drop(progress);
        if computed >= STUCK_AFTER && !self.account.is_stuck() {
            self.account.set_stuck();
            let owner = self.names.as_ref().map(|names| &*names.share().user);
            tracing::warn!(owner, ?cause, "a stopped statement or filter is still computing: it goes on at the lowest priority");
            self.threads.upgrade().inspect(|threads| threads.demote());
            self.names.as_ref().map(Names::share).inspect(|share| scheduler::take_back_cores(share));
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        exempt(|| {
            lock(&GUARDS).remove(&std::ptr::from_ref(self).addr());
            self.account.close();
        });
    }
}

fn cause_of(panic: &(dyn Any + Send)) -> Stop {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    if text.is_some_and(|text| TOO_LARGE.iter().any(|words| text.contains(words))) { Stop::Memory } else { Stop::Panicked }
}

/// Returns the guards (memory account and stop flag) of all live jobs. The calling thread must be exempt from accounting.
pub(crate) fn all() -> Vec<Arc<Guard>> {
    lock(&GUARDS).values().filter_map(Weak::upgrade).collect()
}

/// Returns the number of jobs in the process that are running, or whose tasks or results still hold memory.
pub fn open_jobs() -> usize {
    exempt(|| lock(&GUARDS).len())
}

/// Returns the number of `owner`'s jobs that were stopped at least a second ago and are still in a poll.
///
/// This uses wall time, so it includes jobs that the watchdog, which uses CPU time, does not consider stuck yet. With CPU time,
/// detection would slow down as more such jobs compete for the cores.
pub fn stuck_jobs_of(owner: &str) -> usize {
    let now = Instant::now();
    let lingers = |guard: &&Arc<Guard>| {
        let progress = lock(&guard.progress);
        progress.is_in_poll() && progress.stopped_for(now) >= LINGERS_AFTER
    };
    let is_owned = |guard: &&Arc<Guard>| {
        guard.account.is_stopped() && guard.names.as_ref().is_some_and(|names| &*names.share().user == owner)
    };
    exempt(|| all().iter().filter(is_owned).filter(lingers).count())
}
