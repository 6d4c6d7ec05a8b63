//! What this node would have read from the store with other capacities.

use flightcache_proto::action::{SizingPoint, SizingTier};
use flightcache_tiers::sizing::SCALES;

use super::Engine;

/// What the store was asked, and what it would have been asked without a cache.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    store_bytes: u64,
    store_requests: u64,
    asked_bytes: u64,
    asked_requests: u64,
}

impl Engine {
    fn demand(&self) -> Demand {
        let store_bytes = self.metrics.store_bytes.get();
        let store_requests = self.metrics.store_requests.get();
        let asked_bytes = store_bytes + self.metrics.saved_bytes.get();
        Demand { store_bytes, store_requests, asked_bytes, asked_requests: store_requests + self.metrics.saved_requests.get() }
    }

    /// Starts the curve over, since its sizes are multiples of the capacity.
    pub(super) fn restart_sizing(&self) {
        let mut before = self.demand_before_resizing.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        self.store.sizing().restart(self.store.memory());
        *before = self.demand();
    }

    /// This node's curve, since it started or its capacity was changed.
    #[doc(hidden)]
    pub fn sizing(&self) -> Vec<SizingPoint> {
        let before = self.demand_before_resizing.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let now = self.demand();
        let since = |count: fn(&Demand) -> u64| (count(&now) - count(&before)) as f64;
        let asked_bytes = since(|demand| demand.asked_bytes);
        let real_bytes = since(|demand| demand.store_bytes);
        let requests_per_byte = since(|demand| demand.asked_requests) / asked_bytes.max(1.0);
        let point = |tier: SizingTier, capacity_bytes: u64, scale: f64, extra_bytes: f64| {
            let store_bytes = (real_bytes + extra_bytes).clamp(0.0, asked_bytes);
            let store_requests =
                (since(|demand| demand.store_requests) + (store_bytes - real_bytes) * requests_per_byte).max(0.0);
            let mut point = SizingPoint::default();
            point.tier = tier;
            point.scale = scale;
            point.capacity_bytes = (capacity_bytes as f64 * scale) as u64;
            point.asked_bytes = asked_bytes as u64;
            point.store_bytes = store_bytes as u64;
            point.store_requests = store_requests.round() as u64;
            point.store_cost = self.ledger().cost(point.store_requests, point.store_bytes);
            point
        };
        let extra = self.store.sizing().extra_misses();
        let tiers = [
            (SizingTier::Memory, self.store.memory().capacity_bytes(), extra.memory),
            (SizingTier::Disk, self.store.disk().capacity_bytes(), extra.disk),
        ];
        let points = |(tier, capacity_bytes, extra): (_, _, [f64; 6])| {
            SCALES.into_iter().zip(extra).map(move |(scale, extra_bytes)| point(tier, capacity_bytes, scale, extra_bytes))
        };
        tiers.into_iter().flat_map(points).collect()
    }
}
