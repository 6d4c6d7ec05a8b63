//! Evicts the parts of scratch datasets that were deleted, replaced or have expired.

use std::time::Duration;

use flightcache_proto::action::{MAX_RENEWED, OverwrittenObject, RenewedRequest};
use tokio::sync::mpsc;

use super::Engine;

/// An eviction walks many cached chunks, so parts are collected for this long between two.
const PAUSE: Duration = Duration::from_secs(1);

impl Engine {
    /// Runs for as long as it is polled. It only frees space: each read of a dataset revalidates its parts.
    pub async fn evict_removed_parts(&self, mut removed: mpsc::Receiver<String>) {
        let mut urls = Vec::new();
        while removed.recv_many(&mut urls, MAX_RENEWED).await > 0 {
            let gone = RenewedRequest { objects: urls.drain(..).map(|url| OverwrittenObject { url, version: None }).collect() };
            self.catalog.footers().invalidate_overwritten(&gone.objects);
            self.forget_overwritten(&gone).await;
            if removed.len() < MAX_RENEWED {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
