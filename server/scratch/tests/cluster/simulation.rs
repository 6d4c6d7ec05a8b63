//! Simulates a cluster in one process, with a paused clock and a network that can be partitioned.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::write::{DatasetInfo, PutMode, Written};
use flightcache_proto::{Error, ErrorKind, Node, NodeState, Result};
use flightcache_scratch::{Config, DatasetName, Host, PutOptions, Scratch, Usage};
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use rand::{Rng as _, SeedableRng as _};
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub(crate) const REPAIR_DELAY_S: u64 = 3;
const START_MS: u64 = 1_800_000_000_000;

pub(crate) struct Running {
    scratch: Arc<Scratch>,
    task: JoinHandle<()>,
    pub(crate) node: Node,
    /// The node's side of a network partition. Two nodes can reach each other if they are on the same side.
    pub(crate) side: usize,
    /// Requests to this node whose name starts with this prefix fail, although the node remains a member.
    pub(crate) fails: Option<&'static str>,
    /// Requests to this node whose name starts with this prefix time out. The node still executes them a minute later.
    pub(crate) hangs: Option<&'static str>,
    pub(crate) clock_ahead_ms: u64,
}

pub(crate) struct Cluster {
    running: Mutex<BTreeMap<usize, Running>>,
    started: Instant,
    /// Milliseconds added to the nodes' wall clock. Raising this value does not fire any timer.
    pub(crate) skipped_ms: AtomicU64,
    runs: AtomicU64,
    root: tempfile::TempDir,
    configure: fn(&mut Config),
}

struct SimulatedHost {
    cluster: Arc<Cluster>,
    at: usize,
    incarnation: u64,
}

impl SimulatedHost {
    /// Applies `pick` to each node that this node can reach, and returns the results. A killed node reaches no nodes.
    fn reachable<T>(&self, pick: impl Fn(&Running) -> Option<T>) -> Vec<T> {
        let running = self.cluster.running();
        let side = running.get(&self.at).filter(|me| me.node.incarnation == self.incarnation).map(|me| me.side);
        running.values().filter(|other| Some(other.side) == side).filter_map(pick).collect()
    }
}

impl Host for SimulatedHost {
    fn members(&self) -> Vec<Node> {
        self.reachable(|other| Some(other.node.clone()))
    }

    fn call<'a>(&'a self, node: &'a str, request: Vec<u8>, timeout: Duration) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let request = Bytes::from(request);
            let begins_with = |call: Option<&str>| call.is_some_and(|call| request[3..].starts_with(call.as_bytes()));
            let hangs = |other: &Running| other.node.id == node && begins_with(other.hangs);
            if let Some(hanging) = self.reachable(|other| hangs(other).then(|| Arc::clone(&other.scratch))).pop() {
                tokio::spawn(async move {
                    tokio::time::sleep(timeout + Duration::from_mins(1)).await;
                    hanging.answer(request).await
                });
                tokio::time::sleep(timeout).await;
                return Err(Error::new(ErrorKind::Unavailable, "timed out"));
            }
            let answers = |other: &Running| other.node.id == node && !begins_with(other.fails);
            let connect = || {
                let found = self.reachable(|other| answers(other).then(|| Arc::clone(&other.scratch))).pop();
                found.ok_or_else(|| Error::new(ErrorKind::Unavailable, "unreachable"))
            };
            // The latency lets a fault strike between any two steps of a write, and lets a response get lost.
            tokio::time::sleep(Duration::from_millis(1)).await;
            let response = connect()?.answer(request.clone()).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
            connect().and(response)
        })
    }

    fn now_ms(&self) -> u64 {
        self.cluster.now_ms() + self.cluster.running().get(&self.at).map_or(0, |me| me.clock_ahead_ms)
    }

    fn part_removed(&self, _: String) {}
}

/// A handle to a simulated cluster that stops all nodes when it is dropped.
pub(crate) struct Simulation(Arc<Cluster>);

impl std::ops::Deref for Simulation {
    type Target = Arc<Cluster>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        self.live().into_iter().for_each(|at| self.kill(at));
    }
}

pub(crate) fn on_disk(nodes: usize) -> Simulation {
    configured(nodes, |_| {})
}

pub(crate) fn in_memory(nodes: usize) -> Simulation {
    configured(nodes, |config| config.directory = None)
}

pub(crate) fn configured(nodes: usize, configure: fn(&mut Config)) -> Simulation {
    // Prefer a memory file system, because syncing files to disk would take most of the test's time.
    let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let started = Instant::now();
    let cluster = Arc::new(Cluster { running: Mutex::default(), started, skipped_ms: 0.into(), runs: 0.into(), root, configure });
    (0..nodes).for_each(|at| cluster.start(at));
    Simulation(cluster)
}

impl Cluster {
    fn running(&self) -> MutexGuard<'_, BTreeMap<usize, Running>> {
        self.running.lock().unwrap()
    }

    pub(crate) fn now_ms(&self) -> u64 {
        START_MS + self.started.elapsed().as_millis() as u64 + self.skipped_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn directory(&self, at: usize) -> PathBuf {
        self.root.path().join(at.to_string())
    }

    pub(crate) fn files(&self, at: usize, kind: &str) -> Vec<PathBuf> {
        let mut paths: Vec<_> = self.directory(at).join(kind).read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    }

    pub(crate) fn start(self: &Arc<Self>, at: usize) {
        self.try_start(at).unwrap();
    }

    pub(crate) fn try_start(self: &Arc<Self>, at: usize) -> Result<()> {
        let incarnation = self.runs.fetch_add(1, Ordering::Relaxed);
        let mut config = Config {
            node: format!("node-{at}"),
            directory: Some(self.directory(at)),
            capacity_bytes: 64 << 20,
            default_ttl: Duration::from_hours(24),
            max_ttl: Duration::from_hours(48),
            repair_delay: Duration::from_secs(REPAIR_DELAY_S),
            repair_bytes_per_second: 1 << 30,
            seed: incarnation,
        };
        (self.configure)(&mut config);
        let node = Node { id: config.node.clone(), incarnation, ..Node::default() };
        let scratch = Scratch::open(config, Arc::new(SimulatedHost { cluster: Arc::clone(self), at, incarnation }))?;
        scratch.join();
        let task = tokio::spawn(Arc::clone(&scratch).run());
        self.running().insert(at, Running { scratch, task, node, side: 0, fails: None, hangs: None, clock_ahead_ms: 0 });
        Ok(())
    }

    pub(crate) fn kill(&self, at: usize) {
        self.running().remove(&at).unwrap().task.abort();
    }

    pub(crate) fn set(&self, at: usize, change: impl FnOnce(&mut Running)) {
        change(self.running().get_mut(&at).unwrap());
    }

    /// Drains node `at`, and returns the number of datasets that it failed to hand over.
    pub(crate) async fn drain(&self, at: usize) -> usize {
        self.set(at, |running| running.node.state = NodeState::Draining);
        self.node(at).hand_over().await
    }

    /// Partitions `nodes` from the other nodes, and waits until all have noticed. An empty list heals the partition
    /// immediately.
    pub(crate) async fn split(&self, nodes: &[usize]) {
        self.running().iter_mut().for_each(|(at, running)| running.side = usize::from(nodes.contains(at)));
        pass(u64::from(!nodes.is_empty())).await;
    }

    pub(crate) fn live(&self) -> Vec<usize> {
        self.running().keys().copied().collect()
    }

    pub(crate) fn node(&self, at: usize) -> Arc<Scratch> {
        Arc::clone(&self.running()[&at].scratch)
    }

    pub(crate) fn holders(&self) -> Vec<usize> {
        self.live().into_iter().filter(|&at| self.node(at).usage().stored_bytes > 0).collect()
    }

    pub(crate) fn total(&self, of: fn(Usage) -> u64) -> u64 {
        self.live().into_iter().map(|at| of(self.node(at).usage())).sum()
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.total(|usage| usage.stored_bytes)
    }

    pub(crate) fn info(&self, dataset: &str) -> DatasetInfo {
        self.node(self.live()[0]).dataset(&name(dataset)).unwrap()
    }

    pub(crate) async fn put(&self, at: usize, dataset: &str, options: PutOptions, bytes: &Bytes) -> Result<Written> {
        let mut put = self.node(at).put(name(dataset), options).await?;
        for piece in bytes.chunks(50_001) {
            put.write(bytes.slice_ref(piece)).await?;
        }
        put.commit(1).await
    }

    pub(crate) async fn list(&self, at: usize, dataset: &str) -> Result<Vec<ObjectMeta>> {
        self.node(at).object_store().list(Some(&dataset.into())).try_collect().await.map_err(|error| typed(&error))
    }

    pub(crate) async fn read(&self, at: usize, part: &ObjectMeta, range: Range<u64>) -> Result<Bytes> {
        self.node(at).object_store().get_range(&part.location, range).await.map_err(|error| typed(&error))
    }

    /// Reads a dataset through node `at`, and returns the bytes of each part.
    pub(crate) async fn get(&self, at: usize, dataset: &str) -> Result<Vec<Bytes>> {
        let mut parts = Vec::new();
        for part in self.list(at, dataset).await? {
            parts.push(self.read(at, &part, 0..part.size).await?);
        }
        Ok(parts)
    }

    /// Asserts that every live node reads exactly `parts`. With an empty list, asserts that no node has the dataset.
    pub(crate) async fn assert_has(&self, dataset: &str, parts: &[&Bytes]) {
        for at in self.live() {
            match self.get(at, dataset).await {
                Ok(read) => assert!(read.iter().eq(parts.iter().copied()), "node {at} reads {} other parts", read.len()),
                Err(error) => assert!(parts.is_empty() && error.kind == ErrorKind::NotFound, "node {at}: {error}"),
            }
        }
    }
}

fn typed(error: &object_store::Error) -> Error {
    std::error::Error::source(error).unwrap().downcast_ref::<Error>().unwrap().clone()
}

/// Advances the paused clock by `seconds`. The nodes run all work that falls due in that time.
pub(crate) async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

pub(crate) fn name(text: &str) -> DatasetName {
    DatasetName::new(text).unwrap()
}

/// Returns the options for a replacing put with the given redundancy. An empty string selects the default redundancy.
pub(crate) fn replace(redundancy: &str) -> PutOptions {
    PutOptions { redundancy: (!redundancy.is_empty()).then(|| redundancy.parse().unwrap()), ..PutOptions::default() }
}

pub(crate) fn append() -> PutOptions {
    PutOptions { mode: PutMode::Append, ..PutOptions::default() }
}

pub(crate) fn data(seed: u64, size: usize) -> Bytes {
    let mut bytes = vec![0; size];
    rand::rngs::StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}

pub(crate) fn flip_byte(path: &PathBuf, at: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    let at = at % bytes.len();
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
}
