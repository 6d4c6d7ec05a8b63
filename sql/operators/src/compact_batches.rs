//! Makes the memory pool account accurately for the input batches that operators buffer.
//!
//! The batches of a scan are slices of cached chunks. An operator that buffers such batches and measures each by the buffers it
//! refers to counts a whole chunk for every slice. An operator that buffers them without any accounting holds memory that the
//! pool does not know of. Both kinds of operator get their input through a [`CompactBatchesExec`].

use std::fmt;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::compute::BatchCoalescer;
use arrow::datatypes::SchemaRef;
use arrow::error::ArrowError;
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::execution_plan::{ChildrenPropertiesMode, ReplaceChildrenOptions};
use datafusion::physical_plan::filter_pushdown::{FilterDescription, FilterPushdownPhase};
use datafusion::physical_plan::joins::{CrossJoinExec, NestedLoopJoinExec};
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::windows::WindowAggExec;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan};
use flightcache_dialect::PhysicalRule;
use flightcache_size::{compact, held_bytes};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::Batches;

/// An operator that compacts batches, so that each batch holds little more memory than its rows need.
#[derive(Debug)]
pub struct CompactBatchesExec {
    input: Arc<dyn ExecutionPlan>,
    /// Whether to reserve memory for all output batches, because the parent operator buffers them without accounting for them.
    reserves: bool,
}

impl CompactBatchesExec {
    pub fn new(input: Arc<dyn ExecutionPlan>, reserves: bool) -> Self {
        Self { input, reserves }
    }

    pub fn reserves(&self) -> bool {
        self.reserves
    }
}

impl DisplayAs for CompactBatchesExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CompactBatchesExec: reserves={}", self.reserves)
    }
}

impl ExecutionPlan for CompactBatchesExec {
    flightcache_dialect::single_input_operator!("CompactBatchesExec", |old, input| Arc::new(Self::new(input, old.reserves)));

    fn maintains_input_order(&self) -> Vec<bool> {
        vec![true]
    }

    fn benefits_from_input_partitioning(&self) -> Vec<bool> {
        vec![false]
    }

    /// Passes filters, such as those of joins, down to the input.
    fn gather_filters_for_pushdown(
        &self,
        _: FilterPushdownPhase,
        filters: Vec<Arc<dyn PhysicalExpr>>,
        _: &ConfigOptions,
    ) -> Result<FilterDescription> {
        FilterDescription::from_children(filters, &self.children())
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let schema = self.input.schema();
        let input = self.input.execute(partition, Arc::clone(&context))?.boxed();
        let batches = compacted(input, Arc::clone(&schema), context.session_config().batch_size());
        let consumer = self.reserves.then(|| MemoryConsumer::new(format!("CompactBatchesExec[{partition}]")));
        let reservation = consumer.map(|consumer| consumer.register(context.memory_pool()));
        // The reservation lasts as long as the parent operator may hold the batches, which is until it drops this stream.
        let reserve = move |batch: Result<RecordBatch>| {
            let batch = batch?;
            reservation.as_ref().map_or(Ok(()), |kept| kept.try_grow(held_bytes(batch.columns())))?;
            Ok(batch)
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(schema, batches.map(reserve))))
    }
}

/// Regroups `input` into batches of at most `rows` rows, most of which are at least half full. Large batches are not copied.
pub(crate) fn coalesced(mut input: Batches, schema: SchemaRef, rows: usize) -> Batches {
    let mut coalescer = BatchCoalescer::new(schema, rows).with_biggest_coalesce_batch_size(Some(rows / 2));
    let batches = async_stream::try_stream! {
        while let Some(batch) = input.try_next().await? {
            for start in (0..batch.num_rows()).step_by(rows) {
                let slice = batch.slice(start, rows.min(batch.num_rows() - start));
                // Flush the buffer before a large slice. Otherwise a few buffered rows would cause all later batches to be
                // copied.
                if slice.num_rows() > rows / 2 {
                    coalescer.finish_buffered_batch()?;
                }
                coalescer.push_batch(slice)?;
                while let Some(batch) = coalescer.next_completed_batch() {
                    yield batch;
                }
            }
        }
        drop(input);
        coalescer.finish_buffered_batch()?;
        while let Some(batch) = coalescer.next_completed_batch() {
            yield batch;
        }
    };
    batches.boxed()
}

/// Coalesces `input` into batches of at most `rows` rows, and compacts each batch so that it holds little more memory than its
/// rows need.
pub(crate) fn compacted(input: Batches, schema: SchemaRef, rows: usize) -> Batches {
    coalesced(input, schema, rows).map(|batch| Ok(own(&batch?)?)).boxed()
}

/// Returns a batch with the same rows that holds little more memory than these rows need, even if `batch` is a slice of large
/// buffers.
pub fn own(batch: &RecordBatch) -> Result<RecordBatch, ArrowError> {
    let columns = batch.columns().iter().cloned().map(compact).collect();
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    RecordBatch::try_new_with_options(batch.schema(), columns, &options)
}

/// An optimizer rule that inserts a [`CompactBatchesExec`] below sorts, windows and joins that buffer their input without
/// accurate accounting.
pub const INSERT_COMPACT_BATCHES: PhysicalRule = PhysicalRule::BottomUp("account_for_kept", |plan, _| {
    // Only a sort without a limit needs compacted input. With a limit, it buffers just a few batches.
    let keeps_input = plan.downcast_ref::<SortExec>().is_some_and(|sort| sort.fetch().is_none());
    let keeps_left = plan.downcast_ref::<CrossJoinExec>().is_some() || plan.downcast_ref::<NestedLoopJoinExec>().is_some();
    let reserves = plan.downcast_ref::<WindowAggExec>().is_some();
    if !(keeps_input || keeps_left || reserves) {
        return Ok(None);
    }
    let has_columns = plan.children().first().is_some_and(|input| !input.schema().fields().is_empty());
    if !has_columns {
        return Ok(None);
    }
    let mut children: Vec<Arc<dyn ExecutionPlan>> = plan.children().into_iter().cloned().collect();
    if let Some(first) = children.first_mut() {
        *first = Arc::new(CompactBatchesExec { input: Arc::clone(first), reserves });
    }
    let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute);
    Arc::clone(plan).replace_children(children, options).map(Some)
});

#[cfg(test)]
mod tests;
