//! A table provider over the client's scans. The client routes each share to its owner, and retries it.

use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions, RecordBatchReader as _};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{Schema, SchemaRef};
use arrow::ffi_stream::RecordBatchStreamReader;
use async_trait::async_trait;
use datafusion::catalog::{Session, TableProvider};
use datafusion::error::{DataFusionError, Result};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use flightcache::{Client, ScanBuilder};
use futures::{StreamExt as _, TryFutureExt as _, stream};
use tokio::runtime::Handle;

use crate::filter;

/// A table of the cache. Each execution reads its current rows, in the types that the table had when it was opened.
#[derive(Debug)]
pub struct CachedTable {
    scan: ScanBuilder,
    schema: SchemaRef,
}

impl CachedTable {
    /// Opens a URL or a table's name. This plans a scan to get the schema, and reads no rows.
    pub async fn open(cache: &Client, url: &str) -> Result<Self> {
        let scan = cache.scan(url);
        let schema = Arc::new(Schema::new(send(scan.clone()).await?.schema().fields().clone()));
        Ok(Self { scan, schema })
    }
}

#[async_trait]
impl TableProvider for CachedTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    /// DataFusion applies each filter again, so the server may return rows that do not match.
    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; filters.len()])
    }

    async fn scan(
        &self,
        _session: &dyn Session,
        projection: Option<&[usize]>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let schema = match projection {
            Some(columns) => Arc::new(self.schema.project(columns)?),
            None => Arc::clone(&self.schema),
        };
        let mut scan = self.scan.clone().columns(schema.fields().iter().map(|field| field.name()));
        if let Some(sql) = filter::to_sql(filters) {
            scan = scan.filter(sql);
        }
        // Rows that do not match must not count towards the limit.
        let limit = limit.filter(|_| filters.is_empty());
        if let Some(rows) = limit {
            scan = scan.limit(rows as u64);
        }
        let partition = Arc::new(Partition { scan, schema: Arc::clone(&schema) });
        Ok(Arc::new(StreamingTableExec::try_new(schema, vec![partition], None, [], false, limit)?))
    }
}

/// The only partition of a plan. It keeps no state, as a recursive query executes one plan many times.
#[derive(Debug)]
struct Partition {
    scan: ScanBuilder,
    schema: SchemaRef,
}

impl PartitionStream for Partition {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _context: Arc<TaskContext>) -> SendableRecordBatchStream {
        let schema = Arc::clone(&self.schema);
        let batches = send(self.scan.clone()).map_ok(|reader| stream::try_unfold(reader, next_batch)).try_flatten_stream();
        Box::pin(RecordBatchStreamAdapter::new(Arc::clone(&schema), batches.map(move |batch| cast(&batch?, &schema))))
    }
}

/// Sends a scan, and imports its stream into DataFusion's version of Arrow.
async fn send(scan: ScanBuilder) -> Result<RecordBatchStreamReader> {
    let mut stream = scan.send().await.map_err(external)?.into_c_stream(Handle::current());
    // SAFETY: The struct has the same C layout in every version of Arrow. `from_raw` leaves a released stream behind.
    Ok(unsafe { RecordBatchStreamReader::from_raw((&raw mut stream).cast()) }?)
}

/// Reads one batch on a blocking thread. If the query is cancelled meanwhile, the scan stops when that read returns.
async fn next_batch(mut reader: RecordBatchStreamReader) -> Result<Option<(RecordBatch, RecordBatchStreamReader)>> {
    let read = move || Ok(reader.next().transpose()?.map(|batch| (batch, reader)));
    tokio::task::spawn_blocking(read).await.map_err(external)?
}

/// Casts a batch to the table's types, because a scan that opens only some files may return narrower types. Columns that already
/// have the right type are not copied.
fn cast(batch: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let strict = CastOptions { safe: false, ..CastOptions::default() };
    let columns = batch.columns().iter().zip(schema.fields());
    let columns = columns.map(|(column, field)| cast_with_options(column, field.data_type(), &strict));
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    Ok(RecordBatch::try_new_with_options(Arc::clone(schema), columns.collect::<Result<_, _>>()?, &options)?)
}

fn external(error: impl std::error::Error + Send + Sync + 'static) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}
