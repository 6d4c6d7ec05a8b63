//! What one request took: rows, chunks by tier, and time by stage.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flightcache_proto::{ScanStats, SpanContext};

use crate::telemetry::spans::RequestTrace;

/// One more for each meter.
#[derive(Debug)]
struct MeterNumber(u64);

impl Default for MeterNumber {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

macro_rules! meter {
    ($($field:ident),*) => {
        /// What one scan took, counted from whichever task works for it.
        #[derive(Debug, Default)]
        pub struct ScanMeter {
            $(pub(crate) $field: AtomicU64,)*
            number: MeterNumber,
            /// The trace that the scan belongs to.
            trace: Option<Arc<RequestTrace>>,
        }

        impl ScanMeter {
            /// Tells one request from another.
            pub(crate) fn number(&self) -> u64 {
                self.number.0
            }

            /// The figures so far.
            pub fn snapshot(&self) -> ScanStats {
                ScanStats { $($field: self.$field.load(Ordering::Relaxed),)* }
            }

            /// Counts what a scan took that is part of this, but for what is told of its own answer.
            pub(crate) fn add(&self, part: &ScanStats) {
                self.add_since(part, &ScanStats::default());
            }

            /// The same of what it took since an earlier look.
            pub(crate) fn add_since(&self, part: &ScanStats, before: &ScanStats) {
                let part = ScanStats { rows: before.rows, bytes: before.bytes, versions: before.versions, ..*part };
                $(self.$field.fetch_add(part.$field - before.$field, Ordering::Relaxed);)*
            }
        }
    };
}

meter!(
    rows,
    bytes,
    row_groups,
    row_groups_as_chunks,
    row_groups_pruned,
    chunks_hit,
    chunks_missed,
    chunks_from_disk,
    chunks_pulled,
    store_bytes,
    store_requests,
    fetch_us,
    decode_us,
    filter_us,
    aggregate_us,
    encode_us,
    versions
);

impl ScanMeter {
    /// Of a request that belongs to a trace, if there is one.
    pub(crate) fn within(trace: Option<Arc<RequestTrace>>) -> Self {
        Self { trace, ..Self::default() }
    }

    /// Of a part of the same request, which is counted apart.
    pub(crate) fn part(&self) -> Self {
        Self::within(self.trace.clone())
    }

    /// The trace, if its spans are exported. Elsewhere, what is told of spans costs nothing.
    pub(crate) fn sampled(&self) -> Option<&Arc<RequestTrace>> {
        self.trace.as_ref().filter(|trace| trace.context.is_sampled)
    }

    /// The request's span: other servers that are asked for its sake are told.
    pub(crate) fn span(&self) -> Option<SpanContext> {
        self.trace.as_ref().map(|trace| trace.context)
    }

    /// See [`RequestTrace::describe`].
    pub(crate) fn describe(&self, key: &str, text: &str) {
        if let Some(trace) = self.sampled() {
            trace.describe(key, text);
        }
    }

    /// See [`RequestTrace::stage`].
    pub(crate) fn stage(&self, name: &str, from: Instant, figures: &[(&str, u64)]) {
        if let Some(trace) = self.sampled() {
            trace.stage(name, from, figures);
        }
    }

    /// See [`RequestTrace::store_request`].
    pub(crate) fn store_request(&self, name: &str, from: Instant, url: &str, part: &str, figures: &[(&str, u64)]) {
        if let Some(trace) = self.sampled() {
            trace.store_request(name, from, url, part, figures);
        }
    }

    /// Chunks that came from another server.
    pub(crate) fn pulled(&self, chunks: u64) {
        self.chunks_pulled.fetch_add(chunks, Ordering::Relaxed);
    }

    /// One read from a store.
    pub fn fetched(&self, bytes: u64, elapsed: Duration) {
        self.store_requests.fetch_add(1, Ordering::Relaxed);
        self.store_bytes.fetch_add(bytes, Ordering::Relaxed);
        add_time(&self.fetch_us, elapsed);
    }
}

/// Adds a duration to a counter of microseconds.
pub(crate) fn add_time(counter: &AtomicU64, elapsed: Duration) {
    counter.fetch_add(elapsed.as_micros() as u64, Ordering::Relaxed);
}
