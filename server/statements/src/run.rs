//! Running a statement: its turn, its job, and when it starts over.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use flightcache_base::caller::Caller;
use flightcache_base::eager_task::{self, EagerTask};
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::guard;
use flightcache_engine::restart;
use flightcache_engine::reuse::{Kept, Reuse};
use flightcache_guard::{Purpose, Stop, exempt};
use flightcache_proto::cause::{Cause, CausedError, Result};
use flightcache_proto::{Error, ErrorKind};
use futures::future::{MaybeDone, maybe_done};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, oneshot};

use super::answers::{CachedAnswer, SubquerySource};
use super::arrivals::Arrival;
use super::error::{cancelled, is_between_nodes};
use super::execution::{AnswerChannel, StatementRun};
use super::granted;
use super::handle::Handle;
use super::idle_readers::ReaderPace;
use super::long_values;
use super::plan::{Opening, Query, StatementRequest};
use super::session::Sql;
use super::snapshots::Snapshots;
use super::state::Spilling;
use super::statement::Statement;
use super::supervisor::run_on;

/// Batches that wait for the connection.
const BATCHES_AHEAD: usize = 2;
/// How often, and after which time each, it is looked whether memory is free.
const FREE_LOOKS: usize = 500;
const FREE_PAUSE: Duration = Duration::from_millis(10);
/// Times a statement is begun anew because a node was lost, as long as nothing was sent.
const MAX_RESTARTS: usize = 3;
/// Times a statement whose memory was underestimated runs again, with only operators that spill. At first, what another one is about to free may be in its way. The last time it has as few
/// operators as can be, as all of them share the memory: in few partitions, on this node alone.
const MAX_SPILLING_RUNS: usize = 3;

/// A running statement. Dropping it stops the work.
pub struct RunningStatement {
    /// Of all batches. Without dictionaries, as all that is sent.
    pub schema: SchemaRef,
    /// The rows.
    pub batches: BoxStream<'static, Result<RecordBatch>>,
    /// What it reads.
    pub urls: Vec<String>,
}

pub(super) enum Started {
    Answer(RunningStatement),
    /// Nothing has been done for it yet.
    Write(Handle),
}

/// A request to run a statement, as its supervisor and its jobs share it.
struct RunRequest {
    sql: Arc<Sql>,
    handle: Handle,
    arrival: Arrival,
    opening: Opening,
    caller: Caller,
    meter: Arc<ScanMeter>,
    channel: Arc<AnswerChannel>,
    pace: Arc<ReaderPace>,
    /// The statement has turned out to be a write, which runs outside its jobs.
    is_write: AtomicBool,
}

/// What became of a statement while it waited for its turn.
enum WithoutTurn {
    Changed,
    Cached(Kept<CachedAnswer>),
    HasToRun,
}

impl RunRequest {
    /// The supervisor's part: it waits for a turn and for jobs, and computes nothing.
    async fn answer(self: &Arc<Self>) -> Result<()> {
        let supervisor = &self.sql.supervisor;
        let Self { caller, meter, .. } = &**self;
        let mut turn = Box::pin(supervisor.turn(Purpose::Statement, caller, meter));
        let turn = match futures::poll!(&mut turn) {
            Poll::Ready(turn) => turn?,
            // A change and a cached answer need no turn. While that is found out, the statement keeps its place in the queue.
            Poll::Pending => {
                let outcome = match supervisor.turn(Purpose::Planning, caller, meter).now_or_never() {
                    Some(Ok(_planning)) => {
                        run_on(&supervisor.job(Purpose::Planning, meter)?, Arc::clone(self).without_turn().boxed()).await?
                    }
                    _ => WithoutTurn::HasToRun,
                };
                match outcome {
                    WithoutTurn::Changed => return Ok(()),
                    WithoutTurn::Cached(answer) => {
                        drop(turn);
                        return self.channel.send_cached(&answer).await;
                    }
                    WithoutTurn::HasToRun => turn.await?,
                }
            }
        };
        tokio::select! {
            biased;
            ended = self.run_jobs() => ended,
            never = self.pace.hold(turn, &self.channel, supervisor, caller, meter) => match never {},
        }
    }

    async fn run_jobs(self: &Arc<Self>) -> Result<()> {
        match self.run_job(0).await {
            // A hash join copies its build side without declaring that. No other excess is cured by spilling.
            Err(error) if error.cause == Some(Cause::JobMemory) && !self.channel.has_sent() && self.channel.has_hash_join() => {
                self.channel.release();
                self.sql.prepare_to_spill(&error).await;
                self.run_job(1).await
            }
            ended => ended,
        }
    }

    /// The job is stopped when this returns, or is dropped.
    async fn run_job(self: &Arc<Self>, spilling_runs: usize) -> Result<()> {
        let job = Arc::new(self.sql.supervisor.job(Purpose::Statement, &self.meter)?);
        let _shared = self.sql.stages.as_ref().map(|stages| stages.jobs().share(&job));
        let run = StatementRun::new(
            Arc::clone(&self.channel),
            Arc::clone(&self.meter),
            Arc::clone(job.guard()),
            self.arrival,
            self.opening,
        );
        run_on(&job, Arc::clone(self).run(run, spilling_runs).boxed()).await
    }

    /// Reads the statement. A change is made at once, and leaves no query.
    async fn query(&self) -> Result<Option<(Handle, Query)>> {
        let mut handle = self.handle.clone();
        handle.sql = long_values::fold(handle.sql);
        match self.sql.read(&handle, &self.caller, &self.meter)? {
            StatementRequest::Query(query) => Ok(Some((handle, query))),
            StatementRequest::Change(Statement::Write) => {
                self.sql.check_writing()?;
                self.is_write.store(true, Ordering::SeqCst);
                Ok(None)
            }
            StatementRequest::Change(change) => {
                let mut change = self.sql.change(change, &self.caller, &self.meter).boxed();
                // Connections to other nodes must not be made on the job's threads, which the next statement gets.
                let at_io = std::future::poll_fn(|cx| {
                    let _entered = self.sql.io.enter();
                    change.poll_unpin(cx)
                });
                at_io.await?;
                self.channel.begin(&Arc::new(Schema::empty()), Vec::new())?;
                Ok(None)
            }
        }
    }

    async fn run(self: Arc<Self>, mut run: StatementRun, spilling_runs: usize) -> Result<()> {
        let Some((handle, query)) = self.query().boxed().await? else { return Ok(()) };
        let mut attempt = (&self.sql, &handle, &query, &self.caller, &mut run);
        let once = restart::on_change(
            &mut attempt,
            |(sql, handle, query, caller, run)| sql.run_query(handle, query, caller, run, spilling_runs).boxed(),
            |(.., run)| !run.channel.has_sent(),
        );
        once.await
    }

    /// A failure to find the cached answer is for the statement's own run to report.
    async fn without_turn(self: Arc<Self>) -> Result<WithoutTurn> {
        let Self { sql, caller, meter, channel, .. } = &*self;
        let Some((handle, query)) = self.query().boxed().await? else { return Ok(WithoutTurn::Changed) };
        if sql.engine.results().is_on()
            && let Ok(planned) = sql.plan(&handle, &query, self.opening, caller, meter).await
            && let Ok((key, _)) = planned.answer_key(sql, Spilling::AsEstimated, SubquerySource::default()).await
            && let Some(Reuse::Hit(answer)) = exempt(|| sql.look_up(key, meter).now_or_never())
        {
            channel.begin(&planned.schema(), planned.names.urls())?;
            return Ok(WithoutTurn::Cached(answer));
        }
        Ok(WithoutTurn::HasToRun)
    }
}

/// How a supervisor that has ended did.
fn outcome(supervisor: &mut MaybeDone<EagerTask<Result<()>>>) -> Result<()> {
    let ended = Pin::new(supervisor).take_output().and_then(Result::ok);
    ended.unwrap_or_else(|| Err(guard::stopped("the statement", Stop::Panicked)))
}

impl Sql {
    /// Like [`Sql::run`], with the cause of an error.
    #[doc(hidden)]
    pub async fn run_caused(
        self: &Arc<Self>,
        handle: Handle,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<RunningStatement> {
        match self.run_unless_write(handle, false, caller, meter).await? {
            Started::Answer(answer) => Ok(answer),
            Started::Write(handle) => self.run_write(handle, caller, meter).boxed().await,
        }
    }

    /// See [`Opening`] for `has_all_files`.
    pub(super) async fn run_unless_write(
        self: &Arc<Self>,
        handle: Handle,
        has_all_files: bool,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Started> {
        let arrival = self.arrivals.redeem(&handle);
        self.catch_up().await;
        let (schema_sender, mut schema) = oneshot::channel();
        let (sender, mut batches) = mpsc::channel(BATCHES_AHEAD);
        meter.charge_to(self.engine.ledger(), caller, None);
        meter.clear_demand();
        let known = self.running.register(&handle, caller, meter, Instant::now());
        let channel = Arc::new(AnswerChannel::new(schema_sender, sender));
        let pace = Arc::new(ReaderPace::default());
        let request = Arc::new(RunRequest {
            sql: Arc::clone(self),
            handle,
            arrival,
            opening: Opening { arrived_at: arrival.checked_since, has_all_files },
            caller: caller.clone(),
            meter: Arc::clone(meter),
            channel: Arc::clone(&channel),
            pace: Arc::clone(&pace),
            is_write: AtomicBool::new(false),
        });
        let cancellation = known.token();
        let asked = Arc::clone(&request);
        // It has a task of its own, since the reader may not come back. A reader that leaves aborts it.
        let supervisor =
            async move { request.sql.supervisor.supervise(&request.caller, cancellation, request.answer().boxed()).await };
        let mut supervisor = maybe_done(eager_task::begin(supervisor));
        let begun = tokio::select! {
            biased;
            begun = &mut schema => begun.ok(),
            () = &mut supervisor => schema.try_recv().ok(),
        };
        let Some((schema, urls)) = begun else {
            outcome(&mut supervisor)?;
            let write = asked.is_write.load(Ordering::SeqCst).then(|| Started::Write(asked.handle.clone()));
            return write.ok_or_else(|| Error::internal("the statement has no schema").into());
        };
        let batches = async_stream::try_stream! {
            let _channel = channel;
            loop {
                let batch = tokio::select! {
                    biased;
                    () = known.cancelled() => Err(cancelled()),
                    batch = pace.before_read().then(|()| batches.recv()) => Ok(batch),
                    () = &mut supervisor => Ok(batches.try_recv().ok()),
                };
                let Some(batch) = batch? else { break };
                yield batch;
            }
            outcome(&mut supervisor)?;
        };
        Ok(Started::Answer(RunningStatement { schema, batches: batches.boxed(), urls }))
    }

    async fn prepare_to_spill(&self, error: &Error) {
        self.engine.metrics().statement_retries.inc();
        exempt(|| flightcache_base::log!(info, cause = excerpt(&error.message), "planning a statement again so that it spills"));
        self.memory_freed().await;
    }

    /// Waits until most of what statements hold is free, for a moment: a plan that is dropped frees its memory as its tasks end.
    async fn memory_freed(&self) {
        let held = self.memory_used();
        for _ in 0..FREE_LOOKS {
            if self.memory_used() <= held / 2 {
                return;
            }
            tokio::time::sleep(FREE_PAUSE).await;
        }
    }

    /// Whether an owner may have broken off its states of an aggregate, which no other can go on with.
    fn may_be_of_owner(&self, error: &Error) -> bool {
        self.stages.is_some() && error.kind == ErrorKind::Unavailable
    }

    /// Runs a query on the versions that it is planned with. It runs again if its memory was underestimated, or a node was lost.
    async fn run_query(
        self: &Arc<Self>,
        handle: &Handle,
        query: &Query,
        caller: &Caller,
        run: &mut StatementRun,
        mut spilling_runs: usize,
    ) -> Result<()> {
        let mut restarts = 0;
        let mut lost = HashSet::new();
        loop {
            run.nodes.clear();
            if let Some(snapshots) = Snapshots::of(caller) {
                snapshots.release(run.meter.number());
            }
            let spilling = match spilling_runs {
                0 => Spilling::AsEstimated,
                MAX_SPILLING_RUNS => Spilling::InFewPartitions,
                _ => Spilling::All,
            };
            let planned = self.plan(handle, query, run.opening, caller, &run.meter).await?;
            let names = Arc::clone(&planned.names);
            planned.analysed.check_runnable(&names)?;
            let shown =
                |error: CausedError| if names.granted().is_empty() { error } else { granted::errors::of_statement(error) };
            let ended = run.answer(planned, self, spilling, &lost).await;
            if ended.as_ref().is_err_and(|error| error.kind == ErrorKind::Changed) {
                // The files that a subquery has chosen have other columns than the statement was planned with.
                if names.cache().files().lacks_files() && !run.channel.has_sent() {
                    run.opening.has_all_files = true;
                    continue;
                }
                run.opening.arrived_at = tokio::time::Instant::now();
                names.invalidate();
            }
            match ended {
                Err(error)
                    if spilling_runs < MAX_SPILLING_RUNS
                        && !run.channel.has_sent()
                        && error.cause == Some(Cause::OperatorMemory) =>
                {
                    spilling_runs += 1;
                    if spilling_runs == MAX_SPILLING_RUNS {
                        lost.extend(self.engine.slot_map().nodes().iter().map(|node| node.id.clone()));
                    }
                    self.prepare_to_spill(&error).await;
                }
                Err(error)
                    if restarts < MAX_RESTARTS
                        && !run.channel.has_sent()
                        && run.nodes.is_empty()
                        && self.may_be_of_owner(&error) =>
                {
                    restarts += 1;
                    flightcache_base::log!(info, cause = excerpt(&error.message), "an owner failed: starting the statement over");
                }
                Err(error) if !run.nodes.is_empty() && is_between_nodes(&error) => {
                    let gone = match &self.stages {
                        Some(stages) => stages.lost(&run.nodes).await,
                        None => Vec::new(),
                    };
                    if run.channel.has_sent() || restarts == MAX_RESTARTS {
                        let node = gone.first().map_or(String::new(), |node| format!("node {node} was lost: "));
                        return Err(shown(Error::new(ErrorKind::Unavailable, format!("{node}{}", error.message)).into()));
                    }
                    restarts += 1;
                    flightcache_base::log!(
                        info,
                        ?gone,
                        cause = excerpt(&error.message),
                        "nodes failed each other: starting the statement over"
                    );
                    // If all are there, this one does without them.
                    lost.extend(if gone.is_empty() { std::mem::take(&mut run.nodes) } else { gone });
                }
                ended => return ended.map_err(shown),
            }
        }
    }
}
