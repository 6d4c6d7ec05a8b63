//! Streams the rows of a scan's row groups in plan order.
//!
//! Row groups are opened ahead of the reader. If the scan has a limit, the read-ahead starts at one row group and then doubles,
//! because the first row groups may be enough. When the scan first reaches a row group of another node, it requests all of that
//! node's row groups at once (`owners.rs`). Dropping the scan aborts its tasks and requests.
//!
//! Tests: `server/tests/it/memory.rs`, `server/tests/it/faults.rs`, `server/tests/it/node_requests.rs`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_base::eager_task::{self, EagerTask};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::record::RowGroupRecord;
use flightcache_guard::scheduled;
use flightcache_proto::{Error, Result};
use futures::Stream;
use tokio::task::JoinError;

use super::owners::{Owner, OwnerRead, by_owner};
use super::row_group::OpenRowGroup;
use super::unit_reader::{CurrentRun, UnitReader};
use super::{AnswerPart, Batch, Delivery, ReadAt, ScanEvent, Scanner};
use crate::footers::task_panicked;
use crate::plan::{MAX_SHARE_OBJECTS, ScanPlan, Unit};

/// Maximum number of row groups that a scan with a limit requests from another node at once. That node plans all of them before
/// it sends the first row.
const MAX_LIMITED_UNITS: usize = 256;

/// Locates a remotely read row group: the request that covers it, and its index within that request.
#[derive(Clone, Copy)]
struct Remote {
    /// An index into [`Driver::requests`].
    request: usize,
    position: usize,
}

/// A request to another node for the row groups that it owns.
struct OwnerUnits {
    owner: Owner,
    units: Vec<Unit>,
    /// The task that prefetches the next row group. It is `None` before the request is sent, and while the reader reads a row
    /// group.
    response: Option<EagerTask<Result<Box<OwnerRead>>>>,
}

/// A row group that is being opened. Dropping this value cancels the work, except for loads that other requests also wait for.
enum Opening {
    Here(EagerTask<Result<OpenRowGroup>>, Option<Arc<RowGroupRecord>>),
    Elsewhere(Remote),
}

/// The row group that the reader reads.
enum OpenUnit {
    Here(OpenRowGroup),
    Elsewhere(Box<OwnerRead>, Remote),
}

/// The unfinished part of a scan.
struct Driver {
    reader: UnitReader,
    queue: VecDeque<(Unit, Option<Remote>)>,
    running: VecDeque<(Unit, Opening)>,
    requests: Vec<OwnerUnits>,
    /// The current limit on the number of row groups that are opened concurrently.
    ahead: usize,
    max_ahead: usize,
    current_run: CurrentRun,
    delivery: Delivery,
}

impl Driver {
    fn new(reader: UnitReader, delivery: Delivery, read_at: ReadAt) -> Self {
        let UnitReader { scanner, plan, .. } = &reader;
        let owner_of = |unit: &Unit| scanner.owner_of(&plan.objects[unit.object], unit.row_group, read_at);
        let (here, elsewhere) = by_owner(reader.possible_units(), owner_of);
        let mut queue: Vec<_> = here.into_iter().map(|unit| (unit, None)).collect();
        let mut requests = Vec::new();
        for (owner, units) in elsewhere {
            let max_units = if plan.request.limit.is_some() { MAX_LIMITED_UNITS } else { MAX_SHARE_OBJECTS };
            for units in units.chunks(if scanner.may_relay() { max_units } else { 1 }) {
                let request = requests.len();
                queue.extend(units.iter().enumerate().map(|(position, &unit)| (unit, Some(Remote { request, position }))));
                requests.push(OwnerUnits { owner: owner.clone(), units: units.to_vec(), response: None });
            }
        }
        queue.sort_by_key(|(unit, _)| *unit);
        let max_ahead = reader.max_ahead();
        let ahead = if plan.request.limit.is_some() { 1 } else { max_ahead };
        Self { reader, queue: queue.into(), running: VecDeque::new(), requests, ahead, max_ahead, current_run: None, delivery }
    }

    /// Starts opening row groups until the read-ahead limit is reached.
    fn fill(&mut self) {
        while self.running.len() < self.ahead
            && let Some((unit, remote)) = self.queue.pop_front()
        {
            let opening = match remote {
                Some(remote) => self.open_elsewhere(remote),
                None if self.reader.skips(unit) => continue,
                None => self.open_here(unit),
            };
            self.running.push_back((unit, opening));
        }
    }

    fn open_here(&mut self, unit: Unit) -> Opening {
        let begun = self.reader.begin(unit, &mut self.current_run);
        let record = begun.record.clone();
        let reader = self.reader.clone();
        let delivery = self.delivery;
        let opening = scheduled(self.reader.meter.payer(), async move {
            let group = reader.open(unit, begun).await?;
            reader.scanner.open_row_group(reader.plan, unit.object, group, delivery).await
        });
        // Start opening a row group in the current task only if the reader needs it next, or if it has few rows.
        let begins_here = self.running.is_empty() || self.reader.planned(unit).has_few_candidates();
        Opening::Here(if begins_here { eager_task::begin(opening) } else { eager_task::spawn(opening) }, record)
    }

    fn open_elsewhere(&mut self, remote: Remote) -> Opening {
        if remote.position == 0 {
            let UnitReader { scanner, plan, meter, .. } = &self.reader;
            let OwnerUnits { owner, units, .. } = &self.requests[remote.request];
            let read = OwnerRead::new(scanner, plan.of_units(units), owner.clone(), meter).unit_by_unit();
            self.prefetch(Box::new(read), remote);
        }
        Opening::Elsewhere(remote)
    }

    /// Starts prefetching the row group at `position` of a request to another node. Does nothing if the request has no more row
    /// groups.
    fn prefetch(&mut self, read: Box<OwnerRead>, Remote { request, position }: Remote) {
        let request = &mut self.requests[request];
        request.response = (position < request.units.len()).then(|| eager_task::begin(read.prefetch(position)));
    }

    /// Waits until a row group is open.
    async fn opened(&mut self, opening: Opening) -> Result<OpenUnit> {
        let url = &self.reader.plan.request.url;
        let panicked = |panic: JoinError| task_panicked(url, "reading a row group", panic);
        match opening {
            Opening::Here(task, _) => task.await.map_err(panicked)?.map(OpenUnit::Here),
            Opening::Elsewhere(remote) => {
                let task = self.requests[remote.request].response.take();
                let task = task.ok_or_else(|| Error::internal("a row group was not requested from its owner"))?;
                task.await.map_err(panicked)?.map(|read| OpenUnit::Elsewhere(read, remote))
            }
        }
    }
}

impl OpenUnit {
    async fn next_batch(&mut self) -> Result<Option<Batch>> {
        match self {
            Self::Here(OpenRowGroup::Chunks(sets)) => sets.rest.next_batch().await,
            Self::Here(OpenRowGroup::Rows(rows)) => rows.next_batch().await,
            Self::Here(OpenRowGroup::NoMatch) => Ok(None),
            Self::Elsewhere(read, remote) => read.next_of(remote.position).await,
        }
    }
}

/// Returns the rows of a plan's row groups, each part with the index of its object. The stream ends with its first error.
pub(super) fn rows_in_order(
    scanner: &Arc<Scanner>,
    plan: Arc<ScanPlan>,
    meter: Arc<ScanMeter>,
    delivery: Delivery,
    read_at: ReadAt,
) -> impl Stream<Item = (usize, Result<ScanEvent>)> + Send + use<> {
    let scanner = Arc::clone(scanner);
    async_stream::stream! {
        let mut left = plan.request.limit.unwrap_or(u64::MAX);
        let mut driver = Driver::new(UnitReader::new(Arc::clone(&scanner), Arc::clone(&plan), meter), delivery, read_at);
        while left > 0 {
            driver.fill();
            let Some((unit, opening)) = driver.running.pop_front() else { break };
            if delivery.reports_units {
                yield (unit.object, Ok(ScanEvent::Unit(unit)));
            }
            let (is_here, record) = match &opening {
                Opening::Here(_, record) => (true, record.clone()),
                Opening::Elsewhere(_) => (false, None),
            };
            let mut opened = driver.opened(opening).await;
            driver.ahead = (driver.ahead * 2).min(driver.max_ahead);
            let count = |rows: usize| record.iter().for_each(|record| record.rows(rows as u64));
            while left > 0 {
                if let Ok(OpenUnit::Here(OpenRowGroup::Chunks(sets))) = &mut opened && let Some(set) = sets.next() {
                    let rows = set.rows;
                    let is_abandoned = Arc::clone(&set.is_abandoned);
                    driver.fill();
                    yield (unit.object, Ok(ScanEvent::Part(AnswerPart::Chunks(set))));
                    if is_abandoned.load(Ordering::Relaxed) {
                        sets.abandon();
                    } else {
                        sets.sent(rows);
                        count(rows);
                    }
                    continue;
                }
                let batch = match &mut opened {
                    Ok(opened) => opened.next_batch().await,
                    Err(error) => Err(error.clone()),
                };
                let mut batch = match batch {
                    Ok(Some(batch)) => batch,
                    Ok(None) => break,
                    Err(error) => {
                        drop((driver, opened));
                        // Invalidate cached metadata only after a local failure. A remote node has already invalidated
                        // whatever it found to be outdated.
                        let footer = &plan.objects[unit.object].footer;
                        yield (unit.object, Err(if is_here { scanner.footers.invalidate_after(error, footer) } else { error }));
                        return;
                    }
                };
                if batch.rows.num_rows() as u64 > left {
                    batch.rows = batch.rows.slice(0, left as usize);
                }
                left -= batch.rows.num_rows() as u64;
                count(batch.rows.num_rows());
                // Start opening the next row groups now, so that they load while this batch is encoded and sent.
                if left > 0 {
                    driver.fill();
                }
                yield (unit.object, Ok(ScanEvent::Part(AnswerPart::Batch(batch))));
            }
            if let Ok(OpenUnit::Elsewhere(read, remote)) = opened && left > 0 {
                driver.prefetch(read, Remote { position: remote.position + 1, ..remote });
            }
        }
    }
}
