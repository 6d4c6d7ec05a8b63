//! Test fixtures: in-process servers, Parquet files, and ways to wait for a condition.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, Decimal128Array, Int64Array, RecordBatch};
use arrow_flight::decode::FlightRecordBatchStream;
use arrow_flight::error::FlightError;
use arrow_flight::flight_service_client::FlightServiceClient;
use arrow_flight::{FlightData, FlightDescriptor, Ticket};
use bytes::Bytes;
use bytesize::ByteSize;
use flightcache::Client;
use flightcache::action::Stats;
use flightcache_base::caller::Caller;
use flightcache_object::Freshness;
use flightcache_proto::action::{TableInfo, TableRequest};
use flightcache_server::{Server, Settings};
use futures::TryStreamExt as _;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::{WriterProperties, WriterPropertiesBuilder};
use proptest::test_runner::{Config, RngSeed, TestRunner};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use crate::cluster::start;
use crate::store::TestStore;

/// A server over a test store at `s3://lake/`, and a client of it.
pub(crate) struct Cache {
    pub(crate) store: Arc<TestStore>,
    pub(crate) server: Server,
    pub(crate) client: Client,
}

pub(crate) fn settings() -> Settings {
    let any = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let drain = Duration::from_secs(30);
    Settings {
        listen: any,
        admin: any,
        capacity: ByteSize::mib(64),
        // Set this explicitly, because the default depends on the host's memory.
        sql_memory: ByteSize::mib(512),
        drain,
        freshness: Freshness::Immutable,
        // Prefetching sends requests at times of its own, which would race with the tests that count requests.
        prefetch: false,
        ..Settings::default()
    }
}

impl Cache {
    pub(crate) async fn start() -> Self {
        Self::with(settings(), TestStore::new()).await
    }

    /// Starts a server whose store has `object` at `s3://lake/t.parquet`.
    pub(crate) async fn serving(object: Bytes) -> Self {
        Self::serving_with(settings(), object).await
    }

    /// Starts a server like `Cache::serving`, but with `settings`.
    pub(crate) async fn serving_with(settings: Settings, object: Bytes) -> Self {
        let cache = Self::with(settings, TestStore::new()).await;
        cache.store.put("t.parquet", object).await;
        cache
    }

    pub(crate) async fn with(settings: Settings, store: impl Into<Arc<TestStore>>) -> Self {
        let cache = Self::lazily(settings, store).await;
        let client = Client::connect(&format!("grpc://{}", cache.server.flight_addr())).await.unwrap();
        Self { client, ..cache }
    }

    /// Starts a server like `Cache::with`, but the client does not connect until its first request.
    pub(crate) async fn lazily(settings: Settings, store: impl Into<Arc<TestStore>>) -> Self {
        let store = store.into();
        let server = start(&settings, &store).await;
        let client = Client::lazy(&format!("grpc://{}", server.flight_addr())).unwrap();
        Self { store, server, client }
    }

    pub(crate) async fn stop(self) {
        drop(self.client);
        assert!(self.server.shutdown().await, "requests were still under way");
    }

    /// Stores `object` at `key`, both in the store and below the local `directory`.
    pub(crate) async fn put_with_copy(&self, directory: &Path, key: &str, object: Bytes) {
        let path = directory.join(key);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, &object).unwrap();
        self.store.put(key, object).await;
    }

    /// Sends one `DoGet` as a plain Flight client does, without planning and without retries.
    pub(crate) async fn do_get(&self, ticket: impl Into<Bytes>) -> Result<Vec<RecordBatch>, FlightError> {
        plain_get(&self.server, ticket, &[]).await
    }

    /// Plans the scan request `json` with `GetFlightInfo`, and returns the tickets of its endpoints.
    pub(crate) async fn tickets(&self, json: &str) -> Vec<Bytes> {
        let info = flight(&self.server).get_flight_info(FlightDescriptor::new_cmd(json.to_owned())).await;
        info.unwrap().into_inner().endpoint.into_iter().map(|endpoint| endpoint.ticket.unwrap().ticket).collect()
    }

    /// Waits until no bytes are in flight, and returns the server's statistics.
    ///
    /// The wait is needed because the last frame of a response is freed a moment after the client receives it.
    pub(crate) async fn settled(&self) -> Stats {
        let stats = || self.server.engine().stats();
        until("nothing is in flight", || stats().in_flight_bytes + stats().streaming_bytes == 0).await;
        stats()
    }

    /// Waits until the server has encoded at least `chunks` chunks since its start and nothing is in flight.
    pub(crate) async fn encoded(&self, chunks: u64) -> Stats {
        until("chunks are encoded", || self.server.engine().stats().chunks_encoded >= chunks).await;
        self.settled().await
    }

    /// Scans one `Int64` column of `url`, and returns all its values.
    pub(crate) async fn values(&self, url: &str, column: &str) -> flightcache::Result<Vec<i64>> {
        let batches = self.client.scan(url).columns([column]).send().await?.collect().await?;
        Ok(values(&batches))
    }
}

/// Describes the table at `url` through the server's engine. If `now` is set, the cached metadata is invalidated first.
pub(crate) async fn describe(server: &Server, url: &str, now: bool) -> TableInfo {
    let request = TableRequest { url: url.into(), now, passed_on: false, part: None };
    server.engine().describe(request, &Caller::everybody(), &Arc::default()).await.unwrap().0
}

/// Returns a plain Flight client, which adds no headers to its requests.
pub(crate) fn flight(server: &Server) -> FlightServiceClient<Channel> {
    FlightServiceClient::new(channel(server))
}

/// Returns a new connection to the Flight port, which opens with its first request.
pub(crate) fn channel(server: &Server) -> Channel {
    Endpoint::from_shared(format!("http://{}", server.flight_addr())).unwrap().connect_lazy()
}

/// Sends one `DoGet` with `headers`, and returns the raw messages of the response.
pub(crate) async fn raw_get(
    server: &Server,
    ticket: impl Into<Bytes>,
    headers: &[(&'static str, &str)],
) -> Result<Streaming<FlightData>, Status> {
    let mut request = Request::new(Ticket { ticket: ticket.into() });
    for (name, value) in headers {
        request.metadata_mut().insert(*name, value.parse().unwrap());
    }
    Ok(flight(server).do_get(request).await?.into_inner())
}

/// Sends one `DoGet` with `headers`, and decodes the response as a plain Flight client does.
pub(crate) async fn plain_get(
    server: &Server,
    ticket: impl Into<Bytes>,
    headers: &[(&'static str, &str)],
) -> Result<Vec<RecordBatch>, FlightError> {
    let frames = raw_get(server, ticket, headers).await?;
    FlightRecordBatchStream::new_from_flight_data(frames.map_err(Into::into)).try_collect().await
}

/// Reads a response to its end, and returns the status with which it ended.
pub(crate) async fn final_status(stream: &mut Streaming<FlightData>) -> Status {
    stream.try_for_each(|_| std::future::ready(Ok(()))).await.err().unwrap_or_else(|| Status::ok(""))
}

pub(crate) fn values(batches: &[RecordBatch]) -> Vec<i64> {
    let columns = batches.iter().map(|batch| &batch.column(0).as_any().downcast_ref::<Int64Array>().unwrap().values()[..]);
    columns.collect::<Vec<_>>().concat()
}

/// Returns `value(row)` for each of `rows` rows. Without optimisation, a plain loop is several times as fast as an iterator.
pub(crate) fn numbers(rows: i64, value: impl Fn(i64) -> i64) -> Vec<i64> {
    let mut numbers = vec![0; rows as usize];
    let slots = &mut numbers[..];
    let mut row = 0;
    while row < rows {
        slots[row as usize] = value(row);
        row += 1;
    }
    numbers
}

/// Returns a column of decimals, given as their unscaled values.
pub(crate) fn decimals(values: impl Iterator<Item = Option<i64>>, precision: u8, scale: i8) -> ArrayRef {
    let values: Decimal128Array = values.map(|value| value.map(i128::from)).collect();
    Arc::new(values.with_precision_and_scale(precision, scale).unwrap())
}

/// Returns whether `values` are exactly the numbers of `range`, in order.
pub(crate) fn is_range(values: &[i64], range: Range<i64>) -> bool {
    values == numbers(range.end - range.start, |row| range.start + row)
}

/// Returns a Parquet file with `columns` columns (`c0`, `c1`, …) and `rows` rows, in row groups of `group_rows` rows.
///
/// `c0` counts up from `first`. The other columns hold noise that does not compress.
pub(crate) fn file(first: i64, rows: i64, group_rows: usize, columns: usize) -> Bytes {
    let noise = |column: i64| {
        let factor = column.wrapping_mul(0x1E37_79B9_7F4A_7C15);
        numbers(rows, |row| (row + 1).wrapping_mul(factor).rotate_left(17))
    };
    let arrays = (0..columns).map(|column| {
        let values = if column == 0 { numbers(rows, |row| first + row) } else { noise(column as i64) };
        (format!("c{column}"), Arc::new(Int64Array::from(values)) as ArrayRef)
    });
    let batch = RecordBatch::try_from_iter(arrays).unwrap();
    to_parquet_with(&batch, row_groups(group_rows).set_compression(Compression::UNCOMPRESSED).set_dictionary_enabled(false))
}

/// Returns the default properties of a Parquet writer, with at most `rows` rows in a row group.
pub(crate) fn row_groups(rows: usize) -> WriterPropertiesBuilder {
    WriterProperties::builder().set_max_row_group_row_count(Some(rows))
}

pub(crate) fn to_parquet(rows: &RecordBatch, group_rows: usize) -> Bytes {
    to_parquet_with(rows, row_groups(group_rows))
}

pub(crate) fn to_parquet_with(rows: &RecordBatch, properties: WriterPropertiesBuilder) -> Bytes {
    let mut writer = ArrowWriter::try_new(Vec::new(), rows.schema(), Some(properties.build())).unwrap();
    writer.write(rows).unwrap();
    writer.into_inner().unwrap().into()
}

/// Waits until a condition holds; fails when it does not within a minute.
pub(crate) async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_mins(1);
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "{what}: not within a minute");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A clock that moves only when the test moves it, however long sockets and other threads take.
///
/// tokio's paused clock alone is not enough: it jumps to the next timer whenever all tasks wait, also if they wait for a socket.
/// It does not jump while a blocking task runs, so this type keeps one running. This type needs a single-threaded runtime, and
/// [`until`] waits forever under it: use [`ManualClock::until`].
pub(crate) struct ManualClock {
    /// Keeps alive a blocking task, which stops Tokio from advancing the paused clock. Dropping this sender ends the task.
    hold: std::sync::mpsc::Sender<()>,
}

impl ManualClock {
    pub(crate) fn stop() -> Self {
        tokio::time::pause();
        Self::held()
    }

    fn held() -> Self {
        let (hold, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        Self { hold }
    }

    /// Goes back to real time.
    pub(crate) fn resume(self) {
        tokio::time::resume();
        drop(self.hold);
    }

    /// Moves the clock, and runs the tasks whose timers expire.
    pub(crate) async fn advance(&mut self, time: Duration) {
        tokio::time::advance(time).await;
        self.until_idle(|| 0).await;
    }

    /// Waits until a condition holds; fails when it does not within a minute of real time.
    pub(crate) async fn until(&self, what: &str, condition: impl Fn() -> bool) {
        let began = std::time::Instant::now();
        while !condition() {
            assert!(began.elapsed() < Duration::from_mins(1), "{what}: not within a minute");
            tokio::task::spawn_blocking(|| std::thread::sleep(Duration::from_millis(1))).await.unwrap();
        }
    }

    /// Waits until no task can make progress, and then returns the value of `progress`.
    ///
    /// This method lets Tokio advance the paused clock, so a sleep ends only when no task is ready and no blocking task is
    /// running. A slow machine is therefore not mistaken for an idle one. Each sleep also polls the sockets, and advances the
    /// clock by a millisecond.
    pub(crate) async fn until_idle(&mut self, progress: impl Fn() -> u64) -> u64 {
        const IDLE_TURNS: u32 = 50;
        self.hold = std::sync::mpsc::channel().0;
        let mut last = progress();
        let mut idle_turns = 0;
        while idle_turns < IDLE_TURNS {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let now = progress();
            idle_turns = if now == last { idle_turns + 1 } else { 0 };
            last = now;
        }
        *self = Self::held();
        last
    }
}

/// Returns the seed of random tests: `PROPTEST_RNG_SEED`, or 0 if it is not set.
pub(crate) fn seed() -> u64 {
    match Config::default().rng_seed {
        RngSeed::Fixed(seed) => seed,
        RngSeed::Random => 0,
    }
}

/// Returns a proptest runner that is seeded with [`seed`].
pub(crate) fn runner() -> TestRunner {
    TestRunner::new(Config { rng_seed: RngSeed::Fixed(seed()), ..Config::default() })
}

/// Sends an HTTP request to the admin port, and returns the response's status, lowercased head and body.
///
/// `what` is the method and the path, such as `GET /`. Each line of `headers` must end with CRLF.
pub(crate) async fn ask_admin(server: &Server, what: &str, headers: &str, body: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(server.admin_addr()).await.unwrap();
    let host = if headers.contains("host:") { String::new() } else { format!("host: {}\r\n", server.admin_addr()) };
    let request = format!("{what} HTTP/1.1\r\n{host}{headers}content-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_ascii_lowercase(), body.to_owned())
}
