//! Reports scratch datasets in the server's statistics and metrics.

use std::cmp::Reverse;

use flightcache_base::caller::Caller;
use flightcache_proto::action::Stats;
use flightcache_proto::write::{DatasetHealth, ScratchStats};

use super::Reports;

impl Reports {
    /// Like [`Self::stats`], but also reports this node's scratch space and the scratch datasets that the caller may read.
    pub fn stats_for(&self, caller: &Caller) -> Stats {
        Stats { scratch: self.scratch_stats(caller), ..self.stats() }
    }

    fn scratch_stats(&self, caller: &Caller) -> Option<ScratchStats> {
        let scratch = self.parts.tables.sources().scratch()?;
        let mut datasets = scratch.datasets("");
        datasets.retain(|dataset| caller.may_read(&dataset.url));
        let dataset_count = datasets.len() as u64;
        datasets.sort_by_key(|dataset| Reverse((dataset.health, dataset.size_bytes)));
        datasets.truncate(ScratchStats::MAX_DATASETS);
        let usage = scratch.usage();
        Some(ScratchStats {
            capacity_bytes: usage.capacity_bytes,
            data_bytes: usage.data_bytes,
            stored_bytes: usage.stored_bytes,
            dataset_count,
            datasets,
        })
    }

    /// Copies the scratch space's counts to the metrics. The metrics are all 0 if there is no scratch space.
    pub(super) fn publish_scratch_gauges(&self) {
        let metrics = self.parts.store.metrics();
        let datasets = self.parts.tables.sources().scratch().map_or_default(|scratch| scratch.datasets(""));
        for health in DatasetHealth::ALL {
            let count = datasets.iter().filter(|dataset| dataset.health == health).count();
            metrics.scratch_datasets.with_label_values(&[health.as_str()]).set(count as i64);
        }
        let Some(usage) = self.parts.tables.sources().scratch().map(|scratch| scratch.usage()) else { return };
        metrics.scratch_capacity_bytes.set(usage.capacity_bytes as i64);
        metrics.scratch_data_bytes.set(usage.data_bytes as i64);
        metrics.scratch_stored_bytes.set(usage.stored_bytes as i64);
        let counters = [
            (&metrics.scratch_repaired_bytes, usage.repaired_bytes),
            (&metrics.scratch_damaged_shards, usage.damaged_shards),
            (&metrics.scratch_decoded_stripes, usage.decoded_stripes),
        ];
        for (counter, value) in counters {
            counter.inc_by(value.saturating_sub(counter.get()));
        }
    }
}
