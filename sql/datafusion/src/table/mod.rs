//! The `TableProvider` for a cached object, prefix or glob.

mod file_columns;
pub mod identifiers;
mod lookup;
mod row_count;
mod statement_snapshots;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use arrow::compute::SortOptions;
use arrow::datatypes::{Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, DFSchema, Result, Statistics};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfig, FileScanConfigBuilder};
use datafusion::datasource::source::DataSourceExec;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::logical_expr::{Expr, SortExpr, TableProviderFilterPushDown, TableType};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::{LexOrdering, PhysicalExpr, PhysicalSortExpr, create_lex_ordering};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::empty::EmptyExec;
use flightcache_frontend::to_datafusion;
use flightcache_macros::async_impl;
use flightcache_proto::action::SortedBy;
use flightcache_proto::{Error, ErrorKind};
use parking_lot::Mutex;

use self::file_columns::as_cached;
pub(crate) use self::file_columns::{is_cached, with_file_names, with_function_columns};
use self::statement_snapshots::StatementSnapshots;
use crate::metadata::file_statistics::FileStatistics;
use crate::metadata::snapshot::TableSnapshot;
use crate::scan::cache::Cache;
use crate::scan::source::{CachedSource, GenericScan, cached_scan};

/// Maximum number of per-file column statistics (files times columns) that a scan gives `DataFusion`. Above this limit, it gives
/// only those that are needed to order the files.
const MAX_FILE_STATISTICS: usize = 1 << 15;

/// A table that is read through a cache. Its schema is fixed when it is opened, and each query looks up its objects again.
pub struct CachedTable {
    pub(crate) cache: Arc<dyn Cache>,
    url: String,
    schema: SchemaRef,
    /// The declared sort orders of the rows within each object.
    sorted_by: Vec<Vec<SortExpr>>,
    /// The most recent snapshot of the table.
    known: Mutex<Arc<TableSnapshot>>,
    statements: Arc<StatementSnapshots>,
    /// The filters that were used to select the objects in `known`. Set only for a table returned by [`Self::described_for`].
    described_filters: Option<Vec<Arc<dyn PhysicalExpr>>>,
    /// The filters that were passed to [`Self::hiding`]. The planner does not see them, so its plan can be reused with other
    /// filter values.
    hidden_filters: Option<Vec<Arc<dyn PhysicalExpr>>>,
}

impl CachedTable {
    /// Opens the table at a URL, which names an object, a prefix or a glob. `url` may also be the name of a table on the server.
    pub async fn open(cache: Arc<dyn Cache>, url: &str) -> Result<Self> {
        let known = Arc::new(TableSnapshot::open(&cache, url).await?);
        Ok(Self {
            cache,
            url: url.to_owned(),
            schema: Arc::clone(&known.schema),
            sorted_by: Vec::new(),
            known: Mutex::new(known),
            statements: Arc::default(),
            described_filters: None,
            hidden_filters: None,
        })
    }

    /// Returns a copy of the table that declares the rows of each object to be sorted by `orders`, as `file_sort_order` does for
    /// listing tables.
    #[must_use]
    pub fn sorted_by(&self, orders: Vec<Vec<SortExpr>>) -> Self {
        Self {
            cache: Arc::clone(&self.cache),
            url: self.url.clone(),
            schema: Arc::clone(&self.schema),
            sorted_by: orders,
            known: Mutex::new(self.known()),
            statements: Arc::clone(&self.statements),
            described_filters: None,
            hidden_filters: None,
        }
    }

    /// Returns a copy of the table for one scan of the statement that `state` plans.
    ///
    /// The copy's statistics cover the objects that the scan may read, even if this table was opened without objects. The scan
    /// does not look up these objects again, so do not use the copy for another statement.
    pub async fn described_for(&self, state: &dyn Session, columns: Option<&Vec<usize>>, filters: &[Expr]) -> Result<Self> {
        let filters = self.physical_filters(state, filters)?;
        let known = Mutex::new(self.snapshot(state, columns, &filters).await?);
        Ok(Self { known, described_filters: Some(filters), ..self.sorted_by(self.sorted_by.clone()) })
    }

    /// Loads the statistics of `columns`, or of all columns if `None`, into a cached table. The server's own tables load
    /// statistics only on demand.
    pub async fn load_statistics(table: &dyn TableProvider, columns: Option<&Vec<usize>>) -> Result<()> {
        let Some(table) = as_cached(table) else { return Ok(()) };
        let known = table.known().with_columns(table.or_all(columns)).await?;
        *table.known.lock() = known;
        Ok(())
    }

    /// Plans a scan of all columns, for a caller that will push `filters` and a projection to `columns` into it.
    ///
    /// The returned scan applies neither the filters nor the projection. They are used only to select its objects, and to tell
    /// the server what will be read.
    pub async fn scan_to_narrow(
        &self,
        state: &dyn Session,
        columns: Option<&Vec<usize>>,
        filters: &[Arc<dyn PhysicalExpr>],
    ) -> Result<Arc<dyn ExecutionPlan>> {
        self.plan(state, columns, filters, None, None).await
    }

    /// Returns a copy of the table for building a reusable, single-partition `GenericPlan`. The planner does not see
    /// `filters`. They only select the files from which the table's size is estimated.
    #[must_use]
    pub fn hiding(&self, filters: Vec<Arc<dyn PhysicalExpr>>) -> Self {
        Self { hidden_filters: Some(filters), ..self.sorted_by(Vec::new()) }
    }

    async fn generic_scan(
        &self,
        state: &dyn Session,
        columns: Option<&Vec<usize>>,
        hidden: &[Arc<dyn PhysicalExpr>],
        filters: Vec<Arc<dyn PhysicalExpr>>,
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = self.plan(state, columns, &[hidden, &filters].concat(), columns, limit).await?;
        let Some((config, source)) = cached_scan(&*plan) else { return Ok(plan) };
        let mut statistics = config.statistics().to_inexact();
        for column in &mut statistics.column_statistics {
            *column = ColumnStatistics::new_unknown().with_distinct_count(column.distinct_count);
        }
        let mut source = source.clone();
        source.generic = Some(GenericScan::Planned(columns.cloned(), filters));
        let config = FileScanConfigBuilder::from(config.clone()).with_source(Arc::new(source));
        Ok(DataSourceExec::from_data_source(config.with_output_ordering(Vec::new()).with_statistics(statistics).build()))
    }

    fn or_all(&self, columns: Option<&Vec<usize>>) -> BTreeSet<usize> {
        columns.map_or_else(|| (0..self.schema.fields().len()).collect(), |columns| columns.iter().copied().collect())
    }

    /// Returns a current snapshot with statistics for `columns`, for the columns in `filters`, and for the sort columns.
    pub(crate) async fn snapshot(
        &self,
        state: &dyn Session,
        columns: Option<&Vec<usize>>,
        filters: &[Arc<dyn PhysicalExpr>],
    ) -> Result<Arc<TableSnapshot>> {
        let now = self.look_up(state, columns, filters).await?;
        let mut used = self.or_all(columns);
        used.extend(filters.iter().flat_map(collect_columns).map(|column| column.index()));
        used.extend(&now.objects.sort_columns);
        let declared = self.sorted_by.iter().flatten().flat_map(|sort| sort.expr.column_refs());
        used.extend(declared.filter_map(|column| self.schema.index_of(&column.name).ok()));
        now.with_columns(used).await
    }

    /// Looks up the current objects for a scan with these `columns` and `filters`.
    async fn look_up(
        &self,
        state: &dyn Session,
        columns: Option<&Vec<usize>>,
        filters: &[Arc<dyn PhysicalExpr>],
    ) -> Result<Arc<TableSnapshot>> {
        if self.described_filters.as_deref() == Some(filters) {
            return Ok(self.known());
        }
        let pinned = self.statements.pinned(state);
        let now = Arc::new(self.known().for_scan(&self.cache, pinned.as_deref(), columns, filters).await?);
        if now.schema.fields() != self.schema.fields() {
            let message = format!("{}: it has another schema than when it was opened; open it again", self.url);
            return Err(to_datafusion(Error::new(ErrorKind::Changed, message)));
        }
        if now.pinned.is_some() && pinned.is_none() {
            self.statements.note(state, &now);
        }
        // Store the new snapshot for later use, except in three cases. A filtered snapshot may lack objects. A snapshot that
        // pins a table version must not outlive its plans. Inside the server, an existing snapshot is still valid for the
        // statement, and replacing it would discard its loaded statistics.
        if filters.is_empty() && now.pinned.is_none() && (now.source.is_none() || self.known().is_undescribed) {
            *self.known.lock() = Arc::clone(&now);
        }
        Ok(now)
    }

    /// Plans a scan that returns `projection`. `columns` and `filters` select the current objects and the statistics to load.
    async fn plan(
        &self,
        state: &dyn Session,
        columns: Option<&Vec<usize>>,
        filters: &[Arc<dyn PhysicalExpr>],
        projection: Option<&Vec<usize>>,
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let now = self.snapshot(state, columns, filters).await?;
        let objects = now.may_pass(filters);
        if objects.is_empty() {
            let schema =
                projection.map_or_else(|| Ok(Arc::clone(&self.schema)), |columns| self.schema.project(columns).map(Arc::new))?;
            return Ok(Arc::new(EmptyExec::new(schema)));
        }
        let mut ordering = create_lex_ordering(&self.schema, &self.sorted_by, state.execution_props())?;
        if self.sorted_by.is_empty() {
            ordering.extend(order_of_all(&self.schema, objects.iter().map(|&at| &now.objects.all[at].sorted_by[..])));
        }
        let statistics = now.merged(&objects);
        if objects.len() > 1 {
            // Objects are ordered by their minimum and maximum, which do not account for NULL and NaN.
            ordering.retain(|order| order.iter().all(|sort| has_bounds_only(&sort.expr, &self.schema, &statistics)));
        }
        let mut width = now.loaded_width();
        if objects.len() * width > MAX_FILE_STATISTICS {
            let sorted = ordering.iter().flat_map(|order| order.iter()).flat_map(|sort| collect_columns(&sort.expr));
            width = sorted.map(|column| column.index() + 1).max().unwrap_or(0);
        }
        let files = objects.iter().map(|&at| file(&now, at, width)).collect();
        let source = Arc::new(CachedSource::new(Arc::clone(&self.cache), now));
        let config = FileScanConfigBuilder::new(ObjectStoreUrl::local_filesystem(), source)
            .with_file_groups(self.groups(files, ordering.first(), state))
            .with_output_ordering(ordering)
            .with_statistics(statistics)
            .with_projection_indices(projection.cloned())?
            .with_limit(limit)
            .build();
        Ok(DataSourceExec::from_data_source(config))
    }

    /// Distributes files over partitions. With `split_file_groups_by_statistics`, the files of each partition follow each other
    /// in `order`, if statistics allow it.
    fn groups(&self, files: Vec<PartitionedFile>, order: Option<&LexOrdering>, state: &dyn Session) -> Vec<FileGroup> {
        let partitions = state.config().target_partitions();
        let files = FileGroup::new(files);
        if let Some(order) = order.filter(|_| state.config_options().execution.split_file_groups_by_statistics) {
            let split = FileScanConfig::split_groups_by_statistics_with_target_partitions;
            let groups = split(&self.schema, std::slice::from_ref(&files), order, partitions);
            if let Some(groups) = groups.ok().filter(|groups| groups.len() <= partitions) {
                return groups;
            }
        }
        files.split_files(partitions)
    }

    /// Converts filters to physical expressions. A filter that cannot be converted is omitted, and is evaluated above the scan.
    fn physical_filters(&self, state: &dyn Session, filters: &[Expr]) -> Result<Vec<Arc<dyn PhysicalExpr>>> {
        let schema = DFSchema::try_from(Arc::clone(&self.schema))?;
        Ok(filters.iter().filter_map(|filter| state.create_physical_expr(filter.clone(), &schema).ok()).collect())
    }

    fn known(&self) -> Arc<TableSnapshot> {
        Arc::clone(&self.known.lock())
    }
}

impl fmt::Debug for CachedTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CachedTable({})", self.url)
    }
}

#[async_impl]
impl TableProvider for CachedTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn statistics(&self) -> Option<Statistics> {
        Some(self.known().statistics())
    }

    /// Reports all filters as inexact, although the scan may evaluate them.
    ///
    /// Join selection relies on the selectivity of the filters above scans, so filters move into scans only later, when the
    /// physical plan is optimised.
    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; filters.len()])
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        if let Some(hidden) = &self.hidden_filters {
            return self.generic_scan(state, projection, hidden, self.physical_filters(state, filters)?, limit).await;
        }
        if let Some(rows) = limit.filter(|&rows| rows > 0 && filters.is_empty())
            && let Some(first) = self.known().for_rows(&self.cache, rows).await?
        {
            let known = Mutex::new(Arc::new(first));
            let first = Self { known, described_filters: Some(Vec::new()), ..self.sorted_by(self.sorted_by.clone()) };
            return first.plan(state, projection, &[], projection, limit).await;
        }
        self.plan(state, projection, &self.physical_filters(state, filters)?, projection, limit).await
    }
}

/// Returns the longest sort order that the metadata of all these objects declares.
fn order_of_all<'a>(schema: &Schema, objects: impl Iterator<Item = &'a [SortedBy]>) -> Option<LexOrdering> {
    let common = |a: &'a [SortedBy], b: &'a [SortedBy]| &a[..a.iter().zip(b).take_while(|(a, b)| a == b).count()];
    let by = objects.reduce(common)?.iter().map_while(|by| {
        let index = by.column as usize;
        let column = Column::new(schema.fields().get(index)?.name(), index);
        let options = SortOptions { descending: by.descending, nulls_first: by.nulls_first };
        Some(PhysicalSortExpr::new(Arc::new(column), options))
    });
    LexOrdering::new(by.collect::<Vec<_>>())
}

/// Returns whether an expression is a column whose values all lie between its minimum and maximum, so that it has no NULL and no
/// NaN.
fn has_bounds_only(expr: &Arc<dyn PhysicalExpr>, schema: &Schema, statistics: &Statistics) -> bool {
    expr.downcast_ref::<Column>().is_some_and(|column| {
        let nulls = statistics.column_statistics.get(column.index()).map(|column| column.null_count);
        nulls == Some(Precision::Exact(0)) && !schema.field(column.index()).data_type().is_floating()
    })
}

/// Returns the plan's file for the object at index `at`, with statistics for the first `columns` columns.
pub(crate) fn file(table: &Arc<TableSnapshot>, at: usize, columns: usize) -> PartitionedFile {
    let object = &table.objects.all[at];
    let path = object.url.split_once("://").map_or(object.url.as_str(), |(_, path)| path);
    PartitionedFile::new(path.trim_start_matches('/'), object.bytes.max(1))
        .with_statistics(Arc::new(table.of_object(at, columns)))
        .with_extension(Arc::clone(object))
        .with_extension(FileStatistics::InTable(Arc::clone(table), at))
}
