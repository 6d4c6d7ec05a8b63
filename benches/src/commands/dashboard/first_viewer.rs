//! Measures the first viewer after a nightly rewrite and after a restart, with prefetching on and off.

use std::path::Path;
use std::time::{Duration, Instant};

use super::Options;
use super::compare::difference;
use super::lake::{Lake, TENANTS_FILE};
use super::panels::{PANELS, Window};
use crate::harness::cpu::until_idle;
use crate::harness::place::{self, Reuse, SOURCE};
use crate::harness::query_result::QueryResult;
use crate::harness::server_program::RunningProgram;
use crate::report::median;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const NIGHTS: u64 = 3;
/// Number of viewers on each day.
const VIEWERS: i64 = 4;
/// Time between two runs of the panel that is measured beside the prefetch.
const PAUSE: Duration = Duration::from_millis(100);

/// Returns the report's sentences. Fails if the two servers return different results.
pub(super) async fn run(options: &Options, data: &Path) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    let mut sides = Vec::new();
    for setting in ["on", "off"] {
        let mut lake = tokio::task::block_in_place(|| Lake::create(data, options.rows, NIGHTS + 1)).map_err(|e| e.to_string())?;
        let directory = tempfile::tempdir()?;
        let mut server = start(options, &lake, setting, directory.path()).await?;
        for (table, key) in [("tenants", TENANTS_FILE), ("events", "events/")] {
            let sql = format!("CREATE EXTERNAL TABLE {table} STORED AS PARQUET LOCATION '{SOURCE}{key}'");
            QueryResult::of_server(&server.client, &sql).await?;
        }
        let mut results = Vec::new();
        day(&server, &lake, &mut results).await?;
        let before = server.client.stats().await?.store_bytes;
        let mut days = Vec::new();
        for _ in 0..NIGHTS {
            night(&server, &mut lake).await?;
            days.push(day(&server, &lake, &mut results).await?);
        }
        let bytes = server.client.stats().await?.store_bytes - before;
        tokio::task::block_in_place(|| server.process.terminate())?;
        server = start(options, &lake, setting, directory.path()).await?;
        let restart = day(&server, &lake, &mut results).await?;
        for (cause, [first, later]) in
            [("rewrite", [0, 1].map(|at| median(days.iter().map(|day| day[at])))), ("restart", restart)]
        {
            let ratio = first / later;
            lines.push(format!(
                "Prefetch {setting}, after a {cause}: the first viewer takes {first:.0} ms, {ratio:.2} times a later one."
            ));
        }
        if setting == "on" {
            lines.push(beside_the_work(&server, &mut lake).await?);
        }
        sides.push((bytes, results));
    }
    for ((on, off), panel) in sides[0].1.iter().zip(&sides[1].1).zip(PANELS.iter().cycle()) {
        if let Some(difference) = difference(on, off, panel.tolerance.same_engine)? {
            return Err(format!("{}, with prefetch on against off: {difference}", panel.name).into());
        }
    }
    lines.push(format!("Over {NIGHTS} days, prefetching reads {:.2} times the bytes.", sides[0].0 as f64 / sides[1].0 as f64));
    Ok(lines)
}

async fn start(options: &Options, lake: &Lake, setting: &str, directory: &Path) -> Result<RunningProgram> {
    let program = options.programs.server_program.first().ok_or("--first-viewer needs a --server-program")?;
    let flags = vec![
        format!("--prefetch={setting}"),
        format!("--capacity={}B", options.capacity.as_u64()),
        format!("--disk-capacity={}B", options.capacity.as_u64()),
        format!("--disk={}/disk", directory.display()),
        format!("--data-directory={}/data", directory.display()),
    ];
    let store = options.distance.apply_with_listings(place::open(&lake.directory().display().to_string())?);
    program.start(store, Reuse::On, &options.programs.flags_of(&program.label, flags)).await
}

async fn night(server: &RunningProgram, lake: &mut Lake) -> Result<()> {
    lake.rewrite().map_err(|error| error.to_string())?;
    QueryResult::of_server(&server.client, "REFRESH TABLE events").await.map(drop)
}

async fn is_prefetching(server: &RunningProgram) -> Result<bool> {
    Ok(server.client.stats().await?.prefetch.is_some_and(|prefetch| prefetch.pending > 0))
}

/// Returns the milliseconds of the first viewer, and the median of the later ones. Each finds the server idle.
async fn day(server: &RunningProgram, lake: &Lake, results: &mut Vec<QueryResult>) -> Result<[f64; 2]> {
    while is_prefetching(server).await? {
        tokio::time::sleep(PAUSE).await;
    }
    let mut times = Vec::new();
    for _ in 0..VIEWERS {
        until_idle(|| server.process.cpu()).await;
        let window = Window { end_us: lake.now_us() - results.len() as i64 * 1_003, without_bytes: None };
        let began = Instant::now();
        for panel in &PANELS {
            results.push(QueryResult::of_server(&server.client, &panel.statement(window)).await?);
        }
        times.push(began.elapsed().as_secs_f64() * 1e3);
    }
    Ok([times[0], median(times[1..].iter().copied())])
}

/// Times a panel of an unchanged table while the server prefetches, and as often afterwards.
async fn beside_the_work(server: &RunningProgram, lake: &mut Lake) -> Result<String> {
    lake.copy_to("unchanged").map_err(|error| error.to_string())?;
    let mut window = Window { end_us: lake.now_us(), without_bytes: None };
    let mut panel_ms = async || -> Result<f64> {
        tokio::time::sleep(PAUSE).await;
        window.end_us -= 1_003;
        let sql = PANELS[1].statement(window).replace("FROM events", &format!("FROM '{SOURCE}unchanged/'"));
        Ok(QueryResult::of_server(&server.client, &sql).await?.elapsed.as_secs_f64() * 1e3)
    };
    for _ in 0..VIEWERS {
        panel_ms().await?;
    }
    until_idle(|| server.process.cpu()).await;
    night(server, lake).await?;
    let mut beside = vec![panel_ms().await?];
    while is_prefetching(server).await? {
        beside.push(panel_ms().await?);
    }
    let mut alone = Vec::new();
    while alone.len() < beside.len() {
        alone.push(panel_ms().await?);
    }
    let mean = beside.iter().sum::<f64>() / alone.iter().sum::<f64>();
    let ratio = median(beside.into_iter()) / median(alone.into_iter());
    Ok(format!("Beside the prefetch, a panel's median time is {ratio:.2} times that alone, and its mean {mean:.2} times."))
}
