//! How many cores this process uses: the size of its thread pools, the partitions of SQL, and the measure of its load.
//!
//! The system's count follows CPU affinity and a cgroup's quota. A pod's CPU request is neither, so a pod without a CPU limit sees
//! all cores of its host. The setting `cores` lowers the count.

use std::num::NonZero;
use std::sync::OnceLock;

use flightcache_guard::Guard;
use tokio::runtime::{Builder, Handle, RuntimeFlavor};

static LIMIT: OnceLock<NonZero<usize>> = OnceLock::new();

/// Limits the core count for the rest of the process. Zero means no limit. The program calls this once, before it starts a
/// runtime.
pub fn limit(cores: usize) {
    if let Some(cores) = NonZero::new(cores) {
        LIMIT.get_or_init(|| cores);
    }
}

/// Returns the number of cores that the system offers, or the configured limit if that is lower. The result is at least 1.
pub fn count() -> usize {
    let offered = std::thread::available_parallelism().map_or(2, NonZero::get);
    LIMIT.get().map_or(offered, |limit| limit.get().min(offered))
}

/// Runs long, blocking `work` where the caller cannot await. On a multi-threaded runtime, the worker's other tasks move to
/// another thread meanwhile. On a thread that is dedicated to a supervised job, such as an SQL statement, `work` is simply
/// called.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    let has_workers = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_workers && Guard::current().is_none() { tokio::task::block_in_place(work) } else { work() }
}

/// Returns a builder for a runtime with one worker thread per core. If no limit is set, Tokio chooses the number, and honours
/// `TOKIO_WORKER_THREADS`.
pub fn runtime() -> Builder {
    let mut builder = Builder::new_multi_thread();
    if LIMIT.get().is_some() {
        builder.worker_threads(count());
    }
    builder
}
