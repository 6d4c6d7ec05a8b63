//! Measures the work of one request: rows, chunks by tier, and time by stage. The meter also identifies the request's user for
//! the scheduler and the ledger.

mod account;
mod course;
mod demand;
mod raw_stats;
mod warnings;

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, Weak};
use std::time::{Duration, Instant};

use flightcache_guard::{Payer, Share, Threads, exempt};
use flightcache_proto::action::Totals;
use flightcache_proto::{Result, ScanStats, SpanContext, Warning};
use parking_lot::Mutex;

use self::account::Account;
pub(super) use self::account::charge_current;
pub use self::account::with_current_payer;
use self::course::Course;
pub use self::demand::RequestDemand;
pub use self::raw_stats::RawStats;
pub use self::warnings::OFF_SHAPE;
use crate::caller::{Caller, Weight, literal_part};
use crate::telemetry::ledger::{Bill, Ledger};
use crate::telemetry::spans::{RequestTrace, otlp};

/// Maximum number of tables that one request's usage is divided between. If the request reads more tables, all its usage is
/// attributed to the tables that were recorded first.
const MAX_TABLES: usize = 64;
/// Maximum length of a table's URL, in bytes. A table with a longer URL is not recorded for the request.
const MAX_TABLE_BYTES: usize = 1 << 10;

/// Returns the account that the CPU scheduler charges for background work, which no request waits for.
pub fn background() -> Payer {
    static BACKGROUND: LazyLock<Payer> = LazyLock::new(|| Arc::new(Share::new("(background)", Weight::BACKGROUND.0, None)));
    Arc::clone(&BACKGROUND)
}

/// Returns the URL under which a table's usage is counted: `url` without a trailing slash, or the directory of a glob.
pub fn table_key(url: &str) -> &str {
    literal_part(url).unwrap_or(url).trim_end_matches('/')
}

/// The accounting state of a request, apart from its meter's counters.
#[derive(Debug, Default)]
struct Charges {
    tables: Vec<Arc<str>>,
    /// The usage totals that were copied in from other meters. They are left out when this meter is billed, so that they are not
    /// billed twice.
    added: Totals,
    /// `Some(true)` for a statement and `Some(false)` for a scan, if the request returns rows to a client.
    is_statement: Option<bool>,
    demand: RequestDemand,
    /// The request's warnings, each paired with what it is about, such as a table's URL.
    warnings: Vec<(String, Warning)>,
}

/// Converts the chunk counts in `stats` to usage totals. The counts are billed to the meter that did the work.
fn loads(stats: &ScanStats) -> Totals {
    Totals {
        chunks: stats.chunks_hit + stats.chunks_missed,
        chunks_cached: stats.chunks_hit + stats.chunks_from_disk + stats.chunks_pulled,
        ..Totals::default()
    }
}

/// A number that identifies a meter. Each new meter gets the next number.
#[derive(Debug)]
struct MeterNumber(u64);

impl Default for MeterNumber {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// How long a request has waited for revalidations. Waits that overlap count once.
#[derive(Debug, Default)]
struct Waits {
    open: usize,
    /// When the current period of waiting began, or `None` if no wait is in progress.
    since: Option<tokio::time::Instant>,
    /// Total duration of the earlier periods of waiting.
    closed: Duration,
}

impl Waits {
    fn total(&self) -> Duration {
        self.closed + self.since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// A guard for one wait for a revalidation. The wait ends when the guard is dropped.
pub struct RevalidationWait<'a>(&'a ScanMeter);

impl Drop for RevalidationWait<'_> {
    fn drop(&mut self) {
        let mut waits = self.0.waits.lock();
        waits.open -= 1;
        if waits.open == 0 {
            *waits = Waits { closed: waits.total(), ..Waits::default() };
        }
    }
}

macro_rules! meter {
    ($($field:ident),*) => {
        /// The counters of one scan or statement, updated by every task that works for it.
        #[derive(Debug, Default)]
        pub struct ScanMeter {
            $(pub $field: AtomicU64,)*
            number: MeterNumber,
            /// The trace that the scan belongs to.
            trace: Option<Arc<RequestTrace>>,
            /// The meter of the whole request, if this meter counts only a part of that request.
            whole: Option<Arc<Self>>,
            is_stale: AtomicBool,
            is_concealed: AtomicBool,
            /// Whether the request has already been counted in the metric of stale responses.
            is_counted_stale: AtomicBool,
            /// The time spent waiting for revalidations. The lock guards only this field.
            waits: Mutex<Waits>,
            /// The dedicated threads on which the request evaluates potentially expensive expressions, if it has any. The lock
            /// is held while new threads are acquired.
            threads: Mutex<Weak<Threads>>,
            /// The limits of a speculative scan. They are type-erased because only the engine knows their type.
            gate: OnceLock<Arc<dyn Any + Send + Sync>>,
            bill: OnceLock<Arc<Bill>>,
            account: Arc<Account>,
            /// The request's tables, its warnings, and the store reads that it would need without a cache. The lock guards only
            /// this field.
            charges: Mutex<Charges>,
            /// The lock guards only this field.
            course: Mutex<Course>,
            /// The counts of named events for `EXPLAIN ANALYZE`. The lock guards only this field.
            events: Mutex<BTreeMap<&'static str, u64>>,
        }

        impl ScanMeter {
            /// Returns a number that identifies this meter within the process.
            pub fn number(&self) -> u64 {
                self.number.0
            }

            /// Returns the statistics so far, including those of rows that are hidden from the caller.
            pub(super) fn raw(&self) -> RawStats {
                let mut stats = ScanStats { $($field: self.$field.load(Ordering::Relaxed),)* stale: self.is_stale.load(Ordering::Relaxed) };
                stats.store_requests += self.account.requests.load(Ordering::Relaxed);
                RawStats(stats)
            }

            /// Adds the statistics of a scan that is part of this request, except for `rows`, `bytes` and `versions`, which
            /// describe that scan's own response.
            pub fn add(&self, part: &ScanStats) {
                self.add_since(part, &ScanStats::default());
            }

            /// Adds the difference between `part` and an earlier snapshot `before`, with the same exceptions as `add`.
            pub fn add_since(&self, part: &ScanStats, before: &ScanStats) {
                let part = ScanStats { rows: before.rows, bytes: before.bytes, versions: before.versions, ..*part };
                let part = ScanStats { $($field: part.$field - before.$field,)* stale: part.stale };
                $(self.$field.fetch_add(part.$field, Ordering::Relaxed);)*
                self.charges.lock().added += loads(&part);
                if part.stale {
                    self.is_stale.store(true, Ordering::Relaxed);
                }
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
    masks_reused,
    states_reused,
    answers_reused,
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
    chunks_evicted,
    chunks_rewritten,
    states_new,
    states_too_large,
    states_uncacheable,
    cpu_us,
    versions
);

impl ScanMeter {
    /// Counts an event that `EXPLAIN ANALYZE` shows under `name`.
    pub fn count_event(&self, name: &'static str) {
        self.count_events(name, 1);
    }

    /// Adds `count` to the event that `EXPLAIN ANALYZE` shows under `name`.
    pub fn count_events(&self, name: &'static str, count: u64) {
        *self.events.lock().entry(name).or_default() += count;
    }

    /// Takes the events that were counted since the last call.
    pub fn take_events(&self) -> BTreeMap<&'static str, u64> {
        std::mem::take(&mut self.events.lock())
    }

    /// Creates a meter for a request that belongs to `trace`, if a trace is given.
    pub fn within(trace: Option<Arc<RequestTrace>>) -> Self {
        let mut meter = Self::default();
        meter.trace = trace;
        meter
    }

    /// Creates a meter that separately counts one part of this meter's request.
    pub fn part(self: &Arc<Self>) -> Self {
        let mut part = Self::within(self.trace.clone());
        part.whole = Some(Arc::clone(self));
        part
    }

    /// Creates a meter for a preliminary table lookup, which the request repeats later with its real meter. If the preliminary
    /// lookup uses stale data, it is not counted in the metric of stale responses.
    pub fn preliminary() -> Self {
        let meter = Self::default();
        meter.is_counted_stale.store(true, Ordering::Relaxed);
        meter
    }

    /// Creates a meter that charges `caller` for work that has no response of its own.
    pub fn charged_to(ledger: &Arc<Ledger>, caller: &Caller) -> Arc<Self> {
        let meter = Self::preliminary();
        meter.charge_to(ledger, caller, None);
        Arc::new(meter)
    }

    /// Sets the user to whom this request's resource usage is attributed. Call this before any work is done. Only the first
    /// call has an effect.
    ///
    /// If another node forwarded the request, `forwarded` identifies the original user. That node produced it with
    /// [`Self::user_header`].
    pub fn charge_to(&self, ledger: &Arc<Ledger>, caller: &Caller, forwarded: Option<&str>) {
        if self.bill().is_none() {
            exempt(|| self.bill.get_or_init(|| Arc::new(Bill::new(ledger, caller, forwarded))));
        }
    }

    /// Marks the work as speculative: no user has requested it, and `gate` limits it.
    pub fn speculate(&self, gate: Arc<dyn Any + Send + Sync>) {
        self.gate.get_or_init(|| gate);
    }

    pub fn gate<T: Any>(&self) -> Option<&T> {
        self.of_request().gate.get()?.downcast_ref()
    }

    /// Returns whether the work is speculative. Its hits and misses then do not count as demand.
    pub fn is_speculative(&self) -> bool {
        self.of_request().gate.get().is_some()
    }

    /// Returns `count`, or 0 if the work is speculative.
    pub fn as_demand(&self, count: u64) -> u64 {
        if self.is_speculative() { 0 } else { count }
    }

    fn bill(&self) -> Option<&Arc<Bill>> {
        self.whole.as_deref().map_or_else(|| self.bill.get(), Self::bill)
    }

    /// Returns whether the request came from another node, which sent it on behalf of its own user.
    pub(super) fn is_forwarded(&self) -> bool {
        self.bill().is_some_and(|bill| bill.is_forwarded)
    }

    /// Returns the header value that tells another node which user to charge for a forwarded request.
    pub fn user_header(&self) -> Option<String> {
        exempt(|| Some(self.own_or_inherited_bill()?.header(&self.charges.lock().tables, self.is_concealed())))
    }

    /// Returns the account that the CPU scheduler charges for this request's work.
    pub fn payer(self: &Arc<Self>) -> Payer {
        Arc::clone(self.whole.as_ref().unwrap_or(self)) as Payer
    }

    /// Records that the request reads the table at `url`.
    pub fn reads(&self, url: &str) {
        self.whole.as_ref().inspect(|whole| whole.reads(url));
        let url = table_key(self.bill().map_or(url, |bill| bill.table_of(url)));
        exempt(|| {
            let tables = &mut self.charges.lock().tables;
            if tables.len() < MAX_TABLES && url.len() <= MAX_TABLE_BYTES && !tables.iter().any(|known| **known == *url) {
                tables.push(url.into());
            }
        });
    }

    /// Records that the request returns rows to a client, from a statement if `is_statement` is true and otherwise from a scan.
    pub fn responds(&self, is_statement: bool) {
        self.charges.lock().is_statement = Some(is_statement);
    }

    /// Returns the dedicated threads that all scans of the request share. If the request has no usable threads, calls `lease` to
    /// acquire some. Sharing the threads limits how many cores one request can occupy.
    pub fn threads(&self, lease: fn() -> Result<Arc<Threads>>) -> Result<Arc<Threads>> {
        if let Some(whole) = &self.whole {
            return whole.threads(lease);
        }
        let mut known = self.threads.lock();
        let threads = known.upgrade().filter(|threads| !threads.is_demoted()).map_or_else(lease, Ok)?;
        *known = Arc::downgrade(&threads);
        Ok(threads)
    }

    /// Records that the request reads rows that are hidden from its caller.
    pub fn conceal(&self) {
        self.is_concealed.store(true, Ordering::Relaxed);
    }

    /// Returns whether the request's statistics must be withheld, because they would reveal hidden rows to the caller.
    pub fn is_concealed(&self) -> bool {
        self.is_concealed.load(Ordering::Relaxed)
            || self.whole.as_deref().is_some_and(Self::is_concealed)
            || self.bill.get().is_some_and(|bill| bill.is_concealed)
    }

    /// Returns the statistics so far, limited to what the caller may see.
    pub fn snapshot(&self) -> ScanStats {
        let RawStats(stats) = self.raw();
        if self.is_concealed() {
            ScanStats { rows: stats.rows, stale: stats.stale, ..ScanStats::default() }
        } else {
            ScanStats { cpu_us: 0, ..stats }
        }
    }

    /// Marks the response as based on stale data. Returns `true` if the caller should increment the metric of stale responses,
    /// which happens at most once per request.
    pub fn mark_stale(&self) -> bool {
        self.is_stale.store(true, Ordering::Relaxed);
        self.whole.as_deref().map_or_else(|| !self.is_counted_stale.swap(true, Ordering::Relaxed), Self::mark_stale)
    }

    /// Begins a wait for a revalidation. Also returns how long the request has waited so far.
    pub fn wait_for_revalidation(&self) -> (RevalidationWait<'_>, Duration) {
        let mut waits = self.waits.lock();
        let waited = waits.total();
        waits.open += 1;
        waits.since = waits.since.or_else(|| Some(tokio::time::Instant::now()));
        (RevalidationWait(self), waited)
    }

    /// Prepares the meter for the next request on a Flight `DoExchange` stream, where all requests share one meter. This resets
    /// the time spent waiting for revalidations, and lets the new request be counted as stale again.
    pub fn begin_request(&self) {
        self.is_counted_stale.store(false, Ordering::Relaxed);
        let mut waits = self.waits.lock();
        waits.closed = Duration::ZERO;
        waits.since = waits.since.map(|_| tokio::time::Instant::now());
    }

    /// Returns the trace if its spans are exported. Otherwise the methods that record spans do nothing.
    pub fn sampled(&self) -> Option<&Arc<RequestTrace>> {
        self.trace.as_ref().filter(|trace| trace.context.is_sampled)
    }

    /// Returns the context of the request's span, which is propagated to other servers that work for the request.
    pub fn span(&self) -> Option<SpanContext> {
        self.trace.as_ref().map(|trace| trace.context)
    }

    /// See [`RequestTrace::describe`].
    pub fn describe(&self, key: &str, text: &str) {
        if let Some(trace) = self.sampled() {
            trace.describe(key, text);
        }
    }

    /// Adds a span for a stage that began at `from` and has just ended.
    pub fn stage(&self, name: &str, from: Instant, figures: &[(&str, u64)]) {
        if let Some(trace) = self.sampled() {
            trace.add_stage(otlp::INTERNAL, name, from, &[], figures);
        }
    }

    /// Adds a span for a store request that began at `from` and has just ended. `url` is the object or prefix, and `part` says
    /// which part of it was requested.
    pub fn store_request(&self, name: &str, from: Instant, url: &str, part: &str, figures: &[(&str, u64)]) {
        if let Some(trace) = self.sampled() {
            trace.add_stage(otlp::CLIENT, name, from, &[("flightcache.url", url), ("flightcache.part", part)], figures);
        }
    }

    /// Counts chunks that came from another server.
    pub fn pulled(&self, chunks: u64) {
        self.chunks_pulled.fetch_add(chunks, Ordering::Relaxed);
    }

    /// Counts the bytes and duration of a store read whose request was already counted when it was sent.
    pub fn received(&self, bytes: u64, elapsed: Duration) {
        self.store_bytes.fetch_add(bytes, Ordering::Relaxed);
        add_time(&self.fetch_us, elapsed);
    }
}

impl AsRef<Share> for ScanMeter {
    fn as_ref(&self) -> &Share {
        static OF_SERVER: LazyLock<Share> = LazyLock::new(|| Share::new("(server)", 1.0, None));
        self.bill().map_or_else(|| &*OF_SERVER, |bill| &bill.share)
    }
}

/// Adds the request's usage to the per-user totals. Every task of the request holds a reference to the meter, so the counts are
/// final when the meter is dropped.
impl Drop for ScanMeter {
    fn drop(&mut self) {
        let Some(bill) = self.bill() else { return };
        let Charges { tables, added, is_statement, .. } = std::mem::take(&mut *self.charges.lock());
        let RawStats(stats) = self.raw();
        let all = loads(&stats);
        let totals = Totals {
            statements: u64::from(is_statement == Some(true)),
            reads: u64::from(is_statement.is_some()),
            cpu_us: if self.whole.is_none() { bill.share.used().as_micros() as u64 } else { 0 },
            sent_bytes: stats.bytes,
            chunks: self.as_demand(all.chunks.saturating_sub(added.chunks)),
            chunks_cached: self.as_demand(all.chunks_cached.saturating_sub(added.chunks_cached)),
            ..Totals::default()
        };
        let used = std::mem::take(&mut *self.account.unsettled());
        exempt(|| bill.settle(tables, self.is_concealed(), totals, used));
    }
}

/// Adds a duration to a counter of microseconds.
pub fn add_time(counter: &AtomicU64, elapsed: Duration) {
    counter.fetch_add(elapsed.as_micros() as u64, Ordering::Relaxed);
}
