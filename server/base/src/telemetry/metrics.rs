//! Every metric: its name, unit, labels and meaning.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};

use super::store_use::StoreUse;

/// The histogram buckets for stage latencies, as start in seconds, factor and count. They double from 50 µs to 26 s.
const STAGE_BUCKETS: (f64, f64, usize) = (50e-6, 2.0, 20);

macro_rules! metrics {
    (
        counters { $($(#[$counter_attribute:meta])* $counter:ident: $counter_name:literal, $counter_help:literal;)* }
        labelled { $($(#[$labelled_attribute:meta])* $labelled:ident[$($label:literal),*]: $labelled_name:literal, $labelled_help:literal;)* }
        gauges { $($(#[$gauge_attribute:meta])* $gauge:ident: $gauge_name:literal, $gauge_help:literal;)* }
        labelled_gauges { $($(#[$labelled_gauge_attribute:meta])* $labelled_gauge:ident[$($gauge_label:literal),*]: $labelled_gauge_name:literal, $labelled_gauge_help:literal;)* }
        histograms { $($histogram:ident: $histogram_name:literal, $histogram_help:literal;)* }
    ) => {
        /// All metrics of one server, in a registry of its own.
        #[derive(Debug)]
        pub struct Metrics {
            registry: Registry,
            /// Object store usage that belongs to no request, and has not yet been added to the per-user totals.
            pub(super) unpaid_store_use: Arc<Mutex<StoreUse>>,
            $(#[doc = $counter_help] $(#[$counter_attribute])* pub $counter: IntCounter,)*
            $(#[doc = $labelled_help] $(#[$labelled_attribute])* pub $labelled: IntCounterVec,)*
            $(#[doc = $gauge_help] $(#[$gauge_attribute])* pub $gauge: IntGauge,)*
            $(#[doc = $labelled_gauge_help] $(#[$labelled_gauge_attribute])* pub $labelled_gauge: IntGaugeVec,)*
            $(#[doc = $histogram_help] pub $histogram: Histogram,)*
        }

        impl Metrics {
            /// Creates and registers all metrics. Fails only if two metrics share a name.
            pub fn new() -> Result<Self, prometheus::Error> {
                let registry = Registry::new();
                $(let $counter = IntCounter::new($counter_name, $counter_help)?; registry.register(Box::new($counter.clone()))?;)*
                $(let $labelled = IntCounterVec::new(Opts::new($labelled_name, $labelled_help), &[$($label),*])?; registry.register(Box::new($labelled.clone()))?;)*
                $(let $gauge = IntGauge::new($gauge_name, $gauge_help)?; registry.register(Box::new($gauge.clone()))?;)*
                $(let $labelled_gauge = IntGaugeVec::new(Opts::new($labelled_gauge_name, $labelled_gauge_help), &[$($gauge_label),*])?; registry.register(Box::new($labelled_gauge.clone()))?;)*
                $(
                    let buckets = prometheus::exponential_buckets(STAGE_BUCKETS.0, STAGE_BUCKETS.1, STAGE_BUCKETS.2)?;
                    let $histogram = Histogram::with_opts(HistogramOpts::new($histogram_name, $histogram_help).buckets(buckets))?;
                    registry.register(Box::new($histogram.clone()))?;
                )*
                Ok(Self { registry, unpaid_store_use: Arc::default(), $($counter,)* $($labelled,)* $($gauge,)* $($labelled_gauge,)* $($histogram,)* })
            }
        }
    };
}

metrics! {
    counters {
        served_bytes: "flightcache_served_bytes_total", "Encoded bytes sent to clients";
        served_rows: "flightcache_served_rows_total", "Rows sent to clients";
        hit_bytes: "flightcache_chunk_hit_bytes_total", "Bytes of chunks found in memory, in their cached encoding";
        miss_bytes: "flightcache_chunk_miss_bytes_total", "Parquet bytes of chunks that had to be read from the store";
        saved_bytes: "flightcache_store_bytes_saved_total", "Bytes that the store would have served without the cache: memory, disks, other servers or reused results had them";
        saved_requests: "flightcache_store_requests_saved_total", "Store requests saved: those needed without the cache, minus the reads and listings sent. It never decreases";
        needed_requests: "flightcache_store_requests_needed_total", "Reads that the requested column chunks would have taken without the cache";
        needed_bytes: "flightcache_store_bytes_needed_total", "Bytes of those reads";
        store_requests: "flightcache_store_requests_total", "Reads sent to object stores, retries not counted";
        store_http_requests: "flightcache_store_http_requests_total", "HTTP requests sent to object stores, retries and listings counted";
        store_bytes: "flightcache_store_bytes_total", "Bytes read from object stores";
        owner_answers: "flightcache_owner_answers_total", "Responses in which other owners read rows, states or top rows for users of this server";
        stage_tasks: "flightcache_stage_tasks_total", "Parts of SQL statements that this node ran, for itself and for others";
        stage_reads: "flightcache_stage_reads_total", "Calls by which other nodes asked for the rows of this node's parts of SQL statements";
        statement_retries: "flightcache_statement_retries_total", "Runs of SQL statements that ran out of memory, and were repeated with operators that spill";
        stage_bytes: "flightcache_stage_bytes_total", "Bytes that this node took from other nodes' parts of SQL statements";
        peer_chunks: "flightcache_peer_chunks_total", "Chunks that came from other servers of the cluster instead of the store";
        moved_chunks: "flightcache_moved_chunks_total", "Chunks that moved here from other servers in the background, because this node became their owner";
        peer_bytes: "flightcache_peer_bytes_total", "Bytes that came from other servers of the cluster: arrays, Parquet, footers";
        cross_zone_bytes: "flightcache_cross_zone_bytes_total", "Bytes of requests from nodes and clients that name another zone, and of their responses";
        peer_refusals: "flightcache_peer_refusals_total", "Row groups and footers that were not requested from other servers, because the wait for --peer-bandwidth was too long";
        chunk_hits: "flightcache_chunk_hits_total", "Chunk look-ups that hit";
        chunk_misses: "flightcache_chunk_misses_total", "Chunk look-ups that missed, joined loads included";
        chunk_joins: "flightcache_chunk_joins_total", "Chunk look-ups that joined a load under way";
        decoded_chunks: "flightcache_decoded_chunks_total", "Times a chunk was decoded from Parquet pages for the rows of a response";
        encoded_chunks: "flightcache_encoded_chunks_total", "Chunks that were encoded because a second request used them";
        evictions: "flightcache_cache_evictions_total", "Chunks evicted for space";
        rejections: "flightcache_cache_rejections_total", "Loaded chunks that were not kept";
        disk_read_bytes: "flightcache_disk_read_bytes_total", "Bytes of records read from disk";
        disk_written_bytes: "flightcache_disk_written_bytes_total", "Bytes of records written to disk, those copied before their segment was removed included";
        prefetch_checks: "flightcache_prefetch_checks_total", "Checks of remembered tables for new files";
        prefetch_bytes: "flightcache_prefetch_bytes_total", "Bytes that prefetching has read from stores";
        prefetch_row_groups: "flightcache_prefetch_row_groups_total", "Row groups that were prefetched, counted once for each remembered scan";
        prefetch_used_row_groups: "flightcache_prefetch_used_row_groups_total", "Prefetched row groups whose scan a user has run since";
        disk_chunks: "flightcache_disk_chunks_total", "Chunks that came from disk instead of the store";
        store_retries: "flightcache_store_retries_total", "Answers of object stores that are retried: 5xx, 408, 429 and broken connections";
        store_throttled: "flightcache_store_throttled_total", "Responses with which object stores asked for fewer requests: 503 and 429";
        stale_responses: "flightcache_stale_responses_total", "Calls served from the cache beyond their freshness bound, because revalidation failed or took too long; planning and reading count as one each";
        row_groups_pruned: "flightcache_row_groups_pruned_total", "Row groups skipped before all of their columns were read";
        written_bytes: "flightcache_written_bytes_total", "Parquet bytes of committed puts, without redundancy";
        scratch_repaired_bytes: "flightcache_scratch_repaired_bytes_total", "Bytes of scratch shards that this node rebuilt or handed over";
        scratch_damaged_shards: "flightcache_scratch_damaged_shards_total", "Scratch shards of this node that it found damaged or missing";
        scratch_decoded_stripes: "flightcache_scratch_decoded_stripes_total", "Stripes of which this node had to compute a block, for a read or a repair";
        cluster_view_changes: "flightcache_cluster_view_changes_total", "Times the slot map changed as this node sees it";
        gossip_refused: "flightcache_gossip_refused_total", "Gossip messages of other clusters, without the cluster's secret or sent again, and answers that were not asked for";
        log_lines_dropped: "flightcache_log_lines_dropped_total", "Log lines that were dropped because standard error was not read fast enough";
        record_dropped: "flightcache_record_dropped_total", "Requests missing from the access trace, in whole or from some point on";
        spans_dropped: "flightcache_spans_dropped_total", "Spans that the OpenTelemetry collector rejected, or did not accept in time";
    }
    labelled {
        store_verbs["verb"]: "flightcache_store_billed_requests_total", "Requests to stores with their retries, by what they cost: read, list, write or delete";
        store_free_verbs["verb"]: "flightcache_store_waived_requests_total", "Billed requests that have no price: reads of local files, failed connections, and errors that the store does not charge for";
        disk_errors["operation"]: "flightcache_disk_errors_total", "What went wrong with disks: reads and writes that failed, records that were damaged";
        disk_skipped["reason"]: "flightcache_disk_skipped_total", "Chunks on disk that were read elsewhere: the disk is slower than the store, or did not answer";
        peer_pulls["ask", "status"]: "flightcache_peer_pulls_total", "Row groups and footers asked of other servers, by what was asked and how it ended";
        slot_touched_bytes["slots"]: "flightcache_slot_touched_bytes_total", "Bytes of chunks that were asked for, by range of slots; 64 KiB more for each request";
        results_reused["kind"]: "flightcache_results_reused_total", "Results that were not computed again: masks, states, top rows, values and indexes of row groups, and whole answers";
        results_published["kind"]: "flightcache_results_published_total", "Results that were computed and offered to the cache";
        results_bypassed["kind"]: "flightcache_results_bypassed_total", "Results that were computed and were too large to cache";
        plans_reused["step"]: "flightcache_plans_reused_total", "Steps of planning that statements took from an earlier one of their shape: analysis or operators";
        statements_stopped["cause"]: "flightcache_statements_stopped_total", "SQL statements that were stopped while they were planned or ran: for their memory, their timeout, or a cancellation";
        writes["operation", "status"]: "flightcache_writes_total", "Puts and deletes that ended, with ok or the kind of their error";
        requests["method", "status"]: "flightcache_requests_total", "Requests answered, by Flight method and gRPC status";
    }
    gauges {
        capacity_bytes: "flightcache_cache_capacity_bytes", "Capacity of the chunk cache";
        resident_bytes: "flightcache_cache_resident_bytes", "Bytes of resident chunks";
        in_flight_bytes: "flightcache_cache_in_flight_bytes", "Bytes reserved by loads under way";
        streaming_bytes: "flightcache_cache_streaming_bytes", "Bytes of evicted chunks that streams still hold";
        resident_chunks: "flightcache_cache_resident_chunks", "Resident chunks";
        result_capacity_bytes: "flightcache_result_capacity_bytes", "The share of the capacity that reusable results may take; 0 if reuse is off";
        result_bytes: "flightcache_result_resident_bytes", "Bytes of resident reusable results";
        index_bytes: "flightcache_index_resident_bytes", "Bytes of resident reusable results that are indexes built for look-ups";
        pin_capacity_bytes: "flightcache_pin_capacity_bytes", "The share of the capacity that warm rules may pin";
        pinned_bytes: "flightcache_pinned_bytes", "Bytes of chunks and footers that warm rules have pinned in memory";
        left_to_move_bytes: "flightcache_left_to_move_bytes", "Bytes in memory and on disk that this node has yet to move to their owners";
        footer_bytes: "flightcache_footer_resident_bytes", "Bytes of resident footers";
        resident_footers: "flightcache_footer_resident", "Resident footers";
        disk_capacity_bytes: "flightcache_disk_capacity_bytes", "Capacity of the disk cache";
        disk_shortfall_bytes: "flightcache_disk_shortfall_bytes", "Bytes of the configured disk capacity that the devices have no room for";
        disk_bytes: "flightcache_disk_bytes", "Bytes of finished segments on disk";
        disk_records: "flightcache_disk_records", "Chunks and footers on disk";
        disk_directories_off: "flightcache_disk_directories_off", "Directories that are not read from or not written to, since that keeps failing";
        recommended_nodes: "flightcache_recommended_nodes", "Nodes the cluster should have, as this one sees it: by working set, hit rate, processors and network";
        connections: "flightcache_connections", "Connections of clients to the Flight port and the Unix socket";
        active_scans: "flightcache_active_scans", "Scans being streamed";
        active_statements: "flightcache_active_statements", "SQL statements being streamed";
        stage_plans: "flightcache_stage_plans", "Parts of SQL statements whose plans are in memory: running, or ended and not freed yet";
        active_puts: "flightcache_active_puts", "Puts in flight";
        scratch_capacity_bytes: "flightcache_scratch_capacity_bytes", "This node's quota for scratch shards; 0 if scratch datasets are off";
        scratch_data_bytes: "flightcache_scratch_data_bytes", "Bytes of this node's data shards and first copies";
        scratch_stored_bytes: "flightcache_scratch_stored_bytes", "Bytes of all of this node's scratch shards, with parity and further copies";
        statement_jobs: "flightcache_statement_jobs", "Statements, their parts for other nodes and filters of scans that have threads or memory, stopped ones included";
        statement_memory_bytes: "flightcache_statement_memory_bytes", "Bytes that statements and filters have allocated and not freed, estimated from a sample";
        sources_failing: "flightcache_sources_failing", "Sources whose store is down, or that failed their check at the start and have not been read since";
        config_reload_failed: "flightcache_config_reload_failed", "1 while the configuration cannot be reloaded, so that the previous tokens and roles stay valid";
        certificate_expiry: "flightcache_certificate_expiry_timestamp_seconds", "When the server's TLS certificate expires, in seconds since 1970; 0 without TLS";
        cluster_epoch: "flightcache_cluster_epoch", "Epoch of the slot map";
        cluster_nodes_differing: "flightcache_cluster_nodes_differing", "Nodes whose version or settings differ from this one's";
        cluster_slots_preferred: "flightcache_cluster_slots_preferred", "Slots this node is the preferred owner of";
        cluster_slots_owned: "flightcache_cluster_slots_owned", "Slots this node is an owner of";
    }
    labelled_gauges {
        scratch_datasets["health"]: "flightcache_scratch_datasets", "Scratch datasets of the whole cluster as this node sees them, by health";
        warm_bytes["rule", "kind"]: "flightcache_warm_bytes", "This node's part of a warm rule's table: wanted, resident, pinned, on disk, pending, and unfit for lack of room";
        warm_behind_seconds["rule"]: "flightcache_warm_behind_seconds", "The age of the newest listing of a warm rule's table that this node has loaded";
        warm_interval_seconds["rule"]: "flightcache_warm_interval_seconds", "The time between two listings of a warm rule's table, which is its `every`";
        warm_failing["rule"]: "flightcache_warm_failing", "1 while a warm rule's table cannot be listed, or this node cannot load its part";
        nodes_set_aside["node", "reason"]: "flightcache_nodes_set_aside", "1 for each node that this one has set aside, as unreachable, silent, slow or `lacks_store`";
        cluster_nodes["state"]: "flightcache_cluster_nodes", "Nodes that this node sees, by state";
    }
    histograms {
        plan_seconds: "flightcache_plan_seconds", "Time to plan a scan: listings, footers, pruning";
        fetch_seconds: "flightcache_fetch_seconds", "Time of one read from an object store, retries included";
        peer_wait_seconds: "flightcache_peer_wait_seconds", "Time that a request to another server for a row group waited for --peer-bandwidth";
        decode_seconds: "flightcache_decode_seconds", "Time to decode one column chunk";
        filter_seconds: "flightcache_filter_seconds", "Time to evaluate a filter over one row group";
        encode_seconds: "flightcache_encode_seconds", "Time to encode one batch";
        first_batch_seconds: "flightcache_first_batch_seconds", "Time from request to the first batch";
        scan_seconds: "flightcache_scan_seconds", "Time from request to the end of a scan";
        statement_seconds: "flightcache_statement_seconds", "Time from request to the end of a SQL statement";
    }
}

impl Metrics {
    /// Renders all metrics in the Prometheus text format.
    pub fn render(&self) -> Result<String, String> {
        TextEncoder::new().encode_to_string(&self.registry.gather()).map_err(|e| e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_prefixed() {
        let metrics = Metrics::new().unwrap();
        metrics.requests.with_label_values(&["do_get", "ok"]).inc();
        metrics.cluster_nodes.with_label_values(&["active"]).set(1);
        let families = metrics.registry.gather();
        let names: std::collections::HashSet<_> = families.iter().map(|family| family.name().to_owned()).collect();
        assert_eq!(names.len(), families.len());
        assert!(names.iter().all(|name| name.starts_with("flightcache_")));
        assert!(metrics.render().unwrap().contains("flightcache_requests_total{method=\"do_get\",status=\"ok\"} 1"));
    }
}
