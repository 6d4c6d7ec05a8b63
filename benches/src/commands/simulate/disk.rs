//! Simulates a memory tier over a disk tier, and compares the disk admission rules at each pair of capacities.

use std::str::FromStr;

use bytesize::ByteSize;
use comfy_table::Table;
use flightcache_server::Settings;
use flightcache_traces::{Trace, footprint_bytes, simulate};

use super::{DiskRule, Options, SegmentedLru, TwoTiers, percent, size};
use crate::report::output::framed_table;
use crate::report::{Simulation, TwoTierPoint};

/// The legend that is printed below the tables.
pub(super) const LEGEND: &str = "\
hits: by bytes, in percent, in memory, then in memory or on disk by what is written there / bytes written to disk for each byte found there /
bytes in memory of which a crash at the end leaves a copy on disk, in percent";

/// The capacity of the simulated disk.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DiskCapacity {
    /// An absolute capacity in bytes.
    Bytes(ByteSize),
    /// A capacity in percent of the trace's footprint.
    Footprint(f64),
}

impl DiskCapacity {
    fn bytes(self, footprint_bytes: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes.as_u64(),
            Self::Footprint(percent) => (footprint_bytes as f64 * percent / 100.0) as u64,
        }
    }
}

impl FromStr for DiskCapacity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.strip_suffix('%') {
            Some(text) => percent(text).map(Self::Footprint),
            None => text.parse().map(Self::Bytes),
        }
    }
}

/// Simulates `trace` with each disk admission rule at each pair of memory and disk capacities. `percents` gives the memory
/// capacities as percentages of the trace's footprint.
pub(super) fn measure(name: String, trace: &Trace, percents: &[f64], options: &Options) -> Simulation {
    let footprint_bytes = footprint_bytes(trace);
    let slots = SegmentedLru::slots(trace);
    let protected_share = options.protected_share[0];
    let mut with_disk = Vec::new();
    for percent in percents {
        let memory_bytes = (footprint_bytes as f64 * percent / 100.0) as u64;
        let memory = || SegmentedLru::new(memory_bytes, protected_share, Settings::default().partitions, &slots);
        let hit_rate_of_memory = simulate(trace, &mut memory()).by_bytes();
        for disk in &options.disk_capacity {
            let disk_bytes = disk.bytes(footprint_bytes);
            for rule in DiskRule::ALL {
                let mut tiers = TwoTiers::new(trace, memory(), disk_bytes, rule, options.disk_write_limit.as_u64());
                let hit_rate = simulate(trace, &mut tiers).by_bytes();
                with_disk.push(TwoTierPoint {
                    rule: rule.name().to_owned(),
                    memory_bytes,
                    disk_bytes,
                    hit_rate_of_memory,
                    hit_rate,
                    written_per_hit: Some(tiers.written_per_hit()).filter(|ratio| ratio.is_finite()),
                    share_kept: tiers.share_kept(),
                });
            }
        }
    }
    Simulation { trace: name, footprint_bytes, with_disk, ..Simulation::default() }
}

/// Returns a table with one row for each pair of capacities.
pub(super) fn table(simulation: &Simulation) -> Table {
    let mut table = framed_table(["memory", "disk", "hits"].into_iter().chain(DiskRule::ALL.map(DiskRule::name)), 0);
    let percent = |share: f64| format!("{:.1}", share * 100.0);
    for rules in simulation.with_disk.chunks(DiskRule::ALL.len()) {
        let capacities = [size(rules[0].memory_bytes), size(rules[0].disk_bytes), percent(rules[0].hit_rate_of_memory)];
        let figures = rules.iter().map(|point| {
            let written = point.written_per_hit.map_or("–".to_owned(), |ratio| format!("{ratio:.2}"));
            format!("{} / {written} / {:.0}", percent(point.hit_rate), point.share_kept * 100.0)
        });
        table.add_row(capacities.into_iter().chain(figures));
    }
    table
}
