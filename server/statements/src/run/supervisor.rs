//! Admits statements, gives each statement its own threads, and enforces timeouts.
//!
//! The supervisor runs outside a statement's threads, which may never yield.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::fair_queue::{FairPermit, FairQueue};
use flightcache_base::memory_limit::memory_limit_bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_engine::engine::Engine;
use flightcache_engine::guard;
use flightcache_guard::{Allowance, Job, Purpose};
use flightcache_proto::cause::Cause;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Runner;
use crate::SqlConfig;
use crate::request::{StatementRequest, cancelled};

/// Minimum capacity of the queue of statements that are paused for idle readers.
/// The capacity is `sql_statements` if that is larger.
const MIN_PAUSED_STATEMENTS: usize = 32;
/// Time after which a statement that is being planned, but not executed, appears in the list of running statements.
///
/// Clients have a statement planned once or twice before it runs. Without the delay, it would briefly appear in the list each
/// time.
const LISTED_AFTER: Duration = Duration::from_millis(200);

pub(crate) struct Supervisor {
    pub(crate) config: SqlConfig,
    metrics: Arc<Metrics>,
    pub(super) running: Arc<FairQueue>,
    /// The admission queue for statements that are only planned.
    planning: Arc<FairQueue>,
    /// The admission queue for statements that are paused because their readers are idle.
    pub(super) paused: Arc<FairQueue>,
    _allowance: Allowance,
}

impl Supervisor {
    pub(super) fn new(config: &SqlConfig, engine: &Engine) -> Self {
        guard::install();
        let cache = engine.store().memory();
        let cache_bytes =
            cache.capacity_bytes().saturating_add(cache.reserve_bytes()).saturating_add(config.scratch_memory_bytes);
        Self {
            config: config.clone(),
            metrics: Arc::clone(engine.metrics()),
            running: FairQueue::new(config.statements, 1),
            planning: FairQueue::new(config.statements, 1),
            paused: FairQueue::new(config.statements.max(MIN_PAUSED_STATEMENTS), 1),
            _allowance: Allowance::new(guard::limit_bytes(config.memory_bytes, cache_bytes, memory_limit_bytes()) as usize),
        }
    }

    /// Waits for a permit to run or to plan a caller's statement. Fails with `ResourceExhausted` after the configured wait.
    pub(super) async fn turn(&self, purpose: Purpose, request: &StatementRequest) -> Result<FairPermit> {
        let share = ScanMeter::as_ref(&request.meter);
        let (queue, what) = if purpose == Purpose::Planning { (&self.planning, "are planned") } else { (&self.running, "run") };
        let SqlConfig { statements, wait, .. } = self.config;
        let limit = request.caller.limits().statements.filter(|_| purpose != Purpose::Planning);
        let began = std::time::Instant::now();
        let permit = tokio::time::timeout(wait, queue.acquire(share, limit)).await;
        request.meter.note_waited(began.elapsed());
        permit.map_err(|_| {
            let full = match limit.filter(|&limit| queue.held_by(&share.user) >= limit) {
                Some(limit) => format!("{limit} of your statements run already, which is your role's sql_statements"),
                None => format!("{statements} statements {what} already"),
            };
            Error::new(ErrorKind::ResourceExhausted, format!("{full}, and none ended within {wait:?}: try again later"))
        })
    }

    fn timeout(&self, caller: &Caller) -> Duration {
        caller.limits().timeout.map_or(self.config.timeout, |timeout| timeout.min(self.config.timeout))
    }

    /// Creates the job (dedicated threads with resource limits) in which an admitted statement runs. Other nodes identify the
    /// statement's tasks by the job's id.
    pub(super) fn job(&self, purpose: Purpose, meter: &Arc<ScanMeter>) -> Result<Job> {
        let is_shared = purpose == Purpose::Statement && self.config.is_cluster;
        let id = if is_shared { Uuid::new_v4().to_string() } else { String::new() };
        guard::job(purpose, meter.payer(), id)
    }

    pub(super) async fn plan_in_job<T: Send + 'static, E: From<Error> + Send + 'static>(
        &self,
        meter: &Arc<ScanMeter>,
        task: BoxFuture<'static, Result<T, E>>,
    ) -> Result<T, E> {
        run_on(&self.job(Purpose::Planning, meter)?, task).await
    }

    /// Returns a future that completes with an error when a statement that begins now is cancelled or times out.
    pub(crate) fn stopped(&self, caller: &Caller, cancellation: CancellationToken) -> BoxFuture<'static, Error> {
        let timeout = self.timeout(caller);
        tokio::time::timeout(timeout, cancellation.cancelled_owned())
            .map(move |ended| if ended.is_ok() { cancelled() } else { timed_out(timeout) })
            .boxed()
    }

    /// Runs `work` until it ends, times out or is cancelled. `work` must not compute anything itself: it only waits for
    /// admission and for the statement's threads, and dropping it stops their work.
    pub(super) async fn supervise<T>(
        &self,
        caller: &Caller,
        cancellation: CancellationToken,
        work: BoxFuture<'_, Result<T>>,
    ) -> Result<T> {
        let timeout = self.timeout(caller);
        let (cause, error) = tokio::select! {
            biased;
            () = cancellation.cancelled() => ("cancelled", cancelled()),
            ended = work => match ended {
                Err(error) if error.cause == Some(Cause::JobMemory) => ("memory", error),
                ended => return ended,
            },
            () = tokio::time::sleep(timeout) => ("timeout", timed_out(timeout)),
        };
        self.metrics.statements_stopped.with_label_values(&[cause]).inc();
        Err(error)
    }
}

fn timed_out(timeout: Duration) -> Error {
    Error::new(ErrorKind::ResourceExhausted, format!("the statement took longer than {timeout:?}, which is its time limit"))
        .because(Cause::Timeout)
}

/// Runs a statement's task in `job`. Returns an error if the job is stopped.
pub(super) async fn run_on<T: Send + 'static, E: From<Error> + Send + 'static>(
    job: &Job,
    task: BoxFuture<'static, Result<T, E>>,
) -> Result<T, E> {
    job.run(task).await.map_err(|cause| guard::stopped("the statement", cause))?
}

impl Runner {
    /// Runs the planning `task` once on dedicated threads, under the same limits as a running statement. The list of running
    /// statements shows the task as `listed`.
    pub(crate) async fn plan_once<T: Send + 'static>(
        &self,
        listed: &StatementRequest,
        task: BoxFuture<'static, Result<T>>,
    ) -> Result<T> {
        self.supervise_planning(listed, self.supervisor.plan_in_job(&listed.meter, task).boxed()).await
    }

    /// Waits for admission, and then runs `planning` until it ends, times out or is cancelled. `planning` must only wait for
    /// work on other threads.
    pub(super) async fn supervise_planning<T: Send>(
        &self,
        listed: &StatementRequest,
        planning: BoxFuture<'_, Result<T>>,
    ) -> Result<T> {
        listed.meter.charge_to(self.engine.ledger(), &listed.caller, None);
        let cancellation = CancellationToken::new();
        let began = std::time::Instant::now();
        let work = async {
            let _turn = self.supervisor.turn(Purpose::Planning, listed).await?;
            planning.await
        };
        let list = async {
            tokio::time::sleep(LISTED_AFTER).await;
            self.running.register(listed, began).token.cancelled().await;
            cancellation.cancel();
            std::future::pending().await
        };
        tokio::select! {
            // Check for cancellation first, so that a statement whose cancellation was acknowledged fails even if its plan is
            // ready.
            biased;
            never = list => never,
            ended = self.supervisor.supervise(&listed.caller, cancellation.clone(), work.boxed()) => ended,
        }
    }
}
