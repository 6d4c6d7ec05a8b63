//! A statement's run: its batches, as they are read.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::{Schema, SchemaRef};
use datafusion::common::DataFusionError;
use datafusion::physical_plan::execute_stream;
use datafusion::sql::parser::Statement as Parsed;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::compact_batches::own;
use super::error::{cancelled, from_datafusion, is_between_nodes, is_out_of_memory};
use super::handle::Handle;
use super::session::{PlannedStatement, Sql, panicked};
use super::stages::{ReadyPlan, analyze};
use super::statement::Statement;
use crate::access::Caller;
use crate::catalog::restart_on_change;
use crate::telemetry::log::excerpt;
use crate::telemetry::meter::ScanMeter;

/// Rows that operators are given at a time.
const SLICE_ROWS: usize = 8_192;

/// Batches that wait for the connection.
const BATCHES_AHEAD: usize = 2;
/// How often, and after which time each, it is looked whether memory is free.
const FREE_LOOKS: usize = 500;
const FREE_PAUSE: Duration = Duration::from_millis(10);
/// Times a statement is begun anew because a node was lost, as long as nothing was sent.
const MAX_RESTARTS: usize = 3;
/// Times a statement runs with operators that spill: at first, what another one is about to free may be in its way. The last time it has as few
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
            let schema_sender = Some(schema_sender);
            let mut run = StatementRun {
                schema_sender,
                schema: None,
                sender,
                meter,
                stopped: stopped.clone(),
                nodes: Vec::new(),
                has_sent: false,
                began_at: Instant::now(),
            };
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
        let statement = match Statement::parse(&handle.sql)? {
            Statement::Query(statement) => {
                run.meter.describe("flightcache.sql", &handle.sql);
                statement
            }
            other => {
                self.change(other, caller).await?;
                return run.begin(&Arc::new(Schema::empty()), Vec::new());
            }
        };
        let _turn = self.turn(caller).await?;
        let mut attempt = (self, handle, &*statement, caller, run);
        let once = restart_on_change(
            &mut attempt,
            |(sql, handle, statement, caller, run)| sql.run_query(handle, statement, caller, run).boxed(),
            |(.., run)| !run.has_sent,
        );
        once.await
    }

    /// Runs a query on the versions that it is planned with. It runs again if memory was short, or a node was lost.
    async fn run_query(
        self: &Arc<Self>,
        handle: &Handle,
        statement: &Parsed,
        caller: &Caller,
        run: &mut StatementRun,
    ) -> Result<()> {
        let (mut restarts, mut lost, mut spilling_runs) = (0, HashSet::new(), 0);
        loop {
            run.nodes.clear();
            let planned = self.plan(handle, statement.clone(), caller, &run.meter, spilling_runs > 0).await;
            let is_last_run = spilling_runs == MAX_SPILLING_RUNS;
            let ended = match planned.map(|planned| if is_last_run { planned.in_few_partitions() } else { planned }) {
                Ok(planned) => run.stream(&planned, self, &lost).await.inspect_err(|error| {
                    if error.kind == ErrorKind::Changed {
                        planned.names.invalidate();
                    }
                }),
                Err(error) => Err(error),
            };
            match ended {
                Err(error) if spilling_runs < MAX_SPILLING_RUNS && !run.has_sent && is_out_of_memory(&error) => {
                    spilling_runs += 1;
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

/// A statement under way, and whom it tells.
struct StatementRun {
    schema_sender: Option<oneshot::Sender<(SchemaRef, Vec<String>)>>,
    schema: Option<SchemaRef>,
    sender: mpsc::Sender<RecordBatch>,
    meter: Arc<ScanMeter>,
    /// Cancelled once nobody wants the answer any more.
    stopped: CancellationToken,
    /// Those that run it, if it is not this one alone.
    nodes: Vec<String>,
    has_sent: bool,
    began_at: Instant,
}

impl StatementRun {
    fn begin(&mut self, schema: &SchemaRef, urls: Vec<String>) -> Result<()> {
        match &self.schema {
            Some(told) if told.fields() != schema.fields() => {
                return Err(Error::new(ErrorKind::Changed, "the answer's schema changed while the statement ran"));
            }
            Some(_) => {}
            None => self.schema = Some(Arc::clone(schema)),
        }
        if let Some(sender) = self.schema_sender.take() {
            // Nobody listens any more: the task is about to be stopped.
            let _ = sender.send((Arc::clone(schema), urls));
        }
        Ok(())
    }

    async fn stream(&mut self, planned: &PlannedStatement, sql: &Sql, lost: &HashSet<String>) -> Result<()> {
        planned.check_bound()?;
        let failed = |error: DataFusionError| from_datafusion(&error);
        // Cancelled when this ends as well: operators have tasks of their own.
        let ended = self.stopped.child_token();
        let _running = ended.clone().drop_guard();
        let ReadyPlan { plan, context, nodes, is_analyzed, tasks: _tasks } =
            planned.ready(sql.stages.as_ref(), lost, &ended, self.began_at).await.map_err(failed)?;
        self.nodes = nodes;
        let schema = planned.schema();
        self.begin(&schema, planned.urls.clone())?;
        let batches =
            if is_analyzed { analyze(plan, context, &self.nodes, Arc::clone(&schema)) } else { execute_stream(plan, context) };
        let mut batches = batches.map_err(failed)?;
        // The engine needs all nodes until the end. One that stands still keeps its connections for much longer than its place on the slot map.
        let mut lost_node = pin!(sql.engine.cluster().lost_node(&self.nodes));
        loop {
            let batch = tokio::select! {
                biased;
                batch = batches.next() => batch,
                node = &mut lost_node => {
                    return Err(Error::new(ErrorKind::Unavailable, format!("node {node} is no longer on the slot map")));
                }
            };
            let Some(batch) = batch else { return Ok(()) };
            let batch = conform(&batch.map_err(failed)?, &schema)?;
            if batch.num_rows() == 0 {
                continue;
            }
            self.has_sent = true;
            // Some operators make one of all they have.
            for start in (0..batch.num_rows()).step_by(SLICE_ROWS) {
                let slice = batch.slice(start, SLICE_ROWS.min(batch.num_rows() - start));
                // A reader may be slow: what waits for it must not keep chunks that the cache has evicted.
                let rows = own(&slice).map_err(|e| Error::internal(format!("the answer cannot be copied: {e}")))?;
                if self.sender.send(rows).await.is_err() {
                    return Err(Error::new(ErrorKind::Cancelled, "the caller went away"));
                }
            }
        }
    }
}

/// The batch in the announced types.
fn conform(batch: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let failed = |e: arrow::error::ArrowError| Error::internal(format!("the answer does not fit its schema: {e}"));
    let columns = batch.columns().iter().zip(schema.fields()).map(|(column, field)| {
        if column.data_type() == field.data_type() {
            Ok(Arc::clone(column))
        } else {
            arrow::compute::cast(column, field.data_type())
        }
    });
    let columns = columns.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    RecordBatch::try_new_with_options(Arc::clone(schema), columns, &options).map_err(failed)
}

fn timed_out(timeout: Duration) -> Error {
    Error::new(ErrorKind::ResourceExhausted, format!("the statement took longer than {timeout:?}, which is as long as one may"))
}
