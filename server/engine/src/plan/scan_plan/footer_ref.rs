//! The footers that a plan refers to.
//!
//! A plan of a few objects holds their footers. A plan of many would take too much memory with them, so it keeps summaries: a footer may be
//! evicted before its row groups are read, and is looked up again then.

use std::sync::{Arc, Weak};

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Result};

use super::super::Catalog;
use super::super::footer::Footer;
use super::super::packed::{FooterSummary, PackedFooter};

/// A footer, which the plan holds or finds again.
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
    /// Holds the footer if it `is_held`, or if its object has no version: such a footer cannot be looked up again.
    pub(super) fn new(footer: &Arc<PackedFooter>, is_held: bool) -> Self {
        let held = (is_held || footer.id.is_none()).then(|| HeldFooter::Packed(Arc::clone(footer)));
        Self { summary: Arc::clone(&footer.summary), packed: Arc::downgrade(footer), held }
    }

    /// Keeps what was opened, if the footer is held at all: then it need not be opened again.
    pub(super) fn keep_opened(&mut self, opened: &Arc<Footer>) {
        if self.held.is_some() {
            self.held = Some(HeldFooter::Opened(Arc::clone(opened)));
        }
    }

    /// A reference that holds the opened footer, whether or not this one does.
    pub(super) fn holding(&self, opened: &Arc<Footer>) -> Self {
        Self {
            summary: Arc::clone(&self.summary),
            packed: self.packed.clone(),
            held: Some(HeldFooter::Opened(Arc::clone(opened))),
        }
    }

    /// The same reference, which holds the footer only if that cannot be looked up again.
    pub(super) fn released(self) -> Self {
        Self { held: self.held.filter(|_| self.summary.id.is_none()), ..self }
    }

    /// False once the footer was evicted, invalidated or replaced by that of another version, and nothing else holds it.
    pub(super) fn is_cached(&self) -> bool {
        self.packed.strong_count() > 0
    }

    /// Bytes of memory that it holds.
    pub(in super::super) fn held_bytes(&self) -> usize {
        match &self.held {
            None => 0,
            Some(HeldFooter::Packed(footer)) => footer.weight_bytes(),
            Some(HeldFooter::Opened(footer)) => footer.metadata.memory_size(),
        }
    }
}

impl Catalog {
    /// The footer itself, of the version that the plan was made on.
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
