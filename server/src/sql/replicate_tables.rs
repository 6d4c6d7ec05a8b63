//! Names made and dropped at run time, passed on to the other servers.
//!
//! One task a server tells each other what that has not been told yet: all of it to one that is new, or begun anew, and what has changed
//! since to the others, again and again until they have taken it. Who is told passes it on in turn, so that it also reaches whom the
//! first one does not.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::action::{self, TablesRequest};
use flightcache_proto::{Error, ErrorKind, Node, Result, SlotMap};
use futures::StreamExt as _;
use tokio::time::{sleep, timeout};

use super::session::Sql;
use crate::access::Caller;

/// How long a server may take to be told.
const PATIENCE: Duration = Duration::from_secs(2);
/// After which the ones that were not reached are told again.
const PAUSE: Duration = Duration::from_secs(1);
/// Bytes of names and definitions in one message, which gRPC bounds.
const MESSAGE_BYTES: usize = 1 << 20;
const SERVERS_AT_A_TIME: usize = 16;

/// A node, as long as it runs.
type NodeRun = (String, u64);

fn node_run(node: &Node) -> NodeRun {
    (node.id.clone(), node.incarnation)
}

impl Sql {
    /// Tells the other servers of names that are made and dropped, for as long as it is polled.
    pub(crate) async fn replicate_tables(self: Arc<Self>) {
        let cluster = self.engine.cluster();
        let mut version = self.tables.version();
        // How much of it each knows.
        let mut known: HashMap<NodeRun, u64> = HashMap::new();
        loop {
            let now = *version.borrow_and_update();
            let map = self.engine.slot_map();
            let others: Vec<&Node> = map.nodes().iter().filter(|node| node.id != cluster.node_id()).collect();
            known.retain(|node, _| others.iter().any(|other| node_run(other) == *node));
            let behind = others.iter().filter_map(|&node| {
                let since = known.get(&node_run(node)).copied().unwrap_or_default();
                (since < now).then_some((node, since))
            });
            let results: Vec<(NodeRun, Result<()>)> =
                futures::stream::iter(behind.map(|(node, since)| self.send_tables(node, &map, since)).collect::<Vec<_>>())
                    .buffer_unordered(SERVERS_AT_A_TIME)
                    .collect()
                    .await;
            let mut is_replicated = true;
            for (node, result) in results {
                match result {
                    Err(error) if !matches!(error.kind, ErrorKind::InvalidRequest | ErrorKind::Unsupported) => {
                        tracing::debug!(node = node.0, cause = %error, "not told of tables");
                        is_replicated = false;
                    }
                    // It does not take them: one of another version. Its tables are its own.
                    Err(error) => {
                        tracing::warn!(node = node.0, cause = %error, "a server refuses the tables made on others");
                        known.insert(node, now);
                    }
                    Ok(()) => _ = known.insert(node, now),
                }
            }
            if is_replicated {
                self.tables.set_replicated(now);
            }
            let before: Vec<NodeRun> = map.nodes().iter().map(node_run).collect();
            tokio::select! {
                // The sender lives as long as this does.
                _ = version.changed() => {}
                _ = cluster.until(|map| !map.nodes().iter().map(node_run).eq(before.iter().cloned())) => {}
                () = sleep(PAUSE), if !is_replicated => {}
            }
        }
    }

    async fn send_tables(&self, node: &Node, map: &SlotMap, since: u64) -> (NodeRun, Result<()>) {
        let send = async {
            let tables = self.tables.since(since);
            let longest = tables.iter().map(|table| table.name.len() + table.url.as_ref().map_or(0, String::len) + 64).max();
            for tables in tables.chunks((MESSAGE_BYTES / longest.unwrap_or(1)).max(1)) {
                let body = serde_json::to_vec(&TablesRequest { tables: tables.to_vec() });
                let body = body.map_err(|e| Error::internal(e.to_string()))?;
                self.engine.peers().act_on(node, map, action::TABLES, body, PATIENCE).await?;
            }
            Ok(())
        };
        let late = |_| Error::new(ErrorKind::Unavailable, format!("it was not told within {PATIENCE:?}"));
        (node_run(node), timeout(PATIENCE, send).await.map_err(late).flatten())
    }

    /// Takes names that another server knows.
    pub(crate) fn take_tables(&self, request: &TablesRequest, caller: &Caller) -> Result<()> {
        caller.check_server()?;
        self.tables.take(&request.tables)
    }

    /// Returns once all other servers know what was made and dropped here so far, or when some of them would have to be waited for too long:
    /// they hear of it later.
    pub(super) async fn wait_until_replicated(&self) {
        if self.engine.slot_map().nodes().len() < 2 {
            return;
        }
        let version = *self.tables.version().borrow();
        let mut replicated = self.tables.replicated();
        if timeout(PATIENCE + PAUSE, replicated.wait_for(|replicated| *replicated >= version)).await.is_err() {
            tracing::warn!("some servers have not been told yet which tables were made and dropped");
        }
    }
}
