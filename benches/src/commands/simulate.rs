//! The `simulate` command: computes the hit rates of eviction policies on traces, by requests and by bytes, without any data.
//!
//! ```text
//! workloads (name or file) --Trace--> Lru | SegmentedLru (the server's own cache) | Belady --HitRates--> table, report
//!                                  \--> TwoTiers (the same cache over DiskModel, by DiskRule) -----------/
//! ```

mod disk;
mod segmented_lru;
#[cfg(test)]
mod tests;
mod two_tiers;

use bytesize::ByteSize;
use clap::Args;
use comfy_table::Table;
use flightcache_server::Settings;
use flightcache_traces::{Belady, HitRates, Lru, Trace, footprint_bytes, simulate};

pub use disk::DiskCapacity;
pub use segmented_lru::SegmentedLru;
pub use two_tiers::{DiskRule, TwoTiers};

use crate::data::workloads::{self, Scale, Workload, workload};
use crate::report::output::{self, Output};
use crate::report::{Simulation, SimulationPoint};

const LRU: &str = "LRU";
const BELADY: &str = "Belady";

/// Arguments of the `simulate` command, which computes the hit rates of eviction policies on access traces.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The name of a built-in access trace, or a JSON Lines file. Repeatable. The default is all built-in traces, both original
    /// (1m, 100m, parallel, serial, repeat) and synthetic (zipf, scan-mix, hot-scan, shift, rounds, bursts, loop, hot-loops).
    #[arg(long = "trace", value_name = "NAME|FILE")]
    pub traces: Vec<String>,
    /// Capacities to simulate, as percentages of the distinct bytes that a trace reads.
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', default_value = "5,10,20,40,60,80,100", value_parser = percent)]
    pub shares: Vec<f64>,
    /// Share of the capacity, from 0 to 1, that is reserved for entries used more than once, as in the server's setting. Give
    /// several values to compare them.
    #[arg(long, value_name = "SHARE", value_delimiter = ',', default_values_t = [Settings::default().protected_share], value_parser = protected_share)]
    pub protected_share: Vec<f64>,
    /// Compare rules for writing to a disk tier, instead of eviction policies. Takes the disk's capacities, in bytes or as
    /// percentages of the distinct bytes that a trace reads, such as 500GiB or 60%.
    #[arg(long, value_name = "BYTES|PERCENT%", value_delimiter = ',')]
    pub disk_capacity: Vec<DiskCapacity>,
    /// Disk write budget, in bytes per second. The simulated policy "reused, spare writes" spends any spare budget on chunks
    /// that were read only once.
    #[arg(long, value_name = "BYTES", default_value = "200MiB", requires = "disk_capacity")]
    pub disk_write_limit: ByteSize,
    /// The report files to write.
    #[command(flatten)]
    pub output: Output,
}

/// Simulates each trace, prints a table for each, and writes the report.
pub fn run(options: &Options) -> Result<(), Box<dyn std::error::Error>> {
    options.output.create()?;
    let workloads = if options.traces.is_empty() {
        workloads::all(Scale::Simulated)?
    } else {
        options.traces.iter().map(|name| workload(name, Scale::Simulated)).collect::<Result<_, _>>()?
    };
    let (shares, protected_shares) = (ascending(&options.shares), ascending(&options.protected_share));
    let has_disk = !options.disk_capacity.is_empty();
    let mut report = output::report("Flightcache: simulated hit rates");
    report.notes = notes(&workloads);
    for Workload { name, about, trace, .. } in workloads {
        let simulation = if has_disk {
            disk::measure(name, &trace, &shares, options)
        } else {
            measure(name, &trace, &shares, &protected_shares)
        };
        let requests = trace.requests().count();
        println!("\n{}: {about}, {requests} requests, footprint {}", simulation.trace, size(simulation.footprint_bytes));
        println!("{}", if has_disk { disk::table(&simulation) } else { table(&simulation) });
        report.simulations.push(simulation);
    }
    if has_disk {
        println!("{}", disk::LEGEND);
    } else {
        println!("req, bytes: hit rate by requests and by bytes, in percent; vs LRU: points by bytes above LRU's;");
        println!("of Belady: by bytes, in percent of what Belady's policy reaches, which knows the future");
    }
    options.output.write(&report)
}

/// Simulates `trace` with each policy at each capacity in `percents`, which are percentages of the trace's footprint.
pub fn measure(name: String, trace: &Trace, percents: &[f64], protected_shares: &[f64]) -> Simulation {
    let footprint_bytes = footprint_bytes(trace);
    let slots = SegmentedLru::slots(trace);
    let mut points = Vec::new();
    for percent in percents {
        let capacity_share = percent / 100.0;
        let capacity_bytes = (footprint_bytes as f64 * capacity_share) as u64;
        let mut add = |policy: String, rates: HitRates| {
            points.push(SimulationPoint {
                policy,
                capacity_share,
                capacity_bytes,
                hit_rate_by_requests: rates.by_requests(),
                hit_rate_by_bytes: rates.by_bytes(),
            });
        };
        add(LRU.to_owned(), simulate(trace, &mut Lru::new(capacity_bytes)));
        for &share in protected_shares {
            let mut policy = SegmentedLru::new(capacity_bytes, share, Settings::default().partitions, &slots);
            add(format!("segmented LRU {share}"), simulate(trace, &mut policy));
        }
        add(BELADY.to_owned(), simulate(trace, &mut Belady::new(capacity_bytes)));
    }
    Simulation { trace: name, footprint_bytes, points, ..Simulation::default() }
}

fn table(simulation: &Simulation) -> Table {
    let mut header = vec!["capacity".to_owned(), String::new()];
    // LRU comes first at each capacity.
    let points: Vec<_> = simulation.points.chunk_by(|_, next| next.policy != LRU).collect();
    for point in points.first().copied().unwrap_or_default() {
        header.extend([format!("{}\nreq", point.policy), "\nbytes".to_owned()]);
        if is_ours(point) {
            header.extend(["\nvs LRU".to_owned(), "\nof Belady".to_owned()]);
        }
    }
    let mut table = output::framed_table(header, 0);
    for points in points {
        let by_bytes = |policy: &str| points.iter().find(|point| point.policy == policy).map_or(0.0, |p| p.hit_rate_by_bytes);
        let (lru, belady) = (by_bytes(LRU), by_bytes(BELADY));
        let mut row = vec![format!("{} %", trimmed(points[0].capacity_share * 100.0)), size(points[0].capacity_bytes)];
        for point in points {
            row.extend([point.hit_rate_by_requests, point.hit_rate_by_bytes].map(|rate| format!("{:.1}", rate * 100.0)));
            if is_ours(point) {
                row.push(points_above(point.hit_rate_by_bytes - lru));
                let of_belady = point.hit_rate_by_bytes / belady;
                row.push(if of_belady.is_finite() { format!("{:.1}", of_belady * 100.0) } else { "–".to_owned() });
            }
        }
        table.add_row(row);
    }
    table
}

fn is_ours(point: &SimulationPoint) -> bool {
    point.policy != LRU && point.policy != BELADY
}

fn notes(workloads: &[Workload]) -> Vec<String> {
    let policies = format!(
        "{LRU} is plain least recently used. Segmented LRU is the server's own cache code with its {} partitions; the number is \
         the share of the capacity kept for entries used more than once. {BELADY} knows the future: for items of one size \
         no policy has more item hits, for other traces it is a heuristic.",
        Settings::default().partitions
    );
    let synthetic = workloads.iter().filter(|workload| workload.is_synthetic);
    let traces: Vec<_> = synthetic.map(|workload| format!("{}: {}.", workload.name, workload.about)).collect();
    [policies, traces.join(" ")].into_iter().filter(|note| !note.is_empty()).collect()
}

/// Formats a difference of two fractions as signed percentage points. Zero has no sign.
fn points_above(difference: f64) -> String {
    let text = format!("{:+.1}", difference * 100.0);
    if text.ends_with("0.0") && text.len() == 4 { "0.0".to_owned() } else { text }
}

fn size(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats a number with at most four decimals and no trailing zeros, which hides floating-point noise.
fn trimmed(number: f64) -> String {
    let text = format!("{number:.4}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn ascending(numbers: &[f64]) -> Vec<f64> {
    let mut numbers = numbers.to_vec();
    numbers.sort_by(f64::total_cmp);
    numbers.dedup();
    numbers
}

fn percent(text: &str) -> Result<f64, String> {
    let number = text.trim().parse().ok().filter(|number| *number > 0.0 && *number <= 1_000.0);
    number.ok_or_else(|| "a capacity must be above 0 and at most 1000 percent".to_owned())
}

fn protected_share(text: &str) -> Result<f64, String> {
    let number = text.trim().parse().ok().filter(|number| (0.0..=1.0).contains(number));
    number.ok_or_else(|| "a protected share must be 0 to 1".to_owned())
}
