//! The operator that buffers the input of an aggregate until all partitions have ended, and then drops the rows that cannot
//! belong to the top-k groups.
//!
//! The partitions wait for each other twice: until the upper bounds of all hash buckets are merged, and until each partition has
//! aggregated the buckets with the highest bounds. If any partition abandons pruning, all stop waiting. After an error or a panic
//! in one partition, the exchange above fails the statement, which drops the waiting partitions.

use std::fmt;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties as _};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::watch;

use super::bounds::{BucketedRows, GroupTotals, MergedBounds, Ranking, rows_in};
use crate::compact_batches::{coalesced, own};
use crate::task::{Budget, KeptRows, Task, cancellable};
use crate::{Batches, Plan};

/// Minimum total number of input rows for trying to drop groups that cannot be in the top k.
///
/// It is also the row count at which a partition first checks that the attempt is paying off. The check repeats each time the
/// count grows by a factor of `CHECK_FACTOR`.
const MIN_ROWS: usize = 128 << 10;
const CHECK_FACTOR: usize = 8;
/// Maximum size of the rows that all partitions buffer together, in bytes.
const MAX_BYTES: usize = 2 << 30;

/// The state that the partitions share. Its lock is held only to read or change these fields.
#[derive(Default)]
struct Progress {
    rows: usize,
    /// Number of partitions that have read all their input.
    ended: usize,
    /// The buffered rows of each partition that has finished reading and has computed the upper bounds of its hash buckets.
    parts: Vec<Arc<BucketedRows>>,
    bounds: Option<Arc<MergedBounds>>,
    /// The exact aggregate values of the groups in the most promising hash buckets. Each partition adds one entry when it has
    /// computed its share.
    totals: Vec<GroupTotals>,
    is_decided: bool,
    /// For each hash bucket, whether its rows are kept. `None` if no rows are dropped.
    winners: Option<Arc<[bool]>>,
}

#[derive(Clone)]
pub(super) struct TopGroupsExec {
    input: Plan,
    ranking: Ranking,
    progress: watch::Sender<Progress>,
    metrics: ExecutionPlanMetricsSet,
}

impl TopGroupsExec {
    pub(super) fn plan(input: &Plan, ranking: Ranking) -> Plan {
        Arc::new(Self {
            input: Arc::clone(input),
            ranking,
            progress: watch::Sender::default(),
            metrics: ExecutionPlanMetricsSet::new(),
        })
    }

    async fn output(self, task: Task, input: Batches) -> Result<Batches> {
        let mut input = input.fuse().boxed();
        let budget = task.budget();
        let mut kept = KeptRows::default();
        if let Some(rows) = self.bucketed(&mut input, &mut kept, &budget, &task).await?.map(Arc::new)
            && let Some(winners) = self.winners(&rows).await?
        {
            task.count("bounded");
            let left = (0..rows.batches.len()).map(move |at| rows_in(&rows.batches[at].0, &rows.batches[at].1, &winners));
            return Ok(coalesced(stream::iter(left).inspect(move |_| _ = &budget).boxed(), self.schema(), task.batch_rows()));
        }
        self.decide(None);
        Ok(kept.followed_by(input))
    }

    /// Reads this partition into `kept`, and computes an upper bound for each hash bucket. Returns `None` as soon as pruning is
    /// abandoned, in which case all rows must be passed on.
    async fn bucketed(
        &self,
        input: &mut Batches,
        kept: &mut KeptRows,
        budget: &Budget,
        task: &Task,
    ) -> Result<Option<BucketedRows>> {
        let partitions = self.input.output_partitioning().partition_count();
        let mut rows = BucketedRows::default();
        let mut next_check = MIN_ROWS;
        let mut has_ended = false;
        while !has_ended {
            if let Some(batch) = input.try_next().await? {
                self.progress.send_modify(|progress| progress.rows += batch.num_rows());
                kept.push(own(&batch)?);
                kept.bytes += batch.num_rows() * size_of::<u16>();
            } else {
                has_ended = true;
                self.progress.send_modify(|progress| progress.ended += 1);
                self.until(|progress| progress.ended == partitions || progress.rows >= MIN_ROWS).await;
            }
            let is_large = self.progress.borrow().rows >= MIN_ROWS;
            if self.progress.borrow().is_decided
                || (has_ended && !is_large)
                || kept.bytes > MAX_BYTES / partitions
                || !kept.fit(budget)
            {
                return Ok(None);
            }
            while is_large && let Some(batch) = kept.batches.get(rows.batches.len()) {
                if !task.timed(|| self.ranking.add(&mut rows, batch))? {
                    return Ok(None);
                }
            }
            if kept.rows >= next_check {
                next_check *= CHECK_FACTOR;
                if self.ranking.winners(&[&rows]).await?.is_none() {
                    return Ok(None);
                }
            }
        }
        Ok(Some(rows))
    }

    /// Shares this partition's rows with the other partitions, and waits for the decision on which hash buckets to keep.
    async fn winners(&self, rows: &Arc<BucketedRows>) -> Result<Option<Arc<[bool]>>> {
        let mut parts = Vec::new();
        self.progress.send_modify(|progress| {
            progress.parts.push(Arc::clone(rows));
            parts.clone_from(&progress.parts);
        });
        let partitions = self.input.output_partitioning().partition_count();
        if parts.len() == partitions {
            let parts: Vec<&BucketedRows> = parts.iter().map(AsRef::as_ref).collect();
            let Some(bounds) = self.ranking.merged_bounds(&parts) else { return Ok(None) };
            self.progress.send_modify(|progress| progress.bounds = Some(Arc::new(bounds)));
        }
        self.until(|progress| progress.bounds.is_some()).await;
        let Some(bounds) = self.progress.borrow().bounds.clone() else { return Ok(None) };
        let Some(own_totals) = self.ranking.totals(rows, &bounds).await? else { return Ok(None) };
        let mut all_totals = None;
        self.progress.send_modify(|progress| {
            progress.totals.push(own_totals);
            all_totals = (progress.totals.len() == partitions).then(|| std::mem::take(&mut progress.totals));
        });
        if let Some(totals) = all_totals {
            self.decide(self.ranking.winners_of(&bounds, &totals)?.map(Arc::from));
        }
        self.until(|_| false).await;
        Ok(self.progress.borrow().winners.clone())
    }

    fn decide(&self, winners: Option<Arc<[bool]>>) {
        self.progress.send_replace(Progress { is_decided: true, winners, ..Progress::default() });
    }

    /// Waits until `condition` holds, or until it has been decided which rows to keep.
    async fn until(&self, condition: impl Fn(&Progress) -> bool) {
        // This cannot fail, because `self` keeps the sender alive.
        _ = self.progress.subscribe().wait_for(|progress| progress.is_decided || condition(progress)).await;
    }
}

impl fmt::Debug for TopGroupsExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_as(DisplayFormatType::Default, f)
    }
}

impl DisplayAs for TopGroupsExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TopGroupsExec: places={}", self.ranking.places)
    }
}

impl ExecutionPlan for TopGroupsExec {
    flightcache_dialect::single_input_operator!("TopGroupsExec", |old, input| Self::plan(&input, old.ranking.clone()));

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let output_rows = MetricBuilder::new(&self.metrics).output_rows(partition);
        let task = Task::new(Arc::new(self.clone()), partition, context, &self.metrics);
        let input = task.input()?;
        let batches = cancellable(stream::once(self.clone().output(task, input)).try_flatten().boxed());
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            self.schema(),
            batches.inspect_ok(move |batch| output_rows.add(batch.num_rows())),
        )))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }
}
