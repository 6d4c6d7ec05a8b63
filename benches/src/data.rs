//! The data set: measurements with a sorted key, numbers that do not compress well, and strings that repeat.

pub(crate) mod table_writer;
pub mod workloads;

use std::io::Write;
use std::sync::Arc;

use arrow::array::{ArrayRef, Float64Array, Int64Array, RecordBatch, StringArray};
use arrow::error::ArrowError;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Number of rows in each row group.
const GROUP_ROWS: usize = 100_000;

/// Generates a Parquet file of `rows` rows, with the columns `id` (sorted), `station` (500 names) and `m0`…`m17` (floats).
/// The output is deterministic.
pub fn parquet(rows: usize) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
    let mut random = StdRng::seed_from_u64(7);
    let batch = |start: usize| {
        let here = GROUP_ROWS.min(rows - start);
        let ids: Int64Array = (start as i64..(start + here) as i64).collect();
        let stations: StringArray = (0..here).map(|_| Some(format!("station-{:03}", random.random_range(0..500)))).collect();
        let mut columns: Vec<(String, ArrayRef)> = vec![("id".into(), Arc::new(ids)), ("station".into(), Arc::new(stations))];
        for m in 0..18 {
            let values: Float64Array = (0..here).map(|_| Some(random.random::<f64>())).collect();
            columns.push((format!("m{m}"), Arc::new(values)));
        }
        RecordBatch::try_from_iter(columns)
    };
    Ok(write_parquet(Vec::new(), GROUP_ROWS, (0..rows).step_by(GROUP_ROWS).map(batch))?)
}

/// Writes `batches` to `out` as a Parquet file with Snappy compression, in row groups of at most `group_rows` rows.
pub(crate) fn write_parquet<W: Write + Send>(
    out: W,
    group_rows: usize,
    mut batches: impl Iterator<Item = Result<RecordBatch, ArrowError>>,
) -> Result<W, ParquetError> {
    let first = batches.next().ok_or_else(|| ParquetError::General("a file of no rows".to_owned()))??;
    let properties =
        WriterProperties::builder().set_compression(Compression::SNAPPY).set_max_row_group_row_count(Some(group_rows)).build();
    let mut writer = ArrowWriter::try_new(out, first.schema(), Some(properties))?;
    writer.write(&first)?;
    for batch in batches {
        writer.write(&batch?)?;
    }
    writer.into_inner()
}

/// Generates `rows` rows with typical columns: `id` (sorted), `size` (below 1,000), `price` (with cents), `station` (500
/// names) and `note`. The output is deterministic.
pub fn typical(rows: usize) -> Result<RecordBatch, ArrowError> {
    let mut random = StdRng::seed_from_u64(7);
    let ids: Int64Array = (0..rows as i64).map(|row| row / 4 * 1_000).collect();
    let sizes: Int64Array = (0..rows).map(|_| Some(random.random_range(0..1_000))).collect();
    let prices: Float64Array = (0..rows).map(|_| Some(f64::from(random.random_range(0..1_000_000)) / 100.0)).collect();
    let stations: StringArray = (0..rows).map(|_| Some(format!("station-{:03}", random.random_range(0..500)))).collect();
    let notes: StringArray = (0..rows).map(|_| Some(format!("paid for trip no. {}", random.random_range(0..1 << 30)))).collect();
    let columns: [(&str, ArrayRef); 5] = [
        ("id", Arc::new(ids)),
        ("size", Arc::new(sizes)),
        ("price", Arc::new(prices)),
        ("station", Arc::new(stations)),
        ("note", Arc::new(notes)),
    ];
    RecordBatch::try_from_iter(columns)
}
