//! Partial aggregates over the rows of a scan.
//!
//! `DataFusion`'s own aggregation runs over the scan's batches. Its states are the answer, and the client merges them. When the groups take
//! more memory than they may, their states are sent early: then a group may have several.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fmt, task};

use arrow::array::RecordBatch;
use datafusion::common::DataFusionError;
use datafusion::execution::memory_pool::{MemoryLimit, MemoryPool, MemoryReservation};
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::ExecutionPlan;
use flightcache_datafusion::single_pass;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::{BoxStream, SelectAll};
use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::owners::{OwnerRead, by_owner};
use super::{AnswerPart, Batch, ReadAt, Scanner};
use crate::catalog::{Aggregate, MAX_SHARE_OBJECTS, ScanPlan, on_deep_stack, task_panicked};
use crate::telemetry::meter::ScanMeter;

/// Bytes that the groups of one answer may take.
const MAX_BYTES: usize = 32 << 20;
/// Bytes that they may take even if those of other answers take all that there is.
const MIN_BYTES: usize = 2 << 20;
/// Bytes that the groups of all answers may take together, apart from the `MIN_BYTES` of each.
const ALL_BYTES: usize = 128 << 20;
/// Batches of states that are computed ahead of the reader.
const STATES_AHEAD: usize = 1;

impl Scanner {
    /// The states of a scan's aggregate, of its owners each for its rows; in no order. Dropping the stream stops the work.
    pub(super) fn states(
        self: &Arc<Self>,
        plan: &Arc<ScanPlan>,
        aggregate: &Arc<Aggregate>,
        meter: &Arc<ScanMeter>,
        read_at: ReadAt,
    ) -> impl Stream<Item = Result<Batch>> + Send + use<> {
        let (here, elsewhere) = by_owner(plan.units(), |unit| self.owner_of(&plan.objects[unit.object], unit.row_group, read_at));
        let mut states = SelectAll::new();
        for ((_, slot), units) in &elsewhere {
            for units in units.chunks(MAX_SHARE_OBJECTS) {
                let opening = OwnerRead::open(Arc::clone(self), plan.of_units(units), *slot, None, Arc::clone(meter));
                let of_owner = async_stream::try_stream! {
                    let mut read = opening.await?;
                    while let Some(batch) = read.next().await? {
                        yield batch;
                    }
                };
                states.push(of_owner.boxed());
            }
        }
        // An aggregate over no rows has states too.
        if elsewhere.is_empty() || !here.is_empty() {
            let plan = if elsewhere.is_empty() { Arc::clone(plan) } else { Arc::new(plan.of_units(&here)) };
            states.push(self.states_here(plan, Arc::clone(aggregate), Arc::clone(meter)).boxed());
        }
        states
    }

    /// The states of a scan's aggregate over its rows, all of which are read here. Dropping the stream stops the work.
    fn states_here(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        aggregate: Arc<Aggregate>,
        meter: Arc<ScanMeter>,
    ) -> impl Stream<Item = Result<Batch>> + Send + use<> {
        let scanner = Arc::clone(self);
        async_stream::try_stream! {
            let url = plan.request.url.clone();
            let pool = Arc::new(AggregateMemoryPool { all: Arc::clone(&scanner.aggregates), own: AtomicUsize::new(0) });
            let runtime = RuntimeEnvBuilder::new().with_memory_pool(pool).build_arc().map_err(|e| failed(&url, &e))?;
            let context = Arc::new(TaskContext::default().with_runtime(runtime));
            let rows = single_pass(&plan.schema, rows_of(&scanner, &plan, &meter));
            let exec = aggregate.over(rows.map_err(|e| failed(&url, &e))?)?;
            let mut states = Box::pin(deep(exec.execute(0, context).map_err(|e| failed(&url, &e))?, aggregate.is_deep));
            let (sender, mut made) = mpsc::channel(STATES_AHEAD);
            // Aggregation keeps a core busy, so it has a task of its own. The task that answers may serve other requests as well.
            let making = AbortOnDropHandle::new(tokio::spawn(async move {
                while let Some(batch) = states.next().await {
                    // The reader is gone.
                    if sender.send(batch).await.is_err() {
                        return;
                    }
                }
            }));
            let mut counted_us = 0;
            while let Some(batch) = made.recv().await {
                let rows = batch.map_err(|e| failed(&url, &e))?;
                let spent = exec.metrics().and_then(|metrics| metrics.elapsed_compute()).unwrap_or_default() as u64 / 1_000;
                meter.aggregate_us.fetch_add(spent.saturating_sub(counted_us), Ordering::Relaxed);
                counted_us = spent;
                yield Batch { rows, held: None };
            }
            making.await.map_err(|panic| task_panicked(&url, "aggregating", panic))?;
        }
    }
}

/// Polls a stream on a larger stack if its expressions are deeply nested.
fn deep(mut states: SendableRecordBatchStream, is_deep: bool) -> impl Stream<Item = Result<RecordBatch, DataFusionError>> {
    futures::stream::poll_fn(
        move |cx: &mut task::Context<'_>| {
            if is_deep { on_deep_stack(|| states.poll_next_unpin(cx)) } else { states.poll_next_unpin(cx) }
        },
    )
}

/// The error of the rows, or of the aggregation over them.
fn failed(url: &str, error: &DataFusionError) -> Error {
    match error.find_root() {
        DataFusionError::External(source) if source.is::<Error>() => {
            source.downcast_ref::<Error>().cloned().unwrap_or_else(|| Error::internal(error.strip_backtrace()))
        }
        DataFusionError::ResourcesExhausted(message) => {
            Error::new(ErrorKind::ResourceExhausted, format!("{url}: aggregating: {message}"))
        }
        _ => Error::invalid(format!("{url}: aggregating: {}", error.strip_backtrace())),
    }
}

fn rows_of(
    scanner: &Arc<Scanner>,
    plan: &Arc<ScanPlan>,
    meter: &Arc<ScanMeter>,
) -> BoxStream<'static, Result<RecordBatch, DataFusionError>> {
    let parts = scanner.units(Arc::clone(plan), Arc::clone(meter), 0, ReadAt::Here);
    let batches = async_stream::try_stream! {
        for await (_, part) in parts {
            let Batch { rows, held } = part.and_then(AnswerPart::into_batch).map_err(flightcache_datafusion::to_datafusion)?;
            yield rows;
            drop(held);
            // If all chunks are resident, nothing here ever waits. Other tasks need this thread too.
            tokio::task::yield_now().await;
        }
    };
    batches.boxed()
}

/// The memory of one answer's groups.
#[derive(Debug)]
struct AggregateMemoryPool {
    all: Arc<AtomicUsize>,
    own: AtomicUsize,
}

impl fmt::Display for AggregateMemoryPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({} of {MAX_BYTES} bytes)", self.name(), self.reserved())
    }
}

impl MemoryPool for AggregateMemoryPool {
    fn name(&self) -> &'static str {
        "aggregate"
    }

    fn grow(&self, _: &MemoryReservation, additional: usize) {
        self.own.fetch_add(additional, Ordering::Relaxed);
        self.all.fetch_add(additional, Ordering::Relaxed);
    }

    fn shrink(&self, _: &MemoryReservation, bytes: usize) {
        self.own.fetch_sub(bytes, Ordering::Relaxed);
        self.all.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn try_grow(&self, reservation: &MemoryReservation, additional: usize) -> Result<(), DataFusionError> {
        let own = self.own.load(Ordering::Relaxed).saturating_add(additional);
        let all = self.all.load(Ordering::Relaxed).saturating_add(additional);
        if own > MIN_BYTES && (own > MAX_BYTES || all > ALL_BYTES) {
            return Err(DataFusionError::ResourcesExhausted(format!("groups take more than {own} bytes")));
        }
        self.grow(reservation, additional);
        Ok(())
    }

    fn reserved(&self) -> usize {
        self.own.load(Ordering::Relaxed)
    }

    fn memory_limit(&self) -> MemoryLimit {
        MemoryLimit::Finite(MAX_BYTES)
    }
}
