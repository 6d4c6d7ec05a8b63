//! Generates the quickstart's Delta table, which holds the open orders of TPC-H and has three versions.
//!
//! Version 0 has the first half of the orders, version 1 appends the second half, and version 2 deletes the urgent orders.

use std::sync::Arc;

use arrow::array::{BooleanArray, RecordBatch, StringViewArray};
use arrow::compute::filter_record_batch;
use arrow::compute::kernels::cmp::eq;
use bytes::Bytes;
use object_store::ObjectStore;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;
use roaring::RoaringTreemap;
use tpchgen::generators::OrderGenerator;
use tpchgen_arrow::{OrderArrow, RecordBatchIterator as _};

use crate::data::table_writer::TableWriter;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The name of the table and of its directory.
pub(super) const NAME: &str = "open_orders";
const APPENDS: i32 = 2;

pub(super) async fn write(store: Arc<dyn ObjectStore>, scale: f64) -> Result<()> {
    let mut table = TableWriter::new(store, NAME);
    let mut deletes = Vec::new();
    for part in 1..=APPENDS {
        let (parquet, urgent) = open_orders(OrderArrow::new(OrderGenerator::new(scale, part, APPENDS)))?;
        let file = table.put_file(&format!("part-{part}.parquet"), parquet).await?;
        table.append(std::slice::from_ref(&file)).await?;
        deletes.push((file, urgent));
    }
    table.delete(&deletes).await
}

/// Returns a Parquet file of the open orders among `orders`, and the row positions of the urgent orders in that file.
fn open_orders(orders: OrderArrow) -> Result<(Bytes, RoaringTreemap)> {
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let mut writer = ArrowWriter::try_new(Vec::new(), Arc::clone(orders.schema()), Some(properties))?;
    let mut urgent = RoaringTreemap::new();
    let mut rows = 0;
    for batch in orders {
        let open = filter_record_batch(&batch, &equals(&batch, "o_orderstatus", "O")?)?;
        urgent.extend(equals(&open, "o_orderpriority", "1-URGENT")?.values().set_indices().map(|row| (rows + row) as u64));
        rows += open.num_rows();
        writer.write(&open)?;
    }
    Ok((writer.into_inner()?.into(), urgent))
}

fn equals(batch: &RecordBatch, column: &str, value: &str) -> Result<BooleanArray> {
    let column = batch.column_by_name(column).ok_or_else(|| format!("the orders have no column {column}"))?;
    Ok(eq(column, &StringViewArray::new_scalar(value))?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use arrow::array::AsArray as _;
    use arrow::datatypes::Int64Type;
    use flightcache::Client;
    use flightcache_server::Settings;

    use super::*;
    use crate::harness::place::{self, SOURCE};
    use crate::harness::slow_store::SlowStore;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_table_has_three_versions() {
        let directory = tempfile::tempdir().unwrap();
        crate::commands::quickstart::lake::write(directory.path(), 0.001).unwrap();
        let store = place::open(directory.path().to_str().unwrap()).unwrap();
        write(Arc::clone(&store), 0.001).await.unwrap();
        let tables = [("orders".to_owned(), format!("{SOURCE}orders.parquet")), (NAME.to_owned(), format!("{SOURCE}{NAME}/"))];
        let store = Arc::new(SlowStore::new(store, Duration::ZERO, None));
        let server = place::serve_with(store, Settings { tables: tables.into(), ..Settings::default() }).await.unwrap();
        let client = Client::connect(&format!("grpc://{}", server.flight_addr())).await.unwrap();
        let keys = async |table: &str| {
            let statement = format!("SELECT o_orderkey FROM {table} ORDER BY o_orderkey");
            let batches = client.sql(statement).await.unwrap().collect().await.unwrap();
            batches.iter().flat_map(|batch| batch.column(0).as_primitive::<Int64Type>().values().to_vec()).collect::<Vec<_>>()
        };
        let open = keys("orders WHERE o_orderstatus = 'O'").await;
        let first = keys("open_orders VERSION AS OF 0").await;
        assert!(!first.is_empty() && first.len() < open.len() && open.starts_with(&first), "{first:?}");
        assert_eq!(keys("open_orders VERSION AS OF 1").await, open);
        let remaining = keys("orders WHERE o_orderstatus = 'O' AND o_orderpriority <> '1-URGENT'").await;
        assert!(remaining.len() < open.len());
        assert_eq!(keys("open_orders").await, remaining);
        drop(client);
        server.shutdown().await;
    }
}
