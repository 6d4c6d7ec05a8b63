//! Where the data of a run lies, how far away it is made, and servers in this process in front of it.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use flightcache_proto::SlotMap;
use flightcache_server::metrics::Metrics;
use flightcache_server::object::SourceRegistry;
use flightcache_server::{Server, Settings};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreScheme};
use url::Url;

use crate::server_threads::ServerThreads;
use crate::slow_store::SlowStore;

/// The source under which servers and `DataFusion` know the data, wherever it lies.
pub const SOURCE: &str = "s3://bench/";

/// How far away the store is made.
#[derive(Args, Clone, Copy, Debug)]
pub struct Distance {
    /// Latency added to each request to the store.
    #[arg(long, default_value = "30ms", value_parser = humantime::parse_duration)]
    pub latency: Duration,
    /// Bandwidth of the store's link, a second, all readers together; 0B for no bound.
    #[arg(long, default_value = "0B")]
    pub bandwidth: ByteSize,
}

impl Distance {
    /// In words, for the output.
    pub fn describe(&self) -> String {
        let latency = humantime::format_duration(self.latency);
        match self.bandwidth.as_u64() {
            0 => format!("{latency} added to each request, no bound on bandwidth"),
            _ => format!("{latency} added to each request, {} a second", self.bandwidth.display().si()),
        }
    }

    /// `store`, that far away, with its requests counted.
    pub fn apply(&self, store: Arc<dyn ObjectStore>) -> Arc<SlowStore> {
        Arc::new(self.slow_store(store))
    }

    /// Like [`Self::apply`], for a [`SlowStore::logged`].
    pub fn apply_logged(&self, store: Arc<dyn ObjectStore>) -> Arc<SlowStore> {
        Arc::new(self.slow_store(store).logged())
    }

    fn slow_store(&self, store: Arc<dyn ObjectStore>) -> SlowStore {
        let bandwidth = Some(self.bandwidth.as_u64()).filter(|bandwidth| *bandwidth > 0);
        SlowStore::new(store, self.latency, bandwidth)
    }
}

/// Whether servers reuse results. Benchmarks repeat their requests, so it is off wherever they measure computing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Reuse {
    On,
    Off,
}

impl Reuse {
    /// As the server's flag takes it.
    pub fn as_str(self) -> &'static str {
        if self == Self::On { "on" } else { "off" }
    }

    /// Default settings apart from this one.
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
    // The clients of other clouds would get none of their variables.
    if matches!(
        ObjectStoreScheme::parse(&url),
        Ok((ObjectStoreScheme::GoogleCloudStorage | ObjectStoreScheme::MicrosoftAzure, _))
    ) {
        return Err(format!("{place}: the benchmarks read directories and S3 only").into());
    }
    let (store, prefix) = object_store::parse_url_opts(&url, aws(std::env::vars_os()))?;
    Ok(if prefix == Path::default() { Arc::from(store) } else { Arc::new(PrefixStore::new(store, prefix)) })
}

/// How long servers on one host may take to agree.
const AGREEMENT: Duration = Duration::from_secs(30);
/// How often it is looked whether they know each other's settings.
const PAUSE: Duration = Duration::from_millis(50);

/// The variables that may say something of S3: others that happen to be named like a setting do not.
fn aws(variables: impl Iterator<Item = (OsString, OsString)>) -> impl Iterator<Item = (String, String)> {
    variables
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with("AWS_"))
}

/// Starts a server in this process, on real sockets of the loopback, with `store` as [`SOURCE`]. It reuses no results.
pub async fn serve(store: Arc<dyn ObjectStore>, capacity: ByteSize) -> Result<Server, Box<dyn std::error::Error>> {
    serve_with(store, Settings { capacity, ..Reuse::Off.settings() }).await
}

/// The same with other settings; their addresses are not used.
pub async fn serve_with(store: Arc<dyn ObjectStore>, settings: Settings) -> Result<Server, Box<dyn std::error::Error>> {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let settings = Settings { listen: any, admin: any, ..settings };
    let sources = SourceRegistry::default().with_store(SOURCE, store, settings.freshness)?;
    Ok(Server::start_with(&settings, sources, Arc::new(Metrics::new()?)).await?)
}

/// A server in this process, on threads of its own. To the others, dropping it is as if its process were killed.
pub struct LocalServer {
    // Dropped first, so that nothing ends in order.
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

    /// Ends it in order.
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

/// Starts `count` servers in this process; more than one are a cluster, which has agreed who owns what, and can run statements together.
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
