//! Step 4: admits a statement, runs its jobs, and sends its result.
//!
//! ```text
//!  supervisor.rs: admission --> Runner::until_done --attempt--> a job: parse, plan, execution.rs --> channel.rs --> the reader
//!                                    ^------- retry.rs <--failure--+
//! ```
//!
//! `prepare.rs` and `partitions.rs` only plan a statement, under the same limits.

mod answers;
mod channel;
mod execution;
mod freshness;
mod idle_readers;
mod memory;
mod partitions;
mod prepare;
mod retry;
mod session_changes;
mod statement;
mod subqueries;
mod supervisor;
mod view_scans;

use std::sync::Arc;
use std::time::Duration;

use datafusion::execution::runtime_env::RuntimeEnv;
use flightcache_base::telemetry::log::excerpt;
use flightcache_engine::engine::Engine;
use flightcache_proto::Result;
use flightcache_write::TableWriter;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::runtime::Handle as IoHandle;

pub(crate) use self::execution::slices;
use self::freshness::Arrivals;
pub use self::freshness::Preparing;
pub use self::prepare::PreparedStatement;
use self::retry::{Attempt, AttemptPhase, Failure, Reason};
pub use self::statement::RunningStatement;
pub(crate) use self::statement::Started;
use self::supervisor::Supervisor;
use crate::SqlConfig;
use crate::activity::{Activity, StatementRegistry};
use crate::definitions::Definitions;
use crate::plan::{Planner, concealed_error};
use crate::stages::Stages;

/// Maximum number of times that a statement polls for freed memory before it retries with spilling.
/// The polls are `MEMORY_POLL_PAUSE` apart.
const MAX_MEMORY_POLLS: usize = 500;
const MEMORY_POLL_PAUSE: Duration = Duration::from_millis(10);

/// Runs the statements of a server.
pub(crate) struct Runner {
    engine: Arc<Engine>,
    pub(crate) planner: Arc<Planner>,
    pub(crate) definitions: Definitions,
    /// Distributes statements over the cluster. `None` on a server without a cluster.
    pub(crate) stages: Option<Stages>,
    pub(crate) supervisor: Supervisor,
    pub(crate) running: Arc<StatementRegistry>,
    runtime_env: Arc<RuntimeEnv>,
    arrivals: Arrivals,
}

impl Runner {
    pub(crate) fn new(
        config: &SqlConfig,
        engine: &Arc<Engine>,
        table_writer: &Arc<TableWriter>,
        io: &IoHandle,
        activity: &Activity,
    ) -> flightcache_proto::Result<Self> {
        let runtime_env = memory::runtime_env(config)?;
        let planner = Arc::new(Planner::new(config, &runtime_env, Arc::clone(engine), io.clone(), activity.clone())?);
        let stages = config
            .is_cluster
            .then(|| Stages::new(Arc::clone(engine), planner.sessions.base(), Arc::clone(&runtime_env), io, config));
        Ok(Self {
            engine: Arc::clone(engine),
            definitions: Definitions::new(Arc::clone(engine), Arc::clone(table_writer), Arc::clone(&planner), io.clone()),
            planner,
            stages,
            supervisor: Supervisor::new(config, engine),
            running: Arc::clone(&activity.running),
            runtime_env,
            arrivals: Arrivals::default(),
        })
    }

    pub(crate) fn memory_used(&self) -> usize {
        self.runtime_env.memory_pool.reserved()
    }

    /// Opens a table outside any statement's threads, with the same retries as the planning of a statement.
    pub(crate) async fn until_opened<'a, T: 'a>(&self, open: impl Fn() -> BoxFuture<'a, Result<T>>) -> Result<T> {
        self.until_done(Attempt::default(), |_| open().map_err(|error| Failure::at(AttemptPhase::Plan, error)).boxed()).await
    }

    /// Runs attempts until one succeeds, or until a failure allows no retry. `run` must have stopped all of the attempt's work
    /// when its future completes.
    async fn until_done<'a, T>(
        &self,
        mut attempt: Attempt,
        run: impl Fn(Attempt) -> BoxFuture<'a, Result<T, Failure>>,
    ) -> Result<T> {
        loop {
            let failure = match run(attempt.clone()).await {
                Ok(done) => return Ok(done),
                Err(failure) => failure,
            };
            let Some((next, reason)) = attempt.next(&failure) else {
                return Err(if failure.is_concealed { concealed_error(failure.error) } else { failure.error });
            };
            let cause = excerpt(&failure.error.message);
            match reason {
                Reason::Tables => {}
                Reason::Changed => {
                    flightcache_base::log!(info, cause, "an object changed while it was read: starting over");
                }
                Reason::Owner => flightcache_base::log!(info, cause, "an owner failed: starting the statement over"),
                Reason::Nodes => {
                    flightcache_base::log!(info, gone = ?next.excluded_nodes, cause, "nodes were lost or could not reach \
                        each other: starting the statement over");
                }
                Reason::Memory => {
                    self.engine.metrics().statement_retries.inc();
                    flightcache_base::log!(info, cause, "planning a statement again so that it spills");
                    self.memory_freed().await;
                }
            }
            attempt = next;
        }
    }

    /// Waits for a bounded time until half of the reserved memory is free. A dropped plan frees its memory only as its tasks end.
    async fn memory_freed(&self) {
        let held = self.memory_used();
        for _ in 0..MAX_MEMORY_POLLS {
            if self.memory_used() <= held / 2 {
                return;
            }
            tokio::time::sleep(MEMORY_POLL_PAUSE).await;
        }
    }
}
