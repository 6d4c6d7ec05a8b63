//! The `restart` command: measures how much a disk tier gains and writes, how long a killed cache takes to recover its hit
//! rate, and how much disk writes slow down readers.
//!
//! ```text
//!                                       ┌─ server, with and without a disk (a process, ended by SIGKILL) ─┐
//! pass (the same requests each time) ───┤                                                                ├─ distant store
//!                                       └─ whole files on local disk ────────────────────────────────────┘
//! ```
//!
//! Reads from the local disk may be served from the page cache, which survives when a process is killed.

mod pass;
mod server;
mod side;
mod steady;
mod warm_reads;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use clap::Args;
use comfy_table::Table;
use flightcache_traces::generate::{HotObjects, RequestLoad, zipf};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

pub use self::server::{ServerOptions, run_server};
pub use self::side::RestartSide;

use self::pass::Pass;
use self::side::RunningSide;
use crate::data;
use crate::harness::place::{self, Distance};
use crate::report::median;
use crate::report::output::labelled_table;

/// Number of times that the request list is replayed before the cache is first killed. After two replays, every chunk has been
/// used twice and is therefore on disk.
const WARM_UP: usize = 2;
/// Maximum number of times that the request list is replayed after a restart, while waiting for the hit rate to recover.
const PASSES_MAX: usize = 5;
/// A restarted cache counts as recovered once it serves this fraction of the bytes that it served from cache before it was
/// killed.
const RECOVERED: f64 = 0.95;

/// Arguments of the `restart` command, which kills caches and measures how soon their hit rates recover.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The caches to kill and restart.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "disk,no-disk,whole-files")]
    pub sides: Vec<RestartSide>,
    /// Number of times that each measurement is repeated for each cache; medians are shown.
    #[arg(long, default_value = "3")]
    pub rounds: NonZeroUsize,
    /// Number of files. Requests choose among them with a Zipf distribution.
    #[arg(long, default_value = "64")]
    pub files: NonZeroUsize,
    /// Number of rows in each file. A row has 20 columns of a little over 8 bytes each.
    #[arg(long, default_value = "50000")]
    pub file_rows: NonZeroUsize,
    /// Number of requests in one pass of the workload. Each reads a whole file.
    #[arg(long, default_value = "400")]
    pub requests: NonZeroUsize,
    /// Capacity of each server's in-memory cache.
    #[arg(long, default_value = "128MiB")]
    pub capacity: ByteSize,
    /// A directory on the disk to measure. The default is the system's temporary directory.
    #[arg(long, value_name = "DIR")]
    pub disk: Option<PathBuf>,
    /// Capacity of the server's disk cache. It does not limit the `whole-files` cache, which never evicts.
    #[arg(long, default_value = "2GiB")]
    pub disk_capacity: ByteSize,
    /// Bytes a second that the server may write to disk.
    #[arg(long, default_value = "200MiB")]
    pub disk_write_limit: ByteSize,
    /// How long to measure the latency of cache hits in each round, both with and without concurrent disk writes; 0s skips this
    /// measurement.
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    pub warm_reads: Duration,
    /// The simulated latency and bandwidth of the store.
    #[command(flatten)]
    pub distance: Distance,
}

/// The measurements of one kill and restart.
#[derive(Clone, Copy, Debug)]
struct Restart {
    hit_rate_before: f64,
    /// Seconds from the kill until the cache serves requests again.
    up_s: f64,
    /// Seconds from the kill until the hit rate has recovered, or infinity if it never did.
    recovered_s: f64,
    /// Seconds that the first replay of the request list after the restart took.
    pass_s: f64,
    /// Bytes read from the store during the first replay of the request list after the restart.
    store_bytes: f64,
    disk_read_bytes: f64,
}

/// Generates the files, kills and restarts each cache in turn, and prints the result tables.
pub async fn run(options: Options) -> Result<(), Box<dyn std::error::Error>> {
    let data = tempfile::tempdir()?;
    let disk = match &options.disk {
        Some(directory) => tempfile::tempdir_in(directory)?,
        None => tempfile::tempdir()?,
    };
    let place = data.path().to_str().ok_or("the temporary directory has a name that is not UTF-8")?;
    let file_bytes = make_files(&options, place).await?;
    println!(
        "{} files of {}, {} requests a pass; {}",
        options.files,
        ByteSize(file_bytes).display().iec(),
        options.requests,
        options.distance.describe()
    );

    let load = RequestLoad { seed: 7, requests: options.requests.get() as u64, rate_per_s: 1.0 };
    let hot = HotObjects { objects: options.files.get() as u64, exponent: 1.0, object_bytes: file_bytes };
    let trace = zipf(load, hot)?;
    let pass = Pass::new(&trace);
    let mut sides = Vec::new();
    for kind in &options.sides {
        let side = RunningSide::start(*kind, &options, place, disk.path()).await?;
        for _ in 0..WARM_UP {
            pass.play(side.asked()?, Instant::now()).await?;
        }
        sides.push((side, Vec::new()));
    }
    let running: Vec<&RunningSide> = sides.iter().map(|(side, _)| side).collect();
    println!("{}", steady::measure(&options, &trace, &pass, &running).await?);
    println!(
        "ratio: to the server without a disk; written / found on disk: bytes since the start, and the same as `simulate` computes it;\n\
         medians of {} passes",
        options.rounds
    );
    for round in 0..options.rounds.get() {
        for turn in 0..options.sides.len() {
            let at = (round + turn) % options.sides.len();
            let (side, restarts) = &mut sides[at];
            restarts.push(restart(side, &pass, &options, place).await?);
        }
    }
    println!("{}", table(&sides));
    println!(
        "found before: bytes that did not come from the store, in a pass before the kill; up, {:.0} % found: seconds from the kill;\n\
         from store, from disk: in the first pass after it, which takes so long; medians of {} rounds",
        RECOVERED * 100.0,
        options.rounds
    );
    drop(sides);
    if !options.warm_reads.is_zero() {
        println!("{}", warm_reads::measure(&options, place, disk.path()).await?);
        println!(
            "reads of two resident columns, {}/s; loads: every other file is loaded, used and evicted, again and again;\n\
             ratio: beside loads, to the server without a disk, whose loads are not written",
            warm_reads::RATE_PER_S
        );
    }
    Ok(())
}

/// Writes the identical files that the requests read, and returns the size of one file in bytes.
async fn make_files(options: &Options, place: &str) -> Result<u64, Box<dyn std::error::Error>> {
    let (store, file) = (place::open(place)?, bytes::Bytes::from(data::parquet(options.file_rows.get())?));
    for at in 1..=options.files.get() {
        store.put(&Path::from(format!("{at}.parquet")), file.clone().into()).await?;
    }
    Ok(file.len() as u64)
}

async fn restart(
    side: &mut RunningSide,
    pass: &Pass,
    options: &Options,
    place: &str,
) -> Result<Restart, Box<dyn std::error::Error>> {
    let before = pass.play(side.asked()?, Instant::now()).await?;
    let killed = Instant::now();
    side.restart(options, place).await?;
    let up_s = killed.elapsed().as_secs_f64();
    let mut after = pass.play(side.asked()?, killed).await?;
    let pass_s = after.last().map_or(0.0, |step| step.ended.as_secs_f64()) - up_s;
    let store_bytes = after.iter().map(|step| step.store_bytes).sum::<u64>() as f64;
    let disk_read_bytes = side.metric("flightcache_disk_read_bytes_total").await?;
    let mut recovered = pass::recovered(&before, &after, RECOVERED);
    for _ in 1..PASSES_MAX {
        if recovered.is_some() {
            break;
        }
        after.extend(pass.play(side.asked()?, killed).await?);
        recovered = pass::recovered(&before, &after, RECOVERED);
    }
    Ok(Restart {
        hit_rate_before: pass::hit_rate(&before),
        up_s,
        recovered_s: recovered.map_or(f64::INFINITY, |time| time.as_secs_f64()),
        pass_s,
        store_bytes,
        disk_read_bytes,
    })
}

/// Formats `figure` as a ratio to the value `no_disk` of the server without a disk tier, or as a dash if that is missing.
fn ratio_to_no_disk(figure: f64, no_disk: Option<f64>) -> String {
    no_disk.map_or("–".to_owned(), |no_disk| format!("{:.2}", figure / no_disk))
}

fn table(sides: &[(RunningSide, Vec<Restart>)]) -> Table {
    let recovered = format!("{:.0} % found, s", RECOVERED * 100.0);
    let mut table =
        labelled_table(["killed", "found before", "up, s", &recovered, "first pass, s", "from store", "from disk"], 1);
    for (side, restarts) in sides {
        let of = |figure: fn(&Restart) -> f64| median(restarts.iter().map(figure));
        let bytes =
            |bytes: f64| if bytes.is_nan() { "–".to_owned() } else { ByteSize(bytes as u64).display().iec().to_string() };
        let recovered_s = of(|restart| restart.recovered_s);
        table.add_row([
            side.kind.name().to_owned(),
            format!("{:.1} %", of(|restart| restart.hit_rate_before) * 100.0),
            format!("{:.2}", of(|restart| restart.up_s)),
            if recovered_s.is_finite() { format!("{recovered_s:.2}") } else { format!("not in {PASSES_MAX} passes") },
            format!("{:.2}", of(|restart| restart.pass_s)),
            bytes(of(|restart| restart.store_bytes)),
            bytes(of(|restart| restart.disk_read_bytes)),
        ]);
    }
    table
}
