//! What runs and what was used, on this node and in its cluster: statements, connections, usage and the sizing curve.

mod connection_registry;
mod connections;
mod statement_registry;
mod statements;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_engine::engine::Engine;
use flightcache_proto::{Error, Result};
use tokio::runtime::Handle as IoHandle;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::connection_registry::ACTIVE;
use self::connection_registry::ConnectionRegistry;
pub use self::connection_registry::{ConnectionActivity, ConnectionsRequest, OpenConnection};
pub(crate) use self::connections::SIGNAL_BACKEND;
pub(crate) use self::statement_registry::StatementRegistry;

/// How long another node may take to respond. The page asks every few seconds.
const PATIENCE: Duration = Duration::from_secs(2);

/// The cluster's activity as one caller sees it.
#[derive(Clone)]
pub(crate) struct Activity {
    engine: Arc<Engine>,
    pub(crate) running: Arc<StatementRegistry>,
    pub(crate) connections: Arc<ConnectionRegistry>,
    io: IoHandle,
    caller: Caller,
}

impl Activity {
    /// A node's activity, of which nothing can be seen before [`Self::for_caller`].
    pub(crate) fn new(engine: Arc<Engine>, io: IoHandle) -> Self {
        Self { engine, running: Arc::default(), connections: Arc::default(), io, caller: Caller::nobody() }
    }

    pub(crate) fn for_caller(&self, caller: &Caller) -> Self {
        Self { caller: caller.clone(), ..self.clone() }
    }

    /// Runs work that connects to other nodes, which no job may do.
    async fn outside_job<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Result<T> {
        let task = flightcache_guard::exempt(|| AbortOnDropHandle::new(self.io.spawn(work)));
        task.await.map_err(|e| Error::internal(e.to_string()))
    }
}
