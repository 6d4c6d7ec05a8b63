//! Writes a query suite's tables to four in-memory stores: as plain Parquet, as Iceberg or Delta tables, as such tables with
//! deleted rows, and as plain Parquet without the deleted rows. The first three stores share the bytes of the Parquet files.

use std::sync::Arc;

use arrow::array::BooleanArray;
use arrow::compute::filter_record_batch;
use bytes::Bytes;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use roaring::RoaringTreemap;

use super::side::parquet_files;
use crate::data::table_writer::{TableFormat, TableWriter};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A fixed seed, so that every run deletes the same rows.
const SEED: u64 = 7;

pub(super) struct Layouts {
    /// The original Parquet files, without table metadata.
    pub(super) parquet: Arc<dyn ObjectStore>,
    /// Iceberg or Delta tables, each with one commit that appends its files.
    pub(super) tables: Arc<dyn ObjectStore>,
    /// The Iceberg or Delta tables, with a second commit that deletes rows.
    pub(super) tables_with_deletes: Arc<dyn ObjectStore>,
    /// Plain files that were rewritten without the deleted rows.
    pub(super) remaining_rows: Arc<dyn ObjectStore>,
}

impl Layouts {
    /// Copies the tables from `data`. Deletes the fraction `deleted` of each file's rows, rounded, at random positions.
    pub(super) async fn write(data: &dyn ObjectStore, names: &[&str], format: TableFormat, deleted: f64) -> Result<Self> {
        let store = || Arc::new(InMemory::new()) as Arc<dyn ObjectStore>;
        let layouts = Self { parquet: store(), tables: store(), tables_with_deletes: store(), remaining_rows: store() };
        let mut random = StdRng::seed_from_u64(SEED);
        for name in names {
            let mut table = TableWriter::new(format, Arc::clone(&layouts.tables), name);
            let mut with_deletes = TableWriter::new(format, Arc::clone(&layouts.tables_with_deletes), name);
            let mut files = Vec::new();
            let mut deletes = Vec::new();
            for (number, source) in parquet_files(data, name).await?.iter().enumerate() {
                let bytes = data.get(source).await?.bytes().await?;
                layouts.parquet.put(source, bytes.clone().into()).await?;
                let path = format!("data/{number:05}.parquet");
                table.put_file(&path, bytes.clone()).await?;
                let file = with_deletes.put_file(&path, bytes.clone()).await?;

                let count = (file.rows as f64 * deleted).round() as usize;
                let positions = rand::seq::index::sample(&mut random, file.rows as usize, count);
                let rows: RoaringTreemap = positions.into_iter().map(|row| row as u64).collect();
                let rewritten = Path::from(format!("{name}/{number:05}.parquet"));
                layouts.remaining_rows.put(&rewritten, without_rows(bytes, &rows)?.into()).await?;
                if !rows.is_empty() {
                    deletes.push((file.clone(), rows));
                }
                files.push(file);
            }
            table.append(&files).await?;
            with_deletes.append(&files).await?;
            if !deletes.is_empty() {
                with_deletes.delete(&deletes).await?;
            }
        }
        Ok(layouts)
    }
}

fn without_rows(parquet: Bytes, deleted: &RoaringTreemap) -> Result<Vec<u8>> {
    let reader = ParquetRecordBatchReaderBuilder::try_new(parquet)?;
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let mut writer = ArrowWriter::try_new(Vec::new(), Arc::clone(reader.schema()), Some(properties))?;
    let mut first_row = 0;
    for batch in reader.build()? {
        let batch = batch?;
        let rows = first_row..first_row + batch.num_rows() as u64;
        first_row = rows.end;
        let kept: BooleanArray = rows.map(|row| Some(!deleted.contains(row))).collect();
        writer.write(&filter_record_batch(&batch, &kept)?)?;
    }
    Ok(writer.into_inner()?)
}
