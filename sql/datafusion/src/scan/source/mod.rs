//! Scans of a table in a plan.

mod native_files;
mod routed_files;
mod routed_opener;
mod subqueries;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use arrow::datatypes::{Fields, Schema, SchemaRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, internal_err};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileOpener, FileScanConfig, FileSource, ParquetSource};
use datafusion::datasource::projection::{ProjectionOpener, SplitProjection};
use datafusion::datasource::source::DataSourceExec;
use datafusion::datasource::table_schema::TableSchema;
use datafusion::object_store::ObjectStore;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, DynamicFilterTracking};
use datafusion::physical_expr::projection::{ProjectionExpr, ProjectionExprs};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr, PhysicalSortExpr, conjunction, split_conjunction};
use datafusion::physical_expr_adapter::DefaultPhysicalExprAdapterFactory;
use datafusion::physical_expr_adapter::rewrite::rewrite_file_row_index_expr;
use datafusion::physical_plan::filter_pushdown::{FilterPushdownPropagation, PushedDown};
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use datafusion::physical_plan::sort_pushdown::SortOrderPushdownResult;
use datafusion::physical_plan::{DisplayFormatType, ExecutionPlan, apply_expression_roots};
use flightcache_dialect::walk::for_each_physical;
use flightcache_proto::action::SourcesInfo;
use flightcache_proto::{ScanRequest, predicate};

use self::routed_files::RoutedFiles;
pub(crate) use self::routed_files::file_url;
use self::routed_opener::RoutedOpener;
use crate::expressions::by_value::by_value;
use crate::expressions::calendar::may_reach_distant_times;
use crate::expressions::checked;
use crate::expressions::fields::has_costly_call;
use crate::expressions::file_functions::{ROW_INDEX_COLUMN, calls_file_function, row_index_field};
use crate::expressions::kernels::with_kernels;
use crate::expressions::monotone::implied_ranges;
use crate::metadata::snapshot::TableSnapshot;
use crate::scan::cache::Cache;
use crate::scan::join_keys::ScanFilter;
use crate::scan::opener::Opener;
use crate::scan::order::ReadOrder;
use crate::wire::aggregate::PushedAggregate;
use crate::wire::predicate::write_for;
use crate::wire::top::Top;

/// The `FileSource` that reads a table from the cache, under `DataFusion`'s own `DataSourceExec`.
#[derive(Clone, Debug)]
pub struct CachedSource {
    pub(crate) cache: Arc<dyn Cache>,
    pub(crate) table: Arc<TableSnapshot>,
    /// The files of the original scan, if this scan replaces one of `DataFusion`'s own Parquet scans.
    pub(crate) routed: Option<Arc<RoutedFiles>>,
    /// Schema of the table's rows, even if the scan returns aggregate states.
    rows_schema: TableSchema,
    table_schema: TableSchema,
    pub(crate) projection: SplitProjection,
    /// Filters that the cache evaluates exactly. Only rows that pass all of them are returned.
    pub(crate) exact: Vec<Arc<dyn PhysicalExpr>>,
    /// Filters that an operator above evaluates. The cache also applies the parts that can be encoded.
    pub(crate) dynamic: Vec<Arc<dyn PhysicalExpr>>,
    /// Filters with scalar subqueries. They are treated like `dynamic` once the scan starts and their values are known.
    with_subqueries: Vec<Arc<dyn PhysicalExpr>>,
    /// Filters built from the keys of hash joins above this scan. The scan waits until they are ready, and sends them to the
    /// cache as optional filters.
    pub(crate) join_filters: Vec<ScanFilter>,
    /// The table columns on which a task may add join filters. Their statistics are sent to other nodes with the scan.
    pub(crate) joined_columns: Vec<usize>,
    /// Whether the scan runs on the node of a cluster that owns all its row groups.
    pub(crate) is_at_owner: bool,
    /// The partial aggregate whose states are requested instead of rows.
    pub(crate) aggregate: Option<Arc<PushedAggregate>>,
    /// An upper estimate of the number of groups of `aggregate`, if statistics give one.
    pub(crate) most_states: Option<f64>,
    /// The order in which to read row groups, or `None` for file order.
    pub(crate) order: Option<ReadOrder>,
    /// The order and limit of a top-k sort above the scan, which let the cache omit all other rows.
    pub(crate) top: Option<Arc<Top>>,
    pub(crate) generic: Option<GenericScan>,
    metrics: ExecutionPlanMetricsSet,
}

/// The role of a scan in a generic plan, which is planned once and reused with different filter values.
#[derive(Clone, Debug)]
pub(crate) enum GenericScan {
    /// A template scan that must not be executed, because it lacks the filters that vary between executions. Holds the columns
    /// and filters that the planner passed to the table.
    Planned(Option<Vec<usize>>, Vec<Arc<dyn PhysicalExpr>>),
    Bound,
}

/// Returns the configuration and the source of a scan of a cache, or `None` for any other plan.
pub(crate) fn cached_scan(plan: &dyn ExecutionPlan) -> Option<(&FileScanConfig, &CachedSource)> {
    plan.downcast_ref::<DataSourceExec>()?.downcast_to_file_source::<CachedSource>()
}

impl CachedSource {
    pub(crate) fn new(cache: Arc<dyn Cache>, table: Arc<TableSnapshot>) -> Self {
        let schema = TableSchema::from(Arc::clone(&table.schema));
        Self::over(cache, table, schema)
    }

    fn over(cache: Arc<dyn Cache>, table: Arc<TableSnapshot>, schema: TableSchema) -> Self {
        Self {
            cache,
            table,
            routed: None,
            projection: SplitProjection::unprojected(&schema),
            rows_schema: schema.clone(),
            table_schema: schema,
            exact: Vec::new(),
            dynamic: Vec::new(),
            with_subqueries: Vec::new(),
            join_filters: Vec::new(),
            aggregate: None,
            most_states: None,
            joined_columns: Vec::new(),
            is_at_owner: false,
            order: None,
            top: None,
            generic: None,
            metrics: ExecutionPlanMetricsSet::new(),
        }
    }

    /// Creates a source that reads the files of a native scan, given their object store's URL. Returns `None` if the scan has an
    /// exact filter that cannot be encoded.
    pub(crate) fn routed(cache: &Arc<dyn Cache>, store: &str, server: &SourcesInfo, parquet: &ParquetSource) -> Option<Self> {
        let schema = parquet.table_schema().clone();
        let table = Arc::new(TableSnapshot::of_columns(store, Arc::clone(schema.table_schema()), server));
        let routed = Arc::new(RoutedFiles::new(Arc::clone(cache), store, parquet.clone()));
        let mut source = Self { routed: Some(routed), ..Self::over(Arc::clone(cache), table, schema) };
        source.projection = SplitProjection::new(source.table_schema.file_schema(), parquet.projection()?);
        if let Some(filter) = parquet.filter() {
            let is_exact = parquet.table_parquet_options().global.pushdown_filters;
            if may_reach_distant_times(&filter, &|_| None) {
                return (!is_exact).then_some(source);
            }
            if is_exact && (source.table.predicate_version < predicate::FIRST_VERSION || !source.can_say_too([&filter])) {
                return None;
            }
            // An inexact filter is evaluated again above the scan, so the scan may treat it as optional.
            if is_exact { source.exact.push(filter) } else { source.dynamic.push(filter) }
        }
        Some(source)
    }

    /// Returns the schema of the table's rows, even if the scan returns aggregate states.
    pub(crate) fn rows_schema(&self) -> &TableSchema {
        &self.rows_schema
    }

    /// Returns a copy of this source that requests the results of the partial aggregate `pushed`, instead of table rows.
    pub(crate) fn aggregated(&self, pushed: impl Into<Arc<PushedAggregate>>) -> Self {
        let pushed: Arc<PushedAggregate> = pushed.into();
        Self {
            table_schema: pushed.schema.clone(),
            projection: SplitProjection::unprojected(&pushed.schema),
            aggregate: Some(pushed),
            order: None,
            metrics: ExecutionPlanMetricsSet::new(),
            ..self.clone()
        }
    }

    pub(crate) fn of_top(&self, top: Arc<Top>) -> Self {
        Self { top: Some(top), order: None, ..self.clone() }
    }

    /// Returns a request for the rows that this scan reads, and whether the scan has dynamic or join filters. Returns `None` for
    /// a rerouted native scan.
    pub(crate) fn request(&self, limit: Option<usize>) -> Option<(ScanRequest, bool)> {
        if self.routed.is_some() {
            return None;
        }
        let table = &self.table;
        let columns = self.requested_columns()?;
        let predicate = write_for(table.predicate_version, &self.exact, [], &table.schema)?;
        let request = ScanRequest {
            columns: Some(columns),
            predicate: predicate.map(|typed| typed.encode().to_bytes()),
            limit: limit.map(|limit| limit as u64),
            ..ScanRequest::new(&table.url)
        };
        Some((request, !self.dynamic.is_empty() || !self.join_filters.is_empty()))
    }

    /// Returns the names of the columns and fields that the scan requests.
    pub(crate) fn requested_columns(&self) -> Option<Vec<String>> {
        let (projection, schema) = self.projection_of_fields().ok()?;
        let of_rows = || {
            let names = projection.file_indices.iter().map(|&column| schema.field(column).name().clone());
            names.filter(|name| name != ROW_INDEX_COLUMN).collect()
        };
        Some(self.aggregate.as_ref().map_or_else(of_rows, |pushed| pushed.columns.clone()))
    }

    /// Returns the projection rewritten over the columns and fields that the scan requests, and their schema. The row index
    /// column comes last.
    fn projection_of_fields(&self) -> Result<(SplitProjection, SchemaRef)> {
        let file_schema = self.table_schema.file_schema();
        let is_nested = |&column: &usize| file_schema.field(column).data_type().is_nested();
        let has_calls = self.projection.source.iter().any(|projected| has_costly_call(&projected.expr)) || self.names_files();
        if self.aggregate.is_some() || !(has_calls || self.projection.file_indices.iter().any(is_nested)) {
            return Ok((self.projection.clone(), Arc::clone(file_schema)));
        }
        let (exprs, schema) = self.table.with_field_columns(self.projection.source.expr_iter())?;
        let named = exprs.into_iter().zip(self.projection.source.iter()).map(|(expr, own)| ProjectionExpr::new(expr, &own.alias));
        let with_index = |expr| rewrite_file_row_index_expr(expr, ROW_INDEX_COLUMN, schema.fields().len());
        let projection = ProjectionExprs::new(named).try_map_exprs(with_index)?;
        let fields: Fields = schema.fields().iter().cloned().chain([Arc::new(row_index_field())]).collect();
        let schema = Arc::new(Schema::new_with_metadata(fields, schema.metadata().clone()));
        Ok((SplitProjection::new(&schema, &projection), schema))
    }

    /// Returns a hash of the scan's table, columns, aggregate and filters. It ignores the order of the filters and their
    /// constants.
    pub(crate) fn shape(&self) -> u64 {
        let mut filter_hashes = Vec::new();
        for conjunct in self.exact.iter().flat_map(split_conjunction) {
            let mut hasher = DefaultHasher::new();
            for_each_physical(conjunct, |part| {
                part.downcast_ref::<Column>().map(Column::name).inspect(|name| name.hash(&mut hasher));
                part.downcast_ref::<BinaryExpr>().map(BinaryExpr::op).inspect(|operator| operator.hash(&mut hasher));
            });
            filter_hashes.push(hasher.finish());
        }
        filter_hashes.sort_unstable();
        let aggregation = self.aggregate.as_ref().map(|pushed| &pushed.aggregation);
        let mut hasher = DefaultHasher::new();
        (&self.table.url, &self.projection.file_indices, aggregation, filter_hashes).hash(&mut hasher);
        (self.dynamic.len(), self.join_filters.len()).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns whether the scan's rows come from this process, without crossing a network.
    pub(crate) fn is_local(&self) -> bool {
        self.is_at_owner || self.cache.is_in_process()
    }

    /// Returns whether the scan returns the names of its files, or the indices of rows in them.
    pub(crate) fn names_files(&self) -> bool {
        self.projection.source.iter().any(|projected| calls_file_function(&projected.expr))
    }

    fn all_filters(&self) -> Option<Arc<dyn PhysicalExpr>> {
        let all: Vec<_> = self.exact.iter().chain(&self.dynamic).cloned().collect();
        (!all.is_empty()).then(|| conjunction(all))
    }

    /// Returns whether `filters` can be encoded in one predicate together with the existing exact filters.
    pub(crate) fn can_say_too<'a>(&'a self, filters: impl IntoIterator<Item = &'a Arc<dyn PhysicalExpr>>) -> bool {
        let all: Vec<_> = self.exact.iter().chain(filters).collect();
        write_for(self.table.predicate_version, all, [], &self.table.schema).is_some_and(|predicate| predicate.is_some())
    }

    /// Returns, for each of many filters, whether it can be encoded.
    ///
    /// Returns `None` if there are only a few filters, or if the encodable filters do not fit one predicate. Re-encoding the
    /// growing predicate for each of thousands of filters would take minutes.
    fn sayable_of_many(&self, filters: &[Arc<dyn PhysicalExpr>]) -> Option<Vec<bool>> {
        const MAX_FILTERS_ONE_BY_ONE: usize = 16;
        if filters.len() <= MAX_FILTERS_ONE_BY_ONE {
            return None;
        }
        let alone: Vec<bool> = filters.iter().map(|filter| self.can_say_too([filter])).collect();
        self.can_say_too(filters.iter().zip(&alone).filter(|(_, is_sayable)| **is_sayable).map(|(filter, _)| filter))
            .then_some(alone)
    }
}

impl FileSource for CachedSource {
    fn create_file_opener(
        &self,
        store: Arc<dyn ObjectStore>,
        config: &FileScanConfig,
        partition: usize,
    ) -> Result<Arc<dyn FileOpener>> {
        if let Some(GenericScan::Planned(..)) = self.generic {
            return internal_err!("the scan of a generic plan lacks its filters");
        }
        let limit = config.limit.map(|limit| limit as u64);
        let dynamic = self.dynamic.iter().cloned().chain(self.with_subqueries.iter().filter_map(subqueries::with_values));
        let dynamic: Vec<_> = dynamic.collect();
        if let Some(routed) = &self.routed {
            let source = Self { dynamic, ..self.clone() };
            let routed = Arc::clone(routed);
            let adapters = config.expr_adapter_factory.clone().unwrap_or_else(|| Arc::new(DefaultPhysicalExprAdapterFactory));
            return Ok(Arc::new(RoutedOpener { source, routed, store, adapters, limit, partition }));
        }
        let (projection, with_fields) = self.projection_of_fields()?;
        let (columns, schema) = if let Some(pushed) = &self.aggregate {
            (pushed.columns.clone(), Arc::clone(pushed.schema.table_schema()))
        } else {
            let schema = Arc::new(with_fields.project(&projection.file_indices)?);
            (schema.fields().iter().map(|field| field.name().clone()).collect(), schema)
        };
        let history = self.cache.scan_history().filter(|_| self.top.is_none());
        let opener = Opener {
            is_local: self.is_local(),
            history: history.map(|history| (Arc::clone(history), self.shape())),
            cache: Arc::clone(&self.cache),
            table: Arc::clone(&self.table),
            columns,
            schema,
            order: self.order.clone(),
            top: self.top.clone(),
            aggregation: self.aggregate.as_ref().map(|pushed| pushed.aggregation.clone()),
            exact: self.exact.clone(),
            join_filters: self.join_filters.clone(),
            // A filter above the scan may remove rows, so the scan must not stop at the limit.
            limit: limit.filter(|_| dynamic.is_empty()),
            dynamic,
            metrics: self.metrics.clone(),
            partition,
        };
        let projection = projection.source.try_map_exprs(|expr| Ok(by_value(&expr, &with_fields, with_kernels)))?;
        ProjectionOpener::try_new(SplitProjection::new(&with_fields, &projection), Arc::new(opener), &with_fields)
    }

    fn table_schema(&self) -> &TableSchema {
        &self.table_schema
    }

    /// Returns false for a top-k scan. Each of its file entries represents several objects, and so cannot be split into byte
    /// ranges.
    fn supports_repartitioning(&self) -> bool {
        self.top.is_none()
    }

    /// Ignores the batch size, because the cache sizes its batches by bytes.
    fn with_batch_size(&self, _: usize) -> Arc<dyn FileSource> {
        Arc::new(self.clone())
    }

    /// Returns the scan's filters, which the optimizer may assume to hold for its output.
    ///
    /// Returns `None` if the scan outputs partial aggregation results, because the filters describe its input rows. Also
    /// returns `None` in a reusable plan, whose filter values change between executions.
    fn filter(&self) -> Option<Arc<dyn PhysicalExpr>> {
        if self.aggregate.is_some() || self.generic.is_some() { None } else { self.all_filters() }
    }

    fn projection(&self) -> Option<&ProjectionExprs> {
        Some(&self.projection.source)
    }

    fn metrics(&self) -> &ExecutionPlanMetricsSet {
        &self.metrics
    }

    fn file_type(&self) -> &'static str {
        "flightcache"
    }

    fn fmt_extra(&self, format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let filter = self.all_filters().map(|filter| format!("predicate={filter}"));
        let aggregate = self.aggregate.as_ref().map(ToString::to_string);
        let order = self.order.as_ref().map(|order| format!("read={order}"));
        let keys: Vec<_> = self.join_filters.iter().map(ToString::to_string).collect();
        let keys = (!keys.is_empty()).then(|| format!("join_keys=[{}]", keys.join(", ")));
        for extra in [aggregate, filter, keys, order, self.top.as_ref().map(ToString::to_string)].into_iter().flatten() {
            match format {
                DisplayFormatType::Default | DisplayFormatType::Verbose => write!(f, ", {extra}")?,
                DisplayFormatType::TreeRender => writeln!(f, "{extra}")?,
            }
        }
        Ok(())
    }

    fn try_pushdown_filters(
        &self,
        filters: Vec<Arc<dyn PhysicalExpr>>,
        config: &ConfigOptions,
    ) -> Result<FilterPushdownPropagation<Arc<dyn FileSource>>> {
        let mut source = self.clone();
        let mut answers = Vec::new();
        // Track whether an earlier filter stays above the scan. It may remove the rows on which a later filter's arithmetic would
        // fail, so that later filter must stay too.
        let mut is_one_left = false;
        let sayable = self.sayable_of_many(&filters);
        for (at, filter) in filters.into_iter().enumerate() {
            answers.push(if self.table.predicate_version < predicate::FIRST_VERSION || self.aggregate.is_some() {
                // Either the server supports no predicates, or the filters are over aggregate states.
                PushedDown::No
            } else if may_reach_distant_times(&filter, &|column| self.table.column_statistics(column)) {
                is_one_left = true;
                PushedDown::No
            } else if DynamicFilterTracking::classify(&filter).contains_dynamic_filter() {
                // The dynamic filter of `min` and `max` can skip rows that the result needs, and looks like that of a sort.
                if !config.optimizer.enable_aggregate_dynamic_filter_pushdown {
                    source.dynamic.push(filter);
                }
                PushedDown::No
            } else if !(is_one_left && checked::may_fail(&filter))
                && sayable.as_ref().map_or_else(|| source.can_say_too([&filter]), |sayable| sayable[at])
            {
                source.exact.push(filter);
                PushedDown::Yes
            } else {
                is_one_left = true;
                // The filter itself is not pushed down, but it may imply ranges of columns. Push those, so that the cache can
                // still skip row groups.
                let ranges = implied_ranges(&filter, &self.table.schema);
                source.exact.extend(ranges.filter(|ranges| !source.exact.contains(ranges) && source.can_say_too([ranges])));
                // Only clients need to defer filters with subqueries. The server evaluates a statement's subqueries before it
                // plans the scans.
                if !self.cache.is_in_process()
                    && config.optimizer.enable_dynamic_filter_pushdown
                    && subqueries::has_subquery(&filter)
                {
                    source.with_subqueries.push(filter);
                }
                PushedDown::No
            });
        }
        let filter_count = |source: &Self| source.exact.len() + source.dynamic.len() + source.with_subqueries.len();
        let has_changed = filter_count(&source) > filter_count(self);
        let answer = FilterPushdownPropagation::with_parent_pushdown_result(answers);
        Ok(if has_changed { answer.with_updated_node(Arc::new(source) as Arc<dyn FileSource>) } else { answer })
    }

    fn try_pushdown_projection(&self, projection: &ProjectionExprs) -> Result<Option<Arc<dyn FileSource>>> {
        if self.aggregate.is_some() {
            return Ok(None);
        }
        let projection = self.projection.source.try_merge(projection)?;
        let projection = SplitProjection::new(self.table_schema.file_schema(), &projection);
        Ok(Some(Arc::new(Self { projection, ..self.clone() })))
    }

    fn try_pushdown_sort(
        &self,
        order: &[PhysicalSortExpr],
        properties: &EquivalenceProperties,
    ) -> Result<SortOrderPushdownResult<Arc<dyn FileSource>>> {
        if self.aggregate.is_some() {
            return Ok(SortOrderPushdownResult::Unsupported);
        }
        let read = |order: Option<ReadOrder>| -> Arc<dyn FileSource> {
            Arc::new(Self { order: order.or_else(|| self.order.clone()), ..self.clone() })
        };
        Ok(ReadOrder::for_sort(order, properties)?.map(read))
    }

    fn reorder_files(&self, files: Vec<PartitionedFile>) -> Vec<PartitionedFile> {
        match &self.order {
            Some(order) => order.files(files, self.table_schema.table_schema()),
            None => files,
        }
    }

    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        let projected = self.projection.source.iter().map(|projected| &projected.expr);
        apply_expression_roots(self.exact.iter().chain(&self.dynamic).chain(projected), f)
    }
}
