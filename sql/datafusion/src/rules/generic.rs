//! Generic plans: reusable plans over a single scan, which are planned once and then executed with different filter values.
//!
//! 1. [`CachedTable::hiding`] gives the planner a table that has only the rows that pass these filters. The table reports no
//!    filter, order, bound or exact count, so no rule can depend on a filter's value or on a snapshot.
//! 2. [`GenericPlan::of`] keeps the operators, and what they have moved into the scan. It keeps no table, file or caller.
//! 3. [`GenericPlan::bind`] makes the scan of one run, and copies the operators with a new state.
//!
//! Tests: `ci/tests/test_shapes.py`.

use std::sync::Arc;

use datafusion::catalog::Session;
use datafusion::common::{Result, Statistics};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileGroup, FileGroupPartitioner, FileScanConfigBuilder, FileSource as _};
use datafusion::datasource::projection::SplitProjection;
use datafusion::datasource::source::DataSourceExec;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule as _;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};

use super::offsets::SKIP_ROW_GROUPS;
use crate::scan::order::ReadOrder;
use crate::scan::source::{CachedSource, GenericScan, cached_scan};
use crate::table::{CachedTable, file};
use crate::wire::aggregate::PushedAggregate;

type Expr = Arc<dyn PhysicalExpr>;
type Plan = Arc<dyn ExecutionPlan>;

/// Names of the operators that can be copied onto a new input without sharing execution state with the original. `SortExec` is
/// supported too, but needs `reset_state` first.
const OPERATORS: [&str; 10] = [
    "AggregateExec",
    "BoundedWindowAggExec",
    "CompactBatchesExec",
    "CooperativeExec",
    "FilterExec",
    "GlobalLimitExec",
    "LocalLimitExec",
    "ProjectionExec",
    "TopRowsExec",
    "WindowAggExec",
];

/// A template of operators that is copied for each execution. The template itself is never executed.
#[derive(Debug)]
pub struct GenericPlan {
    /// The operators, lowest first. The lowest reads from `no_rows`, which has the scan's columns.
    operators: Vec<Plan>,
    no_rows: Plan,
    /// The columns that the scan reads. Each execution uses them to look up its files, together with `filters` and its own
    /// filter values.
    columns: Option<Vec<usize>>,
    filters: Vec<Expr>,
    versions: (u32, u32, u32),
    projection: SplitProjection,
    exact: Vec<Expr>,
    dynamic: Vec<Expr>,
    aggregate: Option<Arc<PushedAggregate>>,
    order: Option<ReadOrder>,
    limit: Option<usize>,
}

impl GenericPlan {
    /// Turns a plan into a template that can be executed with different filter values.
    ///
    /// Returns `None` unless the plan is a chain of supported operators over one scan. The scanned table must come from
    /// [`CachedTable::hiding`].
    pub fn of(plan: &Plan) -> Option<Self> {
        let mut chain: Vec<&Plan> = std::iter::successors(Some(plan), |plan| plan.children().first().copied()).collect();
        let scan = chain.pop()?;
        let (config, source) = cached_scan(&**scan)?;
        let Some(GenericScan::Planned(columns, filters)) = source.generic.clone() else { return None };
        let no_rows: Plan = Arc::new(EmptyExec::new(scan.schema()));
        let mut operators = Vec::new();
        for operator in chain.into_iter().rev() {
            let is_stateless = OPERATORS.contains(&operator.name()) && operator.dynamic_expressions_produced().is_empty();
            (is_stateless || operator.is::<SortExec>()).then_some(())?;
            operators.push(with_input(operator, operators.last().unwrap_or(&no_rows)).ok()?);
        }
        Some(Self {
            operators,
            no_rows,
            columns,
            filters,
            versions: source.table.versions(),
            projection: source.projection.clone(),
            exact: source.exact.clone(),
            dynamic: source.dynamic.clone(),
            aggregate: source.aggregate.clone(),
            order: source.order.clone(),
            limit: config.limit,
        })
    }

    /// Returns whether the plan's scan returns partial aggregation results instead of table rows.
    pub fn reads_states(&self) -> bool {
        self.aggregate.is_some()
    }

    /// Builds an executable plan over the rows of `table` that pass `hidden`. Returns `None` if the cache cannot evaluate these
    /// filters.
    ///
    /// The table must have the schema that the template was planned for. Its files are read in `partitions` partitions, which
    /// must be at least one.
    pub async fn bind(
        &self,
        table: &CachedTable,
        state: &dyn Session,
        hidden: &[Expr],
        partitions: usize,
    ) -> Result<Option<Plan>> {
        let filters = [hidden, &self.filters].concat();
        let now = table.snapshot(state, self.columns.as_ref(), &filters).await?;
        let mut source = CachedSource::new(Arc::clone(&table.cache), Arc::clone(&now));
        source.exact = [hidden, &self.exact].concat();
        if now.versions() != self.versions || !source.can_say_too([]) {
            return Ok(None);
        }
        if let Some(aggregate) = &self.aggregate {
            source = source.aggregated(Arc::clone(aggregate));
        }
        source.generic = Some(GenericScan::Bound);
        source.projection = self.projection.clone();
        source.order.clone_from(&self.order);
        let operators = self.operators.iter().map(|operator| self.renewed(operator, &mut source.dynamic));
        let operators = operators.collect::<Result<Vec<_>>>()?;

        let objects = now.may_pass(&filters);
        let files = objects.iter().map(|&at| PartitionedFile { statistics: None, ..file(&now, at, 0) }).collect();
        let scan = if objects.is_empty() { Arc::clone(&self.no_rows) } else { self.scan(source, files, partitions) };
        let plan = operators.iter().try_fold(scan, |input, operator| with_input(operator, &input))?;
        SKIP_ROW_GROUPS.optimize(plan, state.config_options()).map(Some)
    }

    /// If `operator` is a sort, returns a copy with a fresh dynamic filter for a new execution. If the old filter was pushed
    /// into the scan, the fresh filter is appended to `dynamic`.
    fn renewed(&self, operator: &Plan, dynamic: &mut Vec<Expr>) -> Result<Plan> {
        if !operator.is::<SortExec>() {
            return Ok(Arc::clone(operator));
        }
        let sort = Arc::clone(operator).reset_state()?;
        for (old, new) in operator.dynamic_expressions_produced().iter().zip(sort.dynamic_expressions_produced()) {
            if let Some(pushed) = self.dynamic.iter().find(|pushed| pushed.expression_id() == old.expression_id()) {
                dynamic.push(new.with_new_children(pushed.children().into_iter().cloned().collect())?);
            }
        }
        Ok(sort)
    }

    /// Builds a scan that reads `files` in up to `partitions` partitions, and merges their rows into one partition.
    fn scan(&self, source: CachedSource, files: Vec<PartitionedFile>, partitions: usize) -> Plan {
        let mut groups = FileGroup::new(files).split_files(partitions);
        if groups.len() < partitions {
            groups =
                FileGroupPartitioner::new().with_target_partitions(partitions).repartition_file_groups(&groups).unwrap_or(groups);
        }
        let is_parallel = groups.len() > 1;
        let statistics = Statistics::new_unknown(source.table_schema().table_schema());
        let config = FileScanConfigBuilder::new(ObjectStoreUrl::local_filesystem(), Arc::new(source));
        let config = config.with_file_groups(groups).with_statistics(statistics).with_limit(self.limit);
        let scan = DataSourceExec::from_data_source(config.build());
        if is_parallel { Arc::new(CoalescePartitionsExec::new(scan).with_fetch(self.limit)) } else { scan }
    }
}

fn with_input(operator: &Plan, input: &Plan) -> Result<Plan> {
    Arc::clone(operator).replace_children(vec![Arc::clone(input)], ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep))
}

/// The scan below a chain of operators.
#[derive(Debug)]
pub struct OnlyScan(Plan);

impl OnlyScan {
    /// Finds the scan at the bottom of a plan, or returns `None` if the lowest operator is not a scan of a cache.
    pub fn of(plan: &Plan) -> Option<Self> {
        let lowest = std::iter::successors(Some(plan), |plan| plan.children().first().copied()).last()?;
        cached_scan(&**lowest).map(|_| Self(Arc::clone(lowest)))
    }

    /// Returns the total size in bytes of the scan's files that remain after pruning.
    pub fn file_bytes(&self) -> u64 {
        let groups = cached_scan(&*self.0).into_iter().flat_map(|(config, _)| &config.file_groups);
        groups.flat_map(FileGroup::iter).map(PartitionedFile::effective_size).sum()
    }

    /// Returns whether the scan returns partial aggregation results instead of table rows.
    pub fn reads_states(&self) -> bool {
        cached_scan(&*self.0).is_some_and(|(_, source)| source.aggregate.is_some())
    }

    /// Returns the number of rows that the scan has returned so far. If the scan aggregates, these are rows of partial results.
    pub fn output_rows(&self) -> usize {
        self.0.metrics().and_then(|metrics| metrics.output_rows()).unwrap_or(0)
    }
}
