//! Opens the object store of a run, adds simulated latency to it, and starts in-process servers in front of it.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_object::SourceRegistry;
use flightcache_proto::SlotMap;
use flightcache_server::{Server, Settings};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreScheme};
use url::Url;

use crate::harness::server_threads::ServerThreads;
use crate::harness::slow_store::SlowStore;

/// The URL prefix under which servers and `DataFusion` see the data, regardless of where it is really stored.
pub const SOURCE: &str = "s3://bench/";

/// The simulated latency and bandwidth of the object store.
#[derive(Args, Clone, Copy, Debug)]
pub struct Distance {
    /// Latency added to each request to the store.
    #[arg(long, default_value = "30ms", value_parser = humantime::parse_duration)]
    pub latency: Duration,
    /// Bandwidth of the store's link in bytes per second, shared by all readers; 0B for no limit.
    #[arg(long, default_value = "0B")]
    pub bandwidth: ByteSize,
}

impl Distance {
    /// Returns a human-readable description of the latency and the bandwidth.
    pub fn describe(&self) -> String {
        let latency = humantime::format_duration(self.latency);
        match self.bandwidth.as_u64() {
            0 => format!("{latency} added to each request, no bound on bandwidth"),
            _ => format!("{latency} added to each request, {} a second", self.bandwidth.display().si()),
        }
    }

    /// Wraps `store` so that it has this latency and bandwidth, and counts its requests.
    pub fn apply(&self, store: Arc<dyn ObjectStore>) -> Arc<SlowStore> {
        Arc::new(self.slow_store(store))
    }

    /// Like [`Self::apply`], but each page of a listing is a request too.
    pub fn apply_with_listings(&self, store: Arc<dyn ObjectStore>) -> Arc<SlowStore> {
        Arc::new(self.slow_store(store).with_slow_listings())
    }

    fn slow_store(&self, store: Arc<dyn ObjectStore>) -> SlowStore {
        let bandwidth = Some(self.bandwidth.as_u64()).filter(|bandwidth| *bandwidth > 0);
        SlowStore::new(store, self.latency, bandwidth)
    }
}

/// Whether servers cache query results. Benchmarks of query execution turn this off, because their repeated queries would
/// otherwise be served from the result cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Reuse {
    On,
    Off,
}

impl Reuse {
    /// Returns the value that the server's `--reuse` flag takes for this setting.
    pub fn as_str(self) -> &'static str {
        if self == Self::On { "on" } else { "off" }
    }

    /// Returns the default server settings with `reuse` set to this value.
    pub fn settings(self) -> Settings {
        Settings { reuse: self == Self::On, ..Settings::default() }
    }
}

/// Opens a directory, or a `file://` or `s3://bucket/prefix/` URL (settings from `AWS_*` variables).
pub fn open(place: &str) -> Result<Arc<dyn ObjectStore>, Box<dyn std::error::Error>> {
    let url = match Url::parse(place) {
        Ok(url) => url,
        Err(url::ParseError::RelativeUrlWithoutBase) => {
            let directory = std::path::absolute(place)?;
            Url::from_directory_path(&directory).map_err(|()| format!("{place}: not a directory"))?
        }
        Err(error) => return Err(format!("{place}: {error}").into()),
    };
    // Reject other clouds, because only the `AWS_*` variables are passed to the store's client.
    if matches!(
        ObjectStoreScheme::parse(&url),
        Ok((ObjectStoreScheme::GoogleCloudStorage | ObjectStoreScheme::MicrosoftAzure, _))
    ) {
        return Err(format!("{place}: the benchmarks read directories and S3 only").into());
    }
    let (store, prefix) = object_store::parse_url_opts(&url, aws(std::env::vars_os()))?;
    Ok(if prefix == Path::default() { Arc::from(store) } else { Arc::new(PrefixStore::new(store, prefix)) })
}

/// Maximum time to wait for the servers of a local cluster to agree on the slot map, or to learn each other's settings.
const AGREEMENT: Duration = Duration::from_secs(30);
/// Interval at which to check whether the servers have learned each other's settings.
const PAUSE: Duration = Duration::from_millis(50);

/// Keeps only the `AWS_*` environment variables, so that unrelated variables such as `REGION` are not taken as S3 settings.
fn aws(variables: impl Iterator<Item = (OsString, OsString)>) -> impl Iterator<Item = (String, String)> {
    variables
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with("AWS_"))
}

/// Starts a server in this process, on real sockets of the loopback, with `store` as [`SOURCE`]. Result caching is turned off.
pub async fn serve(store: Arc<dyn ObjectStore>, capacity: ByteSize) -> Result<Server, Box<dyn std::error::Error>> {
    serve_with(store, Settings { capacity, ..Reuse::Off.settings() }).await
}

/// Starts a server in this process with `settings`, and with `store` as its source. The Flight and admin addresses in
/// `settings` are replaced by free loopback ports.
pub async fn serve_with(store: Arc<dyn ObjectStore>, settings: Settings) -> Result<Server, Box<dyn std::error::Error>> {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let settings = Settings { listen: any, admin: any, ..settings };
    let sources = SourceRegistry::default().with_store(SOURCE, store, settings.freshness)?;
    Ok(Server::start_with(&settings, sources, Arc::new(Metrics::new()?)).await?)
}

/// A server that runs in this process, on its own threads. To its clients and peers, dropping it looks like a killed
/// process.
pub struct LocalServer {
    // Dropped before `server`, so that no task gets to shut down gracefully.
    _threads: ServerThreads,
    server: Server,
}

impl LocalServer {
    async fn start(store: Arc<dyn ObjectStore>, settings: Settings) -> Result<Self, Box<dyn std::error::Error>> {
        let threads = ServerThreads::new()?;
        let starting = async move { serve_with(store, settings).await.map_err(|e| e.to_string()) };
        let server = threads.spawn(starting).await??;
        Ok(Self { _threads: threads, server })
    }

    /// Shuts the server down gracefully.
    pub async fn shutdown(self) -> bool {
        self.server.shutdown().await
    }
}

impl Deref for LocalServer {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

/// Starts `count` servers in this process. Several servers form a cluster, and this function waits until they agree on the
/// slot map and can run distributed statements.
pub async fn serve_all(
    store: &Arc<dyn ObjectStore>,
    settings: &Settings,
    count: usize,
) -> Result<Vec<LocalServer>, Box<dyn std::error::Error>> {
    if count == 1 {
        return Ok(vec![LocalServer::start(Arc::clone(store), settings.clone()).await?]);
    }
    let mut servers: Vec<LocalServer> = Vec::with_capacity(count);
    for number in 0..count {
        let settings = Settings {
            disk: settings.disk.iter().map(|directory| directory.join(number.to_string())).collect(),
            cluster: Some("bench".to_owned()),
            seeds: servers.first().and_then(|first| first.cluster().gossip_addr()).iter().map(ToString::to_string).collect(),
            gossip: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
            ..settings.clone()
        };
        servers.push(LocalServer::start(Arc::clone(store), settings).await?);
    }
    let all_own = |map: &SlotMap| map.slots_owned().iter().filter(|owned| owned.preferred > 0).count() == count;
    let first = servers[0].cluster().until(all_own);
    let map = tokio::time::timeout(AGREEMENT, first).await?;
    for server in &servers[1..] {
        tokio::time::timeout(AGREEMENT, server.cluster().until(|other| other.epoch() >= map.epoch() && all_own(other))).await?;
    }
    let know_each_other = async {
        while !servers.iter().all(|server| server.cluster().has_profiles(count)) {
            tokio::time::sleep(PAUSE).await;
        }
    };
    tokio::time::timeout(AGREEMENT, know_each_other).await?;
    Ok(servers)
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use object_store::memory::InMemory;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_that_is_dropped_ends_its_connections() {
        let server = LocalServer::start(Arc::new(InMemory::new()), Settings::default()).await.unwrap();
        let mut connection = TcpStream::connect(server.flight_addr()).await.unwrap();
        drop(server);
        let ended = async { while matches!(connection.read(&mut [0; 1024]).await, Ok(1..)) {} };
        tokio::time::timeout(AGREEMENT, ended).await.expect("it goes on");
    }

    #[test]
    fn other_clouds_are_refused() {
        for place in ["gs://lake/t/", "az://lake/t/", "abfss://lake@company.dfs.core.windows.net/t/"] {
            assert!(open(place).unwrap_err().to_string().contains("S3 only"), "{place}");
        }
    }

    #[test]
    fn only_the_variables_of_aws_are_taken() {
        let odd = || OsString::from_vec(b"\xff".to_vec());
        let named = |name: &str| (OsString::from(name), OsString::from("value"));
        let variables =
            [named("AWS_REGION"), named("REGION"), named("BUCKET"), (odd(), "value".into()), ("AWS_ODD".into(), odd())];
        assert_eq!(aws(variables.into_iter()).collect::<Vec<_>>(), [("AWS_REGION".to_owned(), "value".to_owned())]);
    }
}
