//! Serves cached footers while their object store is down (see `object/revalidation.rs`).
//!
//! [`FooterCache::get`] takes a footer that is within the stale-if-error window from memory, from disk or from another server,
//! each with its true age. If that footer is not fresh, it is revalidated here.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{Freshness, ObjectRef, Observed, Subject, Validity};
use flightcache_proto::{Error, ErrorKind, Result, Version};
use futures::FutureExt as _;
use tokio::time::Instant;

use super::second_hand::PeerFooterRead;
use super::size_hint::ObjectSize;
use super::{FooterCache, FooterLoad, ResidentFooter};
use crate::footers::packed::PackedFooter;

impl ResidentFooter {
    /// Marks this footer as overwritten if a later listing names another version. It is then never served stale, even if the new
    /// version cannot be read.
    pub(super) fn compare_with(&self, listed: Option<(&Version, Instant)>) {
        if listed.is_some_and(|(version, asked_at)| self.footer.version() != Some(version) && asked_at > self.confirmed_at()) {
            self.is_overwritten.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn is_overwritten(&self) -> bool {
        self.is_overwritten.load(Ordering::Relaxed)
    }
}

impl FooterCache {
    /// Returns a footer that is fresh, revalidating the cached footer with the store if it has expired or its object may have
    /// changed. If the store does not respond, returns the stale footer from memory.
    pub(super) async fn revalidate(
        self: &Arc<Self>,
        object: &ObjectRef,
        arrived_at: Instant,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        let freshness = object.source().freshness();
        let ttl = if freshness == Freshness::Immutable { Duration::MAX } else { freshness.listing_ttl() };
        let validity = Validity::new(&self.changes, object.shared_url(), Observed::Version, arrived_at, ttl);
        let confirm = || {
            let footers = Arc::clone(self);
            let object = object.clone();
            let meter = Arc::clone(meter);
            let validity = validity.clone();
            let confirm = async move {
                let is_fresh = |known: &ResidentFooter| validity.is_fresh(known.confirmed_at());
                Ok(Arc::clone(&footers.usable(&object, is_fresh, |_| None, ObjectSize::Unknown, &meter).await?.footer))
            };
            confirm.boxed()
        };
        let cached = || {
            let known = self.resident.peek(&object.shared_url()).filter(|known| !known.is_overwritten())?;
            Some((Arc::clone(&known.footer), known.confirmed_at()))
        };
        let source = object.source().revalidation();
        validity.read(source, (source.store(), Subject::Footer(object.shared_url())), cached, confirm, meter).await
    }

    /// Invalidates a cached footer after the store rejected the request to revalidate it. If the object was deleted, also
    /// notifies the other servers.
    pub(super) fn note_failure(&self, load: &FooterLoad, error: &Error) {
        let FooterLoad { object, stale, .. } = load;
        if stale.is_none() || !object.source().revalidation().is_invalidated_by(error) {
            return;
        }
        if error.kind == ErrorKind::NotFound {
            self.invalidate_everywhere(object.url());
        } else {
            self.invalidate(object.url());
        }
    }

    /// Records when a footer was confirmed, for use after it has been evicted from memory and is only on disk.
    pub(super) fn note_confirmed(&self, footer: &PackedFooter, at: Instant) {
        let source = footer.object.source();
        let is_needed = source.revalidation().is_on() || source.freshness() == Freshness::Immutable;
        if let Some(id) = footer.id.as_ref().filter(|_| is_needed && self.disk.is_enabled()) {
            self.state.lock().confirmed.put(Arc::clone(&id.url), (id.version.clone(), at));
        }
    }

    /// Returns when the store last confirmed `version` as the current version of an object, if this process remembers that.
    pub(crate) fn confirmed_at(&self, url: &str, version: &Version) -> Option<Instant> {
        let resident = self.resident_of(url).filter(|(footer, _)| footer.version() == Some(version)).map(|(_, at)| at);
        resident.max(self.state.lock().confirmed.peek(url).filter(|(confirmed, _)| confirmed == version).map(|(_, at)| *at))
    }

    /// Returns the time at which this process last validated a footer that is cached on disk. Returns `None` if that time is
    /// unknown, or too long ago for the request `asked`.
    pub(super) fn last_confirmed(&self, footer: &PackedFooter, asked: Option<&PeerFooterRead>) -> Option<Instant> {
        let (version, at) = self.state.lock().confirmed.peek(footer.object.url())?.clone();
        (footer.version() == Some(&version) && asked?.query.accepts(&version, at)).then_some(at)
    }
}
