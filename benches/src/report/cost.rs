//! Computes how much work a dollar buys, by pricing the CPU time, memory and store requests that a benchmark has measured.
//!
//! The method and its limits are in `docs/benchmarks/README.md#work-for-a-dollar`.

use serde::{Deserialize, Serialize};

use super::units::{count, number};
use super::{Replay, SqlSide};

const DOLLARS_PER_CPU_HOUR: f64 = 0.04;
const DOLLARS_PER_GIB_HOUR: f64 = 0.0045;
const DOLLARS_PER_MILLION_REQUESTS: f64 = 0.4;
const SECONDS_PER_HOUR: f64 = 3_600.0;
const BYTES_PER_GIB: f64 = (1_u64 << 30) as f64;

/// The CPU time and the memory that a measured workload used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// CPU time of the clients and the server, in seconds.
    pub cpu_s: f64,
    /// Memory in GiB, multiplied by the seconds for which it was held.
    pub memory_gib_s: f64,
}

impl ResourceUsage {
    /// Adds a period of `elapsed_s` seconds that used `cpu_s` seconds of CPU time and held `memory_bytes`.
    pub(crate) fn add_period(&mut self, elapsed_s: f64, cpu_s: f64, memory_bytes: u64) {
        self.cpu_s += cpu_s;
        self.memory_gib_s += memory_bytes as f64 / BYTES_PER_GIB * elapsed_s;
    }

    /// Returns the price of this usage plus that of `store_requests`.
    fn dollars(self, store_requests: u64) -> f64 {
        (self.cpu_s * DOLLARS_PER_CPU_HOUR + self.memory_gib_s * DOLLARS_PER_GIB_HOUR) / SECONDS_PER_HOUR
            + store_requests as f64 * DOLLARS_PER_MILLION_REQUESTS / 1e6
    }

    /// Returns a sentence with the amount of `work`, counted in `unit`, that a dollar buys, and the measurements behind it.
    fn sentence(self, label: &str, work: f64, unit: &str, store_requests: u64) -> String {
        format!(
            "Work for a dollar, {label}: {} {unit} (measured: {} CPU seconds, {} GiB-seconds, {} store requests).",
            number(work / self.dollars(store_requests)),
            number(self.cpu_s),
            number(self.memory_gib_s),
            count(store_requests),
        )
    }
}

/// Returns report notes that state how many warm-cache statements each engine runs per dollar. `sides` pairs each engine's
/// results with its memory in bytes.
///
/// Only the queries that succeeded on all of `sides` count, so that every engine is priced for the same work.
pub(crate) fn statements_per_dollar(sides: &[(&SqlSide, u64)]) -> Vec<String> {
    let succeeded_everywhere = |at: usize| sides.iter().all(|(side, _)| side.queries[at].failure.is_none());
    with_prices(sides.iter().map(|(side, memory_bytes)| {
        let mut usage = ResourceUsage::default();
        let mut statements = 0.0;
        let mut store_requests = 0;
        for (_, query) in side.queries.iter().enumerate().filter(|(at, _)| succeeded_everywhere(*at)) {
            usage.add_period(query.warm_ms / 1e3, query.warm_cpu_ms / 1e3, *memory_bytes);
            statements += 1.0;
            store_requests += query.last_store_requests;
        }
        usage.sentence(&side.name, statements, "warm statements", store_requests)
    }))
}

/// Returns report notes that state the GiB served per dollar, for each trace and each system whose resource usage was measured.
///
/// The work of a trace is the number of Parquet bytes that the uncached baseline read from the store. A trace has no note if
/// that baseline did not run, or if any request failed.
pub(crate) fn gib_per_dollar(replays: &[Replay]) -> Vec<String> {
    let complete = replays.iter().filter(|replay| replay.sides.iter().all(|side| side.errors == 0));
    with_prices(complete.flat_map(|replay| {
        let direct = replay.sides.iter().find(|side| side.name == "direct");
        replay.sides.iter().filter_map(move |side| {
            let gib = direct?.store_bytes as f64 / BYTES_PER_GIB;
            Some(side.usage?.sentence(&format!("{}, {}", replay.title(), side.name), gib, "GiB of Parquet", side.store_requests))
        })
    }))
}

/// Collects `sentences`, and appends a sentence that states the prices unless there are none.
fn with_prices(sentences: impl Iterator<Item = String>) -> Vec<String> {
    let mut notes: Vec<String> = sentences.collect();
    if !notes.is_empty() {
        notes.push(format!(
            "Assumed prices: ${DOLLARS_PER_CPU_HOUR} per CPU hour, ${DOLLARS_PER_GIB_HOUR} per GiB of memory per hour, and \
             ${DOLLARS_PER_MILLION_REQUESTS:.2} per million store requests. Idle cores are not charged."
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Side, SqlQuery};

    #[test]
    fn cpu_time_memory_and_requests_add_up() {
        let mut usage = ResourceUsage::default();
        usage.add_period(3_600.0, 7_200.0, 8 << 30);
        usage.add_period(1_800.0, 3_600.0, 4 << 30);
        // 3 CPU hours, 10 GiB-hours and half a million requests.
        assert!((usage.dollars(500_000) - (0.12 + 0.045 + 0.2)).abs() < 1e-9);
    }

    #[test]
    fn a_query_that_failed_on_one_side_is_priced_on_none() {
        // $0.04 for the CPU hour and $0.06 for the requests. 20 GiB for the two hours add $0.18.
        let query = SqlQuery { warm_ms: 7.2e6, warm_cpu_ms: 3.6e6, last_store_requests: 150_000, ..SqlQuery::default() };
        let failed = SqlQuery { failure: Some("timed out".into()), ..SqlQuery::default() };
        let plain = SqlSide { name: "plain".into(), queries: vec![query.clone(), SqlQuery::default()] };
        let server = SqlSide { name: "server".into(), queries: vec![query, failed] };
        let notes = statements_per_dollar(&[(&plain, 0), (&server, 20 << 30)]);
        assert!(notes[0].contains("plain: 10.0 warm statements"), "{notes:?}");
        assert!(notes[1].contains("server: 3.57 warm statements"), "{notes:?}");
        assert!(notes[2].contains("$0.40 per million"), "{notes:?}");
    }

    #[test]
    fn a_cache_is_credited_with_the_bytes_that_direct_reads_need() {
        let usage = Some(ResourceUsage { cpu_s: 3_600.0, memory_gib_s: 0.0 });
        let direct = Side { name: "direct".into(), store_bytes: 2 << 30, store_requests: 150_000, usage, ..Side::default() };
        let cache = Side { name: "cache".into(), usage, ..Side::default() };
        let notes = |sides| gib_per_dollar(&[Replay { sides, ..Replay::default() }]);
        let both = notes(vec![direct.clone(), cache.clone()]);
        assert!(both[0].contains("direct: 20.0 GiB") && both[1].contains("cache: 50.0 GiB"), "{both:?}");
        assert!(notes(vec![cache.clone()]).is_empty());
        assert!(notes(vec![direct, Side { errors: 1, ..cache }]).is_empty());
    }

    #[test]
    fn a_report_without_usage_can_be_read() {
        let json = serde_json::to_string(&Side::default()).unwrap();
        assert!(!json.contains("usage"));
        assert_eq!(serde_json::from_str::<Side>(&json).unwrap().usage, None);
    }
}
