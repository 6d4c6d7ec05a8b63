//! Checks a table for changes that nobody has announced. One node of a cluster does so for each table.

use std::sync::Arc;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{Demand, Freshness, UrlTarget};
use flightcache_proto::Result;
use tokio::time::Instant;

use super::history::TableRecord;
use super::schedule::{Checks, LISTING_READS};
use super::{Prefetcher, caller};

impl Prefetcher {
    pub(super) async fn check(&self, table: &TableRecord, meter: &Arc<ScanMeter>) -> Result<()> {
        let Some(credit) = self.credit_if_leader(table).await.filter(|credit| *credit >= LISTING_READS) else { return Ok(()) };
        let (_, target) = self.parts.tables.locate(&table.definition, &caller()).await?;
        let freshness = match &target {
            UrlTarget::Object(object) if object.source().freshness() == Freshness::Immutable => return Ok(()),
            UrlTarget::Object(object) => object.source().freshness(),
            UrlTarget::Many(pattern) => pattern.freshness(),
        };
        let now_ms = self.now_ms();
        let is_due = |checks: &Checks| checks.is_due(credit, freshness.listing_ttl(), table.used_ms, now_ms);
        let Some(mut checks) = self.update(table, |table| table.progress.checks).filter(is_due) else { return Ok(()) };
        let began_at = Instant::now();
        let has_changed = self.ask_store(table, target, &mut checks, credit, meter).await;
        self.parts.store.metrics().prefetch_checks.inc();
        checks.cost = meter.snapshot().store_requests.max(1).cast_signed() * LISTING_READS;
        self.update(table, |table| {
            table.progress.checks = Checks { checked_ms: now_ms, credit: checks.credit - checks.cost, ..checks };
            if matches!(has_changed, Ok(true)) {
                table.progress.note_change(began_at);
            }
        });
        has_changed.map(drop)
    }

    /// Returns whether the table may have a new state, which requests now see too.
    async fn ask_store(
        &self,
        table: &TableRecord,
        target: UrlTarget,
        checks: &mut Checks,
        credit: i64,
        meter: &Arc<ScanMeter>,
    ) -> Result<bool> {
        let tables = &self.parts.tables;
        let now = Instant::now();
        match target {
            // A commit and the write of one object are atomic, so one check is enough.
            _ if table.is_versioned => {
                tables.expire(&table.definition, &caller()).await?;
                self.parts.opener.open_table(&table.definition, Instant::now(), &caller(), meter).await.map(|_| true)
            }
            UrlTarget::Object(object) => self.parts.footers.confirmed_since(&object, None, now, meter).await.map(|_| true),
            UrlTarget::Many(pattern) => {
                let last = checks.last.take();
                let unconfirmed = last.map(|(hash, _)| hash).filter(|hash| Some(*hash) != checks.agreed);
                let hash =
                    tables.directories().check_listing(pattern, unconfirmed, (credit / LISTING_READS) as usize, meter).await?;
                let (_, first_at) = *checks.last.insert(last.filter(|(last, _)| *last == hash).unwrap_or((hash, now)));
                if unconfirmed == Some(hash) {
                    checks.agreed = unconfirmed;
                    tables.changes().record_at(&table.location, Demand::Poll, first_at);
                }
                Ok(unconfirmed == Some(hash))
            }
        }
    }
}
