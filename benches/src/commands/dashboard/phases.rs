//! The phases of a run. In each phase the compared engines (*sides*) run the same statements in turn, and then their results
//! are compared.

use std::time::Duration;

use clap::ValueEnum;
use flightcache_object::Freshness;
use tokio::time::Instant;

use super::clicks::{CLICK_PANELS, Click, OPENING, STAGES};
use super::compare::difference;
use super::lake::Lake;
use super::panels::{EXACT, PANELS, Tolerance, Window};
use super::side::{Side, SideKind};
use crate::harness::cpu::until_idle;
use crate::harness::query_result::{QueryResult, SessionResults};
use crate::report::median;
use crate::report::percentile;
use crate::report::{DashboardPhase, DashboardSide};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Microseconds by which each new time window is shifted from the previous window, so that no statement occurs twice.
const VIEWER_OFFSET_US: i64 = 137_003;
/// The first constant for the filter `bytes <> value` (`Window::without_bytes`). It lies well within every row group's range of
/// `bytes`, so statistics cannot eliminate the filter.
const FIRST_WITHOUT_BYTES: i64 = 8_000;

pub(super) const ONE_VIEWER: &str = "1 viewer";
pub(super) const NOTHING_REPEATS: &str = "nothing repeats";

/// A phase of the dashboard benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Phase {
    /// One viewer refreshes the dashboard repeatedly. A file is appended to the table before each refresh.
    OneViewer,
    /// One viewer refreshes the dashboard after the table's newest files were merged.
    Compaction,
    /// Many viewers refresh the dashboard at the same time.
    Viewers,
    /// Every statement has a unique filter, so no cached result can be reused. Needs both reuse-on and reuse-off in --sides.
    Unrepeated,
    /// One viewer changes filters and drills down on a separate dashboard of six panels.
    Clicks,
}

/// The times that one engine took during a phase.
#[derive(Clone, Default)]
struct Times {
    /// For each panel, the time of each of its statements in milliseconds.
    panels_ms: Vec<Vec<f64>>,
    turns_ms: Vec<f64>,
    cpu: Duration,
}

impl Times {
    fn p99_ms(&self) -> Option<f64> {
        let mut all = self.panels_ms.concat();
        all.sort_by(f64::total_cmp);
        (!all.is_empty()).then(|| percentile(&all, 0.99))
    }
}

pub(super) struct Run {
    pub(super) lake: Lake,
    pub(super) sides: Vec<Side>,
    freshness: Freshness,
    /// Number of measurement rounds so far, used to rotate the order in which the compared engines run.
    turns: usize,
    /// Number of time windows created so far, used to make each window unique.
    windows: i64,
    /// Descriptions of failed statements and of differing results. If there are any, the run fails at its end.
    pub(super) differences: Vec<String>,
}

/// One statement of a panel.
struct Request {
    /// The index of the panel in its dashboard.
    panel: usize,
    name: &'static str,
    tolerance: Tolerance,
    sql: String,
}

impl Request {
    fn new(panel: usize, window: Window) -> Self {
        Self { panel, name: PANELS[panel].name, tolerance: PANELS[panel].tolerance, sql: PANELS[panel].statement(window) }
    }
}

impl Run {
    pub(super) fn new(lake: Lake, sides: Vec<Side>, freshness: Freshness) -> Self {
        Self { lake, sides, freshness, turns: 0, windows: 0, differences: Vec::new() }
    }

    /// Runs one untimed refresh, which fills the caches and makes the servers encode their chunks.
    pub(super) async fn warm_up(&mut self) -> Result<()> {
        let viewers = self.viewers(1, PANELS.len());
        self.take_turns("the warm-up", &viewers, |_| true, &mut self.no_times(PANELS.len())).await
    }

    /// Measures `refreshes` refreshes for one viewer, and appends a file before each.
    pub(super) async fn one_viewer(&mut self, refreshes: u16) -> Result<DashboardPhase> {
        let name = ONE_VIEWER;
        let mut times = self.no_times(PANELS.len());
        for _ in 0..refreshes {
            self.append().await?;
            let viewers = self.viewers(1, PANELS.len());
            self.take_turns(name, &viewers, |_| true, &mut times).await?;
        }
        Ok(self.phase(name, &times))
    }

    /// Merges the newest files, appends a file, and measures one refresh.
    pub(super) async fn after_compaction(&mut self) -> Result<DashboardPhase> {
        tokio::task::block_in_place(|| self.lake.compact()).map_err(|error| error.to_string())?;
        Ok(DashboardPhase { name: "1 viewer, after a compaction".to_owned(), ..self.one_viewer(1).await? })
    }

    /// Appends a file, and measures one refresh by `count` concurrent viewers who each query `panels` panels.
    pub(super) async fn many_viewers(&mut self, count: usize, panels: usize) -> Result<DashboardPhase> {
        let name = format!("{count} viewers");
        let mut times = self.no_times(PANELS.len());
        self.append().await?;
        let viewers = self.viewers(count, panels);
        self.take_turns(&name, &viewers, |_| true, &mut times).await?;
        Ok(self.phase(&name, &times))
    }

    /// Measures the overhead of result reuse. Each statement has a unique filter, so a server pays for keeping results and
    /// gains nothing.
    ///
    /// Only servers take part. They alternate after each panel, because the overhead is smaller than the drift of the
    /// machine's speed.
    pub(super) async fn nothing_repeats(&mut self, rounds: u16) -> Result<DashboardPhase> {
        let name = NOTHING_REPEATS;
        let mut times = self.no_times(PANELS.len());
        self.encode_chunks().await?;
        for round in 0..usize::from(rounds) {
            for panel in 0..PANELS.len() {
                let window = Window { without_bytes: Some(FIRST_WITHOUT_BYTES + self.windows), ..self.next_window() };
                self.turns = round + panel;
                self.take_turns(name, &[vec![Request::new(panel, window)]], Side::is_server, &mut times).await?;
            }
        }
        for times in &mut times {
            times.turns_ms = times.turns_ms.chunks(PANELS.len()).map(|round| round.iter().sum()).collect();
        }
        Ok(self.phase(name, &times))
    }

    /// Runs the panels of the click benchmark once in their initial, unfiltered state. This is not timed.
    pub(super) async fn open_click_panels(&mut self) -> Result<()> {
        self.encode_chunks().await?;
        self.click("the opening", OPENING, &mut self.no_times(CLICK_PANELS.len())).await
    }

    /// Measures one sequence of simulated dashboard clicks, and returns the timings for each of [`STAGES`]. The time window
    /// slides from click to click, and no file is added.
    pub(super) async fn clicks(&mut self, series: &str, clicks: &[Click]) -> Result<Vec<DashboardPhase>> {
        let mut stages = STAGES.map(|stage| (format!("{series}: {stage}"), self.no_times(CLICK_PANELS.len())));
        for (at, &click) in clicks.iter().enumerate() {
            let (name, times) = &mut stages[at.min(STAGES.len() - 1)];
            self.click(name, click, times).await?;
        }
        Ok(stages.iter().map(|(name, times)| self.phase(name, times)).collect())
    }

    async fn click(&mut self, phase: &str, click: Click, times: &mut [Times]) -> Result<()> {
        let window = self.next_window();
        let panels = CLICK_PANELS.iter().enumerate();
        let requests = panels.map(|(at, panel)| Request {
            panel: at,
            name: panel.name,
            tolerance: EXACT,
            sql: panel.statement(window, click),
        });
        self.take_turns(phase, &[requests.collect()], |_| true, times).await
    }

    /// Makes every server convert all its cached column chunks to the fast encoding, so that the servers compete on equal
    /// terms.
    ///
    /// A server converts a chunk when it reads the chunk a second time. A server that caches query results may never need that
    /// second read, so this method forces it.
    async fn encode_chunks(&self) -> Result<()> {
        for side in self.sides.iter().filter(|side| side.is_server()) {
            side.use_chunks().await?;
            until_idle(|| side.cpu()).await;
        }
        Ok(())
    }

    pub(super) fn has(&self, kind: SideKind) -> bool {
        self.sides.iter().any(|side| side.kind == kind)
    }

    /// Appends a file, and waits until every cached listing that lacks the file has expired.
    async fn append(&mut self) -> Result<()> {
        let appended = self.lake.append().map_err(|error| error.to_string())?;
        let listed_by = Instant::now() + self.freshness.listing_ttl();
        for side in &mut self.sides {
            side.follow(&self.lake, &appended).await.map_err(|error| format!("{}: {error}", side.name))?;
        }
        tokio::time::sleep_until(listed_by).await;
        Ok(())
    }

    fn next_window(&mut self) -> Window {
        self.windows += 1;
        Window { end_us: self.lake.now_us() - self.windows * VIEWER_OFFSET_US, without_bytes: None }
    }

    /// Returns the requests of `count` viewers. Each viewer has its own time window and queries `panels` panels, starting
    /// after the last panel of the previous viewer.
    fn viewers(&mut self, count: usize, panels: usize) -> Vec<Vec<Request>> {
        let viewer = |at: usize| {
            let window = self.next_window();
            (at * panels..(at + 1) * panels).map(|panel| Request::new(panel % PANELS.len(), window)).collect()
        };
        (0..count).map(viewer).collect()
    }

    fn no_times(&self, panels: usize) -> Vec<Times> {
        vec![Times { panels_ms: vec![Vec::new(); panels], ..Times::default() }; self.sides.len()]
    }

    async fn take_turns(
        &mut self,
        phase: &str,
        viewers: &[Vec<Request>],
        takes_part: fn(&Side) -> bool,
        times: &mut [Times],
    ) -> Result<()> {
        let statement = |request: &Request| request.sql.clone();
        let statements: Vec<Vec<String>> = viewers.iter().map(|viewer| viewer.iter().map(statement).collect()).collect();
        let requests: Vec<&Request> = viewers.iter().flatten().collect();
        let mut order: Vec<usize> = (0..self.sides.len()).filter(|&at| takes_part(&self.sides[at])).collect();
        let first = self.turns % order.len().max(1);
        order.rotate_left(first);
        self.turns += 1;
        let mut all = Vec::new();
        for at in order {
            let side = &mut self.sides[at];
            let cpu = side.cpu();
            let SessionResults { results, elapsed } = side.run(&statements).await?;
            // Work that a server does after its last response also counts towards its CPU time.
            if side.is_server() && requests.len() > 1 {
                until_idle(|| side.cpu()).await;
            }
            times[at].cpu += side.cpu().saturating_sub(cpu);
            times[at].turns_ms.push(elapsed.as_secs_f64() * 1e3);
            for (result, request) in results.iter().zip(&requests) {
                match result {
                    Ok(result) => times[at].panels_ms[request.panel].push(result.elapsed.as_secs_f64() * 1e3),
                    Err(error) => self.differences.push(format!("{phase}, {}, {}: {error}", request.name, side.name)),
                }
            }
            all.push((at, results));
        }
        all.sort_by_key(|(at, _)| *at);
        for (statement, request) in requests.iter().enumerate() {
            let results = all.iter().filter_map(|(at, results)| Some((*at, results[statement].as_ref().ok()?)));
            self.compare(phase, request, &results.collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Compares each engine's result for one statement with the first engine's result, and records any difference.
    fn compare(&mut self, phase: &str, request: &Request, results: &[(usize, &QueryResult)]) -> Result<()> {
        let Some(((first, expected), others)) = results.split_first() else { return Ok(()) };
        let first = &self.sides[*first];
        for (at, found) in others {
            let side = &self.sides[*at];
            let tolerance =
                if side.is_peer() || first.is_peer() { request.tolerance.other_engine } else { request.tolerance.same_engine };
            if let Some(difference) = difference(found, expected, tolerance)? {
                self.differences.push(format!("{phase}, {}, {} against {}: {difference}", request.name, side.name, first.name));
            }
        }
        Ok(())
    }

    fn phase(&self, name: &str, times: &[Times]) -> DashboardPhase {
        let figures = |(side, times): (&Side, &Times)| DashboardSide {
            name: side.name.clone(),
            panels_ms: times.panels_ms.iter().map(|ms| (!ms.is_empty()).then(|| median(ms.iter().copied()))).collect(),
            refreshes_ms: times.turns_ms.clone(),
            cpu_ms: times.cpu.as_secs_f64() * 1e3 / times.turns_ms.len() as f64,
            p99_ms: times.p99_ms(),
            peak_memory_bytes: side.peak_memory_bytes(),
        };
        let sides = self.sides.iter().zip(times).filter(|(_, times)| !times.turns_ms.is_empty());
        DashboardPhase { name: name.to_owned(), sides: sides.map(figures).collect() }
    }
}
