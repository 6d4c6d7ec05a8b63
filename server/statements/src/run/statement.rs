//! Runs one statement. Each execution attempt computes on dedicated threads, while a separate supervisor task waits for it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Instant;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use flightcache_base::eager_task::{self, EagerTask};
use flightcache_engine::guard;
use flightcache_engine::reuse::{Kept, Reuse};
use flightcache_guard::{Guard, Purpose, Stop, exempt};
use flightcache_proto::{Error, Result};
use futures::future::{MaybeDone, maybe_done};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, oneshot};

use super::Runner;
use super::answers::CachedAnswer;
use super::channel::AnswerChannel;
use super::execution::Execution;
use super::freshness::Arrival;
use super::idle_readers::ReaderPace;
use super::retry::{Attempt, AttemptPhase, Failure};
use super::subqueries::SubquerySource;
use super::supervisor::run_on;
use crate::plan::{Asked, Query, Spilling};
use crate::request::{StatementRequest, cancelled};
use crate::resolve::Snapshots;

/// Maximum number of batches that are buffered for the reader.
const BATCHES_AHEAD: usize = 2;

/// A running statement. Dropping it stops the work.
pub struct RunningStatement {
    /// The schema of all batches. Like every schema that the server sends, it has no dictionary types.
    pub schema: SchemaRef,
    /// The rows of the result.
    pub batches: BoxStream<'static, Result<RecordBatch>>,
    /// The URLs of the tables that the statement reads.
    pub urls: Vec<String>,
}

pub(crate) enum Started {
    Answer(RunningStatement),
    /// The statement is a write, and has not been started yet.
    Write(Box<StatementRequest>),
}

/// The state that is shared between a statement's supervisor task and its execution attempts.
struct Run {
    runner: Arc<Runner>,
    request: StatementRequest,
    arrival: Arrival,
    first: Attempt,
    channel: AnswerChannel,
    pace: ReaderPace,
    /// Whether parsing has shown that the statement is a write. Writes are executed separately, outside the statement's own
    /// threads.
    is_write: AtomicBool,
}

/// The outcome of the work that is done while a statement waits for admission.
enum BeforeAdmission {
    Done,
    Cached(Kept<CachedAnswer>),
    HasToRun,
}

impl Runner {
    /// Starts a statement. With `has_all_files`, columns and types are derived from all files of each table.
    pub(crate) async fn run(self: &Arc<Self>, request: StatementRequest, has_all_files: bool) -> Result<Started> {
        let StatementRequest { handle, caller, meter, .. } = &request;
        let arrival = self.arrivals.take(handle);
        self.engine.tables().names().catch_up().await;
        let (schema_sender, mut schema) = oneshot::channel();
        let (sender, mut batches) = mpsc::channel(BATCHES_AHEAD);
        meter.charge_to(self.engine.ledger(), caller, None);
        meter.clear_demand();
        let known = self.running.register(&request, Instant::now());
        let run = Arc::new(Run {
            runner: Arc::clone(self),
            request,
            arrival,
            first: Attempt::first(arrival.checked_since, has_all_files),
            channel: AnswerChannel::new(schema_sender, sender),
            pace: ReaderPace::default(),
            is_write: AtomicBool::new(false),
        });
        let cancellation = known.token.clone();
        let supervised = Arc::clone(&run);
        // The supervisor has its own task, since the reader may stop polling. Dropping the stream aborts the task.
        let supervisor = async move {
            supervised.runner.supervisor.supervise(&supervised.request.caller, cancellation, supervised.answer().boxed()).await
        };
        let mut supervisor = maybe_done(eager_task::begin(supervisor));
        let begun = tokio::select! {
            biased;
            begun = &mut schema => begun.ok(),
            () = &mut supervisor => schema.try_recv().ok(),
        };
        let Some((schema, urls)) = begun else {
            outcome(&mut supervisor)?;
            let write = run.is_write.load(Ordering::SeqCst).then(|| Started::Write(Box::new(run.request.clone())));
            return write.ok_or_else(|| Error::internal("the statement has no schema"));
        };
        let batches = async_stream::try_stream! {
            loop {
                let batch = tokio::select! {
                    biased;
                    () = known.token.cancelled() => Err(cancelled()),
                    batch = run.pace.before_read().then(|()| batches.recv()) => Ok(batch),
                    () = &mut supervisor => Ok(batches.try_recv().ok()),
                };
                let Some(batch) = batch? else { break };
                yield batch;
            }
            outcome(&mut supervisor)?;
        };
        Ok(Started::Answer(RunningStatement { schema, batches: batches.boxed(), urls }))
    }

    /// Begins a statement that is known to be a query.
    pub(crate) async fn run_query(self: &Arc<Self>, request: StatementRequest, has_all_files: bool) -> Result<RunningStatement> {
        match self.run(request, has_all_files).await? {
            Started::Answer(answer) => Ok(answer),
            Started::Write(_) => Err(Error::internal("found a write in the place of a query")),
        }
    }
}

impl Run {
    async fn answer(self: &Arc<Self>) -> Result<()> {
        let supervisor = &self.runner.supervisor;
        let request = &self.request;
        let mut turn = Box::pin(supervisor.turn(Purpose::Statement, request));
        let turn = match futures::poll!(&mut turn) {
            Poll::Ready(turn) => turn?,
            // The statement has to queue. While it keeps its place in the queue, check whether it only changes a definition or a
            // setting, or has a cached result. Neither needs admission.
            Poll::Pending => {
                let outcome = match supervisor.turn(Purpose::Planning, request).now_or_never() {
                    Some(Ok(_planning)) => {
                        supervisor.plan_in_job(&request.meter, Arc::clone(self).before_admission().boxed()).await?
                    }
                    _ => BeforeAdmission::HasToRun,
                };
                match outcome {
                    BeforeAdmission::Done => return Ok(()),
                    BeforeAdmission::Cached(answer) => {
                        drop(turn);
                        return self.channel.send_cached(&answer.batches).await;
                    }
                    BeforeAdmission::HasToRun => turn.await?,
                }
            }
        };
        tokio::select! {
            biased;
            ended = self.runner.until_done(self.first.clone(), |attempt| self.attempt_in_job(attempt).boxed()) => ended,
            never = self.pace.hold(turn, &self.channel, supervisor, request) => match never {},
        }
    }

    /// Runs one execution attempt on dedicated threads. Its work is stopped when the future completes or is dropped.
    async fn attempt_in_job(self: &Arc<Self>, attempt: Attempt) -> Result<(), Failure> {
        let ended = {
            let job = Arc::new(self.runner.supervisor.job(Purpose::Statement, &self.request.meter)?);
            let _shared = self.runner.stages.as_ref().map(|stages| stages.jobs.own(&job));
            self.channel.hold(Arc::clone(job.guard()));
            run_on(&job, Arc::clone(self).attempt(attempt, Arc::clone(job.guard())).boxed()).await
        };
        ended.map_err(|failure| self.channel.end_job(failure))
    }

    async fn attempt(self: Arc<Self>, attempt: Attempt, guard: Arc<Guard>) -> Result<(), Failure> {
        let Some((request, query)) = self.query().boxed().await? else { return Ok(()) };
        request.meter.clear_snapshots();
        if let Some(snapshots) = Snapshots::of(&request.caller) {
            snapshots.release(request.meter.number());
        }
        let planned = self.runner.planner.plan(&request, &query, attempt.opening()).boxed().await;
        let planned = planned.map_err(|error| Failure::at(AttemptPhase::Plan, error))?;
        planned.analysed.check_runnable(&planned.scope)?;
        let began_at = self.arrival.began_at;
        let execution = Execution {
            runner: &self.runner,
            channel: &self.channel,
            guard,
            attempt,
            began_at,
            nodes: Vec::new(),
            trades_memory: false,
            timed: None,
            outlines: Vec::new(),
            scans: Vec::new(),
        };
        execution.run(planned).boxed().await
    }

    /// Parses the statement, and returns it if it is a query. Otherwise returns `None`: a change to a definition or a setting is
    /// applied immediately, and a write only sets `is_write`.
    async fn query(&self) -> Result<Option<(StatementRequest, Query)>> {
        let mut request = self.request.clone();
        let definitions = &self.runner.definitions;
        match self.runner.planner.read(&mut request)? {
            Asked::Query(query) => return Ok(Some((request, query))),
            Asked::Write => {
                definitions.check_writing()?;
                self.is_write.store(true, Ordering::SeqCst);
                return Ok(None);
            }
            Asked::Session(statement) => statement.run(&request.caller)?,
            Asked::Refresh(candidates) => definitions.refresh(candidates, &request.caller).await?,
            Asked::Name(change) => definitions.change(change, &request.caller, &request.meter).await?,
        }
        self.channel.begin(&Arc::new(Schema::empty()), Vec::new())?;
        Ok(None)
    }

    /// Does the work that needs no admission: applies a change to a definition or a setting, or looks up a query's cached
    /// result.
    ///
    /// An error in the cache lookup is ignored, since the statement's run reports it.
    async fn before_admission(self: Arc<Self>) -> Result<BeforeAdmission> {
        let runner = &self.runner;
        let Some((request, query)) = self.query().boxed().await? else { return Ok(BeforeAdmission::Done) };
        if runner.engine.results().is_on()
            && let Ok(planned) = runner.planner.plan(&request, &query, self.first.opening()).await
            && let Ok((key, _)) = SubquerySource::cached(runner).answer_key(&planned, Spilling::AsEstimated).await
            && let Some(Reuse::Hit(answer)) = exempt(|| runner.look_up(key, &request.meter).now_or_never())
        {
            self.channel.begin(&planned.schema(), planned.scope.urls())?;
            return Ok(BeforeAdmission::Cached(answer));
        }
        Ok(BeforeAdmission::HasToRun)
    }
}

/// Returns the result of a supervisor that has ended.
fn outcome(supervisor: &mut MaybeDone<EagerTask<Result<()>>>) -> Result<()> {
    let ended = Pin::new(supervisor).take_output().and_then(Result::ok);
    ended.unwrap_or_else(|| Err(guard::stopped("the statement", Stop::Panicked)))
}
