//! Plans tickets: finds their files within the sources' freshness bounds, and uses a cached plan if those are unchanged.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::action::Bounds;
use flightcache_proto::{Error, ErrorKind, ObjectShare, Result, ScanRequest, Share, Ticket};
use flightcache_table::{FOLDER_TIME, is_folder_time};
use futures::FutureExt as _;
use tokio::time::Instant;

use super::planner::ScanPlanner;
use super::scan_plan::{Purpose, ScanPlan};
use crate::describe::{FileSearch, Files, OpenTable};
use crate::footers::statistics;
use crate::restart::restart_on_change;

impl ScanPlanner {
    /// Plans the scan that `ticket` describes, which may be one part of a larger scan.
    ///
    /// Tickets confer no rights: the caller needs the right to read every object that the ticket names.
    pub async fn plan(
        &self,
        purpose: Purpose,
        ticket: &Ticket,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        let started = std::time::Instant::now();
        let mut planning = (self, ticket, caller, meter);
        // Plan again if an object was overwritten during planning. Do not retry if the ticket lists row group numbers for every
        // object: those numbers refer to the old versions, so the retry would fail too.
        let plan = restart_on_change(
            &mut planning,
            |(planner, ticket, caller, meter)| planner.of_ticket(ticket, purpose, caller, meter).boxed(),
            |(_, ticket, ..)| !matches!(ticket, Ticket::Share(share) if share.objects.iter().all(|object| object.row_groups.is_some())),
        );
        plan.await.inspect(|plan| self.count(plan, started, meter))
    }

    pub(super) async fn of_ticket(
        &self,
        ticket: &Ticket,
        purpose: Purpose,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        match ticket {
            Ticket::Scan(request) => {
                self.of_table(&self.opener.open_table(&request.url, Instant::now(), caller, meter).await?, ticket, purpose).await
            }
            Ticket::Share(share) => {
                let asked_at_us = asked_at_us(share);
                let files = self.opener.files_of_share((share, asked_at_us), false, caller, meter).await?;
                self.cached(files, ticket, Purpose::Read, asked_at_us, meter).await
            }
        }
    }

    /// Plans the part of a scan that another server requests. It usually has one row group, and is not worth caching.
    pub(crate) async fn for_peer(&self, share: &Share, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Arc<ScanPlan>> {
        let asked_at_us = asked_at_us(share);
        let files = self.opener.files_of_share((share, asked_at_us), true, caller, meter).await?;
        let plan = self.of_files(files, &Ticket::Share(share.clone()), Purpose::Read, asked_at_us, meter).await?;
        meter.versions.store(plan.versions, Ordering::Relaxed);
        Ok(plan)
    }

    /// Plans a scan of a table that is open.
    pub(crate) async fn of_table(&self, open: &OpenTable, ticket: &Ticket, purpose: Purpose) -> Result<Arc<ScanPlan>> {
        open.fit_keys_to(ticket.request()).await?;
        let mut plan = self.with_known_keys(open, ticket, purpose, false).await;
        // The partition columns of a large table are inferred from a sample of its folders. The sample may miss a column that
        // the scan uses, or infer a type that does not match the filter.
        for (failure, with_types) in [(ErrorKind::NotFound, false), (ErrorKind::InvalidRequest, true)] {
            if plan.as_ref().is_err_and(|error| error.kind == failure) && open.list_all_keys(with_types).await? {
                plan = Box::pin(self.with_known_keys(open, ticket, purpose, true)).await;
            }
        }
        plan
    }

    async fn with_known_keys(
        &self,
        open: &OpenTable,
        ticket: &Ticket,
        purpose: Purpose,
        has_all_keys: bool,
    ) -> Result<Arc<ScanPlan>> {
        let mut search = FileSearch::now(purpose == Purpose::Show);
        if let Some(plan) = Box::pin(self.with_folder_time(open, ticket.request(), purpose, search)).await? {
            return Ok(plan);
        }
        loop {
            let files = open.files(ticket.request(), search).await?;
            let may_lack_column = files.snapshot.is_partial && !search.needs_all_columns;
            match self.cached(files, ticket, purpose, search.asked_at_us, open.meter()).await {
                // First look for more partition columns, which needs only a listing.
                Err(error)
                    if error.kind == ErrorKind::NotFound
                        && may_lack_column
                        && (has_all_keys || !open.list_all_keys(false).await?) =>
                {
                    search.needs_all_columns = true;
                }
                plan => return plan,
            }
        }
    }

    /// Plans a scan that reads the table's hidden `folder_time`, and returns `None` for any other scan. A scan without a list of
    /// columns returns only the visible columns.
    async fn with_folder_time(
        &self,
        open: &OpenTable,
        request: &ScanRequest,
        purpose: Purpose,
        mut search: FileSearch,
    ) -> Result<Option<Arc<ScanPlan>>> {
        while let Some(files) = open.files_with_folder_time(request, search).await? {
            let others = files.snapshot.schema().fields().iter().filter(|field| !is_folder_time(field));
            let mut request = request.clone();
            request.columns.get_or_insert_with(|| others.map(|field| field.name().clone()).collect());
            let may_lack_column = files.snapshot.is_partial && !search.needs_all_columns;
            match self.cached(files, &Ticket::Scan(request), purpose, search.asked_at_us, open.meter()).await {
                Err(error) if error.kind == ErrorKind::NotFound && may_lack_column => search.needs_all_columns = true,
                plan => return Ok(Some(plan?).filter(|plan| plan.reads_column(FOLDER_TIME))),
            }
        }
        Ok(None)
    }

    pub(crate) async fn cached(
        &self,
        files: Files,
        ticket: &Ticket,
        purpose: Purpose,
        asked_at_us: i64,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        // A plan for `Show` reports the files that were skipped, and the cache would not notice a change in those files. During
        // an upgrade, the text of a filter has the meaning of the last release.
        let may_cache = || purpose != Purpose::Show && (ticket.request().filter.is_none() || !self.opener.filters.is_upgrading());
        let is_cached = may_cache();
        if is_cached && let Some(plan) = self.plans.get(ticket, purpose, meter.number(), files.snapshot.id, files.footers()) {
            return Ok(plan);
        }
        let plan = self.of_files(files, ticket, purpose, asked_at_us, meter).await?;
        if is_cached && may_cache() {
            self.plans.keep(ticket, purpose, meter.number(), &plan);
        }
        Ok(plan)
    }

    async fn of_files(
        &self,
        files: Files,
        ticket: &Ticket,
        purpose: Purpose,
        asked_at_us: i64,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        // A request begins in its connection's task, and moves to its own task when it first yields (`flight/port.rs`). If all
        // footers are resident, planning may run long without yielding. Yield here, so as not to delay the connection's other
        // requests.
        tokio::task::yield_now().await;
        let description = files.describe().await;
        let bound = self.bind(ticket, None, purpose, Arc::clone(&description.snapshot), asked_at_us)?;
        let shares = if let Ticket::Share(share) = ticket { &share.objects[..] } else { &[] };
        let wanted = description.files.iter().enumerate().map(|(at, file)| match shares.get(at) {
            // Row group numbers are valid for only one version of an object.
            Some(ObjectShare { url, version, row_groups: Some(_) })
                if *version != file.footer.version().map(ToString::to_string) =>
            {
                Err(Error::new(
                    ErrorKind::Changed,
                    format!("{url}: overwritten since the ticket was made; ask for the flight again"),
                ))
            }
            share => Ok((at, share.and_then(|share| share.row_groups.clone()))),
        });
        let wanted = wanted.collect::<Result<Vec<_>>>()?;
        self.complete(bound, &description, &wanted, purpose, meter).await
    }

    /// Returns the minimum and maximum of a column in each row group of one object, where its statistics have them.
    pub async fn bounds(&self, url: &str, column: &str, caller: &Caller) -> Result<Bounds> {
        let request = ScanRequest { columns: Some(vec![column.to_owned()]), ..ScanRequest::new(url) };
        let plan = self.plan(Purpose::Read, &Ticket::Scan(request), caller, &Arc::default()).await?;
        let ([object], [column]) = (&plan.objects[..], &plan.output[..]) else {
            return Err(Error::invalid(format!(
                "{url}: row group bounds need exactly one object, but there are {}",
                plan.objects.len()
            )));
        };
        let footer = self.footers.open(&object.footer, &Arc::default()).await?;
        let groups: Vec<_> = footer.metadata.row_groups().iter().collect();
        let data_type = plan.table.field(*column).data_type();
        let known = statistics::bounds(&footer, &object.columns[*column], &groups).map(|bounds| (bounds.least, bounds.greatest));
        let (least, greatest) = known.unwrap_or_else(|| {
            let unknown = arrow::array::new_null_array(data_type, groups.len());
            (Arc::clone(&unknown), unknown)
        });
        let written = flightcache_datafusion::statistics::write_bounds(least, greatest);
        let bounds = written.map_err(|e| Error::internal(format!("{url}: {}", e.strip_backtrace())))?;
        Ok(Bounds { version: object.footer.version().map(ToString::to_string), bounds })
    }
}

fn asked_at_us(share: &Share) -> i64 {
    if share.asked_at_us == 0 { chrono::Utc::now().timestamp_micros() } else { share.asked_at_us }
}
