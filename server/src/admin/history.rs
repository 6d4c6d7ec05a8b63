//! Samples the counters of the cache tiers, and keeps the last hour for the admin page.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_cluster::now_ms;
use flightcache_engine::engine::Engine;
use flightcache_engine::reports::TierCounts;
use flightcache_proto::ErrorKind;
use parking_lot::Mutex;
use prometheus::core::Collector as _;
use serde::Serialize;

const INTERVAL: Duration = Duration::from_secs(10);
/// Number of samples that span one hour.
const SAMPLES: usize = 361;
/// The error kinds that indicate a failure of the server or the object store, rather than a mistake by the caller.
const FAULTS: [ErrorKind; 4] = [ErrorKind::Internal, ErrorKind::Unavailable, ErrorKind::Corrupt, ErrorKind::ResourceExhausted];

/// Samples of the last hour, the oldest first.
#[derive(Debug, Default)]
pub(super) struct History(Mutex<VecDeque<Sample>>);

/// A snapshot of the server's cumulative counters.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Sample {
    at_ms: u64,
    #[serde(flatten)]
    counts: TierCounts,
    store_bytes: u64,
    /// Requests that ended in one of the [`FAULTS`].
    failed: u64,
}

impl Sample {
    pub(super) fn new(counts: TierCounts, metrics: &Metrics) -> Self {
        let is_fault = |status: &str| FAULTS.iter().any(|kind| kind.as_str() == status);
        let families = metrics.requests.collect();
        let series = families.iter().flat_map(prometheus::proto::MetricFamily::get_metric);
        let faults = series.filter(|series| series.get_label().iter().any(|label| is_fault(label.value())));
        let failed = faults.map(|series| series.get_counter().get_value() as u64).sum();
        Self { at_ms: now_ms(), counts, store_bytes: metrics.store_bytes.get(), failed }
    }
}

impl History {
    /// Samples the counters periodically, and discards samples older than an hour. This future never completes.
    pub(super) async fn follow(&self, engine: &Arc<Engine>) {
        let mut looks = tokio::time::interval(INTERVAL);
        loop {
            looks.tick().await;
            self.add(Sample::new(engine.reports.tier_counts(), engine.metrics()));
            engine.reports.sample_sizing();
        }
    }

    fn add(&self, sample: Sample) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// Returns all stored samples, followed by `now`.
    pub(super) fn until(&self, now: Sample) -> Vec<Sample> {
        let samples = self.0.lock();
        samples.iter().copied().chain([now]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept() {
        let history = History::default();
        for at_ms in 0..500 {
            history.add(Sample { at_ms, counts: TierCounts { memory: at_ms, ..TierCounts::default() }, ..Sample::default() });
        }
        let samples = history.until(Sample { counts: TierCounts { memory: 500, ..TierCounts::default() }, ..Sample::default() });
        assert_eq!((samples.len(), samples[0].at_ms, samples[SAMPLES].counts.memory), (SAMPLES + 1, 139, 500));
    }
}
