//! A node that starts while a store is down leaves that store's tables to the nodes that were there before.
//!
//! Those have listings and table metadata, which nodes do not share. The new node would wait for the store with every request.
//!
//! 1. Each node publishes the sources whose store has not responded since its start. A node that has reached one of them gives
//!    this node no tasks of statements, and sends it no plain Flight clients.
//! 2. A node *lags* on such a source while another node has reached it. Its reads of that store fail at once, so shares go on to
//!    the next node of their slot. It checks the store in the background.
//! 3. A lagging node is not ready, unless it can read another source.
//!
//! If no node has reached a store, none lags, so a cluster that starts during an outage is ready. The store's first response ends
//! all this.
//!
//! Tests: `ci/tests/test_outage_restarts.py`.

use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::ErrorKind;
use flightcache_proto::write::SCRATCH_ROOT;
use futures::FutureExt as _;
use futures::future::join_all;

use crate::cluster::Cluster;
use crate::engine::Engine;
use crate::object::{Source, SourceStatus};

/// A store that is silent for this long counts as down.
const PATIENCE: Duration = Duration::from_secs(2);
/// The time between two checks of a store.
const PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct UnreachedSources {
    cluster: Arc<Cluster>,
    /// All sources, reached or not.
    sources: Vec<Arc<Source>>,
}

impl UnreachedSources {
    pub(crate) fn new(engine: &Engine, checks_sources: bool) -> Self {
        let sources = engine.catalog().sources().iter().filter(|source| checks_sources && source.root() != SCRATCH_ROOT);
        Self { cluster: Arc::clone(engine.cluster()), sources: sources.cloned().collect() }
    }

    /// Publishes the unreached sources at once. The future withdraws each when its store responds.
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

    /// Reports whether the node is ready, again and again until all stores have responded.
    pub(crate) async fn follow<F: Future<Output = ()>>(&self, report: impl Fn(bool) -> F) {
        let mut was_lagging = false;
        while !self.sources.iter().all(|source| source.is_reached()) {
            // The store may have just returned, so a node lags only after a check of its own. A slow check runs on, or it could
            // never succeed.
            let suspects = self.sources.iter().filter(|source| !source.is_reached());
            let suspects: Vec<_> = suspects.filter(|source| self.cluster.is_reached_elsewhere(source.root())).collect();
            let checks = join_all(suspects.iter().map(|source| source.check())).map(drop).shared();
            let _silent = tokio::time::timeout(PATIENCE, checks.clone()).await;
            // A check without credentials says nothing about the store, which the node may read with those that a catalog vends.
            let is_denied =
                |source: &Source| matches!(source.status(), SourceStatus::Failing(error) if error.kind == ErrorKind::Denied);
            let suspects: Vec<_> = suspects.iter().filter(|source| !is_denied(source)).collect();
            for source in &self.sources {
                source.set_failing_fast(suspects.iter().any(|suspect| Arc::ptr_eq(suspect, source)));
            }
            let lagging = suspects.iter().find(|source| !source.is_reached());
            let is_ready = lagging.is_none() || self.sources.iter().any(|source| source.is_reached());
            if let Some(source) = lagging.filter(|_| !was_lagging) {
                tracing::warn!(source = source.root(), is_ready, "other nodes serve this source until its store responds here");
            }
            was_lagging = lagging.is_some();
            report(is_ready).await;
            checks.await;
            tokio::time::sleep(PAUSE).await;
        }
        report(true).await;
    }
}
