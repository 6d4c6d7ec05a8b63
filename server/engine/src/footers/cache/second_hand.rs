//! Footers from other nodes and from disk, and the rules for using them without a request to the store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ByteSegments, Freshness, ObjectRef};
use flightcache_proto::{SpanContext, Version};
use flightcache_table::TableIdentity;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::ConfirmedFooter;
use super::owner::OwnerRequest;
use crate::footers::footer::Footer;
use crate::footers::packed::PackedFooter;
use crate::footers::schema::SchemaInterner;

/// An age that exceeds every bound on staleness.
pub(crate) const LONG_AGO: Duration = Duration::from_hours(24 * 365 * 10);
/// The age with which a node sends a footer that must be checked before it counts as current.
pub(super) const UNCHECKED_AGE: Duration = LONG_AGO.saturating_mul(2);

/// A footer from another server: its bytes, their version, and when that version was last confirmed.
pub struct PeerFooter {
    pub version: Version,
    pub size: u64,
    pub tail: ByteSegments,
    pub confirmed_at: Instant,
}

/// The conditions that a peer's footer must meet.
#[derive(Clone, Debug, Default)]
pub struct PeerFooterQuery {
    /// The required version, in its display form.
    pub version: Option<String>,
    /// The store must have confirmed the version at or after this time.
    pub since: Option<Instant>,
}

impl PeerFooterQuery {
    pub(super) fn accepts(&self, version: &Version, confirmed_at: Instant) -> bool {
        self.version.as_ref().is_none_or(|wanted| *wanted == version.to_string())
            && self.since.is_none_or(|since| confirmed_at >= since)
    }
}

/// A request to other servers for a footer. Nothing is sent until the future is polled.
pub type PeerFooterFuture = BoxFuture<'static, Option<PeerFooter>>;

/// Other servers that may have a footer. They are tried before the store.
pub(crate) trait FooterPeers: Send + Sync {
    /// Requests an object's cached footer from the owners of `row_group`, the first row group that is to be read.
    ///
    /// The request is traced as part of `span`. Nothing is sent until the future is polled.
    fn footer(
        self: Arc<Self>,
        url: Arc<str>,
        row_group: u32,
        query: PeerFooterQuery,
        span: Option<SpanContext>,
    ) -> PeerFooterFuture;

    /// Has the footer's owner load it. Returns `None` if this node is the owner, or if the owner does not take the request.
    fn load(self: Arc<Self>, request: OwnerRequest, meter: Arc<ScanMeter>) -> BoxFuture<'static, Option<Bytes>>;
}

/// A request to peers for a footer, with the conditions under which their response is trusted.
pub(super) struct PeerFooterRead {
    pub(super) answer: PeerFooterFuture,
    pub(super) query: PeerFooterQuery,
    /// The time of the directory listing that reported the requested version, if any. The footer counts as validated at this
    /// time or at the time that the peer reports, whichever is later.
    pub(super) confirmed_at: Option<Instant>,
    /// Whether the source is immutable, so that the object has only one version.
    pub(super) is_immutable: bool,
    /// If set, the footer is accepted only if it is known to belong to this Iceberg or Delta table.
    pub(super) table: Option<TableIdentity>,
}

/// Returns when the version of a footer on disk was last known to be current, or `None` if the footer is too old for the request.
pub(super) fn confirmed_on_disk(footer: &PackedFooter, asked: Option<&PeerFooterRead>) -> Option<Instant> {
    // Another process confirmed the footer at an unknown time. A caller that needs a recent confirmation revalidates with the
    // store.
    let long_ago = Instant::now().checked_sub(LONG_AGO)?;
    // With the freshness `always`, there is no peer request, and only the store is trusted.
    let PeerFooterRead { query, confirmed_at, is_immutable, .. } = asked?;
    match &query.version {
        // The caller knows that this version is current.
        Some(version) => (*version == footer.version()?.to_string()).then(|| confirmed_at.unwrap_or(long_ago)),
        None => is_immutable.then_some(long_ago),
    }
}

impl PeerFooterRead {
    /// Prepares a peer request for a read that arrived at `arrived_at`. Returns `None` if only the store may be used.
    pub(super) fn new(
        freshness: Freshness,
        arrived_at: Instant,
        dropped_at: Option<Instant>,
        listed: Option<(&Version, Instant)>,
        of_peers: impl Fn(PeerFooterQuery) -> PeerFooterFuture,
    ) -> Option<Self> {
        let since = match freshness {
            Freshness::Always => return None,
            Freshness::Immutable => dropped_at,
            // An age of exactly the TTL is already stale.
            Freshness::Ttl(ttl) => dropped_at.max(Some(arrived_at.checked_sub(ttl)? + Duration::from_nanos(1))),
        };
        let listed = listed.filter(|(_, asked_at)| since.is_none_or(|since| *asked_at >= since));
        let query = match listed {
            // A recent listing showed that this version is current. So accept any footer of this version, however long ago the
            // peer validated it.
            Some((version, _)) => PeerFooterQuery { version: Some(version.to_string()), since: None },
            None => PeerFooterQuery { version: None, since },
        };
        let confirmed_at = listed.map(|(_, asked_at)| asked_at);
        let is_immutable = freshness == Freshness::Immutable;
        Some(Self { answer: of_peers(query.clone()), query, confirmed_at, is_immutable, table: None })
    }

    /// Returns the peers' footer if it matches the query and can be parsed. On `None`, the caller falls back to the store.
    pub(super) async fn read(self, object: &ObjectRef, schemas: &Arc<SchemaInterner>) -> Option<ConfirmedFooter> {
        let answer = self.answer.await.filter(|answer| self.query.accepts(&answer.version, answer.confirmed_at))?;
        let confirmed_at = self.confirmed_at.map_or(answer.confirmed_at, |at| at.max(answer.confirmed_at));
        let read = async {
            let (footer, own) = Footer::of_tail(object, answer.version, answer.size, answer.tail).await?;
            PackedFooter::pack(footer, own, schemas).await
        };
        match read.await {
            Ok(footer) => Some(ConfirmedFooter { footer: Arc::new(footer), confirmed_at }),
            Err(error) => {
                flightcache_base::log!(warn, url = object.url(), cause = %error, "ignoring a footer that another server sent");
                None
            }
        }
    }
}
