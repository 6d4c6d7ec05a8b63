//! Tells a scan that only the first rows of an order are wanted. The sort stays above it, and puts them in order.

use std::sync::Arc;

use arrow::compute::SortOptions;
use arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfig};
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ExecutionPlan, Partitioning};
use flightcache_dialect::PhysicalRule;
use flightcache_frontend::markers::{Marker, unhidden};

use crate::scan::order::ReadOrder;
use crate::scan::runs::runs;
use crate::scan::source::cached_scan;
use crate::wire::top::{MAX_TOP_ROWS, Top};

type Plan = Arc<dyn ExecutionPlan>;

/// The optimizer rule that makes a client's scans read only the top rows. It must run after all rules that change scans.
pub const SCAN_TOP_ROWS: PhysicalRule = PhysicalRule::Whole("flightcache_scan_top_rows", |plan, _| {
    plan.transform_down(|plan| Ok(with_top_scan(&plan).map_or(Transformed::no(plan), Transformed::yes))).data()
});

/// A sort key, identified by its column index in the output of an operator.
#[derive(Clone, Copy)]
struct Key {
    column: usize,
    options: SortOptions,
    is_canonical: bool,
}

impl Key {
    /// Traces this sort key through `expr`, the projection expression that computes it, and returns the key for the
    /// projection's input. Returns `None` unless `expr` is a column, possibly wrapped in our marker functions.
    fn through(self, expr: &Arc<dyn PhysicalExpr>) -> Option<Self> {
        let expr = unhidden(Arc::clone(expr));
        match Marker::of_physical(&expr) {
            Some((Marker::Canonical, inner)) => Self { is_canonical: true, ..self }.through(inner),
            Some((Marker::Opaque, inner)) => self.through(inner),
            _ => Some(Self { column: expr.downcast_ref::<Column>()?.index(), ..self }),
        }
    }

    fn supports(self, data_type: &DataType) -> bool {
        Top::supports_key(data_type) && (self.is_canonical || !data_type.is_floating())
    }
}

/// Pushes a sort with a limit into the scan below it. Returns `None` unless the sort keys are columns of the scan, and the scan's
/// server can find top rows.
pub(crate) fn with_top_scan(plan: &Plan) -> Option<Plan> {
    let sort = plan.downcast_ref::<SortExec>()?;
    let rows = sort.fetch().filter(|rows| (1..=MAX_TOP_ROWS).contains(rows))?;
    let keys = sort.expr().iter().map(|key| Key { column: 0, options: key.options, is_canonical: false }.through(&key.expr));
    let input = top_scan(sort.input(), &keys.collect::<Option<Vec<_>>>()?, rows)?;
    replace_children_if_necessary(Arc::clone(plan), vec![input]).ok()
}

/// Rewrites `plan` so that its scan requests only the first `rows` rows in the order of `keys`.
///
/// The new plan has one partition, because each of several partitions would have to request that many rows. The cache still
/// reads in parallel.
fn top_scan(plan: &Plan, keys: &[Key], rows: usize) -> Option<Plan> {
    let deals_batches = |spread: &RepartitionExec| matches!(spread.partitioning(), Partitioning::RoundRobinBatch(_));
    if plan.fetch().is_some() {
        return None;
    }
    if plan.is::<CoalescePartitionsExec>() || plan.downcast_ref().is_some_and(deals_batches) {
        return top_scan(plan.children()[0], keys, rows);
    }
    if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        let keys: Vec<Key> = keys.iter().map(|key| key.through(&projection.expr()[key.column].expr)).collect::<Option<_>>()?;
        return replace_children_if_necessary(Arc::clone(plan), vec![top_scan(projection.input(), &keys, rows)?]).ok();
    }
    let (config, source) = cached_scan(&**plan)?;
    let is_plain = source.routed.is_none() && source.aggregate.is_none() && source.join_filters.is_empty();
    let is_supported = source.is_local() || source.cache.finds_top_rows() && source.table.options_version > 0;
    if !is_plain || !is_supported || source.top.is_some() || config.output_partitioning.is_some() || source.names_files() {
        return None;
    }
    let table = &source.table.schema;
    let named = |key: &Key| {
        let key = key.through(&source.projection.source.as_ref().get(key.column)?.expr)?;
        let field = table.fields().get(key.column).filter(|field| key.supports(field.data_type()))?;
        Some((field.name().clone(), key.options))
    };
    let top = Arc::new(Top { keys: keys.iter().map(named).collect::<Option<_>>()?, rows });
    let order = ReadOrder::By { column: top.keys[0].0.clone(), descending: top.keys[0].1.descending };
    let files = order.files(config.file_groups.iter().flat_map(FileGroup::iter).cloned().collect(), table);
    let mut config = FileScanConfig::clone(config);
    // Each request for a group of objects returns its own top rows. The sort's dynamic filter prunes the row groups of later
    // requests.
    config.file_groups = vec![runs(&FileGroup::new(files), source, u64::MAX)];
    config.output_ordering.clear();
    config.file_source = Arc::new(source.of_top(top));
    Some(DataSourceExec::from_data_source(config))
}
