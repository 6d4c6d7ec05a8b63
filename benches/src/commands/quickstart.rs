//! The `quickstart` command, which takes about a minute: replays access traces with and without a cache, prints a one-screen
//! summary, and leaves a server running for the user to query.

mod lake;
mod open_orders;
mod summary;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use flightcache::Client;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_object::{Freshness, SourceRegistry};
use flightcache_server::{Server, Settings};
use object_store::ObjectStore;
use tempfile::TempDir;

use crate::commands::generate::{self, Files};
use crate::commands::replay;
use crate::commands::replay::plan::Servers;
use crate::commands::replay::side::Clients;
use crate::harness::place::{self, Distance};
use crate::harness::query_result::QueryResult;
use crate::report::output::{self, Output};

/// Number of rows in each large file without `--full`, which is a tenth of the original. The files have slightly more than a
/// tenth of the original bytes, because their columns stay dictionary-encoded.
const LARGE_ROWS: u64 = 60_000;
/// Number of rows in each large file of the original traces.
const FULL_LARGE_ROWS: u64 = 600_000;
const SMALL_ROWS: u64 = 5_500;
/// The original traces that are replayed. The fifth, `repeat`, is omitted because `100m` and `serial` already show cold and
/// warm reads of large files.
const TRACES: [&str; 4] = ["1m", "100m", "parallel", "serial"];
const DISTANCE: Distance = Distance { latency: Duration::from_millis(30), bandwidth: ByteSize::mb(300) };
/// The TPC-H scale factor of the demo tables.
const SCALE: f64 = 0.1;
const LAKE: &str = "s3://lake/";
/// The address on which the server accepts `PostgreSQL` clients. The port number is adjacent to the server's other ports, and
/// does not conflict with a real `PostgreSQL` server.
const POSTGRES: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 50_054);

/// Arguments of `quickstart`.
#[derive(Args, Debug)]
pub struct Options {
    /// Exit after reporting the results, instead of leaving a server running.
    #[arg(long)]
    exit: bool,
    /// Generate the large files at their original size of 101 MB, instead of 12 MB each.
    #[arg(long)]
    full: bool,
    /// Replay speed of the access traces. For example, 2 sends requests twice as fast as they were recorded.
    #[arg(long, default_value = "4.0", value_parser = replay::speed)]
    speed: f64,
    /// Write the HTML report, with tables and plots, to this file.
    #[arg(long, default_value = "flightcache-report.html")]
    html: PathBuf,
}

/// Replays the traces and prints a summary. Then leaves a server running until Ctrl-C, unless `--exit` is given.
pub async fn run(options: Options) -> Result<(), Box<dyn std::error::Error>> {
    let large_rows = if options.full { FULL_LARGE_ROWS } else { LARGE_ROWS };
    run_on(&options, Files { large_rows, small_rows: SMALL_ROWS, seed: 7 }, SCALE).await
}

async fn run_on(options: &Options, files: Files, scale: f64) -> Result<(), Box<dyn std::error::Error>> {
    // On Ctrl-C the `show` future is dropped, which removes its temporary files.
    let (server, _lake) = tokio::select! {
        shown = show(options, files, scale) => shown?,
        _ = tokio::signal::ctrl_c() => return Err("interrupted".into()),
    };
    if !options.exit {
        tokio::signal::ctrl_c().await?;
    }
    server.shutdown().await;
    Ok(())
}

/// Runs the demo and prints all its output. Returns the running server and the directory that holds its tables.
async fn show(options: &Options, files: Files, scale: f64) -> Result<(Server, TempDir), Box<dyn std::error::Error>> {
    // Reserve the server's default ports while the benchmark runs. Otherwise the operating system may use one for an outgoing
    // connection, and the port would still be blocked when the demo server starts.
    let usual_ports = [Settings::default().listen, Settings::default().admin, POSTGRES].map(TcpListener::bind);
    replay_traces(options, files).await?;
    drop(usual_ports);
    let directory = tempfile::tempdir()?;
    let server = serve_lake(directory.path(), scale).await?;
    let client = Client::connect(&format!("grpc://{}", server.flight_addr())).await?;
    let first = query(&client, 1).await?;
    // The second use of the chunks makes the server encode them in the background.
    query(&client, 2).await?;
    let cached = query(&client, 3).await?;
    let repeated = query(&client, 3).await?;
    println!("{}", summary::query(first, cached, repeated));
    drop(client);
    let report = std::path::absolute(&options.html)?;
    if options.exit {
        println!("Full report: {}", report.display());
    } else {
        let page = format!("http://{}/", server.admin_addr());
        let postgres = server.postgres_addr().unwrap_or(POSTGRES).to_string();
        let flight = server.flight_addr().to_string();
        println!("{}", summary::invitation(&report, &flight, &page, &postgres, summary::Checkout::detect()));
    }
    Ok((server, directory))
}

/// Times a query. Each `day` gives a different filter, so the server can reuse nothing that it computed for another day.
async fn query(client: &Client, day: u8) -> Result<Duration, Box<dyn std::error::Error>> {
    let sql = format!(
        "SELECT l_returnflag, l_shipmode, count(*), sum(l_extendedprice * (1 - l_discount)) FROM lineitem \
         WHERE l_shipdate < DATE '1998-09-{day:02}' GROUP BY l_returnflag, l_shipmode"
    );
    Ok(QueryResult::of_server(client, &sql).await?.elapsed)
}

/// Generates the data files, replays the traces on them, writes the report, and prints its summary.
async fn replay_traces(options: &Options, files: Files) -> Result<(), Box<dyn std::error::Error>> {
    let output = Output { json: None, html: Some(options.html.clone()) };
    output.create()?;
    let directory = tempfile::tempdir()?;
    let data = directory.path().to_str().ok_or("the temporary directory has a name that is not UTF-8")?.to_owned();
    let (mut count, mut total, mut largest) = (0, 0, 0);
    generate::write(&place::open(&data)?, files, |file| {
        count += 1;
        total += file.size;
        largest = largest.max(file.size);
    })
    .await?;
    let replayed = replay::Options {
        data,
        traces: TRACES.map(ToOwned::to_owned).to_vec(),
        servers: Servers::Own(vec![1]),
        server_program: None,
        whole_file_nodes: Vec::new(),
        url_prefix: None,
        sides: Vec::new(),
        clients: Clients::PerRequest,
        capacity: ByteSize::gb(1),
        rounds: 1,
        speed: options.speed,
        distance: DISTANCE,
        output: Output::default(),
    };
    let mut report = output::report("Flightcache quickstart");
    report.notes.push(format!(
        "The original traces {} on {count} files of random numbers, {} together, the large ones {} each{}.",
        TRACES.join(", "),
        ByteSize(total).display().si(),
        ByteSize(largest).display().si(),
        if options.full { "" } else { " (a tenth of the rows they had; --full makes all)" },
    ));
    let mut report = replay::measure(&replayed, report, |_| ()).await?;
    report.headlines = summary::headlines(&report.replays);
    output.write_quietly(&report)?;
    println!("{}\n\n{}", report.headlines.join("\n"), summary::chart(&report.replays));
    Ok(())
}

/// Generates the TPC-H tables and starts a server over them, with the same store latency as the replay. The server uses the
/// default ports if they are free.
async fn serve_lake(directory: &Path, scale: f64) -> Result<Server, Box<dyn std::error::Error>> {
    let tables = directory.to_owned();
    tokio::task::spawn_blocking(move || lake::write(&tables, scale)).await?.map_err(|error| error.to_string())?;
    let files = place::open(directory.to_str().ok_or("the temporary directory has a name that is not UTF-8")?)?;
    open_orders::write(Arc::clone(&files), scale).await?;
    let store = DISTANCE.apply(files);
    let sources = SourceRegistry::default().with_store(LAKE, store as Arc<dyn ObjectStore>, Freshness::default())?;
    let defaults = Settings::default();
    let free = |addr: SocketAddr| if TcpListener::bind(addr).is_ok() { addr } else { SocketAddr::new(addr.ip(), 0) };
    let tables = lake::TABLES.map(|name| (name.to_owned(), format!("{LAKE}{name}.parquet")));
    let delta_table = (open_orders::NAME.to_owned(), format!("{LAKE}{}/", open_orders::NAME));
    let settings = Settings {
        listen: free(defaults.listen),
        admin: free(defaults.admin),
        postgres: Some(free(POSTGRES)),
        tables: tables.into_iter().chain([delta_table]).collect(),
        drain: Duration::from_secs(1),
        scratch_capacity: ByteSize::mib(256),
        ..defaults
    };
    Ok(Server::start_with(&settings, sources, Arc::new(Metrics::new()?)).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn it_ends_if_it_is_told_to_and_leaves_a_page_with_all_traces_and_sides() {
        let directory = tempfile::tempdir().unwrap();
        let html = directory.path().join("report.html");
        let options = Options { exit: true, full: false, speed: 200.0, html: html.clone() };
        let ended = run_on(&options, Files { large_rows: 300, small_rows: 200, seed: 7 }, 0.001);
        tokio::time::timeout(Duration::from_mins(2), ended).await.expect("it waits for nobody").unwrap();
        let page = std::fs::read_to_string(&html).unwrap();
        assert!(TRACES.iter().all(|trace| page.contains(&format!("<h3>{trace}</h3>"))), "{page}");
        assert!(
            ["direct", "whole-file cache", "flightcache"].iter().all(|side| page.contains(&format!("scope=\"row\">{side}<")))
        );
        assert!(page.contains("19 files of random numbers") && !page.contains("class=\"failed\""));
        let (first, how) = (page.find("The store received").unwrap(), page.find("19 files of random").unwrap());
        assert!(first < page.find("<table").unwrap() && how > page.rfind("<table").unwrap(), "what matters comes first");
    }

    #[tokio::test]
    async fn a_page_that_cannot_be_written_is_told_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options { exit: true, full: true, speed: 1.0, html: directory.path().join("none/report.html") };
        let told = tokio::time::timeout(Duration::from_secs(20), run(options)).await;
        let error = told.expect("it is told before files are made").unwrap_err().to_string();
        assert!(error.contains("none/report.html"), "{error}");
    }
}
