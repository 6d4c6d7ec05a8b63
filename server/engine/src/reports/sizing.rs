//! Estimates how much this node would have read from the object store with a smaller or larger cache, both since startup and in
//! the last hour.

use std::collections::VecDeque;
use std::time::Duration;

use flightcache_base::telemetry::store_use::{StoreUse, Verb};
use flightcache_proto::action::{SizingPoint, SizingTier};
use flightcache_tiers::sizing::SCALES;
use tokio::time::Instant;

use super::Reports;

const RECENT: Duration = Duration::from_hours(1);

/// Estimated bytes read from the store at each of the [`SCALES`] of the memory's capacity, and of the disk's capacity.
type Curves = [[f64; 6]; 2];

/// Earlier values of the object store traffic counters. They are subtracted from the current values to get the traffic since
/// the cache was last resized, and in the last hour.
#[derive(Debug, Default)]
pub(crate) struct SizingHistory {
    before_resizing: StoreUse,
    /// The newest sample that is at least `RECENT` old.
    before_recent: Curves,
    /// The recent samples, oldest first.
    samples: VecDeque<(Instant, Curves)>,
}

impl SizingHistory {
    fn add(&mut self, now: Instant, curves: Curves) {
        self.samples.push_back((now, curves));
        while let Some((_, old)) = self.samples.pop_front_if(|(at, _)| now - *at >= RECENT) {
            self.before_recent = old;
        }
    }
}

impl Reports {
    /// Returns the object store traffic since the cache was last resized, and estimates of that traffic with smaller and larger
    /// caches.
    fn curves(&self, history: &SizingHistory) -> (StoreUse, Curves) {
        let used = self.ledger.store_use(self.parts.store.metrics()).zip(history.before_resizing, u64::saturating_sub);
        let extra = self.parts.store.usage.sizing().extra_misses();
        let real = used.bytes as f64;
        // The model of the real size may miss more than the real cache. A larger cache still has its own model's misses, such as
        // first reads.
        let estimate = |bytes: f64| (real + bytes).max(real.min(extra.modelled + bytes));
        (used, [extra.memory, extra.disk].map(|extra| extra.map(estimate)))
    }

    /// Resets the estimates of object store traffic at other cache sizes. Call this when the capacity changes, because the
    /// simulated sizes are multiples of the capacity.
    pub(crate) fn restart_sizing(&self) {
        let mut history = self.sizing_history.lock();
        self.parts.store.usage.sizing().restart(self.parts.store.memory());
        *history =
            SizingHistory { before_resizing: self.ledger.store_use(self.parts.store.metrics()), ..SizingHistory::default() };
    }

    /// Saves the current estimates of object store traffic at other cache sizes, so that the traffic of the last hour can be
    /// computed later. Must be called regularly.
    pub fn sample_sizing(&self) {
        let mut history = self.sizing_history.lock();
        let (_, curves) = self.curves(&history);
        history.add(Instant::now(), curves);
    }

    /// Returns the estimated object store traffic at several cache sizes, for the period since this node started or was last
    /// resized.
    pub fn sizing(&self) -> Vec<SizingPoint> {
        let history = self.sizing_history.lock();
        let (used, curves) = self.curves(&history);
        let prices = self.ledger.prices();
        let asked_bytes = used.bytes + used.saved_bytes;
        let requests_per_byte = used.needed.requests as f64 / used.needed.bytes.max(1) as f64;
        let tiers = [
            (SizingTier::Memory, self.parts.store.memory().capacity_bytes()),
            (SizingTier::Disk, self.parts.store.disk().capacity_bytes()),
        ];
        let point = |tier: usize, scale: usize| {
            let extra_bytes = curves[tier][scale].clamp(0.0, asked_bytes as f64) - used.bytes as f64;
            let extra_reads = (extra_bytes * requests_per_byte).round().max(-(used.sent(Verb::Read) as f64));
            let extra_cost = extra_reads * used.price_per_needed_read(prices) + extra_bytes * prices.per_byte;
            let mut point = SizingPoint::default();
            point.tier = tiers[tier].0;
            point.scale = SCALES[scale];
            point.capacity_bytes = (tiers[tier].1 as f64 * point.scale) as u64;
            point.asked_bytes = asked_bytes;
            point.store_bytes = (used.bytes as f64 + extra_bytes) as u64;
            point.store_requests = (used.requests() as f64 + extra_reads) as u64;
            point.store_cost = (used.cost(prices) + extra_cost).max(0.0);
            point.saved_cost = used.saved_cost(prices) - extra_cost;
            point.recent_store_bytes = (curves[tier][scale] - history.before_recent[tier][scale]) as u64;
            point
        };
        (0..tiers.len()).flat_map(|tier| (0..SCALES.len()).map(move |scale| point(tier, scale))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recent_period_is_the_last_hour() {
        let start = Instant::now();
        let mut history = SizingHistory::default();
        for minute in 1..=200_u32 {
            history.add(start + Duration::from_mins(1) * minute, [[f64::from(minute); 6]; 2]);
            assert_eq!(history.before_recent[0][0] as u32, minute.saturating_sub(60));
        }
        assert_eq!(history.samples.len(), 60);
    }
}
