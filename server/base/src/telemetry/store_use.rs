//! Counts and prices the requests to object stores, and computes the cache's savings.
//!
//! The transport counts each request with a [`StoreCounter`] when it sends the request. The request is charged to the meter in
//! whose [`ScanMeter::paying`](super::meter::ScanMeter::paying) it runs. A request without a payer, such as the check of a
//! source, is charged to the server. Requests that no store bills are counted too, but have no price.
//!
//! Savings are net: the reads that callers *needed* for their column chunks, minus all reads and listings that were sent.
//! Writes and deletes would also be sent without a cache, so they do not affect savings. The cost of bytes sent between zones
//! is subtracted from the saved cost.

use std::ops::AddAssign;
use std::sync::Arc;

use flightcache_proto::action::{Savings, StoreReads};
use parking_lot::Mutex;
use prometheus::IntCounter;

use super::meter::charge_current;
use super::metrics::Metrics;

/// The price of a listing or a write, as a multiple of the price of a read. S3 charges $5 per million listings or writes, and
/// $0.40 per million reads.
const LISTING_IN_READS: f64 = 12.5;

/// The kinds of requests that stores price differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// `GET` or `HEAD` of an object, whatever the response.
    Read,
    /// One page of a listing.
    List,
    Write,
    /// Deletes and aborts are free.
    Delete,
}

/// The metric label of each verb, in the order of the variants of `Verb`.
const VERBS: [&str; 4] = ["read", "list", "write", "delete"];

/// Counts of store requests and bytes, which can be summed over meters, tables and users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreUse {
    /// Number of requests sent, indexed by [`Verb`].
    sent: [u64; 4],
    /// Number of the sent requests that have no price, indexed by [`Verb`].
    free: [u64; 4],
    /// Number of the reads in `needed` that are from local tables, and so would have cost nothing even without a cache.
    pub(super) free_needed: u64,
    /// Bytes that were read.
    pub bytes: u64,
    /// The reads that the requested column chunks would have needed without a cache.
    pub needed: StoreReads,
    /// Bytes that were served from the cache instead of being read from the object store.
    pub saved_bytes: u64,
    cross_zone_bytes: u64,
}

/// A store's prices in dollars.
#[derive(Clone, Copy, Debug, Default)]
pub struct StorePrices {
    pub per_read: f64,
    pub per_byte: f64,
    pub per_cross_zone_byte: f64,
}

impl StoreUse {
    /// Creates a usage record for data that would have taken the reads `needed` without a cache, and of which the cache supplied
    /// `saved_bytes`.
    pub fn of_needed(needed: StoreReads, saved_bytes: u64) -> Self {
        Self { needed, saved_bytes, ..Self::default() }
    }

    pub fn sent(&self, verb: Verb) -> u64 {
        self.sent[verb as usize]
    }

    /// Returns the total number of requests of all verbs.
    pub fn requests(&self) -> u64 {
        self.sent.iter().sum()
    }

    fn priced(&self, verb: Verb) -> f64 {
        self.sent(verb).saturating_sub(self.free[verb as usize]) as f64
    }

    /// Returns the average price of the object store reads that requests would have made without a cache.
    pub fn price_per_needed_read(&self, prices: StorePrices) -> f64 {
        prices.per_read * (1.0 - self.free_needed as f64 / self.needed.requests.max(1) as f64).max(0.0)
    }

    pub fn cost(&self, prices: StorePrices) -> f64 {
        let in_reads = self.priced(Verb::Read) + LISTING_IN_READS * (self.priced(Verb::List) + self.priced(Verb::Write));
        in_reads * prices.per_read + self.bytes as f64 * prices.per_byte
    }

    /// Returns the number of requests that the cache saved. It is negative if the cache sent more requests than it avoided.
    pub fn saved_requests(&self) -> i64 {
        self.needed.requests.cast_signed() - (self.sent(Verb::Read) + self.sent(Verb::List)).cast_signed()
    }

    pub fn saved_cost(&self, prices: StorePrices) -> f64 {
        let needed = self.needed.requests.saturating_sub(self.free_needed) as f64;
        let in_reads = needed - self.priced(Verb::Read) - LISTING_IN_READS * self.priced(Verb::List);
        in_reads * prices.per_read + (self.needed.bytes as f64 - self.bytes as f64) * prices.per_byte
            - self.cross_zone_bytes as f64 * prices.per_cross_zone_byte
    }

    /// Returns the bytes, requests and cost that the cache saved.
    pub fn savings(&self, prices: StorePrices) -> Savings {
        Savings::new(self.saved_bytes, self.saved_requests(), self.saved_cost(prices))
    }

    /// Combines each count with that of `other`.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            sent: std::array::from_fn(|verb| combine(self.sent[verb], other.sent[verb])),
            free: std::array::from_fn(|verb| combine(self.free[verb], other.free[verb])),
            free_needed: combine(self.free_needed, other.free_needed),
            bytes: combine(self.bytes, other.bytes),
            needed: StoreReads {
                requests: combine(self.needed.requests, other.needed.requests),
                bytes: combine(self.needed.bytes, other.needed.bytes),
            },
            saved_bytes: combine(self.saved_bytes, other.saved_bytes),
            cross_zone_bytes: combine(self.cross_zone_bytes, other.cross_zone_bytes),
        }
    }
}

impl AddAssign for StoreUse {
    fn add_assign(&mut self, other: Self) {
        *self = self.zip(other, u64::saturating_add);
    }
}

/// Counts a node's object store requests, and charges each one to the user that the current task works for.
#[derive(Clone, Debug)]
pub struct StoreCounter {
    sent: [IntCounter; 4],
    free: [IntCounter; 4],
    bytes: IntCounter,
    /// Object store usage that is not charged to any request. The lock guards only this field.
    unpaid: Arc<Mutex<StoreUse>>,
}

impl StoreCounter {
    pub fn new(metrics: &Metrics) -> Self {
        let sent = VERBS.map(|verb| metrics.store_verbs.with_label_values(&[verb]));
        let free = VERBS.map(|verb| metrics.store_free_verbs.with_label_values(&[verb]));
        Self { sent, free, bytes: metrics.store_bytes.clone(), unpaid: Arc::clone(&metrics.unpaid_store_use) }
    }

    pub fn count_request(&self, verb: Verb) {
        self.sent[verb as usize].inc();
        let mut used = StoreUse::default();
        used.sent[verb as usize] = 1;
        self.charge(used);
    }

    /// Marks an object store request that was already counted as free of charge.
    pub fn waive_request(&self, verb: Verb) {
        self.free[verb as usize].inc();
        let mut used = StoreUse::default();
        used.free[verb as usize] = 1;
        self.charge(used);
    }

    pub fn count_bytes(&self, bytes: u64) {
        self.bytes.inc_by(bytes);
        self.charge(StoreUse { bytes, ..StoreUse::default() });
    }

    fn charge(&self, used: StoreUse) {
        if !charge_current(used) {
            *self.unpaid.lock() += used;
        }
    }
}

impl Metrics {
    /// Returns this node's total store usage since it started.
    pub fn store_use(&self) -> StoreUse {
        StoreUse {
            // Savings are `needed` minus `sent`. A request increments `sent` first, so read `needed` first. A concurrent
            // request can then never make the savings look too high.
            needed: StoreReads { requests: self.needed_requests.get(), bytes: self.needed_bytes.get() },
            saved_bytes: self.saved_bytes.get(),
            sent: VERBS.map(|verb| self.store_verbs.with_label_values(&[verb]).get()),
            free: VERBS.map(|verb| self.store_free_verbs.with_label_values(&[verb]).get()),
            free_needed: 0,
            bytes: self.store_bytes.get(),
            cross_zone_bytes: self.cross_zone_bytes.get(),
        }
    }

    /// Counts bytes that were sent to or received from another availability zone. They are charged to the server, not to a user.
    pub fn count_cross_zone(&self, bytes: usize) {
        self.cross_zone_bytes.inc_by(bytes as u64);
        self.unpaid_store_use.lock().cross_zone_bytes += bytes as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::caller::Caller;
    use crate::telemetry::ledger::Ledger;
    use crate::telemetry::meter::{ScanMeter, with_current_payer};

    const S3: StorePrices = StorePrices { per_read: 0.4, per_byte: 0.0, per_cross_zone_byte: 0.0 };

    #[test]
    fn listings_count_against_the_savings_and_writes_do_not() {
        let used = StoreUse { sent: [10, 2, 4, 100], ..StoreUse::of_needed(StoreReads { requests: 30, bytes: 0 }, 0) };
        assert_eq!((used.requests(), used.saved_requests()), (116, 18));
        assert!((used.cost(S3) - (10.0 * 0.4 + 6.0 * 5.0)).abs() < 1e-9);
        assert!((used.saved_cost(S3) - (20.0 * 0.4 - 2.0 * 5.0)).abs() < 1e-9);
    }

    #[tokio::test]
    async fn each_request_has_one_payer() {
        let metrics = Metrics::new().unwrap();
        let counter = StoreCounter::new(&metrics);
        let ledger = Arc::new(Ledger::default());
        let list = || async { counter.count_request(Verb::List) };
        let meter = ScanMeter::default();
        meter.charge_to(&ledger, &Caller::nobody(), None);
        #[expect(clippy::async_yields_async, reason = "the work has to outlive its meter")]
        let request = async {
            list().await;
            ScanMeter::default().paying(list()).await;
            with_current_payer(list())
        };
        let late = meter.paying(request).await;
        assert_eq!(meter.snapshot().store_requests, 1);
        drop(meter);
        late.await;
        list().await;
        ScanMeter::default().paying(list()).await;
        ledger.charge_unpaid(&metrics);
        let mut paid: Vec<_> = ledger.rows().into_iter().map(|(row, _)| (row.user, row.totals.store_requests)).collect();
        paid.sort();
        assert_eq!(paid, [("(server)".to_owned(), 2), ("nobody".to_owned(), 3)]);
        assert_eq!(metrics.store_use().requests(), 5);
    }
}
