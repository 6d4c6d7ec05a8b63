//! Footers during an outage of their store (`object/revalidation.rs`).
//!
//! [`FooterCache::get`] takes a footer that is within the stale-if-error window from memory, from disk or from another server, each with its true
//! age. If that footer is not fresh, it is revalidated here.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ObjectRef, Subject};
use flightcache_proto::{Error, ErrorKind, Result, Version};
use tokio::time::Instant;

use super::{FooterCache, FooterLoad, ObjectSize, PeerFooterRead, ResidentFooter};
use crate::plan::packed::PackedFooter;

impl ResidentFooter {
    /// Notes if a later listing names another version. Then this one is not served stale, even if the other cannot be read.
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
    /// The footer that the store confirms, or the resident one if the store does not respond.
    pub(super) async fn revalidate(
        self: &Arc<Self>,
        object: &ObjectRef,
        arrived_at: Instant,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        let revalidation = object.source().revalidation();
        let confirm = {
            let footers = Arc::clone(self);
            let object = object.clone();
            let meter = Arc::clone(meter);
            async move {
                let freshness = object.source().freshness();
                let is_fresh = |known: &ResidentFooter| known.is_fresh(freshness, arrived_at, None);
                Ok(Arc::clone(&footers.usable(&object, is_fresh, |_| None, ObjectSize::Unknown, &meter).await?.footer))
            }
        };
        let cached = || {
            let extended = revalidation.extend(object.source().freshness());
            let known = self.resident.peek(&object.shared_url())?;
            (!known.is_overwritten() && known.is_fresh(extended, arrived_at, None)).then(|| Arc::clone(&known.footer))
        };
        revalidation.serve(revalidation.store(), Subject::Footer(object.shared_url()), confirm, cached, meter).await
    }

    /// Invalidates a resident footer that the store has refused to confirm. Other servers learn of a deleted object.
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

    /// Remembers when a footer was confirmed, for the time when only the disk has it.
    pub(super) fn note_confirmed(&self, footer: &PackedFooter, at: Instant) {
        if let Some(id) = footer.id.as_ref().filter(|_| footer.object.source().revalidation().is_on() && self.disk.is_enabled()) {
            self.lock().confirmed.put(Arc::clone(&id.url), (id.version.clone(), at));
        }
    }

    /// When this process last had a footer on disk confirmed, if that is recent enough for what is `asked`.
    pub(super) fn last_confirmed(&self, footer: &PackedFooter, asked: Option<&PeerFooterRead>) -> Option<Instant> {
        let (version, at) = self.lock().confirmed.peek(footer.object.url())?.clone();
        (footer.version() == Some(&version) && asked?.query.accepts(&version, at)).then_some(at)
    }
}
