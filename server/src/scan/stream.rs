//! Streaming a scan.
//!
//! 1. Row groups are opened ahead of the reader, and answered in the order of the plan.
//! 2. With a limit, that begins with one row group at a time and doubles, as the first ones may be enough.
//! 3. Row groups of other owners are read there, unless the request was sent here on purpose.
//! 4. An object that turns out overwritten is planned again and started over, unless some of its rows were sent already.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use flightcache_piece::held_bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::Stream;
use futures::future::BoxFuture;

use super::row_group::{OpenRowGroup, RowGroupOptions};
use super::{AnswerPart, Batch, MAX_RESTARTS, ReadAt, Scanner, is_refusal};
use crate::catalog::{ObjectPlan, ScanPlan, task_panicked, versions};
use crate::eager_task::{self, EagerTask};
use crate::meter::{ScanMeter, add_time};
use crate::record::{RequestRecord, RowGroupRecord};
use crate::store::RowGroupRef;
use crate::store::peers::OwnerRows;

/// Row groups that one scan opens ahead of its reader.
const MAX_AHEAD: usize = 8;
/// One scan reads ahead at most an eighth of the memory.
const AHEAD_SHARE: u64 = 8;

/// A row group that is to be opened.
#[derive(Clone, Copy)]
struct QueuedRowGroup {
    object: usize,
    group: u32,
    /// The first row to read.
    from: usize,
    /// No owner could read it.
    is_refused: bool,
}

impl QueuedRowGroup {
    fn whole(object: usize, group: u32) -> Self {
        Self { object, group, from: 0, is_refused: false }
    }
}

/// A row group that is being opened. Dropping it stops that; a load goes on if other requests wait for it.
struct RowGroupTask {
    next: QueuedRowGroup,
    opening: EagerTask<Result<OpenRowGroup>>,
    record: Option<Arc<RowGroupRecord>>,
}

/// Only the row group that the reader needs next is opened in the current task.
fn begin(opening: BoxFuture<'static, Result<OpenRowGroup>>, is_next: bool) -> EagerTask<Result<OpenRowGroup>> {
    if is_next { eager_task::begin(opening) } else { eager_task::spawn(opening) }
}

/// What is left of a scan.
struct Driver {
    scanner: Arc<Scanner>,
    plan: Arc<ScanPlan>,
    meter: Arc<ScanMeter>,
    request: u64,
    record: Option<Arc<RequestRecord>>,
    /// As planned, or as planned again after they were overwritten.
    objects: Vec<ObjectPlan>,
    queue: VecDeque<QueuedRowGroup>,
    running: VecDeque<RowGroupTask>,
    /// Row groups that may be running at the moment.
    ahead: usize,
    max_ahead: usize,
    /// Bytes of the largest set of column chunks that the client takes; 0 if it takes none.
    max_set_bytes: u64,
    read_at: ReadAt,
    /// The first row group is larger than what is read ahead, and none of it was read yet.
    begins_large: bool,
    /// The object whose rows were sent last.
    sent_of: Option<usize>,
    restarts: usize,
}

impl Driver {
    fn new(scanner: Arc<Scanner>, plan: Arc<ScanPlan>, meter: Arc<ScanMeter>, max_set_bytes: u64, read_at: ReadAt) -> Self {
        let objects = plan.objects.clone();
        let queue: VecDeque<_> = objects
            .iter()
            .enumerate()
            .flat_map(|(object, part)| part.row_groups.iter().map(move |group| QueuedRowGroup::whole(object, group.number)))
            .collect();
        // Bytes that are read of a row group, on the average.
        let mean =
            plan.row_groups().map(|group| group.compressed_bytes).fold(0, u64::saturating_add) / (queue.len() as u64).max(1);
        let ahead_bytes = scanner.read_ahead_bytes.min(scanner.store.memory().limit_bytes() / AHEAD_SHARE);
        let max_ahead = (ahead_bytes / mean.max(1)).clamp(1, MAX_AHEAD as u64) as usize;
        let begins_large = plan.predicate.is_none()
            && plan.request.limit.is_none()
            && plan.row_groups().next().is_some_and(|group| group.compressed_bytes > ahead_bytes);
        // With a limit, the first row groups may be enough.
        let ahead = if plan.request.limit.is_some() || begins_large { 1 } else { max_ahead };
        let (request, record) = scanner.next_request();
        let running = VecDeque::new();
        Self {
            scanner,
            plan,
            meter,
            request,
            record,
            objects,
            queue,
            running,
            ahead,
            max_ahead,
            max_set_bytes,
            read_at,
            begins_large,
            sent_of: None,
            restarts: 0,
        }
    }

    /// Opens row groups until there are as many as may be ahead.
    fn fill(&mut self) {
        while self.running.len() < self.ahead {
            let Some(next) = self.queue.pop_front() else { return };
            let part = &self.objects[next.object];
            // Of one whose first rows were read here, the rest is.
            if self.read_at == ReadAt::Owners
                && next.from == 0
                && !next.is_refused
                && let Some((_, slot)) = self.scanner.other_owner(part, next.group)
            {
                let (ahead, is_next) = (self.scanner.store.peers().ahead(), self.running.is_empty());
                if ahead.is_none() && !is_next {
                    self.queue.push_front(next);
                    return;
                }
                let (peers, plan, meter) =
                    (Arc::clone(self.scanner.store.peers()), Arc::clone(&self.plan), Arc::clone(&self.meter));
                let ticket = plan.row_group_ticket(part, next.group);
                let opening = async move {
                    let rows = OwnerRows::open(peers, ticket, slot, Arc::clone(&plan.schema), ahead, meter).await?;
                    Ok(OpenRowGroup::Elsewhere(Box::new(rows)))
                };
                self.running.push_back(RowGroupTask { next, opening: begin(Box::pin(opening), is_next), record: None });
                continue;
            }
            let record = self.record.as_ref().map(|record| record.row_group(&part.footer.traced(next.group)));
            let (footer, columns) = (part.footer.clone(), Arc::clone(&part.columns));
            let (scanner, plan, meter) = (Arc::clone(&self.scanner), Arc::clone(&self.plan), Arc::clone(&self.meter));
            let (request, of_group) = (self.request, record.clone());
            let first_rows = std::mem::take(&mut self.begins_large);
            let options = RowGroupOptions { from: next.from, max_set_bytes: self.max_set_bytes, first_rows };
            let opening = async move {
                let footer = scanner.catalog.open(&footer, &meter).await?;
                let populate = plan.request.populate;
                let row_group =
                    RowGroupRef { footer, row_group: next.group, request, populate, meter, record: of_group, is_for_peer: false };
                scanner.open_row_group(plan, columns, row_group, options).await
            };
            let opening = begin(Box::pin(opening), self.running.is_empty());
            self.running.push_back(RowGroupTask { next, opening, record });
        }
    }

    /// Whether an object that failed so can be started over: it was overwritten, and none of its rows were sent.
    fn may_restart(&self, object: usize, error: &Error) -> bool {
        error.kind == ErrorKind::Changed
            && self.sent_of != Some(object)
            && self.objects[object].whole
            && self.restarts < MAX_RESTARTS
    }

    /// Starts an object over, on its current version.
    async fn restart(&mut self, object: usize, error: &Error) -> Result<()> {
        self.restarts += 1;
        let old = &self.objects[object];
        tracing::info!(url = old.footer.object.url(), cause = %error, "overwritten while it was read: starting over");
        let renewed = self.scanner.catalog.replan_object(&self.plan, old, &self.meter).await?;
        self.running.retain(|running| running.next.object != object);
        self.queue.retain(|next| next.object != object);
        self.queue_again();
        for group in renewed.row_groups.iter().rev() {
            self.queue.push_front(QueuedRowGroup::whole(object, group.number));
        }
        self.objects[object] = renewed;
        self.meter.versions.store(versions(&self.objects), Ordering::Relaxed);
        Ok(())
    }

    /// Stops later row groups that are running already, and queues them again, so that others can come before them. What they have loaded is
    /// resident.
    fn queue_again(&mut self) {
        for running in self.running.drain(..).rev() {
            self.queue.push_front(running.next);
        }
    }

    /// Counts rows that are sent.
    fn sent(&mut self, object: usize, rows: u64, record: Option<&Arc<RowGroupRecord>>) {
        self.meter.rows.fetch_add(rows, Ordering::Relaxed);
        if let Some(record) = record {
            record.rows(rows);
        }
        self.sent_of = Some(object);
    }
}

impl Scanner {
    /// The rows of a scan: the answer, or what an aggregate is computed from.
    pub(super) fn parts(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        meter: Arc<ScanMeter>,
        max_set_bytes: u64,
        read_at: ReadAt,
    ) -> impl Stream<Item = Result<AnswerPart>> + Send + use<> {
        let scanner = Arc::clone(self);
        async_stream::try_stream! {
            let mut left = plan.request.limit.unwrap_or(u64::MAX);
            if plan.request.rows.is_some() {
                for await batch in scanner.rows(Arc::clone(&plan), Arc::clone(&meter), read_at) {
                    yield AnswerPart::Batch(batch?);
                }
                left = 0;
            }
            let mut driver = Driver::new(scanner, Arc::clone(&plan), Arc::clone(&meter), max_set_bytes, read_at);
            while left > 0 {
                driver.fill();
                let Some(running) = driver.running.pop_front() else { break };
                let RowGroupTask { next, opening, record } = running;
                let object = next.object;
                let panicked = |panic| Err(task_panicked(&plan.request.url, "reading a row group", panic));
                let mut opened = match opening.await.unwrap_or_else(panicked) {
                    Err(error) if driver.may_restart(object, &error) => {
                        driver.restart(object, &error).await?;
                        continue;
                    }
                    Err(error) if read_at == ReadAt::Owners && !next.is_refused && is_refusal(&error) => {
                        tracing::debug!(url = plan.request.url, cause = %error, "read here instead of at its owner");
                        driver.queue_again();
                        driver.queue.push_front(QueuedRowGroup { is_refused: true, ..next });
                        continue;
                    }
                    opened => opened?,
                };
                if let OpenRowGroup::First(rows, from) = opened {
                    // The rest of this row group is next. That keeps the order, as no other one is running.
                    driver.queue.push_front(QueuedRowGroup { from, ..next });
                    opened = OpenRowGroup::Rows(rows);
                }
                driver.ahead = (driver.ahead * 2).min(driver.max_ahead);
                while left > 0 {
                    if let OpenRowGroup::Chunks(mut sets) = opened {
                        if let Some(set) = sets.next() {
                            let (rows, is_abandoned) = (set.rows - set.skipped_rows, Arc::clone(&set.is_abandoned));
                            driver.sent(object, rows as u64, None);
                            driver.fill();
                            yield AnswerPart::Chunks(set);
                            opened = if is_abandoned.load(Ordering::Relaxed) {
                                // They come again, and are counted again.
                                meter.rows.fetch_sub(rows as u64, Ordering::Relaxed);
                                OpenRowGroup::Rows(Box::new(sets.into_rest()))
                            } else {
                                sets.sent(rows);
                                if let Some(record) = &record {
                                    record.rows(rows as u64);
                                }
                                OpenRowGroup::Chunks(sets)
                            };
                            continue;
                        }
                        opened = OpenRowGroup::Rows(Box::new(sets.into_rest()));
                    }
                    let started = Instant::now();
                    let batch = match &mut opened {
                        OpenRowGroup::Rows(rows) => {
                            let batch = rows.next_batch().await;
                            add_time(&meter.filter_us, started.elapsed());
                            batch
                        }
                        OpenRowGroup::Elsewhere(answer) => answer.next().await.transpose().map(|rows| {
                            let rows = rows?;
                            let bytes = held_bytes(rows.columns()) as u64;
                            let held: Arc<dyn Any + Send + Sync> = Arc::new(driver.scanner.store.memory().charge(bytes));
                            Ok(Batch { rows, held: Some(held) })
                        }),
                        OpenRowGroup::Chunks(_) | OpenRowGroup::First(..) | OpenRowGroup::NoMatch => None,
                    };
                    let Some(batch) = batch else { break };
                    let Batch { mut rows, held } = match batch {
                        Err(error) if driver.may_restart(object, &error) => {
                            driver.restart(object, &error).await?;
                            break;
                        }
                        batch => batch?,
                    };
                    if rows.num_rows() as u64 > left {
                        rows = rows.slice(0, left as usize);
                    }
                    left -= rows.num_rows() as u64;
                    driver.sent(object, rows.num_rows() as u64, record.as_ref());
                    // The next row groups are opened while this batch is encoded and sent.
                    if left > 0 {
                        driver.fill();
                    }
                    yield AnswerPart::Batch(Batch { rows, held });
                }
            }
        }
    }
}
