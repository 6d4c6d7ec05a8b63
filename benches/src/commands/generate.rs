//! The `generate` command: recreates the files of the original traces with random values, or generates the tables of a query
//! suite.

mod tables;

use std::sync::Arc;

use arrow::array::{ArrayRef, Float64Array, RecordBatch};
use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use flightcache_traces::original;
use futures::StreamExt as _;
use indicatif::{ProgressBar, ProgressStyle};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::tables::Table;
use crate::data::write_parquet;
use crate::harness::place;

/// Indexes of the small files. `LARGE` holds the indexes of the large files.
const SMALL: std::ops::RangeInclusive<u64> = 1..=9;
const LARGE: std::ops::RangeInclusive<u64> = 10..=19;

/// Number of rows that are generated in one batch.
const BATCH_ROWS: u64 = 50_000;
/// Maximum number of rows in each file of a suite's table.
const FILE_ROWS: u64 = 1_000_000;

/// Arguments of `generate`.
#[derive(Args, Debug)]
pub struct Options {
    /// A directory, or a file:// or `s3://bucket/prefix/` URL (settings from AWS_* variables).
    target: String,
    #[command(flatten)]
    files: Files,
    /// Generate the tables of this SQL query suite, instead of the files that the access traces read.
    #[arg(long, value_enum)]
    suite: Option<Suite>,
    /// Number of rows in the query suite's largest tables.
    #[arg(long, requires = "suite", default_value_t = 6_000_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    rows: u64,
    /// Number of rows in each row group of the query suite's tables.
    #[arg(long, requires = "suite", default_value_t = 125_000, value_parser = clap::value_parser!(u64).range(100..=FILE_ROWS))]
    row_group_rows: u64,
}

/// The query suites whose tables can be generated.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Suite {
    /// A table of page views, about 70 bytes per row, and three smaller tables.
    Events,
    /// Tables for the group-by and join tasks of H2O.ai's benchmark, about 60 bytes per row.
    H2o,
    /// A sales table with keys of many types, its dimension tables, and device readings in three different row orders.
    Sweep,
    /// Two tables of log records, with few and with many distinct values. Each has a third of --rows.
    Functions,
}

/// Row counts and random seed of the generated Parquet files.
#[derive(Args, Clone, Copy, Debug)]
pub struct Files {
    /// Number of rows in each large file (the files numbered 10 to 19). A row takes about 168 bytes.
    #[arg(long, default_value_t = 600_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub large_rows: u64,
    /// Number of rows in each small file (the files numbered 1 to 9).
    #[arg(long, default_value_t = 5_500, value_parser = clap::value_parser!(u64).range(1..))]
    pub small_rows: u64,
    /// Seed for the random values. The same seed generates the same files.
    #[arg(long, default_value_t = 7)]
    pub seed: u64,
}

/// A file that was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenFile {
    /// The file's path, relative to the target.
    pub name: String,
    /// Number of rows in the file.
    pub rows: u64,
    /// Size of the file in bytes.
    pub size: u64,
}

/// Writes the files, and prints the name and size of each.
pub async fn run(options: Options) -> Result<(), Box<dyn std::error::Error>> {
    let store = place::open(&options.target)?;
    let mut total = 0;
    let mut written = |file: &WrittenFile| {
        total += file.size;
        println!("{:>10}  {:>7} rows  {:>11} bytes", file.name, file.rows, file.size);
    };
    match options.suite {
        None => write(&store, options.files, written).await?,
        Some(Suite::Events) => write_tables(&store, tables::events(options.rows), &options, &mut written).await?,
        Some(Suite::H2o) => write_tables(&store, tables::h2o(options.rows), &options, &mut written).await?,
        Some(Suite::Functions) => {
            write_tables(&store, tables::functions::tables(options.rows.div_ceil(3)), &options, &mut written).await?;
        }
        Some(Suite::Sweep) => write_tables(&store, tables::sweep::tables(options.rows), &options, &mut written).await?,
    }
    println!("{} in {}", ByteSize(total).display().si(), options.target);
    Ok(())
}

/// Writes the files to `store` one after another, and calls `written` after each. Shows progress on standard error.
pub async fn write(
    store: &Arc<dyn ObjectStore>,
    files: Files,
    mut written: impl FnMut(&WrittenFile),
) -> Result<(), Box<dyn std::error::Error>> {
    let sizes = SMALL.map(|index| (index, files.small_rows)).chain(LARGE.map(|index| (index, files.large_rows)));
    let sizes: Vec<(u64, u64)> = sizes.collect();
    let style = ProgressStyle::with_template("{msg:>10} {bar:40} {percent}% of all rows, {eta} left")?;
    let progress = ProgressBar::new(sizes.iter().map(|(_, rows)| rows).sum()).with_style(style);
    for (index, rows) in sizes {
        let name = format!("{index}.parquet");
        progress.set_message(name.clone());
        let (seed, of_file) = (files.seed.wrapping_mul(1_000).wrapping_add(index), progress.clone());
        let file = tokio::task::spawn_blocking(move || parquet(rows, seed, |rows| of_file.inc(rows))).await??;
        let size = file.len() as u64;
        store.put(&Path::from(name.as_str()), file.into()).await?;
        progress.suspend(|| written(&WrittenFile { name, rows, size }));
    }
    progress.finish_and_clear();
    Ok(())
}

/// Writes each table as a directory of Parquet files, and generates two files at a time.
async fn write_tables(
    store: &Arc<dyn ObjectStore>,
    tables: Vec<Table>,
    options: &Options,
    written: &mut dyn FnMut(&WrittenFile),
) -> Result<(), Box<dyn std::error::Error>> {
    let seed = options.files.seed;
    let row_group_rows = options.row_group_rows;
    let parts = |table: Arc<Table>| (0..table.rows).step_by(FILE_ROWS as usize).map(move |first| (Arc::clone(&table), first));
    let make = |(table, first): (Arc<Table>, u64)| {
        tokio::task::spawn_blocking(move || {
            let end = table.rows.min(first + FILE_ROWS);
            let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
            let mut writer = ArrowWriter::try_new(Vec::new(), table.batch(0..0, seed)?.schema(), Some(properties))?;
            for start in (first..end).step_by(row_group_rows as usize) {
                writer.write(&table.batch(start..end.min(start + row_group_rows), seed)?)?;
                writer.flush()?;
            }
            Ok::<_, ParquetError>((format!("{}/{:04}.parquet", table.name, first / FILE_ROWS), end - first, writer.into_inner()?))
        })
    };
    let mut files = futures::stream::iter(tables.into_iter().map(Arc::new).flat_map(parts)).map(make).buffered(2);
    while let Some(file) = files.next().await {
        let (name, rows, bytes) = file??;
        let size = bytes.len() as u64;
        store.put(&Path::from(name.as_str()), bytes.into()).await?;
        written(&WrittenFile { name, rows, size });
    }
    Ok(())
}

/// Generates a Parquet file with `rows` rows in one row group, and calls `made` with the row count of each batch.
///
/// The settings match pyarrow's defaults: Snappy compression, and dictionaries as long as they stay small.
fn parquet(rows: u64, seed: u64, made: impl Fn(u64)) -> Result<Vec<u8>, ParquetError> {
    let mut random = StdRng::seed_from_u64(seed);
    let batch = |start: u64| {
        let rows = BATCH_ROWS.min(rows - start);
        made(rows);
        let columns = (0..original::COLUMNS).map(|column| {
            let values: Float64Array = (0..rows).map(|_| Some(random.random::<f64>())).collect();
            (column.to_string(), Arc::new(values) as ArrayRef, true)
        });
        RecordBatch::try_from_iter_with_nullable(columns)
    };
    write_parquet(Vec::new(), rows as usize, (0..rows).step_by(BATCH_ROWS as usize).map(batch))
}

#[cfg(test)]
mod tests {
    use flightcache_traces::original::object_size;
    use object_store::memory::InMemory;
    use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

    use super::*;

    #[tokio::test]
    async fn the_files_are_those_of_the_traces() {
        let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
        let mut names = Vec::new();
        let files = Files { large_rows: 6_000, small_rows: 5_500, seed: 7 };
        write(&store, files, |file| names.push((file.name.clone(), file.size))).await.unwrap();
        assert_eq!(names.len(), 19);
        assert!(
            (1..=20)
                .all(|index| object_size(index).is_some() == names.iter().any(|(name, _)| *name == format!("{index}.parquet")))
        );
        // The expected size is that of the file which pyarrow writes for 5,500 rows.
        let (small, pyarrow) = (names[0].1 as f64, 1_065_281.0);
        assert!((small / pyarrow - 1.0).abs() < 0.03, "{small}");
        let file = store.get(&Path::from("10.parquet")).await.unwrap().bytes().await.unwrap();
        let reader = ParquetRecordBatchReaderBuilder::try_new(file).unwrap();
        assert_eq!(reader.metadata().num_row_groups(), 1);
        let fields: Vec<_> = reader.schema().fields().iter().map(|field| field.name().clone()).collect();
        assert_eq!(fields, (0..20).map(|column| column.to_string()).collect::<Vec<_>>());
        assert_eq!(reader.build().unwrap().map(|batch| batch.unwrap().num_rows()).sum::<usize>(), 6_000);
    }

    #[test]
    fn a_seed_makes_the_same_file() {
        let file = |seed| parquet(100, seed, |_| ()).unwrap();
        assert_eq!(file(1), file(1));
        assert_ne!(file(1), file(2));
    }
}
