//! Planning: a ticket becomes a plan.
//!
//! 1. `objects.rs` finds the ticket's objects and their footers, as fresh as their sources ask.
//! 2. A plan that was made for the same ticket on the same footers is used again (`plan_cache.rs`).
//! 3. Otherwise the table's schema follows from the footers, and filter and aggregate are bound to it.
//! 4. In each object, statistics and Bloom filters rule out row groups (`prune.rs`).

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use arrow::datatypes::SchemaRef;
use flightcache_proto::{Error, ErrorKind, ObjectShare, Result, ScanRequest, Share, Ticket};
use futures::{StreamExt as _, TryStreamExt as _};

use super::super::Catalog;
use super::super::aggregate::Aggregate;
use super::super::footer::Footer;
use super::super::footers::no_peers;
use super::super::predicate::Predicate;
use super::super::prune::prune_row_groups;
use super::super::schema::schema_of_ticket;
use super::columns::{ColumnMapper, output_columns, table_schema};
use super::footer_ref::FooterRef;
use super::objects::{FOOTERS_AT_A_TIME, ScannedObject};
use super::shares::answer_hash;
use super::{ColumnSource, ObjectPlan, RowGroupPlan, ScanPlan, versions};
use crate::access::Caller;
use crate::meter::ScanMeter;
use crate::object::ObjectRef;

/// Times a scan is planned anew because an object turned out overwritten or deleted meanwhile.
const MAX_REPLANS: usize = 3;
const MAX_ROW_NUMBERS: usize = 1_000_000;

impl Catalog {
    /// Plans a scan, or one share of it. A plan that was made for the same ticket holds while the footers are the same.
    /// Tickets confer no rights: the caller needs the right to every object that the ticket names.
    pub async fn plan(self: &Arc<Self>, ticket: &Ticket, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Arc<ScanPlan>> {
        let started = std::time::Instant::now();
        let mut replans = 0;
        let plan = loop {
            let error = match self.plan_once(ticket, caller, meter).await {
                Ok(plan) => break plan,
                Err(error) => error,
            };
            // The plan may have used an old listing or footer, of objects that were deleted or overwritten. Both are invalidated by now.
            let may_succeed_now = match (error.kind, ticket) {
                (ErrorKind::Changed, _) => true,
                (ErrorKind::NotFound, Ticket::Scan(request)) => self.listings.invalidate(&request.url),
                _ => false,
            };
            if !may_succeed_now || replans == MAX_REPLANS {
                return Err(error);
            }
            replans += 1;
        };
        self.count_pruned(plan.objects.iter().map(|object| object.pruned).sum(), meter);
        meter.versions.store(plan.versions, Ordering::Relaxed);
        self.metrics.plan_seconds.observe(started.elapsed().as_secs_f64());
        meter.stage("plan", started, &[]);
        Ok(plan)
    }

    async fn plan_once(self: &Arc<Self>, ticket: &Ticket, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Arc<ScanPlan>> {
        let objects = self.scanned_objects(ticket, caller, meter).await?;
        if let Some(plan) = self.plans.get(ticket, meter.number(), objects.iter().map(|object| &object.footer)) {
            return Ok(plan);
        }
        // A request begins in its connection's task, and moves to one of its own when it first waits (`flight/port.rs`). Planning may take
        // long without ever waiting, if all footers are resident. So it waits here, or it would hold up the connection's other requests.
        tokio::task::yield_now().await;
        let plan = Arc::new(self.plan_objects(ticket, objects, meter).await?);
        self.plans.keep(ticket, meter.number(), &plan);
        Ok(plan)
    }

    /// Plans a share that another server asks for. Such a share is of one row group mostly, so its plan is not kept.
    pub(crate) async fn plan_for_peer(
        self: &Arc<Self>,
        ticket: &Ticket,
        share: &Share,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<ScanPlan> {
        let objects = self.objects_for_peer(share, caller, meter).await?;
        let plan = self.plan_objects(ticket, objects, meter).await?;
        meter.versions.store(plan.versions, Ordering::Relaxed);
        Ok(plan)
    }

    async fn plan_objects(
        self: &Arc<Self>,
        ticket: &Ticket,
        objects: Vec<ScannedObject>,
        meter: &Arc<ScanMeter>,
    ) -> Result<ScanPlan> {
        let (request, share) = match ticket {
            Ticket::Scan(request) => (request.clone(), None),
            Ticket::Share(share) => (share.scan.clone(), Some(share)),
        };
        let asked_at_us =
            share.map(|share| share.asked_at_us).filter(|at| *at != 0).unwrap_or_else(|| chrono::Utc::now().timestamp_micros());
        let given_schema = share.and_then(|share| share.schema.as_deref()).map(schema_of_ticket).transpose()?;
        let spans_objects = given_schema.is_some() || objects.len() > 1;
        let table = match given_schema {
            Some(schema) => Arc::new(schema),
            None => Arc::new(table_schema(&objects.iter().map(|object| &object.footer).collect::<Vec<_>>())?),
        };
        let output = output_columns(&request, &table)?;
        let schema = Arc::new(table.project(&output).map_err(|e| Error::internal(e.to_string()))?);
        if share.is_some_and(|share| share.schema_hash != 0 && share.schema_hash != answer_hash(&request, &schema)) {
            let message =
                format!("{}: the answer's schema changed since the ticket was made; ask for the flight again", request.url);
            return Err(Error::new(ErrorKind::Changed, message));
        }
        let predicate = self.bind_predicate(&request, &table, asked_at_us)?.map(Arc::new);
        let aggregate = request.aggregation.as_ref().map(|bytes| Aggregate::read(bytes, &schema)).transpose()?.map(Arc::new);
        if aggregate.is_some() && (request.limit.is_some() || request.rows.is_some()) {
            return Err(Error::invalid(format!("{}: neither limits nor row numbers go with aggregates", request.url)));
        }
        check_row_numbers(&request, &objects)?;
        let mut plan = ScanPlan {
            request,
            schema,
            table,
            output,
            predicate,
            aggregate,
            objects: Vec::new(),
            versions: 0,
            asked_at_us,
            spans_objects,
            answer_format: OnceLock::new(),
            described: OnceLock::new(),
        };
        let mapper = ColumnMapper::default();
        let planned = futures::stream::iter(objects).map(|object| self.plan_object(&plan, object, &mapper, meter));
        let planned = planned.buffered(FOOTERS_AT_A_TIME).try_collect().await?;
        plan.objects = planned;
        plan.versions = versions(&plan.objects);
        plan.stop_at_limit();
        Ok(plan)
    }

    /// The request's filter and its predicate, which is another form of filter. Where it has both, rows have to match both.
    fn bind_predicate(&self, request: &ScanRequest, table: &SchemaRef, asked_at_us: i64) -> Result<Option<Predicate>> {
        let filter = request.filter.as_ref().map(|sql| Predicate::parse(&self.planner, sql, table, asked_at_us)).transpose()?;
        let sent =
            request.predicate.as_ref().map(|bytes| Predicate::read(&self.planner, bytes, table, asked_at_us)).transpose()?;
        match (filter, sent) {
            (Some(filter), Some(sent)) => filter.and(sent).map(Some),
            (filter, sent) => Ok(filter.or(sent)),
        }
    }

    /// Plans one object: where the table's columns are in it, and which of its row groups may have matching rows.
    async fn plan_object(
        self: &Arc<Self>,
        plan: &ScanPlan,
        object: ScannedObject,
        mapper: &ColumnMapper,
        meter: &Arc<ScanMeter>,
    ) -> Result<ObjectPlan> {
        let ScannedObject { mut footer, share } = object;
        // Where all footers are resident, nothing else here waits: others get this thread after some hundred objects.
        tokio::task::coop::consume_budget().await;
        let opened = self.open(&footer, meter).await?;
        footer.keep_opened(&opened);
        let requested = requested_row_groups(&opened, share.as_ref())?;
        let whole = requested.is_none();
        let mut row_groups = requested.unwrap_or_else(|| (0..opened.metadata.num_row_groups() as u32).collect());
        let columns = mapper.map(plan, &footer)?;
        row_groups.retain(|&group| opened.row_group_rows(group) > 0);
        let mut pruned = 0;
        if let (Some(predicate), None) = (&plan.predicate, &plan.request.rows) {
            let constants: Vec<_> = columns
                .iter()
                .enumerate()
                .filter_map(|(column, source)| match source {
                    ColumnSource::Constant(value) => Some((plan.table.field(column).name().clone(), value.clone())),
                    ColumnSource::File(_) => None,
                })
                .collect();
            let before = row_groups.len();
            let left =
                prune_row_groups(&opened, row_groups, predicate.announced(), &plan.table, &constants, &self.blooms, meter).await;
            row_groups = left.map_err(|error| self.footer_error(&opened, error))?;
            pruned = (before - row_groups.len()) as u64;
        }
        let read = plan.read_columns();
        let planned = |number: u32| RowGroupPlan {
            number,
            rows: opened.row_group_rows(number) as u64,
            decoded_bytes: plan.decoded_bytes(&columns, &opened, number),
            compressed_bytes: {
                let files = read.iter().filter_map(|&column| columns[column].file_column());
                files.map(|column| opened.compressed_bytes(number, column)).fold(0, u64::saturating_add)
            },
        };
        let row_groups = row_groups.into_iter().map(planned).collect();
        Ok(ObjectPlan { footer, columns, row_groups, pruned, whole })
    }

    /// Plans an object again that was found overwritten, on its current version.
    pub(crate) async fn replan_object(
        self: &Arc<Self>,
        plan: &ScanPlan,
        old: &ObjectPlan,
        meter: &Arc<ScanMeter>,
    ) -> Result<ObjectPlan> {
        let object = old.footer.object.clone();
        self.footers.invalidate(object.url());
        let footer = self.footers.get(&object, None, no_peers, meter).await?;
        // The answer's schema was announced, and its columns were found by their place in the old version.
        if !plan.spans_objects && footer.schema.arrow.fields() != old.footer.schema.arrow.fields() {
            let message = format!("{}: overwritten while it was read, by one of another schema", object.url());
            return Err(Error::new(ErrorKind::Changed, message));
        }
        let object = ScannedObject { footer: FooterRef::new(&footer, true), share: None };
        let renewed = self.plan_object(plan, object, &ColumnMapper::default(), meter).await?;
        self.count_pruned(renewed.pruned, meter);
        Ok(renewed)
    }

    /// The footer of an object, as fresh as its source asks.
    pub(crate) async fn footer(&self, object: &ObjectRef, meter: &Arc<ScanMeter>) -> Result<Arc<Footer>> {
        self.footers.get(object, None, self.footer_of_peers(object, None, meter), meter).await?.open().await
    }
}

impl ScanPlan {
    /// Without a filter, row groups beyond the limit need not be opened.
    fn stop_at_limit(&mut self) {
        let (Some(mut left), None, None) = (self.request.limit, &self.predicate, &self.request.rows) else { return };
        for object in &mut self.objects {
            object.row_groups.retain(|group| {
                let is_wanted = left > 0;
                left = left.saturating_sub(group.rows);
                is_wanted
            });
        }
    }
}

/// The row groups that a share names of an object; `None` if all are to be read. Numbers mean something in one version only, so the share
/// has to be of the version that the footer is of.
fn requested_row_groups(footer: &Footer, share: Option<&ObjectShare>) -> Result<Option<Vec<u32>>> {
    let Some((share, row_groups)) = share.and_then(|share| Some((share, share.row_groups.clone()?))) else { return Ok(None) };
    if share.version != footer.version().map(ToString::to_string) {
        let message = format!("{}: overwritten since the ticket was made; ask for the flight again", share.url);
        return Err(Error::new(ErrorKind::Changed, message));
    }
    let there = footer.metadata.num_row_groups() as u32;
    match row_groups.iter().find(|&&group| group >= there) {
        Some(bad) => Err(Error::invalid(format!("{}: no row group {bad}, there are {there}", footer.object.url()))),
        None => Ok(Some(row_groups)),
    }
}

fn check_row_numbers(request: &ScanRequest, objects: &[ScannedObject]) -> Result<()> {
    let Some(rows) = &request.rows else { return Ok(()) };
    let [ScannedObject { footer, .. }] = objects else {
        return Err(Error::invalid(format!("{}: row numbers need exactly one object, there are {}", request.url, objects.len())));
    };
    if rows.len() > MAX_ROW_NUMBERS {
        return Err(Error::new(
            ErrorKind::ResourceExhausted,
            format!("{} row numbers; at most {MAX_ROW_NUMBERS} a scan", rows.len()),
        ));
    }
    match rows.iter().find(|&&row| row >= footer.rows) {
        Some(row) => Err(Error::invalid(format!("{}: no row {row}, there are {}", request.url, footer.rows))),
        None => Ok(()),
    }
}
