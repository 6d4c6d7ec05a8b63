//! Describes the scans of a plan without their files, so that a server can repeat them on other files.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion::common::ScalarValue;
use datafusion::datasource::physical_plan::FileSource as _;
use datafusion::physical_expr::PhysicalExprRef;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::execution_plan::EmissionType;
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use flightcache_proto::ScanRequest;
use flightcache_proto::predicate::VERSION;

use super::source::cached_scan;
use crate::metadata::snapshot::TableSnapshot;
use crate::wire::predicate::write_for;
use crate::wire::top::Top;

pub struct ScanOutline {
    /// The table, the columns and the aggregation.
    pub request: ScanRequest,
    /// The exact filters, over `schema`.
    pub filters: Vec<PhysicalExprRef>,
    pub schema: SchemaRef,
    pub top: Option<Arc<Top>>,
    table: Option<Arc<TableSnapshot>>,
    /// The metrics of a scan whose reader may skip row groups, and whether a limit may end the scan early.
    skipping: Option<(ExecutionPlanMetricsSet, bool)>,
}

impl ScanOutline {
    pub fn new(request: ScanRequest, filters: Vec<PhysicalExprRef>, schema: SchemaRef) -> Self {
        Self { request, filters, schema, top: None, table: None, skipping: None }
    }

    /// Returns the outlines of a plan's scans, except for those with a limit of their own.
    pub fn all_of(plan: &dyn ExecutionPlan) -> Vec<Self> {
        Self::below(plan, false)
    }

    fn below(plan: &dyn ExecutionPlan, is_limited: bool) -> Vec<Self> {
        let Some((config, source)) = cached_scan(plan) else {
            let is_limited = (is_limited || plan.fetch().is_some()) && plan.properties().emission_type != EmissionType::Final;
            return plan.children().into_iter().flat_map(|child| Self::below(&**child, is_limited)).collect();
        };
        let Some(columns) = source.requested_columns().filter(|_| config.limit.is_none()) else { return Vec::new() };
        let aggregation = source.aggregate.as_ref().map(|pushed| pushed.aggregation.clone());
        let may_skip = source.top.is_none() && (is_limited || !source.dynamic.is_empty() || !source.join_filters.is_empty());
        vec![Self {
            request: ScanRequest { columns: Some(columns), aggregation, ..ScanRequest::new(&source.table.url) },
            filters: source.exact.clone(),
            schema: Arc::clone(&source.table.schema),
            top: source.top.clone(),
            table: Some(Arc::clone(&source.table)),
            skipping: may_skip.then(|| (source.metrics().clone(), is_limited)),
        }]
    }

    /// Encodes some filters as a predicate. Returns `None` if there are none, or if they cannot be encoded.
    pub fn encode(&self, filters: &[PhysicalExprRef]) -> Option<Vec<u8>> {
        Some(write_for(VERSION, filters, [], &self.schema)??.encode().to_bytes())
    }

    /// Returns the greatest value of a filter's column, if the statistics state it.
    pub fn maximum(&self, column: &str) -> Option<ScalarValue> {
        self.table.as_ref()?.column_statistics(self.schema.index_of(column).ok()?)?.max_value.get_value().cloned()
    }

    /// Returns the number of row groups that the finished scan has read, if a join or a limit may have spared it others.
    pub fn spared_after(&self) -> Option<usize> {
        let (metrics, is_limited) = self.skipping.as_ref()?;
        let metrics = metrics.clone_inner();
        let count = |name| metrics.sum_by_name(name).map_or(0, |sum| sum.as_usize());
        (*is_limited || count("row_groups_ruled_out") + count("row_groups_pruned") > 0).then(|| count("row_groups"))
    }
}
