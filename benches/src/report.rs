//! The results of a benchmark run, and their rendering as one HTML file that needs no script, no network and no other file.
//!
//! ```text
//! Report ─ html (sections, tables) ─┬─ curves (measurements → lines)
//!                                   ├─ figure (title, legend) ─ plot (lines → SVG) ─ axis (ranges, ticks)
//!                                   └─ units (numbers as text)
//! ```
//!
//! Times are in milliseconds, instants in seconds. A number that is not finite is shown as a dash and left out of the plots.
//! JSON has no such number (`serde_json` writes `null`), so a report that is to be read back should hold none.

mod axis;
pub(crate) mod chart;
mod cost;
mod curves;
mod dashboard;
mod figure;
mod html;
pub mod output;
mod plot;
pub(crate) mod ranks;
mod sql;
#[cfg(test)]
mod tests;
mod units;
mod wire;

pub use cost::ResourceUsage;
pub(crate) use cost::{gib_per_dollar, statements_per_dollar};
pub use dashboard::{Dashboard, DashboardPanel, DashboardPhase, DashboardSide};
use serde::{Deserialize, Serialize};
pub(crate) use sql::{ANOTHER_RESULT, TIMED_OUT};
pub use sql::{Sql, SqlQuery, SqlScaling, SqlSide};
pub use units::servers_text;
pub use wire::{Wire, WirePoint, WireRate};

pub(crate) use self::ranks::{median, percentile};

/// Why a page could not be written.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// The plotting library refused a plot.
    #[error("cannot draw the plot '{plot}': {source}")]
    Plot { plot: String, source: Box<dyn std::error::Error + Send + Sync> },
}

/// One run of the benchmark program. A list that is empty has no section on the page.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub title: String,
    /// The time of the run, formatted for display.
    pub generated_at: String,
    /// The command line that reproduces the run.
    pub command: String,
    /// Processor, memory and system of the machine that measured.
    pub machine: String,
    /// The main findings, one sentence each.
    pub headlines: Vec<String>,
    /// Notes that a reader needs to interpret the results, one paragraph each.
    pub notes: Vec<String>,
    pub replays: Vec<Replay>,
    pub simulations: Vec<Simulation>,
    pub loads: Vec<Load>,
    pub wire: Wire,
    pub sql: Vec<Sql>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dashboard: Option<Dashboard>,
    /// The results of the benchmark that simulates clicks on a dashboard. In this `Dashboard`, each refresh stands for one
    /// click, and the phases are the first, second and later clicks of each sequence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clicks: Option<Dashboard>,
}

/// One trace, replayed against each benchmarked system.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Replay {
    pub trace: String,
    /// Number of requests that each benchmarked system received, summed over all rounds.
    pub requests: u64,
    /// Seconds between the first and the last request of the trace.
    pub span_s: f64,
    /// Number of servers that each benchmarked cache ran on.
    pub servers: u64,
    pub sides: Vec<Side>,
}

impl Replay {
    /// Returns the name of the trace, followed by the number of servers if there are several.
    pub fn title(&self) -> String {
        if self.servers > 1 { format!("{}, {} servers", self.trace, self.servers) } else { self.trace.clone() }
    }
}

/// The results of one way to serve a trace's requests: "direct", "whole-file cache" or "flightcache".
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Side {
    pub name: String,
    /// Mean response time in milliseconds.
    pub mean_ms: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// Mean response times in milliseconds, by kind of request. Each is `None` if there were no such requests.
    ///
    /// - `cold_ms`: requests that were the first to read an object.
    /// - `joined_ms`: requests that arrived while that first read was still in flight on the slowest benchmarked system.
    /// - `repeat_ms`: all later requests.
    pub cold_ms: Option<f64>,
    pub joined_ms: Option<f64>,
    pub repeat_ms: Option<f64>,
    /// Mean milliseconds that a request spent fetching from the store.
    ///
    /// The stages fetch, decode and server are disjoint. The difference between their sum and `mean_ms` is shown as the
    /// rest, which is network and client time.
    pub fetch_ms: f64,
    pub decode_ms: f64,
    pub server_ms: f64,
    /// Number of cache hits, with one lookup for each column chunk or whole file. On a benchmarked system without a cache,
    /// `hits` and `misses` are both 0.
    pub hits: u64,
    pub misses: u64,
    /// Bytes that were read from the object store.
    pub store_bytes: u64,
    pub store_requests: u64,
    /// Number of requests that failed.
    pub errors: u64,
    /// The mean response time of direct, uncached reads divided by this system's mean. A value above 1 means that this system
    /// is faster.
    pub speedup_over_direct: Option<f64>,
    /// The CPU time and memory of all rounds, or `None` if they were not measured for this system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<ResourceUsage>,
    pub responses: Vec<Response>,
}

impl Side {
    /// Returns whether this system made any cache lookups.
    pub fn caches(&self) -> bool {
        self.hits > 0 || self.misses > 0
    }

    /// Returns the fraction of cache lookups that were hits, from 0 to 1, or NaN for a benchmarked system without a cache.
    pub fn hit_rate(&self) -> f64 {
        let hits = self.hits as f64;
        hits / (hits + self.misses as f64)
    }
}

/// The timings and the outcome of one request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Response {
    /// When the request was scheduled, in seconds since the start of the trace.
    pub at_s: f64,
    pub response_ms: f64,
    pub fetch_ms: f64,
    pub decode_ms: f64,
    pub server_ms: f64,
    /// Fraction of the request's cache lookups that were hits, from 0 to 1.
    pub hit_share: f64,
    /// Whether the request succeeded. Failed requests are omitted from the curves.
    pub ok: bool,
}

/// Hit rates of eviction policies on one trace, computed without a server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Simulation {
    pub trace: String,
    /// Total bytes of the distinct items that the trace accesses.
    pub footprint_bytes: u64,
    pub points: Vec<SimulationPoint>,
    /// The results of simulating a disk tier below the memory cache.
    pub with_disk: Vec<TwoTierPoint>,
}

/// The simulated result of one rule for writing to disk, at one memory capacity and one disk capacity.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TwoTierPoint {
    /// The name of the write rule: "all loaded", "reused", "reused, spare writes", "reused, free room" or "evicted".
    pub rule: String,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    /// Fraction of the requested bytes that were hits in memory, from 0 to 1. `hit_rate` also counts the hits on disk.
    pub hit_rate_of_memory: f64,
    pub hit_rate: f64,
    /// Bytes written to disk for each byte that was a hit on disk, or `None` if there were no such hits.
    pub written_per_hit: Option<f64>,
    /// Fraction of the bytes in memory that are also on disk at the end of the trace, and so would survive a crash.
    pub share_kept: f64,
}

/// The simulated hit rates of one eviction policy at one capacity.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SimulationPoint {
    /// The name of the policy, such as "LRU", "segmented LRU" or "Belady".
    pub policy: String,
    /// The capacity as a fraction of the trace's footprint. At 1, everything fits.
    pub capacity_share: f64,
    pub capacity_bytes: u64,
    /// Fraction of the requests that had no cache miss, from 0 to 1.
    pub hit_rate_by_requests: f64,
    /// Fraction of the requested bytes that were cache hits, from 0 to 1.
    pub hit_rate_by_bytes: f64,
}

/// The results of one load test, with a step for each offered rate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// The URL of the server.
    pub url: String,
    /// Number of columns that each request read.
    pub columns: u64,
    /// Number of servers, if the benchmark started them itself.
    pub servers: u64,
    pub steps: Vec<LoadStep>,
}

/// The results of offering one fixed rate of requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LoadStep {
    /// The scheduled rate in requests per second. `achieved_per_s` is the rate of successful responses.
    pub offered_per_s: f64,
    pub achieved_per_s: f64,
    pub requests: u64,
    pub errors: u64,
    /// Median response time in milliseconds. All response times are measured from the request's scheduled time.
    pub p50_ms: f64,
    pub p90_ms: f64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    pub max_ms: f64,
    /// Record batches received, in megabytes (10⁶ bytes) a second.
    pub mb_per_s: f64,
    /// The 99th percentile of how late the load generator sent requests, in milliseconds.
    pub late_p99_ms: f64,
}

impl Report {
    /// Renders the report as a complete, self-contained HTML page.
    pub fn to_html(&self) -> Result<String, ReportError> {
        Ok(html::page(self)?.into_string())
    }
}
