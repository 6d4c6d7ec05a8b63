//! Refreshes a table on all nodes. `table/src/tables/refresh.rs` describes what a refresh does on a single node.
//!
//! The nodes may be notified in any order. Once a node has been notified, it rejects metadata from before the refresh, even if
//! a peer still offers it.
//!
//! Tests: `ci/tests/test_refresh.py`.

use flightcache_base::caller::Caller;
use flightcache_object::Demand;
use flightcache_proto::{Error, ErrorKind, Result, action};
use flightcache_table::Refresh;

use super::invalidate::Changes;

impl Changes {
    /// Refreshes a table on all nodes. The table is the first of the names or URLs in `candidates` that resolves. A view
    /// stands for its tables.
    ///
    /// If some nodes cannot be notified, the error names them, and the refresh still takes effect on the other nodes.
    pub async fn refresh(&self, candidates: &[String], caller: &Caller) -> Result<()> {
        let mut result = Ok(());
        for refresh in self.parts.tables.find_refreshes(candidates, caller).await? {
            result = result.and(self.refresh_one(Refresh { id: Some(rand::random()), ..refresh }, caller).await);
        }
        result
    }

    async fn refresh_one(&self, refresh: Refresh, caller: &Caller) -> Result<()> {
        self.record_refresh(&refresh).await;
        let table = refresh.catalog_table.as_deref().or(refresh.url.as_deref()).unwrap_or_default();
        let failed = self.tell_of_refresh(&refresh).await?;
        let result = if !failed.is_empty() {
            Err(Error::new(ErrorKind::Unavailable, format!("{table}: refreshed, but not on {}", failed.join("; "))))
        } else if refresh.url.is_none() {
            Err(Error::new(ErrorKind::NotFound, format!("{table}: no such table")))
        } else {
            Ok(())
        };
        caller.audit("refresh", table, 0, 0, result.as_ref().err().map_or("ok", |error| error.kind.as_str()));
        result
    }

    /// Notifies the other nodes of a refresh. Returns the nodes that could not be notified, each with the cause.
    async fn tell_of_refresh(&self, refresh: &Refresh) -> Result<Vec<String>> {
        let notice = serde_json::to_vec(refresh).map_err(|e| Error::internal(e.to_string()))?;
        let responses = self.parts.peers.announce_change(action::REFRESHED, &notice).await;
        Ok(responses.into_iter().filter_map(|(node, response)| Some(format!("{}: {}", node.id, response.err()?))).collect())
    }

    /// Applies a refresh that another node forwarded after checking the user's rights.
    pub async fn apply_refresh(&self, refresh: &Refresh, caller: &Caller) -> Result<()> {
        caller.check_server()?;
        self.record_refresh(refresh).await;
        Ok(())
    }

    async fn record_refresh(&self, refresh: &Refresh) {
        for url in self.parts.tables.urls_of(refresh) {
            self.parts.tables.changes().record(&url, Demand::Check);
            self.catch_up.share(&url, refresh.id);
        }
        self.catch_up.store_refreshes(false).await;
    }
}
