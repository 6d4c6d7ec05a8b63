//! A table with one more column: the URL of each row's file.
//!
//! The column is part of the scan's projection, where `DataFusion` replaces `input_file_name()` by the path of each file that it opens. So
//! filters and projections of the other columns reach the cache as they do without it.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::{ColumnStatistics, DFSchema, Result, Statistics, internal_datafusion_err, not_impl_err};
use datafusion::datasource::physical_plan::FileScanConfig;
use datafusion::datasource::source::{DataSource as _, DataSourceExec};
use datafusion::functions::core::expr_fn::input_file_name;
use datafusion::logical_expr::{Expr, Operator, TableProviderFilterPushDown, TableType, binary_expr, lit};
use datafusion::object_store::path::Path;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::projection::{ProjectionExpr, ProjectionExprs};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::empty::EmptyExec;
use flightcache_macros::async_impl;
use flightcache_proto::action::TableObject;

use super::CachedTable;
use crate::spread::cached_scan;

#[derive(Debug)]
struct FileNamesTable {
    table: CachedTable,
    /// The table's columns, and then the URL.
    schema: SchemaRef,
}

/// Whether a table is one of a cache, with or without file names.
pub(crate) fn is_cached(table: &dyn TableProvider) -> bool {
    as_cached(table).is_some()
}

pub(super) fn as_cached(table: &dyn TableProvider) -> Option<&CachedTable> {
    table.downcast_ref().or_else(|| Some(&table.downcast_ref::<FileNamesTable>()?.table))
}

/// `None` if it is no table of a cache.
pub(crate) fn with_file_names(table: &Arc<dyn TableProvider>, column: &str) -> Option<Arc<dyn TableProvider>> {
    let table = table.downcast_ref::<CachedTable>()?;
    let fields = table.schema.fields().iter().cloned().chain([Arc::new(Field::new(column, DataType::Utf8, true))]);
    let schema = Arc::new(Schema::new_with_metadata(fields.collect::<Vec<_>>(), table.schema.metadata().clone()));
    Some(Arc::new(FileNamesTable { table: table.sorted_by(table.sorted_by.clone()), schema }))
}

#[async_impl]
impl TableProvider for FileNamesTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn statistics(&self) -> Option<Statistics> {
        Some(self.table.statistics()?.add_column_statistics(ColumnStatistics::new_unknown()))
    }

    /// Those of the URL cannot be bound to the table's own columns, and so choose no objects.
    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        self.table.supports_filters_pushdown(filters)
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let url_column = self.table.schema.fields().len();
        let projection = projection.cloned().unwrap_or_else(|| (0..=url_column).collect());
        let read: Vec<usize> = projection.iter().copied().filter(|&column| column != url_column).collect();
        let filters = self.table.physical_filters(state, filters)?;
        let scan = self.table.plan(state, Some(&read), &filters, None, limit).await?;
        let Some((config, _)) = cached_scan(&*scan) else {
            return Ok(Arc::new(EmptyExec::new(Arc::new(self.schema.project(&projection)?))));
        };
        let mut config = config.clone();
        let scheme = use_literal_paths(&mut config)?;
        let url = binary_expr(lit(scheme), Operator::StringConcat, input_file_name());
        let url = state.create_physical_expr(url, &DFSchema::empty())?;
        let columns = projection.iter().map(|&column| {
            let name = self.schema.field(column).name();
            let expr: Arc<dyn PhysicalExpr> =
                if column == url_column { Arc::clone(&url) } else { Arc::new(Column::new(name, column)) };
            ProjectionExpr::new(expr, name)
        });
        let source = config.try_swapping_with_projection(&ProjectionExprs::new(columns))?;
        Ok(Arc::new(DataSourceExec::new(source.ok_or_else(|| internal_datafusion_err!("a scan did not take its projection"))?)))
    }
}

/// Gives the files their paths as their URLs spell them, without percent-encoding. Returns what precedes each, such as `s3://`.
fn use_literal_paths(config: &mut FileScanConfig) -> Result<String> {
    let mut common: Option<String> = None;
    for group in &mut config.file_groups {
        for at in 0..group.len() {
            let file = &mut group[at];
            let object = file.extension::<Arc<TableObject>>().map(Arc::clone);
            let object = object.ok_or_else(|| internal_datafusion_err!("{}: a file of another table", file.path()))?;
            let path = object.url.split_once("://").map_or(object.url.as_str(), |(_, path)| path).trim_start_matches('/');
            let scheme = &object.url[..object.url.len() - path.len()];
            if common.get_or_insert_with(|| scheme.to_owned()) != scheme {
                return not_impl_err!("the names of files in several kinds of stores, such as {}", object.url);
            }
            file.object_meta.location = Path::parse(path)?;
        }
    }
    Ok(common.unwrap_or_default())
}
