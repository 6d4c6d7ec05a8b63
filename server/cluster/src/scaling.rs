//! Recommends a number of nodes for the cluster, from the measurements of one node.
//!
//! Each node assumes that it is typical: slots are distributed by hash, so if one node is overloaded, all nodes roughly
//! are. The node computes three ratios of demand to capacity, over at most the last [`WINDOW`]:
//!
//! - Memory. If chunks are being evicted and more than a tenth of the requested bytes miss, the ratio is one plus the
//!   miss ratio. Otherwise the ratio is the bytes used, divided by 90 % of the capacity.
//! - CPU time and bytes sent. Each is divided by 70 % of what is available, which leaves room for bursts.
//!
//! The recommendation is the highest ratio times the current number of nodes, and at most twice that number. The gauge
//! holds the highest recommendation within the window, so it rises immediately and falls slowly.

use std::collections::VecDeque;
use std::time::Duration;

/// Interval at which a node samples its counters.
pub const INTERVAL: Duration = Duration::from_secs(15);
/// The period over which memory use is measured, and for which a recommendation is held.
pub const WINDOW: Duration = Duration::from_mins(10);
/// Fraction of the memory capacity that the working set may fill.
const FULL: f64 = 0.9;
/// Target utilization of the CPU and the network, as a fraction.
const BUSY: f64 = 0.7;
/// Fraction of the requested bytes that may miss while chunks are being evicted, before more nodes are recommended.
const MISSING: f64 = 0.1;
/// Number of sampling intervals over which CPU and network use are averaged. Together they last one minute.
const LOOKS: usize = 4;

/// A sample of a node's counters. They are cumulative since the node started, unless a field says otherwise.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeCounts {
    /// Bytes served from the cache: the cached size of the chunks that were found in memory, plus the Parquet bytes that did not
    /// have to be read because a query result was reused.
    pub hit_bytes: u64,
    /// Bytes of chunks that were loaded from the store, measured by their size in memory.
    pub miss_bytes: u64,
    pub evictions: u64,
    pub sent_bytes: u64,
    pub cpu: Duration,
    /// Bytes that are currently resident in memory.
    pub resident_bytes: u64,
    /// The current memory capacity in bytes.
    pub capacity_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct NodeResources {
    pub cores: f64,
    /// The node's network bandwidth in bytes per second, or `None` if it is unknown.
    pub network: Option<f64>,
}

/// Recommends a number of nodes, based on this node's recent samples and recommendations.
#[derive(Debug)]
pub struct ScalingAdvisor {
    means: NodeResources,
    /// The samples within the window that were taken since the number of nodes last changed.
    counted: VecDeque<NodeCounts>,
    nodes: u32,
    recommended: VecDeque<u32>,
}

impl ScalingAdvisor {
    /// Creates an advisor with no samples, for a node with the given resources.
    pub fn new(means: NodeResources) -> Self {
        Self { means, counted: VecDeque::new(), nodes: 0, recommended: VecDeque::new() }
    }

    /// Adds a sample, which the caller takes once per [`INTERVAL`], and returns the recommended number of nodes.
    /// `nodes` is the current number of nodes.
    pub fn recommend(&mut self, counts: NodeCounts, nodes: u32) -> u32 {
        if std::mem::replace(&mut self.nodes, nodes) != nodes {
            // Samples and recommendations from a cluster of another size do not apply to the current size.
            self.counted.clear();
            self.recommended.clear();
        }
        let looks = (WINDOW.as_secs() / INTERVAL.as_secs()) as usize;
        self.counted.push_back(counts);
        if self.counted.len() > looks + 1 {
            self.counted.pop_front();
        }
        let wanted = (f64::from(nodes) * self.memory().max(self.load())).ceil();
        let wanted = (wanted as u32).clamp(1, nodes.saturating_mul(2).max(1));
        self.recommended.push_back(wanted);
        if self.recommended.len() > looks {
            self.recommended.pop_front();
        }
        self.recommended.iter().copied().max().unwrap_or(1)
    }

    /// Returns the ratio of the working set to the usable memory. A value above 1 means that more memory is needed.
    fn memory(&self) -> f64 {
        let (Some(first), Some(last)) = (self.counted.front(), self.counted.back()) else { return 0.0 };
        let hit = last.hit_bytes.saturating_sub(first.hit_bytes);
        let missed = last.miss_bytes.saturating_sub(first.miss_bytes);
        let used = (hit + missed) as f64;
        let missing = if used > 0.0 { missed as f64 / used } else { 0.0 };
        if last.evictions > first.evictions && missing > MISSING {
            return 1.0 + missing;
        }
        // `used` overestimates the working set, because it counts a chunk again on each access. Cap it at the bytes that are
        // actually cached.
        (used.min(last.resident_bytes as f64) / (last.capacity_bytes.max(1) as f64 * FULL)).min(1.0)
    }

    /// Returns the higher of the CPU and network utilizations, relative to the target utilization.
    fn load(&self) -> f64 {
        let Some(last) = self.counted.back() else { return 0.0 };
        let looks = LOOKS.min(self.counted.len() - 1);
        if looks == 0 {
            return 0.0;
        }
        let first = &self.counted[self.counted.len() - 1 - looks];
        let seconds = INTERVAL.as_secs_f64() * looks as f64;
        let cpu = last.cpu.saturating_sub(first.cpu).as_secs_f64() / seconds / self.means.cores.max(1.0);
        let sent = last.sent_bytes.saturating_sub(first.sent_bytes) as f64 / seconds;
        let network = self.means.network.map_or(0.0, |network| sent / network.max(1.0));
        cpu.max(network) / BUSY
    }
}

/// Returns the CPU time of this process, or zero if the system does not report it.
pub fn cpu_time() -> Duration {
    flightcache_guard::process_cpu_time()
}

/// Returns the speed of this host's fastest network interface in bytes per second, as Linux reports it.
pub fn network() -> Option<f64> {
    let interfaces = std::fs::read_dir("/sys/class/net").ok()?;
    let speed = |path: std::path::PathBuf| std::fs::read_to_string(path.join("speed")).ok()?.trim().parse::<f64>().ok();
    let fastest = interfaces.flatten().filter_map(|interface| speed(interface.path())).filter(|mbits| *mbits > 0.0);
    fastest.reduce(f64::max).map(|mbits| mbits * 1e6 / 8.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn scaling() -> ScalingAdvisor {
        ScalingAdvisor::new(NodeResources { cores: 4.0, network: Some(1e9) })
    }

    /// Returns the counts of an idle node whose memory is full.
    fn full() -> NodeCounts {
        NodeCounts { resident_bytes: 8 * GIB, capacity_bytes: 8 * GIB, ..NodeCounts::default() }
    }

    /// Returns the counts of a full node after `looks` samples, in each of which half of the bytes were missing.
    fn thrashing(looks: u64) -> NodeCounts {
        NodeCounts { hit_bytes: GIB * looks, miss_bytes: GIB * looks, evictions: 50 * looks, ..full() }
    }

    /// Returns the recommendation for a cluster of three after `looks` samples, between which the counters grow by
    /// `more`.
    fn after(looks: u32, more: NodeCounts) -> u32 {
        let mut scaling = scaling();
        let counts = |look: u32| NodeCounts {
            hit_bytes: more.hit_bytes * u64::from(look),
            miss_bytes: more.miss_bytes * u64::from(look),
            evictions: more.evictions * u64::from(look),
            sent_bytes: more.sent_bytes * u64::from(look),
            cpu: more.cpu * look,
            ..more
        };
        (0..looks).map(|look| scaling.recommend(counts(look), 3)).last().unwrap()
    }

    #[test]
    fn what_fits_and_is_not_busy_stays() {
        let full = NodeCounts { hit_bytes: GIB, ..full() };
        assert_eq!(after(40, full), 3, "full, and all that is asked for is there");
        let turning_over = NodeCounts { miss_bytes: GIB / 20, evictions: 10, ..full };
        assert_eq!(after(40, turning_over), 3, "a few misses are what an LRU is for");
    }

    #[test]
    fn what_does_not_fit_wants_more() {
        let thrashing = thrashing(1);
        assert_eq!(after(8, thrashing), 5, "half of it is missing");
        let cold = NodeCounts { evictions: 0, ..thrashing };
        assert_eq!(after(8, cold), 3, "that it is missing at first says nothing");
        let nothing_stays = NodeCounts { hit_bytes: 0, ..thrashing };
        assert_eq!(after(8, nothing_stays), 6, "no more than twice at once");
    }

    #[test]
    fn what_is_busy_wants_more() {
        let idle = NodeCounts { resident_bytes: GIB, capacity_bytes: 8 * GIB, ..NodeCounts::default() };
        assert_eq!(after(8, NodeCounts { cpu: Duration::from_secs(54), ..idle }), 4, "90 % of four processors");
        assert_eq!(after(8, NodeCounts { sent_bytes: 15 * 1_000_000_000, ..idle }), 5, "all of the network");
        assert_eq!(after(8, NodeCounts { cpu: Duration::from_secs(30), ..idle }), 3, "half");
    }

    #[test]
    fn once_there_are_as_many_as_were_recommended_it_stays() {
        let mut scaling = scaling();
        let wanted = (0..8).map(|look| scaling.recommend(thrashing(look), 3)).last().unwrap();
        // From here on, every request is a hit.
        let calm = |look: u64| NodeCounts { hit_bytes: thrashing(7).hit_bytes + GIB * look, ..thrashing(7) };
        for look in 0..10 {
            assert!(scaling.recommend(calm(look), wanted) <= wanted);
        }
    }

    #[test]
    fn it_falls_slowly() {
        let idle = full();
        assert_eq!(after(1, idle), 1, "nothing was ever asked");
        let mut scaling = scaling();
        let busy = |look: u32| NodeCounts { cpu: Duration::from_secs(54) * look, ..idle };
        for look in 0..5 {
            scaling.recommend(busy(look), 3);
        }
        for _ in 0..39 {
            assert_eq!(scaling.recommend(busy(4), 3), 4);
        }
        // Load is averaged over a minute, so the high recommendation lasts for one more minute of samples.
        let after = (0..LOOKS).map(|_| scaling.recommend(busy(4), 3)).last();
        assert_eq!(after, Some(1), "once the window has passed");
    }
}
