//! Measures how much a disk tier speeds up reads, and how much it writes, in the steady state before any kill.

use std::time::Instant;

use bytesize::ByteSize;
use comfy_table::Table;
use flightcache_server::Settings;
use flightcache_traces::{Access, Trace};

use super::pass::Pass;
use super::side::{RestartSide, RunningSide};
use super::{Options, WARM_UP, ratio_to_no_disk};
use crate::commands::simulate::{DiskRule, SegmentedLru, TwoTiers};
use crate::report::median;
use crate::report::output::labelled_table;

/// The duration of one replay of the request list, and the bytes that it read from the store.
#[derive(Clone, Copy, Debug)]
struct TimedPass {
    elapsed_s: f64,
    store_bytes: f64,
}

/// Times replays of the request list on each warmed-up cache in turn, and returns a table with one row for each cache.
pub(super) async fn measure(
    options: &Options,
    trace: &Trace,
    pass: &Pass,
    sides: &[&RunningSide],
) -> Result<Table, Box<dyn std::error::Error>> {
    let mut passes = vec![Vec::new(); sides.len()];
    for round in 0..options.rounds.get() {
        for turn in 0..sides.len() {
            let at = (round + turn) % sides.len();
            let steps = pass.play(sides[at].asked()?, Instant::now()).await?;
            passes[at].push(TimedPass {
                elapsed_s: steps.last().map_or(0.0, |step| step.ended.as_secs_f64()),
                store_bytes: steps.iter().map(|step| step.store_bytes).sum::<u64>() as f64,
            });
        }
    }
    let elapsed_s = |at: usize| median(passes[at].iter().map(|pass| pass.elapsed_s));
    let no_disk_s = sides.iter().position(|side| side.kind == RestartSide::NoDisk).map(elapsed_s);
    let mut table = labelled_table(["running", "a pass, s", "ratio", "from store", "written / found on disk", "simulated"], 1);
    for (at, side) in sides.iter().enumerate() {
        let written = side.metric("flightcache_disk_written_bytes_total").await?;
        let written_per_hit = written / side.metric("flightcache_disk_read_bytes_total").await?;
        let simulated = if side.kind == RestartSide::Disk { simulated(options, trace) } else { f64::NAN };
        let ratio = |ratio: f64| if ratio.is_nan() { "–".to_owned() } else { format!("{ratio:.2}") };
        table.add_row([
            side.kind.name().to_owned(),
            format!("{:.2}", elapsed_s(at)),
            ratio_to_no_disk(elapsed_s(at), no_disk_s),
            ByteSize(median(passes[at].iter().map(|pass| pass.store_bytes)) as u64).display().iec().to_string(),
            ratio(written_per_hit),
            ratio(simulated),
        ]);
    }
    Ok(table)
}

/// Simulates the server's disk admission rule on all replays of the trace so far, and returns the bytes written to disk for
/// each byte of disk hits.
fn simulated(options: &Options, trace: &Trace) -> f64 {
    let mut all = Trace::default();
    for pass in 0..(WARM_UP + options.rounds.get()) as u64 {
        let first = pass * trace.accesses.len() as u64;
        all.accesses.extend(trace.accesses.iter().map(|access| Access { request: first + access.request, ..access.clone() }));
    }
    let (slots, settings) = (SegmentedLru::slots(&all), Settings::default());
    let memory = SegmentedLru::new(options.capacity.as_u64(), settings.protected_share, settings.partitions, &slots);
    let (disk_bytes, write_limit) = (options.disk_capacity.as_u64(), options.disk_write_limit.as_u64());
    let mut tiers = TwoTiers::new(&all, memory, disk_bytes, DiskRule::ReusedOrRoom, write_limit);
    flightcache_traces::simulate(&all, &mut tiers);
    tiers.written_per_hit()
}
