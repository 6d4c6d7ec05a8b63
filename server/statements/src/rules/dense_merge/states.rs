//! Merges one partition's states.
//!
//! 1. The states are kept as they arrive, because ranks need all keys.
//! 2. If they outgrow their memory, or their keys prove sparse or often repeated, `DataFusion`'s aggregate gets all of them. It can spill.
//! 3. Otherwise they are merged by rank, and each batch is freed once it is merged.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::{AsArray as _, Int64Array, RecordBatch};
use arrow::compute::{cast, max, min};
use arrow::datatypes::{DataType, Int64Type};
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryLimit, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::metrics::{Count, ExecutionPlanMetricsSet, MetricBuilder, Time};
use datafusion::physical_plan::{ExecutionPlan as _, ExecutionPlanProperties as _};
use flightcache_datafusion::single_pass;
use flightcache_piece::copied_bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};

use super::over;
use super::ranks::RankedGroups;

/// The widest range of keys.
const MAX_WIDTH: u64 = 1 << 30;
/// The range may be this many times as wide as there are states: the bitmap then takes 32 bytes for each.
const MAX_WIDTH_PER_ROW: u64 = 128;
/// With more states than this for each possible key, a hash table takes much less memory than the states.
const MAX_ROWS_PER_KEY: u64 = 4;
/// So many states, and a range so wide, always qualify.
const SMALL: u64 = 1 << 16;
/// The states of all partitions take at most this part of the memory pool.
const POOL_SHARE: usize = 4;
/// A group's key and number.
const GROUP_BYTES: usize = 12;

type Batches = BoxStream<'static, Result<RecordBatch>>;

/// The groups of `input`, which holds states of `aggregate`.
pub(super) fn merged(
    aggregate: Arc<AggregateExec>,
    input: SendableRecordBatchStream,
    context: Arc<TaskContext>,
    metrics: &ExecutionPlanMetricsSet,
    partition: usize,
) -> Batches {
    let output_rows = MetricBuilder::new(metrics).output_rows(partition);
    let merge = Merge {
        aggregate,
        context,
        compute_time: MetricBuilder::new(metrics).elapsed_compute(partition),
        hashed: MetricBuilder::new(metrics).counter("partitions_hashed", partition),
    };
    stream::once(merge.run(input)).try_flatten().inspect_ok(move |batch| output_rows.add(batch.num_rows())).boxed()
}

struct Merge {
    aggregate: Arc<AggregateExec>,
    context: Arc<TaskContext>,
    compute_time: Time,
    /// Counts the partitions that `DataFusion`'s aggregate has merged.
    hashed: Count,
}

/// The states so far.
struct KeptStates {
    /// Each with its keys, and the bytes that were reserved for it.
    batches: VecDeque<(RecordBatch, Int64Array, usize)>,
    rows: u64,
    /// The least and the greatest key.
    bounds: Option<(i64, i64)>,
    reservation: MemoryReservation,
}

impl KeptStates {
    /// Keeps a batch. Returns whether the states may still qualify.
    fn push(&mut self, batch: RecordBatch, max_bytes: usize) -> Result<bool> {
        let keys = cast(batch.column(0), &DataType::Int64)?.as_primitive::<Int64Type>().clone();
        if let Some((least, greatest)) = min(&keys).zip(max(&keys)) {
            self.bounds = Some(self.bounds.map_or((least, greatest), |(a, b)| (a.min(least), b.max(greatest))));
        }
        self.rows += batch.num_rows() as u64;
        // Twice, for the accumulators that the states become.
        let bytes =
            2 * batch.columns().iter().map(|column| copied_bytes(&**column)).sum::<usize>() + GROUP_BYTES * batch.num_rows();
        let fits = self.reservation.size() + bytes <= max_bytes && self.reservation.try_grow(bytes).is_ok();
        self.batches.push_back((batch, keys, if fits { bytes } else { 0 }));
        Ok(fits && self.width() <= MAX_WIDTH && self.rows <= SMALL.max(MAX_ROWS_PER_KEY * self.width()))
    }

    fn width(&self) -> u64 {
        self.bounds.map_or(0, |(least, greatest)| greatest.abs_diff(least).saturating_add(1))
    }

    fn into_stream(self) -> Batches {
        let Self { batches, reservation, .. } = self;
        let release = move |(batch, _, bytes): (RecordBatch, Int64Array, usize)| {
            reservation.shrink(bytes);
            Ok(batch)
        };
        stream::iter(batches).map(release).boxed()
    }
}

impl Merge {
    async fn run(self, mut input: SendableRecordBatchStream) -> Result<Batches> {
        let pool = Arc::clone(self.context.memory_pool());
        let max_bytes = match pool.memory_limit() {
            MemoryLimit::Finite(bytes) => {
                bytes / POOL_SHARE / self.aggregate.input().output_partitioning().partition_count().max(1)
            }
            MemoryLimit::Infinite | MemoryLimit::Unknown => usize::MAX,
        };
        let reservation = MemoryConsumer::new("DenseMergeExec").with_can_spill(true).register(&pool);
        let mut states = KeptStates { batches: VecDeque::new(), rows: 0, bounds: None, reservation };
        while let Some(batch) = input.next().await {
            if !states.push(batch?, max_bytes)? {
                return self.by_hash(states.into_stream().chain(input).boxed());
            }
        }
        drop(input);
        let is_dense = states.width() <= SMALL.max(MAX_WIDTH_PER_ROW * states.rows);
        if is_dense && states.reservation.try_grow(RankedGroups::bitmap_bytes(states.width())).is_ok() {
            self.by_rank(states).await
        } else {
            self.by_hash(states.into_stream())
        }
    }

    fn by_hash(&self, states: Batches) -> Result<Batches> {
        self.hashed.add(1);
        let states = single_pass(&self.aggregate.input().schema(), states)?;
        Ok(over(&self.aggregate, vec![states])?.execute(0, Arc::clone(&self.context))?.boxed())
    }

    async fn by_rank(&self, states: KeptStates) -> Result<Batches> {
        let width = states.width();
        let KeptStates { batches, bounds, reservation, .. } = states;
        let mut accumulators = Vec::new();
        let mut first_column = 1;
        for function in self.aggregate.aggr_expr() {
            let columns = first_column..first_column + function.state_fields()?.len();
            first_column = columns.end;
            accumulators.push((function.create_groups_accumulator()?, columns));
        }
        let mut groups = {
            let _timer = self.compute_time.timer();
            RankedGroups::new(batches.iter().map(|(_, keys, _)| keys), bounds.map_or(0, |(least, _)| least), width)
        };
        let mut numbers = Vec::new();
        let mut bytes_left: usize = batches.iter().map(|(_, _, bytes)| bytes / 2).sum();
        for (batch, keys, bytes) in batches {
            {
                let _timer = self.compute_time.timer();
                groups.number(&keys, &mut numbers);
                for (accumulator, columns) in &mut accumulators {
                    accumulator.merge_batch(&batch.columns()[columns.clone()], &numbers, groups.count())?;
                }
            }
            bytes_left -= bytes / 2;
            let held =
                bytes_left + groups.bytes() + accumulators.iter().map(|(accumulator, _)| accumulator.size()).sum::<usize>();
            reservation.try_resize(held.max(reservation.size()))?;
            // Lets the statement be cancelled.
            tokio::task::yield_now().await;
        }
        if groups.count() == 0 {
            return Ok(stream::empty().boxed());
        }
        let schema = self.aggregate.schema();
        let mut columns = vec![cast(&groups.into_keys(), schema.field(0).data_type())?];
        for (mut accumulator, _) in accumulators {
            columns.push(accumulator.evaluate(EmitTo::All)?);
        }
        let all = RecordBatch::try_new(schema, columns)?;
        reservation.resize(all.get_array_memory_size().min(reservation.size()));
        let step = self.context.session_config().batch_size();
        let starts = (0..all.num_rows()).step_by(step);
        let slice = move |start: usize| {
            let _held = &reservation;
            Ok(all.slice(start, step.min(all.num_rows() - start)))
        };
        Ok(stream::iter(starts).map(slice).boxed())
    }
}
