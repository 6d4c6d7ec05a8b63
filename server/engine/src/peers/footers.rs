//! Fetches the footer of an unknown object from other servers, before the store is tried.
//!
//! Normally, the node that owns a footer loads it for all nodes (`footers/cache/owner.rs`). If this node is the owner, or the
//! owner has failed, this node looks for a cached copy instead. It queries the current and previous owners of the footer and of
//! one row group.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::ByteSegments;
use flightcache_proto::action::{self, FooterAnswerHead, FooterRequest, MAX_FOOTER_ANSWER_BYTES};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Node, Part, Result, Slot, SlotMap, SpanContext};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use super::answer::PeerServer;
use super::pool::{MESSAGE_BYTES, PeerConnection, moved};
use super::pull::PeerReads;
use crate::footers::{FooterCache, FooterPeers, OwnerRequest, PackedFooter, PeerFooter, PeerFooterFuture, PeerFooterQuery};

/// Maximum total time for requesting a cached footer from one server after the other. Usually only a few are tried, and none of
/// them reads the store.
const PATIENCE: Duration = Duration::from_secs(3);
/// Assumed size of a footer in bytes, which is charged to the rate limit until the actual size is known.
const EXPECTED_BYTES: u64 = 64 << 10;

/// The response to a request for a footer: the head, and the bytes that follow it.
pub struct FooterAnswer {
    pub head: FooterAnswerHead,
    pub bytes: Vec<Bytes>,
}

impl FooterPeers for PeerReads {
    fn footer(
        self: Arc<Self>,
        url: Arc<str>,
        row_group: u32,
        query: PeerFooterQuery,
        span: Option<SpanContext>,
    ) -> PeerFooterFuture {
        async move { timeout(PATIENCE, self.ask_for_footer(&url, row_group, query, span)).await.ok()? }.boxed()
    }

    /// Local files and datasets are free to read, so no node loads their footers for another node.
    fn load(self: Arc<Self>, mut request: OwnerRequest, meter: Arc<ScanMeter>) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async move {
            let map = self.pool.serving_map();
            let owner = map.owner(Slot::of(&request.url, Part::Footer));
            request.node = self.pool.cluster.node_id().to_owned();
            let is_free = request.url.starts_with("file://") || request.url.starts_with(SCRATCH_ROOT);
            let can_load = self.pool.cluster.profile(&owner.id).is_some() && self.pool.cluster.has_own_sources(&owner.id);
            if is_free || owner.id == request.node || !can_load {
                return None;
            }
            self.pool.check_erasures(&owner.id, &request.url).ok()?;
            let pull = self.pull_all(owner, &map, action::LOAD_FOOTER, serde_json::to_vec(&request).ok()?, &meter);
            let response = self.pool.unless_sick(owner, pull).await;
            let outcome = response.as_ref().err().map_or("ok", |error| error.kind.as_str());
            self.pool.metrics.peer_pulls.with_label_values(&["footer", outcome]).inc();
            response.ok()
        })
    }
}

impl PeerReads {
    /// Requests a footer from `node`, if that is another node of the cluster.
    pub(crate) fn footer_of_node(self: &Arc<Self>, node: &str, url: &str, query: PeerFooterQuery) -> PeerFooterFuture {
        let map = self.pool.cluster.slot_map();
        let node = map.nodes().iter().find(|other| other.id == node && other.id != self.pool.cluster.node_id()).cloned();
        let request = FooterRequest { url: url.to_owned(), version: query.version, max_age_ms: None };
        let peers = Arc::clone(self);
        async move { timeout(PATIENCE, peers.pull_footer(&node?, &map, &request, None)).await.ok()?.ok() }.boxed()
    }

    async fn ask_for_footer(
        &self,
        url: &str,
        row_group: u32,
        query: PeerFooterQuery,
        span: Option<SpanContext>,
    ) -> Option<PeerFooter> {
        let max_age_ms = query.since.map(|since| since.elapsed().as_millis() as u64);
        // Do not contact the peers if the maximum age is zero, as it is just after an invalidation. No cached footer could be
        // recent enough.
        if max_age_ms == Some(0) {
            return None;
        }
        let map = self.pool.serving_map();
        let request = FooterRequest { url: url.to_owned(), version: query.version, max_age_ms };
        for node in self.who_may_have_footer(url, row_group, &map) {
            let footer = self.pool.unless_sick(&node, self.pull_footer(&node, &map, &request, span)).await;
            let outcome = footer.as_ref().err().map_or("ok", |error| error.kind.as_str());
            self.pool.metrics.peer_pulls.with_label_values(&["footer", outcome]).inc();
            match footer {
                Ok(footer) => return Some(footer),
                Err(error) => {
                    flightcache_base::log!(debug, url, node = node.id, cause = %error, "cannot fetch a footer from a peer");
                }
            }
        }
        None
    }

    /// Returns up to six nodes that may have a footer cached: the owners of the footer's hash slot, and of the row group's hash
    /// slot. If this node owns one of those slots, that slot's previous owners are returned instead.
    fn who_may_have_footer(&self, url: &str, row_group: u32, map: &SlotMap) -> Vec<Node> {
        let mut nodes: Vec<Node> = Vec::new();
        for part in [Part::Footer, Part::RowGroup(row_group)] {
            for node in self.pool.owners_to_ask(Slot::of(url, part), map).0 {
                if !nodes.iter().any(|known| known.id == node.id) {
                    nodes.push(node);
                }
            }
        }
        nodes
    }

    async fn pull_footer(
        &self,
        node: &Node,
        map: &SlotMap,
        request: &FooterRequest,
        span: Option<SpanContext>,
    ) -> Result<PeerFooter> {
        self.pool.check_erasures(&node.id, &request.url)?;
        let PeerConnection { peer, pulls, .. } = self.pool.connection(node, map)?;
        let _permit = pulls.acquire().await.map_err(Error::internal_from)?;
        let withdrawal = self.rate.withdraw(EXPECTED_BYTES, PATIENCE).await;
        let (mut withdrawal, waited) = withdrawal.inspect_err(|_| self.pool.metrics.peer_refusals.inc())?;
        self.pool.metrics.peer_wait_seconds.observe(waited.as_secs_f64());
        let asked_at = Instant::now();
        let (head, mut bytes) = peer.within(span).footer(request).await?;
        if request.version.as_ref().is_some_and(|version| *version != head.version) {
            return Err(Error::internal("a footer of another version than was asked for"));
        }
        withdrawal.received(bytes.len() as u64);
        self.pool.metrics.peer_bytes.inc_by(bytes.len() as u64);
        // The peer measured the age after this request was sent, so the computed time can only make the footer seem older than
        // it is.
        let confirmed_at = asked_at.checked_sub(Duration::from_millis(head.age_ms));
        let confirmed_at = confirmed_at
            .ok_or_else(|| Error::internal("the peer sent a footer that is older than this node's clock can represent"))?;
        let tail = head.pieces.iter().map(|&(start, len)| ByteSegments::at(start, bytes.split_to(len as usize))).collect();
        Ok(PeerFooter { version: head.version.parse()?, size: head.size, tail, confirmed_at })
    }
}

/// Returns the response to another server's request for a footer, if the footer is resident and fresh enough.
pub(crate) fn resident_footer(footers: &FooterCache, request: &FooterRequest) -> Option<FooterAnswer> {
    footer_answer(footers.dated_for_peer(footers.resident_of(&request.url)?), request)
}

/// Builds the response from a footer and the time when the store last confirmed it. Returns `None` if the footer has another
/// version than requested, or is too old or too large.
pub(crate) fn footer_answer(
    (footer, confirmed_at): (Arc<PackedFooter>, Instant),
    request: &FooterRequest,
) -> Option<FooterAnswer> {
    let version = footer.version()?.to_string();
    // The age is rounded up, so that the footer never seems fresher than it is.
    let age_ms = confirmed_at.elapsed().as_millis() as u64 + 1;
    let is_wanted = request.version.as_ref().is_none_or(|wanted| *wanted == version);
    if !is_wanted || request.max_age_ms.is_some_and(|max_age_ms| age_ms > max_age_ms) {
        return None;
    }
    let tail = footer.tail().ok().filter(|tail| tail.len() <= MAX_FOOTER_ANSWER_BYTES)?;
    let parts: Vec<(u64, &[u8])> = tail.pieces().iter().map(|(start, bytes)| (*start, &**bytes)).collect();
    let head = FooterAnswerHead::new(&request.url, version, footer.size, age_ms, &parts);
    let message = |bytes: &Bytes, at: usize| bytes.slice(at..bytes.len().min(at + MESSAGE_BYTES));
    let messages =
        tail.pieces().iter().flat_map(|(_, bytes)| (0..bytes.len()).step_by(MESSAGE_BYTES).map(move |at| message(bytes, at)));
    Some(FooterAnswer { head, bytes: messages.collect() })
}

impl PeerServer {
    /// Returns the footer that another server requests. Fails with `NotFound` unless a fresh enough footer is in memory.
    fn peer_footer(&self, request: &FooterRequest, caller: &Caller) -> Result<FooterAnswer> {
        caller.check_server()?;
        resident_footer(&self.footers, request).ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                format!("{}: no such footer is resident, of a version that is fresh enough", request.url),
            )
        })
    }

    /// Loads a footer that this server owns on behalf of another server. The response is split into messages of bounded size.
    pub async fn load_peer_footer(&self, request: &[u8], caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Vec<Bytes>> {
        caller.check_server()?;
        let request: OwnerRequest =
            serde_json::from_slice(request).map_err(|error| Error::invalid(format!("a request for a footer: {error}")))?;
        let map = self.peers.serving_map();
        let slot = Slot::of(&request.url, Part::Footer);
        // A node loads only the footers that it owns in its own map, so requests cannot cycle.
        if map.owner(slot).id != self.peers.cluster().node_id() {
            return Err(moved(slot, &map));
        }
        let object = self.tables.sources().object(&request.url, &Caller::everybody());
        let whole = |footer: &PackedFooter| self.store.tiers.whole_objects.pass_on(footer, &request.node);
        let response = Bytes::from(self.footers.footer_for_peer(object, &request, whole, meter).await?);
        Ok(response.chunks(MESSAGE_BYTES).map(|message| response.slice_ref(message)).collect())
    }

    /// Like `Self::peer_footer`, but also looks on disk.
    ///
    /// This never waits for a load in flight, because that load may itself be waiting for the caller.
    pub async fn cached_peer_footer(&self, request: &FooterRequest, caller: &Caller) -> Result<FooterAnswer> {
        // The requesting node may have started after the table was refreshed, and so may not know of the refresh. Do not send
        // it a footer that was last validated before the refresh.
        let refreshed_at = self.tables.refreshed_at(&request.url).filter(|_| request.version.is_none());
        let max_age_ms = request.max_age_ms.into_iter().chain(refreshed_at.map(|at| at.elapsed().as_millis() as u64)).min();
        let request = &FooterRequest { max_age_ms, ..request.clone() };
        let missing = match self.peer_footer(request, caller) {
            // It is unknown when a footer on disk was last validated with the store, so use the disk only if the request sets
            // no maximum age.
            Err(error) if error.kind == ErrorKind::NotFound && request.max_age_ms.is_none() => error,
            found => return found,
        };
        let Ok(object) = self.tables.sources().object(&request.url, caller) else { return Err(missing) };
        let on_disk = self.footers.on_disk_for_peer(&object, request.version.is_some()).await;
        on_disk.and_then(|found| footer_answer(self.footers.dated_for_peer(found), request)).ok_or(missing)
    }

    /// Responds to another server's request for a listing, in bounded messages.
    pub async fn peer_listing(&self, request: Bytes, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Vec<Bytes>> {
        caller.check_server()?;
        let tables = Arc::clone(&self.tables);
        let meter = Arc::clone(meter);
        // Spawn the listing, so that it finishes even if the peer stops waiting. The next request then finds the listing
        // cached.
        let listing = tokio::spawn(async move { tables.directories().listing_for_peer(&request, &meter).await });
        let listing = Bytes::from(listing.await.map_err(|e| Error::internal(format!("listing for a peer: {e}")))??);
        Ok(listing.chunks(MESSAGE_BYTES).map(|message| listing.slice_ref(message)).collect())
    }
}
