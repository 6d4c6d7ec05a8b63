//! Evicts the parts of scratch datasets that were deleted, replaced or have expired.

use std::time::Duration;

use flightcache_proto::action::{MAX_RENEWED, OverwrittenObject, RenewedRequest};
use tokio::sync::mpsc;

use super::Engine;

/// Time between two evictions. An eviction walks many cached chunks, so removed parts are batched.
const PAUSE: Duration = Duration::from_secs(1);

impl Engine {
    /// Evicts the parts whose URLs arrive on `removed`, for as long as it is polled.
    ///
    /// This only frees space, since each read of a dataset revalidates its parts.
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
