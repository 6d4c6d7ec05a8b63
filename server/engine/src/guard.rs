//! Connects the server to `flightcache-guard`, which runs work as *jobs* that can be stopped if they use too much time or
//! memory.
//!
//! A task that `DataFusion` spawns belongs to the job of its statement. A scan evaluates expressions of unbounded cost in
//! separate jobs.
//!
//! Statements are supervised in `statements/src/run/supervisor.rs`. docs/decisions/0031-statement-guard.md has the reasons.

use std::any::Any;
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use bytesize::ByteSize;
use datafusion::common::runtime::{JoinSetTracer, set_join_set_tracer};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_guard::{Job, Payer, Purpose, Stop, Threads, owner_limit_bytes, stuck_bytes};
use flightcache_proto::cause::Cause;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::BoxFuture;

/// Minimum number of bytes that jobs may allocate beyond `sql_memory`.
const MIN_HEADROOM_BYTES: u64 = 512 << 20;
/// Bytes that the process may use in addition to the cache and the jobs.
const OTHER_BYTES: u64 = 512 << 20;
/// Safety margin in bytes. The largest query is stopped when the process comes this close to its memory limit. The margin
/// covers the program's code, and the memory that the query allocates before it stops.
const LAST_BYTES: u64 = 128 << 20;
/// Base limit on the CPU time for binding a scan's expressions. Each `BYTES_PER_SECOND` bytes of expressions add one second.
const BINDING_TIME: Duration = Duration::from_secs(5);
const BYTES_PER_SECOND: usize = 32 << 10;

/// Maximum number of a user's statements that were stopped but are still computing.
/// At this limit, the user's new statements are refused.
const MAX_STUCK_STATEMENTS: usize = 64;

/// The number of cores. It is cached, because querying the system reads files.
static CORES: LazyLock<usize> = LazyLock::new(flightcache_base::cores::count);

/// Returns the maximum number of bytes that all jobs together may allocate: `sql_memory` plus a headroom.
///
/// Operators reserve up to `sql_memory` for their state. The headroom is for plans, for the intermediate results of expressions,
/// and for copies. It is half of `sql_memory` if the host or container has that much to spare, and at least 512 MiB.
pub fn limit_bytes(sql_memory_bytes: u64, cache_bytes: u64, host_bytes: Option<u64>) -> u64 {
    let spare_bytes =
        [cache_bytes, sql_memory_bytes, OTHER_BYTES].into_iter().fold(host_bytes.unwrap_or(u64::MAX), u64::saturating_sub);
    sql_memory_bytes.saturating_add((sql_memory_bytes / 2).min(spare_bytes).max(MIN_HEADROOM_BYTES))
}

/// Stops the largest job before the process exceeds its memory limit.
///
/// This affects the whole process, so only a program that owns its process should call it. `cache_bytes` returns the sum of the
/// cache's capacity and reserve.
pub fn limit_process(cache_bytes: impl Fn() -> u64 + Send + 'static) {
    flightcache_guard::limit_resident_bytes(move || {
        cache_bytes().saturating_add(flightcache_guard::limit_bytes() as u64 + OTHER_BYTES - LAST_BYTES)
    });
}

struct InheritJob;

type Erased = Box<dyn Any + Send>;

impl JoinSetTracer for InheritJob {
    fn trace_future(&self, task: BoxFuture<'static, Erased>) -> BoxFuture<'static, Erased> {
        flightcache_guard::inherit(task)
    }

    fn trace_block(&self, task: Box<dyn FnOnce() -> Erased + Send>) -> Box<dyn FnOnce() -> Erased + Send> {
        flightcache_guard::inherit_blocking(task)
    }
}

/// Makes the tasks that `DataFusion` spawns inherit the current job. Only the first call has an effect.
///
/// Tasks that are spawned outside a job are not affected.
pub fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        if set_join_set_tracer(&InheritJob).is_err() {
            flightcache_base::log!(
                warn,
                "this program traces DataFusion's tasks itself: only the first task of a statement is guarded"
            );
        }
        if !flightcache_guard::is_enforced() {
            flightcache_base::log!(
                warn,
                "sql_unwind is off, or this build's allocator cannot refuse memory: one step of a statement may take any memory and time"
            );
        }
    });
}

/// Creates the job in which a statement, or its tasks for another node, run on threads of their own.
pub fn job(purpose: Purpose, payer: Payer, id: String) -> Result<Job> {
    if flightcache_guard::stuck_jobs_of(&(*payer).as_ref().user) >= MAX_STUCK_STATEMENTS {
        let message = format!("{MAX_STUCK_STATEMENTS} of your statements were stopped and are still computing: try again later");
        return Err(Error::new(ErrorKind::ResourceExhausted, message));
    }
    Ok(Job::new(threads(purpose)?, payer, id))
}

fn threads(purpose: Purpose) -> Result<Arc<Threads>> {
    Threads::lease(purpose, *CORES).map_err(|error| no_threads(&error))
}

pub fn shared_threads() -> Result<Arc<Threads>> {
    Threads::shared(*CORES).map_err(|error| no_threads(&error))
}

fn no_threads(error: &std::io::Error) -> Error {
    Error::new(ErrorKind::ResourceExhausted, format!("no threads can be started: {error}"))
}

/// Returns the error for a stopped job. `what` names the job in the message, such as "the statement".
pub fn stopped(what: &str, cause: Stop) -> Error {
    match cause {
        Stop::Memory => {
            let [limit, of_one, stuck] =
                [flightcache_guard::limit_bytes(), owner_limit_bytes(), stuck_bytes()].map(|bytes| ByteSize(bytes as u64));
            let held = if stuck.0 == 0 { String::new() } else { format!("; stopped ones that are still computing hold {stuck}") };
            let message = format!(
                "{what} needs more memory than is left of the {limit} for all statements and filters, or of the {of_one} that one user's may take beside \
                 sorts, joins and aggregates (see sql_memory, of the server and of your role){held}"
            );
            Error::new(ErrorKind::ResourceExhausted, message).because(Cause::JobMemory)
        }
        Stop::Timeout => {
            Error::new(ErrorKind::ResourceExhausted, format!("{what} takes too long to compute")).because(Cause::Timeout)
        }
        Stop::Dropped => Error::new(ErrorKind::Cancelled, format!("{what} was cancelled")),
        Stop::Panicked => Error::internal(format!("{what} panicked; the server's log says why")),
    }
}

/// Evaluates expressions that may take unbounded time or memory, as a job on the request's own threads. Dropping the future
/// stops the job.
pub(crate) async fn offload<T: Send + 'static>(
    meter: &Arc<ScanMeter>,
    what: &str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let job = Job::new(meter.threads(|| threads(Purpose::Scan))?, meter.payer(), String::new());
    job.run(async move { work() }.boxed()).await.map_err(|cause| stopped(what, cause))?
}

/// Runs `work` synchronously under resource limits. `work` binds or evaluates expressions of potentially unbounded cost, and
/// `bytes` is the size of those expressions.
///
/// On a thread that runs a SQL statement, the limits of that statement apply. On any other thread, the work gets its own time
/// limit, and the runtime's other tasks move to another thread.
pub(crate) fn confine<T>(what: &str, bytes: usize, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let time = BINDING_TIME + Duration::from_secs((bytes / BYTES_PER_SECOND) as u64);
    flightcache_base::cores::block_in_place(|| flightcache_guard::confine(time, work).map_err(|cause| stopped(what, cause))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_headroom_fits_the_host() {
        let limit_mib = |sql: u64, host: Option<u64>| limit_bytes(sql << 20, 1_024 << 20, host.map(|mib| mib << 20)) >> 20;
        assert_eq!([limit_mib(64, None), limit_mib(512, Some(1)), limit_mib(8_192, Some(32_768))], [576, 1_024, 12_288]);
        // This container has room for the cache, for `sql_memory`, and for only 1 GiB more.
        assert_eq!(limit_mib(8_192, Some(10_240)), 8_704);
    }
}
