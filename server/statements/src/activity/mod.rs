//! Activity and usage on this node and in its cluster: running and finished statements, connections, usage totals and the sizing curve.

mod connection_registry;
mod connections;
mod history;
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

/// Maximum time to wait for another node's response. It is short because the status page polls every few seconds.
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
    /// Creates the tracker of a node's statements, connections and usage. It shows nothing until [`Self::for_caller`] sets the
    /// caller whose rights apply.
    pub(crate) fn new(engine: Arc<Engine>, io: IoHandle) -> Self {
        Self { engine, running: Arc::default(), connections: Arc::default(), io, caller: Caller::nobody() }
    }

    pub(crate) fn for_caller(&self, caller: &Caller) -> Self {
        Self { caller: caller.clone(), ..self.clone() }
    }

    /// Runs `work` on the I/O runtime, because a statement's own threads must not connect to other nodes.
    pub(crate) async fn outside_job<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Result<T> {
        let task = flightcache_guard::exempt(|| AbortOnDropHandle::new(self.io.spawn(work)));
        task.await.map_err(Error::internal_from)
    }
}
