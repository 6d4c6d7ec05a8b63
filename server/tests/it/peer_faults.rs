//! Failures of peers: whatever a peer does, the result is correct, and the memory reserved for its response is released.
//!
//! The peer is a separate server with its own store. The engine under test treats the peer as the owner of all slots.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arrow::array::RecordBatch;
use bytes::Bytes;
use bytesize::ByteSize;
use flightcache::{Client, ScanRequest};
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_cluster::Cluster;
use flightcache_engine::engine::Engine;
use flightcache_engine::plan::{Purpose, ScanPlan};
use flightcache_engine::scan::ReadAt;
use flightcache_object::{Freshness, SourceRegistry};
use flightcache_proto::error::ERROR_KIND_METADATA;
use flightcache_proto::{Node, NodeState, Populate, SlotMap, Ticket};
use flightcache_server::{Server, Settings};
use futures::TryStreamExt as _;
use http::{Request, Response};
use http_body_util::Full;
use object_store::GetRange;
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use parquet::basic::Compression;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::transport::server::TcpIncoming;
use tower::ServiceExt as _;

use crate::cluster::{converged, mute, node, start};
use crate::store::{Fate, TestStore, shared};
use crate::support::{ManualClock, channel, file, row_groups, settings, to_parquet_with, until, values};

const URL: &str = "s3://lake/t.parquet";
const ROWS: i64 = 40_000;

fn sources(store: &Arc<TestStore>, settings: &Settings) -> SourceRegistry {
    SourceRegistry::default().with_store("s3://lake/", shared(store), settings.freshness).unwrap()
}

/// An engine under test, whose slot map assigns all slots to another node.
#[derive(Clone)]
struct NonOwner {
    engine: Arc<Engine>,
    store: Arc<TestStore>,
}

impl NonOwner {
    async fn new(settings: &Settings, owner_uri: String) -> Self {
        Self::over(settings, owner_uri, TestStore::holding(file(0, ROWS, 10_000, 4)).await)
    }

    fn over(settings: &Settings, owner_uri: String, store: Arc<TestStore>) -> Self {
        let node = |id: &str, uri| Node { id: id.to_owned(), uri, ..Node::default() };
        let asking = Node { state: NodeState::Draining, ..node("asking", None) };
        let map = SlotMap::new(1, vec![asking, node("owner", Some(owner_uri))], 1, BTreeMap::new()).unwrap();
        let engine = Engine::new(
            &settings.engine(),
            sources(&store, settings),
            Arc::new(Metrics::new().unwrap()),
            &Arc::new(Cluster::fixed(map)),
            None,
        )
        .unwrap();
        Self { engine, store }
    }

    async fn scan(&self) -> flightcache::Result<Vec<RecordBatch>> {
        self.execute(self.plan(ScanRequest::new(URL)).await?).await
    }

    async fn plan(&self, request: ScanRequest) -> flightcache::Result<Arc<ScanPlan>> {
        self.engine.planner().plan(Purpose::Read, &Ticket::Scan(request), &Caller::everybody(), &Arc::default()).await
    }

    async fn execute(&self, plan: Arc<ScanPlan>) -> flightcache::Result<Vec<RecordBatch>> {
        self.engine.scanner().execute(plan, Arc::default(), ReadAt::Here).map_ok(|batch| batch.rows).try_collect().await
    }

    /// Runs a scan, and asserts that each request to the owning peer ended in `status`, and that the correct rows were then
    /// read from the object store.
    async fn scan_of_store(&self, status: &str) {
        self.check_is_of_store(values(&self.scan().await.unwrap()), status).await;
    }

    /// Scans in a task of its own, while the test moves the clock.
    fn spawn_scan(&self) -> JoinHandle<Vec<i64>> {
        let this = self.clone();
        tokio::spawn(async move { values(&this.scan().await.unwrap()) })
    }

    /// Returns the number of requests to the owner for row groups that ended in `status`.
    fn loads(&self, status: &str) -> u64 {
        self.engine.metrics().peer_pulls.with_label_values(&["load", status]).get()
    }

    async fn check_is_of_store(&self, rows: Vec<i64>, status: &str) {
        assert!(rows.into_iter().eq(0..ROWS), "{status}");
        assert_eq!(self.loads(status), 4, "{status}: {}", self.engine.metrics().render().unwrap());
        let stats = self.engine.stats();
        assert_eq!((stats.chunks_pulled, stats.resident_chunks), (0, 16), "{status}");
        self.settled().await;
    }

    async fn settled(&self) {
        let held = || {
            let stats = self.engine.stats();
            stats.in_flight_bytes + stats.streaming_bytes
        };
        until("nothing is reserved any more", || held() == 0).await;
    }
}

/// A server that the engines under test treat as the owner of all slots.
struct Owner {
    server: Server,
    store: Arc<TestStore>,
}

impl Owner {
    async fn start(object: bytes::Bytes) -> Self {
        Self::over(&settings(), TestStore::holding(object).await).await
    }

    async fn over(settings: &Settings, store: Arc<TestStore>) -> Self {
        Self { server: start(settings, &store).await, store }
    }

    /// Makes the owner cache the footer, and then blocks its reads from the store until `release` is called.
    async fn hold(&self) {
        drop(self.server.engine().reports.info(URL, &Caller::everybody()).await.unwrap());
        self.store.gate.forget_permits(Semaphore::MAX_PERMITS);
    }

    fn release(&self) {
        self.store.gate.add_permits(1_000);
    }

    fn uri(&self) -> String {
        format!("grpc+tcp://{}", self.server.flight_addr())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_is_asked_before_the_store() {
    let owner = Owner::start(file(0, ROWS, 10_000, 4)).await;
    let asking = NonOwner::new(&settings(), owner.uri()).await;
    assert!(values(&asking.scan().await.unwrap()).into_iter().eq(0..ROWS));
    let stats = asking.engine.stats();
    assert_eq!(stats.chunks_pulled, 16);
    // The pulled bytes are the data plus a small overhead for statistics and a copy of the schema.
    let data = 4 * 8 * ROWS as u64;
    assert!((data..data + data / 10).contains(&stats.pulled_bytes), "{} bytes of {data}", stats.pulled_bytes);
    assert_eq!(asking.store.take_reads().len(), 1, "the footer");
    asking.settled().await;
    assert!(owner.server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_rows_than_were_asked_for_are_refused() {
    // The owner's object has the same URL and version as the local object, but other contents.
    let others = [
        ("more rows in a row group", file(0, 2 * ROWS, 20_000, 4)),
        ("very many rows in a row group", file(0, 40 * ROWS, 400_000, 4)),
        ("fewer rows in a row group", file(0, ROWS, 5_000, 4)),
    ];
    for (what, object) in &others {
        let owner = Owner::start(object.clone()).await;
        let asking = NonOwner::new(&settings(), owner.uri()).await;
        asking.scan_of_store("internal").await;
        // The engine stops reading a wrong response, so at most one flow control window arrives for each row group.
        let came = asking.engine.stats().pulled_bytes;
        assert!(came < 4 * (4 << 20), "{what}: {came} bytes came");
        assert!(owner.server.shutdown().await);
    }
    let owner = Owner::start(file(0, ROWS, 10_000, 3)).await;
    let asking = NonOwner::new(&settings(), owner.uri()).await;
    asking.scan_of_store("not_found").await;
    assert!(owner.server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_finds_no_room_is_read_from_the_store() {
    // The memory is enough to load a row group from the store, but less than twice that.
    let small = Settings { capacity: ByteSize::kib(500), reserve: Some(ByteSize(0)), ..settings() };
    let owner = Owner::start(file(0, ROWS, 10_000, 4)).await;
    let asking = NonOwner::new(&small, owner.uri()).await;
    assert!(values(&asking.scan().await.unwrap()).into_iter().eq(0..ROWS));
    assert!(asking.loads("resource_exhausted") > 0);
    asking.settled().await;
    assert!(owner.server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_waits_for_the_memory_of_another_server() {
    let small = Settings { capacity: ByteSize::mib(4), reserve: Some(ByteSize(0)), ..settings() };
    let store = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
    store.put("u.parquet", file(0, 250_000, 250_000, 2)).await;
    let owner = Owner::over(&small, store).await;
    let user = Client::connect(&owner.uri()).await.unwrap();
    // Open the small object first. The server guesses an object's size from the previous object. If the guess is large enough,
    // it reads the whole object along with the footer, which would use up memory here.
    user.info(URL).await.unwrap();
    user.info("s3://lake/u.parquet").await.unwrap();
    owner.hold().await;
    let read = |url: &str| {
        let scan = user.scan(url);
        tokio::spawn(async move { scan.send().await.unwrap().collect().await.unwrap() })
    };
    // One load for the owner's own clients holds nearly all of its memory, and a second load waits for memory.
    let stats = || owner.server.engine().stats();
    let first = read("s3://lake/u.parquet");
    until("it loads", || stats().in_flight_bytes > 3_500_000).await;
    let second = read(URL);
    until("a row group is asked for", || stats().chunks_missed >= 6).await;
    let asking = NonOwner::new(&settings(), owner.uri()).await;
    // If the request had waited for the owner's loads, it would have timed out with `unavailable`.
    asking.scan_of_store("resource_exhausted").await;
    owner.release();
    assert_eq!(values(&first.await.unwrap()).len(), 250_000);
    assert!(values(&second.await.unwrap()).into_iter().eq(0..ROWS));
    drop(user);
    assert!(owner.server.shutdown().await);
}

/// Returns a file with the same rows as [`file`] gives these tests, but compressed.
fn compressed() -> bytes::Bytes {
    let mut batches = ParquetRecordBatchReader::try_new(file(0, ROWS, 10_000, 4), ROWS as usize).unwrap();
    let rows = batches.next().unwrap().unwrap();
    assert_eq!(rows.num_rows(), ROWS as usize);
    to_parquet_with(&rows, row_groups(10_000).set_compression(Compression::SNAPPY))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_footer_that_does_not_fit_the_object_is_read_anew() {
    // The owner's object has the same URL and version but another layout. Its store then fails, so it can serve only the footer.
    let owner = Owner::over(&node("footer", &[]), TestStore::holding(compressed()).await).await;
    drop(owner.server.engine().reports.info(URL, &Caller::everybody()).await.unwrap());
    owner.store.script(|_, _| Fate::Fail);
    let asking = NonOwner::new(&settings(), owner.uri()).await;
    assert!(values(&asking.scan().await.unwrap()).into_iter().eq(0..ROWS));
    let asks = |status| asking.engine.metrics().peer_pulls.with_label_values(&["footer", status]).get();
    assert_eq!(asks("ok"), 1);
    let suffixes = asking.store.take_reads().into_iter().filter(|read| matches!(read, Some(GetRange::Suffix(_)))).count();
    assert_eq!(suffixes, 1, "the store's own is right");
    // A second scan does not request the footer again.
    assert!(values(&asking.scan().await.unwrap()).into_iter().eq(0..ROWS));
    assert_eq!((asks("ok"), asking.store.take_reads().len()), (1, 0));
    asking.settled().await;
    assert!(owner.server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_read_by_a_wrong_footer_is_nothing_to_the_right_one() {
    let owner = Owner::over(&node("wrong-footer", &[]), TestStore::holding(compressed()).await).await;
    drop(owner.server.engine().reports.info(URL, &Caller::everybody()).await.unwrap());
    let asking = NonOwner::new(&settings(), owner.uri()).await;
    // The peer supplies a wrong Parquet footer, and this scan is planned with it. The scan runs last, after another scan has
    // revealed that the footer is wrong.
    let late = asking.plan(ScanRequest::new(URL)).await.unwrap();
    let passing = asking.plan(ScanRequest { populate: Populate::Never, ..ScanRequest::new(URL) }).await.unwrap();
    for plan in [passing, late] {
        assert!(values(&asking.execute(plan).await.unwrap()).into_iter().eq(0..ROWS));
    }
    assert!(values(&asking.scan().await.unwrap()).into_iter().eq(0..ROWS));
    asking.settled().await;
    assert!(owner.server.shutdown().await);
}

#[tokio::test]
async fn an_owner_that_says_nothing_is_given_up() {
    let mut clock = ManualClock::stop();
    let (_listener, uri) = mute().await;
    let asking = NonOwner::new(&settings(), uri).await;
    let scan = asking.spawn_scan();
    // Each request is counted here just before it is sent.
    let requests = || asking.engine.metrics().peer_wait_seconds.get_sample_count();
    clock.until("the footer is asked for", || requests() == 1).await;
    clock.until_idle(requests).await;
    clock.advance(Duration::from_secs(3)).await;
    clock.until("the row groups are asked for", || requests() == 5).await;
    clock.until_idle(requests).await;
    clock.advance(Duration::from_secs(30)).await;
    clock.until("the owner is given up", || scan.is_finished()).await;
    clock.resume();
    asking.check_is_of_store(scan.await.unwrap(), "unavailable").await;
}

#[tokio::test]
async fn an_owner_that_hangs_is_given_up() {
    let mut clock = ManualClock::stop();
    let owner = Owner::start(file(0, ROWS, 10_000, 4)).await;
    owner.hold().await;
    let asking = NonOwner::new(&settings(), owner.uri()).await;
    let scan = asking.spawn_scan();
    clock.until("the owner loads all row groups", || owner.server.engine().stats().chunks_missed == 16).await;
    clock.advance(Duration::from_secs(29)).await;
    assert_eq!(asking.loads("unavailable"), 0, "a load may take half a minute");
    clock.advance(Duration::from_secs(1)).await;
    clock.until("the owner is given up", || scan.is_finished()).await;
    clock.resume();
    asking.check_is_of_store(scan.await.unwrap(), "unavailable").await;
}

#[tokio::test]
async fn what_would_wait_too_long_for_the_rate_is_read_from_the_store() {
    let mut clock = ManualClock::stop();
    let object = file(0, 8 * 200_000, 200_000, 4);
    let owner = Owner::start(object.clone()).await;
    let slow = Settings { peer_bandwidth: Some(ByteSize::mib(8)), read_ahead: ByteSize::mib(64), ..settings() };
    let asking = NonOwner::over(&slow, owner.uri(), TestStore::holding(object).await);
    let refused = || asking.engine.metrics().peer_refusals.get();
    // Row groups have 6.1 MiB and the limit is 8 MiB/s. Two arrive in the initial burst, two wait 0.5 s and 1.3 s, and the other
    // four are refused, because they would wait more than 2 s.
    let scan = asking.spawn_scan();
    clock.until("the burst has come", || asking.loads("ok") >= 2 && refused() >= 4).await;
    assert_eq!(clock.until_idle(|| asking.loads("ok")).await, 2);
    clock.advance(Duration::from_millis(600)).await;
    clock.until("the third has come", || asking.loads("ok") >= 3).await;
    assert_eq!(clock.until_idle(|| asking.loads("ok")).await, 3);
    clock.advance(Duration::from_millis(700)).await;
    clock.until("the scan ends", || scan.is_finished()).await;
    assert!(scan.await.unwrap().into_iter().eq(0..8 * 200_000));
    assert_eq!((asking.loads("ok"), refused()), (4, 4));
    assert!(asking.engine.metrics().peer_wait_seconds.get_sample_sum() > 1.5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_ends_with_the_scan_it_is_for() {
    let owner = Owner::start(file(0, ROWS, 10_000, 4)).await;
    let asking = NonOwner::new(&settings(), owner.uri()).await;
    owner.hold().await;
    let scan = asking.spawn_scan();
    let under_way = || owner.server.engine().stats().in_flight_bytes;
    until("the owner loads", || under_way() > 0).await;
    assert!(asking.engine.stats().in_flight_bytes > 0);
    scan.abort();
    asking.settled().await;
    until("the owner has given it up", || under_way() == 0).await;
    assert_eq!(asking.engine.metrics().peer_chunks.get() + asking.engine.stats().resident_chunks, 0);
    // The cancelled requests to the peer have released their capacity, so the next scan fetches all chunks from that peer.
    owner.release();
    assert!(values(&asking.scan().await.unwrap()).into_iter().eq(0..ROWS));
    assert_eq!(asking.engine.stats().chunks_pulled, 16);
    assert!(owner.server.shutdown().await);
}

#[tokio::test]
async fn what_is_overwritten_is_stale_no_longer_than_its_bound_whoever_knows_it_not() {
    // The three servers do not gossip, so they do not notify each other of overwritten objects. Two servers treat the third as
    // the owner of all slots, and request footers from it. The third server runs standalone.
    const TTL: Duration = Duration::from_secs(5);
    let settings = Settings { freshness: Freshness::Ttl(TTL), ..settings() };
    // Whichever server reads first after the TTL must detect the new version by itself.
    for first in 0..3 {
        let store = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
        let owner = Owner::over(&Settings { freshness: settings.freshness, ..node("split", &[]) }, Arc::clone(&store)).await;
        converged(&[&owner.server]).await;
        let mut clock = ManualClock::stop();
        let [known, new] = [(); 2].map(|()| NonOwner::over(&settings, owner.uri(), Arc::clone(&store)));
        let alone = Client::connect(&owner.uri()).await.unwrap();
        let read = async |side: usize| match side {
            0 => values(&known.scan().await.unwrap()),
            1 => values(&new.scan().await.unwrap()),
            _ => values(&alone.scan(URL).send().await.unwrap().collect().await.unwrap()),
        };
        assert!(read(2).await.into_iter().eq(0..ROWS));
        store.put("t.parquet", file(7, ROWS, 10_000, 4)).await;

        clock.advance(TTL * 4 / 5).await;
        assert!(read(0).await.into_iter().eq(0..ROWS), "within the bound the owner's version is taken");
        assert_eq!(known.engine.metrics().peer_pulls.with_label_values(&["footer", "ok"]).get(), 1);

        // The TTL counts from the owner's request to the store, not from the peer's request to the owner.
        clock.advance(TTL / 5).await;
        for side in (0..3).map(|turn| (first + turn) % 3) {
            assert!(read(side).await.into_iter().eq(7..ROWS + 7), "side {side} is stale, with side {first} first");
        }
        clock.resume();
        drop((known, new, alone));
        assert!(owner.server.shutdown().await);
    }
}

/// A proxy in front of the owner that rejects each ticket `times` times with `moved`, and then forwards it.
#[derive(Clone)]
struct RedirectingProxy {
    owner: Channel,
    times: usize,
    sent_away: Arc<Mutex<HashMap<Bytes, usize>>>,
}

impl RedirectingProxy {
    async fn respond(self, request: Request<Body>) -> Result<Response<Body>, tonic::transport::Error> {
        if !request.uri().path().ends_with("/DoGet") {
            return Ok(Status::unimplemented("only tickets are forwarded").into_http());
        }
        let (head, body) = request.into_parts();
        let ticket = http_body_util::BodyExt::collect(body).await.unwrap().to_bytes();
        let is_sent_away = {
            let mut sent_away = self.sent_away.lock().unwrap();
            let times = sent_away.entry(ticket.clone()).or_default();
            *times += 1;
            *times <= self.times
        };
        if is_sent_away {
            let mut status = Status::failed_precondition("not here");
            status.metadata_mut().insert(ERROR_KIND_METADATA, "moved".parse().unwrap());
            return Ok(status.into_http());
        }
        self.owner.oneshot(Request::from_parts(head, Body::new(Full::new(ticket)))).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_says_that_a_slot_is_not_its_own_is_asked_again_once_maps_agree() {
    for (times, at_peers) in [(1, true), (2, false)] {
        let owner = Owner::start(file(0, ROWS, 10_000, 4)).await;
        let proxy = RedirectingProxy { owner: channel(&owner.server), times, sent_away: Arc::default() };
        let between = tower::service_fn(move |request: Request<Body>| proxy.clone().respond(request));
        let (listener, uri) = mute().await;
        let serve = tonic::transport::Server::builder().serve_with_incoming(between, TcpIncoming::from(listener));
        let serving = tokio::spawn(serve);
        let asking = NonOwner::new(&settings(), uri).await;
        assert!(values(&asking.scan().await.unwrap()).into_iter().eq(0..ROWS));
        let expected = if at_peers { (4, 4, 1) } else { (8, 0, 5) };
        assert_eq!((asking.loads("moved"), asking.loads("ok"), asking.store.take_reads().len()), expected);
        serving.abort();
        assert!(owner.server.shutdown().await);
    }
}
