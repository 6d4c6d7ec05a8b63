//! Collects a server's counters and gauges for its statistics and metrics.

use std::sync::Arc;

use flightcache_base::telemetry::meter::{RequestDemand, ScanMeter};
use flightcache_cluster::scaling::{self, NodeCounts};
use flightcache_proto::action::Stats;
use serde::Serialize;

use super::Reports;
use crate::reuse::ResultKind;

/// Numbers of column chunks by the tier that served them, and the resulting savings, since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TierCounts {
    /// Number of chunks found in memory.
    pub memory: u64,
    /// Number of chunks read from local disks.
    pub disk: u64,
    /// Number of chunks fetched from other servers.
    pub servers: u64,
    /// Number of chunks read from the object store.
    pub store: u64,
    /// Number of store requests avoided, minus the extra requests that the cache itself has sent. Never below 0.
    pub saved_requests: u64,
    /// Bytes that did not have to be read from the store. Reused results count here and in `saved_requests`.
    pub saved_bytes: u64,
}

impl Reports {
    /// Returns the server-wide statistics.
    pub fn stats(&self) -> Stats {
        let (memory, chunks) = (self.parts.store.memory(), self.parts.store.tiers.stats());
        let (usage, disk) = (memory.usage(), self.parts.store.disk().usage());
        let (resident_footers, footer_bytes) = self.parts.footers.usage();
        let forms = self.parts.store.tiers.resident_forms();
        Stats {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            instruction_set: flightcache_piece::instruction_set().to_owned(),
            uptime_s: self.started_at.elapsed().as_secs(),
            capacity_bytes: memory.capacity_bytes(),
            reserve_bytes: memory.reserve_bytes(),
            resident_bytes: usage.resident,
            in_flight_bytes: usage.in_flight,
            streaming_bytes: usage.streaming,
            resident_chunks: forms.chunks,
            resident_encoded_bytes: forms.encoded_bytes,
            resident_parquet_bytes: forms.parquet_bytes,
            resident_arrow_bytes: forms.arrow_bytes,
            resident_footers,
            footer_bytes,
            chunks_hit: chunks.hits,
            chunks_missed: chunks.misses,
            chunks_joined: chunks.joined,
            chunks_decoded: self.parts.store.metrics().decoded_chunks.get(),
            chunks_encoded: self.parts.store.metrics().encoded_chunks.get(),
            evictions: chunks.evictions,
            disk_capacity_bytes: disk.capacity_bytes,
            disk_bytes: disk.bytes,
            disk_records: disk.records,
            disk_directories_off: disk.directories_off,
            disk_read_bytes: self.parts.store.metrics().disk_read_bytes.get(),
            disk_written_bytes: self.parts.store.metrics().disk_written_bytes.get(),
            chunks_from_disk: self.parts.store.metrics().disk_chunks.get(),
            chunks_pulled: self.parts.store.metrics().peer_chunks.get(),
            pulled_bytes: self.parts.store.metrics().peer_bytes.get(),
            store_requests: self.parts.store.metrics().store_use().requests(),
            store_bytes: self.parts.store.metrics().store_bytes.get(),
            served_bytes: self.parts.store.metrics().served_bytes.get(),
            stale_responses: self.parts.store.metrics().stale_responses.get(),
            result_capacity_bytes: self.parts.results.capacity_bytes(),
            result_bytes: self.parts.results.resident_bytes(),
            masks_reused: self.parts.results.counters(ResultKind::Mask).reused.get(),
            states_reused: self.parts.results.counters(ResultKind::States).reused.get(),
            answers_reused: self.parts.results.counters(ResultKind::Answer).reused.get(),
            results_published: ResultKind::ALL.map(|kind| self.parts.results.counters(kind).published.get()).iter().sum(),
            results_bypassed: ResultKind::ALL.map(|kind| self.parts.results.counters(kind).bypassed.get()).iter().sum(),
            scans: self.parts.store.metrics().scan_seconds.get_sample_count()
                + u64::try_from(self.parts.store.metrics().active_scans.get()).unwrap_or(0),
            values_reused: self.parts.results.counters(ResultKind::Values).reused.get(),
            indexes_used: self.parts.results.counters(ResultKind::Index).reused.get(),
            index_bytes: self.parts.store.metrics().index_bytes.get().cast_unsigned(),
            scratch: None,
            savings: self.ledger.store_use(self.parts.store.metrics()).savings(self.ledger.prices()),
            prefetch: self.prefetcher.stats(),
        }
    }

    /// Counts the reads that a reused statement result has saved, and records them in the access trace.
    pub fn count_reused_answer(&self, demand: &RequestDemand, meter: &Arc<ScanMeter>) {
        self.parts.store.usage.count_answer(meter, self.parts.scanner.next_request().1.as_ref(), demand);
    }

    /// Returns the number of chunks that each tier has served. The cost of the call does not depend on the size of the cache.
    pub fn tier_counts(&self) -> TierCounts {
        let (chunks, metrics) = (self.parts.store.tiers.stats(), self.parts.store.metrics());
        let disk = metrics.disk_chunks.get();
        let servers = metrics.peer_chunks.get().saturating_sub(metrics.moved_chunks.get());
        TierCounts {
            memory: chunks.hits,
            disk,
            servers,
            store: chunks.misses.saturating_sub(chunks.joined + disk + servers),
            saved_requests: metrics.store_use().saved_requests().max(0).cast_unsigned(),
            saved_bytes: metrics.saved_bytes.get(),
        }
    }

    /// Returns the counters from which the recommended number of nodes is computed.
    pub fn counts(&self) -> NodeCounts {
        let memory = self.parts.store.memory();
        NodeCounts {
            // Reused results count as hits. Otherwise a cluster that serves only reused results would seem idle.
            hit_bytes: self.parts.store.metrics().hit_bytes.get().saturating_add(self.parts.store.usage.reused_bytes()),
            miss_bytes: self.parts.store.metrics().miss_bytes.get(),
            evictions: self.parts.store.tiers.stats().evictions,
            sent_bytes: self.parts.store.metrics().served_bytes.get(),
            cpu: scaling::cpu_time(),
            resident_bytes: memory.usage().resident,
            capacity_bytes: memory.capacity_bytes(),
        }
    }

    /// Updates the metrics that mirror the engine's own counts, such as the usage of memory and disk.
    pub fn publish_gauges(&self) {
        self.parts.store.metrics().statement_jobs.set(flightcache_guard::open_jobs() as i64);
        self.parts.store.metrics().statement_memory_bytes.set(flightcache_guard::allocated_bytes() as i64);
        let (stats, chunks, metrics) = (self.stats(), self.parts.store.tiers.stats(), self.parts.store.metrics());
        let gauges = [
            (&metrics.capacity_bytes, stats.capacity_bytes),
            (&metrics.resident_bytes, stats.resident_bytes),
            (&metrics.in_flight_bytes, stats.in_flight_bytes),
            (&metrics.streaming_bytes, stats.streaming_bytes),
            (&metrics.resident_chunks, stats.resident_chunks),
            (&metrics.result_capacity_bytes, stats.result_capacity_bytes),
            (&metrics.result_bytes, stats.result_bytes),
            (&metrics.footer_bytes, stats.footer_bytes),
            (&metrics.resident_footers, stats.resident_footers),
            (&metrics.disk_capacity_bytes, stats.disk_capacity_bytes),
            (&metrics.disk_shortfall_bytes, self.parts.store.disk().shortfall_bytes()),
            (&metrics.disk_bytes, stats.disk_bytes),
            (&metrics.disk_records, stats.disk_records),
            (&metrics.disk_directories_off, stats.disk_directories_off),
        ];
        for (gauge, value) in gauges {
            gauge.set(value as i64);
        }
        self.parts.peers.cluster().publish_gauges(metrics);
        self.publish_scratch_gauges();
        let counters = [
            (&metrics.chunk_hits, chunks.hits),
            (&metrics.chunk_misses, chunks.misses),
            (&metrics.chunk_joins, chunks.joined),
            (&metrics.evictions, chunks.evictions),
            (&metrics.rejections, chunks.rejected),
            (&metrics.saved_requests, self.tier_counts().saved_requests),
        ];
        for (counter, value) in counters {
            counter.inc_by(value.saturating_sub(counter.get()));
        }
    }
}
