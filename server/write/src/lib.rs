//! Handles all writes: encodes Arrow batches as Parquet, and stores the result in an object store or in the cluster's scratch
//! space.
//!
//! ```text
//!  batches --row_groups.rs--> row groups --encoder.rs--> Parquet --+-- to_store.rs --> object/ --> spool.rs, fill.rs --> the owners' caches
//!           convert.rs, size.rs                                    +-- to_scratch.rs --> flightcache_scratch
//! ```
//!
//! `layout.rs` decides how columns are stored, and `append.rs` matches them to an existing table. `formats.rs` protects Iceberg and Delta
//! tables. `budget.rs` bounds all puts together. `partitioned.rs` splits a put into `key=value` directories.
//!
//! Each put and delete is a task of its own. If its caller leaves before the commit, or anything fails or panics, it removes what it has sent.
//! From the commit on it runs to its end, so that no node misses the change.
//!
//! Tests: `ci/tests/test_put_flight.py`, `ci/tests/test_put_store.py`.

mod append;
mod budget;
mod calls;
mod convert;
mod delete;
mod encoder;
mod exact;
mod fill;
mod formats;
mod layout;
mod partitioned;
mod pipeline;
mod row_groups;
mod size;
mod spool;
mod targets;
mod to_scratch;
mod to_store;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_base::caller::Caller;
use flightcache_engine::engine::Engine;
use flightcache_engine::footers::task_panicked;
use flightcache_object::fixed_beginning;
use flightcache_proto::write::{DeleteRequest, Deleted, MAX_TOKEN_BYTES, PutMode, PutRequest, SCRATCH_ROOT, Written};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::Scratch;
use futures::stream::BoxStream;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::budget::Budget;
pub use self::exact::{cast_exactly, may_fit};
use self::fill::{Change, Filler};
use self::layout::WriteLayout;
pub use self::targets::Targets;
pub use self::to_store::OTHER_EXTENSIONS;

/// Maximum time that a stopping server waits for commits and aborts.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const COMMIT_LOCKS: usize = 256;
/// The public path of this crate, for [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server";
const UNWRITTEN: &str = "; nothing was written";

pub(crate) type Batches = BoxStream<'static, Result<RecordBatch>>;

pub struct WriteConfig {
    /// Prefixes of the sources that may be written.
    pub writable: Vec<String>,
    /// The directory for spool files, which hold written bytes until the caches are filled. Defaults to the system's temporary
    /// directory.
    pub data_directory: Option<PathBuf>,
}

pub struct TableWriter {
    engine: Arc<Engine>,
    pub targets: Arc<Targets>,
    budget: Arc<Budget>,
    filler: Filler,
    /// Striped locks, indexed by the hash of a URL. A write that must not overwrite existing data holds its lock from the final
    /// existence check until the commit ends.
    commit_locks: [tokio::sync::Mutex<()>; COMMIT_LOCKS],
    tasks: TaskTracker,
    stopping: CancellationToken,
}

/// The parameters of a put, without its rows.
pub struct PutCall {
    pub(crate) request: PutRequest,
    pub(crate) schema: SchemaRef,
    pub(crate) caller: Caller,
    pub(crate) cancel: CancellationToken,
}

enum Destination<'a> {
    /// A canonical URL.
    Store(String),
    Scratch(&'a Arc<Scratch>),
}

impl TableWriter {
    pub fn new(engine: &Arc<Engine>) -> Arc<Self> {
        let targets = Arc::new(Targets { engine: Arc::clone(engine), config: OnceLock::new() });
        let budget = Arc::new(Budget::new(engine.metrics().active_puts.clone()));
        Arc::new(Self {
            engine: Arc::clone(engine),
            filler: Filler::new(engine, &targets, &budget),
            targets,
            budget,
            commit_locks: std::array::from_fn(|_| tokio::sync::Mutex::new(())),
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
        })
    }

    /// Cancels all puts, and waits for their aborts and for the commits that have begun.
    pub async fn close(&self) {
        self.stopping.cancel();
        self.tasks.close();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.tasks.wait()).await.is_err() {
            flightcache_base::log!(warn, writes = self.tasks.len(), "the server stops before all writes have ended");
        }
    }

    /// Spawns a write on the server's runtime, and waits for it. Dropping the future signals the write's cancellation token,
    /// but does not abort the task.
    pub async fn run<T, F>(&self, url: &str, write: impl FnOnce(CancellationToken) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        // Exempt this code from memory limits. The caller may be a SQL statement, whose allocations can fail once it exceeds
        // its limit.
        let (task, _cancel_on_drop) = flightcache_guard::exempt(|| {
            let cancel = self.stopping.child_token();
            let runtime = self.targets.config.get().map_or_else(Handle::current, |(_, runtime)| runtime.clone());
            (self.tasks.spawn_on(write(cancel.clone()), &runtime), cancel.drop_guard())
        });
        match task.await.unwrap_or_else(|panic| Err(task_panicked(url, "writing", panic))) {
            Err(error) if error.kind == ErrorKind::Cancelled && self.stopping.is_cancelled() => {
                Err(Error::new(ErrorKind::Unavailable, format!("{url}: the server is stopping, and nothing was written")))
            }
            result => result,
        }
    }

    /// Writes `batches` to the call's URL. Sets `change` if a store may have changed, even if the put then fails.
    pub async fn write_one(&self, call: &PutCall, batches: Batches, change: &mut Option<Change>) -> Result<Written> {
        let PutRequest { url, mode, token, .. } = &call.request;
        let destination = self.targets.destination(url, &call.caller)?;
        if token.as_ref().is_some_and(|token| *mode != PutMode::Append || !(1..=MAX_TOKEN_BYTES).contains(&token.len())) {
            return Err(Error::invalid(format!("{url}: a token needs mode append, and has 1 to {MAX_TOKEN_BYTES} bytes")));
        }
        // Reject a scratch dataset that has the name of a discovered table. It would shadow that table in every statement,
        // including in views that were granted to other users.
        if let Some(name) = url.strip_prefix(SCRATCH_ROOT).filter(|name| flightcache_table::is_table_name(name, &call.caller))
            && self.engine.tables().names().is_discovered(&name.to_lowercase(), &call.caller)
        {
            return Err(Error::invalid(format!("{url} would hide a table that was discovered in a source: choose another name")));
        }
        let layout = WriteLayout::new(&call.schema).map_err(|error| about(url, &error))?;
        let _admitted = call.unless_cancelled(self.budget.admit(url)).await?;
        match destination {
            Destination::Store(url) => Box::pin(self.put_in_store(&url, call, layout, batches, change)).await,
            Destination::Scratch(scratch) => Box::pin(self.put_in_scratch(scratch, call, layout, batches)).await,
        }
    }

    /// Deletes what `request` names. Sets `change` if a store may have changed, even if the delete then fails.
    pub async fn remove(&self, request: &DeleteRequest, caller: &Caller, change: &mut Option<Change>) -> Result<Deleted> {
        match self.targets.destination(&request.url, caller)? {
            Destination::Store(url) => self.targets.delete_in_store(&url, request.recursive, change).await,
            Destination::Scratch(scratch) => delete::in_scratch(scratch, request).await,
        }
    }
}

impl PutCall {
    /// Runs `work` unless the put is cancelled. A cancellation wins even if the work has succeeded, because a caller that
    /// disconnects may also end its stream early.
    async fn unless_cancelled<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = self.cancel.run_until_cancelled(work).await.filter(|_| !self.cancel.is_cancelled());
        result.unwrap_or_else(|| Err(Error::new(ErrorKind::Cancelled, format!("{}: the put was cancelled", self.request.url))))
    }
}

fn as_directory(url: &str) -> String {
    if url.ends_with('/') { url.to_owned() } else { format!("{url}/") }
}

fn is_glob(url: &str) -> bool {
    fixed_beginning(url).len() < url.len()
}

fn about(url: &str, error: &Error) -> Error {
    error.clone().about(url)
}

/// Adds "nothing was written" to an `Unavailable` error from before the commit. After the commit has started, such an error
/// leaves the outcome unknown.
fn unwritten(error: Error) -> Error {
    if error.kind != ErrorKind::Unavailable {
        return error;
    }
    Error { message: format!("{error}{UNWRITTEN}"), ..error }
}
