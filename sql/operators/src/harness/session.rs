//! Plans a statement with `DataFusion`, puts this crate's operators into the plan, and runs it on one thread.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch};
use arrow::compute::{cast, concat_batches};
use arrow::datatypes::Float64Type;
use arrow::row::{RowConverter, SortField};
use datafusion::common::Result;
use datafusion::datasource::MemTable;
use datafusion::execution::SessionStateBuilder;
use datafusion::execution::memory_pool::FairSpillPool;
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::physical_plan::collect;
use datafusion::physical_plan::display::DisplayableExecutionPlan;
use datafusion::physical_plan::metrics::MetricsSet;
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_datafusion::checked;

use super::table::typed;
use super::{Rows, StdRng, Table, pick, rounded};
use crate::{INSERT_COMPACT_BATCHES, KEEP_TOP_ROWS, Plan, group_by_codes, keep_top_groups, sort_once, substitute};

pub(crate) struct Session {
    config: SessionConfig,
    memory_bytes: usize,
}

impl Session {
    pub(crate) fn new(partitions: usize, batch_rows: usize) -> Self {
        let mut config = SessionConfig::new().with_target_partitions(partitions).with_batch_size(batch_rows);
        // The server's pipeline sets these options too.
        let options = config.options_mut();
        options.optimizer.enable_topk_aggregation = false;
        options.optimizer.enable_join_dynamic_filter_pushdown = false;
        options.optimizer.join_reordering = false;
        options.execution.skip_physical_aggregate_schema_check = true;
        Self { config, memory_bytes: 1 << 40 }.set("execution.max_spill_file_size_bytes", 1)
    }

    /// Returns a session for small tables, whose batches may be tiny, and whose joins may be partitioned.
    pub(crate) fn random(rng: &mut StdRng) -> Self {
        let shared_build_size = pick(rng, &[0, 1 << 30]);
        Self::new(pick(rng, &[1, 2, 2, 3, 3]), pick(rng, &[7, 64, 8_192]))
            .set("optimizer.hash_join_single_partition_threshold", shared_build_size)
            .set("optimizer.hash_join_single_partition_threshold_rows", shared_build_size)
    }

    /// Returns a session with a small memory pool.
    pub(crate) fn limited(partitions: usize, memory_bytes: usize) -> Self {
        Self { memory_bytes, ..Self::new(partitions, 256) }.set("execution.sort_spill_reservation_bytes", memory_bytes / 64)
    }

    pub(crate) fn set(self, option: &str, value: usize) -> Self {
        Self { config: self.config.set_usize(&format!("datafusion.{option}"), value), ..self }
    }

    /// Runs a statement, in which the tables have the names `t`, `u` and `v`.
    #[track_caller]
    pub(crate) fn run(&self, tables: &[&Table], sql: &str) -> Run {
        self.try_run(tables, sql).expect(sql)
    }

    pub(crate) fn try_run(&self, tables: &[&Table], sql: &str) -> Result<Run> {
        let pool = Arc::new(FairSpillPool::new(self.memory_bytes));
        let mut state = SessionStateBuilder::new_with_default_features()
            .with_config(self.config.clone())
            .with_runtime_env(RuntimeEnvBuilder::new().with_memory_pool(pool).build_arc()?)
            .with_physical_optimizer_rule(Arc::new(KEEP_TOP_ROWS))
            .with_physical_optimizer_rule(Arc::new(INSERT_COMPACT_BATCHES))
            .build();
        checked::register(&mut state)?;
        let context = SessionContext::from(state);
        for (name, table) in ["t", "u", "v"].into_iter().zip(tables) {
            let batches = table.batches(sql, self.config.batch_size());
            let count = self.config.target_partitions();
            let partitions = (0..count).map(|first| batches.iter().skip(first).step_by(count).cloned().collect());
            context.register_table(name, Arc::new(MemTable::try_new(batches[0].schema(), partitions.collect())?))?;
        }
        tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
            let plan = context.sql(sql).await?.create_physical_plan().await?;
            let plan = substitute(sort_once(keep_top_groups(group_by_codes(plan)?)?)?)?;
            let rows = concat_batches(&plan.schema(), &collect(Arc::clone(&plan), context.task_ctx()).await?)?;
            // The output of a test is shown only if the test fails.
            println!("{sql}\n{}", DisplayableExecutionPlan::with_metrics(&*plan).indent(false));
            Ok(Run { plan, rows })
        })
    }
}

/// A plan that has run, and its result.
pub(crate) struct Run {
    plan: Plan,
    rows: RecordBatch,
}

impl Run {
    /// Returns the operators whose name contains `name`.
    pub(crate) fn operators(&self, name: &str) -> Vec<&Plan> {
        fn all(plan: &Plan) -> Vec<&Plan> {
            plan.children().into_iter().flat_map(all).chain([plan]).collect()
        }
        all(&self.plan).into_iter().filter(|plan| plan.name().contains(name)).collect()
    }

    /// Returns the total of a counter over the operators whose name contains `operator`.
    pub(crate) fn count(&self, operator: &str, counter: &str) -> usize {
        let sets: Vec<_> = self.operators(operator).iter().filter_map(|plan| plan.metrics()).collect();
        let metrics = sets.iter().flat_map(MetricsSet::iter).filter(|metric| metric.value().name() == counter);
        metrics.map(|metric| metric.value().as_usize()).sum()
    }

    /// Asserts that the result has these rows in any order. `kinds` has the kind of each column.
    #[track_caller]
    pub(crate) fn has_rows(self, kinds: &[&str], expected: &Rows) -> Self {
        self.compare(kinds, expected, false)
    }

    #[track_caller]
    pub(crate) fn has_rows_in_order(self, kinds: &[&str], expected: &Rows) -> Self {
        self.compare(kinds, expected, true)
    }

    #[track_caller]
    fn compare(self, kinds: &[&str], expected: &Rows, is_ordered: bool) -> Self {
        assert_eq!((self.rows.num_rows(), self.rows.num_columns()), (expected.len(), kinds.len()));
        let mut found = self.rows.columns().to_vec();
        let mut right: Vec<ArrayRef> = Vec::new();
        for (at, &kind) in kinds.iter().enumerate() {
            if kind == "rounded" {
                let cells = found[at].as_primitive::<Float64Type>().iter().map(|value| value.map(rounded));
                found[at] = Arc::new(cells.collect::<Int64Array>());
            }
            let cells: Vec<_> = expected.iter().map(|row| row[at]).collect();
            right.push(cast(&typed(kind, &cells), found[at].data_type()).unwrap());
        }
        let fields = found.iter().map(|column| SortField::new(column.data_type().clone()));
        let converter = RowConverter::new(fields.collect()).unwrap();
        let encoded = [found, right].map(|columns| converter.convert_columns(&columns).unwrap());
        let [mut found, mut right] = encoded.each_ref().map(|rows| rows.iter().collect::<Vec<_>>());
        if !is_ordered {
            found.sort_unstable();
            right.sort_unstable();
        }
        for (found, right) in found.into_iter().zip(right) {
            assert!(
                found == right,
                "each column has the found and the right value: {:?}",
                converter.convert_rows([found, right])
            );
        }
        self
    }
}
