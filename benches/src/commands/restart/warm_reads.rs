//! Measures the latency of reads from memory, both on a quiet server and while other files are loaded and written to disk at
//! full speed.

use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use comfy_table::Table;
use flightcache::Client;

use super::server::ServerProcess;
use super::side::RestartSide;
use super::{Options, ratio_to_no_disk};
use crate::commands::load::{Arrivals, Limits, open_loop, read};
use crate::harness::place::{Distance, SOURCE};
use crate::report::median;
use crate::report::output::labelled_table;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

pub(super) const RATE_PER_S: f64 = 100.0;
const COLUMNS: [&str; 2] = ["id", "m0"];
/// Number of warm-up reads. The second read makes the server encode the chunks, and the third reads the encoded chunks.
const WARM_UP: usize = 3;
/// Maximum time to wait for outstanding responses after the last request.
const DRAIN: Duration = Duration::from_secs(10);

/// The 99th percentile latency without and with background loads, and the bytes per second that those loads read and wrote.
#[derive(Clone, Copy, Debug)]
struct Turn {
    quiet_p99_ms: f64,
    busy_p99_ms: f64,
    loaded_per_s: f64,
    written_per_s: f64,
}

/// Runs the measurement, and returns a table with a row for each selected server configuration (with and without a disk tier).
pub(super) async fn measure(options: &Options, data: &str, disk: &Path) -> Result<Table> {
    // Use a store without latency, so that the disk is the bottleneck.
    let near = Distance { latency: Duration::ZERO, bandwidth: ByteSize(0) };
    let mut servers = Vec::new();
    for kind in options.sides.iter().copied().filter(|kind| kind.is_server()) {
        let directory = disk.join(format!("{kind:?}-warm"));
        std::fs::create_dir(&directory)?;
        let server = ServerProcess::start(data, near, &kind.flags(options, &directory))?;
        let client = Client::connect(&server.location()).await?;
        servers.push((kind, server, client, Vec::new()));
    }
    for round in 0..options.rounds.get() {
        for turn in 0..servers.len() {
            let at = (round + turn) % servers.len();
            let (_, server, client, turns) = &mut servers[at];
            turns.push(one_turn(options, server, client).await?);
        }
    }
    let mut table =
        labelled_table(["warm reads", "p99 alone, ms", "p99 beside loads, ms", "ratio", "loaded / s", "written / s"], 1);
    let busy_p99_ms = |turns: &[Turn]| median(turns.iter().map(|turn| turn.busy_p99_ms));
    let no_disk_ms = servers.iter().find(|(kind, ..)| *kind == RestartSide::NoDisk).map(|(.., turns)| busy_p99_ms(turns));
    for (kind, _, _, turns) in &servers {
        let of = |figure: fn(&Turn) -> f64| median(turns.iter().map(figure));
        let bytes = |bytes: f64| ByteSize(bytes as u64).display().iec().to_string();
        table.add_row([
            kind.name().to_owned(),
            format!("{:.1}", of(|turn| turn.quiet_p99_ms)),
            format!("{:.1}", busy_p99_ms(turns)),
            ratio_to_no_disk(busy_p99_ms(turns), no_disk_ms),
            bytes(of(|turn| turn.loaded_per_s)),
            bytes(of(|turn| turn.written_per_s)),
        ]);
    }
    Ok(table)
}

async fn one_turn(options: &Options, server: &ServerProcess, client: &Client) -> Result<Turn> {
    for _ in 0..WARM_UP {
        read(client.scan(url(1)).columns(COLUMNS).in_one_request()).await?;
    }
    let quiet_p99_ms = p99_ms(options, client).await?;
    let counters = async || -> Result<[f64; 2]> {
        let counter = async |name| Ok::<_, Box<dyn std::error::Error>>(server.metric(name).await?.unwrap_or(0.0));
        Ok([counter("flightcache_store_bytes_total").await?, counter("flightcache_disk_written_bytes_total").await?])
    };
    let (before, started) = (counters().await?, Instant::now());
    // The background loads use their own connections.
    let loading = Client::connect(&server.location()).await?;
    let mut loads = tokio::spawn(load_others(loading, options.files.get()));
    let busy_p99_ms = tokio::select! {
        measured = p99_ms(options, client) => measured?,
        ended = &mut loads => match ended? { Err(error) => return Err(error.into()) },
    };
    loads.abort();
    let (after, elapsed_s) = (counters().await?, started.elapsed().as_secs_f64());
    let [loaded_per_s, written_per_s] = [0, 1].map(|at| (after[at] - before[at]) / elapsed_s);
    Ok(Turn { quiet_p99_ms, busy_p99_ms, loaded_per_s, written_per_s })
}

async fn p99_ms(options: &Options, client: &Client) -> Result<f64> {
    let due = Arrivals::Constant.due(RATE_PER_S, options.warm_reads, 0);
    let limits = Limits { max_outstanding: 1_024, drain: DRAIN };
    let ask = |_| {
        let scan = client.scan(url(1)).columns(COLUMNS).in_one_request();
        async move { Ok::<_, flightcache::Error>(read(scan).await?.0) }
    };
    let tally = open_loop(RATE_PER_S, options.warm_reads, due, limits, ask, |_, _| ()).await?;
    match tally.first_error {
        Some(error) => Err(error.into()),
        None => Ok(tally.latency_ms(0.99)),
    }
}

/// Generates disk writes until it is cancelled. It loads each of the other files, reads the file again so that the server
/// writes it to disk, and then evicts it.
async fn load_others(client: Client, files: usize) -> std::result::Result<Infallible, flightcache::Error> {
    loop {
        for at in 2..=files {
            for _ in 0..2 {
                read(client.scan(url(at)).in_one_request()).await?;
            }
            client.evict(&url(at)).await?;
        }
    }
}

fn url(file: usize) -> String {
    format!("{SOURCE}{file}.parquet")
}
