//! The `ask` command: repeats scans against running servers from one long-lived client, checks the rows, and reports every
//! response.
//!
//! The output shows how a client is affected when servers join, leave or are killed. Each request gives one JSON line
//! ([`RequestOutcome`]) with its latency, its longest stall, any error or wrong rows, and the client's counters so far.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arrow::array::{Array as _, RecordBatch};
use arrow::compute::{cast, concat_batches};
use arrow::datatypes::SchemaRef;
use arrow::ipc::reader::FileReader;
use clap::Args;
use flightcache::{Client, ScanBuilder, Transfer};
use futures::TryStreamExt as _;
use futures::future::join_all;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::commands::load::{self, Arrivals};
use crate::harness::paced::paced;

/// The pause after a failed request, which avoids a tight loop against a server that refuses requests immediately.
const PAUSE: Duration = Duration::from_millis(50);

/// Arguments of the `ask` command, which sends repeated read requests to running servers.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Address of a running server, such as `grpc://127.0.0.1:50051`. The other nodes of its cluster are discovered
    /// automatically.
    #[arg(long)]
    pub server: String,
    /// Object, prefix ending in `/`, or glob that a request reads. Several are used in turn.
    #[arg(long = "url", value_name = "URL", required = true)]
    pub urls: Vec<String>,
    /// Columns that each request reads. The default is all columns.
    #[arg(long, value_delimiter = ',')]
    pub columns: Option<Vec<String>>,
    /// Filter of each request, as SQL.
    #[arg(long)]
    pub filter: Option<String>,
    /// Receive rows as Arrow instead of as encoded chunks, which are several times smaller.
    #[arg(long)]
    pub arrow: bool,
    /// Arrow IPC file with the rows that each response must have, in order. Needs a single URL. By default, rows are only
    /// counted.
    #[arg(long)]
    pub expect: Option<PathBuf>,
    /// Number of concurrent workers. Each waits for its response before it sends the next request.
    #[arg(long, default_value = "1", conflicts_with = "rate")]
    pub at_a_time: NonZeroUsize,
    /// Send this many requests per second at equal intervals, without waiting for earlier responses.
    #[arg(long, value_parser = load::rate)]
    pub rate: Option<f64>,
    /// How long to send requests; by default until Ctrl-C or SIGTERM. Requests in flight then still finish. Without `--rate`,
    /// at least one is sent.
    #[arg(long, value_parser = load::duration)]
    pub duration: Option<Duration>,
}

/// The outcome of one request. The last three fields are the client's totals over all its requests so far.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct RequestOutcome {
    /// When the request was scheduled to be sent, in seconds since the Unix epoch.
    pub due_s: f64,
    /// Milliseconds from the scheduled time until the last row or the error arrived.
    pub took_ms: f64,
    /// The longest stall in milliseconds, during which no rows arrived.
    pub stood_ms: f64,
    /// Number of rows received.
    pub rows: u64,
    /// Number of bytes received on the wire.
    pub bytes: u64,
    /// The error message, if the request failed.
    pub error: Option<String>,
    /// The first difference from the expected rows, if there is any.
    pub wrong: Option<String>,
    /// The value of [`Client::failed_requests`] when the request ended.
    pub failed_requests: u64,
    /// The value of [`Client::hedged_requests`] when the request ended.
    pub hedged_requests: u64,
    /// The value of [`Client::route_lookups`] when the request ended.
    pub route_lookups: u64,
}

/// Sends requests until the duration ends or a signal arrives, and prints one JSON line for each to standard output.
pub async fn run(options: Options) -> Result<(), Box<dyn std::error::Error>> {
    let requester = Arc::new(Requester::new(&options).await?);
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let is_over = Arc::new(AtomicBool::new(false));
    let end = Arc::clone(&is_over);
    tokio::spawn(async move {
        let _ = tokio::select! { received = terminate.recv() => received, received = interrupt.recv() => received };
        end.store(true, Ordering::Relaxed);
    });
    let (sender, mut outcomes) = mpsc::unbounded_channel();
    let asked = tokio::spawn(ask(requester, options, is_over, sender));
    while let Some(outcome) = outcomes.recv().await {
        println!("{}", serde_json::to_string(&outcome)?);
    }
    Ok(asked.await??)
}

async fn ask(
    requester: Arc<Requester>,
    options: Options,
    is_over: Arc<AtomicBool>,
    outcomes: mpsc::UnboundedSender<RequestOutcome>,
) -> Result<(), crate::harness::paced::ClockStopped> {
    let duration = options.duration.unwrap_or(Duration::MAX);
    let started = Instant::now();
    if let Some(rate_per_s) = options.rate {
        let mut due = paced(started, Arrivals::Constant.due(rate_per_s, duration, 0));
        let mut outstanding = JoinSet::new();
        while !is_over.load(Ordering::Relaxed)
            && let Some(due) = due.next().await?
        {
            let (requester, outcomes) = (Arc::clone(&requester), outcomes.clone());
            // Sending fails only if the receiver was dropped.
            outstanding.spawn(async move { _ = outcomes.send(requester.ask(due).await) });
            while outstanding.try_join_next().is_some() {}
        }
        outstanding.join_all().await;
        return Ok(());
    }
    let workers = (0..options.at_a_time.get()).map(|_| async {
        loop {
            let answer = requester.ask(Instant::now()).await;
            let has_failed = answer.error.is_some();
            let _ = outcomes.send(answer);
            if has_failed {
                tokio::time::sleep(PAUSE).await;
            }
            if is_over.load(Ordering::Relaxed) || started.elapsed() >= duration {
                break;
            }
        }
    });
    join_all(workers).await;
    Ok(())
}

/// Sends scans through one client, and compares the responses with the expected rows.
struct Requester {
    client: Client,
    scans: Vec<ScanBuilder>,
    asked: AtomicUsize,
    expected: Option<RecordBatch>,
    /// One moment, both as time since the Unix epoch and as an `Instant`. Used to convert instants to wall-clock times.
    epoch: (Duration, Instant),
}

impl Requester {
    async fn new(options: &Options) -> Result<Self, Box<dyn std::error::Error>> {
        let client = Client::connect(&options.server).await?;
        let mut scans: Vec<_> = options.urls.iter().map(|url| client.scan(url)).collect();
        for scan in &mut scans {
            if options.arrow {
                *scan = scan.clone().transfer(Transfer::Arrow);
            }
            if let Some(columns) = &options.columns {
                *scan = scan.clone().columns(columns);
            }
            if let Some(filter) = &options.filter {
                *scan = scan.clone().filter(filter);
            }
        }
        let expected = match (&options.expect, &scans[..]) {
            (None, _) => None,
            (Some(path), [scan]) => {
                let expected = read(path).map_err(|error| format!("{}: {error}", path.display()))?;
                Some(of_types(&expected, &scan.clone().limit(0).send().await?.schema())?)
            }
            (Some(_), _) => return Err("--expect works with one URL only".into()),
        };
        let epoch = (SystemTime::now().duration_since(UNIX_EPOCH)?, Instant::now());
        Ok(Self { client, scans, asked: AtomicUsize::new(0), expected, epoch })
    }

    async fn ask(&self, due: Instant) -> RequestOutcome {
        let mut outcome =
            RequestOutcome { due_s: (self.epoch.0 + (due - self.epoch.1)).as_secs_f64(), ..RequestOutcome::default() };
        if let Err(error) = self.answer(&mut outcome).await {
            outcome.error = Some(error.to_string());
        }
        outcome.took_ms = due.elapsed().as_secs_f64() * 1e3;
        outcome.failed_requests = self.client.failed_requests();
        outcome.hedged_requests = self.client.hedged_requests();
        outcome.route_lookups = self.client.route_lookups();
        outcome
    }

    async fn answer(&self, outcome: &mut RequestOutcome) -> flightcache::Result<()> {
        let mut last = Instant::now();
        let mut came = |outcome: &mut RequestOutcome| {
            outcome.stood_ms = outcome.stood_ms.max(last.elapsed().as_secs_f64() * 1e3);
            last = Instant::now();
        };
        let scan = &self.scans[self.asked.fetch_add(1, Ordering::Relaxed) % self.scans.len()];
        let mut answer = scan.clone().send().await.inspect_err(|_| came(outcome))?;
        loop {
            let batch = answer.try_next().await;
            came(outcome);
            outcome.bytes = answer.stats().bytes;
            let Some(batch) = batch? else { break };
            if let Some(expected) = &self.expected {
                outcome.wrong = outcome.wrong.take().or_else(|| difference(expected, outcome.rows, &batch));
            }
            outcome.rows += batch.num_rows() as u64;
        }
        if let Some(expected) = self.expected.as_ref().map(|expected| expected.num_rows() as u64)
            && outcome.rows != expected
        {
            outcome.wrong.get_or_insert_with(|| format!("{} rows instead of {expected}", outcome.rows));
        }
        Ok(())
    }
}

fn read(path: &Path) -> Result<RecordBatch, Box<dyn std::error::Error>> {
    let file = FileReader::try_new_buffered(std::fs::File::open(path)?, None)?;
    let schema = file.schema();
    Ok(concat_batches(&schema, &file.collect::<Result<Vec<_>, _>>()?)?)
}

/// Casts the columns of `rows` to the types of the schema that the server announced. Fails if the column names differ.
fn of_types(rows: &RecordBatch, announced: &SchemaRef) -> Result<RecordBatch, Box<dyn std::error::Error>> {
    let names = |schema: &SchemaRef| schema.fields().iter().map(|field| field.name().clone()).collect::<Vec<_>>();
    if names(&rows.schema()) != names(announced) {
        return Err(format!("the answers' columns are {:?}, expected are {:?}", names(announced), names(&rows.schema())).into());
    }
    let columns = rows.columns().iter().zip(announced.fields()).map(|(column, field)| cast(column, field.data_type()));
    Ok(RecordBatch::try_new(Arc::clone(announced), columns.collect::<Result<_, _>>()?)?)
}

/// Compares `batch` with the rows of `expected` from row `at` on, and describes a difference if there is any.
fn difference(expected: &RecordBatch, at: u64, batch: &RecordBatch) -> Option<String> {
    let (at, rows) = (at as usize, batch.num_rows());
    if at + rows > expected.num_rows() {
        return Some(format!("more than {} rows", expected.num_rows()));
    }
    let expected = expected.slice(at, rows);
    let differs = |(column, expected): &(_, _)| column != expected;
    let column = batch.columns().iter().zip(expected.columns()).position(|pair| differs(&pair))?;
    let (came, expected) = (batch.column(column), expected.column(column));
    let row = (0..rows).find(|&row| came.slice(row, 1) != expected.slice(row, 1))?;
    Some(format!("row {}: another value of column {}", at + row, batch.schema().field(column).name()))
}

#[cfg(test)]
mod tests {
    use bytesize::ByteSize;
    use object_store::memory::InMemory;
    use object_store::{ObjectStore, ObjectStoreExt as _};
    use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

    use super::*;
    use crate::data;
    use crate::harness::place;

    fn options(args: &[&str]) -> Options {
        crate::commands::parse_options(&[&["--url", "s3://bench/t.parquet"], args].concat()).unwrap()
    }

    /// Runs `ask` against a server with 20,000 rows, and returns the outcomes. `change` selects an expected row to make
    /// wrong.
    async fn outcomes(args: &[&str], change: Option<usize>) -> Result<Vec<RequestOutcome>, String> {
        let file = data::parquet(20_000).unwrap();
        let rows = ParquetRecordBatchReaderBuilder::try_new(bytes::Bytes::from(file.clone())).unwrap().build().unwrap();
        let rows = rows.collect::<Result<Vec<_>, _>>().unwrap();
        let mut rows = concat_batches(&rows[0].schema(), &rows).unwrap();
        if let Some(row) = change {
            let other = rows.slice(row + 1, 1);
            let (before, after) = (rows.slice(0, row), rows.slice(row + 1, rows.num_rows() - row - 1));
            rows = concat_batches(&rows.schema(), [&before, &other, &after]).unwrap();
        }
        let directory = tempfile::tempdir().unwrap();
        let expect = directory.path().join("expected.arrow");
        let mut writer =
            arrow::ipc::writer::FileWriter::try_new_buffered(std::fs::File::create(&expect).unwrap(), &rows.schema()).unwrap();
        writer.write(&rows).unwrap();
        writer.finish().unwrap();
        let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
        store.put(&"t.parquet".into(), file.into()).await.unwrap();
        let server = place::serve(store, ByteSize::gib(1)).await.unwrap();
        let location = format!("grpc://{}", server.flight_addr());
        let options = options(&[&["--server", &location, "--expect", expect.to_str().unwrap()], args].concat());
        let requester = Arc::new(Requester::new(&options).await.map_err(|error| error.to_string())?);
        let (sender, mut receiver) = mpsc::unbounded_channel();
        ask(requester, options, Arc::default(), sender).await.unwrap();
        server.shutdown().await;
        let mut lines = Vec::new();
        while let Some(line) = receiver.recv().await {
            lines.push(line);
        }
        Ok(lines)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn right_answers_are_told() {
        let lines = outcomes(&["--duration", "300ms", "--at-a-time", "2"], None).await.unwrap();
        assert!(lines.len() >= 2, "{lines:?}");
        for line in &lines {
            assert_eq!((line.rows, &line.error, &line.wrong, line.failed_requests), (20_000, &None, &None, 0));
            assert!(line.bytes > 20_000 * 8 * 10 && line.stood_ms > 0.0 && line.stood_ms <= line.took_ms, "{line:?}");
        }
        assert!(lines.iter().all(|line| line.route_lookups == 1), "the map is asked for once");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn requests_are_due_at_a_rate() {
        let lines = outcomes(&["--duration", "500ms", "--rate", "20"], None).await.unwrap();
        assert_eq!(lines.len(), 10);
        let mut due: Vec<f64> = lines.iter().map(|line| line.due_s).collect();
        due.sort_by(f64::total_cmp);
        assert!(due.windows(2).all(|pair| (pair[1] - pair[0] - 0.05).abs() < 1e-3), "{due:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_wrong_value_is_found() {
        let lines = outcomes(&["--duration", "1s", "--rate", "1"], Some(12_345)).await.unwrap();
        assert_eq!(lines[0].wrong.as_deref(), Some("row 12345: another value of column id"));
        assert_eq!(lines[0].error, None);
        let lines = outcomes(&["--duration", "1s", "--rate", "1", "--filter", "id < 100"], None).await.unwrap();
        assert_eq!(lines[0].wrong.as_deref(), Some("100 rows instead of 20000"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn other_columns_than_expected_are_refused() {
        let error = outcomes(&["--columns", "id"], None).await.unwrap_err();
        assert!(error.contains("the answers' columns are [\"id\"]"), "{error}");
    }
}
