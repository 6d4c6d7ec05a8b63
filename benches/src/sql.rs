//! `sql`: the queries of TPC-H, of web analytics or of a file through each door of the cache, against plain `DataFusion` over the
//! same Parquet: the same answers, and what they take. With `--format`, the doors read Iceberg or Delta tables over those files.

mod answer;
mod kill;
mod layout;
mod script;
mod side;
mod suite;
mod table_sides;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use comfy_table::{CellAlignment, Table};
use flightcache_server::object::Freshness;
use indicatif::{ProgressBar, ProgressStyle};

use crate::output::{self, Output};
use crate::place::Distance;
use crate::report::{Sql, SqlQuery, SqlSide};
use crate::table_writer::TableFormat;

use answer::QueryAnswer;
use kill::{Expected, ask_and_kill};
use side::{QueryPath, Side};
use suite::{Query, QuerySet, Suite};

/// The default doors of Iceberg and Delta tables.
const TABLE_DOORS: &str = "flight-sql,duckdb";

/// What is asked, and of whom.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Where the tables lie, each as `NAME.parquet` or `NAME/`: a directory, or a file:// or `s3://bucket/prefix/` URL (settings
    /// from AWS_* variables).
    #[arg(long, value_name = "PLACE")]
    pub data: String,
    /// Which queries.
    #[arg(long, value_enum, default_value = "tpch")]
    pub suite: Suite,
    /// Ask the statements of this file over the suite's tables, such as your own copy of the suite's published queries. A semicolon
    /// ends each statement. They run as written, on the column types of the Parquet files.
    #[arg(long, value_name = "PATH")]
    pub query_file: Option<PathBuf>,
    /// Only these of them, counted from 1.
    #[arg(long, value_name = "NUMBER", value_delimiter = ',')]
    pub queries: Vec<usize>,
    /// With iceberg or delta, the files are copied to memory and get that metadata. Each door then reads them as plain Parquet, as
    /// tables, and as tables with deleted rows. The default doors are then flight-sql and duckdb.
    #[arg(long, value_enum, default_value = "parquet")]
    pub format: Format,
    /// The fraction of each file's rows that is deleted in Iceberg or Delta tables.
    #[arg(long, value_name = "FRACTION", default_value = "0.01", value_parser = fraction)]
    pub deleted: f64,
    /// Who answers them; plain always does.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "plain,provider")]
    #[arg(default_value_ifs = [("format", "iceberg", TABLE_DOORS), ("format", "delta", TABLE_DOORS)])]
    pub doors: Vec<QueryPath>,
    /// A directory with the same tables that plain `DataFusion` reads as local files, as one more side.
    #[arg(long, value_name = "DIRECTORY")]
    pub local: Option<String>,
    /// Python with the package `flightcache` or `duckdb`, for those doors; without it `$FLIGHTCACHE_VENV/bin/python`, or python3.
    #[arg(long, value_name = "PATH")]
    pub python: Option<PathBuf>,
    /// Servers of each cache, as a cluster. Over Flight SQL they are asked in turn.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub servers: u16,
    /// Capacity of each server's cache.
    #[arg(long, default_value = "6GiB")]
    pub capacity: ByteSize,
    /// A directory for a disk below each server's memory.
    #[arg(long, value_name = "DIRECTORY", requires = "disk_capacity")]
    pub disk: Option<PathBuf>,
    /// What it holds.
    #[arg(long)]
    pub disk_capacity: Option<ByteSize>,
    /// Memory of each server for SQL.
    #[arg(long, default_value = "1GiB")]
    pub sql_memory: ByteSize,
    /// Statements that read more of a table than this run on all servers.
    #[arg(long, default_value = "128MiB")]
    pub sql_one_node: ByteSize,
    /// Ask everything once more in the end, and kill one of several servers in the middle of it.
    #[arg(long)]
    pub kill: bool,
    /// Staleness bound of what servers read.
    #[arg(long, default_value = "ttl=60s")]
    pub freshness: Freshness,
    /// Rounds of all queries, after a first one on empty caches, which is shown as cold.
    #[arg(long, default_value_t = 3)]
    pub rounds: u16,
    /// How far away the store is.
    #[command(flatten)]
    pub distance: Distance,
    /// Where the figures go.
    #[command(flatten)]
    pub output: Output,
}

/// The format of the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// The files as they are.
    Parquet,
    /// Iceberg, format version 2, with position deletes.
    Iceberg,
    /// Delta, with deletion vectors.
    Delta,
}

impl Format {
    fn table_format(self) -> Option<TableFormat> {
        match self {
            Self::Parquet => None,
            Self::Iceberg => Some(TableFormat::Iceberg),
            Self::Delta => Some(TableFormat::Delta),
        }
    }
}

fn fraction(text: &str) -> Result<f64, String> {
    text.parse::<f64>()
        .ok()
        .filter(|number| (0.0..=1.0).contains(number))
        .ok_or_else(|| "a number from 0 to 1 is needed".to_owned())
}

/// What a query took on one side, once.
#[derive(Clone, Copy, Debug, Default)]
struct Turn {
    elapsed: Duration,
    /// Of this process, engine, server, and the store's client, and of the engine where it has another.
    cpu: Duration,
    moved_bytes: u64,
    store_requests: u64,
}

/// Asks, compares, prints a table, and writes the report.
///
/// # Errors
/// Also where a side answered other rows than plain `DataFusion`, once everything was asked.
pub async fn run(mut options: Options) -> Result<(), Box<dyn std::error::Error>> {
    if options.kill && options.servers == 1 {
        return Err("--kill needs several --servers: one has to go on".into());
    }
    let QuerySet { name, queries } = options.suite.queries(options.query_file.as_deref(), &options.queries)?;
    let without_duckdb = leave_out_missing_duckdb(&mut options);
    let table_format = options.format.table_format();
    if let Some(format) = table_format {
        table_sides::check(&options, format)?;
    }
    options.output.create()?;
    // The expected results over all rows, and over those that are not deleted. A side plain adds them as it goes.
    let (mut sides, mut known) = match table_format {
        Some(format) => table_sides::start(&options, format, &queries).await?,
        None => (side::start(&options).await?, [Vec::new(), Vec::new()]),
    };
    let mut report = output::report("Flightcache: SQL");
    report.notes = notes(&options, &name, queries.len());
    report.notes.extend(table_format.map(|format| table_sides::note(&options, format)));
    report.notes.iter().for_each(|note| println!("{note}"));
    report.notes.extend(without_duckdb);

    let mut turns = vec![vec![Vec::new(); queries.len()]; sides.len()];
    let mut differences = Vec::new();
    let passes = usize::from(options.rounds) + 1;
    let progress = ProgressBar::new((passes * queries.len() * sides.len()) as u64);
    progress.set_style(ProgressStyle::with_template("{bar:32} {pos}/{len} {wide_msg}")?);
    // All queries, and then all again: a query that is repeated at once would find more in a small cache than it does in life.
    for pass in 0..passes {
        for (at, query) in queries.iter().enumerate() {
            for turn in 0..sides.len() {
                // Plain first in the first pass, for what to expect; then each is first in turn.
                let of = (turn + pass) % sides.len();
                progress.set_message(format!("{} of {name}: {}", query.number, sides[of].name));
                let (answer, took) = timed(&mut sides[of], query).await?;
                turns[of][at].push(took);
                progress.inc(1);
                let known = &mut known[usize::from(sides[of].has_deletes)];
                let Some(Expected { answer: expected, all, sorted_by, .. }) = known.get(at) else {
                    known.push(expectation(&mut sides[0], query, answer).await?);
                    continue;
                };
                if let Err(difference) = sides[of].comparable(answer, expected).check(expected, all.as_ref(), sorted_by) {
                    let when = if pass == 0 { "cold" } else { "warm" };
                    differences.push(format!("query {}, {}, {when}: {difference}", query.number, sides[of].name));
                }
            }
        }
    }
    // Without a table format the first side is plain.
    for side in &mut sides[usize::from(table_format.is_none())..] {
        for Expected { query, all, sorted_by, .. } in &known[usize::from(side.has_deletes)] {
            let (Some(all), Some(sql)) = (all, query.unlimited()) else { continue };
            let answer = side.answer(&sql).await?;
            if let Err(difference) = side.comparable(answer, all).check(all, None, sorted_by) {
                differences.push(format!("query {} without its limit, {}: {difference}", query.number, side.name));
            }
        }
    }
    progress.finish_and_clear();

    let measured = Sql {
        suite: name,
        queries: queries.iter().map(|query| query.number as u64).collect(),
        sides: sides.iter().zip(&turns).map(|(side, turns)| measured(side, turns)).collect(),
    };
    println!("{}\n{}", table(&measured), measured.last_store_requests());
    if table_format.is_some() {
        report.headlines = table_sides::ratios(&measured);
        println!("{}", report.headlines.join("\n"));
    }
    report.sql.push(measured);
    for (side, turns) in sides.iter_mut().zip(&turns) {
        let tasks = side.tasks();
        if tasks.iter().sum::<u64>() > 0 {
            println!("{}: its servers ran {tasks:?} parts of statements that are for all of them", side.name);
        }
        if options.kill && !tasks.is_empty() {
            let known = &known[usize::from(side.has_deletes)];
            let failed = usize::from(ask_and_kill(side, turns, known, &mut differences).await);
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
        println!("every side answered the {} queries as plain DataFusion did", queries.len());
        return Ok(());
    }
    Err(differences.join("\n").into())
}

/// Removes the door `duckdb` if the Python cannot load it. Prints and returns the reason.
fn leave_out_missing_duckdb(options: &mut Options) -> Option<String> {
    if !options.doors.contains(&QueryPath::Duckdb) {
        return None;
    }
    let note =
        format!("DuckDB is left out, since the Python cannot load it (see --python): {}", side::duckdb::load(options).err()?);
    println!("{note}");
    options.doors.retain(|door| *door != QueryPath::Duckdb);
    Some(note)
}

/// What other sides have to answer, given the answer of plain `DataFusion`.
async fn expectation<'a>(
    plain: &mut Side,
    query: &'a Query,
    answer: QueryAnswer,
) -> Result<Expected<'a>, Box<dyn std::error::Error>> {
    // For what a limit may choose among.
    let all = match query.unlimited() {
        Some(sql) => Some(plain.answer(&sql).await?),
        None => None,
    };
    let sorted_by = plain.sorted_by(&query.sql).await?;
    plain.take_counts();
    Ok(Expected { query, answer, all, sorted_by })
}

async fn timed(side: &mut Side, query: &Query) -> Result<(QueryAnswer, Turn), Box<dyn std::error::Error>> {
    let (started, cpu) = (Instant::now(), side.cpu());
    let asked = side.answer(&query.sql).await;
    let answer = asked.map_err(|error| format!("query {}, {}: {error}", query.number, side.name))?;
    let (elapsed, cpu) = (started.elapsed(), side.cpu().saturating_sub(cpu));
    let (moved_bytes, store_requests) = side.take_counts();
    Ok((answer, Turn { elapsed, cpu, moved_bytes, store_requests }))
}

fn notes(options: &Options, name: &str, queries: usize) -> Vec<String> {
    vec![
        format!(
            "{name}: {queries} queries over {}; {}. Each cache has {} of {} of memory{}, and {} for SQL.{}",
            options.data,
            options.distance.describe(),
            if options.servers == 1 { "one server".to_owned() } else { format!("{} servers", options.servers) },
            options.capacity.display().iec(),
            options.disk_capacity.map_or(String::new(), |disk| format!(" over {} of disk", disk.display().iec())),
            options.sql_memory.display().iec(),
            if options.servers == 1 {
                String::new()
            } else {
                format!(" Statements that read more than {} of a table run on all of them.", options.sql_one_node.display().iec())
            },
        ),
        format!(
            "Sides take turns, query by query, in this process; a server is reached over loopback. Cold is the first time that a query is asked, of caches \
             that hold what the queries before it have left there; warm is the median of {} more rounds of all queries. Bytes moved are those that plain DataFusion reads of the store, \
             or that the server sends.",
            options.rounds,
        ),
    ]
}

fn measured(side: &Side, turns: &[Vec<Turn>]) -> SqlSide {
    let query = |turns: &Vec<Turn>| {
        let (cold, warm) = turns.split_first().map_or((Turn::default(), &[][..]), |(cold, warm)| (*cold, warm));
        let median = |figure: fn(&Turn) -> f64| {
            let mut values: Vec<f64> = warm.iter().map(figure).collect();
            values.sort_by(f64::total_cmp);
            values.get(values.len() / 2).copied().unwrap_or(0.0)
        };
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        SqlQuery {
            cold_ms: ms(cold.elapsed),
            cold_store_requests: cold.store_requests,
            warm_ms: median(|turn| turn.elapsed.as_secs_f64() * 1e3),
            warm_cpu_ms: median(|turn| turn.cpu.as_secs_f64() * 1e3),
            warm_bytes: median(|turn| turn.moved_bytes as f64) as u64,
            last_store_requests: turns.last().map_or(0, |turn| turn.store_requests),
        }
    };
    SqlSide { name: side.name.clone(), queries: turns.iter().map(query).collect() }
}

fn table(sql: &Sql) -> Table {
    let mut table = Table::new();
    table.load_preset(comfy_table::presets::UTF8_HORIZONTAL_ONLY);
    let header = ["cold, ms", "warm, ms", "CPU, ms", "moved"];
    let heads = sql.sides.iter().flat_map(|side| header.iter().map(move |head| format!("{}\n{head}", side.name)));
    table.set_header(std::iter::once("query".to_owned()).chain(heads));
    table.column_iter_mut().for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    let cells = |query: &SqlQuery| {
        let bytes = ByteSize(query.warm_bytes).display().iec().to_string();
        [format!("{:.0}", query.cold_ms), format!("{:.1}", query.warm_ms), format!("{:.0}", query.warm_cpu_ms), bytes]
    };
    for (at, number) in sql.queries.iter().enumerate() {
        let figures = sql.sides.iter().flat_map(|side| cells(&side.queries[at]));
        table.add_row(std::iter::once(number.to_string()).chain(figures));
    }
    let totals: Vec<SqlQuery> = sql.sides.iter().map(SqlSide::total).collect();
    table.add_row(std::iter::once("all".to_owned()).chain(totals.iter().flat_map(cells)));
    let first = totals.first().cloned().unwrap_or_default();
    let ratios = totals.iter().flat_map(|total| {
        let [cold, warm] = [total.cold_ms / first.cold_ms, first.warm_ms / total.warm_ms];
        [format!("{cold:.2} of\nplain's"), format!("{warm:.2} times\nas fast"), String::new(), String::new()]
    });
    table.add_row(std::iter::once("to the first".to_owned()).chain(ratios));
    table
}
