//! Hash joins: inner, outer, semi and anti. The left input is the build side (`table.rs`), and each batch of the right one probes
//! it (`probe.rs`).
//!
//! A table that several partitions share is built by a task of its own, which starts when the first partition is polled. So the
//! batches of the build side wake no waiting partition, and dropping one partition does not block the others. An error or a panic
//! of the task reaches all partitions. Dropping the plan aborts the task and frees the table.
//!
//! Once a large build side has ended, its keys can filter the scans of the probe side. Each partition then fetches its first
//! batch while the table is built.

mod probe;
mod table;

use std::fmt;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::{DataFusionError, JoinSide, JoinType, NullEquality, Result};
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::physical_plan::ExecutionPlanProperties as _;
use datafusion::physical_plan::joins::utils::{ColumnIndex, JoinFilter, build_join_schema};
use datafusion::physical_plan::joins::{HashJoinExec, PartitionMode};
use flightcache_grouping::keys::KeyTable;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Shared, try_join};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};

use self::probe::{Pairs, Probe, gather};
use self::table::{BuildSide, JoinTable};
use crate::compact_batches::coalesced;
use crate::shortcuts::with_shortcuts;
use crate::substitute::Algorithm;
use crate::task::{Task, spawned_if};
use crate::{Batches, Expr, Plan};

/// A table that is being built.
#[derive(Clone)]
struct Building {
    table: Shared<BoxFuture<'static, Result<Arc<JoinTable>, Arc<DataFusionError>>>>,
    /// Succeeds when a large, shared build side has ended. In any other case its sender is dropped.
    may_prefetch: Shared<oneshot::Receiver<()>>,
}

#[derive(Clone, Debug)]
struct Join {
    kind: JoinType,
    build_keys: Vec<Expr>,
    probe_keys: Vec<Expr>,
    key_types: Vec<DataType>,
    nulls_match: bool,
    filter: Option<JoinFilter>,
    schema: SchemaRef,
    columns: Vec<ColumnIndex>,
}

impl Join {
    /// Returns whether the output depends on which build rows have a match.
    fn tracks_build_rows(&self) -> bool {
        matches!(self.kind, JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti | JoinType::Full)
    }

    /// Returns whether a build row is emitted by the partition that first matches it. Otherwise, the last partition emits all
    /// build rows, and the operators above the join process them on one thread.
    fn emits_first_matches(&self, table: &JoinTable) -> bool {
        self.kind == JoinType::LeftSemi && table.is_parallel
    }

    /// Returns whether the output or the filter has the build side's column `index`.
    fn reads_build_column(&self, index: usize) -> bool {
        let mut columns = self.columns.iter().chain(self.filter.iter().flat_map(JoinFilter::column_indices));
        columns.any(|column| column.side == JoinSide::Left && column.index == index)
    }
}

pub(crate) struct HashJoin {
    join: Arc<Join>,
    /// The future that builds the table shared by all partitions, or `None` if each partition has its own table.
    shared: Option<OnceLock<Building>>,
}

impl fmt::Debug for HashJoin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.join.fmt(f)
    }
}

impl HashJoin {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let join = plan.downcast_ref::<HashJoinExec>()?;
        let (build_keys, probe_keys): (Vec<Expr>, Vec<Expr>) = join
            .on()
            .iter()
            .map(|(left, right)| (with_shortcuts(left, &join.left().schema()), with_shortcuts(right, &join.right().schema())))
            .unzip();
        let types =
            |keys: &[Expr], side: &Plan| keys.iter().map(|key| key.data_type(&side.schema()).ok()).collect::<Option<Vec<_>>>();
        let key_types = types(&build_keys, join.left())?;
        let shared = match join.partition_mode() {
            PartitionMode::CollectLeft if join.left().output_partitioning().partition_count() == 1 => Some(OnceLock::new()),
            PartitionMode::Partitioned => None,
            _ => return None,
        };
        let qualifies = KeyTable::supports(&key_types)
            && types(&probe_keys, join.right())? == key_types
            && !matches!(join.join_type(), JoinType::LeftMark | JoinType::RightMark)
            && !join.null_aware
            && plan.fetch().is_none()
            // In a cluster, `DataFusion`'s join produces dynamic filters for the scans below it, so such a join is not replaced.
            && plan.dynamic_expressions_produced().is_empty();
        let (_, mut columns) = build_join_schema(&join.left().schema(), &join.right().schema(), join.join_type());
        if let Some(projection) = &join.projection {
            columns = projection.iter().map(|&column| columns[column].clone()).collect();
        }
        let join = Join {
            kind: *join.join_type(),
            build_keys,
            probe_keys,
            key_types,
            nulls_match: join.null_equality() == NullEquality::NullEqualsNull,
            filter: join.filter().map(|filter| {
                JoinFilter::new(
                    with_shortcuts(filter.expression(), filter.schema()),
                    filter.column_indices().to_vec(),
                    Arc::clone(filter.schema()),
                )
            }),
            schema: plan.schema(),
            columns,
        };
        qualifies.then(|| Self { join: Arc::new(join), shared })
    }

    /// Returns a future that builds the table from one `partition` of the build side. `partitions` is the number of probe
    /// partitions that will use the table.
    fn build(&self, task: &Task, partition: usize, partitions: usize) -> Building {
        let left = task.original.children()[0];
        let input = left.execute(partition, Arc::clone(&task.context));
        let reservation = MemoryConsumer::new(format!("HashJoinInput[{partition}]")).register(task.context.memory_pool());
        let join = Arc::clone(&self.join);
        let compute_time = task.compute_time.clone();
        let (allow_prefetch, may_prefetch) = oneshot::channel();
        let build = spawned_if(partitions > 1, async move {
            let side = BuildSide::read(&join, input?.boxed(), partitions, reservation, compute_time).await?;
            if side.is_parallel() {
                _ = allow_prefetch.send(());
            }
            side.into_table(join).await
        });
        Building {
            table: build.map(|table| table.map(Arc::new).map_err(Arc::new)).boxed().shared(),
            may_prefetch: may_prefetch.shared(),
        }
    }
}

impl Algorithm for HashJoin {
    fn name(&self) -> &'static str {
        "batched_hash"
    }

    fn expressions(&self) -> Vec<&Expr> {
        self.join
            .build_keys
            .iter()
            .chain(&self.join.probe_keys)
            .chain(self.join.filter.as_ref().map(JoinFilter::expression))
            .collect()
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        let right = task.original.children()[1];
        let building = match &self.shared {
            Some(shared) => shared.get_or_init(|| self.build(&task, 0, right.output_partitioning().partition_count())).clone(),
            None => self.build(&task, task.partition, 1),
        };
        let mut input = right.execute(task.partition, Arc::clone(&task.context))?.peekable();
        let join = Arc::clone(&self.join);
        let batch_rows = task.batch_rows();
        let batches = async_stream::try_stream! {
            let prefetch = async {
                if building.may_prefetch.await.is_ok() {
                    Pin::new(&mut input).peek().await;
                }
                Ok(())
            };
            let (table, ()) = try_join(building.table, prefetch).await.map_err(DataFusionError::Shared)?;
            table.counters().for_each(|name| task.count(name));
            let needs_probe = table.rows > 0 || matches!(join.kind, JoinType::Right | JoinType::RightAnti | JoinType::Full);
            while let Some(batch) = if needs_probe { input.try_next().await? } else { None } {
                let mut probe = task.timed(|| Probe::new(&join, &table, batch))?;
                while !probe.has_ended() {
                    yield task.timed(|| probe.step(batch_rows))?;
                    crate::task::checkpoint().await;
                }
            }
            drop(input);
            if join.tracks_build_rows() && !join.emits_first_matches(&table) && table.is_last_to_end() {
                let wants_match = join.kind == JoinType::LeftSemi;
                for (first, matched) in (0..).step_by(batch_rows).zip(table.matched.chunks(batch_rows)) {
                    let rows = (first..).zip(matched).filter(|(_, matched)| matched.load(Ordering::Relaxed) == wants_match);
                    let pairs = Pairs { build: rows.map(|(row, _)| row).collect(), probe: Vec::new() };
                    yield gather(&join.schema, &join.columns, &table, None, pairs)?;
                    crate::task::checkpoint().await;
                }
            }
        };
        Ok(coalesced(batches.boxed(), Arc::clone(&self.join.schema), batch_rows))
    }
}

#[cfg(test)]
mod tests;
