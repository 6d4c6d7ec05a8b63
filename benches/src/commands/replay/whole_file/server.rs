//! The nodes of the whole-file cache. Each node is an HTTP server with its own cache.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt as _;
use bytesize::ByteSize;
use clap::Args;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::super::cached::owner;
use super::cache::Cache;
use crate::harness::place::{self, SOURCE};
use crate::harness::server_threads::ServerThreads;
use crate::harness::slow_store::SlowStore;

/// Response header with the microseconds for which the request waited for the store.
pub(super) const FETCH_HEADER: &str = "x-fetch-us";
/// Response header that is 1 if the object was in the cache, and 0 otherwise.
pub(super) const HIT_HEADER: &str = "x-cache-hit";

/// Arguments of `whole-file-node`.
#[derive(Args, Debug)]
pub struct NodeOptions {
    /// Where the objects are, as for `replay`.
    #[arg(long)]
    data: String,
    /// The address of this node.
    #[arg(long)]
    listen: SocketAddr,
    /// The addresses of all nodes, in the same order on each node.
    #[arg(long, required = true, value_delimiter = ',')]
    nodes: Vec<SocketAddr>,
    /// Cache capacity of this node.
    #[arg(long, default_value = "1GB")]
    capacity: ByteSize,
}

/// Runs one node until the process is killed. Prints a line when the node is ready.
pub async fn run_node(options: NodeOptions) -> Result<(), Box<dyn std::error::Error>> {
    let store = place::open(&options.data)?;
    // A Flightcache server checks its source at the start too, so both begin with one open connection to the store.
    store.list_with_delimiter(None).await?;
    let store = Arc::new(SlowStore::new(store, Duration::ZERO, None));
    let node = Node { store, cache: Arc::new(Cache::new(options.capacity.as_u64())), addresses: urls(&options.nodes) };
    let listener = TcpListener::bind(options.listen).await?;
    println!("ready");
    Ok(node.serve(listener).await?)
}

/// Returns the URL of each node, such as `http://127.0.0.1:4711`.
pub(super) fn urls(nodes: &[SocketAddr]) -> Arc<[String]> {
    nodes.iter().map(|address| format!("http://{address}")).collect()
}

/// The nodes of a whole-file cache that run in this process.
#[derive(Debug)]
pub(super) struct Nodes {
    pub(super) addresses: Vec<SocketAddr>,
    tasks: Vec<JoinHandle<std::io::Result<()>>>,
    _threads: ServerThreads,
}

#[derive(Clone)]
struct Node {
    store: Arc<SlowStore>,
    cache: Arc<Cache>,
    addresses: Arc<[String]>,
}

impl Node {
    async fn serve(self, listener: TcpListener) -> std::io::Result<()> {
        let router = Router::new()
            .route("/route/{*key}", get(route))
            .route("/objects/{*key}", get(object))
            .route("/clear", post(async |State(node): State<Self>| node.cache.clear()))
            .route(
                "/take-counts",
                post(async |State(node): State<Self>| serde_json::json!(node.store.take_counts()).to_string()),
            );
        // Ignore errors from `set_nodelay`. It fails only if the connection is already closed.
        let listener = listener.tap_io(|connection| drop(connection.set_nodelay(true)));
        axum::serve(listener, router.with_state(self)).await
    }
}

impl Nodes {
    pub(super) async fn start(store: &Arc<SlowStore>, count: usize, capacity_bytes: u64) -> std::io::Result<Self> {
        let threads = ServerThreads::new()?;
        let mut listeners = Vec::with_capacity(count);
        for _ in 0..count {
            listeners.push(threads.spawn(TcpListener::bind(("127.0.0.1", 0))).await??);
        }
        let addresses: Vec<SocketAddr> = listeners.iter().map(TcpListener::local_addr).collect::<std::io::Result<_>>()?;
        let node = || Node { store: Arc::clone(store), cache: Arc::new(Cache::new(capacity_bytes)), addresses: urls(&addresses) };
        let tasks = listeners.into_iter().map(|listener| threads.spawn(node().serve(listener))).collect();
        Ok(Self { addresses, tasks, _threads: threads })
    }

    pub(super) fn stop(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn route(State(node): State<Node>, Path(key): Path<String>) -> String {
    node.addresses[owner(&format!("{SOURCE}{key}"), node.addresses.len())].clone()
}

async fn object(State(node): State<Node>, Path(key): Path<String>) -> Response {
    let started = Instant::now();
    let loaded = node.cache.get(&key, async || {
        let path = object_store::path::Path::parse(&key)?;
        node.store.get(&path).await?.bytes().await
    });
    match loaded.await {
        Ok((object, hit)) => {
            let waited_us = if hit { 0 } else { started.elapsed().as_micros() };
            ([(HIT_HEADER, u8::from(hit).to_string()), (FETCH_HEADER, waited_us.to_string())], object).into_response()
        }
        Err(error @ object_store::Error::NotFound { .. }) => (StatusCode::NOT_FOUND, error.to_string()).into_response(),
        Err(error) => (StatusCode::BAD_GATEWAY, error.to_string()).into_response(),
    }
}
