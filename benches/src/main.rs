//! `flightcache-bench`: measures Flightcache against other ways to read the same objects, in the same run.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
#[cfg(not(doc))]
use flightcache_allocator as _;
use flightcache_bench::commands::{
    ask, dashboard, datasets, export, generate, import, load, quickstart, replay, restart, simulate, sql, wire,
};

#[derive(Parser)]
#[command(name = "flightcache-bench", version = flightcache_macros::version!(), about = "Benchmarks of Flightcache")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure the cache's speedup in about a minute, and leave a server running to query. Needs no arguments.
    Quickstart(quickstart::Options),
    /// Generate the Parquet files that the built-in access traces read, or the tables of a query suite.
    Generate(generate::Options),
    /// Replay access traces against Flightcache, a cache of whole files, and no cache.
    Replay(replay::Options),
    /// Run one node of the cache of whole files that `replay` measures.
    #[command(hide = true)]
    WholeFileNode(replay::whole_file::NodeOptions),
    /// Send requests to a server at constant rates, and report their latencies.
    Load(load::Options),
    /// Send repeated requests to running servers from one long-lived client, check the rows, and print a JSON line for each
    /// response.
    Ask(ask::Options),
    /// Compute hit rates of eviction policies on traces, without a server.
    Simulate(simulate::Options),
    /// Kill and restart caches, and measure how soon their hit rates recover: a server with a disk, one without, and whole-file
    /// caches.
    Restart(restart::Options),
    /// Run the server process that the `restart` benchmark kills and restarts.
    #[command(hide = true)]
    RestartServer(restart::ServerOptions),
    /// Convert another program's access trace from CSV to JSON Lines.
    Import(import::Options),
    /// Write a built-in access trace as JSON Lines.
    Export(export::Options),
    /// Run the queries of a suite or a file through each of the cache's SQL interfaces, and compare results and times with
    /// plain `DataFusion`, `DuckDB` and `ClickHouse`.
    Sql(sql::Options),
    /// Measure dashboard refreshes over a growing table, with result caching on and off. Compares results and times with
    /// `DuckDB`.
    Dashboard(dashboard::Options),
    /// Measure writing datasets to an object store and to the cluster: space, throughput, memory, and recovery from a node
    /// failure.
    Datasets(datasets::Options),
    /// Measure the cost of sending and receiving rows, compared with other servers and clients. Each runs in its own process.
    Wire(wire::Options),
    /// Run one of the server or reader processes that `wire` measures.
    #[command(hide = true)]
    WireEnd(wire::EndOptions),
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Cli::parse().command).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(command: Command) -> Result<(), Box<dyn std::error::Error>> {
    match command {
        Command::Quickstart(options) => quickstart::run(options).await,
        Command::Generate(options) => generate::run(options).await,
        Command::Replay(options) => replay::run(options).await,
        Command::WholeFileNode(options) => replay::whole_file::run_node(options).await,
        Command::Load(options) => load::run(&options).await,
        Command::Ask(options) => ask::run(options).await,
        Command::Simulate(options) => simulate::run(&options),
        Command::Restart(options) => restart::run(options).await,
        Command::RestartServer(options) => restart::run_server(options).await,
        Command::Import(options) => Ok(import::run(&options)?),
        Command::Export(options) => Ok(export::run(&options)?),
        Command::Sql(options) => sql::run(options).await,
        Command::Dashboard(options) => dashboard::run(options).await,
        Command::Datasets(options) => datasets::run(options).await,
        Command::Wire(options) => wire::run(options).await,
        Command::WireEnd(options) => wire::run_end(options).await,
    }
}
