//! Replays traces against Flightcache, using either servers in this process or servers that are already running.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use flightcache::Client;
use flightcache_macros::async_impl;
use flightcache_proto::{Part, SLOT_COUNT, Slot};
use flightcache_server::Settings;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::ObjectStore;
use parking_lot::Mutex;

use super::side::{AskError, Clients, Read, RoundRobin, Side, SideAnswer, StoreCounts};
use crate::harness::place::{self, LocalServer, SOURCE};
use crate::harness::slow_store::SlowStore;

/// Maximum number of concurrent eviction requests.
const EVICTIONS_AT_A_TIME: usize = 16;

/// Returns the index of the server, among `count` servers, that serves `url`. The hash slots are divided evenly among the
/// servers, and the slot of the object's footer decides.
pub(super) fn owner(url: &str, count: usize) -> usize {
    usize::from(Slot::of(url, Part::Footer).get()) * count / usize::from(SLOT_COUNT)
}

/// Creates one client for each location. A client of a cluster connects immediately to fetch the slot map, and other clients
/// connect on first use.
async fn clients(locations: &[String], is_cluster: bool) -> flightcache_proto::Result<Vec<Client>> {
    let mut clients = Vec::with_capacity(locations.len());
    for location in locations {
        clients.push(if is_cluster { Client::connect(location).await? } else { Client::lazy(location)? });
    }
    Ok(clients)
}

/// The Flightcache servers of a replay, and the clients that connect to them.
pub struct FlightcacheSide {
    /// The locations of all servers if they are independent, or of one server if they form a cluster.
    locations: Vec<String>,
    is_cluster: bool,
    connecting: Clients,
    /// Sets of clients, each with one client for every location. Requests use the sets in turn unless they create their own
    /// clients. The first set also serves calls that are not measured.
    clients: RoundRobin<Vec<Client>>,
    /// The prefix that turns an object's name into its URL.
    prefix: String,
    counts: Counts,
}

enum Counts {
    /// The servers run in this process, so their requests are counted at the store that they share.
    Own { servers: Mutex<Vec<LocalServer>>, store: Arc<SlowStore> },
    /// The servers run elsewhere and report their own counters. Holds the totals from the previous poll.
    Running(Mutex<StoreCounts>),
}

impl FlightcacheSide {
    /// Starts `count` servers in this process. Several servers form a cluster.
    pub async fn start(
        store: Arc<SlowStore>,
        count: usize,
        capacity: ByteSize,
        connecting: Clients,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let shared = Arc::clone(&store) as Arc<dyn ObjectStore>;
        let settings = Settings { capacity, ..place::Reuse::Off.settings() };
        let servers = place::serve_all(&shared, &settings, count).await?;
        let locations = servers.iter().take(1).map(|server| format!("grpc://{}", server.flight_addr())).collect();
        let counts = Counts::Own { servers: Mutex::new(servers), store };
        Ok(Self::new(locations, count > 1, connecting, SOURCE.to_owned(), counts).await?)
    }

    async fn new(
        locations: Vec<String>,
        is_cluster: bool,
        connecting: Clients,
        prefix: String,
        counts: Counts,
    ) -> Result<Self, AskError> {
        let count = if let Clients::Kept(count) = connecting { count.get() } else { 1 };
        let mut kept = Vec::with_capacity(count);
        for _ in 0..count {
            kept.push(clients(&locations, is_cluster).await?);
        }
        let clients = RoundRobin::new(kept);
        Ok(Self { locations, is_cluster, connecting, clients, prefix, counts })
    }

    /// Connects to servers that are already running. An object's URL on those servers is `prefix` followed by the object's
    /// name.
    pub async fn connect(mut locations: Vec<String>, prefix: String, connecting: Clients) -> Result<Self, AskError> {
        let is_cluster = match locations.first() {
            Some(first) => Client::connect(first).await?.slot_map().await?.nodes().len() > 1,
            None => false,
        };
        if is_cluster {
            locations.truncate(1);
        }
        let cached = Self::new(locations, is_cluster, connecting, prefix, Counts::Running(Mutex::default())).await?;
        cached.take_counts().await?;
        Ok(cached)
    }

    async fn server_counts(&self) -> Result<StoreCounts, AskError> {
        let mut sum = StoreCounts::default();
        for client in self.clients.first() {
            for (_, stats) in client.cluster_stats().await? {
                let stats = stats?;
                sum.requests += stats.store_requests;
                sum.bytes += stats.store_bytes;
            }
        }
        Ok(sum)
    }
}

#[async_impl]
impl Side for FlightcacheSide {
    fn name(&self) -> &'static str {
        "flightcache"
    }

    async fn ask(&self, read: &Read) -> Result<SideAnswer, AskError> {
        let started = Instant::now();
        let own = match self.connecting {
            Clients::PerRequest => Some(clients(&self.locations, self.is_cluster).await?),
            Clients::Kept(_) => None,
        };
        let clients = own.as_ref().unwrap_or_else(|| self.clients.next());
        let mut answer = SideAnswer::default();
        for object in &read.objects {
            let url = format!("{}{}", self.prefix, object.name);
            let owner = owner(&url, clients.len());
            let mut scan = clients[owner].scan(url).in_one_request();
            if let Some(columns) = &object.columns {
                scan = scan.columns(columns.iter().cloned());
            }
            let mut batches = scan.send().await?;
            while let Some(batch) = batches.try_next().await? {
                answer.rows += batch.num_rows() as u64;
            }
            let stats = batches.stats();
            answer.fetch += Duration::from_micros(stats.fetch_us);
            answer.decode += Duration::from_micros(stats.decode_us);
            answer.server += Duration::from_micros(stats.filter_us + stats.aggregate_us + stats.encode_us);
            answer.hits += stats.chunks_hit;
            answer.misses += stats.chunks_missed;
        }
        Ok(answer.within(started.elapsed()))
    }

    async fn empty(&self, objects: &[String]) -> Result<(), AskError> {
        for client in self.clients.first() {
            let urls: Vec<String> = objects.iter().map(|object| format!("{}{object}", self.prefix)).collect();
            let evictions = futures::stream::iter(urls).map(|url| async move { client.evict(&url).await });
            evictions.buffer_unordered(EVICTIONS_AT_A_TIME).try_for_each(|_| std::future::ready(Ok(()))).await?;
        }
        Ok(())
    }

    async fn take_counts(&self) -> Result<StoreCounts, AskError> {
        match &self.counts {
            Counts::Own { store, .. } => Ok(store.take_counts().into()),
            Counts::Running(last) => {
                let now = self.server_counts().await?;
                let before = std::mem::replace(&mut *last.lock(), now);
                Ok(StoreCounts {
                    requests: now.requests.saturating_sub(before.requests),
                    bytes: now.bytes.saturating_sub(before.bytes),
                })
            }
        }
    }

    async fn stop(&self) {
        if let Counts::Own { servers, .. } = &self.counts {
            let servers = std::mem::take(&mut *servers.lock());
            futures::future::join_all(servers.into_iter().map(LocalServer::shutdown)).await;
        }
    }
}
