//! Erasing a table's bytes from the cache files of all nodes.
//!
//! 1. The node that receives the request stores an [`Erasure`] with the table definitions, sends it to all nodes, and waits for
//!    each.
//! 2. A node applies an erasure once: it evicts everything that matches, whatever its age, and erases the bytes from its disks.
//!    Loads and writes in flight are dropped, as by any eviction.
//! 3. A node that was down gets the record with the definitions. After a start, its disks are not read until it has applied all
//!    erasures.
//! 4. Nodes gossip a digest of their applied erasures, and accept no erased object from a node whose digest differs
//!    (`peers/erasures.rs`).
//! 5. Only [`MAX_ERASURES`] records are kept. If the list is full and a node has not applied its oldest record, the node may have
//!    missed records that were dropped, so it erases everything.
//!
//! If applying an erasure is cancelled or fails, it is retried with the next erasure, and after a restart.
//!
//! Tests: `ci/tests/test_erase.py`.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flightcache_base::caller::Caller;
use flightcache_base::clock::now_ms;
use flightcache_base::telemetry::history::RequestHistory;
use flightcache_object::UrlTarget;
use flightcache_proto::action::{self, Erased, TablesRequest};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{Erasure, MAX_ERASURES};
use parking_lot::Mutex;

use super::invalidate::Changes;
use crate::peers::ErasedUrls;

/// Maximum time to wait for a node to apply an erasure. The node may have to overwrite most of its disks.
const PATIENCE: Duration = Duration::from_hours(1);
/// How long a node that has left the slot map is reported as down. At most `MAX_DOWN` such nodes are remembered.
const DOWN_FOR: Duration = Duration::from_hours(7 * 24);
const MAX_DOWN: usize = 1_000;

/// The locations of nodes, by their ids.
type Locations = BTreeMap<String, String>;

pub struct Eraser {
    changes: Arc<Changes>,
    history: Arc<RequestHistory>,
    /// The ids of the applied erasures. The lock is held across awaits, for as long as erasures are being applied.
    applied: tokio::sync::Mutex<HashSet<u64>>,
    /// The nodes that have left the cluster, oldest first. Each entry holds the node's id, its address, and the time at which
    /// it left.
    lost: Mutex<Vec<(String, String, Instant)>>,
}

impl Eraser {
    pub(crate) fn among(changes: &Arc<Changes>, history: &Arc<RequestHistory>) -> Self {
        Self {
            changes: Arc::clone(changes),
            history: Arc::clone(history),
            applied: tokio::sync::Mutex::default(),
            lost: Mutex::default(),
        }
    }

    /// Erases a table, an object, a prefix or a glob on all nodes. An error names the running nodes that failed to erase it.
    pub async fn erase(&self, table: &str, caller: &Caller) -> Result<Erased> {
        caller.check_manage()?;
        let targets = self.changes.parts.opener.targets_of(table, true, caller).await?;
        let urls = targets.iter().map(|target| match target {
            UrlTarget::Object(object) => object.url().to_owned(),
            UrlTarget::Many(pattern) => pattern.url().to_owned(),
        });
        // Limit the id to 53 bits, which a JSON number can represent exactly.
        let record = self.changes.parts.tables.names().add_erasure(rand::random::<u64>() >> 11, urls.collect()).await?;
        caller.audit("erase", table, 0, 0, "ok");
        let notice = serde_json::to_vec(&TablesRequest { tables: vec![record] }).map_err(|e| Error::internal(e.to_string()))?;
        let map = self.changes.parts.peers.cluster().all_zones_map();
        let (own, responses) =
            tokio::join!(self.apply_erasures(), self.changes.parts.peers.act_on_all(action::ERASED, &notice, PATIENCE));

        let mut erased = Erased::default();
        let mut failed: Vec<String> =
            own.err().map(|error| format!("{}: {error}", self.changes.parts.peers.cluster().node_id())).into_iter().collect();
        erased.nodes = u64::from(failed.is_empty());
        let mut lost = self.lost_nodes();
        for (node, response) in responses {
            match response {
                Ok(bodies) => {
                    erased.nodes += 1;
                    lost.extend(bodies.iter().flat_map(|body| serde_json::from_slice::<Locations>(body)).flatten());
                }
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    erased.down.push(format!("{} ({})", node.id, node.uri.unwrap_or_default()));
                }
                Err(error) => failed.push(format!("{}: {error}", node.id)),
            }
        }
        // Also compare addresses, because a node without a data directory gets a new id when it restarts.
        lost.retain(|id, uri| !map.nodes().iter().any(|node| node.id == *id || node.uri.as_ref() == Some(uri)));
        erased.down.extend(lost.iter().map(|(id, uri)| format!("{id} ({uri})")));
        if failed.is_empty() {
            return Ok(erased);
        }
        failed.extend(erased.warning());
        // Use an error kind that clients do not retry, because each retry would store another erasure record.
        Err(Error::new(ErrorKind::Unsupported, format!("{table}: erased, but not on {}", failed.join("; "))))
    }

    /// Applies an erasure that another node sent. Returns the nodes that have recently left this node's slot map.
    pub async fn take_erasure(&self, request: &TablesRequest, caller: &Caller) -> Result<Locations> {
        caller.check_server()?;
        // An erasure whose record could not be stored is still applied, and the failure is logged.
        match self.changes.parts.tables.names().take(&request.tables).await {
            Err(error) if error.kind == ErrorKind::InvalidRequest => Err(error),
            _ => self.apply_erasures().await.map(|()| self.lost_nodes()),
        }
    }

    /// Applies all known erasure requests at startup, and then unblocks reads from the disk cache.
    pub async fn release_disks(&self) {
        // Ignore the error, which is already logged. Even after a failure, the objects to erase have been evicted from the
        // cache.
        let _failed = self.apply_erasures().await;
        self.changes.parts.store.disk().release();
        Box::pin(self.changes.catch_up.check_unknown_disk()).await;
    }

    /// Applies the erasure requests that other nodes replicate along with the table definitions, and records which nodes leave
    /// the cluster. Runs for as long as it is polled.
    pub async fn follow_erasures(&self) {
        let applying = async {
            let names = self.changes.parts.tables.names();
            let mut version = names.version();
            version.mark_changed();
            let mut attempted = 0;
            while version.changed().await.is_ok() {
                let known = digest(&names.erasures());
                if std::mem::replace(&mut attempted, known) != known {
                    let _failed = self.apply_erasures().await;
                }
            }
        };
        let noting = async {
            let mut before = self.changes.parts.peers.cluster().until(|_| true).await;
            loop {
                let map = self.changes.parts.peers.cluster().until(|map| map.nodes() != before.nodes()).await;
                let is_there = |id: &str| map.nodes().iter().any(|node| node.id == id);
                let left = before.nodes().iter().filter(|node| !is_there(&node.id));
                let mut lost = self.lost.lock();
                lost.retain(|(id, ..)| !is_there(id));
                lost.extend(left.map(|node| (node.id.clone(), node.uri.clone().unwrap_or_default(), Instant::now())));
                let excess = lost.len().saturating_sub(MAX_DOWN);
                lost.drain(..excess);
                before = map;
            }
        };
        tokio::join!(applying, noting);
    }

    fn lost_nodes(&self) -> Locations {
        let lost = self.lost.lock();
        lost.iter().filter(|(.., at)| at.elapsed() < DOWN_FOR).map(|(id, uri, _)| (id.clone(), uri.clone())).collect()
    }

    async fn apply_erasures(&self) -> Result<()> {
        let mut applied = self.applied.lock().await;
        let known = self.changes.parts.tables.names().erasures();
        let (disk, sources) = (self.changes.parts.store.disk(), self.changes.parts.tables.sources());
        let all = known.iter().flat_map(|erasure| &erasure.urls);
        self.changes.parts.peers.set_erased(ErasedUrls::new(all.map(String::as_str), sources), digest(&known));

        // A node that started with an empty disk has no old data, so it can skip erase requests from before its start.
        // Comparing the two times relies on wall clocks, which may differ between nodes. So requests are skipped only during
        // startup.
        let started_ms = now_ms().saturating_sub(self.changes.catch_up.started_at.elapsed().as_millis() as u64);
        let is_before_start = |erasure: &Erasure| disk.is_held() && erasure.at_ms < started_ms;
        let is_new = |erasure: &Erasure| !applied.contains(&erasure.id) && disk.was_erased(erasure.id) != Some(true);
        let is_pending =
            |erasure: &&Erasure| is_new(erasure) && (disk.was_erased(erasure.id).is_some() || !is_before_start(erasure));
        let mut urls: Vec<&str> = known.iter().filter(is_pending).flat_map(|erasure| &erasure.urls).map(String::as_str).collect();
        if known.len() >= MAX_ERASURES && is_pending(&&known[0]) {
            urls = vec![""];
        }
        // The stored scans may be older than any erasure, whatever the disks hold.
        let removals = known.iter().flat_map(|erasure| erasure.urls.iter().map(|url| (url.clone(), erasure.at_ms))).collect();
        self.changes.prefetcher.remove(removals).await;
        if !known.is_empty() {
            self.history.erase(digest(&known)).await;
        }
        self.changes.prefetcher.forget(&urls).await;
        let ids: Vec<u64> = known.iter().map(|erasure| erasure.id).collect();
        let erased = Arc::new(ErasedUrls::new(urls.iter().copied(), sources));
        if !urls.is_empty() {
            disk.restored().await;
            // Ignore errors. On a full disk, the eviction may fail to write its deletion markers. The records still cannot
            // reappear, because their bytes are about to be erased, after which they fail their checksums.
            let _evicted = self.changes.drop_urls(&urls, &|url| erased.matches(url)).await;
        }
        self.changes.parts.peers.cluster().set_erasures(digest(&known));
        if !known.iter().any(is_new) {
            return Ok(());
        }
        let erasing = disk.erase(Arc::new(move |url| erased.matches(url)), &ids);
        erasing.await.inspect_err(|error| flightcache_base::log!(error, %error, "an erasure is incomplete"))?;
        *applied = ids.into_iter().collect();
        Ok(())
    }
}

/// Returns the XOR of the erasures' ids. The ids are random, so equal digests mean equal sets of erasures.
fn digest(erasures: &[Erasure]) -> u64 {
    erasures.iter().fold(0, |digest, erasure| digest ^ erasure.id)
}
