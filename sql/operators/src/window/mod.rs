//! Window functions over sorted rows, computed without per-partition state.
//!
//! The operator buffers rows up to the start of the last partition that begins in an input batch. All earlier partitions are then
//! complete, and each function is computed for all their rows at once (`calls.rs`).

mod aggregates;
mod calls;
mod frames;
mod totals;

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use datafusion::common::Result;
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_plan::execution_plan::EmissionType;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties as _, InputOrderMode};
use flightcache_grouping::arrays::{has_words, slices};
use flightcache_grouping::keys::{Runs, changes};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use self::calls::Call;
pub(crate) use self::calls::window_function;
pub(crate) use self::totals::PartitionTotals;
use crate::substitute::Algorithm;
use crate::task::{Budget, KeptRows, Task, batches_of, evaluate};
use crate::{Batches, Expr, Plan};

/// Estimated working memory per row while a function is computed, in bytes. Covers the row's frame, total and count, and the
/// copies that an accumulator makes.
const WORKING_BYTES: usize = 64;
/// Estimated memory per row for the result of each function, in bytes.
const RESULT_BYTES: usize = 16;
/// The `Debug` output of the [private options](has_private_options) that only `DataFusion`'s operator supports.
const UNSUPPORTED_OPTIONS: [&str; 3] = ["filter: Some(", "is_reversed: true", "CalendarFrame {"];

/// Returns the window calls of `plan`, if it is a window operator whose input is sorted by the partition keys.
pub(crate) fn sorted_calls(plan: &dyn ExecutionPlan) -> Option<&[Arc<dyn WindowExpr>]> {
    let bounded = plan.downcast_ref::<BoundedWindowAggExec>().filter(|window| window.input_order_mode == InputOrderMode::Sorted);
    bounded.map(BoundedWindowAggExec::window_expr).or_else(|| plan.downcast_ref().map(WindowAggExec::window_expr))
}

/// Returns whether an operator has a window function with options that `DataFusion` neither exposes nor encodes in a serialized
/// plan.
///
/// These options are `FILTER`, `IGNORE NULLS`, reversal by the planner, and the frame within a `CalendarFrame` of
/// `flightcache_functions`. They can be detected only in the `Debug` output.
pub fn has_private_options(plan: &dyn ExecutionPlan) -> bool {
    shows_any(plan, &UNSUPPORTED_OPTIONS) || shows_any(plan, &["ignore_nulls: true"])
}

fn shows_any(plan: &dyn ExecutionPlan, options: &[&str]) -> bool {
    let calls = (plan.downcast_ref().map(WindowAggExec::window_expr))
        .or_else(|| plan.downcast_ref().map(BoundedWindowAggExec::window_expr));
    let text = format!("{calls:?}");
    options.iter().any(|option| text.contains(option))
}

#[derive(Debug)]
pub(crate) struct Window {
    partition: Vec<Expr>,
    calls: Vec<Call>,
}

impl Window {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let exprs = sorted_calls(&**plan)?;
        let input = plan.children()[0];
        let partition = exprs.first()?.partition_by().to_vec();
        let calls = exprs.iter().map(|call| Call::of(&**call, &input.schema())).collect::<Option<Vec<_>>>()?;
        let keys = || partition.iter().chain(calls.iter().flat_map(Call::order));
        // An input that needs no sort is left to `DataFusion`'s operator, which streams the rows, so that a limit can end it
        // early.
        let qualifies = input.pipeline_behavior() != EmissionType::Incremental
            && keys().all(|key| key.data_type(&input.schema()).is_ok_and(|key| has_words(&key)))
            && !shows_any(&**plan, &UNSUPPORTED_OPTIONS);
        qualifies.then_some(Self { partition, calls })
    }

    /// Returns the index of the first row of the last partition in `batch`, or `None` if the whole batch is in one partition.
    fn last_start(&self, batch: &RecordBatch) -> Result<Option<usize>> {
        Ok(changes(&evaluate(&self.partition, batch)?, batch.num_rows())?.set_indices().last().map(|before| before + 1))
    }

    /// Reserves the memory needed to compute the functions for the buffered rows. Returns false if the rows do not fit.
    fn reserve(&self, kept: &KeptRows, budget: &Budget) -> bool {
        // The size must fit an `i32`, because the rows will be concatenated into one batch whose strings and lists have 32-bit
        // offsets.
        kept.fit(budget)
            && i32::try_from(kept.bytes).is_ok()
            && budget.grow_to_finish(kept.bytes + kept.rows * (WORKING_BYTES + RESULT_BYTES * self.calls.len()))
    }

    /// Evaluates the functions for `batches`, which must hold complete partitions. Returns the input columns followed by the
    /// results.
    fn evaluate(&self, batches: Vec<RecordBatch>, task: &Task) -> Result<Batches> {
        let _timer = task.compute_time.timer();
        let batch = concat_batches(batches[0].schema_ref(), &batches)?;
        drop(batches);
        let changes = changes(&evaluate(&self.partition, &batch)?, batch.num_rows())?;
        let partitions = Runs::new(&changes);
        let results = self.calls.iter().map(|call| call.evaluate(&batch, &partitions, &changes)).collect::<Result<Vec<_>>>()?;
        Ok(batches_of(task.original.schema(), batch.num_rows(), task.batch_rows(), move |rows| {
            let results = results.iter().map(|results| results.of_rows(rows.clone()));
            slices(batch.columns(), &rows).into_iter().map(Ok).chain(results).collect()
        }))
    }

    fn output(self: Arc<Self>, task: Task, input: Batches) -> Batches {
        let mut input = input.try_filter(|batch| std::future::ready(batch.num_rows() > 0)).fuse();
        let parts = async_stream::try_stream! {
            let budget = task.budget();
            let mut kept = KeptRows::default();
            // The first rows of the partition that follows the buffered partitions.
            let mut rest = None;
            let fits = loop {
                if let Some(rows) = rest.take() { kept.push(rows); }
                let Some(batch) = input.try_next().await? else { break self.reserve(&kept, &budget) };
                let end = self.last_start(&batch)?.unwrap_or(batch.num_rows());
                kept.push(batch.slice(0, end));
                rest = (end < batch.num_rows()).then(|| batch.slice(end, batch.num_rows() - end));
                if !if rest.is_some() { self.reserve(&kept, &budget) } else { kept.fit(&budget) } {
                    break false;
                }
                if rest.is_some() {
                    yield self.evaluate(std::mem::take(&mut kept).batches, &task)?;
                }
            };
            if !fits {
                drop(budget);
                yield task.hand_over(kept.followed_by(stream::iter(rest).map(Ok).chain(input).boxed()))?;
            } else if kept.rows > 0 {
                drop(input);
                yield self.evaluate(kept.batches, &task)?;
            }
        };
        let parts: stream::BoxStream<'static, Result<Batches>> = parts.boxed();
        parts.try_flatten().boxed()
    }
}

impl Algorithm for Window {
    fn name(&self) -> &'static str {
        "whole_batches"
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        let input = task.input()?;
        Ok(self.output(task, input))
    }
}

#[cfg(test)]
mod tests;
