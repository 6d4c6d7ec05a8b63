//! The phases of a run. In each the sides take turns, and their results are compared once all have had theirs.

use std::time::Duration;

use flightcache_server::object::Freshness;
use tokio::time::Instant;

use super::compare::difference;
use super::lake::Lake;
use super::panels::{PANELS, Window};
use super::side::{Side, SideKind};
use crate::cpu::until_idle;
use crate::query_result::{QueryResult, SessionResults};
use crate::report::{DashboardPhase, DashboardSide};
use crate::wire::median;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The windows of two viewers are so far apart, so that no statement occurs twice.
const VIEWER_OFFSET_US: i64 = 137_003;
/// Well within the values of `bytes` in every row group.
const FIRST_WITHOUT_BYTES: i64 = 8_000;

/// What one side took in a phase.
#[derive(Clone, Default)]
struct Times {
    /// By panel.
    panels_ms: [Vec<f64>; PANELS.len()],
    turns_ms: Vec<f64>,
    cpu: Duration,
}

pub(super) struct Run {
    pub(super) lake: Lake,
    pub(super) sides: Vec<Side>,
    freshness: Freshness,
    /// Turns so far. It rotates the order of the sides.
    turns: usize,
    /// Windows so far.
    windows: i64,
    /// What makes the run fail in the end.
    pub(super) differences: Vec<String>,
}

/// A panel's place in [`PANELS`], and the window that it looks at.
type Request = (usize, Window);

impl Run {
    pub(super) fn new(lake: Lake, sides: Vec<Side>, freshness: Freshness) -> Self {
        Self { lake, sides, freshness, turns: 0, windows: 0, differences: Vec::new() }
    }

    /// One refresh that is not timed. It fills the caches, and has the servers encode their chunks.
    pub(super) async fn warm_up(&mut self) -> Result<()> {
        let viewers = self.viewers(1, PANELS.len());
        self.take_turns("the warm-up", &viewers, |_| true, &mut self.no_times()).await
    }

    /// Refreshes for one viewer, each after a new file.
    pub(super) async fn one_viewer(&mut self, refreshes: u16) -> Result<DashboardPhase> {
        let name = "1 viewer";
        let mut times = self.no_times();
        for _ in 0..refreshes {
            self.append().await?;
            let viewers = self.viewers(1, PANELS.len());
            self.take_turns(name, &viewers, |_| true, &mut times).await?;
        }
        Ok(self.phase(name, &times))
    }

    /// One refresh after the newest files were merged, and a new one was added.
    pub(super) async fn after_compaction(&mut self) -> Result<DashboardPhase> {
        tokio::task::block_in_place(|| self.lake.compact()).map_err(|error| error.to_string())?;
        Ok(DashboardPhase { name: "1 viewer, after a compaction".to_owned(), ..self.one_viewer(1).await? })
    }

    /// One refresh after a new file, for `count` viewers at once who look at `panels` panels each.
    pub(super) async fn many_viewers(&mut self, count: usize, panels: usize) -> Result<DashboardPhase> {
        let name = format!("{count} viewers");
        let mut times = self.no_times();
        self.append().await?;
        let viewers = self.viewers(count, panels);
        self.take_turns(&name, &viewers, |_| true, &mut times).await?;
        Ok(self.phase(&name, &times))
    }

    /// Each statement has a filter of its own, so a server pays for keeping results and gains nothing. Only servers take part. They take
    /// turns panel by panel, since the difference is smaller than the machine's drift.
    pub(super) async fn nothing_repeats(&mut self, rounds: u16) -> Result<DashboardPhase> {
        let name = "nothing repeats";
        let mut times = self.no_times();
        // A reused result is no use of its chunks, so the newest ones may be encoded on one side only.
        for side in self.sides.iter().filter(|side| side.is_server()) {
            side.use_chunks().await?;
            until_idle(|| side.cpu()).await;
        }
        for round in 0..usize::from(rounds) {
            for panel in 0..PANELS.len() {
                let window = Window { without_bytes: Some(FIRST_WITHOUT_BYTES + self.windows), ..self.next_window() };
                self.turns = round + panel;
                self.take_turns(name, &[vec![(panel, window)]], Side::is_server, &mut times).await?;
            }
        }
        for times in &mut times {
            times.turns_ms = times.turns_ms.chunks(PANELS.len()).map(|round| round.iter().sum()).collect();
        }
        Ok(self.phase(name, &times))
    }

    pub(super) fn has(&self, kind: SideKind) -> bool {
        self.sides.iter().any(|side| side.kind == kind)
    }

    /// Adds a file, and waits until no server may use a listing that lacks it.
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

    /// Each viewer has a window of its own, and begins with the panel after the last one of the viewer before.
    fn viewers(&mut self, count: usize, panels: usize) -> Vec<Vec<Request>> {
        let viewer = |at: usize| {
            let window = self.next_window();
            (at * panels..(at + 1) * panels).map(|panel| (panel % PANELS.len(), window)).collect()
        };
        (0..count).map(viewer).collect()
    }

    fn no_times(&self) -> Vec<Times> {
        vec![Times::default(); self.sides.len()]
    }

    async fn take_turns(
        &mut self,
        phase: &str,
        viewers: &[Vec<Request>],
        takes_part: fn(&Side) -> bool,
        times: &mut [Times],
    ) -> Result<()> {
        let statement = |&(panel, window): &Request| PANELS[panel].statement(window);
        let statements: Vec<Vec<String>> = viewers.iter().map(|viewer| viewer.iter().map(statement).collect()).collect();
        let panels: Vec<usize> = viewers.iter().flatten().map(|(panel, _)| *panel).collect();
        let mut order: Vec<usize> = (0..self.sides.len()).filter(|&at| takes_part(&self.sides[at])).collect();
        let first = self.turns % order.len().max(1);
        order.rotate_left(first);
        self.turns += 1;
        let mut all = Vec::new();
        for at in order {
            let side = &mut self.sides[at];
            let cpu = side.cpu();
            let SessionResults { results, elapsed } = side.run(&statements).await?;
            // What a server does after its last response counts as its processor time.
            if side.is_server() && panels.len() > 1 {
                until_idle(|| side.cpu()).await;
            }
            times[at].cpu += side.cpu().saturating_sub(cpu);
            times[at].turns_ms.push(elapsed.as_secs_f64() * 1e3);
            for (result, &panel) in results.iter().zip(&panels) {
                match result {
                    Ok(result) => times[at].panels_ms[panel].push(result.elapsed.as_secs_f64() * 1e3),
                    Err(error) => self.differences.push(format!("{phase}, {}, {}: {error}", PANELS[panel].name, side.name)),
                }
            }
            all.push((at, results));
        }
        all.sort_by_key(|(at, _)| *at);
        for (statement, &panel) in panels.iter().enumerate() {
            let results = all.iter().filter_map(|(at, results)| Some((*at, results[statement].as_ref().ok()?)));
            self.compare(phase, panel, &results.collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Compares the results of one statement, by side, with that of the first side.
    fn compare(&mut self, phase: &str, panel: usize, results: &[(usize, &QueryResult)]) -> Result<()> {
        let Some(((first, expected), others)) = results.split_first() else { return Ok(()) };
        let first = &self.sides[*first];
        let panel = &PANELS[panel];
        for (at, found) in others {
            let side = &self.sides[*at];
            let tolerance =
                if side.is_peer() || first.is_peer() { panel.tolerance.other_engine } else { panel.tolerance.same_engine };
            if let Some(difference) = difference(found, expected, tolerance)? {
                self.differences.push(format!("{phase}, {}, {} against {}: {difference}", panel.name, side.name, first.name));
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
        };
        let sides = self.sides.iter().zip(times).filter(|(_, times)| !times.turns_ms.is_empty());
        DashboardPhase { name: name.to_owned(), sides: sides.map(figures).collect() }
    }
}
