//! Fetches directory listings from other nodes. Each URL is assigned to one node, by the same hash slot as a footer at that
//! URL. That node lists the URL for the whole cluster, and never forwards the request.
//!
//! Tests: `ci/tests/test_refresh.py`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Node, Part, Result, Slot, SlotMap, action};
use flightcache_table::ListingPeers;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::timeout;

use super::pull::PeerReads;

/// Maximum time to wait for a listing from its owner, including the owner's requests to the store.
const PATIENCE: Duration = Duration::from_secs(5);
/// Assumed size of a listing in bytes, which is charged to the rate limit until the actual size is known.
const EXPECTED_BYTES: u64 = 64 << 10;

impl ListingPeers for PeerReads {
    fn listing(self: Arc<Self>, url: String, request: Vec<u8>, meter: Arc<ScanMeter>) -> BoxFuture<'static, Option<Bytes>> {
        async move {
            let map = self.pool.serving_map();
            let owner = map.owner(Slot::of(&url, Part::Footer));
            if map.nodes().len() < 2 || owner.id == self.pool.cluster.node_id() {
                return None;
            }
            let late = |_| Error::new(ErrorKind::Unavailable, format!("no response within {PATIENCE:?}"));
            let pull = self.pool.unless_sick(owner, self.pull_all(owner, &map, action::LISTING, request, &meter));
            let listing = timeout(PATIENCE, pull).await.map_err(late).flatten();
            let outcome = listing.as_ref().err().map_or("ok", |error| error.kind.as_str());
            self.pool.metrics.peer_pulls.with_label_values(&["listing", outcome]).inc();
            if let Err(error) = &listing {
                flightcache_base::log!(debug, url, node = owner.id, cause = %error, "cannot fetch a listing from its owner");
            }
            listing.ok()
        }
        .boxed()
    }
}

impl PeerReads {
    /// Sends a Flight action to a node on behalf of the request's user, and returns the concatenated results.
    pub(super) async fn pull_all(
        &self,
        node: &Node,
        map: &SlotMap,
        name: &str,
        body: Vec<u8>,
        meter: &ScanMeter,
    ) -> Result<Bytes> {
        let peer = self.pool.connection(node, map)?.peer.within(meter.span()).on_behalf_of(meter.user_header().as_deref());
        let withdrawal = self.rate.withdraw(EXPECTED_BYTES, PATIENCE).await;
        let (mut withdrawal, _) = withdrawal.inspect_err(|_| self.pool.metrics.peer_refusals.inc())?;
        let results = peer.act(name, body).await?.concat();
        withdrawal.received(results.len() as u64);
        self.pool.metrics.peer_bytes.inc_by(results.len() as u64);
        Ok(results.into())
    }
}
