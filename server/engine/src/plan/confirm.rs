//! Handles objects that are overwritten or deleted after a scan was planned.
//!
//! 1. The read that detects the change fails. `FooterCache::invalidate_after` drops the object's cached data, and turns the
//!    error into `Changed`.
//! 2. `restart_on_change` restarts the work, unless that would repeat or contradict rows that were already sent.
//! 3. [`ScanPlanner::confirm`] makes such failures rare: if a scan will need the store, it confirms the versions before the
//!    first row is sent.

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{Freshness, ObjectRef};
use flightcache_proto::{Error, ErrorKind, ObjectShare, Result, ScanRequest, Ticket};
use flightcache_table::FOOTERS_AT_A_TIME;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::planner::ScanPlanner;
use super::scan_plan::{ObjectPlan, ScanPlan};
use crate::describe::FooterReads;
use crate::footers::FooterSummary;

impl ScanPlanner {
    /// Plans a scan again on the current versions, either whole or from the object `first` on. Fails if the result's schema has
    /// changed.
    pub(crate) async fn replan(
        &self,
        plan: &ScanPlan,
        first: Option<usize>,
        limit: Option<u64>,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        let ticket = match (&plan.snapshot.definition, first) {
            (Some(table), None) => Ticket::Scan(ScanRequest { url: table.to_string(), ..plan.encoded_request() }),
            (_, first) => {
                let followed = |object: &ObjectPlan| {
                    let share = object.share(object.row_groups.iter().map(|group| group.number).collect());
                    if object.whole { ObjectShare { row_groups: None, ..share } } else { share }
                };
                let mut share = plan.share_of(plan.objects[first.unwrap_or(0)..].iter().map(followed).collect());
                share.scan.limit = limit;
                Ticket::Share(share)
            }
        };
        // The user's permission for this URL was already checked, so planning again normally needs no check. But a newer
        // snapshot of an Iceberg or Delta table may refer to files elsewhere. For such a table, allow only files under the
        // table's location.
        let location = plan.snapshot.summary.as_ref().filter(|_| matches!(ticket, Ticket::Scan(_))).map(|table| &table.location);
        let caller = location.map_or_else(Caller::everybody, |location| Caller::within(location));
        let again =
            self.of_ticket(&ticket, super::scan_plan::Purpose::Read, &caller, meter).await.map_err(|error| match location {
                Some(location) if error.kind == ErrorKind::Denied => {
                    Error::new(ErrorKind::Changed, format!("{location}: files were removed while the table was read; ask again"))
                }
                _ => error,
            })?;
        if again.schema.fields() != plan.schema.fields() {
            let message = format!("{}: overwritten while it was read, by one of another schema", plan.request.url);
            return Err(Error::new(ErrorKind::Changed, message));
        }
        Ok(again)
    }

    /// Returns whether `plan` reads any mutable object that has not been revalidated with the store since `since`.
    pub(crate) fn is_unconfirmed(&self, plan: &ScanPlan, since: Instant) -> bool {
        let is_unconfirmed = |object: &ObjectPlan| {
            let object = &object.footer;
            // Even in an immutable source, a table of several objects can change, because an object may be deleted.
            let may_change = object.object.source().freshness() != Freshness::Immutable || !plan.snapshot.is_one_object;
            may_change
                && object.id.is_some()
                && self.footers.resident_of(object.object.url()).is_none_or(|(_, confirmed_at)| confirmed_at < since)
        };
        // The files that a table's metadata names are never overwritten, but a DuckLake's maintenance may have replaced them.
        if plan.snapshot.header.pinned.is_some() {
            return plan.snapshot.definition.as_ref().is_some_and(|table| self.opener.tables.is_unconfirmed(table, since));
        }
        plan.objects.iter().filter(|object| !object.row_groups.is_empty()).any(is_unconfirmed)
    }

    /// Fails with `Changed` if a check of the table's catalog, no earlier than `since`, shows that the planned files were replaced.
    pub(crate) async fn confirm_with_catalog(&self, plan: &ScanPlan, since: Instant, meter: &Arc<ScanMeter>) -> Result<()> {
        let (Some(table), Some(pinned)) = (&plan.snapshot.definition, &plan.snapshot.header.pinned) else { return Ok(()) };
        self.opener.tables.confirm(table, pinned, since, &FooterReads::new(&self.opener, meter)).await
    }

    /// Fails with `Changed` unless the store has confirmed the planned versions no earlier than `since`. That takes one listing, or one
    /// conditional read for a single object.
    pub async fn confirm(&self, plan: &ScanPlan, since: Instant, meter: &Arc<ScanMeter>) -> Result<()> {
        let objects: Vec<&FooterSummary> =
            plan.objects.iter().filter(|object| !object.row_groups.is_empty()).map(|object| &*object.footer).collect();
        let listing = match &plan.snapshot.definition {
            Some(table) if objects.len() > 1 => {
                let objects: Vec<&ObjectRef> = objects.iter().map(|planned| &planned.object).collect();
                self.opener.tables.directories().listed_versions(table.url(), Some(&objects), since, meter).await?
            }
            _ => None,
        };
        let listing = listing.as_ref();
        let confirm = |planned: &'_ FooterSummary| {
            let (object, id) = (planned.object.clone(), planned.id.clone());
            async move {
                let listed = listing.map(|listing| listing.of(&object)).transpose().map_err(|_| self.footers.deleted(&object))?;
                match self.footers.confirmed_since(&object, listed.flatten(), since, meter).await {
                    Err(error) if error.kind == ErrorKind::NotFound => Err(self.footers.deleted(&object)),
                    Ok(current) if current.id != id => {
                        Err(Error::new(ErrorKind::Changed, format!("{}: overwritten since it was cached", object.url())))
                    }
                    current => current.map(drop),
                }
            }
        };
        let confirmations: Vec<_> = objects.into_iter().map(confirm).collect();
        futures::stream::iter(confirmations).buffer_unordered(FOOTERS_AT_A_TIME).try_collect().await
    }
}
