//! Reads a file of a rerouted scan directly from its store, when the cache cannot supply the planned types.
//!
//! The Parquet library decodes INT96 as nanoseconds and INTERVAL as days and milliseconds. The cache has microseconds and months,
//! from which a native plan's values cannot be restored. A plan does not record which files have such columns, so this is decided
//! when a file is opened.

use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef, IntervalUnit, Schema, TimeUnit};
use datafusion::common::Result;
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileScanConfigBuilder, FileSource as _, ParquetSource};
use datafusion::datasource::source::DataSource as _;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::object_store::ObjectStore;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr_adapter::PhysicalExprAdapterFactory;

/// Returns whether the cache may have decoded a Parquet INT96 or INTERVAL column to a different type than the plan expects. For
/// example, the cache reads INT96 as microseconds, and `DataFusion` as nanoseconds.
pub(super) fn is_retyped(planned: &FieldRef, cached: &FieldRef) -> bool {
    let count = |field: &FieldRef, is_it: fn(&DataType) -> bool| {
        Schema::new([Arc::clone(field)]).flattened_fields().iter().filter(|field| is_it(field.data_type())).count()
    };
    let became = |native, ours| count(planned, native) > 0 && count(cached, ours) > count(planned, ours);
    became(
        |leaf| matches!(leaf, DataType::Timestamp(TimeUnit::Nanosecond, _)),
        |leaf| matches!(leaf, DataType::Timestamp(TimeUnit::Microsecond, _)),
    ) || became(
        |leaf| *leaf == DataType::Interval(IntervalUnit::DayTime),
        |leaf| *leaf == DataType::Interval(IntervalUnit::MonthDayNano),
    )
}

/// Reads a file from its store, as the plan would without the cache.
pub(super) struct NativeFile<'a> {
    /// The Parquet source of the original plan.
    pub(super) planned: &'a ParquetSource,
    pub(super) store: &'a Arc<dyn ObjectStore>,
    pub(super) adapters: &'a Arc<dyn PhysicalExprAdapterFactory>,
    pub(super) file: &'a PartitionedFile,
}

impl NativeFile<'_> {
    /// Reads the given columns of the plan's table. Rows for which `pruning` is not true may be omitted.
    pub(super) fn read(&self, columns: Vec<usize>, pruning: Option<Arc<dyn PhysicalExpr>>) -> Result<SendableRecordBatchStream> {
        let mut source = ParquetSource::new(self.planned.table_schema().clone())
            .with_table_parquet_options(self.planned.table_parquet_options().clone());
        if let Some(readers) = self.planned.parquet_file_reader_factory() {
            source = source.with_parquet_file_reader_factory(Arc::clone(readers));
        }
        if let Some(pruning) = pruning {
            source = source.with_predicate(pruning);
        }
        // Use a separate context, whose only object store is the plan's.
        let (context, url) = (TaskContext::default(), ObjectStoreUrl::local_filesystem());
        context.runtime_env().register_object_store(url.as_ref(), Arc::clone(self.store));
        let scan = FileScanConfigBuilder::new(url, Arc::new(source))
            .with_file(self.file.clone())
            .with_expr_adapter(Some(Arc::clone(self.adapters)))
            .with_projection_indices(Some(columns))?;
        scan.build().open(0, Arc::new(context))
    }
}
