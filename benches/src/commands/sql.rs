//! The `sql` command: runs the queries of a suite or a file through each *door* (way to query the cache), and compares the
//! results and times with plain `DataFusion`, `DuckDB` and `ClickHouse` over the same Parquet files.

mod answer;
mod connections;
mod kill;
mod rounds;
mod scaling;
mod script;
mod show;
mod side;
mod suite;
mod sweep;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::Args;
use clap::builder::ArgPredicate;
use connections::Throughput;
use flightcache_object::Freshness;
use kill::ask_and_kill;
use rounds::Rounds;
use scaling::{Probe, summary};
use side::{QueryPath, Side};
use suite::{QuerySet, Suite};
use sweep::ranking::Ranking;

use crate::harness::peer::PeerOptions;
use crate::harness::place::{Distance, Reuse};
use crate::harness::server_program::ProgramOptions;
use crate::report::output::{self, Output};
use crate::report::{Sql, SqlSide, statements_per_dollar};

/// The default value of `--doors` (the engines to benchmark) when `--server-program` is given.
const PEER_DOORS: &str = "duckdb,duckdb-files,duckdb-tables,clickhouse";
/// The default SQL memory limit of an in-process server, which shares the machine with the other engines.
const SQL_MEMORY: ByteSize = ByteSize::gib(1);

/// Arguments of the `sql` command, which runs a suite of queries on several engines and compares their results and times.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Location of the tables: a directory, or a file:// or `s3://bucket/prefix/` URL (settings from AWS_* variables). Each
    /// table is a file `NAME.parquet` or a folder `NAME/` there.
    #[arg(long, value_name = "PLACE")]
    pub data: String,
    /// The suite of queries to run.
    #[arg(long, value_enum, default_value = "tpch")]
    pub suite: Suite,
    /// Run the statements in this file instead of the suite's built-in queries, over the same tables. A semicolon ends each
    /// statement. They run as written, on the column types of the Parquet files.
    #[arg(long, value_name = "PATH")]
    pub query_file: Option<PathBuf>,
    /// Run only the queries with these numbers, counted from 1.
    #[arg(long, value_name = "NUMBER", value_delimiter = ',')]
    pub queries: Vec<usize>,
    /// With --suite sweep or functions, run only the statements of these kinds.
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    pub kinds: Vec<String>,
    /// Random seed from which the suites sweep and functions generate their statements. The default is 7.
    #[arg(long)]
    pub seed: Option<u64>,
    /// The engines and interfaces that run the queries, in addition to --reference. With --server-program, the default is all
    /// variants of `DuckDB` and `ClickHouse`.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "plain,provider")]
    #[arg(default_value_if("server_program", ArgPredicate::IsPresent, PEER_DOORS))]
    pub doors: Vec<QueryPath>,
    /// The engine whose results count as correct: plain (`DataFusion`), duckdb, duckdb-files or duckdb-tables. Choosing
    /// `DuckDB` saves the time of running `DataFusion` for this purpose.
    #[arg(long, value_enum, value_name = "DOOR", default_value = "plain", hide_possible_values = true)]
    pub reference: QueryPath,
    #[command(flatten)]
    pub programs: ProgramOptions,
    /// Whether servers cache query results. Every round repeats the same queries, so with `on` the warm rounds measure the
    /// result cache instead of query execution.
    #[arg(long, value_enum, default_value = "off")]
    pub reuse: Reuse,
    /// A directory with a copy of the tables, for the engines that read local files. If plain `DataFusion` is among the
    /// engines, it is also measured on this copy.
    #[arg(long, value_name = "DIRECTORY")]
    pub local: Option<String>,
    #[command(flatten)]
    pub peers: PeerOptions,
    /// Number of servers in each Flightcache cluster. Flight SQL queries are sent to the servers in turn.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub servers: u16,
    /// Run each server program as clusters of these sizes, such as 1,3,6, and report the CPU time of each node for each query.
    /// Needs Linux and Python.
    #[arg(long, value_name = "COUNT", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=16))]
    #[arg(requires = "server_program", conflicts_with = "connections")]
    pub nodes: Vec<u16>,
    /// Estimate the time of the server programs and `DuckDB` on this many cores, from the number of their threads that are ready
    /// to run. Needs Linux, Python and a C compiler.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=256))]
    #[arg(requires = "server_program", conflicts_with_all = ["nodes", "connections"])]
    pub estimate_cores: Option<u16>,
    /// Capacity of each server's cache.
    #[arg(long, default_value = "6GiB")]
    pub capacity: ByteSize,
    /// A directory for each server's disk cache.
    #[arg(long, value_name = "DIRECTORY", requires = "disk_capacity")]
    pub disk: Option<PathBuf>,
    /// Capacity of each server's disk cache.
    #[arg(long)]
    pub disk_capacity: Option<ByteSize>,
    /// Memory of each server for SQL [default: 1GiB, and a server program's own default].
    #[arg(long)]
    pub sql_memory: Option<ByteSize>,
    /// A statement runs on all servers if one of its scans is expected to return more than this many bytes, after filters and
    /// partial aggregates. Otherwise it runs on one server.
    #[arg(long)]
    pub sql_one_node: Option<ByteSize>,
    /// At the end, run all queries once more, and kill one of the servers meanwhile.
    #[arg(long)]
    pub kill: bool,
    /// How stale the servers' cached data may be.
    #[arg(long, default_value = "ttl=60s")]
    pub freshness: Freshness,
    /// Number of timed rounds of all queries on warm caches. Two extra rounds come first: one on empty caches (reported as
    /// cold), and one warm-up.
    #[arg(long, default_value_t = 3)]
    pub rounds: u16,
    /// After the rounds, measure statements per second with this many concurrent connections, and with one. Applies to servers
    /// and `DuckDB`.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(2..=1_000))]
    pub connections: Option<u16>,
    /// The simulated latency and bandwidth of the store.
    #[command(flatten)]
    pub distance: Distance,
    /// The report files to write.
    #[command(flatten)]
    pub output: Output,
}

impl Options {
    fn measures_scaling(&self) -> bool {
        !self.nodes.is_empty() || self.estimate_cores.is_some()
    }

    fn is_sweep(&self) -> bool {
        matches!(self.suite, Suite::Sweep | Suite::Functions) && self.query_file.is_none()
    }
}

/// Runs the queries, compares the results, prints tables, and writes the report.
///
/// # Errors
/// Besides setup errors, returns an error after all queries have run if a side's rows differed from the reference's.
pub async fn run(mut options: Options) -> Result<(), Box<dyn std::error::Error>> {
    check(&options)?;
    let QuerySet { name, queries } = if options.is_sweep() {
        sweep::queries(&options).await?
    } else {
        options.suite.queries(options.query_file.as_deref(), &options.queries)?
    };
    let left_out = leave_out_missing_peers(&mut options);
    options.output.create()?;
    let planner = side::planner(&options, crate::harness::place::open(&options.data)?).await?;
    let mut rounds = Rounds::new(side::start(&options).await?, &queries, planner);
    let mut report = output::report("Flightcache: SQL");
    report.notes = notes(&options, &name, queries.len());
    report.notes.push(output::versions(rounds.sides.iter().map(|side| (side.name.as_str(), side.version()))));
    report.notes.iter().for_each(|note| println!("{note}"));
    report.notes.extend(left_out);

    rounds.probe = options.measures_scaling().then(|| Probe::start(&options)).transpose()?;
    rounds.settling_runs = if options.nodes.is_empty() { 0 } else { scaling::SETTLING_RUNS };
    rounds.run(options.rounds.into()).await?;
    let numbers = queries.iter().map(|query| query.number as u64).collect();
    let measured = Sql { suite: name, queries: numbers, sides: rounds.figures() };
    let Rounds { mut sides, known, measured: turns, mut differences, .. } = rounds;
    let compared = contenders(&sides, &measured).filter(|_| options.rounds > 0);
    if options.measures_scaling() {
        println!("{}", summary::statements(&measured));
    } else if !options.is_sweep() || compared.is_none() {
        println!("{}", show::figures(&measured));
    }
    println!("{}", measured.last_store_requests());
    if let Some(cores) = options.estimate_cores {
        report.headlines = summary::of_cores(&measured, cores);
    } else if let Some(first) = sides.iter().position(Side::is_program).filter(|_| !options.nodes.is_empty()) {
        report.headlines = summary::of_nodes(&measured.sides[first..], options.nodes.len());
    } else if let Some((ours, others)) = compared {
        if options.is_sweep() {
            for other in others {
                let ranking = Ranking::new(&queries, ours, other);
                println!("{}\n{}", ranking.statements(), ranking.kinds());
                report.headlines.push(ranking.headline());
                report.headlines.extend(ranking.common_headline());
            }
        } else {
            println!("{}", show::ratios(&measured, ours, &others));
            report.headlines = others.iter().map(|other| show::headline(ours, other)).collect();
        }
    }
    if options.rounds > 0 && !options.measures_scaling() && sides.iter().any(Side::is_program) {
        let priced = measured.sides.iter().zip(&sides).filter_map(|(results, side)| Some((results, side.priced_memory_bytes()?)));
        for note in statements_per_dollar(&priced.collect::<Vec<_>>()) {
            println!("{note}");
            report.notes.push(note);
        }
    }
    if let Some(connections) = options.connections {
        let throughput = Throughput::measure(&mut sides, &queries, &turns, connections.into()).await?;
        println!("{}", throughput.table());
        report.headlines.extend(throughput.sentences());
    }
    let failures = show::failures(&measured);
    failures.iter().chain(&report.headlines).for_each(|line| println!("{line}"));
    report.notes.extend(failures);
    report.sql.push(measured);
    for (side, turns) in sides.iter_mut().zip(&turns) {
        let tasks = side.tasks();
        if tasks.iter().sum::<u64>() > 0 {
            println!("{}: its servers ran {tasks:?} parts of statements that are for all of them", side.name);
        }
        if options.kill && !tasks.is_empty() {
            let failed = usize::from(ask_and_kill(side, turns, &known, &mut differences).await);
            println!(
                "{}: a server was killed in the middle of {} queries, of which {failed} failed for it",
                side.name,
                known.len()
            );
        }
    }
    for side in sides {
        side.stop().await;
    }
    options.output.write(&report)?;
    if differences.is_empty() {
        let reference = if options.reference == QueryPath::Plain { "plain DataFusion" } else { "DuckDB" };
        let is_whole = report.sql.iter().all(|sql| show::failures(sql).is_empty());
        let exception = if is_whole { "" } else { ", but for those named above" };
        println!("every side answered the {} queries as {reference} did{exception}", queries.len());
        return Ok(());
    }
    Err(differences.join("\n").into())
}

/// Rejects combinations of options that are incompatible.
fn check(options: &Options) -> Result<(), String> {
    if !options.is_sweep() && (options.seed.is_some() || !options.kinds.is_empty()) {
        return Err("--seed and --kinds need --suite sweep or functions, without a --query-file".to_owned());
    }
    if options.nodes.first().is_some_and(|first| *first != 1) || !options.nodes.is_sorted_by(|a, b| a < b) {
        return Err("--nodes must begin with 1 and ascend, as in 1,3,6".to_owned());
    }
    if options.measures_scaling() && options.rounds == 0 {
        return Err("--nodes and --estimate-cores measure warm runs, so --rounds must be at least 1".to_owned());
    }
    if options.kill && options.servers == 1 {
        return Err("--kill needs several --servers: one must survive".to_owned());
    }
    if !matches!(options.reference, QueryPath::Plain | QueryPath::Duckdb | QueryPath::DuckdbFiles | QueryPath::DuckdbTables) {
        return Err("--reference is plain, duckdb, duckdb-files or duckdb-tables".to_owned());
    }
    if options.kill && options.reference != QueryPath::Plain {
        return Err("--kill needs plain as --reference".to_owned());
    }
    let asks_a_server = !options.programs.server_program.is_empty() || options.doors.contains(&QueryPath::FlightSql);
    if options.connections.is_some() && !asks_a_server {
        return Err("--connections needs a server: a --server-program, or flight-sql among --doors".to_owned());
    }
    if !options.programs.server_program.is_empty() && (options.servers > 1 || options.disk.is_some()) {
        return Err(
            "a --server-program runs alone and without a disk: leave out --servers and --disk, or use --nodes for clusters"
                .to_owned(),
        );
    }
    options.programs.check()
}

/// Removes from `options.doors` (the engines to benchmark) any external engine that Python cannot load, unless it provides the
/// expected results. Prints and returns the reasons.
fn leave_out_missing_peers(options: &mut Options) -> Vec<String> {
    let mut notes = Vec::new();
    for door in options.doors.clone() {
        let Some(kind) = door.peer().filter(|_| door != options.reference) else { continue };
        if let Err(error) = side::peers::load(options, kind) {
            notes.push(kind.left_out(&error));
            options.doors.retain(|other| *other != door);
        }
    }
    for note in &notes {
        println!("{note}");
    }
    notes
}

/// Returns Flightcache's results, and the results to compare them with: those of the external engines and the other server
/// programs. Returns `None` if there is nothing to compare.
fn contenders<'a>(sides: &[Side], measured: &'a Sql) -> Option<(&'a SqlSide, Vec<&'a SqlSide>)> {
    let first = |is_it: fn(&Side) -> bool| sides.iter().position(is_it);
    let ours = first(Side::is_program).or_else(|| first(Side::runs_in_server)).or_else(|| first(Side::is_cache))?;
    let is_other = |&at: &usize| at != ours && (sides[at].is_program() || sides[at].peer().is_some());
    let others: Vec<&SqlSide> = (0..sides.len()).filter(is_other).map(|at| &measured.sides[at]).collect();
    (!others.is_empty()).then(|| (&measured.sides[ours], others))
}

fn notes(options: &Options, name: &str, queries: usize) -> Vec<String> {
    let sql_memory = match options.sql_memory {
        None if !options.programs.server_program.is_empty() => "a program's default".to_owned(),
        stated => stated.unwrap_or(SQL_MEMORY).display().iec().to_string(),
    };
    let reuse = match options.reuse {
        Reuse::On => "Servers reuse results, so their warm times are no measure of computing.",
        Reuse::Off => "Servers reuse no results: they compute each query each time.",
    };
    let servers = match (options.nodes.last(), options.servers) {
        (Some(most), _) => format!("up to {most} servers"),
        (None, 1) => "one server".to_owned(),
        (None, count) => format!("{count} servers"),
    };
    let mut notes = vec![
        format!(
            "{name}: {queries} queries over {}; {}. Each cache has {} of {} of memory{}, and {} for SQL.{}",
            options.data,
            options.distance.describe(),
            servers,
            options.capacity.display().iec(),
            options.disk_capacity.map_or(String::new(), |disk| format!(" over {} of disk", disk.display().iec())),
            sql_memory,
            if options.servers == 1 {
                String::new()
            } else {
                let limit = |size: ByteSize| {
                    format!(" A statement runs on all servers if a scan returns more than {}.", size.display().iec())
                };
                options.sql_one_node.map_or_default(limit)
            },
        ),
        format!(
            "Sides take turns, query by query; a server is reached over loopback. {reuse} Cold is the first time that a query is asked, of caches \
             that hold what the queries before it have left there; warm is the median of {} more rounds of all queries, once the caches have encoded their \
             chunks. Bytes moved are those that an engine reads of the store, or that the server sends.",
            options.rounds,
        ),
    ];
    notes.extend(options.estimate_cores.map(|cores| {
        format!(
            "The engines share one core with a probe, so their warm times are no measure of speed. A gain is the CPU time divided \
             by the estimated time on {cores} cores."
        )
    }));
    notes
}
