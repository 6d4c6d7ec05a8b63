//! Previews: a scan that needs only the first rows of an uncached row group reads only the first pages.

use std::sync::Arc;

use arrow::array::{ArrayRef, BinaryArray, Int64Array, ListArray, RecordBatch, StringArray, StructArray};
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, Field, Int32Type};
use bytes::Bytes;
use bytesize::ByteSize;
use flightcache::Transfer;
use flightcache_base::caller::Caller;
use flightcache_server::Settings;
use futures::TryStreamExt as _;
use parquet::basic::Compression;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaDataReader, ParquetMetaDataWriter};
use parquet::file::properties::{WriterProperties, WriterVersion};

use crate::store::TestStore;
use crate::support::{Cache, file, settings, to_parquet_with, values};

const URL: &str = "s3://lake/t.parquet";

/// Returns the rows of one row group, with many types and with values that do not compress.
fn table(rows: i64) -> RecordBatch {
    let noise = |row: i64| row.wrapping_mul(0x1E37_79B9_7F4A_7C15).rotate_left(17);
    let texts: ArrayRef =
        Arc::new((0..rows).map(|row| (row % 7 != 3).then(|| format!("{:x}", noise(row)))).collect::<StringArray>());
    let lists = (0..rows).map(|row| (row % 5 != 4).then(|| (0..row % 4).map(move |item| Some((noise(row) + item) as i32))));
    let lists: ArrayRef = Arc::new(ListArray::from_iter_primitive::<Int32Type, _, _>(lists));
    let few: ArrayRef =
        Arc::new((0..rows).map(|row| Some(["red", "green", "blue"][(noise(row) & 3).min(2) as usize])).collect::<StringArray>());
    let numbers: ArrayRef = Arc::new((0..rows).map(noise).collect::<Int64Array>());
    let nested = StructArray::from(vec![
        (Arc::new(Field::new("t", DataType::Utf8, true)), Arc::clone(&texts)),
        (Arc::new(Field::new("n", DataType::Int64, true)), Arc::clone(&numbers)),
    ]);
    let ids: ArrayRef = Arc::new((0..rows).collect::<Int64Array>());
    RecordBatch::try_from_iter([
        ("id", ids),
        ("text", texts),
        ("few", few),
        ("number", numbers),
        ("list", lists),
        ("nested", Arc::new(nested) as ArrayRef),
    ])
    .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_few_rows_take_their_pages_not_the_row_group() {
    const ROWS: i64 = 800_000;
    let table = table(ROWS);
    let usual = || WriterProperties::builder().set_max_row_group_row_count(None);
    // Each case has writer properties, and the maximum percentage of the object that may be read.
    let writers = [
        (usual(), 50),
        (usual().set_writer_version(WriterVersion::PARQUET_2_0), 50),
        // These Parquet pages are twice as large as the server estimates, so its first read of each column is too short. The
        // second read is four times as long, and must be enough. A third read would fetch the whole column.
        (
            usual().set_dictionary_enabled(false).set_data_page_size_limit(2 << 20).set_data_page_row_count_limit(ROWS as usize),
            75,
        ),
    ];
    for (properties, percent) in writers {
        let object = to_parquet_with(&table, properties);
        let size = object.len() as u64;
        let cache = Cache::serving_with(Settings { capacity: ByteSize::mib(256), ..settings() }, object).await;
        for transfer in [Transfer::Chunks, Transfer::Arrow] {
            let first = async |limit: u64| {
                let batches =
                    cache.client.scan(URL).limit(limit).transfer(transfer).send().await.unwrap().collect().await.unwrap();
                concat_batches(&table.schema(), &batches).unwrap()
            };
            assert_eq!(first(10).await, table.slice(0, 10));
            let read = TestStore::bytes_of(&cache.store.take_reads());
            assert!(read < size * percent / 100, "{read} of {size} bytes");
            // The first pages are cached now, and also serve scans with slightly larger limits.
            for limit in [10, 1, 100, 0] {
                assert_eq!(first(limit).await, table.slice(0, limit as usize));
            }
            assert_eq!(cache.store.take_reads(), []);
            // `info` reports a column as cached only if the whole column is cached. The scans read only the first pages of long
            // columns, so only short columns are reported. Evicting the object must remove those first pages too.
            let infos = cache.server.engine().reports.info(URL, &Caller::everybody()).await.unwrap();
            // Compare compressed bytes, because the bytes in memory depend on whether the columns have been encoded yet.
            let columns = infos.try_collect::<Vec<_>>().await.unwrap().remove(0).columns;
            let whole: u64 = columns.iter().filter(|it| it.resident_chunks > 0).map(|it| it.compressed_bytes).sum();
            assert!(whole < size / 10, "{columns:?}");
            cache.client.evict(URL).await.unwrap();
            assert_eq!(cache.settled().await.resident_bytes, 0);
        }
        // A scan without a limit loads the whole chunk, which then serves later scans with a small limit.
        assert_eq!(cache.values(URL, "id").await.unwrap(), (0..ROWS).collect::<Vec<_>>());
        cache.store.take_reads();
        let batches = cache.client.scan(URL).columns(["id"]).limit(5).send().await.unwrap().collect().await.unwrap();
        assert_eq!(values(&batches), [0, 1, 2, 3, 4]);
        assert_eq!(cache.store.take_reads(), []);
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_group_of_few_pages_is_read_once() {
    let object = file(0, 500_000, 500_000, 3);
    let cache = Cache::serving_with(Settings { read_ahead: ByteSize::mib(2), ..settings() }, object.clone()).await;
    cache.client.scan(URL).send().await.unwrap().collect().await.unwrap();
    let read = cache.server.engine().stats().store_bytes;
    assert!(read < object.len() as u64 * 11 / 10, "{read} of {}", object.len());
    cache.stop().await;
}

/// Returns a batch and its Parquet file. One column repeats two long dictionary values, and another column holds random data.
///
/// The footer does not state the decoded size of the values.
fn long_values(rows: usize) -> (RecordBatch, Bytes) {
    let long = ["a", "b"].map(|letter| letter.repeat(512 << 10));
    let texts: ArrayRef = Arc::new(StringArray::from_iter_values((0..rows).map(|row| &long[row % 2])));
    let noise = |row: usize| -> Vec<u8> {
        let word = |at: usize| ((row * 4_096 + at) as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29).to_le_bytes();
        (0..4_096).map(word).collect::<Vec<_>>().into_flattened()
    };
    let noise: ArrayRef = Arc::new(BinaryArray::from_iter_values((0..rows).map(noise)));
    let table = RecordBatch::try_from_iter([("text", texts), ("noise", noise)]).unwrap();
    let properties = WriterProperties::builder()
        .set_dictionary_page_size_limit(8 << 20)
        .set_column_dictionary_enabled("noise".into(), false)
        .set_write_batch_size(4)
        .set_compression(Compression::SNAPPY);
    let file = to_parquet_with(&table, properties);
    let mut metadata = ParquetMetaDataReader::new().parse_and_finish(&file).unwrap().into_builder();
    let group = metadata.take_row_groups().remove(0);
    let without_size =
        |column: &ColumnChunkMetaData| column.clone().into_builder().set_unencoded_byte_array_data_bytes(None).build().unwrap();
    let columns = group.columns().iter().map(without_size).collect();
    let metadata = metadata.add_row_group(group.into_builder().set_column_metadata(columns).build().unwrap()).build();
    // Append the new footer after the old footer, which readers then ignore.
    let mut file = file.to_vec();
    ParquetMetaDataWriter::new(&mut file, &metadata).finish().unwrap();
    (table, file.into())
}

#[tokio::test(flavor = "multi_thread")]
async fn previews_of_long_values_have_fewer_rows() {
    const ROWS: usize = 400;
    let memory = Settings { capacity: ByteSize::mib(256), read_ahead: ByteSize::mib(2), ..settings() };
    let (table, file) = long_values(ROWS);
    let cache = Cache::serving_with(memory, file).await;
    for transfer in [Transfer::Chunks, Transfer::Arrow] {
        let limited = async |limit: usize| {
            let scan = cache.client.scan(URL).limit(limit as u64).transfer(transfer);
            let batches = scan.send().await.unwrap().collect().await.unwrap();
            assert!(concat_batches(&table.schema(), &batches).unwrap() == table.slice(0, limit), "{limit} rows, {transfer:?}");
        };
        limited(5).await;
        let resident = cache.settled().await.resident_bytes;
        assert!(resident < 32 << 20, "{resident} bytes of previews");
        // A scan with a small limit normally caches enough leading rows to serve a limit of 100 too. These values are long, so
        // fewer rows were cached. The scan must still return all 100 rows.
        limited(100).await;
        cache.client.evict(URL).await.unwrap();
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_first_page_is_an_error() {
    let mut object = file(0, 400_000, 400_000, 2).to_vec();
    object[4..40].fill(0xff);
    let cache = Cache::serving(object.into()).await;
    let read = cache.client.scan(URL).limit(3).send().await.unwrap().collect().await;
    let error = read.unwrap_err();
    assert_eq!(error.kind, flightcache::ErrorKind::Corrupt, "{error}");
    assert!(error.message.contains("t.parquet row group 0: column \"c0\""), "{error}");
    cache.stop().await;
}
