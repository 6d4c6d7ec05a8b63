//! Whether a server should be sent requests, as `/readyz` and gRPC's health service report it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow_flight::flight_service_server::FlightServiceServer;
use flightcache_statements::Sql;
use futures::FutureExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::flight::FlightcacheService;
use crate::unreached::UnreachedSources;

/// Tracks whether the server is ready for requests. A server becomes ready once it has fetched the cluster's tables and
/// datasets, and has applied pending requests to erase cached data. It is not ready during shutdown, or while only other nodes
/// can serve its sources (see `unreached.rs`).
pub(crate) struct Readiness {
    probes: Probes,
    /// A token that is cancelled when startup is complete: the server is ready, or is waiting only for its object stores.
    became_ready: CancellationToken,
    /// The task that fetches the cluster's state and then updates readiness. It is `None` for a standalone server.
    learning: Option<AbortOnDropHandle<()>>,
}

#[derive(Clone)]
struct Probes {
    flag: Arc<AtomicBool>,
    health: HealthReporter,
}

impl Probes {
    async fn report(&self, is_ready: bool) {
        let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        // The empty name stands for the whole server.
        for service in ["", <FlightServiceServer<FlightcacheService> as NamedService>::NAME] {
            self.health.set_service_status(service, status).await;
        }
        self.flag.store(is_ready, Ordering::Release);
    }
}

impl Readiness {
    /// Starts tracking readiness. A standalone server is ready on return. A cluster node first fetches its peers' tables in the
    /// background.
    ///
    /// If `checks_sources` is false, a source that has never been read is not treated as unreachable.
    pub(crate) async fn start(sql: Arc<Sql>, health: HealthReporter, checks_sources: bool) -> Self {
        let probes = Probes { flag: Arc::default(), health };
        let became_ready = CancellationToken::new();
        let is_alone = sql.engine().cluster().gossip_addr().is_none();
        if let Some(scratch) = sql.engine().scratch().filter(|_| is_alone) {
            scratch.join();
        }
        if is_alone {
            sql.engine().eraser.release_disks().await;
        }
        probes.report(is_alone).await;
        if is_alone {
            became_ready.cancel();
            return Self { probes, became_ready, learning: None };
        }
        let unreached = UnreachedSources::new(sql.engine(), checks_sources);
        let publishing = unreached.publish();
        let learning = {
            let probes = probes.clone();
            let became_ready = became_ready.clone();
            async move {
                sql.learn_tables().await;
                // The node has found a member that is too old, and is about to exit.
                if !sql.engine().cluster().finish_starting() {
                    return;
                }
                sql.engine().eraser.release_disks().await;
                if let Some(scratch) = sql.engine().scratch() {
                    scratch.join();
                    scratch.catch_up().await;
                }
                let report = |is_ready| probes.report(is_ready).map(|()| became_ready.cancel());
                unreached.follow(report).await;
            }
        };
        let learning = futures::future::join(learning, publishing).map(drop);
        Self { probes, became_ready, learning: Some(AbortOnDropHandle::new(tokio::spawn(learning))) }
    }

    /// Returns the flag that `/readyz` reports.
    pub(crate) fn flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.probes.flag)
    }

    /// Waits until startup is complete. The server is then ready, unless it cannot reach its object stores.
    pub(crate) fn wait(&self) -> impl Future<Output = ()> + use<> {
        self.became_ready.clone().cancelled_owned()
    }

    /// Permanently marks the server as not ready.
    pub(crate) async fn withdraw(self) {
        if let Some(learning) = self.learning {
            learning.abort();
            // Wait for the task to end, so that it cannot report readiness after this.
            let _ = learning.await;
        }
        self.probes.report(false).await;
    }
}
