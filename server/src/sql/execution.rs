//! One attempt at a statement: its answer comes from the cache or from its operators, and goes to its reader.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use datafusion::common::DataFusionError;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::execute_stream;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::StreamExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::answers::AnswerCollector;
use super::compact_batches::own;
use super::error::from_datafusion;
use super::plan::PlannedStatement;
use super::session::Sql;
use super::stages::{ReadyPlan, analyze};
use super::state::Spilling;
use crate::reuse::Reuse;
use crate::telemetry::meter::ScanMeter;

/// Rows that the reader is given at a time.
const SLICE_ROWS: usize = 8_192;

/// A running statement, and the channels to its reader.
pub(super) struct StatementRun {
    schema_sender: Option<oneshot::Sender<(SchemaRef, Vec<String>)>>,
    schema: Option<SchemaRef>,
    sender: mpsc::Sender<RecordBatch>,
    pub(super) meter: Arc<ScanMeter>,
    /// Cancelled once nobody wants the answer any more.
    stopped: CancellationToken,
    /// The nodes that run it, if it is not this one alone.
    pub(super) nodes: Vec<String>,
    pub(super) has_sent: bool,
    began_at: Instant,
}

impl StatementRun {
    /// `schema_sender` gets the answer's schema and the URLs of its tables, and `sender` its batches.
    pub(super) fn new(
        schema_sender: oneshot::Sender<(SchemaRef, Vec<String>)>,
        sender: mpsc::Sender<RecordBatch>,
        meter: Arc<ScanMeter>,
        stopped: CancellationToken,
    ) -> Self {
        let schema_sender = Some(schema_sender);
        Self { schema_sender, schema: None, sender, meter, stopped, nodes: Vec::new(), has_sent: false, began_at: Instant::now() }
    }

    pub(super) fn begin(&mut self, schema: &SchemaRef, urls: Vec<String>) -> Result<()> {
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

    /// Sends the whole answer.
    pub(super) async fn answer(
        &mut self,
        planned: PlannedStatement,
        sql: &Sql,
        spilling: Spilling,
        lost: &HashSet<String>,
    ) -> Result<()> {
        planned.analysed.check_bound()?;
        let failed = |error: DataFusionError| from_datafusion(&error);
        let (key, physical) = planned.answer_key(sql, spilling).await.map_err(failed)?;
        let collector = match sql.look_up(key, &self.meter).await {
            Reuse::Hit(answer) => return self.send_cached(planned, &answer).await,
            Reuse::Compute(publisher) => AnswerCollector::new(publisher, sql.engine.results().max_result_bytes()),
        };
        let physical = match physical {
            Some(physical) => physical,
            None => planned.physical(sql, spilling).await.map_err(failed)?,
        };
        // Cancelled when this ends as well: operators have tasks of their own.
        let ended = self.stopped.child_token();
        let _running = ended.clone().drop_guard();
        let ReadyPlan { plan, context, nodes, is_analyzed, tasks: _tasks } =
            planned.ready(physical, sql, lost, &ended, self.began_at).await.map_err(failed)?;
        self.nodes = nodes;
        let schema = planned.schema();
        self.begin(&schema, planned.names.urls())?;
        let batches =
            if is_analyzed { analyze(plan, context, &self.nodes, Arc::clone(&schema)) } else { execute_stream(plan, context) };
        self.stream(batches.map_err(failed)?, &schema, collector, sql).await
    }

    pub(super) async fn send_cached(&mut self, planned: PlannedStatement, answer: &[RecordBatch]) -> Result<()> {
        self.begin(&planned.schema(), planned.names.urls())?;
        drop(planned);
        self.send_all(answer.iter().cloned()).await
    }

    async fn stream(
        &mut self,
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
                permit = self.sender.reserve(), if unsent.is_some() => {
                    if let (Some(batch), Some(collector)) = (unsent, &mut collector) {
                        permit.map_err(|_| reader_left())?.send(batch);
                        collector.mark_sent();
                        self.has_sent = true;
                    }
                    continue;
                }
                batch = batches.next() => batch,
                node = &mut lost_node => {
                    return Err(Error::new(ErrorKind::Unavailable, format!("node {node} is no longer on the slot map")));
                }
            };
            let Some(batch) = batch else { break };
            let batch = conform(&batch.map_err(|error| from_datafusion(&error))?, schema)?;
            // Some operators make one batch of all they have.
            for start in (0..batch.num_rows()).step_by(SLICE_ROWS) {
                let slice = batch.slice(start, SLICE_ROWS.min(batch.num_rows() - start));
                if collector.as_mut().is_some_and(|collector| collector.push(&slice)) {
                    continue;
                }
                let earlier = collector.take().map(AnswerCollector::give_up).unwrap_or_default();
                // A reader may be slow: what waits for it must not keep chunks that the cache has evicted.
                let rows = own(&slice).map_err(|e| Error::internal(format!("the answer cannot be copied: {e}")))?;
                self.send_all(earlier.into_iter().chain([rows])).await?;
            }
        }
        // What was served during an outage was not confirmed by the store.
        let unsent = collector.map(|collector| collector.finish(!self.meter.snapshot().stale));
        drop(batches);
        self.send_all(unsent.into_iter().flatten()).await
    }

    async fn send_all(&mut self, batches: impl Iterator<Item = RecordBatch>) -> Result<()> {
        for batch in batches {
            self.has_sent = true;
            self.sender.send(batch).await.map_err(|_| reader_left())?;
        }
        Ok(())
    }
}

fn reader_left() -> Error {
    Error::new(ErrorKind::Cancelled, "the caller went away")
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
