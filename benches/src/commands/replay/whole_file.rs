//! A baseline cache modelled on Flightcache's predecessor. The server caches whole files unchanged, and the client decodes
//! them.
//!
//! ```text
//!  client --GET /route/{key}--> any node: the owner's address
//!         --GET /objects/{key}-> owner: cache, or one GET from the store --> bytes --> Parquet reader in the client
//! ```

mod cache;
mod on_disk;
mod server;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use bytesize::ByteSize;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::errors::ParquetError;
use reqwest::{Client, Response};
use url::Url;

pub use self::on_disk::WholeFilesOnDisk;
use self::server::{FETCH_HEADER, HIT_HEADER, Nodes, urls};
pub use self::server::{NodeOptions, run_node};
use super::side::{AskError, Clients, ObjectRead, Read, RoundRobin, Side, SideAnswer, StoreCounts};
use crate::harness::slow_store::SlowStore;

/// Number of rows in a decoded batch. `DataFusion` and Flightcache use the same size.
const BATCH_ROWS: usize = 8_192;

/// The baseline that caches whole files. Each request first looks up the owner of each object, as in Flightcache's predecessor.
#[derive(Debug)]
pub struct WholeFileSide {
    /// The long-lived clients that requests share, or `None` if each request creates its own client.
    kept: Option<RoundRobin<Client>>,
    /// The URLs of the nodes. Clients request routes from the first node.
    urls: Arc<[String]>,
    /// The nodes, if they run in this process.
    own: Option<Nodes>,
}

impl WholeFileSide {
    /// Starts `count` nodes in this process, each with a cache of `capacity`.
    pub async fn start(
        store: Arc<SlowStore>,
        count: usize,
        capacity: ByteSize,
        connecting: Clients,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let nodes = Nodes::start(&store, count, capacity.as_u64()).await?;
        let side = Self::connect(&nodes.addresses, connecting)?;
        Ok(Self { own: Some(nodes), ..side })
    }

    /// Uses nodes that are already running. `nodes` must not be empty.
    pub fn connect(nodes: &[SocketAddr], connecting: Clients) -> Result<Self, AskError> {
        let kept = match connecting {
            Clients::PerRequest => None,
            Clients::Kept(count) => Some(RoundRobin::new((0..count.get()).map(|_| client()).collect::<Result<_, _>>()?)),
        };
        Ok(Self { kept, urls: urls(nodes), own: None })
    }

    /// Posts to `path` on each node, and returns the bodies of the responses.
    async fn post_to_all(&self, path: &str) -> Result<Vec<Bytes>, AskError> {
        let mut bodies = Vec::new();
        for node in &*self.urls {
            bodies.push(client()?.post(format!("{node}/{path}")).send().await?.error_for_status()?.bytes().await?);
        }
        Ok(bodies)
    }
}

/// Creates an HTTP client without a proxy and without root certificates. Loading the certificates takes milliseconds, and
/// the nodes use no TLS.
fn client() -> reqwest::Result<Client> {
    Client::builder().no_proxy().tls_built_in_root_certs(false).build()
}

#[async_trait]
impl Side for WholeFileSide {
    fn name(&self) -> &'static str {
        "whole-file cache"
    }

    async fn ask(&self, read: &Read) -> Result<SideAnswer, AskError> {
        let mut answer = SideAnswer::default();
        let client = self.kept.as_ref().map_or_else(client, |kept| Ok(kept.next().clone()))?;
        for object in &read.objects {
            let started = Instant::now();
            let owner = get(&client, url(&self.urls[0], "route", &object.name)?).await?.text().await?;
            let response = get(&client, url(&owner, "objects", &object.name)?).await?;
            let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok()?.parse().ok());
            let fetch = Duration::from_micros(header(FETCH_HEADER).unwrap_or_default());
            let hit = header(HIT_HEADER).unwrap_or_default().min(1);
            let file = response.bytes().await?;
            let exchange = started.elapsed();
            answer.fetch += fetch;
            answer.server += exchange.saturating_sub(fetch);
            add_file(&mut answer, object, file, hit == 1).await?;
        }
        Ok(answer)
    }

    async fn empty(&self, _objects: &[String]) -> Result<(), AskError> {
        self.post_to_all("clear").await.map(drop)
    }

    async fn take_counts(&self) -> Result<StoreCounts, AskError> {
        let mut sum = StoreCounts::default();
        for body in self.post_to_all("take-counts").await? {
            let (requests, bytes): (u64, u64) = serde_json::from_slice(&body).map_err(std::io::Error::from)?;
            sum.requests += requests;
            sum.bytes += bytes;
        }
        Ok(sum)
    }

    async fn stop(&self) {
        self.own.iter().for_each(Nodes::stop);
    }
}

fn url(node: &str, path: &str, object: &str) -> Result<Url, AskError> {
    let mut url = Url::parse(&format!("{node}/{path}"))?;
    // `path_segments_mut` never fails for an `http` URL. It percent-encodes each segment that is added.
    if let Ok(mut segments) = url.path_segments_mut() {
        segments.extend(object.split('/'));
    }
    Ok(url)
}

async fn get(client: &Client, url: Url) -> Result<Response, AskError> {
    let response = client.get(url).send().await?;
    let status = response.status();
    if status.is_success() {
        Ok(response)
    } else {
        Err(AskError::Refused { status: status.as_u16(), body: response.text().await? })
    }
}

/// Decodes the Parquet `file` of `object`, and adds its rows, its decoding time and the cache hit or miss to `answer`.
pub(crate) async fn add_file(answer: &mut SideAnswer, object: &ObjectRead, file: Bytes, is_hit: bool) -> Result<(), AskError> {
    let columns = object.columns.clone();
    let (rows, decode) = tokio::task::spawn_blocking(move || decode(file, columns.as_deref())).await??;
    answer.rows += rows;
    answer.decode += decode;
    answer.hits += u64::from(is_hit);
    answer.misses += u64::from(!is_hit);
    Ok(())
}

/// Decodes the given columns of a Parquet file, and returns the number of rows and the time that decoding took.
fn decode(file: Bytes, columns: Option<&[String]>) -> Result<(u64, Duration), ParquetError> {
    let started = Instant::now();
    let mut reader = ParquetRecordBatchReaderBuilder::try_new(file)?.with_batch_size(BATCH_ROWS);
    if let Some(columns) = columns {
        let known = reader.schema().fields();
        let root = |name: &String| {
            let at = known.iter().position(|field| field.name() == name);
            at.ok_or_else(|| ParquetError::General(format!("there is no column {name}")))
        };
        let roots: Vec<usize> = columns.iter().map(root).collect::<Result<_, _>>()?;
        let mask = ProjectionMask::roots(reader.parquet_schema(), roots);
        reader = reader.with_projection(mask);
    }
    let mut rows = 0;
    for batch in reader.build()? {
        rows += batch?.num_rows() as u64;
    }
    Ok((rows, started.elapsed()))
}

#[cfg(test)]
mod tests;
