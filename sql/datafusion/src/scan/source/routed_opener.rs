//! Reads the files of a rerouted native scan. Expressions over the table's columns are adapted to each object's own columns.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::{Schema, SchemaRef};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Result, ScalarValue};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileOpenFuture, FileOpener};
use datafusion::execution::TaskContext;
use datafusion::object_store::ObjectStore;
use datafusion::physical_expr::expressions::CastExpr;
use datafusion::physical_expr::projection::{ProjectionExpr, ProjectionExprs};
use datafusion::physical_expr::simplifier::PhysicalExprSimplifier;
use datafusion::physical_expr::utils::{collect_columns, reassign_expr_columns};
use datafusion::physical_expr::{PhysicalExpr, conjunction_opt};
use datafusion::physical_expr_adapter::{PhysicalExprAdapter, PhysicalExprAdapterFactory, replace_columns_with_literals};
use datafusion::physical_plan::ExecutionPlan as _;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::filter::batch_filter;
use futures::StreamExt as _;
use futures::stream::BoxStream;

use super::CachedSource;
use super::native_files::{NativeFile, is_retyped};
use super::routed_files::{ResolvedFile, RoutedFiles, row_groups};
use crate::expressions::kernels::with_kernels;
use crate::scan::opener::Opener;
use crate::scan::single_pass::single_pass;
use crate::wire::aggregate::PushedAggregate;
use crate::wire::predicate;

type Batches = BoxStream<'static, Result<RecordBatch>>;

pub(super) struct RoutedOpener {
    pub(super) source: CachedSource,
    pub(super) routed: Arc<RoutedFiles>,
    /// The object store of the native plan.
    pub(super) store: Arc<dyn ObjectStore>,
    /// The expression adapter factory of the native plan.
    pub(super) adapters: Arc<dyn PhysicalExprAdapterFactory>,
    pub(super) limit: Option<u64>,
    pub(super) partition: usize,
}

impl FileOpener for RoutedOpener {
    fn open(&self, file: PartitionedFile) -> Result<FileOpenFuture> {
        let (source, routed, adapters) = (self.source.clone(), Arc::clone(&self.routed), Arc::clone(&self.adapters));
        let opened = Self { source, routed, store: Arc::clone(&self.store), adapters, ..*self };
        Ok(Box::pin(async move {
            let resolved = opened.routed.resolve(&file).await?;
            opened.batches(&file, &resolved).await
        }))
    }
}

/// Adapts expressions over a table's columns to the columns of one of its objects.
struct FileExprAdapter {
    literals: HashMap<String, ScalarValue>,
    adapter: Arc<dyn PhysicalExprAdapter>,
    schema: SchemaRef,
}

impl FileExprAdapter {
    fn dynamic(&self, expr: &Arc<dyn PhysicalExpr>) -> Result<Arc<dyn PhysicalExpr>> {
        let expr = self.adapter.rewrite(replace_columns_with_literals(Arc::clone(expr), &self.literals)?)?;
        // The schema adapter adds casts that change nullability or field metadata, and these cannot be sent to the cache.
        // Remove or simplify them. This is safe because the output batches are given the plan's schema later.
        let plain = |expr: Arc<dyn PhysicalExpr>| {
            let Some(cast) = expr.downcast_ref::<CastExpr>() else { return Ok(Transformed::no(expr)) };
            if !cast.has_explicit_metadata() || cast.cast_type().is_nested() {
                return Ok(Transformed::no(expr));
            }
            let inner = Arc::clone(cast.expr());
            if inner.data_type(&self.schema)? == *cast.cast_type() {
                return Ok(Transformed::yes(inner));
            }
            let options = Some(cast.cast_options().clone());
            Ok(Transformed::yes(Arc::new(CastExpr::new(inner, cast.cast_type().clone(), options)) as Arc<dyn PhysicalExpr>))
        };
        expr.transform_up(plain).data()
    }

    fn exact(&self, expr: &Arc<dyn PhysicalExpr>) -> Result<Arc<dyn PhysicalExpr>> {
        PhysicalExprSimplifier::new(&self.schema).simplify(self.dynamic(expr)?)
    }
}

/// The filters of a scan, adapted to one file.
struct FileFilters {
    exact: Vec<Arc<dyn PhysicalExpr>>,
    dynamic: Vec<Arc<dyn PhysicalExpr>>,
    /// Filters that must be applied exactly, but cannot be sent to the cache once they are adapted to the file's schema. This
    /// process evaluates them instead.
    here: Vec<Arc<dyn PhysicalExpr>>,
}

impl RoutedOpener {
    async fn batches(&self, file: &PartitionedFile, resolved: &ResolvedFile) -> Result<Batches> {
        let source = &self.source;
        let schema = &resolved.table.schema;
        if let Some(batches) = self.native_batches(file, schema)? {
            return Ok(batches);
        }
        let columns = source.rows_schema();
        let partitions = columns.table_partition_cols().iter().map(|field| field.name().clone());
        let fit = FileExprAdapter {
            literals: partitions.zip(file.partition_values.iter().cloned()).collect(),
            adapter: self.adapters.create(Arc::clone(columns.file_schema()), Arc::clone(schema))?,
            schema: Arc::clone(schema),
        };
        let mut filters = FileFilters { exact: Vec::new(), dynamic: Vec::new(), here: Vec::new() };
        for filter in &source.exact {
            let filter = fit.exact(filter)?;
            let said = predicate::write_for(resolved.table.predicate_version, filters.exact.iter().chain([&filter]), [], schema);
            let is_sayable = said.is_some_and(|said| said.is_some());
            if is_sayable { filters.exact.push(filter) } else { filters.here.push(filter) }
        }
        filters.dynamic = source.dynamic.iter().map(|filter| fit.dynamic(filter)).collect::<Result<_>>()?;
        let Some(pushed) = &source.aggregate else {
            let projected = source.projection.source.iter();
            let exprs = projected
                .map(|projected| Ok(ProjectionExpr { expr: fit.exact(&projected.expr)?, alias: projected.alias.clone() }));
            let exprs = exprs.collect::<Result<Vec<_>>>()?;
            let output = Arc::new(source.projection.source.project_schema(columns.table_schema())?);
            return self.rows(file, resolved, exprs, output, filters).await;
        };
        let inputs = pushed.inputs.iter().map(|input| fit.exact(input)).collect::<Result<Vec<_>>>()?;
        if filters.here.is_empty()
            && let Some(fitted) = PushedAggregate::new(&inputs, &pushed.exec, &resolved.table)
        {
            let states = Arc::clone(fitted.schema.table_schema());
            return Ok(self.read(file, resolved, fitted.columns, states, Some(fitted.aggregation), filters).await);
        }
        let rows = pushed.exec.input_schema();
        let exprs =
            inputs.into_iter().zip(rows.fields()).map(|(expr, field)| ProjectionExpr { expr, alias: field.name().clone() });
        aggregated_here(&pushed.exec, self.rows(file, resolved, exprs.collect(), rows, filters).await?)
    }

    async fn read(
        &self,
        file: &PartitionedFile,
        resolved: &ResolvedFile,
        columns: Vec<String>,
        schema: SchemaRef,
        aggregation: Option<Vec<u8>>,
        filters: FileFilters,
    ) -> Batches {
        let opener = Opener {
            is_local: self.source.is_local(),
            history: None,
            cache: Arc::clone(&self.source.cache),
            table: Arc::clone(&resolved.table),
            columns,
            schema,
            aggregation,
            top: None,
            order: self.source.order.clone(),
            // A filter that is evaluated locally or above the scan may remove rows, so the request must not stop at the limit.
            limit: self.limit.filter(|_| filters.dynamic.is_empty() && filters.here.is_empty()),
            exact: filters.exact,
            dynamic: filters.dynamic,
            join_filters: Vec::new(),
            metrics: self.source.metrics.clone(),
            partition: self.partition,
        };
        let range = file.range.as_ref().map(|range| range.start..range.end);
        let groups = row_groups(&resolved.object, range.as_ref());
        opener.batches(&resolved.object, None, groups).await
    }

    /// Streams the values of `exprs`, which are over a file's columns, for the rows that pass the filters.
    async fn rows(
        &self,
        file: &PartitionedFile,
        resolved: &ResolvedFile,
        exprs: Vec<ProjectionExpr>,
        output: SchemaRef,
        filters: FileFilters,
    ) -> Result<Batches> {
        let indices = columns_of(exprs.iter().map(|projected| &projected.expr).chain(&filters.here));
        let read = Arc::new(resolved.table.schema.project(&indices)?);
        let columns = read.fields().iter().map(|field| field.name().clone()).collect();
        let here = filters.here.clone();
        let batches = self.read(file, resolved, columns, Arc::clone(&read), None, filters).await;
        filtered_and_projected(batches, &read, &here, exprs, output)
    }

    /// Reads a file directly from its store, if the scan needs a column that the cache decodes to another type. Returns `None`
    /// otherwise.
    fn native_batches(&self, file: &PartitionedFile, cached: &Schema) -> Result<Option<Batches>> {
        let source = &self.source;
        let table = source.rows_schema().table_schema();
        let is_retyped = |&column: &usize| {
            let planned = &table.fields()[column];
            cached.fields().find(planned.name()).is_some_and(|(_, cached)| is_retyped(planned, cached))
        };
        let inputs = source
            .aggregate
            .as_ref()
            .map_or_else(|| source.projection.source.expr_iter().collect(), |pushed| pushed.inputs.clone());
        if !columns_of(inputs.iter().chain(&source.exact).chain(&source.dynamic)).iter().any(is_retyped) {
            return Ok(None);
        }
        let output = match &source.aggregate {
            Some(pushed) => pushed.exec.input_schema(),
            None => Arc::new(source.projection.source.project_schema(table)?),
        };
        let columns = columns_of(inputs.iter().chain(&source.exact));
        let read = Arc::new(table.project(&columns)?);
        let native = NativeFile { planned: &self.routed.native, store: &self.store, adapters: &self.adapters, file };
        let batches = native.read(columns, source.all_filters())?.boxed();
        let exprs =
            inputs.into_iter().zip(output.fields()).map(|(expr, field)| ProjectionExpr { expr, alias: field.name().clone() });
        let rows = filtered_and_projected(batches, &read, &source.exact, exprs.collect(), output)?;
        match &source.aggregate {
            Some(pushed) => aggregated_here(&pushed.exec, rows).map(Some),
            None => Ok(Some(rows)),
        }
    }
}

/// Returns the indices of the columns that expressions use, in ascending order.
fn columns_of<'a>(exprs: impl Iterator<Item = &'a Arc<dyn PhysicalExpr>>) -> Vec<usize> {
    let mut indices: Vec<usize> = exprs.flat_map(collect_columns).map(|column| column.index()).collect();
    indices.sort_unstable();
    indices.dedup();
    indices
}

/// Keeps the rows that pass all `filters`, and projects them to `exprs`. Both resolve their columns in `read` by name.
fn filtered_and_projected(
    batches: Batches,
    read: &SchemaRef,
    filters: &[Arc<dyn PhysicalExpr>],
    exprs: Vec<ProjectionExpr>,
    output: SchemaRef,
) -> Result<Batches> {
    let over_read =
        |expr: &Arc<dyn PhysicalExpr>| reassign_expr_columns(Arc::clone(expr), read).map(|expr| with_kernels(&expr, read));
    let exprs = exprs.into_iter().map(|projected| Ok(ProjectionExpr { expr: over_read(&projected.expr)?, ..projected }));
    let projector = ProjectionExprs::new(exprs.collect::<Result<Vec<_>>>()?).make_projector(read)?;
    let filter = conjunction_opt(filters.iter().map(over_read).collect::<Result<Vec<_>>>()?);
    let batches = batches.map(move |batch| {
        let mut batch = batch?;
        if let Some(filter) = &filter {
            batch = batch_filter(&batch, filter)?;
        }
        let projected = projector.project_batch(&batch)?;
        // The plan's schema may differ in nullability or metadata.
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        Ok(RecordBatch::try_new_with_options(Arc::clone(&output), projected.columns().to_vec(), &options)?)
    });
    Ok(batches.boxed())
}

/// Computes a partial aggregate locally, for a file whose states could not be requested from the cache.
fn aggregated_here(exec: &AggregateExec, rows: Batches) -> Result<Batches> {
    let schema = exec.input_schema();
    let rows = single_pass(&schema, rows)?;
    let (aggregates, filters) = (exec.aggr_expr().to_vec(), exec.filter_expr().to_vec());
    let groups = exec.group_expr().clone();
    let exec = AggregateExec::try_new(AggregateMode::Partial, groups, aggregates, filters, rows, schema)?;
    Ok(exec.execute(0, Arc::new(TaskContext::default()))?.boxed())
}
