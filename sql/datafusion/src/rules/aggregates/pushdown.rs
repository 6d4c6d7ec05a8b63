//! The rule that pushes partial aggregates into scans, so that the cache computes them.

use std::sync::Arc;

use arrow::datatypes::{Field, Schema};
use datafusion::common::Statistics;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfigBuilder, FileSource as _};
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::union::UnionExec;
use datafusion::physical_plan::{ExecutionPlan as _, ExecutionPlanProperties as _};
use flightcache_dialect::PhysicalRule;
use flightcache_dialect::walk::for_each_physical;
use flightcache_frontend::markers::unhidden;

use super::estimate::Estimator;
use super::expressions::{cannot_fail, column, columns, inlined, is_finer_key};
use super::grouping::{FinerKeys, Grouping, replace_parts};
use super::scan_rows::{ScanRows, passed_on};
use super::{Expr, Plan};
use crate::expressions::calendar::may_reach_distant_times;
use crate::expressions::fields::{has_costly_call, may_have_call, name_of_call};
use crate::scan::spread::InStages;
use crate::wire::aggregate::{PushedAggregate, can_say};

/// Minimum number of input rows per group for pushing an aggregate into a scan. If there are known to be fewer, the scan returns
/// plain rows, because grouping twice would gain little.
const MIN_REDUCTION: f64 = 2.0;
/// If a scan request reads fewer rows than this, an aggregate may be pushed into it even if grouping barely reduces the rows.
/// The wasted work is negligible.
const SMALL_REQUEST_ROWS: f64 = 65_536.0;
/// Minimum estimated number of input rows per group for pushing an aggregate into a scan, if the scan groups by finer keys than
/// the statement does.
const MIN_FINER_REDUCTION: f64 = 8.0;
/// Minimum estimated number of input rows per group for pushing an aggregate into a sorted scan. The threshold is high because
/// the pushdown loses the order, so that the groups need an extra sort.
const MIN_SORTED_REDUCTION: f64 = 32.0;

/// Replaces a partial aggregate over a scan by a scan that returns the aggregate's states, which the cache computes.
///
/// This rule must run after all other rules, which do not understand such scans.
/// [`with_physical_optimizer_rule`](datafusion::execution::session_state::SessionStateBuilder::with_physical_optimizer_rule) puts
/// it there.
pub const AGGREGATE_PUSHDOWN: PhysicalRule = PhysicalRule::Whole("flightcache_aggregate_pushdown", |plan, config| {
    let mut dropped_filters = Vec::new();
    for_each_physical(&plan, |node| {
        if node.is::<SortExec>() || node.is::<AggregateExec>() {
            dropped_filters.extend(node.dynamic_expressions_produced().iter().filter_map(|filter| filter.expression_id()));
        }
    });
    let push = |node: Plan| {
        Ok(match node.downcast_ref::<AggregateExec>().and_then(|aggregate| pushed(aggregate, &dropped_filters, config)) {
            Some(pushed) => Transformed::yes(pushed),
            None => Transformed::no(node),
        })
    };
    plan.transform_up(push).data()
});

/// Returns a replacement for `aggregate` in which the cache does the partial aggregation, or `None` if the cache cannot.
fn pushed(aggregate: &AggregateExec, dropped_filters: &[u64], config: &ConfigOptions) -> Option<Plan> {
    let merging = match aggregate.mode() {
        AggregateMode::Partial => None,
        AggregateMode::Single => Some(AggregateMode::Final),
        AggregateMode::SinglePartitioned => Some(AggregateMode::FinalPartitioned),
        AggregateMode::Final | AggregateMode::FinalPartitioned | AggregateMode::PartialReduce => return None,
    };
    let order = aggregate.properties().output_ordering();
    let pushdown = Pushdown {
        dropped_filters,
        enough_groups: aggregate.limit_options().filter(|limit| limit.descending().is_none()).map(|limit| limit.limit()),
        is_ordered: order.is_some(),
        in_stages: InStages::of(config).is_some(),
    };
    let mut states = pushdown.states(&Grouping::of(aggregate)?, aggregate.input())?;
    // An operator above may rely on the order of the groups, so sort the partial results. The original sort expressions still
    // apply, because the key columns have not moved.
    if let Some(order) = order {
        let keys = aggregate.group_expr().output_exprs();
        order.iter().all(|sort| keys.contains(&sort.expr)).then_some(())?;
        states = Arc::new(SortExec::new(order.clone(), states).with_preserve_partitioning(true));
    }
    merging.map_or(Some(Arc::clone(&states)), |mode| merged(aggregate, states, mode))
}

/// Builds the final step that merges `states`, to replace an aggregate that was planned as a single step.
fn merged(single: &AggregateExec, states: Plan, mode: AggregateMode) -> Option<Plan> {
    if states.output_partitioning().partition_count() != 1 {
        return None;
    }
    let aggregates = single.aggr_expr().to_vec();
    let filters = single.filter_expr().to_vec();
    let merged =
        AggregateExec::try_new(mode, single.group_expr().as_final(), aggregates, filters, states, single.input_schema()).ok()?;
    let order = single.properties().output_ordering().into_iter().flatten().cloned();
    let is_alike = merged.schema() == single.schema() && merged.properties().eq_properties.ordering_satisfy(order).ok()?;
    is_alike.then(|| Arc::new(merged.with_limit_options(single.limit_options())) as _)
}

/// The context for pushing down one aggregate.
struct Pushdown<'a> {
    /// Ids of the dynamic filters to remove from a scan once it computes the partial aggregate.
    ///
    /// These filters come from sorts and aggregates above the scan. They get their values only after the scan has finished, so
    /// they cannot help it. They would also prevent the reuse of its results.
    dropped_filters: &'a [u64],
    /// Number of groups after which the aggregate may stop early, as in `SELECT DISTINCT a FROM t LIMIT 10`. `None` if all
    /// groups are needed.
    enough_groups: Option<usize>,
    /// Whether the aggregate returns its groups in order.
    is_ordered: bool,
    in_stages: bool,
}

impl Pushdown<'_> {
    /// Builds a plan that computes the partial aggregate `grouping` inside the scans of the input plan `rows`. Returns `None`
    /// if no scan can compute it.
    fn states(&self, grouping: &Grouping, rows: &Plan) -> Option<Plan> {
        if let Some(scan) = ScanRows::of(rows) {
            return self.of_scan(grouping, &rows.schema(), &scan);
        }
        if let Some(projection) = rows.downcast_ref::<ProjectionExec>() {
            let inputs: Vec<_> = projection.projection_expr().expr_iter().map(unhidden).collect();
            return self.states(&grouping.inlined(&inputs)?, projection.input());
        }
        if let Some(union) = rows.downcast_ref::<UnionExec>() {
            let mut is_pushed = false;
            let branch = |branch: &Plan| {
                let grouping = grouping.inlined(&columns(&branch.schema()))?;
                let states = self.states(&grouping, branch);
                is_pushed |= states.is_some();
                states.or_else(|| Some(Arc::new(grouping.partial(Arc::clone(branch))?)))
            };
            let branches = union.inputs().iter().map(branch).collect::<Option<_>>()?;
            return UnionExec::try_new(branches).ok().filter(|_| is_pushed);
        }
        self.states(grouping, passed_on(rows)?)
    }

    /// Builds a scan that computes the partial aggregate `grouping` in the cache, if that is worthwhile. `grouping` refers to the
    /// columns of `scan`, which have the schema `rows`.
    fn of_scan(&self, grouping: &Grouping, rows: &Schema, scan: &ScanRows<'_>) -> Option<Plan> {
        let over_table = grouping.inlined(&scan.columns)?;
        let estimator = Estimator::new(scan, scan.config.file_groups.len());
        let is_known_to_reduce =
            |grouping: &Grouping, by: f64| estimator.as_ref().is_some_and(|known| known.least_reduction(grouping) >= by);
        let may_end_early = |enough: usize| estimator.as_ref().is_none_or(|known| known.most_groups(&over_table) > enough as f64);
        let hardly_reduces =
            |known: &Estimator<'_>| known.rows >= SMALL_REQUEST_ROWS && known.most_reduction(&over_table) < MIN_REDUCTION;
        let column_statistics = |column: usize| scan.config.statistics().column_statistics.get(column).cloned();
        let mut computed = over_table.keys.iter().map(|(key, _)| key).chain(over_table.operands()).chain(&scan.filters);
        let is_local = self.in_stages || scan.source.is_local();
        if scan.has_hidden_rows
            || computed.any(|expr| may_reach_distant_times(expr, &column_statistics))
            || self.enough_groups.is_some_and(may_end_early)
            || estimator.as_ref().is_some_and(hardly_reduces)
            // Skip the pushdown for a local cache if a key is sparse, like a random id. The cache groups such keys no faster,
            // and there is no network transfer to save.
            || (is_local && estimator.as_ref().is_some_and(|known| known.has_sparse_key(&over_table)))
            || (self.is_ordered && !is_known_to_reduce(&over_table, MIN_SORTED_REDUCTION))
        {
            return None;
        }
        let direct = || scan.filters.is_empty().then(|| self.scan_of_states(grouping, rows, &scan.columns, scan))?;
        let finer = || self.by_finer_keys(grouping, &over_table, scan, estimator.as_ref()?);
        // An expensive key over a column with few values is cheaper to compute once per group than once per row.
        if over_table.keys.iter().any(|(key, _)| has_costly_call(key)) {
            finer().or_else(direct)
        } else {
            direct().or_else(finer)
        }
    }

    /// Pushes an aggregate into the scan although the server cannot evaluate all its keys and filters.
    ///
    /// The scan groups by the parts that the server can evaluate. For `GROUP BY f(a)` with an unsupported `f`, it groups by
    /// `a`, and `f` is applied to the partial results.
    fn by_finer_keys(
        &self,
        grouping: &Grouping,
        over_table: &Grouping,
        scan: &ScanRows<'_>,
        known: &Estimator<'_>,
    ) -> Option<Plan> {
        let table = &scan.source.table;
        let is_key = |part: &Expr| is_finer_key(part, &table.schema) && can_say(part, table);
        let mut finer = FinerKeys::default();
        let filters = scan.filters.iter().map(|filter| finer.split(filter, &is_key)).collect::<Option<Vec<_>>>()?;
        let keys = over_table.keys.iter().map(|(key, _)| finer.split(key, &is_key)).collect::<Option<Vec<_>>>()?;
        let finer_grouping = over_table.by(&finer);
        let may_fail = !filters.is_empty() && !over_table.operands().all(|operand| cannot_fail(operand, &table.schema));
        let may_fail = may_fail || !known.is_in_range(&finer_grouping);
        // Require at least one group key. Without keys, the pushed-down aggregate would emit a row even for an empty input.
        if may_fail || finer.len() == 0 || !grouping.may_refine() || known.least_reduction(&finer_grouping) < MIN_FINER_REDUCTION
        {
            return None;
        }
        let mut states = self.scan_of_states(&finer_grouping, &table.schema, &columns(&table.schema), scan)?;
        for filter in filters {
            states = Arc::new(FilterExec::try_new(filter, states).ok()?);
        }
        grouping.projected(keys, finer.states(&states.schema()), states)
    }

    /// Builds a scan that computes the partial aggregate `grouping`. `inputs` computes the aggregate's input columns from the
    /// table's columns, and `rows` is the schema of these input columns.
    fn scan_of_states(&self, grouping: &Grouping, rows: &Schema, inputs: &[Expr], scan: &ScanRows<'_>) -> Option<Plan> {
        let estimator = Estimator::new(scan, scan.config.file_groups.len());
        let most_states = estimator.zip(grouping.inlined(inputs)).map(|(known, over_table)| known.most_groups(&over_table));
        // The scan exposes each expensive function call as a column, so add each such call to the aggregate's inputs.
        let mut inputs = inputs.to_vec();
        let mut fields = rows.fields().to_vec();
        let mut as_input = |part: &Expr| {
            if !may_have_call(part) {
                return Some(Arc::clone(part));
            }
            let call = inlined(part, &inputs).filter(|call| name_of_call(call, scan.source.table.schema.fields()).is_some())?;
            let column = Column::new(&format!("__call_{}", inputs.len()), inputs.len());
            fields.push(Arc::new(Field::new(column.name(), part.data_type(rows).ok()?, true)));
            inputs.push(call);
            Some(Arc::new(column) as Expr)
        };
        let grouping = grouping.rewritten(&mut |expr| replace_parts(expr, &mut as_input))?;
        let rows = &Schema::new(fields);
        let used = grouping.columns();
        let narrow = Arc::new(rows.project(&used).ok()?);
        let mut renumbered = columns(rows);
        for (at, &input) in used.iter().enumerate() {
            renumbered[input] = column(&narrow, at);
        }
        let partial = grouping.inlined(&renumbered)?.partial(Arc::new(EmptyExec::new(narrow)))?;
        let inputs: Vec<_> = used.iter().map(|&input| Arc::clone(&inputs[input])).collect();
        let mut source = scan.source.aggregated(PushedAggregate::new(&inputs, &partial, &scan.source.table)?);
        source.most_states = most_states;
        let is_dropped = |expr: &Expr| Ok(expr.expression_id().is_some_and(|id| self.dropped_filters.contains(&id)));
        source.dynamic.retain(|filter| !filter.exists(is_dropped).unwrap_or(false));
        // Clear each file's statistics and ordering. They describe its rows, but the scan now returns partial aggregation
        // results.
        let file = |file: &PartitionedFile| PartitionedFile { statistics: None, ordering: None, ..file.clone() };
        let groups = scan.config.file_groups.iter().map(|group| FileGroup::new(group.iter().map(file).collect())).collect();
        let statistics = Statistics::new_unknown(source.table_schema().table_schema());
        let config = FileScanConfigBuilder::new(scan.config.object_store_url.clone(), Arc::new(source))
            .with_file_groups(groups)
            .with_statistics(statistics)
            .with_expr_adapter(scan.config.expr_adapter_factory.clone());
        Some(DataSourceExec::from_data_source(config.build()))
    }
}
