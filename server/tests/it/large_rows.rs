//! A row that exceeds the frame size limit is sent in a message of its own, on every read path, up to the row size limit.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, AsArray as _, BinaryArray, BinaryViewArray, Int64Array, LargeStringArray, ListArray, RecordBatch, StringArray,
    StringViewArray, StructArray,
};
use arrow::buffer::OffsetBuffer;
use arrow::compute::cast;
use arrow::datatypes::{Field, Int64Type};
use arrow::ipc::root_as_message;
use arrow_flight::utils::flight_data_to_batches;
use arrow_flight::{FlightData, Ticket};
use bytes::Bytes;
use bytesize::ByteSize;
use datafusion::prelude::SessionContext;
use flightcache::receive::MAX_MESSAGE_BYTES;
use flightcache::{Client, ErrorKind, Result, ScanRequest, Transfer};
use flightcache_proto::scan::MAX_ROW_BYTES;
use flightcache_server::flight::MAX_FRAME_BYTES;
use flightcache_server::{Server, Settings};
use futures::TryStreamExt as _;
use parquet::basic::Compression;
use parquet::file::properties::EnabledStatistics;

use crate::cluster::client;
use crate::peers::ThreeServers;
use crate::store::TestStore;
use crate::support::{Cache, flight, row_groups, settings, to_parquet_with, until};

const URL: &str = "s3://lake/large.parquet";
const ROWS: usize = 200;
/// The index of the large row.
const LARGE: usize = 77;

fn roomy(settings: Settings) -> Settings {
    Settings { capacity: ByteSize::gib(1), ..settings }
}

/// Returns strings of 100 bytes, except for row `LARGE`, which has `bytes` bytes in blocks of 1 KiB that all differ.
fn texts(rows: usize, bytes: usize) -> Vec<Option<String>> {
    let large = || (0..bytes >> 10).map(|block| format!("{block:08}").repeat(128)).collect();
    (0..rows).map(|row| (row % 50 != 3).then(|| if row == LARGE { large() } else { format!("{row:0100}") })).collect()
}

fn table(values: ArrayRef) -> RecordBatch {
    let ids: ArrayRef = Arc::new(Int64Array::from_iter_values(0..values.len() as i64));
    RecordBatch::try_from_iter([("id", ids), ("value", values)]).unwrap()
}

fn parquet(rows: &RecordBatch, compression: Compression, group_rows: usize) -> Bytes {
    to_parquet_with(rows, row_groups(group_rows).set_compression(compression).set_statistics_enabled(EnabledStatistics::None))
}

async fn serve(rows: &RecordBatch, compression: Compression) -> Cache {
    let cache = Cache::with(roomy(settings()), TestStore::new()).await;
    cache.store.put("large.parquet", parquet(rows, compression, ROWS)).await;
    cache
}

/// Asserts that `batches`, cast to the written types, equal `expected`. A failure does not print the large values.
fn assert_rows(batches: &[RecordBatch], expected: &RecordBatch, route: &str) {
    assert_eq!(batches.iter().map(RecordBatch::num_rows).sum::<usize>(), expected.num_rows(), "{route}");
    let mut first_row = 0;
    for batch in batches {
        assert_eq!(batch.num_columns(), expected.num_columns(), "{route}");
        for (found, expected) in batch.columns().iter().zip(expected.slice(first_row, batch.num_rows()).columns()) {
            let is_equal = cast(found, expected.data_type()).unwrap().as_ref() == expected.as_ref();
            assert!(is_equal, "{route}: {}", expected.data_type());
        }
        first_row += batch.num_rows();
    }
}

/// Sends `DoGet` as a plain gRPC client that accepts large messages.
///
/// Asserts that only messages of a single row exceed the frame size limit.
async fn plain(server: &Server, options: &str) -> Vec<RecordBatch> {
    let ticket = Ticket { ticket: format!(r#"{{"url": "{URL}"{options}}}"#).into() };
    let response = flight(server).max_decoding_message_size(MAX_MESSAGE_BYTES).do_get(ticket).await.unwrap();
    let messages: Vec<FlightData> = response.into_inner().try_collect().await.unwrap();
    for message in messages.iter().filter(|message| prost::Message::encoded_len(*message) > MAX_FRAME_BYTES) {
        assert_eq!(root_as_message(&message.data_header).unwrap().header_as_record_batch().unwrap().length(), 1);
    }
    flight_data_to_batches(&messages).unwrap()
}

async fn scan(client: &Client, transfer: Transfer) -> Result<Vec<RecordBatch>> {
    client.scan(URL).transfer(transfer).send().await?.collect().await
}

async fn sql(client: &Client, statement: &str) -> Result<Vec<RecordBatch>> {
    client.sql(statement).await?.collect().await
}

async fn row_read(client: &Client, row: usize) -> Result<RecordBatch> {
    let exchange = client.exchange().await?;
    exchange.rows(&exchange.template(ScanRequest::new(URL))?, [row as u64]).await
}

async fn check_routes(server: &Server, rows: &RecordBatch) {
    let client = client(server).await;
    for transfer in [Transfer::Chunks, Transfer::Arrow] {
        assert_rows(&scan(&client, transfer).await.unwrap(), rows, &format!("{transfer:?}"));
    }
    for options in ["", r#", "compression": "lz4""#, r#", "compression": "zstd""#] {
        assert_rows(&plain(server, options).await, rows, options);
    }
    assert_rows(&plain(server, r#", "filter": "id >= 70""#).await, &rows.slice(70, ROWS - 70), "filter");
    let (large, small) = tokio::join!(row_read(&client, LARGE), row_read(&client, LARGE + 1));
    assert_rows(&[large.unwrap(), small.unwrap()], &rows.slice(LARGE, 2), "row reads");
    let exchanged = client.exchange().await.unwrap().scan(ScanRequest::new(URL)).await.unwrap();
    assert_rows(&exchanged.batches, rows, "exchange");
    assert_rows(&sql(&client, &format!("SELECT * FROM '{URL}' ORDER BY id")).await.unwrap(), rows, "SQL");
    let context = SessionContext::new();
    context.register_table("t", client.table(URL).await.unwrap()).unwrap();
    let selected = context.sql("SELECT * FROM t ORDER BY id").await.unwrap().collect().await.unwrap();
    assert_rows(&selected, rows, "DataFusion");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_of_each_layout_arrive_cold_and_encoded() {
    let texts = texts(ROWS, 5 << 20);
    let blobs = || texts.iter().map(|text| text.as_ref().map(String::as_bytes));
    let views: ArrayRef = Arc::new(StringViewArray::from_iter(texts.clone()));
    let field = Arc::new(Field::new("text", views.data_type().clone(), true));
    let numbers = (0..ROWS).map(|row| Some((0..if row == LARGE { 600_000 } else { 3 }).map(Some)));
    let layouts: [ArrayRef; 8] = [
        Arc::new(StringArray::from(texts.clone())),
        Arc::new(LargeStringArray::from(texts.clone())),
        Arc::new(blobs().collect::<BinaryArray>()),
        Arc::new(blobs().collect::<BinaryViewArray>()),
        Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(numbers)),
        Arc::new(ListArray::new(Arc::clone(&field), OffsetBuffer::from_lengths([1; ROWS]), Arc::clone(&views), None)),
        Arc::new(StructArray::from(vec![(field, Arc::clone(&views))])),
        views,
    ];
    for values in layouts {
        let rows = table(values);
        let cache = serve(&rows, Compression::UNCOMPRESSED).await;
        check_routes(&cache.server, &rows).await;
        cache.encoded(2).await;
        check_routes(&cache.server, &rows).await;
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_of_64_mib_arrives() {
    let rows = table(Arc::new(StringArray::from(texts(ROWS, 64 << 20))));
    let cache = serve(&rows, Compression::SNAPPY).await;
    check_routes(&cache.server, &rows).await;
    // Test a row group that holds only the large row. Its average row size is so large that the server must send Arrow batches,
    // although the client requests encoded column chunks.
    let alone = rows.slice(LARGE, 1);
    cache.store.put("alone.parquet", parquet(&alone, Compression::SNAPPY, 1)).await;
    let scan = cache.client.scan("s3://lake/alone.parquet").transfer(Transfer::Chunks);
    assert_rows(&scan.send().await.unwrap().collect().await.unwrap(), &alone, "alone");
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_rows_pass_between_servers() {
    // One row has 33 MiB. That is more than a stream's flow control window, and more than a partial aggregate may hold in
    // memory. The other rows are needed because a statement over few rows would run on only one node.
    let rows = table(Arc::new(StringArray::from(texts(40_000, 33 << 20))));
    let file = parquet(&rows, Compression::UNCOMPRESSED, 4_000);
    for (name, sql_one_node) in [("large-rows-owners", ByteSize::gib(1)), ("large-rows-stages", ByteSize::b(1))] {
        let three = ThreeServers::start(name, |settings| Settings { sql_one_node: Some(sql_one_node), ..roomy(settings) }).await;
        three.store.put("large.parquet", file.clone()).await;
        until("all know each other", || three.servers.iter().all(|server| server.cluster().has_profiles(3))).await;
        for server in &three.servers {
            // Test plain scans on only one of the two clusters. The clusters differ only in how they run SQL, which does not
            // affect scans.
            if sql_one_node > ByteSize::b(1) {
                assert_rows(&plain(server, "").await, &rows, "scan");
                assert_rows(&plain(server, r#", "rows": [77]"#).await, &rows.slice(LARGE, 1), "rows");
            }
            let grouped = format!("SELECT id, max(value) FROM '{URL}' GROUP BY id ORDER BY id");
            assert_rows(&sql(&client(server).await, &grouped).await.unwrap(), &rows, name);
        }
        let tasks: u64 = three.servers.iter().map(|server| server.engine().metrics().stage_tasks.get()).sum();
        assert_eq!(tasks > 0, sql_one_node == ByteSize::b(1));
        three.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_above_the_limit_fails_only_requests_that_return_it() {
    let rows = table(Arc::new(StringArray::from(texts(ROWS, MAX_ROW_BYTES))));
    let cache = serve(&rows, Compression::SNAPPY).await;
    let client = &cache.client;
    let errors = [
        scan(client, Transfer::Chunks).await.err(),
        scan(client, Transfer::Arrow).await.err(),
        row_read(client, LARGE).await.err(),
        sql(client, &format!("SELECT * FROM '{URL}'")).await.err(),
    ];
    for error in errors {
        let error = error.expect("the row is refused");
        assert_eq!(error.kind, ErrorKind::ResourceExhausted, "{error}");
        assert!(error.message.contains("limit is 100 MiB") && error.message.contains(r#""value""#), "{error}");
    }
    assert_rows(&[row_read(client, LARGE + 1).await.unwrap()], &rows.slice(LARGE + 1, 1), "neighbour");
    let longest = sql(client, &format!("SELECT CAST(max(octet_length(value)) AS BIGINT) FROM '{URL}'")).await.unwrap();
    assert_eq!(longest[0].column(0).as_primitive::<Int64Type>().value(0), MAX_ROW_BYTES as i64);
    cache.stop().await;
}
