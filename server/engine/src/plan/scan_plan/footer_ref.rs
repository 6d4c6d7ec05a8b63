//! The footers that a plan refers to.
//!
//! A plan of a few objects holds their footers. A plan of many would take too much memory with them, so it keeps summaries: a footer may be
//! evicted before its row groups are read, and is looked up again then.

use std::sync::{Arc, Weak};

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Result};

use super::super::ScanPlanner;
use super::super::footer::Footer;
use super::super::packed::{FooterSummary, PackedFooter};

/// A plan's reference to a footer, which either keeps the footer in memory or looks it up again on use.
#[derive(Clone)]
pub struct FooterRef {
    summary: Arc<FooterSummary>,
    packed: Weak<PackedFooter>,
    held: Option<HeldFooter>,
}

#[derive(Clone)]
enum HeldFooter {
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
    pub(super) fn new(footer: &Arc<PackedFooter>, is_held: bool) -> Self {
        let held = (is_held || footer.id.is_none()).then(|| HeldFooter::Packed(Arc::clone(footer)));
        Self { summary: Arc::clone(&footer.summary), packed: Arc::downgrade(footer), held }
    }

    /// Replaces a held footer with its parsed form, so that it need not be parsed again. Does nothing if no footer is held.
    pub(super) fn keep_opened(&mut self, opened: &Arc<Footer>) {
        if self.held.is_some() {
            self.held = Some(HeldFooter::Opened(Arc::clone(opened)));
        }
    }

    /// Returns a copy of this reference that holds the parsed footer.
    pub(super) fn holding(&self, opened: &Arc<Footer>) -> Self {
        Self {
            summary: Arc::clone(&self.summary),
            packed: self.packed.clone(),
            held: Some(HeldFooter::Opened(Arc::clone(opened))),
        }
    }

    /// Releases the held footer, unless it cannot be looked up again.
    pub(super) fn released(self) -> Self {
        Self { held: self.held.filter(|_| self.summary.id.is_none()), ..self }
    }

    /// Returns `false` once the footer was evicted, invalidated or replaced, and nothing else holds it.
    pub(super) fn is_cached(&self) -> bool {
        self.packed.strong_count() > 0
    }

    /// Returns the bytes of memory that the reference holds.
    pub(in super::super) fn held_bytes(&self) -> usize {
        match &self.held {
            None => 0,
            Some(HeldFooter::Packed(footer)) => footer.weight_bytes(),
            Some(HeldFooter::Opened(footer)) => footer.metadata.memory_size(),
        }
    }
}

impl ScanPlanner {
    /// Returns the parsed footer of the version that the plan was made for.
    pub async fn open(self: &Arc<Self>, footer: &FooterRef, meter: &Arc<ScanMeter>) -> Result<Arc<Footer>> {
        match &footer.held {
            Some(HeldFooter::Opened(footer)) => return Ok(Arc::clone(footer)),
            Some(HeldFooter::Packed(footer)) => return footer.open().await,
            None => {}
        }
        if let Some(packed) = footer.packed.upgrade() {
            return packed.open().await;
        }
        let version = footer.version().map(ToString::to_string).unwrap_or_default();
        let of_peers = self.footer_of_peers(&footer.object, None, meter);
        let packed = self.footers.of_version(&footer.object, &version, of_peers, meter).await?;
        if packed.id != footer.id {
            let message = format!("{}: overwritten since the scan was planned", footer.object.url());
            return Err(Error::new(ErrorKind::Changed, message));
        }
        packed.open().await
    }
}
