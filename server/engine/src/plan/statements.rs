//! Plans the scans of the server's own SQL, from the description that its statement has looked up. Rights and versions were
//! checked then, so no footer is looked up again.

use std::sync::Arc;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_proto::action::TableObject;
use flightcache_proto::{Error, Result, ScanRequest, Share, Ticket};
use tokio::time::Instant;

use super::planner::ScanPlanner;
use super::scan_plan::{Purpose, ScanPlan};
use crate::describe::{OpenTable, TableDescription};

impl ScanPlanner {
    /// Binds a request's columns, predicate and aggregation to a table. The returned plan has no objects, and serves as a
    /// template for all parts of the scan. If a decoded predicate is given in `typed`, the request's own is only a placeholder.
    pub fn bind_to(&self, table: &TableDescription, scan: ScanRequest, typed: Option<Arc<TypedPredicate>>) -> Result<ScanPlan> {
        let asked_at_us = chrono::Utc::now().timestamp_micros();
        self.bind(&Ticket::Scan(scan), typed, Purpose::Read, Arc::clone(&table.described.snapshot), asked_at_us)
    }

    /// Plans one part of a scan. The description must [cover](TableDescription::covers) that part.
    pub async fn of_part(
        &self,
        table: &TableDescription,
        bound: &ScanPlan,
        share: Share,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        let started = std::time::Instant::now();
        let mut wanted = Vec::with_capacity(share.objects.len());
        for part in share.objects {
            let at = table.position(&part.url).ok_or_else(|| Error::internal(format!("{}: it was not described", part.url)))?;
            wanted.push((at, part.row_groups));
        }
        let bound = ScanPlan { request: share.scan, ..bound.of_objects(Vec::new()) };
        self.complete(bound, &table.described, &wanted, Purpose::Read, meter)
            .await
            .inspect(|plan| self.count(plan, started, meter))
    }

    /// Plans a scan of some objects of a described table, so that their versions can be confirmed.
    ///
    /// If the table was listed at or after `since`, the versions in that listing are marked as confirmed immediately.
    pub async fn to_confirm(
        &self,
        open: &OpenTable,
        table: &TableDescription,
        scan: ScanRequest,
        objects: &[Arc<TableObject>],
        since: Instant,
    ) -> Result<Arc<ScanPlan>> {
        let (meter, described) = (open.meter(), &table.described);
        let mut wanted: Vec<_> = objects.iter().filter_map(|object| Some((table.position(&object.url)?, None))).collect();
        wanted.sort_unstable();
        wanted.dedup();
        let ticket = Ticket::Scan(scan);
        let footers = wanted.iter().map(|(at, _)| &described.files[*at].footer);
        let cached = self.plans.get(&ticket, Purpose::Confirm, meter.number(), described.snapshot.header.id, footers);
        let plan = if let Some(plan) = cached {
            plan
        } else {
            let bound = self.bind_to(table, ticket.request().clone(), None)?;
            let plan = self.complete(bound, described, &wanted, Purpose::Confirm, meter).await?;
            self.plans.keep(&ticket, Purpose::Confirm, meter.number(), &plan);
            plan
        };
        // A recent enough listing shows that the object versions are current. Record that on the cached footers, because
        // looking up the table description did not.
        if let Some((_, asked_at)) = open.table().versioned_listing().filter(|(_, asked_at)| *asked_at >= since) {
            self.footers.confirm_all(plan.objects.iter().map(|object| &*object.footer), asked_at);
        }
        Ok(plan)
    }
}
