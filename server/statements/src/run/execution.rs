//! One attempt at a statement: takes the result from the result cache or computes it, and sends it to the reader.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::{AsArray as _, RecordBatch, RecordBatchOptions, StringArray};
use arrow::datatypes::SchemaRef;
use datafusion::common::DataFusionError;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::physical_plan::analyze::AnalyzeExec;
use datafusion::physical_plan::execution_plan::EmissionType;
use datafusion::physical_plan::explain::ExplainExec;
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::{ExecutionPlan, collect, execute_stream};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::rules::skip_sorted_row_groups;
use flightcache_datafusion::{OnlyScan, ScanOutline, spread, to_datafusion};
use flightcache_engine::guard;
use flightcache_engine::reuse::Reuse;
use flightcache_engine::warm::Occurrence;
use flightcache_guard::{Guard, exempt, exempt_future};
use flightcache_operators::{has_codes, own};
use flightcache_piece::copied_bytes;
use flightcache_proto::action::Sickness;
use flightcache_proto::cause::Cause;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use super::Runner;
use super::answers::AnswerCollector;
use super::channel::{AnswerChannel, reader_left};
use super::partitions::narrow;
use super::retry::{Attempt, AttemptPhase, Failure, Suspect};
use super::subqueries::SubquerySource;
use crate::plan::{Operators, PhysicalPlan, PlannedStatement};
use crate::request::{from_datafusion, is_between_nodes};
use crate::stages::{Candidate, ReadyPlan, TimedRun};

/// Maximum number of rows in a batch for the reader; `SLICE_BYTES` is the approximate limit in bytes. Batches are kept small
/// because the memory of those that wait for a paused reader cannot be reclaimed.
const SLICE_ROWS: usize = 8_192;
const SLICE_BYTES: usize = 16 << 20;
/// Maximum bytes of result rows that are buffered while a statement can still restart. Before a larger result is streamed, its
/// files are checked for overwrites.
const HELD_BYTES: usize = 256 << 10;

type Batches = BoxStream<'static, Result<RecordBatch, DataFusionError>>;

/// One attempt to execute a planned statement.
pub(super) struct Execution<'a> {
    pub(super) runner: &'a Runner,
    pub(super) channel: &'a AnswerChannel,
    pub(super) guard: Arc<Guard>,
    pub(super) attempt: Attempt,
    pub(super) began_at: Instant,
    /// Ids of the nodes that run the statement. Empty until the plan is distributed, and if only this node runs it.
    pub(super) nodes: Vec<String>,
    /// Whether the plan trades memory for speed: with dictionary codes, or with broadcasts or shared rows in its stages.
    pub(super) trades_memory: bool,
    /// The measurement of the running plan, if its CPU time decides where later runs take place.
    pub(super) timed: Option<TimedRun>,
    /// The scans of the running plan, and those of the statement's finished plans. Both are empty unless the server prefetches.
    pub(super) outlines: Vec<ScanOutline>,
    pub(super) scans: Vec<Arc<Occurrence>>,
}

impl Execution<'_> {
    /// Sends the whole result. On an error, returns a `Failure` with the suspected cause, which the next attempt can avoid.
    pub(super) async fn run(mut self, planned: PlannedStatement) -> Result<(), Failure> {
        let scope = Arc::clone(&planned.scope);
        let Err(mut error) = Box::pin(self.answer(planned)).await else { return Ok(()) };
        if let Some(timed) = self.timed.take_if(|_| error.cause == Some(Cause::OperatorMemory)) {
            timed.lacked_memory();
        }
        let suspect = match &self.runner.stages {
            _ if error.kind == ErrorKind::Changed && scope.tables.cache.files().lacks_files() => Suspect::Files,
            _ if error.kind == ErrorKind::Changed => {
                scope.all_tables().iter().for_each(|tables| tables.cache.invalidate());
                Suspect::Nothing
            }
            Some(_) if self.nodes.is_empty() && error.kind == ErrorKind::Unavailable => Suspect::Owner,
            Some(stages) if !self.nodes.is_empty() && is_between_nodes(&error) => {
                let lost = stages.lost(&self.nodes).await;
                let node = lost.first().map_or(String::new(), |node| format!("node {node} was lost: "));
                error = Error::new(ErrorKind::Unavailable, format!("{node}{}", error.message));
                // If the failed node cannot be identified, suspect all nodes that took part. The next attempt excludes them, and
                // so runs locally.
                Suspect::Nodes(if lost.is_empty() { self.nodes } else { lost })
            }
            Some(_) if self.nodes.is_empty() && self.runner.engine.slot_map().nodes().len() > 1 => Suspect::OneNode,
            _ if self.trades_memory => Suspect::OneNode,
            _ => Suspect::Nothing,
        };
        Err(Failure { is_concealed: !scope.granted().is_empty(), ..Failure::at(AttemptPhase::Run(suspect), error) })
    }

    async fn answer(&mut self, planned: PlannedStatement) -> Result<()> {
        let failed = |error: DataFusionError| from_datafusion(&error);
        let spilling = self.attempt.spilling();
        let meter = Arc::clone(planned.scope.tables.cache.meter());
        let (key, physical) = SubquerySource::computed(self).answer_key(&planned, spilling).await.map_err(failed)?;
        let collector = match exempt_future(self.runner.look_up(key, &meter)).await {
            Reuse::Hit(answer) => return self.send_cached(planned, &answer.batches).await,
            Reuse::Compute(collector) => collector,
        };
        let mut physical = match physical {
            Some(physical) => physical,
            None => {
                planned.physical(spilling, Operators::MayBeGeneric, &mut SubquerySource::computed(self)).await.map_err(failed)?
            }
        };
        let report = physical.report.take();
        let is_analyzed = physical.plan.is::<AnalyzeExec>();
        let (_running, ready, unconfirmed) = self.ready(&planned, physical).await.map_err(failed)?;
        meter.note_planned();
        let ReadyPlan { plan, context, analysis, .. } = ready;
        let report = report.filter(|_| self.nodes.is_empty()).and_then(|report| Some((report, OnlyScan::of(&plan)?)));
        let schema = planned.schema();
        let is_blocking = !emits_early(&plan);
        let mut batches = execute_stream(Arc::clone(&plan), context).map_err(failed)?.boxed();
        if let Some((analysis, plan)) = analysis.zip(Some(plan)) {
            batches = futures::stream::once(analysis.of(plan, batches, Arc::clone(&schema))).boxed();
        }
        if is_analyzed {
            meter.adopt_planning(self.runner.engine.history(), planned.scope.caller());
            let meter = Arc::clone(&meter);
            batches = batches.map(move |batch| with_summary(batch?, &meter)).boxed();
        }
        if let Some(plan) = unconfirmed {
            batches = held_back(batches, self.confirm(&planned, &plan)).await.map_err(failed)?;
        } else if is_blocking {
            // One partition may still run out of memory after another has returned its rows.
            batches = futures::stream::once(held_back(batches, std::future::ready(Ok(())))).try_flatten().boxed();
        }
        self.channel.begin(&schema, planned.scope.urls())?;
        let collector = self.stream(batches, &schema, collector).await?;
        self.finish_plan(&planned);
        let unsent = exempt(|| collector.map(|collector| collector.finish(&meter, &self.scans)));
        self.send_all(unsent.into_iter().flatten()).await?;
        if let Some((report, scan)) = report {
            report.finish(&scan, &meter);
        }
        Ok(())
    }

    /// Runs a subquery plan whose values are needed to plan the statement, and returns its single row. The row is also passed to
    /// `collector` for caching.
    pub(super) async fn only_row(
        &mut self,
        planned: &PlannedStatement,
        physical: PhysicalPlan,
        collector: Option<AnswerCollector>,
    ) -> Result<RecordBatch> {
        let failed = |error: DataFusionError| from_datafusion(&error);
        let (_running, ReadyPlan { plan, context, nodes, .. }, _) = self.ready(planned, physical).await.map_err(failed)?;
        let batches = tokio::select! {
            batches = collect(plan, context) => batches,
            error = self.until_a_node_fails(&nodes) => return Err(error),
        };
        self.check_running()?;
        let row = batches.map_err(failed)?.into_iter().find(|batch| batch.num_rows() > 0);
        let row = row.ok_or_else(|| Error::internal("the subqueries returned no row"))?;
        self.nodes.clear();
        self.finish_plan(planned);
        if let Some(mut collector) = collector {
            let is_small = collector.push(&row);
            exempt(|| {
                if is_small { collector.finish(planned.scope.tables.cache.meter(), &self.scans) } else { collector.give_up() }
            });
        }
        Ok(row)
    }

    /// Records the time and the scans of a plan that has run to its end.
    fn finish_plan(&mut self, planned: &PlannedStatement) {
        if let Some(timed) = self.timed.take() {
            timed.finish();
        }
        let occurrence = |outline: ScanOutline| {
            let open = planned.scope.tables.cache_of(&outline.request.url).lookups().open(&outline.request.url)?;
            let table = open.table();
            exempt(|| Occurrence::of(&outline, table.definition(), table.is_versioned().then(|| table.format_and_location().1)))
        };
        let scans: Vec<_> = self.outlines.drain(..).filter_map(occurrence).collect();
        exempt(|| self.runner.engine.prefetcher().observe(&scans));
        self.scans.extend(scans);
    }

    /// Finalises the plan and decides which nodes run it. In case of a retry, also records those nodes and whether the plan has
    /// a hash join.
    ///
    /// Returns three values. The first is a guard that stops the plan's joins when it is dropped; they run in tasks of their
    /// own, and also stop with the job. The second is the plan to run. The third is set if the check for overwritten files was
    /// postponed, and holds the plan to check if the output grows large.
    async fn ready(
        &mut self,
        planned: &PlannedStatement,
        physical: PhysicalPlan,
    ) -> Result<(DropGuard, ReadyPlan, Option<Arc<dyn ExecutionPlan>>), DataFusionError> {
        let ended = self.guard.token();
        let running = ended.clone().drop_guard();
        let PhysicalPlan { plan, state, logical, is_streamed, is_generic, .. } = physical;
        let plan = match &planned.partition {
            Some(partition) => narrow(partition, planned, plan).map_err(to_datafusion)?,
            None => skip_sorted_row_groups(plan).await?,
        };
        let mut unconfirmed = (is_streamed && emits_early(&plan)).then(|| Arc::clone(&plan));
        let stages = self.runner.stages.as_ref().filter(|_| planned.partition.is_none() && !is_generic);
        let spilling = self.attempt.spilling();
        let meter = planned.scope.tables.cache.meter();
        let whole = Arc::clone(&plan);
        let mut ready = match stages.zip(logical.as_deref()) {
            None => ReadyPlan::here(plan, &state),
            Some((stages, logical)) => {
                let candidate = Candidate { logical, state: &state, spilling, lost: &self.attempt.excluded_nodes, meter };
                match plan.downcast_ref::<ExplainExec>() {
                    Some(told) => ReadyPlan::here(Box::pin(stages.explain(told, &candidate)).await?, &state),
                    None => stages.ready(plan, &candidate).await?,
                }
            }
        };
        let is_here = ready.nodes.is_empty();
        // Only a large result needs an advance check for overwritten files, because a small result can be buffered and retried.
        // Postpone the check in two cases: the plan comes from the plan cache, and so probably returns few rows; or the check
        // would cost requests to other nodes.
        let may_defer = is_generic || is_here && stages.is_some() && self.runner.engine.slot_map().nodes().len() > 1;
        if let Some(plan) = unconfirmed.take_if(|_| !may_defer) {
            self.confirm(planned, &plan).await?;
        }
        let mut plan = flightcache_pipeline::end_joins_with(&ended, ready.plan)?;
        if is_here {
            plan = flightcache_pipeline::rewrite_task(plan, spilling.memory(), false, state.config_options())?;
        }
        if self.runner.engine.prefetcher().is_on() && planned.partition.is_none() {
            self.outlines = ScanOutline::all_of(if is_here { &*plan } else { &*whole });
        }
        self.trades_memory = ready.trades_memory || has_codes(&plan);
        self.timed = ready.timed.take();
        self.nodes.clone_from(&ready.nodes);
        self.channel.has_hash_join.store(plan.exists(|plan| Ok(plan.is::<HashJoinExec>()))?, Ordering::SeqCst);
        Ok((running, ReadyPlan { plan, ..ready }, unconfirmed))
    }

    /// Checks that the files that a plan reads have not been overwritten.
    async fn confirm(&self, planned: &PlannedStatement, plan: &Arc<dyn ExecutionPlan>) -> Result<(), DataFusionError> {
        for (scan, may_skip, objects) in spread::requests(&**plan) {
            let cache = planned.scope.tables.cache_of(&scan.url);
            cache.confirm(scan, &objects, may_skip, self.began_at).await.map_err(to_datafusion)?;
        }
        Ok(())
    }

    /// Waits until one of `nodes` fails, because a distributed plan needs all its nodes until the end. A lagging node counts as
    /// failed only while the statement can restart without it.
    async fn until_a_node_fails(&self, nodes: &[String]) -> Error {
        let engine = &self.runner.engine;
        let sick = async {
            let error = exempt_future(engine.peers().until_sick(nodes, Sickness::is_lag)).await;
            (self.attempt.may_lose_a_node() && !self.channel.has_sent.load(Ordering::SeqCst)).then_some(error)
        };
        tokio::select! {
            Some(error) = sick => error,
            node = engine.cluster().lost_node(nodes) => {
                Error::new(ErrorKind::Unavailable, format!("node {node} is no longer on the slot map"))
            }
        }
    }

    async fn send_cached(&self, planned: PlannedStatement, answer: &[RecordBatch]) -> Result<()> {
        self.channel.begin(&planned.schema(), planned.scope.urls())?;
        drop(planned);
        self.send_all(answer.iter().cloned()).await
    }

    /// Sends all rows, except for those that the returned collector still holds.
    async fn stream(
        &self,
        mut batches: Batches,
        schema: &SchemaRef,
        mut collector: Option<AnswerCollector>,
    ) -> Result<Option<AnswerCollector>> {
        let mut node_failure = pin!(self.until_a_node_fails(&self.nodes));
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
                error = &mut node_failure => return Err(error),
            };
            self.check_running()?;
            let Some(batch) = batch else { break };
            let batch = batch.map_err(|error| from_datafusion(&error))?;
            // Some operators emit their whole output as one batch.
            for slice in slices(conform(&batch, schema)?) {
                if collector.as_mut().is_some_and(|collector| collector.push(&slice)) {
                    continue;
                }
                let earlier = exempt(|| collector.take().map(AnswerCollector::give_up)).unwrap_or_default();
                // The rows are copied, so that batches waiting for a slow reader do not keep evicted chunks alive.
                let rows = own(&slice).map_err(|e| Error::internal(format!("the answer cannot be copied: {e}")))?;
                self.send_all(earlier.into_iter().chain([rows])).await?;
            }
        }
        // Drop the stream now, because reads that a `LIMIT` has cut short report their usage statistics only when they are
        // dropped.
        drop(batches);
        Ok(collector)
    }

    async fn send_all(&self, batches: impl Iterator<Item = RecordBatch>) -> Result<()> {
        for batch in batches {
            self.send(self.channel.sender.reserve().await.map_err(|_| reader_left())?, batch)?;
        }
        Ok(())
    }

    fn send(&self, permit: mpsc::Permit<'_, RecordBatch>, batch: RecordBatch) -> Result<()> {
        // Set `has_sent` before checking whether this attempt was stopped. The supervisor stops the attempt first and then reads
        // the flag, so it cannot retry a statement that has sent rows.
        self.channel.has_sent.store(true, Ordering::SeqCst);
        self.check_running()?;
        exempt(|| permit.send(batch));
        Ok(())
    }

    /// Fails if the job has been stopped. The tasks of a stopped job vanish, so any later output may lack rows, and must be
    /// neither sent nor cached.
    fn check_running(&self) -> Result<()> {
        self.guard.cause().map_or(Ok(()), |cause| Err(guard::stopped("the statement", cause)))
    }
}

/// Appends the request's times and costs to the plan in the result of `EXPLAIN ANALYZE`, unless that plan is JSON.
fn with_summary(batch: RecordBatch, meter: &ScanMeter) -> Result<RecordBatch, DataFusionError> {
    let plans = batch.columns().last().and_then(|plans| plans.as_string_opt::<i32>());
    let (Some(plans), Some(record)) = (plans, meter.so_far()) else { return Ok(batch) };
    let summed = plans.iter().enumerate().map(|(row, plan)| match plan {
        Some(plan) if row == 0 && !plan.starts_with(['[', '{']) => Some(format!("{}\n{}", plan.trim_end(), record.summary())),
        other => other.map(str::to_owned),
    });
    let columns =
        batch.columns()[..batch.num_columns() - 1].iter().cloned().chain([Arc::new(summed.collect::<StringArray>()) as _]);
    Ok(RecordBatch::try_new(batch.schema(), columns.collect())?)
}

/// Buffers the first batches of a result, so that a statement with a small result can restart until its end. `if_long` runs only
/// if the result exceeds `HELD_BYTES`.
async fn held_back(
    mut batches: Batches,
    if_long: impl Future<Output = Result<(), DataFusionError>>,
) -> Result<Batches, DataFusionError> {
    let mut held = Vec::new();
    let mut bytes = 0;
    while let Some(batch) = batches.try_next().await? {
        bytes += batch.get_array_memory_size().max(batch.num_rows());
        held.push(Ok(batch));
        if bytes > HELD_BYTES {
            if_long.await?;
            return Ok(futures::stream::iter(held).chain(batches).boxed());
        }
    }
    Ok(futures::stream::iter(held).boxed())
}

/// Returns whether the plan may emit rows before it has read all input. Only such a plan needs its files checked for overwrites
/// in advance, because any other plan can still restart when it meets an overwritten file.
fn emits_early(plan: &Arc<dyn ExecutionPlan>) -> bool {
    plan.properties().emission_type != EmissionType::Final
}

pub(crate) fn slices(batch: RecordBatch) -> impl Iterator<Item = RecordBatch> {
    let bytes: usize = batch.columns().iter().map(|column| copied_bytes(column)).sum();
    let rows = (batch.num_rows() / bytes.div_ceil(SLICE_BYTES).max(1)).clamp(1, SLICE_ROWS);
    (0..batch.num_rows()).step_by(rows).map(move |start| batch.slice(start, rows.min(batch.num_rows() - start)))
}

/// Casts the batch's columns to the types of the announced schema.
fn conform(batch: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let failed = |error: arrow::error::ArrowError| {
        let Error { kind, message, .. } = from_datafusion(&error.into());
        let kind = if kind == ErrorKind::ResourceExhausted { kind } else { ErrorKind::Internal };
        Error::new(kind, message).about("the answer does not fit its schema")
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
