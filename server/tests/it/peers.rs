//! Chunks that the servers of a cluster pull from each other, and the notifications that they exchange.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, BooleanArray, Int64Array, ListArray, RecordBatch, StringArray, StructArray};
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, Field, Int64Type};
use flightcache::{Client, ErrorKind, ScanRequest, action};
use flightcache_base::caller::Caller;
use flightcache_object::Freshness;
use flightcache_proto::route::{EPOCH_HEADER, NO_EPOCH};
use flightcache_proto::{Part, Slot};
use flightcache_server::{Server, Settings};
use futures::TryStreamExt as _;

use crate::cluster::{client, converged, mute, node, start, stop_all};
use crate::store::TestStore;
use crate::support::{Cache, file, is_range, plain_get, settings, to_parquet, until, values};

pub(crate) const URL: &str = "s3://lake/t.parquet";
pub(crate) const ROWS: i64 = 200_000;
/// Maximum number of bytes that all servers together read for footers, when each server reads its own copy.
const FOOTER_BYTES: u64 = 4 * (64 << 10);

pub(crate) struct ThreeServers {
    pub(crate) store: Arc<TestStore>,
    pub(crate) servers: Vec<Server>,
}

impl ThreeServers {
    pub(crate) async fn start(name: &str, change: impl Fn(Settings) -> Settings) -> Self {
        let store = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
        // Allow enough time for a handover on a busy machine.
        let node = |seeds: &[&Server]| change(Settings { drain: Duration::from_secs(30), ..node(name, seeds) });
        let first = start(&node(&[]), &store).await;
        let second = start(&node(&[&first]), &store).await;
        let third = start(&node(&[&first]), &store).await;
        converged(&[&first, &second, &third]).await;
        Self { store, servers: vec![first, second, third] }
    }

    /// Starts another server of the same cluster, and waits until all servers share one slot map.
    pub(crate) async fn join(&mut self, name: &str, change: impl Fn(Settings) -> Settings) {
        let fourth = start(&change(node(name, &[&self.servers[0]])), &self.store).await;
        self.servers.push(fourth);
        converged(&self.servers.iter().collect::<Vec<_>>()).await;
    }

    /// Returns the number of the object's row groups whose preferred owner is server `at`.
    ///
    /// By chance, the number is 0 once in a few hundred runs.
    fn owned(&self, at: usize) -> u64 {
        let (map, id) = (self.servers[at].engine().slot_map(), self.servers[at].cluster().node_id());
        (0..20).filter(|&group| map.owner(Slot::of(URL, Part::RowGroup(group))).id == id).count() as u64
    }

    pub(crate) fn sum(&self, figure: impl Fn(&flightcache::action::Stats) -> u64) -> u64 {
        self.servers.iter().map(|server| figure(&server.engine().stats())).sum()
    }

    /// Stops all servers at once. Their caches are emptied first, so that no server hands chunks over or waits for a lost peer.
    pub(crate) async fn stop(self) {
        for server in &self.servers {
            server.engine().changes.evict("s3://lake/", &Caller::everybody()).await.unwrap();
        }
        let stops = self.servers.into_iter().enumerate().map(async |(at, server)| {
            let (engine, began) = (Arc::clone(server.engine()), tokio::time::Instant::now());
            let ended = server.shutdown().await;
            assert!(
                ended,
                "server {at}: requests were under way after {:?}: {}",
                began.elapsed(),
                engine.metrics().render().unwrap()
            );
        });
        futures::future::join_all(stops).await;
    }
}

/// Sends `DoGet` to one server with a header that makes the server read all row groups itself.
pub(crate) async fn get(server: &Server, ticket: String) -> Vec<RecordBatch> {
    let epoch = NO_EPOCH.to_string();
    plain_get(server, ticket, &[(EPOCH_HEADER, epoch.as_str())]).await.unwrap()
}

/// Reads the whole object at one server, and returns the values of `c0`.
pub(crate) async fn whole(server: &Server) -> Vec<i64> {
    values(&get(server, format!("{{\"url\": \"{URL}\"}}")).await)
}

async fn scan(client: &Client) -> Vec<i64> {
    values(&client.scan(URL).send().await.unwrap().collect().await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cold_chunk_is_read_once_whoever_asks() {
    let three = ThreeServers::start("herd", |settings| settings).await;
    let size = file(0, ROWS, 10_000, 4).len() as u64;
    let asked = futures::future::join_all(three.servers.iter().map(whole)).await;
    for rows in asked {
        assert!(is_range(&rows, 0..ROWS));
    }
    let read = three.sum(|stats| stats.store_bytes);
    assert!(read < size + FOOTER_BYTES, "{read} bytes read of {size}");
    assert!(three.sum(|stats| stats.chunks_pulled) > 0);
    // In a second round, each server already has all chunks in its own cache.
    let before = three.sum(|stats| stats.store_bytes + stats.chunks_pulled);
    for rows in futures::future::join_all(three.servers.iter().map(whole)).await {
        assert!(is_range(&rows, 0..ROWS));
    }
    assert_eq!(three.sum(|stats| stats.store_bytes + stats.chunks_pulled), before);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shares_go_to_their_owners_and_routes_are_asked_for_once() {
    let three = ThreeServers::start("routes", |settings| settings).await;
    let reader = client(&three.servers[0]).await;
    for _ in 0..3 {
        assert!(is_range(&scan(&reader).await, 0..ROWS));
    }
    assert_eq!(three.sum(|stats| stats.chunks_pulled), 0, "nobody needs another's chunks");
    for (at, server) in three.servers.iter().enumerate() {
        assert!(three.owned(at) == 0 || server.engine().stats().served_bytes > 0);
    }
    assert_eq!(reader.route_lookups(), 1);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_has_its_chunks_of_who_had_them() {
    // No scan runs while the new nodes join. With several, a slot can thus change owner twice, and its intermediate owner may
    // have none of its data cached.
    for (name, joins) in [("join", 1), ("twice", 3)] {
        let mut three = ThreeServers::start(name, |settings| settings).await;
        let reader = client(&three.servers[0]).await;
        assert!(is_range(&scan(&reader).await, 0..ROWS));
        three.store.take_reads();
        for _ in 0..joins {
            three.join(name, |settings| settings).await;
        }
        // The client routes by the old slot map first, and then by the new map.
        for _ in 0..3 {
            assert!(is_range(&scan(&reader).await, 0..ROWS));
        }
        let fourth = three.servers[3].engine().stats();
        assert!(three.owned(3) == 0 || fourth.chunks_pulled > 0 && fourth.resident_footers == 1, "{name}: {fourth:?}");
        assert_eq!(three.store.take_reads(), [], "{name}: neither chunks nor footers are read of the store");
        three.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_plans_by_footers_of_who_had_them() {
    let mut three = ThreeServers::start("plans", |settings| settings).await;
    for at in 0..12 {
        three.store.put(&format!("many/{at}.parquet"), file(at, 4_000, 1_000, 2)).await;
    }
    let url = "s3://lake/many/";
    let reader = client(&three.servers[0]).await;
    let expected = values(&reader.scan(url).send().await.unwrap().collect().await.unwrap());
    assert_eq!(expected.len(), 48_000);
    three.store.take_reads();
    three.join("plans", |settings| settings).await;
    // Read all objects at the new server, regardless of their owners.
    assert_eq!(values(&get(&three.servers[3], format!("{{\"url\": \"{url}\"}}")).await), expected);
    assert_eq!(three.store.take_reads(), []);
    assert_eq!(three.servers[3].engine().stats().resident_footers, 12);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_node_that_drains_has_is_taken_over() {
    let mut three = ThreeServers::start("drain", |settings| settings).await;
    let fullest = (0..3).max_by_key(|&at| three.owned(at)).unwrap();
    three.servers.swap(fullest, 2);
    let reader = client(&three.servers[0]).await;
    assert!(is_range(&scan(&reader).await, 0..ROWS));
    let before = three.sum(|stats| stats.store_bytes);
    reader.drain(three.servers[2].cluster().node_id()).await.unwrap();
    converged(&[&three.servers[0], &three.servers[1]]).await;
    let taken = || three.servers[..2].iter().map(|server| server.engine().stats().resident_chunks).sum::<u64>();
    until("all is taken over, before anybody asks for it", || taken() == 80).await;
    for _ in 0..2 {
        assert!(is_range(&scan(&reader).await, 0..ROWS));
    }
    let read = three.sum(|stats| stats.store_bytes) - before;
    assert!(read < FOOTER_BYTES, "{read} bytes read of the store");
    assert!(three.sum(|stats| stats.chunks_pulled) > 0);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_handed_chunks_has_the_footer_of_who_hands_them() {
    let store = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
    let first = start(&node("handed", &[]), &store).await;
    converged(&[&first]).await;
    let reader = client(&first).await;
    assert!(is_range(&scan(&reader).await, 0..ROWS));
    store.take_reads();
    // The second server has not seen the object, and receives no request for it before the handover.
    let second = start(&node("handed", &[&first]), &store).await;
    converged(&[&first, &second]).await;
    reader.drain(first.cluster().node_id()).await.unwrap();
    until("all is handed over", || second.engine().stats().resident_chunks == 80).await;
    assert!(is_range(&scan(&client(&second).await).await, 0..ROWS));
    assert_eq!(store.take_reads(), []);
    drop(reader);
    stop_all(vec![first, second]).await;
}

/// Returns a file with columns of many types. The last column is a dictionary of 200 values, which have 4,000 bytes each in
/// the first row group.
fn sorts() -> bytes::Bytes {
    let rows = 30_000_i64;
    let words = |count: i64| {
        (0..rows).map(move |row| (row % 7 != 3).then(|| format!("a word that is not so short {}", row * 31 % count)))
    };
    let padded: Vec<String> = (0..200).map(|value| format!("{value:04000}")).collect();
    let long = (0..rows as usize).map(|row| Some(&padded[row % 200][if row < 10_000 { 0 } else { 3_960 }..]));
    let lists = (0..rows).map(|row| (row % 5 != 2).then(|| (0..row % 4).map(Some).collect::<Vec<_>>()));
    let x: ArrayRef = Arc::new((0..rows).map(|row| (row % 3 != 0).then_some(row)).collect::<Int64Array>());
    let y: ArrayRef = Arc::new(words(20_000).collect::<StringArray>());
    let point = StructArray::from(vec![
        (Arc::new(Field::new("x", DataType::Int64, true)), x),
        (Arc::new(Field::new("y", DataType::Utf8, true)), y),
    ]);
    let columns: [(&str, ArrayRef); 9] = [
        ("id", Arc::new((0..rows).collect::<Int64Array>())),
        ("few", Arc::new(words(6).collect::<StringArray>())),
        ("some", Arc::new(words(2_000).collect::<StringArray>())),
        ("many", Arc::new(words(30_000).collect::<StringArray>())),
        ("none", Arc::new(Int64Array::new_null(rows as usize))),
        ("list", Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(lists))),
        ("point", Arc::new(point)),
        ("flag", Arc::new((0..rows).map(|row| (row % 9 != 1).then_some(row % 2 == 0)).collect::<BooleanArray>())),
        ("long", Arc::new(long.collect::<StringArray>())),
    ];
    let batch = RecordBatch::try_from_iter_with_nullable(columns.map(|(name, column)| (name, column, true))).unwrap();
    to_parquet(&batch, 10_000)
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_of_all_sorts_come_as_they_rest() {
    let three = ThreeServers::start("sorts", |settings| settings).await;
    three.store.put("sorts.parquet", sorts()).await;
    let alone = Cache::with(settings(), Arc::clone(&three.store)).await;
    let names = ["id", "few", "some", "many", "none", "list", "point", "flag", "long"];
    for name in names {
        let url = "s3://lake/sorts.parquet";
        let ticket = format!("{{\"url\": \"{url}\", \"columns\": [\"{name}\"]}}");
        let expected = alone.do_get(ticket.clone()).await.unwrap();
        let expected = concat_batches(&expected[0].schema(), &expected).unwrap();
        let before = three.sum(|stats| stats.chunks_pulled);
        for server in &three.servers {
            let answer = get(server, ticket.clone()).await;
            assert_eq!(concat_batches(&answer[0].schema(), &answer).unwrap(), expected, "{name}");
        }
        let pulled = three.sum(|stats| stats.chunks_pulled) - before;
        assert_eq!(pulled, 6, "{name}");
    }
    alone.stop().await;
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encoded_chunks_come_as_such() {
    let three = ThreeServers::start("forms", |settings| settings).await;
    three.store.put("sorts.parquet", sorts()).await;
    let alone = Cache::with(settings(), Arc::clone(&three.store)).await;
    let ticket = "{\"url\": \"s3://lake/sorts.parquet\"}".to_owned();
    let expected = alone.do_get(ticket.clone()).await.unwrap();
    let expected = concat_batches(&expected[0].schema(), &expected).unwrap();
    // Repeated reads make the first server encode its chunks.
    let encoded = |at: usize| three.servers[at].engine().stats().chunks_encoded;
    let mut others = three.servers.iter();
    let first = others.next().unwrap();
    for _ in 0..3 {
        let answer = get(first, ticket.clone()).await;
        assert_eq!(concat_batches(&answer[0].schema(), &answer).unwrap(), expected);
    }
    until("its chunks are encoded", || encoded(0) > 10).await;
    let before = three.sum(|stats| stats.chunks_pulled);
    for server in others.chain([first]) {
        let answer = get(server, ticket.clone()).await;
        assert_eq!(concat_batches(&answer[0].schema(), &answer).unwrap(), expected);
    }
    // Only the sum is checked, because one node may own all row groups.
    assert!(three.sum(|stats| stats.chunks_pulled) > before);
    alone.stop().await;
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_owners_read_a_cold_chunk_once() {
    let three = ThreeServers::start("replicas", |settings| Settings { replicas: 2, ..settings }).await;
    let size = file(0, ROWS, 10_000, 4).len() as u64;
    let readers = futures::future::join_all((0..6).map(|at| client(&three.servers[at % 3]))).await;
    for rows in futures::future::join_all(readers.iter().map(scan)).await {
        assert!(is_range(&rows, 0..ROWS));
    }
    let read = three.sum(|stats| stats.store_bytes);
    assert!(read < size + FOOTER_BYTES, "{read} bytes read of {size}");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn evicting_reaches_all_nodes() {
    let three = ThreeServers::start("evict", |settings| settings).await;
    let reader = client(&three.servers[0]).await;
    scan(&reader).await;
    for (at, server) in three.servers.iter().enumerate() {
        assert!(three.owned(at) == 0 || server.engine().stats().resident_bytes > 0);
    }
    let footers = three.sum(|stats| stats.resident_footers);
    let evicted = reader.evict("s3://lake/").await.unwrap();
    assert!(evicted.chunks >= 80 && footers > 0 && evicted.footers >= footers, "{evicted:?}");
    assert_eq!(three.sum(|stats| stats.resident_chunks + stats.resident_footers), 0);
    let error = reader.evict("s3://elsewhere/").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Denied, "{error}");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_sees_overwritten_all_look_at_again() {
    // The TTL outlasts the test, so no server revalidates the object on its own.
    let long = |settings| Settings { freshness: Freshness::Ttl(Duration::from_mins(30)), ..settings };
    let three = ThreeServers::start("renewed", long).await;
    for server in &three.servers {
        assert_eq!(client(server).await.info(URL).await.unwrap()[0].rows, ROWS as u64);
    }
    three.store.put("t.parquet", file(7, ROWS, 10_000, 4)).await;
    // The chunks are not cached, so reading them from the store reveals the overwrite.
    assert!(is_range(&whole(&three.servers[1]).await, 7..ROWS + 7));
    for server in &three.servers {
        let deadline = tokio::time::Instant::now() + Duration::from_mins(1);
        while !whole(server).await.into_iter().eq(7..ROWS + 7) {
            assert!(tokio::time::Instant::now() < deadline, "it is not told");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_eviction_names_who_was_not_reached_and_is_done_elsewhere() {
    let store = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
    let first = start(&node("evict-some", &[]), &store).await;
    let second = start(&node("evict-some", &[&first]), &store).await;
    // The third server advertises an address at which every connection is closed at once.
    let (rude, uri) = mute().await;
    let hangs_up = tokio::spawn(async move {
        loop {
            drop(rude.accept().await);
        }
    });
    let astray = Settings { advertise: Some(uri), ..node("evict-some", &[&first]) };
    let third = start(&astray, &store).await;
    converged(&[&first, &second, &third]).await;
    for server in [&first, &second] {
        // The third server is unreachable, so its row groups are read from the store.
        assert!(is_range(&whole(server).await, 0..ROWS));
        assert_eq!(server.engine().stats().resident_chunks, 80);
    }
    let error = client(&first).await.evict("s3://lake/").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    assert!(error.message.contains(third.cluster().node_id()), "{error}");
    assert!(!error.message.contains(second.cluster().node_id()), "{error}");
    for server in [&first, &second] {
        let stats = server.engine().stats();
        assert_eq!((stats.resident_chunks, stats.resident_footers), (0, 0));
    }
    stop_all(vec![third, second, first]).await;
    hangs_up.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_stopped_hands_over_what_it_has() {
    let mut three = ThreeServers::start("stop", |settings| settings).await;
    assert!(is_range(&scan(&client(&three.servers[0]).await).await, 0..ROWS));
    let before = three.sum(|stats| stats.store_bytes);
    let stopped = three.servers.pop().unwrap();
    let read = stopped.engine().stats().store_bytes;
    assert!(stopped.shutdown().await);
    assert_eq!(three.sum(|stats| stats.resident_chunks), 80);
    assert!(is_range(&scan(&client(&three.servers[0]).await).await, 0..ROWS));
    let read = three.sum(|stats| stats.store_bytes) + read - before;
    assert!(read < FOOTER_BYTES, "{read} bytes read of the store");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handing_over_ends_by_its_deadline() {
    let store = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
    let drain = Duration::from_secs(4);
    let first = start(&Settings { drain, ..node("deadline", &[]) }, &store).await;
    // The second server advertises an address that accepts connections and never responds.
    let (_listener, uri) = mute().await;
    converged(&[&first]).await;
    assert!(is_range(&whole(&first).await, 0..ROWS));
    let second = start(&Settings { advertise: Some(uri), ..node("deadline", &[&first]) }, &store).await;
    converged(&[&first, &second]).await;
    let began = tokio::time::Instant::now();
    assert!(first.shutdown().await, "there is time left for requests under way, and there are none");
    let took = began.elapsed();
    // Without the deadline, a silent connection would be given up after half a minute.
    assert!((drain / 2..Duration::from_secs(25)).contains(&took), "{took:?}");
    assert!(second.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn warming_counts_what_the_owners_do() {
    let three = ThreeServers::start("warm", |settings| settings).await;
    let size = file(0, ROWS, 10_000, 4).len() as u64;
    let reader = client(&three.servers[0]).await;
    let warm = async || {
        let done: Vec<_> = reader.warm(&ScanRequest::new(URL)).await.unwrap().try_collect().await.unwrap();
        *done.last().unwrap()
    };
    let first = warm().await;
    assert_eq!((first.row_groups_done, first.chunks_hit, first.chunks_missed), (20, 0, 80));
    assert!((size - FOOTER_BYTES..size + FOOTER_BYTES).contains(&first.store_bytes), "{first:?}");
    let again = warm().await;
    assert_eq!((again.row_groups_done, again.chunks_hit, again.chunks_missed, again.store_bytes), (20, 80, 0, 0));
    assert_eq!(three.sum(|stats| stats.resident_chunks), 80, "each chunk is where it belongs");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_is_validated_by_who_asks_for_it_and_not_by_who_is_asked() {
    let three = ThreeServers::start("always", |settings| Settings { freshness: Freshness::Always, ..settings }).await;
    let asked = || async { whole(&three.servers[0]).await };
    assert!(is_range(&asked().await, 0..ROWS));
    // At most one read for the footer at each server, and one read for each row group.
    let cold = three.store.take_reads().len();
    assert!(cold <= 3 + 20, "{cold} reads");
    // Each request revalidates the object once, even after a local eviction, when most chunks are pulled from peers.
    assert!(is_range(&asked().await, 0..ROWS));
    assert_eq!(three.store.take_reads().len(), 1);
    let passed_on = action::UrlRequest { passed_on: true, ..action::UrlRequest::new(URL) };
    let peer = flightcache::peer::Peer::at(
        &format!("grpc+tcp://{}", three.servers[0].flight_addr()),
        &flightcache::ConnectOptions::default(),
    )
    .unwrap();
    peer.act(action::EVICT, serde_json::to_vec(&passed_on).unwrap()).await.unwrap();
    assert!(is_range(&asked().await, 0..ROWS));
    let own = three.servers[0].engine().stats().chunks_missed;
    assert!(own > 0);
    let reads = three.store.take_reads().len();
    let pulled_groups = three.servers[0].engine().metrics().peer_pulls.with_label_values(&["load", "ok"]).get() / 2;
    assert!(pulled_groups > 0 && reads <= 1 + 20 - pulled_groups as usize, "{reads} reads, {pulled_groups} row groups pulled");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_servers_ask_of_each_other_is_no_heat() {
    let three = ThreeServers::start("heat", |settings| settings).await;
    let touched = |server: &Server| {
        server.engine().reports.publish_gauges();
        let map = server.engine().metrics().render().unwrap();
        let lines = map.lines().filter(|line| line.starts_with("flightcache_slot_touched_bytes_total"));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>()
    };
    assert!(is_range(&whole(&three.servers[0]).await, 0..ROWS));
    assert!(three.servers[0].engine().stats().chunks_pulled > 0);
    assert!(touched(&three.servers[0]) >= 4.0 * 8.0 * ROWS as f64);
    for (at, other) in three.servers.iter().enumerate().skip(1) {
        assert!(three.owned(at) == 0 || other.engine().stats().chunks_missed > 0, "it loaded for the first");
        assert!(touched(other).abs() < f64::EPSILON, "{}", touched(other));
    }
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_ends_when_its_node_is_lost() {
    let store = Arc::new(TestStore::new());
    let first = start(&node("lost", &[]), &store).await;
    // The second server advertises an address that accepts connections and never responds.
    let (_listener, uri) = mute().await;
    let second = start(&Settings { advertise: Some(uri), ..node("lost", &[&first]) }, &store).await;
    let map = converged(&[&first, &second]).await;
    // Pick an object name for which the first server owns row group 0 and the second server owns row group 1. The first server
    // must own the footer too, so that reading the footer does not wait for the second server.
    let is_own = |name: &str, part| map.owner(Slot::of(&format!("s3://lake/{name}"), part)).id == first.cluster().node_id();
    let is_shared =
        |name: &String| is_own(name, Part::Footer) && is_own(name, Part::RowGroup(0)) && !is_own(name, Part::RowGroup(1));
    let name = (0..1_000).map(|at| format!("{at}.parquet")).find(is_shared).unwrap();
    store.put(&name, file(0, ROWS, 10_000, 4)).await;
    let engine = Arc::clone(first.engine());
    let lost = async {
        // Wait until a request to the unresponsive node is pending. On a slow machine, that node may be marked unhealthy first,
        // and then no request is sent.
        let waits = || engine.stats().in_flight_bytes > 0 && engine.stats().resident_chunks > 0;
        until("it waits for the other", || waits() || !engine.peers().health().set_aside().is_empty()).await;
        assert!(second.shutdown().await);
    };
    let began = tokio::time::Instant::now();
    let (rows, ()) = tokio::join!(get(&first, format!(r#"{{"url": "s3://lake/{name}"}}"#)), lost);
    assert!(is_range(&values(&rows), 0..ROWS));
    // The pending request to the peer ended when the peer shut down, well before its timeout of 30 seconds.
    assert!(began.elapsed() < Duration::from_secs(25), "{:?}", began.elapsed());
    assert_eq!(engine.stats().chunks_pulled, 0);
    drop(engine);
    assert!(first.shutdown().await);
}
