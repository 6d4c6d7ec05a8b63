//! Request statistics that also count the rows which a view hides from the caller. They could leak information about those rows,
//! so only `telemetry` can read them. It passes them to the log, the ledger, spans and other nodes.

use flightcache_proto::ScanStats;
use flightcache_proto::action::NodeScanStats;

use super::ScanMeter;

/// A snapshot of a meter's unfiltered statistics. The protocol front ends can neither read nor serialise it.
#[derive(Clone, Copy, Default)]
pub struct RawStats(pub(in super::super) ScanStats);

impl ScanMeter {
    /// Propagates this sub-meter's new counts to the meter of the whole request. `added` holds the counts that were already
    /// propagated, and is updated.
    pub fn add_to_request(&self, added: &mut RawStats) {
        let before = std::mem::replace(added, self.raw());
        self.whole.iter().for_each(|whole| whole.add_since(&added.0, &before.0));
    }

    /// Returns the statistics to send with a response. Only another node receives the unfiltered statistics and the store reads
    /// that would be needed without a cache.
    pub fn for_response(&self) -> NodeScanStats {
        if self.bill().is_some_and(|bill| bill.is_forwarded) {
            let mut stats = self.raw().0;
            stats.cpu_us += self.as_ref().used().as_micros() as u64;
            NodeScanStats { stats, demand: Some(self.charges.lock().demand.total()) }
        } else {
            NodeScanStats { stats: self.snapshot(), demand: None }
        }
    }

    /// Ends the request's span, if it is exported.
    pub fn end_span(&self, path: &str, code: u64, status: &str) {
        if let Some(trace) = self.sampled() {
            trace.end(path, code, status, &self.raw().0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use super::*;

    #[test]
    fn a_concealed_request_counts_everything_and_shows_only_its_rows() {
        let meter = Arc::new(ScanMeter::default());
        meter.conceal();
        meter.rows.store(2, Ordering::Relaxed);
        let part = meter.part();
        let mut added = RawStats::default();
        for _ in 0..3 {
            part.row_groups.fetch_add(1, Ordering::Relaxed);
            part.add_to_request(&mut added);
        }
        assert_eq!(meter.raw().0.row_groups, 3);
        assert_eq!([meter.snapshot(), meter.for_response().stats], [ScanStats { rows: 2, ..ScanStats::default() }; 2]);
        assert_eq!(part.snapshot(), ScanStats::default());
    }
}
