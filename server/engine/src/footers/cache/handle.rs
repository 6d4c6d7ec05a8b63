//! The handle by which descriptions and plans refer to a footer, and what happens when a read finds it outdated.
//!
//! The handles of a few objects hold their footers. Those of many would take too much memory, so they keep summaries: a footer
//! may be evicted before its row groups are read, and is looked up again then.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{Demand, ObjectRef};
use flightcache_proto::{Error, ErrorKind, ObjectId, ObjectShare, Result};
use futures::FutureExt as _;
use tokio::time::Instant;

use super::FooterCache;
use super::second_hand::{FooterPeers, PeerFooterFuture, PeerFooterQuery};
use crate::footers::footer::Footer;
use crate::footers::packed::{FooterSummary, PackedFooter};

/// A plan's reference to a footer, which either keeps the footer in memory or looks it up again on use.
#[derive(Clone)]
pub struct FooterRef {
    summary: Arc<FooterSummary>,
    packed: Weak<PackedFooter>,
    held: Option<Held>,
}

#[derive(Clone)]
enum Held {
    Packed(Arc<PackedFooter>),
    Opened(Arc<Footer>),
}

impl std::ops::Deref for FooterRef {
    type Target = FooterSummary;

    fn deref(&self) -> &FooterSummary {
        &self.summary
    }
}

impl FooterRef {
    /// Creates a reference to `footer`. The reference keeps the footer in memory if `is_held` is set. It also does so if the
    /// object has no version, because such a footer is not cached and could not be found again.
    pub(crate) fn new(footer: &Arc<PackedFooter>, is_held: bool) -> Self {
        let held = (is_held || footer.id.is_none()).then(|| Held::Packed(Arc::clone(footer)));
        Self { summary: Arc::clone(&footer.summary), packed: Arc::downgrade(footer), held }
    }

    /// Returns a copy of this reference that holds the parsed footer.
    pub(crate) fn holding(&self, opened: &Arc<Footer>) -> Self {
        Self { summary: Arc::clone(&self.summary), packed: self.packed.clone(), held: Some(Held::Opened(Arc::clone(opened))) }
    }

    /// Releases the held footer, unless it cannot be looked up again.
    pub(crate) fn released(self) -> Self {
        Self { held: self.held.filter(|_| self.summary.id.is_none()), ..self }
    }

    /// Returns `false` once the footer was evicted, invalidated or replaced, and nothing else holds it.
    pub(crate) fn is_cached(&self) -> bool {
        self.packed.strong_count() > 0 && !self.is_suspect.load(Ordering::Relaxed)
    }

    /// Returns whether what was derived from this footer holds for `other` too.
    pub(crate) fn holds_for(&self, other: &Self) -> bool {
        self.id.is_some() && self.id == other.id && !self.is_suspect.load(Ordering::Relaxed)
    }

    /// Returns the bytes of memory that the reference holds.
    pub(crate) fn held_bytes(&self) -> usize {
        match &self.held {
            None => 0,
            Some(Held::Packed(footer)) => footer.weight_bytes(),
            Some(Held::Opened(footer)) => footer.metadata.memory_size(),
        }
    }
}

impl FooterCache {
    /// Like [`Self::open`], but passes an error through [`Self::invalidate_after`].
    pub(crate) async fn open_or_invalidate(self: &Arc<Self>, footer: &FooterRef, meter: &Arc<ScanMeter>) -> Result<Arc<Footer>> {
        self.open(footer, meter).await.map_err(|error| self.invalidate_after(error, footer))
    }

    /// Returns the parsed footer of the version that the plan was made for.
    pub async fn open(self: &Arc<Self>, footer: &FooterRef, meter: &Arc<ScanMeter>) -> Result<Arc<Footer>> {
        match &footer.held {
            Some(Held::Opened(footer)) => return Ok(Arc::clone(footer)),
            Some(Held::Packed(footer)) => return footer.open().await,
            None => {}
        }
        if let Some(packed) = footer.packed.upgrade() {
            return packed.open().await;
        }
        let version = footer.version().map_or_default(ToString::to_string);
        let of_peers = self.of_peers(&footer.object, None, meter);
        let packed = self.of_version(&footer.object, &version, of_peers, meter).await?;
        if packed.id != footer.id {
            let message = format!("{}: overwritten since the scan was planned", footer.object.url());
            return Err(Error::new(ErrorKind::Changed, message));
        }
        packed.open().await
    }

    /// Returns the footer of an object, within its source's freshness bound.
    pub(crate) async fn current(self: &Arc<Self>, object: &ObjectRef, meter: &Arc<ScanMeter>) -> Result<Arc<Footer>> {
        let arrived_at = Instant::now();
        let footer = self.get(object, None, self.of_peers(object, None, meter), meter).await?;
        self.since_refresh(object, footer, arrived_at, meter).await?.open().await
    }

    /// Returns whether an object in an immutable source was refreshed by a user, and now has a different version than `id`. The
    /// store is queried only if there was a refresh.
    pub(crate) async fn is_outdated_by_refresh(self: &Arc<Self>, object: &ObjectRef, id: &ObjectId) -> Result<bool> {
        let is_immutable = object.source().freshness() == flightcache_object::Freshness::Immutable;
        let Some(refreshed_at) = self.refreshed_at(&id.url).filter(|_| is_immutable) else { return Ok(false) };
        let current = Box::pin(self.confirmed_since(object, None, refreshed_at, &Arc::default())).await?;
        Ok(current.id.as_deref() != Some(id))
    }

    /// Returns `footer` unchanged, unless a user has refreshed the object since the footer was last validated. In that case,
    /// returns the object's current footer.
    pub(crate) async fn since_refresh(
        self: &Arc<Self>,
        object: &ObjectRef,
        footer: Arc<PackedFooter>,
        arrived_at: Instant,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        match self.refreshed_at(object.url()).filter(|_| footer.id.is_some()) {
            Some(_) => Box::pin(self.revalidate(object, arrived_at, meter)).await,
            None => Ok(footer),
        }
    }

    /// Returns a function that requests an object's footer from other servers. If the ticket names a version and row groups,
    /// the function requests that version from the owners of the first row group.
    pub(crate) fn of_peers<'a>(
        &'a self,
        object: &'a ObjectRef,
        share: Option<&'a ObjectShare>,
        meter: &ScanMeter,
    ) -> impl Fn(PeerFooterQuery) -> PeerFooterFuture + use<'a> {
        let span = meter.span();
        move |mut query| {
            let row_groups = share.and_then(|share| share.row_groups.as_ref());
            let row_group = row_groups.and_then(|groups| groups.first()).copied().unwrap_or_default();
            query.version = query.version.or_else(|| share.and_then(|share| share.version.clone()));
            let ask = |peers: &Arc<dyn FooterPeers>| Arc::clone(peers).footer(object.shared_url(), row_group, query, span);
            self.peers.get().map_or_else(|| futures::future::ready(None).boxed(), ask)
        }
    }

    /// Handles a failed read of an object's data by invalidating any cached metadata that the failure shows to be outdated.
    /// Returns the error to report.
    ///
    /// - If the object was overwritten or deleted, its footer and the listings that name it are invalidated, here and on other
    ///   servers.
    /// - If the data does not match a footer that another server sent, that footer is invalidated. The object is then read again
    ///   with a footer from the store, which shows whether the object itself is corrupt.
    pub(crate) fn invalidate_after(&self, error: Error, footer: &FooterSummary) -> Error {
        let Error { kind, message, .. } = &error;
        match kind {
            ErrorKind::NotFound => self.deleted(&footer.object),
            ErrorKind::Changed => {
                self.invalidate_everywhere(footer.object.url());
                error
            }
            // Encrypted columns are unsupported, no matter where the footer came from.
            ErrorKind::Unsupported if footer.schema.is_encrypted => error,
            ErrorKind::Corrupt | ErrorKind::Unsupported if footer.is_of_peer => {
                footer.is_suspect.store(true, Ordering::Relaxed);
                self.invalidate_known(footer.id.as_deref(), true);
                self.invalidations.fetch_add(1, Ordering::Release);
                Error::new(ErrorKind::Changed, format!("{message} (by a footer that another server sent)"))
            }
            _ => error,
        }
    }

    /// Invalidates an object that was deleted from the store, although a listing, a plan or a ticket still refers to it.
    /// Returns the error to report.
    pub(crate) fn deleted(&self, object: &ObjectRef) -> Error {
        self.invalidate_everywhere(object.url());
        Error::new(
            ErrorKind::Changed,
            format!("{}: no such object any more; it was deleted since the scan was planned", object.url()),
        )
    }

    /// Returns when a user last refreshed an object.
    pub(crate) fn refreshed_at(&self, url: &str) -> Option<Instant> {
        self.changes.covering(url, &[Demand::Check])
    }
}
