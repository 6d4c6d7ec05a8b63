//! Tests that each row group is read and cached only by the node that owns it, whichever node receives the request.

use arrow::array::{AsArray as _, RecordBatch};
use arrow::datatypes::Int64Type;
use arrow_flight::decode::FlightRecordBatchStream;
use arrow_flight::error::FlightError;
use arrow_flight::flight_service_client::FlightServiceClient;
use arrow_flight::{FlightDescriptor, Ticket};
use bytesize::ByteSize;
use flightcache::{ErrorKind, ScanRequest};
use flightcache_proto::{Part, Slot};
use flightcache_server::settings::SourceSettings;
use flightcache_server::{Server, Settings};
use futures::TryStreamExt as _;
use tonic::transport::Endpoint;

use crate::cluster::{client, converged, node, start, start_without_sources};
use crate::peers::{ROWS, ThreeServers, URL, get};
use crate::sql::assert_kind;
use crate::store::TestStore;
use crate::support::{file, flight, is_range, plain_get, raw_get, until, values};

/// Scans `URL` at one server as a plain Flight client does. `request` holds further JSON fields of the ticket.
async fn try_ask(server: &Server, request: &str) -> Result<Vec<RecordBatch>, FlightError> {
    plain_get(server, format!("{{\"url\": \"{URL}\"{request}}}"), &[]).await
}

async fn ask(server: &Server, request: &str) -> Vec<RecordBatch> {
    try_ask(server, request).await.unwrap()
}

impl ThreeServers {
    /// Asserts that no server caches a row group that it does not own.
    async fn check_owners(&self) {
        for server in &self.servers {
            let map = server.engine().slot_map();
            let object = client(server).await.info(URL).await.unwrap().swap_remove(0);
            for (group, resident) in object.row_groups.iter().enumerate() {
                let owner = &map.owner(Slot::of(URL, Part::RowGroup(group as u32))).id;
                assert!(resident.resident_chunks == 0 || owner == server.cluster().node_id(), "row group {group}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_clients_are_answered_by_the_owners() {
    let three = ThreeServers::start("owners", |settings| settings).await;
    for _ in 0..2 {
        for server in &three.servers {
            assert!(is_range(&values(&ask(server, "").await), 0..ROWS));
            let filtered = ask(server, r#", "columns": ["c0"], "filter": "c0 % 1000 = 7""#).await;
            assert!(values(&filtered).into_iter().eq((7..ROWS).step_by(1_000)));
            // The limit spans several row groups, and ends in the middle of a row group.
            assert!(is_range(&values(&ask(server, r#", "limit": 34567"#).await), 0..34_567));
            let limited = ask(server, r#", "columns": ["c0"], "filter": "c0 >= 95000", "limit": 30000"#).await;
            assert!(is_range(&values(&limited), 95_000..125_000));
            let picked = r#", "rows": [199999, 5, 5, 100000, 12345, 54321], "columns": ["c0"]"#;
            assert_eq!(values(&ask(server, picked).await), [199_999, 5, 5, 100_000, 12_345, 54_321]);
            let picked = r#", "rows": [199999, 5, 100000], "filter": "c0 < 150000", "limit": 1"#;
            assert_eq!(values(&ask(server, picked).await), [5]);
            let counted = ask(server, r#", "columns": []"#).await;
            assert_eq!(counted.iter().map(RecordBatch::num_rows).sum::<usize>() as i64, ROWS);
        }
    }
    assert_eq!(three.sum(|stats| stats.chunks_pulled), 0);
    three.check_owners().await;
    // The store served each chunk once, plus a footer for each server.
    let size = file(0, ROWS, 10_000, 4).len() as u64;
    assert!(three.sum(|stats| stats.store_bytes) < size + 3 * (64 << 10));
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_and_exchanges_read_at_the_owners() {
    let three = ThreeServers::start("sql-owners", |settings| settings).await;
    for _ in 0..2 {
        for server in &three.servers {
            let cache = client(server).await;
            let grouped = format!("SELECT c0 / 50000 AS k, count(*) AS n, sum(c0) AS s FROM '{URL}' GROUP BY 1 ORDER BY 1");
            let rows = cache.sql(grouped).await.unwrap().collect().await.unwrap();
            let column = |at: usize| rows[0].column(at).as_primitive::<Int64Type>().values().to_vec();
            assert_eq!((column(0), column(1)), (vec![0, 1, 2, 3], vec![50_000; 4]));
            assert_eq!(column(2).iter().sum::<i64>(), ROWS * (ROWS - 1) / 2);
            let largest = format!("SELECT c0, c1 FROM '{URL}' ORDER BY c0 DESC LIMIT 3");
            assert_eq!(values(&cache.sql(largest).await.unwrap().collect().await.unwrap()), [199_999, 199_998, 199_997]);
            let exchange = cache.exchange().await.unwrap();
            let template = exchange.template(ScanRequest { columns: Some(vec!["c0".into()]), ..ScanRequest::new(URL) }).unwrap();
            for rows in [vec![7, 199_000], vec![150_000, 3, 3]] {
                let expected: Vec<i64> = rows.iter().map(|row| *row as i64).collect();
                assert_eq!(values(&[exchange.rows(&template, rows).await.unwrap()]), expected);
            }
        }
    }
    assert_eq!(three.sum(|stats| stats.chunks_pulled), 0);
    three.check_owners().await;
    three.stop().await;
}

/// The table fits in the memory of three nodes together, but not in the memory of one node.
#[tokio::test(flavor = "multi_thread")]
async fn what_fits_all_nodes_together_is_read_from_the_store_once() {
    // Statements run on one node in the first round, and on all nodes in the second.
    for sql_one_node in [Settings::default().sql_one_node, Some(ByteSize::b(1))] {
        let small = |settings| Settings { capacity: ByteSize::mib(5), sql_one_node, ..settings };
        let three = ThreeServers::start("working-set", small).await;
        until("all know each other", || three.servers.iter().all(|server| server.cluster().has_profiles(3))).await;
        for _ in 0..3 {
            three.store.take_reads();
            for server in &three.servers {
                assert!(is_range(&values(&ask(server, "").await), 0..ROWS));
                let cache = client(server).await;
                let grouped =
                    format!("SELECT c0 / 50000 AS k, max(c0), max(c1), max(c2), max(c3) FROM '{URL}' GROUP BY 1 ORDER BY 1");
                assert_eq!(values(&cache.sql(grouped).await.unwrap().collect().await.unwrap()), [0, 1, 2, 3]);
                let answer = cache.exchange().await.unwrap().scan(ScanRequest::new(URL)).await.unwrap();
                assert!(is_range(&values(&answer.batches), 0..ROWS));
            }
        }
        assert_eq!(three.store.take_reads(), [], "in the third round");
        three.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_several_owners_are_bounded_together() {
    let small = |settings| Settings { capacity: ByteSize::mib(1), reserve: Some(ByteSize::kib(256)), ..settings };
    let three = ThreeServers::start("bounded-rows", small).await;
    let rows = |count: i64| {
        let rows: Vec<_> = (0..count).map(|row| row.to_string()).collect();
        format!(r#", "columns": ["c0"], "rows": [{}]"#, rows.join(","))
    };
    assert!(is_range(&values(&ask(&three.servers[0], &rows(ROWS / 2)).await), 0..ROWS / 2));
    // The requested rows take 1.6 MB in total, which exceeds the server's memory, although the rows from any one node would
    // fit.
    let error = try_ask(&three.servers[0], &rows(ROWS)).await.unwrap_err();
    assert_kind(&error, ErrorKind::ResourceExhausted, "all rows");
    assert!(error.to_string().contains("the rows asked for hold more"), "{error}");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_its_owner_does_not_know_is_read_here() {
    let store = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
    let settings = |seeds: &[&Server]| Settings { sql_one_node: Some(ByteSize::b(1)), ..node("sourceless", seeds) };
    let sources = vec![SourceSettings { url: "s3://lake/".to_owned(), ..SourceSettings::default() }];
    let server = start(&Settings { sources, ..settings(&[]) }, &store).await;
    let sourceless = start_without_sources(&settings(&[&server])).await.unwrap();
    let map = converged(&[&server, &sourceless]).await;
    until("both know each other", || [&server, &sourceless].iter().all(|server| server.cluster().has_profiles(2))).await;
    let is_elsewhere = |group: i64| map.owner(Slot::of(URL, Part::RowGroup(group as u32))).id == sourceless.cluster().node_id();
    // The chance that the other server owns none of the 20 row groups is about one in a million.
    let row = (0..20).find(|&group| is_elsewhere(group)).unwrap() * 10_000 + 7;
    assert!(is_range(&values(&ask(&server, "").await), 0..ROWS));
    assert_eq!(values(&ask(&server, &format!(r#", "rows": [{row}, 3], "columns": ["c0"]"#)).await), [row, 3]);
    let exchange = client(&server).await.exchange().await.unwrap();
    let template = exchange.template(ScanRequest { columns: Some(vec!["c0".into()]), ..ScanRequest::new(URL) }).unwrap();
    assert_eq!(values(&[exchange.rows(&template, vec![row as u64]).await.unwrap()]), [row]);
    drop(exchange);
    // The Flightcache client works whichever of the two servers it first connects to.
    for seed in [&server, &sourceless] {
        let cache = client(seed).await;
        assert!(is_range(&values(&cache.scan(URL).send().await.unwrap().collect().await.unwrap()), 0..ROWS));
        let sums = cache.sql(format!("SELECT sum(c0) FROM '{URL}' GROUP BY c0 % 2 ORDER BY 1")).await.unwrap();
        assert_eq!(values(&sums.collect().await.unwrap()), [9_999_900_000, 10_000_000_000]);
        assert!(cache.evict(URL).await.unwrap().chunks > 0);
    }
    assert_eq!(sourceless.engine().metrics().stage_tasks.get(), 0);
    // Generic Flight clients are never directed to the server that has no sources, and a request sent directly to that server
    // fails.
    let descriptor = FlightDescriptor::new_path(vec![URL.to_owned()]);
    let info = flight(&server).get_flight_info(descriptor).await.unwrap().into_inner();
    let there = format!("grpc+tcp://{}", sourceless.flight_addr());
    assert!(info.endpoint.iter().flat_map(|endpoint| &endpoint.location).all(|location| location.uri != there));
    assert_kind(&try_ask(&sourceless, "").await.unwrap_err(), ErrorKind::Unavailable, "a scan");
    assert!(sourceless.shutdown().await && server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overwritten_object_is_read_of_one_version() {
    let three = ThreeServers::start("overwritten-owners", |settings| settings).await;
    for first in 1..6 {
        three.store.put("t.parquet", file(first, ROWS, 10_000, 4)).await;
        client(&three.servers[0]).await.evict(URL).await.unwrap();
        for server in &three.servers {
            assert!(is_range(&values(&ask(server, "").await), first..ROWS + first));
        }
    }
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_owners_send_is_accounted_and_given_up_while_its_reader_pauses() {
    let settings = |settings| Settings { capacity: ByteSize::mib(512), reserve: Some(ByteSize::mib(3)), ..settings };
    let three = ThreeServers::start("paused-owners", settings).await;
    // The first object has row groups of 1.3 MB. The second object needs little memory.
    three.store.put("wide.parquet", file(0, 400_000, 20_000, 8)).await;
    three.store.put("small.parquet", file(7, 50_000, 50_000, 1)).await;
    // A scan prefetches eight row groups. Pick a server that owns at most three of the first ten, so that most come from peers.
    let map = three.servers[0].engine().slot_map();
    let owner = |group: u32| &map.owner(Slot::of("s3://lake/wide.parquet", Part::RowGroup(group))).id;
    let owned = |server: &&Server| (0..10).filter(|&group| owner(group) == server.cluster().node_id()).count();
    let server = three.servers.iter().min_by_key(owned).unwrap();
    let channel =
        Endpoint::from_shared(format!("http://{}", server.flight_addr())).unwrap().initial_stream_window_size(65_536_u32);
    let ticket = Ticket { ticket: r#"{"url": "s3://lake/wide.parquet"}"#.into() };
    let frames = FlightServiceClient::new(channel.connect_lazy()).do_get(ticket).await.unwrap().into_inner();
    let mut rows = FlightRecordBatchStream::new_from_flight_data(frames.map_err(Into::into));
    let first = rows.try_next().await.unwrap().unwrap();
    let streaming_bytes = || server.engine().stats().streaming_bytes;
    until("answers of other owners wait for their reader", || streaming_bytes() > 5_000_000).await;
    // Shrink the memory below the size of the buffered responses.
    let manager = client(server).await;
    manager.set_capacity(1 << 20).await.unwrap();
    let others = get(server, r#"{"url": "s3://lake/small.parquet"}"#.to_owned()).await;
    assert!(is_range(&values(&others), 7..50_007));
    manager.set_capacity(512 << 20).await.unwrap();
    let rest: Vec<RecordBatch> = rows.try_collect().await.unwrap();
    assert!(values(&[first]).into_iter().chain(values(&rest)).eq(0..400_000));
    drop(manager);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_leaves_stops_the_work_of_the_owners() {
    let three = ThreeServers::start("leaves-owners", |settings| settings).await;
    let mut frames = raw_get(&three.servers[0], format!(r#"{{"url": "{URL}"}}"#), &[]).await.unwrap();
    frames.message().await.unwrap();
    drop(frames);
    let is_idle = |server: &Server| server.engine().metrics().active_scans.get() == 0;
    until("nobody works any more", || three.servers.iter().all(is_idle)).await;
    let error = client(&three.servers[1]).await.scan("s3://lake/none.parquet").send().await.err().unwrap();
    assert_eq!(error.kind, ErrorKind::NotFound);
    three.stop().await;
}
