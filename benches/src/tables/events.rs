//! The table that `tables` measures: many tiny files, partitioned by day. The partition in the middle is the one that is queried.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, Date32Array, Decimal128Array, Int32Array, Int64Array, RecordBatch, StringArray};
use arrow::datatypes::{Field, Schema};
use bytes::Bytes;
use datafusion::common::ScalarValue;
use object_store::ObjectStore;
use object_store::memory::InMemory;
use object_store::path::Path;
use parquet::arrow::{ArrowWriter, PARQUET_FIELD_ID_META_KEY};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::{Options, Result};
use crate::place::SOURCE;
use crate::table_writer::{DataFile, TableWriter};

const NAME: &str = "events";
const PARTITION_COLUMN: &str = "event_date";
/// The date of the first partition, 2025-01-01, in days since the Unix epoch.
const FIRST_DAY: i32 = 20_089;
const FILE_ROWS: u64 = 10;
/// Number of columns in addition to `id` and the partition column.
const VALUE_COLUMNS: usize = 18;

pub(super) struct Events {
    store: Arc<dyn ObjectStore>,
    writer: TableWriter,
    files: u64,
    queried_day: i32,
    queried_files: u64,
}

impl Events {
    pub(super) async fn write(options: &Options) -> Result<Self> {
        let [files, partitions, commits] = [options.files, options.partitions, options.commits].map(u64::from);
        let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
        let writer = TableWriter::new(options.format, Arc::clone(&store), NAME, Some(PARTITION_COLUMN));
        let mut events = Self { store, writer, files: 0, queried_day: FIRST_DAY + (partitions / 2) as i32, queried_files: 0 };
        for commit in 0..commits {
            let mut added = Vec::new();
            for number in commit * files / commits..(commit + 1) * files / commits {
                added.push(events.put_file(FIRST_DAY + (number * partitions / files) as i32).await?);
            }
            events.writer.append(&added).await?;
        }
        Ok(events)
    }

    /// Commits one more file to the queried partition.
    pub(super) async fn append_to_partition(&mut self) -> Result<()> {
        let file = self.put_file(self.queried_day).await?;
        self.writer.append(&[file]).await
    }

    async fn put_file(&mut self, day: i32) -> Result<DataFile> {
        let number = self.files;
        self.files += 1;
        self.queried_files += u64::from(day == self.queried_day);
        let path = format!("data/{}/{number:07}.parquet", partition_directory(day));
        self.writer.put_file(&path, parquet(number, day)?).await
    }

    pub(super) fn store(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.store)
    }

    pub(super) fn url() -> String {
        format!("{SOURCE}{NAME}/")
    }

    pub(super) fn partition_filter(&self) -> String {
        format!("{PARTITION_COLUMN} = DATE '{}'", ScalarValue::Date32(Some(self.queried_day)))
    }

    pub(super) fn partition_rows(&self) -> u64 {
        self.queried_files * FILE_ROWS
    }

    pub(super) fn is_data_file(path: &Path) -> bool {
        path.prefix_matches(&Path::from_iter([NAME, "data"])) && path.extension() == Some("parquet")
    }

    pub(super) fn is_in_partition(&self, path: &Path) -> bool {
        path.as_ref().contains(&partition_directory(self.queried_day))
    }
}

fn partition_directory(day: i32) -> String {
    format!("{PARTITION_COLUMN}={}", ScalarValue::Date32(Some(day)))
}

/// Generates a Parquet file with ascending ids, a single date, and random integers, decimals and strings of 12 characters.
fn parquet(number: u64, day: i32) -> Result<Bytes> {
    let mut random = StdRng::seed_from_u64(number);
    let rows = || number * FILE_ROWS..(number + 1) * FILE_ROWS;
    let mut columns: Vec<(String, ArrayRef)> = vec![
        ("id".to_owned(), Arc::new(Int64Array::from_iter_values(rows().map(|row| row as i64)))),
        (PARTITION_COLUMN.to_owned(), Arc::new(Date32Array::from_iter_values(rows().map(|_| day)))),
    ];
    for column in 0..VALUE_COLUMNS {
        let values = rows().map(|_| random.random_range(0..1_000_000_i32));
        let array: ArrayRef = match column % 4 {
            0 => Arc::new(Int64Array::from_iter_values(values.map(i64::from))),
            1 => Arc::new(StringArray::from_iter_values(values.map(|value| format!("value-{value:06}")))),
            2 => Arc::new(Decimal128Array::from_iter_values(values.map(i128::from)).with_precision_and_scale(15, 2)?),
            _ => Arc::new(Int32Array::from_iter_values(values)),
        };
        columns.push((format!("v{column}"), array));
    }
    let fields = columns.iter().enumerate().map(|(at, (name, array))| {
        let field_id = HashMap::from([(PARQUET_FIELD_ID_META_KEY.to_owned(), (at + 1).to_string())]);
        Field::new(name, array.data_type().clone(), true).with_metadata(field_id)
    });
    let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
    let batch = RecordBatch::try_new(Arc::clone(&schema), columns.into_iter().map(|(_, array)| array).collect())?;
    let mut writer = ArrowWriter::try_new(Vec::new(), schema, None)?;
    writer.write(&batch)?;
    Ok(writer.into_inner()?.into())
}
