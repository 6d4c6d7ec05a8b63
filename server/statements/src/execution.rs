//! One attempt at a statement: its answer comes from the cache or from its operators, and goes to its reader.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use datafusion::common::DataFusionError;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::{collect, execute_stream};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::guard;
use flightcache_engine::reuse::Reuse;
use flightcache_guard::{Guard, exempt, exempt_future};
use flightcache_operators::own;
use flightcache_piece::copied_bytes;
use flightcache_proto::cause::{CausedError, Result};
use flightcache_proto::{Error, ErrorKind};
use futures::StreamExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::answers::{AnswerCollector, SubquerySource};
use super::arrivals::Arrival;
use super::error::from_datafusion;
use super::plan::{Opening, PhysicalPlan, PlannedStatement};
use super::session::Sql;
use super::stages::{ReadyPlan, analyze};
use super::state::Spilling;

/// Rows that the reader is given at a time, and about their bytes. What waits for a paused reader cannot be taken back.
const SLICE_ROWS: usize = 8_192;
const SLICE_BYTES: usize = 16 << 20;

/// The channels to a statement's reader, and what has passed them. They outlive the statement's jobs, so jobs use them exempt.
pub(super) struct AnswerChannel {
    sender: mpsc::Sender<RecordBatch>,
    /// The lock guards the fields only.
    head: Mutex<Head>,
    has_sent: AtomicBool,
    has_hash_join: AtomicBool,
}

struct Head {
    schema_sender: Option<oneshot::Sender<(SchemaRef, Vec<String>)>>,
    schema: Option<SchemaRef>,
    /// Of the last job. Its batches count as its memory until the reader has left.
    guard: Option<Arc<Guard>>,
}

impl AnswerChannel {
    /// `schema_sender` gets the answer's schema and the URLs of its tables, and `sender` its batches.
    pub(super) fn new(schema_sender: oneshot::Sender<(SchemaRef, Vec<String>)>, sender: mpsc::Sender<RecordBatch>) -> Self {
        let head = Mutex::new(Head { schema_sender: Some(schema_sender), schema: None, guard: None });
        Self { sender, head, has_sent: AtomicBool::new(false), has_hash_join: AtomicBool::new(false) }
    }

    pub(super) fn begin(&self, schema: &SchemaRef, urls: Vec<String>) -> Result<()> {
        exempt(|| {
            let mut head = self.head();
            if head.schema.get_or_insert_with(|| Arc::clone(schema)).fields() != schema.fields() {
                return Err(Error::new(ErrorKind::Changed, "the answer's schema changed while the statement ran").into());
            }
            if let Some(sender) = head.schema_sender.take() {
                // Nobody listens any more: the job is about to be stopped.
                let _ = sender.send((Arc::clone(schema), urls));
            }
            Ok(())
        })
    }

    /// Sends a cached answer, which needs no job.
    pub(super) async fn send_cached(&self, answer: &[RecordBatch]) -> Result<()> {
        for batch in answer {
            self.sender.send(batch.clone()).await.map_err(|_| reader_left())?;
        }
        Ok(())
    }

    /// Whether the next batch has to wait for the reader.
    pub(super) fn is_full(&self) -> bool {
        self.sender.capacity() == 0
    }

    /// Once a job is stopped, false means that it never will.
    pub(super) fn has_sent(&self) -> bool {
        self.has_sent.load(Ordering::SeqCst)
    }

    /// Whether the last plan had a join that cannot spill.
    pub(super) fn has_hash_join(&self) -> bool {
        self.has_hash_join.load(Ordering::SeqCst)
    }

    /// Lets go of the last job.
    pub(super) fn release(&self) {
        self.head().guard = None;
    }

    fn head(&self) -> MutexGuard<'_, Head> {
        self.head.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A statement that runs in one job.
pub(super) struct StatementRun {
    pub(super) channel: Arc<AnswerChannel>,
    pub(super) meter: Arc<ScanMeter>,
    guard: Arc<Guard>,
    /// The nodes that run it, if it is not this one alone.
    pub(super) nodes: Vec<String>,
    pub(super) opening: Opening,
    began_at: Instant,
}

impl StatementRun {
    pub(super) fn new(
        channel: Arc<AnswerChannel>,
        meter: Arc<ScanMeter>,
        guard: Arc<Guard>,
        arrival: Arrival,
        opening: Opening,
    ) -> Self {
        channel.head().guard = Some(Arc::clone(&guard));
        Self { channel, meter, guard, nodes: Vec::new(), opening, began_at: arrival.began_at }
    }

    /// Sends the whole answer.
    pub(super) async fn answer(
        &mut self,
        planned: PlannedStatement,
        sql: &Sql,
        spilling: Spilling,
        lost: &HashSet<String>,
    ) -> Result<()> {
        let failed = |error: DataFusionError| from_datafusion(&error);
        let (key, physical) = planned.answer_key(sql, spilling, SubquerySource::of_run(self, lost)).await.map_err(failed)?;
        let collector = match exempt_future(sql.look_up(key, &self.meter)).await {
            Reuse::Hit(answer) => return self.send_cached(planned, &answer).await,
            Reuse::Compute(publisher) => AnswerCollector::new(publisher, sql.engine.results().max_result_bytes()),
        };
        let physical = match physical {
            Some(physical) => physical,
            None => planned.physical(sql, spilling, SubquerySource::of_run(self, lost)).await.map_err(failed)?,
        };
        // Cancelled when this ends as well: operators have tasks of their own.
        let ended = self.guard.token();
        let _running = ended.clone().drop_guard();
        let ReadyPlan { plan, context, is_analyzed, .. } =
            self.ready(&planned, physical, sql, lost, &ended).await.map_err(failed)?;
        let schema = planned.schema();
        self.channel.begin(&schema, planned.names.urls())?;
        let batches =
            if is_analyzed { analyze(plan, context, &self.nodes, Arc::clone(&schema)) } else { execute_stream(plan, context) };
        self.stream(batches.map_err(failed)?, &schema, collector, sql).await
    }

    /// Runs a query of one row for the statement itself, and gives that row to `collector` too.
    pub(super) async fn only_row(
        &mut self,
        planned: &PlannedStatement,
        physical: PhysicalPlan,
        collector: Option<AnswerCollector>,
        sql: &Sql,
        lost: &HashSet<String>,
    ) -> Result<RecordBatch> {
        let failed = |error: DataFusionError| from_datafusion(&error);
        let ended = self.guard.token();
        let _running = ended.clone().drop_guard();
        let ReadyPlan { plan, context, nodes, .. } = self.ready(planned, physical, sql, lost, &ended).await.map_err(failed)?;
        let batches = tokio::select! {
            batches = collect(plan, context) => batches,
            node = sql.engine.cluster().lost_node(&nodes) => return Err(node_lost(&node).into()),
        };
        self.check_running()?;
        let row = batches.map_err(failed)?.into_iter().find(|batch| batch.num_rows() > 0);
        let row = row.ok_or_else(|| Error::internal("the subqueries returned no row"))?;
        self.nodes.clear();
        if let Some(mut collector) = collector {
            let is_small = collector.push(&row);
            exempt(|| if is_small { collector.finish(&self.meter) } else { collector.give_up() });
        }
        Ok(row)
    }

    /// Readies operators, and notes what decides how the statement starts over if they fail.
    async fn ready(
        &mut self,
        planned: &PlannedStatement,
        physical: PhysicalPlan,
        sql: &Sql,
        lost: &HashSet<String>,
        ended: &CancellationToken,
    ) -> Result<ReadyPlan, DataFusionError> {
        let ready = planned.ready(physical, sql, lost, ended, self.began_at).await?;
        self.nodes.clone_from(&ready.nodes);
        let has_hash_join = ready.plan.exists(|plan| Ok(plan.is::<HashJoinExec>()))?;
        self.channel.has_hash_join.store(has_hash_join, Ordering::SeqCst);
        Ok(ready)
    }

    async fn send_cached(&self, planned: PlannedStatement, answer: &[RecordBatch]) -> Result<()> {
        self.channel.begin(&planned.schema(), planned.names.urls())?;
        drop(planned);
        self.send_all(answer.iter().cloned()).await
    }

    async fn stream(
        &self,
        mut batches: SendableRecordBatchStream,
        schema: &SchemaRef,
        mut collector: Option<AnswerCollector>,
        sql: &Sql,
    ) -> Result<()> {
        // The engine needs all nodes until the end. One that stands still keeps its connections for much longer than its place on the slot map.
        let nodes = self.nodes.clone();
        let mut lost_node = pin!(sql.engine.cluster().lost_node(&nodes));
        loop {
            let unsent = collector.as_ref().and_then(AnswerCollector::unsent).cloned();
            let batch = tokio::select! {
                biased;
                permit = self.channel.sender.reserve(), if unsent.is_some() => {
                    if let (Some(batch), Some(collector)) = (unsent, &mut collector) {
                        self.send(permit.map_err(|_| reader_left())?, batch)?;
                        collector.mark_sent();
                    }
                    continue;
                }
                batch = batches.next() => batch,
                node = &mut lost_node => return Err(node_lost(&node).into()),
            };
            self.check_running()?;
            let Some(batch) = batch else { break };
            let batch = batch.map_err(|error| from_datafusion(&error))?;
            // Some operators make one batch of all they have.
            for slice in slices(conform(&batch, schema)?) {
                if collector.as_mut().is_some_and(|collector| collector.push(&slice)) {
                    continue;
                }
                let earlier = exempt(|| collector.take().map(AnswerCollector::give_up)).unwrap_or_default();
                // A reader may be slow: what waits for it must not keep chunks that the cache has evicted.
                let rows = own(&slice).map_err(|e| Error::internal(format!("the answer cannot be copied: {e}")))?;
                self.send_all(earlier.into_iter().chain([rows])).await?;
            }
        }
        // Reads that a limit has cut short report their demand when they are dropped.
        drop(batches);
        let unsent = exempt(|| collector.map(|collector| collector.finish(&self.meter)));
        self.send_all(unsent.into_iter().flatten()).await
    }

    async fn send_all(&self, batches: impl Iterator<Item = RecordBatch>) -> Result<()> {
        for batch in batches {
            self.send(self.channel.sender.reserve().await.map_err(|_| reader_left())?, batch)?;
        }
        Ok(())
    }

    fn send(&self, permit: mpsc::Permit<'_, RecordBatch>, batch: RecordBatch) -> Result<()> {
        // In this order: the supervisor stops a job, and then asks whether it has sent.
        self.channel.has_sent.store(true, Ordering::SeqCst);
        self.check_running()?;
        exempt(|| permit.send(batch));
        Ok(())
    }

    /// The tasks of a stopped job vanish. What their consumers make after that may lack rows, and must be neither sent nor cached.
    fn check_running(&self) -> Result<()> {
        self.guard.cause().map_or(Ok(()), |cause| Err(guard::stopped("the statement", cause)))
    }
}

pub(super) fn slices(batch: RecordBatch) -> impl Iterator<Item = RecordBatch> {
    let bytes: usize = batch.columns().iter().map(|column| copied_bytes(column)).sum();
    let rows = (batch.num_rows() / bytes.div_ceil(SLICE_BYTES).max(1)).clamp(1, SLICE_ROWS);
    (0..batch.num_rows()).step_by(rows).map(move |start| batch.slice(start, rows.min(batch.num_rows() - start)))
}

fn node_lost(node: &str) -> Error {
    Error::new(ErrorKind::Unavailable, format!("node {node} is no longer on the slot map"))
}

fn reader_left() -> Error {
    Error::new(ErrorKind::Cancelled, "the caller went away")
}

/// The batch in the announced types.
fn conform(batch: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let failed = |error: arrow::error::ArrowError| {
        let Error { kind, message, .. } = from_datafusion(&error.into()).error;
        let kind = if kind == ErrorKind::ResourceExhausted { kind } else { ErrorKind::Internal };
        CausedError::from(Error::new(kind, message)).about("the answer does not fit its schema")
    };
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
