//! Redirects work away from a node that cannot reach an object store, to nodes that can reach the store or have its tables
//! cached.
//!
//! 1. A node *lags* on a source in two cases. Either the store is silent or failing for this node but responds to another, or
//!    this node started during an outage while another still has listings and table metadata, which nodes do not share.
//! 2. Reads of that store then fail immediately on this node, so each part of a scan moves on to the next node of its slot.
//!    The node keeps checking the store in the background.
//! 3. The node publishes the sources on which it lags, or whose store has never responded. A peer that has reached one of them
//!    sends this node no SQL tasks and no plain Flight clients. In the first case, the node also reports the problem to health
//!    probes, so that its peers avoid it.
//! 4. A lagging node is not ready, unless it can read another source.
//!
//! If no node can reach a store, the nodes that reached it earlier do not lag, and a cluster that starts during the outage
//! becomes ready. A node stops lagging as soon as the store responds to it.
//!
//! Tests: `ci/tests/test_outage_restarts.py`, `ci/tests/test_sick_nodes.py`.

use std::sync::Arc;
use std::time::Duration;

use flightcache_cluster::Cluster;
use flightcache_engine::engine::Engine;
use flightcache_engine::peers::PeerPool;
use flightcache_object::{Source, SourceStatus};
use flightcache_proto::ErrorKind;
use flightcache_proto::write::SCRATCH_ROOT;
use futures::FutureExt as _;
use futures::future::{join, join_all};

/// A store that is silent for this long counts as down.
const PATIENCE: Duration = Duration::from_secs(2);
/// If this node cannot reach an object store, it asks its peers to try. After this many consecutive successes, the node
/// concludes that the store is up and that the fault is its own.
const TESTIMONIES: usize = 3;
/// The time between two checks of a store.
const PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct UnreachedSources {
    cluster: Arc<Cluster>,
    peers: Arc<PeerPool>,
    /// All configured sources, including those whose object store has not responded yet.
    sources: Vec<Arc<Source>>,
}

impl UnreachedSources {
    pub(crate) fn new(engine: &Engine, checks_sources: bool) -> Self {
        let sources = engine.sources().iter().filter(|source| checks_sources && source.root() != SCRATCH_ROOT);
        Self { cluster: Arc::clone(engine.cluster()), peers: Arc::clone(engine.peers()), sources: sources.cloned().collect() }
    }

    /// Tells the cluster immediately which sources this node has not been able to reach yet. The returned future updates that
    /// list as their object stores respond.
    pub(crate) fn publish(&self) -> impl Future<Output = ()> + use<> {
        let withdrawals = self.sources.iter().filter(|source| !source.is_reached()).map(|source| {
            self.cluster.set_reached(source.root(), false);
            let cluster = Arc::clone(&self.cluster);
            let source = Arc::clone(source);
            async move {
                source.reached().await;
                cluster.set_reached(source.root(), true);
            }
        });
        join_all(withdrawals).map(drop)
    }

    /// Returns whether another node can reach a source that does not respond to this node. A single success may be chance, so
    /// several are required, unless this node was already known to be cut off (`was_lagging`).
    async fn is_up_elsewhere(&self, source: &Source, was_lagging: bool) -> bool {
        for _ in 0..if was_lagging { 1 } else { TESTIMONIES } {
            if !source.is_stalled(PATIENCE) || !self.peers.is_store_up_elsewhere(source.root(), PATIENCE).await {
                return false;
            }
        }
        true
    }

    /// Calls `report` with the node's readiness, initially and after each change. This future never completes.
    pub(crate) async fn follow<F: Future<Output = ()>>(&self, report: impl Fn(bool) -> F) {
        let mut was_lagging = vec![false; self.sources.len()];
        let mut was_ready = None;
        let is_doubted = |source: &Source| {
            (!source.is_reached() || source.is_stalled(PATIENCE)) && self.cluster.is_reached_elsewhere(source.root())
        };
        loop {
            // Check each unresponsive object store again, because it may have just recovered. Stop waiting after a timeout, but
            // do not cancel the checks. Otherwise, a store that is merely slow could never pass its check.
            let doubted: Vec<_> = self.sources.iter().filter(|source| is_doubted(source)).collect();
            let checks = join_all(doubted.iter().map(|source| source.check())).map(drop).shared();
            let witnessed = self.sources.iter().zip(&was_lagging).map(|(source, &was)| self.is_up_elsewhere(source, was));
            let (_silent, is_up_elsewhere) =
                join(tokio::time::timeout(PATIENCE, checks.clone()), join_all(witnessed.collect::<Vec<_>>())).await;
            let mut lacks_store = false;
            for ((source, is_up_elsewhere), was_lagging) in self.sources.iter().zip(is_up_elsewhere).zip(&mut was_lagging) {
                // An access error does not mean that the store is down. The check may lack credentials, while real reads use
                // credentials supplied by a catalog.
                let is_denied = matches!(source.status(), SourceStatus::Failing(error) if error.kind == ErrorKind::Denied);
                let is_down = doubted.iter().any(|other| Arc::ptr_eq(other, source)) && is_doubted(source) && !is_denied;
                let is_lagging = is_down && (is_up_elsewhere || !source.is_reached());
                lacks_store |= is_lagging && is_up_elsewhere;
                source.set_failing_fast(is_lagging);
                if std::mem::replace(was_lagging, is_lagging) != is_lagging {
                    self.cluster.set_reached(source.root(), source.is_reached() && !is_lagging);
                    if is_lagging {
                        tracing::warn!(source = source.root(), "other nodes serve this source until its store responds here");
                    }
                }
            }
            self.peers.set_lacks_store(lacks_store);
            let can_read = self.sources.iter().zip(&was_lagging).any(|(source, is_lagging)| source.is_reached() && !is_lagging);
            let is_ready = can_read || !was_lagging.contains(&true);
            if was_ready.replace(is_ready) != Some(is_ready) {
                report(is_ready).await;
            }
            checks.await;
            tokio::time::sleep(PAUSE).await;
        }
    }
}
