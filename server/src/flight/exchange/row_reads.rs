//! Row reads: many small requests for rows of one object, which are read together.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll};

use flightcache_base::eager_task::{self, EagerTask};
use flightcache_proto::exchange::RowReads;
use flightcache_proto::{Error, Result, ScanRequest};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::super::request_memory::{RequestBudget, RequestBytes, parsed_bytes};
use crate::access::Caller;
use crate::engine::Engine;
use crate::scan::{PickedRows, RowReader};
use crate::telemetry::meter::ScanMeter;

/// What the row reads of a template have in common, and the memory that it takes.
pub(super) struct Template {
    pub(super) reader: RowReader,
    _bytes: RequestBytes,
}

impl Template {
    pub(super) fn new(scan: ScanRequest, budget: &Arc<RequestBudget>) -> Result<Self> {
        let bytes = RequestBytes::new(budget);
        bytes.grow(parsed_bytes(&scan))?;
        Ok(Self { reader: RowReader::new(scan), _bytes: bytes })
    }
}

/// Row reads of one template: the tag of each, how many rows it asks for, and the rows of all.
pub(super) struct QueuedReads {
    pub(super) template: Arc<Template>,
    pub(super) tags: Vec<u64>,
    pub(super) counts: Vec<u32>,
    pub(super) rows: Vec<u64>,
}

/// Row reads that were read together.
pub(super) struct JoinedReads {
    pub(super) reads: QueuedReads,
    /// `None` if they have to be read one by one, as scans.
    pub(super) picked: Result<Option<PickedRows>>,
}

/// The row reads of a stream that are not answered yet.
#[derive(Default)]
pub(super) struct RowReadQueue {
    waiting: VecDeque<QueuedReads>,
    running: FuturesUnordered<EagerTask<JoinedReads>>,
    /// Rows that were asked for and not answered.
    rows: usize,
}

impl RowReadQueue {
    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    pub(super) fn is_any_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Adds reads, to the last ones if they are of the same template.
    pub(super) fn push(&mut self, template: &Arc<Template>, reads: RowReads) {
        let RowReads { tags, counts, rows, .. } = reads;
        self.rows += rows.len();
        match self.waiting.back_mut() {
            Some(last) if Arc::ptr_eq(&last.template, template) => {
                last.tags.extend_from_slice(&tags);
                last.counts.extend_from_slice(&counts);
                last.rows.extend_from_slice(&rows);
            }
            _ => self.waiting.push_back(QueuedReads { template: Arc::clone(template), tags, counts, rows }),
        }
    }

    /// Takes reads back that turned out to be too many for one call.
    pub(super) fn put_back(&mut self, reads: QueuedReads) {
        self.waiting.push_front(reads);
    }

    /// Counts the rows of reads that are answered, or go on as scans.
    pub(super) fn finish(&mut self, reads: &QueuedReads) {
        self.rows -= reads.rows.len();
    }

    /// The next reads that wait, as many as one call should read.
    pub(super) fn next(&mut self) -> Option<QueuedReads> {
        let first = self.waiting.front_mut()?;
        let most = first.template.reader.rows_at_a_time();
        if first.rows.len() <= most {
            return self.waiting.pop_front();
        }
        let mut rows = 0;
        let mut reads = 0;
        while reads < first.counts.len() && (reads == 0 || rows + first.counts[reads] as usize <= most) {
            rows += first.counts[reads] as usize;
            reads += 1;
        }
        let rest = QueuedReads {
            template: Arc::clone(&first.template),
            tags: first.tags.split_off(reads),
            counts: first.counts.split_off(reads),
            rows: first.rows.split_off(rows),
        };
        let next = std::mem::replace(first, rest);
        if first.tags.is_empty() {
            self.waiting.pop_front();
        }
        Some(next)
    }

    /// Reads rows. Returns them if all of their chunks are resident; otherwise [`RowReadQueue::poll_joined`] does later.
    pub(super) fn start(
        &mut self,
        reads: QueuedReads,
        engine: &Arc<Engine>,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
        cx: &mut Context<'_>,
    ) -> Option<JoinedReads> {
        let mut reading = eager_task::begin(read_joined(Arc::clone(engine), reads, caller.clone(), Arc::clone(meter)));
        match reading.poll_unpin(cx) {
            // Panics are caught within: the task fails only when the runtime shuts down.
            Poll::Ready(joined) => joined.ok(),
            Poll::Pending => {
                self.running.push(reading);
                None
            }
        }
    }

    /// Reads that had to wait for their chunks, and are done.
    pub(super) fn poll_joined(&mut self, cx: &mut Context<'_>) -> Option<JoinedReads> {
        match self.running.poll_next_unpin(cx) {
            Poll::Ready(joined) => joined?.ok(),
            Poll::Pending => None,
        }
    }
}

async fn read_joined(engine: Arc<Engine>, reads: QueuedReads, caller: Caller, meter: Arc<ScanMeter>) -> JoinedReads {
    let picking =
        AssertUnwindSafe(engine.scanner().read_rows(&reads.template.reader, &reads.counts, &reads.rows, &caller, &meter));
    // A panic must reach the client as these requests' error.
    let panicked = |_| Err(Error::internal("row reads panicked; the server's log says why"));
    let picked = picking.catch_unwind().await.unwrap_or_else(panicked);
    JoinedReads { reads, picked }
}
