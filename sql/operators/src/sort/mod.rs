//! Sorts without a limit, or with a limit that is too large for a heap.
//!
//! The sort buffers its input batches, encodes the sort keys as integers (`records.rs`), sorts these integers, and fetches the
//! rows last (`runs.rs`). With a limit, whenever the sort holds twice the limit, it drops most rows beyond the limit
//! (`select.rs`) and reports the last remaining key to the scan as a dynamic filter. Below an offset (`page.rs`), it drops the
//! first rows too.

mod page;
mod radix;
mod ranks;
mod records;
mod runs;
mod select;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::ArrayRef;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::LexOrdering;
use datafusion::physical_expr::expressions::{BinaryExpr, DynamicFilterPhysicalExpr, is_null, lit};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_plan::ExecutionPlanProperties as _;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use flightcache_grouping::arrays::has_words;
use flightcache_size::copied_bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

pub(crate) use self::page::Page;
use self::records::Records;
use self::select::{Pivot, keys_of, narrow};
use crate::compact_batches::{CompactBatchesExec, own};
use crate::substitute::Algorithm;
use crate::task::{Budget, KeptRows, Task, evaluate};
use crate::{Batches, Expr, Plan};

/// Minimum limit for which this sort is used, in rows. `DataFusion`'s heap is faster for smaller limits.
const MIN_LIMIT: usize = 4 << 10;
/// Once the buffer holds this many times the limit, its rows are sorted and truncated to the limit. This is needed because the
/// cheaper filtering by a pivot row cannot drop ties.
const LIMIT_FACTOR: usize = 4;
/// Estimated working memory per sorted row, in bytes: the row's encoded sort key, and its share of the radix sort's temporary
/// copies. Tables of distinct strings are not included.
const RECORD_BYTES: usize = 40;

#[derive(Debug)]
pub(crate) struct Sort {
    keys: LexOrdering,
    /// The positions, in sorted order, of the rows to return. Without a limit, the range ends at `usize::MAX`.
    wanted: Range<usize>,
    /// Whether the key types allow dropping unwanted rows before the sort, by comparing them with a pivot row.
    can_select: bool,
    /// The dynamic filter of the scan below the sort, which all partitions share.
    filter: Option<Arc<DynamicFilterPhysicalExpr>>,
}

impl Sort {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let sort = plan.downcast_ref::<SortExec>()?;
        // Keep `DataFusion`'s sort where it is faster. It streams an input that is already sorted. With a limit, it also stops
        // early if the input is sorted by the leading keys.
        let (ordered_keys, is_sorted) =
            sort.input().equivalence_properties().extract_common_sort_prefix(sort.expr().clone()).ok()?;
        let qualifies = !is_sorted && sort.fetch().is_none_or(|limit| limit >= MIN_LIMIT && ordered_keys.is_empty());
        let filter = plan.dynamic_expressions_produced().pop();
        let filter = filter.and_then(|filter| Arc::downcast(filter).ok());
        let is_comparable = |key: &Expr| !is_volatile(key) && key.data_type(&plan.schema()).is_ok_and(|key| has_words(&key));
        let can_select = sort.expr().iter().all(|key| is_comparable(&key.expr));
        qualifies.then(|| Self { keys: sort.expr().clone(), wanted: 0..sort.fetch().unwrap_or(usize::MAX), can_select, filter })
    }

    async fn output(self: Arc<Self>, task: Task, mut input: Batches) -> Result<Batches> {
        let budget = task.budget();
        let mut wanted = self.wanted.clone();
        let hand_over = |rows, wanted| Ok(sliced(task.hand_over(rows)?, wanted));
        let mut kept = KeptRows::default();
        // The cut-off row, once one is known. Rows that sort after it are beyond the limit.
        let mut last: Option<Pivot> = None;
        let mut narrowed_rows = wanted.end.max(select::MIN_ROWS / 2);
        while let Some(mut batch) = input.try_next().await? {
            if let Some(last) = last.as_ref().filter(|_| self.can_select) {
                batch = task.timed(|| last.rows_up_to(&batch, &self.keys))?;
            }
            if batch.num_rows() > 0 {
                kept.push(batch);
            }
            if !kept.fit(&budget) {
                return hand_over(kept.followed_by(input), wanted);
            }
            if self.can_select && kept.rows / 2 >= narrowed_rows {
                last = narrow(&mut kept, &mut (0..wanted.end), &self.keys, &task).await?.or(last);
                narrowed_rows = narrowed_rows.max(kept.rows);
            } else if kept.rows / LIMIT_FACTOR >= wanted.end {
                let Some(records) = self.records(&kept, &budget, &task).await? else {
                    return hand_over(kept.followed_by(input), wanted);
                };
                let mut first_rows = Self::sorted(std::mem::take(&mut kept), records, wanted.end, &task);
                while let Some(batch) = first_rows.try_next().await? {
                    kept.push(own(&batch)?);
                }
                let batch = &kept.batches[kept.batches.len() - 1];
                last = Some(Pivot(keys_of(&batch.slice(batch.num_rows() - 1, 1), &self.keys)?));
            } else {
                continue;
            }
            last.iter().try_for_each(|last| self.tell_scan(last))?;
        }
        drop(input);
        let mut rows_before = usize::MAX;
        while self.can_select && (select::MIN_ROWS.max(wanted.len().saturating_mul(2))..rows_before / 2).contains(&kept.rows) {
            rows_before = kept.rows;
            narrow(&mut kept, &mut wanted, &self.keys, &task).await?;
        }
        if kept.rows <= wanted.start {
            return Ok(stream::empty().boxed());
        }
        match self.records(&kept, &budget, &task).await? {
            Some(records) => {
                Ok(sliced(Self::sorted(kept, records, wanted.end, &task), wanted).inspect(move |_| _ = &budget).boxed())
            }
            None => hand_over(kept.followed_by(stream::empty().boxed()), wanted),
        }
    }

    /// Prepares the sort records of the buffered rows, or returns `None` if there is not enough memory.
    async fn records(&self, kept: &KeptRows, budget: &Budget, task: &Task) -> Result<Option<Records>> {
        let _timer = task.compute_time.timer();
        let mut keys = Vec::new();
        let mut bytes = kept.rows * RECORD_BYTES;
        for key in &self.keys {
            let arrays = kept.batches.iter().map(|batch| Ok(evaluate([&key.expr], batch)?.remove(0)));
            let arrays = arrays.collect::<Result<Vec<ArrayRef>>>()?;
            if !arrays[0].data_type().is_primitive() {
                bytes += arrays.iter().map(|array| copied_bytes(array)).sum::<usize>();
            }
            keys.push((arrays, key.options));
        }
        if !budget.grow_to_finish(bytes) {
            return Ok(None);
        }
        Records::of(keys).await.map(Some)
    }

    fn sorted(kept: KeptRows, records: Records, limit: usize, task: &Task) -> Batches {
        let sorted = match records.words() {
            1 => runs::sorted::<1>,
            2 => runs::sorted::<2>,
            3 => runs::sorted::<3>,
            _ => runs::sorted::<4>,
        };
        sorted(kept.batches, records, limit, task.clone())
    }

    /// Updates the dynamic filter, so that the scan can skip rows whose first sort key comes after that of `last`.
    fn tell_scan(&self, last: &Pivot) -> Result<()> {
        let Some(filter) = &self.filter else { return Ok(()) };
        let key = self.keys.first();
        let last = &last.0[0];
        if last.logical_null_count() > 0 || !has_words(last.data_type()) {
            return Ok(());
        }
        let binary = |left, operator, right| Arc::new(BinaryExpr::new(left, operator, right)) as Expr;
        let operator = if key.options.descending { Operator::GtEq } else { Operator::LtEq };
        let within = binary(Arc::clone(&key.expr), operator, lit(ScalarValue::try_from_array(last, 0)?));
        filter.update(if key.options.nulls_first {
            binary(is_null(Arc::clone(&key.expr))?, Operator::Or, within)
        } else {
            within
        })
    }
}

impl Algorithm for Sort {
    fn name(&self) -> &'static str {
        "radix"
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        let input = task.compacted_input()?;
        Ok(stream::once(self.output(task, input)).try_flatten().boxed())
    }
}

/// Replaces per-partition sorts that are followed by a merge with a single sort of all partitions.
///
/// The merge runs on one thread, and takes longer per row than the radix sort, which also uses all cores.
pub fn sort_once(plan: Plan) -> Result<Plan> {
    fn as_one(plan: &Plan) -> Result<Option<Plan>> {
        if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
            return as_one(projection.input())?
                .map(|sort| replace_children_if_necessary(Arc::clone(plan), vec![sort]))
                .transpose();
        }
        let is_whole = |sort: &&SortExec| sort.fetch().is_none() && sort.input().is::<CompactBatchesExec>();
        Ok(plan.downcast_ref::<SortExec>().filter(is_whole).map(|sort| {
            let rows = Arc::new(CoalescePartitionsExec::new(Arc::clone(sort.input())));
            Arc::new(SortExec::new(sort.expr().clone(), rows)) as Plan
        }))
    }
    plan.transform_up(|plan| {
        if let Some(page) = page::above_one_sort(&plan) {
            return Ok(Transformed::yes(page));
        }
        let merge = plan.downcast_ref::<SortPreservingMergeExec>().filter(|_| plan.fetch().is_none());
        let Some(merge) = merge.filter(|merge| merge.input().output_partitioning().partition_count() > 1) else {
            return Ok(Transformed::no(plan));
        };
        Ok(as_one(merge.input())?
            .filter(|sort| is_in_order(sort, merge))
            .map_or_else(|| Transformed::no(Arc::clone(&plan)), Transformed::yes))
    })
    .data()
}

/// Returns whether `sort` alone produces the order that `merge` requires.
///
/// A per-partition sort may omit a key that is constant within each partition. Applied to all partitions at once, that sort
/// would give the wrong order.
fn is_in_order(sort: &Plan, merge: &SortPreservingMergeExec) -> bool {
    sort.equivalence_properties().ordering_satisfy(merge.expr().clone()).unwrap_or(false)
}

/// Returns the rows of `batches` whose positions are in `rows`.
fn sliced(mut batches: Batches, rows: Range<usize>) -> Batches {
    let sliced = async_stream::try_stream! {
        let mut first = 0;
        while first < rows.end {
            let Some(batch) = batches.try_next().await? else { break };
            let [start, end] = [rows.start, rows.end].map(|row| row.saturating_sub(first).min(batch.num_rows()));
            first += batch.num_rows();
            if start < end {
                yield batch.slice(start, end - start);
            }
        }
    };
    sliced.boxed()
}

#[cfg(test)]
mod tests;
