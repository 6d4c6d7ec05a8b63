//! Confirms object versions with the store before a scan sends its first row.
//!
//! A scan that is served entirely from the cache returns the object versions that it was planned on, which are within the
//! source's freshness bound. A scan that reads from the store would fail if an object was overwritten since planning, perhaps
//! after rows were sent. Such a scan therefore confirms its versions first. If `--stale-if-error` is set, the confirmation has
//! the same time limit as any other revalidation.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{Outcome, Subject};
use flightcache_proto::action::{self, CachedRequest, ObjectChunks, TableInfo, TablePart, TableRequest};
use flightcache_proto::{Error, ErrorKind, Node, Part, Result, ScanRequest, Slot, Ticket};
use futures::FutureExt as _;
use tokio::time::Instant;

use super::ReadPath;
use crate::describe::{Described, TableParts};
use crate::plan::{Purpose, RowGroupPlan, ScanPlan};
use crate::restart::restart_on_change;
use crate::scan::PlannedUnit;

/// Maximum time to wait for another node to report whether it has cached the data of a scan. Rather than waiting longer, it is
/// faster to check the object versions with the store.
const CACHED_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time to wait for a `DuckLake`'s catalog to confirm a plan. The scan can go ahead without it.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(5);

impl ReadPath {
    /// Plans a scan that is about to run, and checks its object versions with the store if necessary. A ticket for one part of
    /// a larger scan skips the check, which was done when the larger scan was planned.
    pub async fn plan_to_read(
        &self,
        purpose: Purpose,
        ticket: &Ticket,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        let since = Instant::now();
        let mut planning = (self, ticket, caller, meter);
        let plan = restart_on_change(
            &mut planning,
            |(path, ticket, caller, meter)| {
                async move {
                    let plan = path.planner.plan(purpose, ticket, caller, meter).await?;
                    // A scan of one row group, or a lookup by row number, loads all its data before it sends a row. Such a scan
                    // can restart if an object was overwritten, so its versions need no check in advance.
                    let is_at_risk =
                        plan.row_groups().nth(1).is_some() && plan.request.rows.is_none() || purpose != Purpose::Read;
                    if is_at_risk && matches!(ticket, Ticket::Scan(_)) {
                        path.confirm(&plan, false, since, meter).await?;
                    }
                    Ok(plan)
                }
                .boxed()
            },
            |(_, ticket, ..)| matches!(ticket, Ticket::Scan(_)),
        );
        plan.await
    }

    /// Describes a table for a client's query planner. A query that runs in the client cannot restart if an object is
    /// overwritten, so the object versions are checked with the store now.
    pub async fn describe(
        &self,
        request: TableRequest,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<(TableInfo, TableParts)> {
        let TableRequest { url, part, .. } = request;
        let since = Instant::now();
        let mut describing = (self, url, part, caller, meter);
        let described = restart_on_change(
            &mut describing,
            |(path, url, part, caller, meter)| {
                async move {
                    let open = path.opener.open_table(url, Instant::now(), caller, meter).await?;
                    if let Some(TablePart::Scan { columns, predicate }) = part.clone().filter(|_| !open.table().is_versioned()) {
                        let scan =
                            Ticket::Scan(ScanRequest { columns: Some(columns), predicate, ..ScanRequest::new(url.as_str()) });
                        // Ignore planning errors here: the scan itself will report them.
                        if let Ok(plan) = path.planner.of_table(&open, &scan, Purpose::Describe).await {
                            path.confirm(&plan, true, since, meter).await?;
                        }
                    }
                    let what = Described::of_part(part.clone(), &open).await?;
                    path.describer.describe(&open, what, meter).await
                }
                .boxed()
            },
            |_| true,
        );
        described.await
    }

    /// Confirms a plan's versions with the store, if the plan needs chunks that no server has cached.
    ///
    /// Versions that were confirmed after `since` are not checked again. Fails with `Changed` if the store has other versions.
    ///
    /// A filtered scan never reads the output columns of a row group without matching rows, so those chunks may never be
    /// cached. They count as needed only on the first use of a plan, or else every repeated scan would query the store. Set
    /// `may_skip` if the scan may skip row groups by filters that are not in the plan. All chunks then count as needed only on
    /// the first use.
    pub async fn confirm(&self, plan: &Arc<ScanPlan>, may_skip: bool, since: Instant, meter: &Arc<ScanMeter>) -> Result<()> {
        let needs_output = match (plan.was_confirmed.load(Ordering::Relaxed), &plan.predicate) {
            (true, _) if may_skip || plan.request.limit.is_some() => return Ok(()),
            (was_confirmed, predicate) => !was_confirmed || predicate.is_none(),
        };
        if self.planner.is_unconfirmed(plan, since) && !self.is_cached(plan, needs_output).await {
            match self.ask_store(plan, since, meter).await {
                Outcome::Responded(Err(error @ Error { kind: ErrorKind::Changed, .. })) => return Err(error),
                // Ignore other errors: the scan will hit them itself if it does need the store.
                Outcome::Responded(_) => {}
                Outcome::Unavailable(_) => return Ok(()),
            }
        }
        plan.was_confirmed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Checks with the object store or the catalog that the object versions in `plan` are still current.
    async fn ask_store(&self, plan: &Arc<ScanPlan>, since: Instant, meter: &Arc<ScanMeter>) -> Outcome<()> {
        if plan.snapshot.header.pinned.is_some() {
            let confirm = self.planner.confirm_with_catalog(plan, since, meter).boxed();
            return Outcome::Responded(tokio::time::timeout(CATALOG_TIMEOUT, confirm).await.unwrap_or(Ok(())));
        }
        let revalidation = plan.objects.first().map(|object| object.footer.object.source().revalidation());
        let Some(revalidation) = revalidation.filter(|revalidation| revalidation.is_on()) else {
            return Outcome::Responded(self.planner.confirm(plan, since, meter).await);
        };
        let confirm = {
            let planner = Arc::clone(&self.planner);
            let plan = Arc::clone(plan);
            let meter = Arc::clone(meter);
            async move { planner.confirm(&plan, since, &meter).await }.boxed()
        };
        revalidation.store().ask(Subject::Plan(plan.request.url.as_str().into()), confirm, meter).await
    }

    /// Returns whether this server or the owners have cached all chunks that a plan's filter reads. If `needs_output` is set, the
    /// chunks of the output columns must be cached too.
    async fn is_cached(&self, plan: &ScanPlan, needs_output: bool) -> bool {
        let mut missing = Vec::new();
        for object in &plan.objects {
            let Some(id) = &object.footer.id else { continue };
            let lookups = self.scanner.indexes.lookups_in(plan, object);
            // A filter condition is not evaluated where statistics prove it true for all rows, so different row groups may need
            // different columns.
            for row_groups in object.row_groups.chunk_by(|a, b| a.proven == b.proven) {
                let first = PlannedUnit { plan, object, row_group: &row_groups[0] };
                let of_filter = first.conjuncts().flat_map(|conjunct| conjunct.columns());
                let columns: Vec<usize> = of_filter.chain(plan.output.iter().filter(|_| needs_output)).copied().collect();
                let mut chunks = ObjectChunks {
                    url: object.footer.object.url().to_owned(),
                    footer: id.footer,
                    row_groups: Vec::new(),
                    columns: object.file_columns(&columns).into_iter().map(|column| column as u32).collect(),
                };
                let is_computed = |row_group: &&RowGroupPlan| {
                    !lookups.rule_out(row_group.number)
                        && !self.store.tiers.whole_objects.serves(id, row_group.number)
                        && !self.scanner.states.has_states(PlannedUnit { plan, object, row_group })
                };
                chunks.row_groups = row_groups.iter().filter(is_computed).map(|row_group| row_group.number).collect();
                chunks.row_groups = self.uncached_row_groups(&chunks);
                if !chunks.row_groups.is_empty() {
                    missing.push(chunks);
                }
            }
        }
        missing.is_empty() || self.have_owners_cached(missing).await
    }

    /// Returns the row groups of `chunks` for which some chunk is neither in this server's memory nor on its disks.
    fn uncached_row_groups(&self, chunks: &ObjectChunks) -> Vec<u32> {
        let footer = self.footers.resident_of(&chunks.url).map(|(footer, _)| footer);
        let footer = footer.filter(|footer| footer.id.as_ref().is_some_and(|id| id.footer == chunks.footer));
        let has = |row_group: u32, column: u32| {
            footer.as_ref().is_some_and(|footer| self.store.tiers.has_any_of(footer, row_group, column as usize))
        };
        let lacks_one = |&row_group: &u32| chunks.columns.iter().any(|&column| !has(row_group, column));
        chunks.row_groups.iter().copied().filter(lacks_one).collect()
    }

    /// Returns whether each of these chunks is cached on the node that is its preferred owner. Other nodes fetch chunks through
    /// that owner, so their caches need not be checked.
    async fn have_owners_cached(&self, objects: Vec<ObjectChunks>) -> bool {
        let map = self.peers.serving_map();
        let mut requests: HashMap<&str, (&Node, CachedRequest)> = HashMap::new();
        for object in &objects {
            for &row_group in &object.row_groups {
                let owner = map.owner(Slot::of(&object.url, Part::RowGroup(row_group)));
                if map.nodes().len() < 2 || owner.id == self.peers.cluster().node_id() {
                    return false;
                }
                let asked = &mut requests.entry(&owner.id).or_insert((owner, CachedRequest::default())).1.objects;
                match asked.last_mut().filter(|last| last.url == object.url && last.columns == object.columns) {
                    Some(last) => last.row_groups.push(row_group),
                    None => asked.push(ObjectChunks {
                        row_groups: vec![row_group],
                        url: object.url.clone(),
                        columns: object.columns.clone(),
                        ..*object
                    }),
                }
            }
        }
        let map = &map;
        let answers = requests.into_values().map(|(owner, request)| async move {
            let answer =
                self.peers.act_on(owner, map, action::CACHED, serde_json::to_vec(&request).ok()?, CACHED_TIMEOUT).await.ok()?;
            serde_json::from_slice::<bool>(answer.first()?).ok()
        });
        futures::future::join_all(answers.collect::<Vec<_>>()).await.into_iter().all(|answer| answer == Some(true))
    }

    /// Returns whether this server has cached all the chunks in another server's request.
    pub fn has_cached(&self, request: &CachedRequest, caller: &Caller) -> Result<bool> {
        caller.check_server()?;
        Ok(request.objects.iter().all(|chunks| self.uncached_row_groups(chunks).is_empty()))
    }
}
