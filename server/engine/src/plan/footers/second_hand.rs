//! Footers from other nodes and from disk, and when one is recent enough to use without asking the store.

use std::sync::Arc;
use std::time::Duration;

use flightcache_object::{ByteSegments, Freshness, ObjectRef};
use flightcache_proto::Version;
use flightcache_table::TableIdentity;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::ConfirmedFooter;
use crate::plan::footer::Footer;
use crate::plan::packed::PackedFooter;
use crate::plan::schema::SchemaInterner;

/// Longer ago than any bound on staleness.
pub(crate) const LONG_AGO: Duration = Duration::from_hours(24 * 365 * 10);

/// A footer that somebody else has: the bytes it is parsed of, the version they are of, and since when that is known to be current.
pub struct PeerFooter {
    pub version: Version,
    pub size: u64,
    pub tail: ByteSegments,
    pub confirmed_at: Instant,
}

/// Which footer is of use.
#[derive(Clone, Debug, Default)]
pub struct PeerFooterQuery {
    /// Of this version only, by its display form.
    pub version: Option<String>,
    /// Of a version that the store confirmed since.
    pub since: Option<Instant>,
}

impl PeerFooterQuery {
    pub(super) fn accepts(&self, version: &Version, confirmed_at: Instant) -> bool {
        self.version.as_ref().is_none_or(|wanted| *wanted == version.to_string())
            && self.since.is_none_or(|since| confirmed_at >= since)
    }
}

/// Asks others. Nothing begins before it is polled.
pub type PeerFooterFuture = BoxFuture<'static, Option<PeerFooter>>;

/// What is asked of others, and what they are believed.
pub(super) struct PeerFooterRead {
    pub(super) answer: PeerFooterFuture,
    pub(super) query: PeerFooterQuery,
    /// The store confirmed the version that is wanted, whatever they know.
    pub(super) confirmed_at: Option<Instant>,
    /// The object has only ever one version.
    pub(super) is_immutable: bool,
    /// The footer has to be known as that of a file of this Iceberg or Delta table.
    pub(super) table: Option<TableIdentity>,
}

/// When the version of a footer on disk was last known to be current, if that is recently enough for who asks.
pub(super) fn confirmed_on_disk(footer: &PackedFooter, asked: Option<&PeerFooterRead>) -> Option<Instant> {
    // By another process, nobody knows when: whoever needs to know has the store asked.
    let long_ago = Instant::now().checked_sub(LONG_AGO)?;
    // Under `always`, nobody but the store is asked.
    let PeerFooterRead { query, confirmed_at, is_immutable, .. } = asked?;
    match &query.version {
        // Who asks knows that this version is current.
        Some(version) => (*version == footer.version()?.to_string()).then(|| confirmed_at.unwrap_or(long_ago)),
        None => is_immutable.then_some(long_ago),
    }
}

impl PeerFooterRead {
    /// What others may tell to whom it is asked of since `arrived_at`; `None` where only the store may.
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
            // An age of exactly the TTL is too much.
            Freshness::Ttl(ttl) => dropped_at.max(Some(arrived_at.checked_sub(ttl)? + Duration::from_nanos(1))),
        };
        let listed = listed.filter(|(_, asked_at)| since.is_none_or(|since| *asked_at >= since));
        let query = match listed {
            // It is current, however long ago others looked.
            Some((version, _)) => PeerFooterQuery { version: Some(version.to_string()), since: None },
            None => PeerFooterQuery { version: None, since },
        };
        let confirmed_at = listed.map(|(_, asked_at)| asked_at);
        let is_immutable = freshness == Freshness::Immutable;
        Some(Self { answer: of_peers(query.clone()), query, confirmed_at, is_immutable, table: None })
    }

    /// What others told, if it is what was asked for and can be read. Whatever is wrong with it, there is the store.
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
                tracing::warn!(target: "flightcache_server::catalog::footers", url = object.url(), cause = %error, "a footer that another server told is not used");
                None
            }
        }
    }
}
