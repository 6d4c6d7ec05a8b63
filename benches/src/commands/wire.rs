//! The `wire` command: measures the cost of serving cached columns against other servers and clients, each in its own process.
//!
//! ```text
//!  wire (runs each pair, measures CPU usage) ─ process ┬─ end, server  (flightcache, arrow-rs) ─┐
//!                                                      ├─ end, reader  (ours, arrow-rs) ────────┤ TCP
//!                                                      └─ pyarrow.py   (server, reader) ────────┘
//! ```
//!
//! Reading order: `tables` (what is served), `process` and `end` (who serves and who reads), `whole` and `small` (what is
//! measured).

mod arrow_rs;
mod end;
mod process;
mod reader;
mod show;
mod small;
mod tables;
mod tls;
mod whole;

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::Args;

pub use self::end::{EndOptions, run_end};
use self::process::Launcher;
use self::tables::{Kind, Table};
use crate::harness::server_program::ServerProgram;
use crate::report::output::{self, Output};

/// Arguments of the `wire` command. By default, it measures reads of whole tables over the loopback interface.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The kinds of tables to generate and measure.
    #[arg(long, value_name = "KIND", value_delimiter = ',', default_value = "numeric,string,mixed")]
    data: Vec<Kind>,
    /// Number of rows in each generated table. The default fills 256 MiB as Arrow.
    #[arg(long)]
    rows: Option<usize>,
    /// Number of rows per batch for the servers other than Flightcache.
    #[arg(long, value_delimiter = ',', default_value = "8192,65536")]
    batch_rows: Vec<usize>,
    /// Number of times that each pair of server and client is measured; medians are shown.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Bytes that each client reads in a round. The table is read repeatedly to reach this amount.
    #[arg(long, default_value = "1GiB")]
    bytes: ByteSize,
    /// Python interpreter that has pyarrow. The default is `$FLIGHTCACHE_VENV/bin/python`, or else python3.
    #[arg(long, value_name = "PROGRAM")]
    python: Option<PathBuf>,
    /// Use this `flightcache` or `flightcache-server` program instead of the benchmark's built-in server. Only pyarrow clients
    /// are then measured, because the Rust clients belong to the benchmark's own build.
    #[arg(long, value_name = "PATH", conflicts_with = "small")]
    server_program: Option<ServerProgram>,
    /// Measure reads of whole tables, even with --small.
    #[arg(long)]
    tables: bool,
    /// Measure requests per second for responses of 1 KiB, from one client with 1, 16 and 128 requests in flight.
    #[arg(long)]
    small: bool,
    /// The report files to write.
    #[command(flatten)]
    output: Output,
}

/// Measures, prints tables, and writes the report.
pub async fn run(options: Options) -> Result<(), Box<dyn std::error::Error>> {
    let mut report = output::report("Flightcache: the wire");
    let launcher = Launcher::new(options.python.as_deref())?;
    report.notes = notes(&options);
    report.notes.extend(launcher.missing().map(ToOwned::to_owned));
    report.notes.iter().for_each(|note| println!("{note}"));
    let directory = tempfile::tempdir()?;
    if options.tables || !options.small {
        for &kind in &options.data {
            let table = Table::generated(directory.path(), kind, options.rows)?;
            let served = table.as_served(&options.batch_rows).await?;
            println!("{}: {} rows, {} as Arrow", table.name, served.rows, ByteSize(served.bytes).display().iec());
            let points = whole::measure(&launcher, &options, &table, &served)?;
            println!("{}", show::points(&points));
            report.wire.points.extend(points);
        }
    }
    if options.small {
        report.wire.rates = small::measure(&launcher, &options, &Table::small(directory.path())?).await?;
        println!("{}", show::rates(&report.wire.rates));
    }
    options.output.write(&report)
}

fn notes(options: &Options) -> Vec<String> {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let congestion = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control").unwrap_or_default();
    vec![
        format!(
            "{cores} cores for both ends together; TCP congestion control {}. Our server has encoded its chunks before it is measured.",
            congestion.trim(),
        ),
        format!(
            "In its turn a side reads about {} over one connection, one stream at a time; the sides take turns, and medians of {} rounds are shown. \
             A table's bytes are those it takes as Arrow IPC, the same for every side. Tables are made with a fixed seed.",
            options.bytes.display().iec(),
            options.rounds.max(1)
        ),
        "arrow-rs is tonic's server with FlightDataEncoder and arrow-flight's FlightClient, with their defaults. pyarrow's server sends \
         a RecordBatchStream of a table in memory. What travels as chunks still counts as the Arrow it stands for."
            .to_owned(),
    ]
}
