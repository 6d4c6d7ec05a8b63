//! Runs a plan. If an object turns out to be overwritten or deleted, the scan is planned again:
//!
//! - entirely, on a new listing, if nothing was sent yet;
//! - from that object on, if only rows of earlier objects were sent.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::top::Top;
use flightcache_guard::scheduled;
use flightcache_proto::Result;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};

use super::aggregate::partial_states;
use super::stream::rows_in_order;
use super::top::top_rows;
use super::unit_reader::UnitReader;
use super::{AnswerPart, Batch, Delivery, ReadAt, ScanEvent, Scanner};
use crate::describe::versions;
use crate::plan::{ObjectPlan, ScanPlan};
use crate::restart::restart_on_change;

/// The parts of a response, each with the index of its object. The index is 0 if the rows do not come object by object.
type Parts = BoxStream<'static, (usize, Result<ScanEvent>)>;

struct Execution {
    scanner: Arc<Scanner>,
    plan: Arc<ScanPlan>,
    meter: Arc<ScanMeter>,
    delivery: Delivery,
    read_at: ReadAt,
    /// The remaining parts, or the index of the object at which the scan failed.
    parts: Result<Parts, usize>,
    /// The objects that were finished by earlier plans.
    finished: Vec<ObjectPlan>,
    /// The index, in the plan, of the object from which rows were most recently sent.
    sent_of: Option<usize>,
    /// Number of rows that the limit still allows.
    left: Option<u64>,
}

impl Scanner {
    pub(super) fn deliver(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        meter: Arc<ScanMeter>,
        delivery: Delivery,
        read_at: ReadAt,
    ) -> impl Stream<Item = Result<ScanEvent>> + Send + use<> {
        plan.snapshot.note_use(&plan.request.url, &meter);
        let parts = Ok(self.parts(&plan, &meter, delivery, read_at));
        let left = plan.request.limit;
        let mut run = Execution {
            scanner: Arc::clone(self),
            plan,
            meter,
            delivery,
            read_at,
            parts,
            finished: Vec::new(),
            sent_of: None,
            left,
        };
        async_stream::try_stream! {
            while let Some(part) = restart_on_change(&mut run, |run| scheduled(run.meter.payer(), run.next()).boxed(), Execution::may_restart).await? {
                let (rows, is_abandoned) = match &part {
                    _ if run.delivery.is_inner => (0, None),
                    ScanEvent::Part(AnswerPart::Batch(batch)) => (batch.rows.num_rows() as u64, None),
                    ScanEvent::Part(AnswerPart::Chunks(set)) => (set.rows as u64, Some(Arc::clone(&set.is_abandoned))),
                    ScanEvent::Unit(_) => (0, None),
                };
                run.meter.rows.fetch_add(rows, Ordering::Relaxed);
                run.left = run.left.map(|left| left.saturating_sub(rows));
                yield part;
                // If encoded chunks were only partly sent, their rows are sent again as record batches. Avoid counting those
                // rows twice.
                if is_abandoned.is_some_and(|is_abandoned| is_abandoned.load(Ordering::Relaxed)) {
                    run.meter.rows.fetch_sub(rows, Ordering::Relaxed);
                }
            }
        }
    }

    /// Runs a plan once. The stream ends with its first error.
    fn parts(self: &Arc<Self>, plan: &Arc<ScanPlan>, meter: &Arc<ScanMeter>, delivery: Delivery, read_at: ReadAt) -> Parts {
        let plan = Arc::clone(plan);
        let meter = Arc::clone(meter);
        let unordered = |batch: Result<_>| (0, batch.map(AnswerPart::Batch).map(ScanEvent::Part));
        match plan.aggregate.clone() {
            Some(aggregate) => partial_states(self, &plan, &aggregate, &meter, read_at).map(unordered).boxed(),
            None if plan.request.rows.is_some() => self.rows(plan, meter, read_at).err_into().map(unordered).boxed(),
            None => rows_in_order(self, plan, meter, delivery, read_at).boxed(),
        }
    }

    /// Runs `plan` as a top-k scan, with the sort order and the limit given by `top`.
    pub fn top_rows(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        top: Arc<Top>,
        meter: Arc<ScanMeter>,
    ) -> impl Stream<Item = Result<Batch>> + Send + use<> {
        top_rows(UnitReader::new(Arc::clone(self), plan, meter), top)
    }
}

impl Execution {
    async fn next(&mut self) -> Result<Option<ScanEvent>> {
        if let Err(failed) = self.parts {
            self.replan(failed).await?;
        }
        let Ok(parts) = &mut self.parts else { return Ok(None) };
        let Some((object, part)) = parts.next().await else { return Ok(None) };
        match part {
            Ok(_) => self.sent_of = Some(object),
            Err(_) => self.parts = Err(object),
        }
        part.map(Some).inspect_err(|error| self.plan.note_failure(error, &self.meter))
    }

    fn may_restart(&self) -> bool {
        let Err(failed) = self.parts else { return false };
        // A restart requires that no rows of the failed object were sent yet. The scan must also cover that whole object,
        // because a list of row group numbers would not apply to the object's new version.
        self.sent_of.is_none_or(|sent| sent < failed) && self.plan.objects.get(failed).is_some_and(|object| object.whole)
    }

    async fn replan(&mut self, failed: usize) -> Result<()> {
        let first = self.sent_of.map(|_| failed);
        let plan = self.scanner.planner.replan(&self.plan, first, self.left, &self.meter).await?;
        self.finished.extend_from_slice(&self.plan.objects[..first.unwrap_or(0)]);
        self.meter.versions.store(versions(self.finished.iter().chain(&plan.objects).map(|it| &it.footer)), Ordering::Relaxed);
        self.parts = Ok(self.scanner.parts(&plan, &self.meter, self.delivery, self.read_at));
        self.plan = plan;
        self.sent_of = None;
        Ok(())
    }
}
