//! The tokio runtime of this module, and waits for its work that release the GIL and can be interrupted by Ctrl-C.
//!
//! No thread may wait in `parking_lot` while the process forks. That library keeps one table of all waiting threads, and a child
//! crashes on the entries of threads that it has not inherited. tokio's threads wait in `parking_lot` if any crate of the build
//! enables that feature, and one of the server's crates does. So callers wait with the standard library's primitives, and
//! [`hold_threads()`] makes tokio's threads do the same during a fork.
//!
//! Nor may a thread wait by `std::thread::park`, which the standard library's channels use too. On macOS, that waits on the thread's
//! Mach semaphore, which a forked child does not inherit. Each wait here has a new [`Event`] instead.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use flightcache::{Error, Result, Warning};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::errors::{Failure, exception};

/// How often a waiting thread checks whether Python has received a signal.
const SIGNALS_EVERY: Duration = Duration::from_millis(50);
/// Maximum time that a fork waits for busy threads to pause. A thread that is still computing does not endanger the fork.
const HOLD_TIMEOUT: Duration = Duration::from_secs(2);
/// Stack size of the runtime's threads, in bytes. Operators and expressions are evaluated recursively, so the stack must hold
/// the deepest plan that `push_down` accepts.
const STACK_BYTES: usize = 16 << 20;
/// Maximum number of threads besides the workers. Each Python function that runs or waits in a plan occupies one
/// (`push_down/tasks.rs`), and requests need further threads. So this must exceed the partitions of all running plans.
const MAX_BLOCKING_THREADS: usize = 1 << 16;

/// The most recently created runtime. Runtimes are never dropped, because dropping waits for threads that a forked child lacks.
static RUNTIME: Mutex<Option<ProcessRuntime>> = Mutex::new(None);

/// One event for each thread that is paused for a fork. The events are set after the fork.
static HOLDS: Mutex<Vec<Arc<Event>>> = Mutex::new(Vec::new());

/// Warnings from servers that have not been logged yet. They arrive on threads that must not wait for the GIL, so they are
/// logged when the next blocking call returns to Python.
static WARNINGS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Locks a mutex, ignoring poisoning. Each of these locks is held for only one read or one write.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn queue_warning(warning: &Warning) {
    lock(&WARNINGS).insert(warning.message.clone());
}

/// The runtime of one process.
#[derive(Clone, Copy)]
pub(crate) struct ProcessRuntime {
    runtime: &'static Runtime,
    /// Number of the runtime's live threads, counting both workers and blocking threads.
    threads: &'static AtomicUsize,
    process: u32,
}

/// Waits for `work` without holding the GIL, and converts its error to an exception. The wait ends early if a signal handler
/// raises.
pub(crate) fn wait<T: Send>(py: Python<'_>, work: impl Future<Output = Result<T>> + Send) -> PyResult<T> {
    let home = ProcessRuntime::here().map_err(|e| exception(py, &e))?;
    home.wait_for(py, async { work.await.map_err(Failure::from) }).map_err(|failure| failure.into_exception(py))
}

/// A flag for which one thread waits. Its lock is held only to read or write the flag.
#[derive(Default)]
struct Event {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl Event {
    fn set(&self) {
        *lock(&self.is_set) = true;
        self.changed.notify_one();
    }

    /// Waits until the flag is set or the timeout passes. Clears the flag, and returns whether it was set.
    fn wait(&self, timeout: Duration) -> bool {
        let waited = self.changed.wait_timeout_while(lock(&self.is_set), timeout, |is_set| !*is_set);
        let (mut is_set, _) = waited.unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *is_set)
    }
}

impl Wake for Event {
    fn wake(self: Arc<Self>) {
        self.set();
    }
}

impl ProcessRuntime {
    /// Returns the runtime of the current process, and creates it on first use, also after a fork.
    pub(crate) fn here() -> Result<Self> {
        let mut home = lock(&RUNTIME);
        let process = std::process::id();
        if let Some(home) = home.filter(|home| home.process == process) {
            return Ok(home);
        }
        let threads: &'static AtomicUsize = Box::leak(Box::default());
        let runtime = Builder::new_multi_thread()
            .enable_all()
            .thread_name("flightcache")
            .thread_stack_size(STACK_BYTES)
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .on_thread_start(move || _ = threads.fetch_add(1, Ordering::SeqCst))
            .on_thread_stop(move || _ = threads.fetch_sub(1, Ordering::SeqCst))
            .build()
            .map_err(|e| Error::internal(format!("threads cannot be started: {e}")))?;
        Ok(*home.insert(Self { runtime: Box::leak(Box::new(runtime)), threads, process }))
    }

    /// Returns the runtime, or fails in a forked child, which has none of the runtime's threads and would wait forever.
    pub(crate) fn runtime(self) -> PyResult<&'static Runtime> {
        if std::process::id() == self.process {
            return Ok(self.runtime);
        }
        Err(PyRuntimeError::new_err("this reading began before the process forked: iterate again in the new process"))
    }

    /// Returns a handle to the runtime of the current process.
    pub(crate) fn handle() -> Result<&'static Handle> {
        Ok(Self::here()?.runtime.handle())
    }

    /// Waits like [`wait`], for work that may also fail with a Python exception. It uses no tokio timer, because all of the
    /// runtime's threads may be busy computing.
    pub(crate) fn wait_for<T: Send>(
        self,
        py: Python<'_>,
        work: impl Future<Output = Result<T, Failure>> + Send,
    ) -> Result<T, Failure> {
        let runtime = self.runtime()?;
        py.check_signals()?;
        let done = py.detach(|| {
            let _entered = runtime.enter();
            let woken = Arc::new(Event::default());
            let waker = Waker::from(Arc::clone(&woken));
            let mut work = std::pin::pin!(work);
            let mut checked_at = Instant::now();
            loop {
                if let Poll::Ready(done) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
                    return done;
                }
                woken.wait(SIGNALS_EVERY);
                if checked_at.elapsed() >= SIGNALS_EVERY {
                    Python::try_attach(|py| py.check_signals()).ok_or_else(|| Error::internal("Python has ended"))??;
                    checked_at = Instant::now();
                }
            }
        });
        let warnings = std::mem::take(&mut *lock(&WARNINGS));
        warnings.iter().try_for_each(|warning| crate::cache::warn(py, Some(warning)))?;
        done
    }
}

/// Pauses the runtime before a fork, by giving each of its threads a task that waits until the fork is over. A thread that waits
/// in this task holds no lock.
#[pyfunction(name = "_hold_threads")]
pub(crate) fn hold_threads() {
    let home = lock(&RUNTIME).filter(|home| home.process == std::process::id());
    let Some(ProcessRuntime { runtime, threads, .. }) = home else { return };
    let workers = runtime.metrics().num_workers();
    let deadline = Instant::now() + HOLD_TIMEOUT;
    while lock(&HOLDS).len() < threads.load(Ordering::SeqCst).max(workers) && Instant::now() < deadline {
        let known_threads = threads.load(Ordering::SeqCst);
        let arrived = Arc::new(Event::default());
        let released = Arc::new(Event::default());
        let hold = {
            let arrived = Arc::clone(&arrived);
            let released = Arc::clone(&released);
            move || {
                arrived.set();
                while !released.wait(HOLD_TIMEOUT) {}
            }
        };
        if lock(&HOLDS).len() < workers {
            runtime.spawn(async move { hold() });
        } else {
            runtime.spawn_blocking(hold);
        }
        lock(&HOLDS).push(released);
        arrived.wait(deadline.saturating_duration_since(Instant::now()));
        // Each submitted task should pause one existing thread. If the pool started a new thread instead, the existing threads
        // are still busy. Give them time to finish before submitting the next task.
        if threads.load(Ordering::SeqCst) > known_threads {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Resumes the threads that were paused for a fork. In the child process, the threads do not exist, so their wake-up events are
/// leaked instead. Setting an event there could block forever on its lock.
#[pyfunction(name = "_release_threads")]
pub(crate) fn release_threads(is_child: bool) {
    let holds = std::mem::take(&mut *lock(&HOLDS));
    if is_child {
        std::mem::forget(holds);
    } else {
        for released in holds {
            released.set();
        }
    }
}

/// Converts a value to the Python objects that correspond to its JSON form.
pub(crate) fn objects<'py>(py: Python<'py>, value: &impl serde::Serialize) -> PyResult<Bound<'py, PyAny>> {
    let json = serde_json::to_string(value).map_err(|e| exception(py, &Error::internal(e.to_string())))?;
    py.import("json")?.call_method1("loads", (json,))
}
