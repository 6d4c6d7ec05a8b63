//! The target of a load test: a server, the connections to it, and the scan that each request sends.

use std::sync::Arc;

use bytesize::ByteSize;
use flightcache::{Client, ScanBuilder};
use flightcache_server::Settings;
use futures::TryStreamExt as _;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};

use super::Options;
use super::tally::AnswerSize;
use crate::data;
use crate::harness::place::{self, LocalServer};
use crate::report::servers_text;

/// Cache capacity of an in-process server, which is enough for every column of the generated file.
const CAPACITY: ByteSize = ByteSize::gib(4);

/// The reason why a request to the target failed.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The server or the connection returned an error.
    #[error(transparent)]
    Flight(#[from] flightcache::Error),
    /// A response has a different number of rows than the warm-up response.
    #[error("an answer has {rows} rows, the first one had {expected}")]
    Rows {
        /// Number of rows in this response.
        rows: u64,
        /// Number of rows in the warm-up response.
        expected: u64,
    },
}

/// A warm server and the scan that every request sends.
pub struct Target {
    /// The prepared scans, indexed by connection and then by file.
    scans: Vec<Vec<ScanBuilder>>,
    /// The size of the last warm-up response. Every later response must have the same number of rows.
    answer: AnswerSize,
    columns: u64,
    location: String,
    place: String,
    servers: Vec<LocalServer>,
}

impl Target {
    /// Connects to the server that `options` names, or else starts `servers` servers in this process. Then warms the cache
    /// by sending each scan once.
    pub async fn start(options: &Options, servers: usize) -> Result<Self, Box<dyn std::error::Error>> {
        let (servers, location, urls, place) = if let (Some(location), Some(url)) = (&options.server, &options.url) {
            (Vec::new(), location.clone(), vec![url.clone()], format!("{url} at {location}"))
        } else {
            let (servers, place) = serve(options, servers).await?;
            let location = format!("grpc://{}", servers[0].flight_addr());
            let urls = (0..options.files.get()).map(|at| format!("{}{}", place::SOURCE, file(at))).collect();
            (servers, location, urls, place)
        };
        let mut scans: Vec<Vec<ScanBuilder>> = Vec::new();
        for _ in 0..options.connections.get() {
            let client = Client::connect(&location).await?;
            scans.push(urls.iter().map(|url| scan(&client, url, options)).collect());
        }
        let mut columns = 0;
        let mut answer = AnswerSize::default();
        // This opens every connection, and caches the data for the measured requests.
        for scan in scans.iter().flatten() {
            (answer, columns) = read(scan.clone()).await?;
        }
        Ok(Self { scans, answer, columns, location, place, servers })
    }

    /// Sends the scan for request number `request`, and reads the whole response. Requests rotate over connections and
    /// files.
    pub fn ask(&self, request: u64) -> impl Future<Output = Result<AnswerSize, TargetError>> + Send + use<> {
        let of_connection = &self.scans[request as usize % self.scans.len()];
        let scan = of_connection[request as usize / self.scans.len() % of_connection.len()].clone();
        let expected = self.answer.rows;
        async move {
            let (answer, _) = read(scan).await?;
            if answer.rows == expected { Ok(answer) } else { Err(TargetError::Rows { rows: answer.rows, expected }) }
        }
    }

    /// Returns the URL at which the server listens.
    pub fn url(&self) -> &str {
        &self.location
    }

    /// Returns the number of columns in a response.
    pub fn columns(&self) -> u64 {
        self.columns
    }

    /// Returns a human-readable description of the server and its data.
    pub fn describe(&self) -> &str {
        &self.place
    }

    /// Returns a human-readable description of the size of each response.
    pub fn describe_answer(&self) -> String {
        let AnswerSize { rows, bytes } = self.answer;
        format!("{rows} rows of {} columns, {} on the wire", self.columns, ByteSize(bytes).display().iec())
    }

    /// Closes the connections, and stops any servers that run in this process.
    pub async fn shutdown(self) {
        drop(self.scans);
        futures::future::join_all(self.servers.into_iter().map(LocalServer::shutdown)).await;
    }
}

/// Returns the name of the generated file with index `at`.
fn file(at: usize) -> String {
    format!("load-{at}.parquet")
}

/// Generates the files and starts `servers` servers in this process. Returns the servers and a description of the setup.
async fn serve(options: &Options, servers: usize) -> Result<(Vec<LocalServer>, String), Box<dyn std::error::Error>> {
    let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let parquet = data::parquet(options.file_rows.get())?;
    let place = format!(
        "{} in this process, on the same cores as the clients, over {} file(s) of {} rows of 20 columns, {} of Parquet each; {}",
        servers_text(servers as u64),
        options.files,
        options.file_rows,
        ByteSize(parquet.len() as u64).display().iec(),
        options.distance.describe()
    );
    for at in 0..options.files.get() {
        store.put(&Path::from(file(at)), parquet.clone().into()).await?;
    }
    let store: Arc<dyn ObjectStore> = options.distance.apply(store);
    Ok((place::serve_all(&store, &Settings { capacity: CAPACITY, ..place::Reuse::Off.settings() }, servers).await?, place))
}

fn scan(client: &Client, url: &str, options: &Options) -> ScanBuilder {
    // Make each request exactly one call, because that is how requests are counted.
    let mut scan = client.scan(url).in_one_request();
    if let Some(columns) = &options.columns {
        scan = scan.columns(columns);
    }
    if let Some(filter) = &options.filter {
        scan = scan.filter(filter);
    }
    if let Some(limit) = options.limit {
        scan = scan.limit(limit);
    }
    scan
}

/// Sends `scan` and reads the whole response. Returns the size of the response and its number of columns.
pub(crate) async fn read(scan: ScanBuilder) -> Result<(AnswerSize, u64), flightcache::Error> {
    let mut batches = scan.send().await?;
    let columns = batches.schema().fields().len() as u64;
    let mut rows = 0;
    while let Some(batch) = batches.try_next().await? {
        rows += batch.num_rows() as u64;
    }
    Ok((AnswerSize { rows, bytes: batches.stats().bytes }, columns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_of_other_rows_is_an_error() {
        let options: Options =
            crate::commands::parse_options(&["--file-rows", "100", "--limit", "7", "--latency", "0ms"]).unwrap();
        let mut target = Target::start(&options, 1).await.unwrap();
        assert_eq!(target.ask(0).await.unwrap().rows, 7);
        target.answer.rows = 8;
        let error = target.ask(1).await.unwrap_err().to_string();
        assert_eq!(error, "an answer has 7 rows, the first one had 8");
        target.shutdown().await;
    }
}
