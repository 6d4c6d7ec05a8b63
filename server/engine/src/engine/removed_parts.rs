//! Evicts the parts of scratch datasets that were deleted, replaced or have expired.

use std::time::Duration;

use flightcache_proto::action::{MAX_RENEWED, OverwrittenObject, RenewedRequest};
use tokio::sync::mpsc;

use super::Engine;

/// Interval at which the files of removed scratch datasets are evicted from the cache. Evictions are batched, because each one
/// iterates over many cached chunks.
const PAUSE: Duration = Duration::from_secs(1);

impl Engine {
    /// Evicts the files of scratch datasets from the cache as their URLs arrive on `removed`. Runs for as long as it is polled.
    ///
    /// This only frees space. It is not needed for correctness, because each read of a dataset revalidates its files.
    pub async fn evict_removed_parts(&self, mut removed: mpsc::Receiver<String>) {
        let mut urls = Vec::new();
        while removed.recv_many(&mut urls, MAX_RENEWED).await > 0 {
            let gone = RenewedRequest { objects: urls.drain(..).map(|url| OverwrittenObject { url, version: None }).collect() };
            self.planner.footers().invalidate_overwritten(&gone.objects);
            self.forget_overwritten(&gone).await;
            if removed.len() < MAX_RENEWED {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
