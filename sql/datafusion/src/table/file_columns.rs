//! Adds columns to a table: the URL or the path of each row's file, and the row's index in that file.
//!
//! The added columns are part of the scan's projection. There `DataFusion` replaces `input_file_name()` by the path of each file
//! that it opens, and our source requests `file_row_index()` from the cache. So filters and projections of the other columns
//! reach the cache as usual.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Fields, Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::{ColumnStatistics, DFSchema, Result, Statistics, internal_datafusion_err, not_impl_err};
use datafusion::datasource::physical_plan::FileScanConfig;
use datafusion::datasource::source::{DataSource as _, DataSourceExec};
use datafusion::functions::core::expr_fn::{file_row_index, input_file_name};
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
use crate::expressions::file_functions::{FILE_FUNCTIONS, PATH_COLUMN, ROW_INDEX_COLUMN, row_index_field};
use crate::scan::source::cached_scan;

#[derive(Debug)]
struct FileColumnsTable {
    table: CachedTable,
    /// The table's columns, and then the added ones.
    schema: SchemaRef,
}

/// Returns whether a table is a `CachedTable`, with or without added columns.
pub(crate) fn is_cached(table: &dyn TableProvider) -> bool {
    as_cached(table).is_some()
}

pub(super) fn as_cached(table: &dyn TableProvider) -> Option<&CachedTable> {
    table.downcast_ref().or_else(|| Some(&table.downcast_ref::<FileColumnsTable>()?.table))
}

/// Returns the table with an added column of file URLs, or `None` if it is not a cached table.
pub(crate) fn with_file_names(table: &Arc<dyn TableProvider>, column: &str) -> Option<Arc<dyn TableProvider>> {
    with_fields(&**table, &[Field::new(column, DataType::Utf8, true)])
}

/// Returns `table` with two more columns: the path of each row's file, and the row's index in that file. They supply the
/// results of [`FILE_FUNCTIONS`].
pub(crate) fn with_function_columns(table: &dyn TableProvider) -> Option<Arc<dyn TableProvider>> {
    with_fields(table, &[Field::new(PATH_COLUMN, DataType::Utf8, true), row_index_field()])
}

fn with_fields(table: &dyn TableProvider, added: &[Field]) -> Option<Arc<dyn TableProvider>> {
    let schema = table.schema();
    let table = as_cached(table)?;
    let fields: Fields = schema.fields().iter().cloned().chain(added.iter().cloned().map(Arc::new)).collect();
    let schema = Arc::new(Schema::new_with_metadata(fields, schema.metadata().clone()));
    Some(Arc::new(FileColumnsTable { table: table.sorted_by(table.sorted_by.clone()), schema }))
}

#[async_impl]
impl TableProvider for FileColumnsTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn statistics(&self) -> Option<Statistics> {
        let mut statistics = self.table.statistics()?;
        statistics.column_statistics.resize(self.schema.fields().len(), ColumnStatistics::new_unknown());
        Some(statistics)
    }

    /// Delegates to the wrapped table. Filters on the added columns cannot be bound to its columns, so they prune no objects.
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
        let own = self.table.schema.fields().len();
        let projection = projection.cloned().unwrap_or_else(|| (0..self.schema.fields().len()).collect());
        let read: Vec<usize> = projection.iter().copied().filter(|&column| column < own).collect();
        let scan = self.table.scan(state, Some(&read), filters, limit).await?;
        let Some((config, _)) = cached_scan(&*scan) else {
            return Ok(Arc::new(EmptyExec::new(Arc::new(self.schema.project(&projection)?))));
        };
        let mut config = config.clone();
        let has_url = !FILE_FUNCTIONS.iter().any(|(_, column)| column == self.schema.field(own).name());
        let scheme = if has_url { use_literal_paths(&mut config)? } else { String::new() };
        let columns = projection.iter().map(|&column| {
            let name = self.schema.field(column).name();
            let computed = |expr| state.create_physical_expr(expr, &DFSchema::empty());
            let expr: Arc<dyn PhysicalExpr> = match (read.iter().position(|&at| at == column), name.as_str()) {
                (Some(at), _) => Arc::new(Column::new(name, at)),
                (None, PATH_COLUMN) => computed(input_file_name())?,
                (None, ROW_INDEX_COLUMN) => computed(file_row_index())?,
                (None, _) => computed(binary_expr(lit(&scheme), Operator::StringConcat, input_file_name()))?,
            };
            Ok(ProjectionExpr::new(expr, name))
        });
        let columns = columns.collect::<Result<Vec<_>>>()?;
        let source = config.try_swapping_with_projection(&ProjectionExprs::new(columns))?;
        Ok(Arc::new(DataSourceExec::new(source.ok_or_else(|| internal_datafusion_err!("a scan did not take its projection"))?)))
    }
}

/// Sets each file's path to the literal path in its URL, without percent-encoding. Returns the URL prefix that all files share,
/// such as `s3://`.
fn use_literal_paths(config: &mut FileScanConfig) -> Result<String> {
    let mut common: Option<String> = None;
    for group in &mut config.file_groups {
        for at in 0..group.len() {
            let file = &mut group[at];
            let object = file.extension::<Arc<TableObject>>().map(Arc::clone);
            let object = object.ok_or_else(|| internal_datafusion_err!("{}: found a file of another table", file.path()))?;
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
