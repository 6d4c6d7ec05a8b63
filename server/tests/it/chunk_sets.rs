//! Tests of chunk sets, which send a row group's column chunks in their cached encoding. They must give the same values as
//! Arrow batches, and obey the same limits.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{
    ArrayRef, BinaryArray, BooleanArray, FixedSizeBinaryArray, Float64Array, Int64Array, LargeStringArray, ListArray,
    RecordBatch, StringArray, StringViewArray, StructArray, TimestampMicrosecondArray,
};
use arrow::buffer::Buffer;
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, Field, Int32Type};
use arrow_flight::FlightData;
use arrow_flight::decode::FlightRecordBatchStream;
use bytes::Bytes;
use bytesize::ByteSize;
use flightcache::{ErrorKind, Populate, ScanStats, Transfer};
use flightcache_object::Freshness;
use flightcache_piece::{ColumnReader, Selection, read_chunks};
use flightcache_proto::accept::{ACCEPT_HEADER, MAX_SET_HEADER};
use flightcache_proto::chunks::ChunkSetPart;
use flightcache_server::Settings;
use flightcache_server::flight::MAX_FRAME_BYTES;
use futures::TryStreamExt as _;
use parquet::basic::Encoding;
use parquet::file::metadata::ParquetMetaDataReader;
use parquet::file::properties::{EnabledStatistics, WriterProperties};

use crate::store::TestStore;
use crate::support::{Cache, decimals, file, numbers, raw_get, settings, to_parquet, to_parquet_with, until, values};

const URL: &str = "s3://lake/t.parquet";

/// Returns a table of many types with `rows` rows, and with NULLs at every level of nesting.
fn many_types(rows: i64) -> RecordBatch {
    let some = |row: i64, value: String| (row % 7 != 3).then_some(value);
    let ids = || 0..rows;
    let strings = || ids().map(move |row| some(row, format!("station-{}", row % 40)));
    let inner: ArrayRef = Arc::new(strings().collect::<StringArray>());
    let nested = StructArray::from(vec![
        (Arc::new(Field::new("s", DataType::Utf8, true)), inner),
        (Arc::new(Field::new("i", DataType::Int64, false)), Arc::new(ids().collect::<Int64Array>()) as ArrayRef),
    ]);
    let lists = ids().map(|row| (row % 5 != 4).then(|| (0..row % 4).map(move |item| (item != 2).then_some(item as i32))));
    let widths = ids().map(|row| (row % 9 != 1).then_some([row as u8; 16]));
    RecordBatch::try_from_iter([
        ("id", Arc::new(ids().collect::<Int64Array>()) as ArrayRef),
        ("text", Arc::new(strings().collect::<StringArray>())),
        ("large", Arc::new(ids().map(|row| some(row, row.to_string())).collect::<LargeStringArray>())),
        ("view", Arc::new(strings().collect::<StringViewArray>())),
        ("bytes", Arc::new(strings().map(|text| text.map(String::into_bytes)).collect::<BinaryArray>())),
        ("flag", Arc::new(ids().map(|row| (row % 3 != 0).then_some(row % 2 == 0)).collect::<BooleanArray>())),
        ("float", Arc::new(ids().map(|row| if row % 11 == 0 { f64::NAN } else { row as f64 / 3.0 }).collect::<Float64Array>())),
        ("money", decimals(ids().map(|row| Some(row * 1_000_001)), 25, 4)),
        ("time", Arc::new(TimestampMicrosecondArray::from_iter_values(ids()).with_timezone("Europe/Paris"))),
        ("fixed", Arc::new(FixedSizeBinaryArray::try_from_sparse_iter_with_size(widths, 16).unwrap())),
        ("list", Arc::new(ListArray::from_iter_primitive::<Int32Type, _, _>(lists))),
        ("nested", Arc::new(nested)),
    ])
    .unwrap()
}

/// Returns a Parquet file with one row group, whose first column counts up.
///
/// The other columns take about 6 of their 8 bytes per row, both as Parquet and in the cache's encoding.
pub(crate) fn compressible(rows: i64, columns: usize) -> Bytes {
    let columns = (0..columns).map(|column| {
        let value = |row: i64| if column == 0 { row } else { row.wrapping_mul(0x1E37_79B9_7F4A_7C15) & 0xFFFF_FFFF_FFFF };
        (format!("c{column}"), Arc::new(Int64Array::from(numbers(rows, value))) as ArrayRef)
    });
    let deltas = WriterProperties::builder().set_dictionary_enabled(false).set_encoding(Encoding::DELTA_BINARY_PACKED);
    to_parquet_with(
        &RecordBatch::try_from_iter(columns).unwrap(),
        deltas.set_column_encoding("c0".into(), Encoding::PLAIN).set_max_row_group_row_count(None),
    )
}

/// Runs a scan, and returns its rows in one batch together with its statistics.
async fn read(
    cache: &Cache,
    url: &str,
    columns: Option<&[&str]>,
    transfer: Transfer,
) -> flightcache::Result<(RecordBatch, ScanStats)> {
    let scan = cache.client.scan(url).transfer(transfer);
    let scan = if let Some(columns) = columns { scan.columns(columns.iter().copied()) } else { scan };
    let mut stream = scan.send().await?;
    let batches: Vec<RecordBatch> = (&mut stream).try_collect().await?;
    Ok((concat_batches(&stream.schema(), &batches).unwrap(), stream.stats()))
}

/// The accept header of a client that reads chunk sets.
const CHUNKS: &str = "chunks=2, chunks=3, field-chunks";

/// Sends a `DoGet` that accepts chunk sets, and returns the raw messages of the response.
async fn raw(cache: &Cache, json: String) -> tonic::Streaming<FlightData> {
    raw_get(&cache.server, json, &[(ACCEPT_HEADER, CHUNKS)]).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn values_and_types_are_those_of_arrow_as_read_and_encoded() {
    let table = many_types(150_000);
    let cache = Cache::serving_with(Settings { capacity: ByteSize::mib(256), ..settings() }, to_parquet(&table, 40_000)).await;
    let picked: &[&[&str]] = &[&["list", "id"], &["nested", "id"], &["view", "text", "view"], &["money", "fixed", "time"], &[]];
    for columns in std::iter::once(None).chain(picked.iter().copied().map(Some)) {
        // The column chunks are uncached in the first round, cached as Parquet in the second, and in the cache's own encoding
        // in the third.
        for _ in 0..3 {
            let (rows, stats) = read(&cache, URL, columns, Transfer::Chunks).await.unwrap();
            let (expected, plain) = read(&cache, URL, columns, Transfer::Arrow).await.unwrap();
            assert_eq!(rows.schema(), expected.schema());
            assert_eq!(rows.columns(), expected.columns(), "{columns:?}");
            assert_eq!((rows.num_rows(), stats.rows, plain.row_groups_as_chunks), (150_000, 150_000, 0));
            assert_eq!(stats.row_groups_as_chunks, if columns == Some(&[]) { 0 } else { 4 }, "{columns:?}");
            assert!(stats.row_groups_as_chunks == 0 || stats.bytes < plain.bytes, "{} {}", stats.bytes, plain.bytes);
            cache.encoded(0).await;
        }
    }
    let (whole, _) = read(&cache, URL, None, Transfer::Chunks).await.unwrap();
    assert_eq!(whole.columns(), table.columns());
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_cut_picked_made_up_or_short_comes_as_arrow() {
    let cache = Cache::start().await;
    cache.store.put("p/k=1/a.parquet", file(0, 100_000, 50_000, 2)).await;
    cache.store.put("p/k=2/a.parquet", file(100_000, 100_000, 50_000, 2)).await;
    cache.store.put("short.parquet", file(0, 100, 50, 2)).await;
    let url = "s3://lake/p/";
    let (rows, stats) = read(&cache, url, None, Transfer::Chunks).await.unwrap();
    assert_eq!((rows.num_columns(), stats.row_groups_as_chunks), (3, 0), "the directory's column is no chunk");
    let (rows, stats) = read(&cache, url, Some(&["c1", "c0"]), Transfer::Chunks).await.unwrap();
    assert_eq!((rows.num_rows(), stats.row_groups_as_chunks), (200_000, 4));
    assert_eq!(rows.columns(), read(&cache, url, Some(&["c1", "c0"]), Transfer::Arrow).await.unwrap().0.columns());
    assert_eq!(read(&cache, "s3://lake/short.parquet", None, Transfer::Chunks).await.unwrap().1.row_groups_as_chunks, 0);
    let scan = || cache.client.scan("s3://lake/p/k=1/a.parquet").columns(["c0"]).transfer(Transfer::Chunks);
    for (scan, expected) in [
        (scan().filter("c0 >= 99998"), vec![99_998, 99_999]),
        (scan().limit(2), vec![0, 1]),
        (scan().rows([99_999, 3]), vec![99_999, 3]),
    ] {
        let mut stream = scan.send().await.unwrap();
        let batches: Vec<RecordBatch> = (&mut stream).try_collect().await.unwrap();
        assert_eq!((values(&batches), stream.stats().row_groups_as_chunks), (expected, 0));
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_row_groups_take_at_most_twice_their_bytes_in_the_file() {
    let codes: ArrayRef = Arc::new(Int64Array::from(numbers(100_000, |row| row * row % 101)));
    let nested = StructArray::from(vec![(Arc::new(Field::new("code", DataType::Int64, false)), Arc::clone(&codes))]);
    let table = RecordBatch::try_from_iter([("plain", Arc::clone(&codes)), ("nested", Arc::new(nested))]).unwrap();
    let file = to_parquet(&table, 5_000);
    let file_bytes_of_a_column = file.len() as u64 / 2;
    let cache = Cache::serving(file).await;
    for column in ["plain", "nested.code"].repeat(3) {
        let (rows, stats) = read(&cache, URL, Some(&[column]), Transfer::Chunks).await.unwrap();
        assert_eq!(rows.column(0), &codes);
        assert!(stats.bytes <= 2 * file_bytes_of_a_column, "{column}: {} of {file_bytes_of_a_column}", stats.bytes);
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_does_not_shrink_comes_as_arrow_once_it_is_decoded() {
    let cache = Cache::serving(file(0, 100_000, 100_000, 2)).await;
    let as_chunks = async |column| read(&cache, URL, Some(&[column]), Transfer::Chunks).await.unwrap().1.row_groups_as_chunks;
    for column in ["c0", "c1", "c0", "c1"] {
        assert_eq!(as_chunks(column).await, 1, "{column} as Parquet");
    }
    cache.encoded(2).await;
    assert_eq!((as_chunks("c0").await, as_chunks("c1").await), (1, 0));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_row_groups_come_as_parquet_only_if_that_is_smaller() {
    let cache = Cache::start().await;
    for (name, table, as_chunks) in [("plain", file(0, 100_000, 100_000, 20), 0), ("packed", compressible(100_000, 20), 1)] {
        assert!(table.len() > 10 << 20);
        cache.store.put(&format!("{name}.parquet"), table).await;
        let (rows, stats) = read(&cache, &format!("s3://lake/{name}.parquet"), None, Transfer::Chunks).await.unwrap();
        assert_eq!(stats.row_groups_as_chunks, as_chunks, "{name}");
        assert!(values(&[rows]).into_iter().eq(0..100_000));
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn values_that_share_their_beginnings_come_whatever_they_state() {
    let cache = Cache::start().await;
    // Without statistics a file does not state how long its values are once decoded.
    for statistics in [EnabledStatistics::None, EnabledStatistics::Page] {
        // With 25,000 rows, each column spans two Parquet pages.
        for count in [100, 25_000] {
            let text = |prefix: &str| StringArray::from_iter_values((0..count).map(|row| format!("{prefix}-{row}")));
            let long = text(&"station".repeat(8));
            let table =
                RecordBatch::try_from_iter([("s", Arc::new(text("station")) as ArrayRef), ("long", Arc::new(long))]).unwrap();
            let delta = WriterProperties::builder().set_dictionary_enabled(false).set_encoding(Encoding::DELTA_BYTE_ARRAY);
            let bytes = to_parquet_with(&table, delta.set_statistics_enabled(statistics));
            let footer = ParquetMetaDataReader::new().parse_and_finish(&bytes).unwrap();
            let is_stated = footer.row_group(0).column(0).unencoded_byte_array_data_bytes().is_some();
            assert_eq!(is_stated, statistics == EnabledStatistics::Page);
            let name = format!("{statistics:?}-{count}.parquet");
            cache.store.put(&name, bytes).await;
            for transfer in [Transfer::Chunks, Transfer::Arrow] {
                let (rows, stats) = read(&cache, &format!("s3://lake/{name}"), None, transfer).await.unwrap();
                assert!(rows.columns() == table.columns(), "{name}, {transfer:?}");
                if is_stated && count == 25_000 && transfer == Transfer::Chunks {
                    assert_eq!(stats.row_groups_as_chunks, 1);
                }
            }
        }
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_that_lack_a_column_are_answered_beside_those_that_have_it() {
    let cache = Cache::start().await;
    cache.store.put("m/a.parquet", file(0, 100_000, 50_000, 2)).await;
    cache.store.put("m/b.parquet", file(100_000, 100_000, 50_000, 1)).await;
    cache.store.put("m/c.parquet", file(200_000, 100_000, 50_000, 2)).await;
    let (rows, stats) = read(&cache, "s3://lake/m/", None, Transfer::Chunks).await.unwrap();
    assert_eq!(stats.row_groups_as_chunks, 4);
    assert_eq!(rows.columns(), read(&cache, "s3://lake/m/", None, Transfer::Arrow).await.unwrap().0.columns());
    assert!(values(&[rows]).into_iter().eq(0..300_000), "in the order of the objects");
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_are_counted_kept_and_asked_for_once() {
    let cache = Cache::serving(file(0, 200_000, 50_000, 3)).await;
    let ask = || read(&cache, URL, Some(&["c0", "c1"]), Transfer::Chunks);
    let together = futures::future::try_join_all((0..8).map(|_| ask())).await.unwrap();
    assert!(together.iter().all(|(rows, _)| values(std::slice::from_ref(rows)).into_iter().eq(0..200_000)));
    // One read for the footer, and one for each of the four row groups.
    assert_eq!(cache.store.take_reads().len(), 5, "each chunk was read once");
    let (_, stats) = ask().await.unwrap();
    assert_eq!((stats.chunks_hit, stats.chunks_missed, stats.store_requests, stats.decode_us), (8, 0, 0, 0));
    assert_eq!(cache.settled().await.resident_chunks, 8);
    // A scan with `Populate::Never` leaves no chunks in the cache.
    cache.client.evict(URL).await.unwrap();
    let scan = cache.client.scan(URL).columns(["c2"]).populate(Populate::Never).transfer(Transfer::Chunks);
    assert_eq!(scan.send().await.unwrap().collect().await.unwrap().iter().map(RecordBatch::num_rows).sum::<usize>(), 200_000);
    assert_eq!(cache.settled().await.resident_chunks, 0);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overwrite_during_the_scan_never_mixes_versions() {
    let (old, new) = (file(0, 300_000, 50_000, 2), file(1_000_000, 300_000, 50_000, 2));
    let mut restarted = 0;
    for nth in 0..4 {
        let cache = Cache::serving(old.clone()).await;
        cache.store.overwrite_at(nth, new.clone());
        match read(&cache, URL, Some(&["c0"]), Transfer::Chunks).await {
            Err(error) => assert_eq!(error.kind, ErrorKind::Changed, "{error}"),
            Ok((rows, stats)) => {
                restarted += 1;
                assert!(stats.row_groups_as_chunks >= 6, "{stats:?}");
                assert!(values(&[rows]).into_iter().eq(1_000_000..1_300_000), "one version, the new one");
            }
        }
        cache.stop().await;
    }
    assert!(restarted > 0, "before anything is sent, the server starts over");
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_are_bounded_and_make_files_of_their_own() {
    let cache = Cache::serving(file(0, 400_000, 400_000, 2)).await;
    let mut stream = raw(&cache, format!(r#"{{"url": "{URL}", "columns": ["c1", "c0"]}}"#)).await;
    let (mut bytes, mut parts) = (Vec::new(), 0);
    while let Some(data) = stream.try_next().await.unwrap() {
        assert!(prost::Message::encoded_len(&data) <= MAX_FRAME_BYTES);
        let Some(part) = ChunkSetPart::parse(&data.data_header).unwrap() else { continue };
        assert_eq!((part.offset, part.rows, &*part.url, part.row_group), (bytes.len() as u64, 400_000, URL, 0));
        bytes.extend_from_slice(&data.data_body);
        parts += 1;
        assert_eq!(part.total_bytes == bytes.len() as u64, parts == 7, "{} {}", part.total_bytes, bytes.len());
    }
    let types = [DataType::Int64, DataType::Int64];
    let chunks = read_chunks(&Buffer::from(bytes), 400_000, &types).unwrap();
    let (expected, _) = read(&cache, URL, Some(&["c1", "c0"]), Transfer::Arrow).await.unwrap();
    for (chunk, expected) in chunks.iter().zip(expected.columns()) {
        let all = Selection::all(400_000);
        let read = ColumnReader::open(chunk, &all, 400_000, &DataType::Int64).unwrap().read(&all).unwrap();
        assert_eq!(&read, expected);
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_reader_holds_little_until_it_leaves() {
    // One row group of 26 MB, which is more than the connection buffers.
    let cache = Cache::serving(compressible(1_000_000, 4)).await;
    let mut stream = raw(&cache, format!(r#"{{"url": "{URL}"}}"#)).await;
    let first = stream.try_next().await.unwrap().unwrap();
    assert!(ChunkSetPart::parse(&first.data_header).unwrap().is_none(), "the schema comes first");
    assert!(ChunkSetPart::parse(&stream.try_next().await.unwrap().unwrap().data_header).unwrap().is_some());
    let stats = || cache.server.engine().stats();
    until("a message waits", || stats().streaming_bytes > 0).await;
    assert!(stats().streaming_bytes < 4 << 20 && stats().resident_chunks == 4, "{:?}", stats());
    // Chunks that the reader has not reached can be evicted, and are then read again.
    cache.client.evict(URL).await.unwrap();
    while stream.try_next().await.unwrap().is_some() {}
    until("what was held is free", || stats().streaming_bytes == 0).await;

    // The Rust client's stream reads ahead by a bounded amount, and dropping it also frees the server's memory.
    let mut stream = cache.client.scan(URL).transfer(Transfer::Chunks).send().await.unwrap();
    assert!(stream.try_next().await.unwrap().is_some());
    drop(stream);
    cache.settled().await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_pauses_within_a_large_set_gives_its_memory_to_others() {
    const ROWS: i64 = 130_000;
    let table = compressible(ROWS, 24);
    // Of the 24 cached columns, either half or all are in the cache's own encoding. The rest are cached as Parquet.
    for encoded in [12, 24] {
        let settings = Settings { capacity: ByteSize::mib(128), reserve: Some(ByteSize::mib(16)), ..settings() };
        let cache = Cache::serving_with(settings, table.clone()).await;
        cache.store.put("u.parquet", file(7, 50_000, 50_000, 1)).await;
        let columns: Vec<String> = (0..encoded).map(|column| format!("c{column}")).collect();
        let columns: Vec<&str> = columns.iter().map(String::as_str).collect();
        for _ in 0..2 {
            assert_eq!(read(&cache, URL, Some(&columns), Transfer::Chunks).await.unwrap().0.num_rows(), ROWS as usize);
        }
        cache.encoded(encoded).await;
        let mut stream = raw(&cache, format!(r#"{{"url": "{URL}"}}"#)).await;
        let parse = |frame: &FlightData| ChunkSetPart::parse(&frame.data_header).unwrap();
        let mut frames: Vec<FlightData> = Vec::new();
        let part = loop {
            frames.push(stream.try_next().await.unwrap().unwrap());
            if let Some(part) = frames.last().and_then(parse) {
                break part;
            }
        };
        assert!(part.total_bytes > 8 << 20, "more than a connection takes unread: {part:?}");
        // Shrink the cache, so that the column chunks that are still waiting to be sent no longer fit.
        cache.client.set_capacity(1 << 20).await.unwrap();
        assert!(cache.values("s3://lake/u.parquet", "c0").await.unwrap().into_iter().eq(7..50_007));
        cache.client.set_capacity(128 << 20).await.unwrap();

        frames.extend(stream.try_collect::<Vec<_>>().await.unwrap());
        let (set, others): (Vec<FlightData>, Vec<FlightData>) = frames.into_iter().partition(|frame| parse(frame).is_some());
        let abandoned = set.iter().filter_map(parse).position(|part| part.is_abandoned);
        assert_eq!(abandoned, Some(set.len() - 1), "the set does not go on");
        // The transfer of encoded column chunks was aborted, so all their rows are sent as Arrow batches instead.
        let rows = FlightRecordBatchStream::new_from_flight_data(futures::stream::iter(others.into_iter().map(Ok)));
        let rows: Vec<RecordBatch> = rows.try_collect().await.unwrap();
        assert!(values(&rows).into_iter().eq(0..ROWS), "{encoded}");
        cache.settled().await;
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_reads_another_version_or_takes_no_large_sets_gets_arrow() {
    let cache = Cache::start().await;
    let cases = [
        ("chunks=2, field-chunks", None, false),
        ("chunks=2, chunks=3", None, false),
        (CHUNKS, None, true),
        (CHUNKS, Some("900000"), true),
        (CHUNKS, Some("700000"), false),
    ];
    for (at, (accept, max_set_bytes, has_chunks)) in cases.into_iter().enumerate() {
        // Each row group is sent as 800 KB of column chunks. Every case has its own file, because a second read would make the
        // cache re-encode the chunks, which shrinks them.
        let name = format!("{at}.parquet");
        cache.store.put(&name, file(0, 100_000, 50_000, 2)).await;
        let ticket = format!(r#"{{"url": "s3://lake/{name}"}}"#);
        let mut headers = vec![(ACCEPT_HEADER, accept)];
        headers.extend(max_set_bytes.map(|bytes| (MAX_SET_HEADER, bytes)));
        let frames: Vec<FlightData> = raw_get(&cache.server, ticket, &headers).await.unwrap().try_collect().await.unwrap();
        let are_chunks = frames[1..].iter().map(|frame| ChunkSetPart::parse(&frame.data_header).unwrap().is_some());
        assert!(are_chunks.eq(std::iter::repeat_n(has_chunks, frames.len() - 1)), "{accept}, {max_set_bytes:?}");
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_leaves_stops_the_loads() {
    let cache = Cache::serving(file(0, 400_000, 10_000, 2)).await;
    cache.client.info(URL).await.unwrap();
    cache.store.gate.forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
    let mut stream = cache.client.scan(URL).transfer(Transfer::Chunks).send().await.unwrap();
    let first = tokio::spawn(async move { stream.try_next().await.map(|batch| batch.is_some()) });
    // The server prefetches several row groups concurrently.
    until("several loads are under way", || cache.server.engine().stats().in_flight_bytes > 3 * 160_000).await;
    first.abort();
    until("the loads are gone", || cache.server.engine().stats().in_flight_bytes == 0).await;
    cache.store.gate.add_permits(1_000);
    assert_eq!(cache.values(URL, "c0").await.unwrap().len(), 400_000);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_memory_cannot_keep_comes_all_the_same() {
    let small = Settings {
        capacity: ByteSize::mib(1),
        reserve: Some(ByteSize::mib(1)),
        memory_wait: Duration::from_secs(5),
        ..settings()
    };
    let cache = Cache::serving_with(small, file(0, 100_000, 100_000, 2)).await;
    let (rows, stats) = read(&cache, URL, Some(&["c0"]), Transfer::Chunks).await.unwrap();
    assert!(values(&[rows]).into_iter().eq(0..100_000));
    assert_eq!(stats.row_groups_as_chunks, 1);
    let (rows, _) = read(&cache, URL, Some(&["c0", "c1"]), Transfer::Chunks).await.unwrap();
    assert!(values(&[rows]).into_iter().eq(0..100_000));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_without_a_version_and_corrupt_ones() {
    let cache = Cache::with(settings(), TestStore::without_versions()).await;
    cache.store.put("t.parquet", file(0, 100_000, 50_000, 1)).await;
    let (rows, stats) = read(&cache, URL, None, Transfer::Chunks).await.unwrap();
    assert_eq!((rows.num_rows(), stats.row_groups_as_chunks), (100_000, 2));
    cache.stop().await;

    let always = Settings { freshness: Freshness::Always, ..settings() };
    let cache = Cache::with(always, TestStore::new()).await;
    // The first page's header is overwritten.
    let mut bytes = file(0, 10_000, 5_000, 1).to_vec();
    bytes[4..40].fill(0xff);
    cache.store.put("t.parquet", bytes).await;
    for transfer in [Transfer::Arrow, Transfer::Chunks] {
        let error = read(&cache, URL, None, transfer).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Corrupt, "{error}");
        assert!(error.message.contains(URL) && error.message.contains("row group 0"), "{error}");
    }
    cache.stop().await;
}
