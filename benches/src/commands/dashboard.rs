//! The `dashboard` command: repeatedly refreshes a dozen dashboard panels over a growing table. It compares Flightcache, with
//! and without result caching, against `DuckDB`.
//!
//! ```text
//!  rows (what the tables hold) → lake (their files: appends, a compaction) ─┐
//!  panels, clicks (statements over a sliding window) ───────────────────────┴→ phases (runs, timing) → side (system under test)
//!                                                                                   └→ compare (two results), headlines (ratios)
//! ```

mod clicks;
mod compare;
mod first_viewer;
mod headlines;
mod lake;
mod panels;
mod phases;
mod rows;
mod side;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::Args;
use flightcache_object::Freshness;

use self::clicks::{CLICK_PANELS, OPENING, SERIES, STAGES};
use self::lake::Lake;
use self::panels::{PANELS, PanelKind, Window};
pub use self::phases::Phase;
use self::phases::Run;
pub use self::side::SideKind;
use crate::harness::peer::PeerOptions;
use crate::harness::place::Distance;
use crate::harness::server_program::ProgramOptions;
use crate::report::output::{self, Output};
use crate::report::{Dashboard, DashboardPanel, DashboardPhase, Report, chart};

/// Maximum number of result differences that the error message of a run lists.
const MAX_SHOWN: usize = 10;

/// Arguments of `dashboard`.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// A directory that keeps the generated files for later runs; without it they are generated for this run only.
    #[arg(long, value_name = "DIRECTORY")]
    pub data: Option<PathBuf>,
    /// Initial number of rows in the table. Each file that is appended during the run adds 1/400 of this number.
    #[arg(long, default_value_t = 20_000_000, value_parser = clap::value_parser!(u64).range(400..=10_000_000_000))]
    pub rows: u64,
    /// The engines to compare. Results are checked against those of the first.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "reuse-on,reuse-off,duckdb,duckdb-tables")]
    pub sides: Vec<SideKind>,
    /// The phases to run. Their order is fixed.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "one-viewer,compaction,viewers,unrepeated,clicks")]
    pub phases: Vec<Phase>,
    /// Instead of the phases, measure the first viewer after a rewrite of the table and after a restart, with --prefetch on and
    /// off. The server has its default freshness.
    #[arg(long, requires = "server_program", conflicts_with_all = ["sides", "phases", "nodes", "freshness"])]
    pub first_viewer: bool,
    /// Number of dashboard refreshes in the `one-viewer` phase.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    pub refreshes: u16,
    /// Number of viewers who refresh the dashboard at the same time in the `viewers` phase; 0 skips that phase.
    #[arg(long, default_value_t = 20)]
    pub viewers: u16,
    /// Number of panels that each viewer refreshes in the `viewers` phase. With all 12, engines that do not cache results take
    /// minutes.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=12))]
    pub viewer_panels: u16,
    /// Number of dashboard refreshes in the `unrepeated` phase, which measures the overhead of caching results that are never
    /// reused; 0 skips that phase.
    #[arg(long, default_value_t = 3)]
    pub unrepeated_rounds: u16,
    /// Cluster sizes to measure, such as 1,3. Each server configuration runs once at each size. Statements are sent to the
    /// nodes in turn.
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: Vec<u16>,
    /// Capacity of each server's cache.
    #[arg(long, default_value = "4GiB")]
    pub capacity: ByteSize,
    /// How stale the servers' cached data may be. After appending a file, the benchmark waits this long so that the next
    /// refresh sees the file.
    #[arg(long, default_value = "ttl=1s")]
    pub freshness: Freshness,
    /// Draw the phases and the later clicks as a bar chart, in this SVG file.
    #[arg(long, value_name = "FILE", conflicts_with = "first_viewer")]
    pub chart: Option<PathBuf>,
    #[command(flatten)]
    pub programs: ProgramOptions,
    #[command(flatten)]
    pub peers: PeerOptions,
    #[command(flatten)]
    pub distance: Distance,
    #[command(flatten)]
    pub output: Output,
}

/// Runs the dashboard benchmark: refreshes the panels, compares the results, prints tables, and writes the report.
///
/// # Errors
/// Besides setup errors, returns an error after all measurements if a statement failed or two sides had different results.
pub async fn run(options: Options) -> Result<(), Box<dyn std::error::Error>> {
    options.programs.check()?;
    options.output.create()?;
    let temporary = tempfile::tempdir()?;
    let data = options.data.as_deref().unwrap_or(temporary.path());
    if options.first_viewer {
        let mut report = output::report("Flightcache: a dashboard's first viewer");
        report.headlines = Box::pin(first_viewer::run(&options, data)).await?;
        report.headlines.iter().for_each(|line| println!("{line}"));
        options.output.write(&report)?;
        return Ok(());
    }
    let appends = u64::from(options.refreshes) + 2;
    let lake = tokio::task::block_in_place(|| Lake::create(data, options.rows, appends)).map_err(|error| error.to_string())?;
    let (sides, left_out) = side::start(&options, &lake).await?;
    if sides.is_empty() {
        return Err(format!("no side is left. {}", left_out.join(" ")).into());
    }
    let mut report = output::report("Flightcache: a dashboard");
    report.notes = notes(&options, &lake);
    report.notes.push(output::versions(sides.iter().map(|side| (side.name.as_str(), side.version()))));
    report.notes.extend(left_out);
    report.notes.iter().for_each(|note| println!("{note}"));

    let window = Window { end_us: lake.now_us(), without_bytes: None };
    let panels = PANELS.iter().map(|panel| DashboardPanel {
        name: panel.name.to_owned(),
        kind: panel.kind.name().to_owned(),
        sql: panel.statement(window),
    });
    let mut dashboard = Dashboard { panels: panels.collect(), phases: Vec::new() };
    let mut run = Run::new(lake, sides, options.freshness);
    let has = |phase| options.phases.contains(&phase);
    if options.phases.iter().any(|phase| *phase != Phase::Clicks) {
        run.warm_up().await?;
    }
    if has(Phase::OneViewer) {
        add(&mut dashboard, run.one_viewer(options.refreshes).await?);
    }
    if has(Phase::Compaction) {
        add(&mut dashboard, run.after_compaction().await?);
    }
    if has(Phase::Viewers) && options.viewers > 0 {
        add(&mut dashboard, run.many_viewers(options.viewers.into(), options.viewer_panels.into()).await?);
    }
    if has(Phase::Unrepeated) && options.unrepeated_rounds > 0 && run.has(SideKind::ReuseOn) && run.has(SideKind::ReuseOff) {
        add(&mut dashboard, run.nothing_repeats(options.unrepeated_rounds).await?);
    }
    report.headlines = headlines::of_refreshes(&dashboard, &run.sides);
    if has(Phase::Clicks) {
        let clicks = clicks(&mut run, window).await?;
        report.headlines.extend(headlines::of_clicks(&clicks, &run.sides));
        report.clicks = Some(clicks);
    }
    report.headlines.iter().for_each(|line| println!("{line}"));
    report.dashboard = Some(dashboard);
    for side in run.sides {
        side.stop().await;
    }
    options.output.write(&report)?;
    if let Some(path) = &options.chart {
        std::fs::write(path, chart_of(&report)).map_err(|error| format!("cannot write to {}: {error}", path.display()))?;
    }
    if run.differences.is_empty() {
        println!("every side had the same results");
        return Ok(());
    }
    let shown = &run.differences[..run.differences.len().min(MAX_SHOWN)];
    Err(format!("{} statements failed or differed:\n{}", run.differences.len(), shown.join("\n")).into())
}

/// Runs all sequences of simulated dashboard clicks, and returns their timings. The report shows each panel's initial statement
/// over `window`.
async fn clicks(run: &mut Run, window: Window) -> Result<Dashboard, Box<dyn std::error::Error>> {
    let panels = CLICK_PANELS.iter().map(|panel| DashboardPanel {
        name: panel.name.to_owned(),
        kind: PanelKind::Aggregates.name().to_owned(),
        sql: panel.statement(window, OPENING),
    });
    let mut clicks = Dashboard { panels: panels.collect(), phases: Vec::new() };
    run.open_click_panels().await?;
    for (series, steps) in &SERIES {
        for stage in run.clicks(series, steps).await? {
            add(&mut clicks, stage);
        }
    }
    let medians = |stage: &DashboardPhase| (stage.name.clone(), stage.sides.iter().map(|side| Some(side.median_ms())).collect());
    print_table("all panels of a click", &clicks.phases[0], clicks.phases.iter().map(medians).collect());
    Ok(clicks)
}

/// Draws each phase of refreshes, and the last stage of the first series of clicks.
fn chart_of(report: &Report) -> String {
    let refreshes = report.dashboard.iter().flat_map(|dashboard| &dashboard.phases);
    let clicks = report.clicks.iter().filter_map(|clicks| clicks.phases.get(STAGES.len() - 1));
    let refreshes = refreshes.map(|phase| (format!("A refresh: {}", phase.name), phase));
    chart::svg(&refreshes.chain(clicks.map(|stage| (format!("A click on {}", stage.name), stage))).collect::<Vec<_>>())
}

/// Prints the timings of `phase`, and adds the phase to `dashboard`.
fn add(dashboard: &mut Dashboard, phase: DashboardPhase) {
    print_table(&phase.name, &phase, dashboard.rows(&phase));
    dashboard.phases.push(phase);
}

/// Prints rows that have a time for each engine of `phase`.
fn print_table(title: &str, phase: &DashboardPhase, rows: Vec<(String, Vec<Option<f64>>)>) {
    let names = phase.sides.iter().map(|side| side.name.replace(", ", ",\n"));
    let mut table = output::table(std::iter::once(format!("{title}\ntimes in ms")).chain(names));
    for (name, times) in rows {
        let cells = times.into_iter().map(|ms| ms.map_or_else(|| "–".to_owned(), |ms| format!("{ms:.1}")));
        table.add_row(std::iter::once(name).chain(cells));
    }
    println!("{table}");
}

fn notes(options: &Options, lake: &Lake) -> Vec<String> {
    vec![
        format!(
            "{} panels over the last 24 hours of {} rows; {} new rows before each refresh, some of them hours late. The store: {}, listings too. \
             Each server has {} of memory and the staleness bound {}.",
            PANELS.len(),
            options.rows,
            lake.appended_rows(),
            options.distance.describe(),
            options.capacity.display().iec(),
            options.freshness,
        ),
        format!(
            "Sides take turns, refresh by refresh. Every viewer has another window in every refresh, so no whole result can be reused. Servers list the \
             files themselves; DuckDB is told them, and its inserts are not timed. Each of several viewers refreshes {} panels. Only the times with \
             reuse off are a measure of computing.",
            options.viewer_panels,
        ),
    ]
}
