//! The rows that are put, and their comparison with what is read back.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, Int64Array, RecordBatch, RecordBatchIterator};
use arrow::compute::cast;
use arrow::error::ArrowError;
use flightcache::Client;
use flightcache_proto::write::{Redundancy, Written};
use futures::{Stream, TryStreamExt as _};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Result;
use crate::data;

const BATCH_ROWS: usize = 16 << 10;

/// The rows to write: a non-empty `table`, repeated `repeats` times.
pub(super) struct Rows {
    pub(super) table: RecordBatch,
    repeats: usize,
}

impl Rows {
    pub(super) fn typical(rows: u32) -> Result<Self> {
        Ok(Self { table: data::typical(rows as usize)?, repeats: 1 })
    }

    /// Generates at least `bytes` bytes of random integers. The values repeat too far apart for Parquet to compress them.
    pub(super) fn incompressible(bytes: u64) -> Result<Self> {
        const COLUMNS: u64 = 5;
        let all_rows = bytes.div_ceil(COLUMNS * 8).max(1);
        let rows = all_rows.min(1_250_000);
        let mut random = StdRng::seed_from_u64(7);
        let columns = (0..COLUMNS).map(|column| {
            let values = Int64Array::from_iter_values((0..rows).map(|_| random.random::<i64>()));
            (format!("c{column}"), Arc::new(values) as ArrayRef)
        });
        Ok(Self { table: RecordBatch::try_from_iter(columns)?, repeats: all_rows.div_ceil(rows) as usize })
    }

    /// Returns the size of all rows as Arrow in bytes, excluding the spare capacity of buffers.
    pub(super) fn bytes(&self) -> Result<f64> {
        let mut bytes = 0;
        for column in self.table.columns() {
            bytes += column.to_data().get_slice_memory_size()?;
        }
        Ok((bytes * self.repeats) as f64)
    }

    pub(super) async fn put(&self, client: &Client, url: &str, redundancy: Option<Redundancy>) -> Result<Written> {
        let table = self.table.clone();
        let rows = table.num_rows();
        let starts = (0..self.repeats).flat_map(move |_| (0..rows).step_by(BATCH_ROWS));
        let batches = starts.map(move |start| Ok::<_, ArrowError>(table.slice(start, BATCH_ROWS.min(rows - start))));
        let mut put = client.put(url, RecordBatchIterator::new(batches, self.table.schema()));
        if let Some(redundancy) = redundancy {
            put = put.redundancy(redundancy);
        }
        Ok(put.send().await?)
    }

    /// Reads a URL as a stream, and fails unless it has exactly these rows.
    pub(super) async fn check_at(&self, client: &Client, url: &str) -> Result<()> {
        self.check_stream(client.scan(url).send().await?).await.map_err(|error| format!("{url}: {error}").into())
    }

    /// Fails unless the batches have exactly these rows.
    pub(super) async fn check(&self, batches: Vec<RecordBatch>) -> Result<()> {
        self.check_stream(futures::stream::iter(batches.into_iter().map(Ok))).await
    }

    async fn check_stream(&self, mut batches: impl Stream<Item = flightcache::Result<RecordBatch>> + Unpin) -> Result<()> {
        let period = self.table.num_rows();
        let mut seen = 0;
        while let Some(mut batch) = batches.try_next().await? {
            if batch.num_columns() != self.table.num_columns() {
                return Err(format!("{} columns were read back", batch.num_columns()).into());
            }
            while batch.num_rows() > 0 {
                let start = seen % period;
                let length = batch.num_rows().min(period - start);
                for (found, expected) in batch.columns().iter().zip(self.table.columns()) {
                    if cast(&found.slice(0, length), expected.data_type())?.to_data() != expected.slice(start, length).to_data() {
                        return Err(format!("other values were read back, in the {length} rows from row {seen}").into());
                    }
                }
                seen += length;
                batch = batch.slice(length, batch.num_rows() - length);
            }
        }
        let expected = period * self.repeats;
        if seen == expected { Ok(()) } else { Err(format!("{seen} rows were read back instead of {expected}").into()) }
    }
}

/// Reads all batches of the table at `url`.
pub(super) async fn get(client: &Client, url: &str) -> Result<Vec<RecordBatch>> {
    Ok(client.scan(url).send().await?.collect().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missing_extra_and_other_rows_are_noticed() {
        let rows = Rows { repeats: 2, ..Rows::typical(10).unwrap() };
        let all = arrow::compute::concat_batches(&rows.table.schema(), [&rows.table; 3]).unwrap();
        rows.check(vec![all.slice(0, 3), all.slice(3, 17)]).await.unwrap();
        for (start, length) in [(0, 19), (0, 21), (1, 20)] {
            assert!(rows.check(vec![all.slice(start, length)]).await.is_err(), "{length} rows from {start}");
        }
    }
}
