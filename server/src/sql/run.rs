//! Running a statement: its task, its turn, and when it starts over.

use std::collections::HashSet;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::error::{cancelled, is_between_nodes, is_out_of_memory};
use super::execution::StatementRun;
use super::handle::Handle;
use super::plan::{PlannedStatement, Query, StatementRequest};
use super::session::{Sql, panicked};
use super::state::Spilling;
use crate::access::Caller;
use crate::catalog::restart_on_change;
use crate::reuse::{Kept, Reuse};
use crate::telemetry::log::excerpt;
use crate::telemetry::meter::ScanMeter;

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
pub struct StatementStream {
    /// Of all batches. Without dictionaries, as all that is sent.
    pub schema: SchemaRef,
    /// The rows.
    pub batches: BoxStream<'static, Result<RecordBatch>>,
    /// What it reads.
    pub urls: Vec<String>,
}

impl Sql {
    /// Runs a statement. What it takes is counted by `meter`, but for rows and bytes, which are its sender's to count.
    pub async fn run(self: &Arc<Self>, handle: Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<StatementStream> {
        let (schema_sender, schema) = oneshot::channel();
        let (sender, mut batches) = mpsc::channel(BATCHES_AHEAD);
        let known = self.running.register(&handle, caller);
        // Cancelled with the statement, and when the reader leaves: an operator that is busy does not see that its task is aborted.
        let stopped = known.token().child_token();
        let reader = stopped.clone().drop_guard();
        let (sql, meter, caller) = (Arc::clone(self), Arc::clone(meter), caller.clone());
        // The clock is watched from here: an operator may keep the statement's own thread busy.
        let (deadline, expired) = (Instant::now() + self.timeout(), stopped.clone());
        let timer = AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep_until(deadline).await;
            expired.cancel();
        }));
        let task = self.runtime.spawn(async move {
            let _timer = timer;
            let mut run = StatementRun::new(schema_sender, sender, meter, stopped.clone());
            // Whatever it waits for: its reader may not come back.
            let ended = stopped.run_until_cancelled(sql.run_all(&handle, &caller, &mut run)).await;
            let ended = ended.unwrap_or_else(|| Err(cancelled()));
            ended.map_err(|error| if Instant::now() >= deadline { timed_out(sql.timeout()) } else { error })
        });
        let begun = tokio::select! {
            begun = schema => begun,
            () = known.cancelled() => return Err(cancelled()),
        };
        let Ok((schema, urls)) = begun else {
            // It ended before it had one.
            return Err(task.await.unwrap_or_else(|_| Err(panicked())).err().unwrap_or_else(panicked));
        };
        let batches = async_stream::try_stream! {
            let _reader = reader;
            loop {
                let batch = tokio::select! {
                    biased;
                    () = known.cancelled() => Err(cancelled()),
                    batch = batches.recv() => Ok(batch),
                };
                let Some(batch) = batch? else { break };
                yield batch;
            }
            task.await.unwrap_or_else(|_| Err(panicked()))?;
        };
        Ok(StatementStream { schema, batches: batches.boxed(), urls })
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

    async fn run_all(self: &Arc<Self>, handle: &Handle, caller: &Caller, run: &mut StatementRun) -> Result<()> {
        let query = match self.read(handle, &run.meter)? {
            StatementRequest::Query(query) => query,
            StatementRequest::Change(change) => {
                self.change(change, caller).await?;
                return run.begin(&Arc::new(Schema::empty()), Vec::new());
            }
        };
        let mut turn = Box::pin(self.turn(caller));
        let _turn = match futures::poll!(&mut turn) {
            Poll::Ready(turn) => turn?,
            // A cached answer needs no turn. While it is looked up, the statement keeps its place in the queue.
            Poll::Pending => match self.cached_answer(handle, &query, caller, &run.meter).await {
                Some((planned, answer)) => {
                    drop(turn);
                    return run.send_cached(planned, &answer).await;
                }
                None => turn.await?,
            },
        };
        let mut attempt = (self, handle, &query, caller, run);
        let once = restart_on_change(
            &mut attempt,
            |(sql, handle, query, caller, run)| sql.run_query(handle, query, caller, run).boxed(),
            |(.., run)| !run.has_sent,
        );
        once.await
    }

    /// The answer of a statement that has no turn, if it is cached. Any failure is for the statement's own run to report.
    async fn cached_answer(
        &self,
        handle: &Handle,
        query: &Query,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Option<(PlannedStatement, Kept<Vec<RecordBatch>>)> {
        let _permit = self.try_to_plan().filter(|_| self.engine.results().is_on())?;
        let planned = self.plan(handle, query, caller, meter).await.ok()?;
        let (key, _) = planned.answer_key(self, Spilling::AsEstimated).await.ok()?;
        match self.look_up(key, meter).now_or_never()? {
            Reuse::Hit(answer) => Some((planned, answer)),
            Reuse::Compute(_) => None,
        }
    }

    /// Runs a query on the versions that it is planned with. It runs again if its memory was underestimated, or a node was lost.
    async fn run_query(self: &Arc<Self>, handle: &Handle, query: &Query, caller: &Caller, run: &mut StatementRun) -> Result<()> {
        let mut restarts = 0;
        let mut lost = HashSet::new();
        let mut spilling_runs = 0;
        loop {
            run.nodes.clear();
            let spilling = match spilling_runs {
                0 => Spilling::AsEstimated,
                MAX_SPILLING_RUNS => Spilling::InFewPartitions,
                _ => Spilling::All,
            };
            let planned = self.plan(handle, query, caller, &run.meter).await?;
            let names = Arc::clone(&planned.names);
            let ended = run.answer(planned, self, spilling, &lost).await;
            if ended.as_ref().is_err_and(|error| error.kind == ErrorKind::Changed) {
                names.invalidate();
            }
            match ended {
                Err(error) if spilling_runs < MAX_SPILLING_RUNS && !run.has_sent && is_out_of_memory(&error) => {
                    spilling_runs += 1;
                    self.engine.metrics().statement_retries.inc();
                    if spilling_runs == MAX_SPILLING_RUNS {
                        lost.extend(self.engine.slot_map().nodes().iter().map(|node| node.id.clone()));
                    }
                    tracing::info!(cause = excerpt(&error.message), "planning a statement again so that it spills");
                    self.memory_freed().await;
                }
                Err(error)
                    if restarts < MAX_RESTARTS && !run.has_sent && run.nodes.is_empty() && self.may_be_of_owner(&error) =>
                {
                    restarts += 1;
                    tracing::info!(cause = excerpt(&error.message), "an owner failed: starting the statement over");
                }
                Err(error) if !run.nodes.is_empty() && is_between_nodes(&error) => {
                    let gone = match &self.stages {
                        Some(stages) => stages.lost(&run.nodes).await,
                        None => Vec::new(),
                    };
                    if run.has_sent || restarts == MAX_RESTARTS {
                        let node = gone.first().map_or(String::new(), |node| format!("node {node} was lost: "));
                        return Err(Error::new(ErrorKind::Unavailable, format!("{node}{}", error.message)));
                    }
                    restarts += 1;
                    tracing::info!(
                        ?gone,
                        cause = excerpt(&error.message),
                        "nodes failed each other: starting the statement over"
                    );
                    // If all are there, this one does without them.
                    lost.extend(if gone.is_empty() { std::mem::take(&mut run.nodes) } else { gone });
                }
                ended => return ended,
            }
        }
    }
}

fn timed_out(timeout: Duration) -> Error {
    Error::new(ErrorKind::ResourceExhausted, format!("the statement took longer than {timeout:?}, which is as long as one may"))
}
