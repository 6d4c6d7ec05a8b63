//! Replays a trace against each benchmarked system in turn, and collects failures and disagreements between the systems.

use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use super::error::ReplayError;
use super::open_loop;
use super::plan::Schedule;
use super::side::{Side, StoreCounts};
use super::statistics::{self, Kind, Sample};
use crate::harness::cpu::cpu_time;
use crate::harness::server_program::RunningProgram;
use crate::report::{Replay, ResourceUsage};

/// Maximum number of disagreements between benchmarked systems that are reported.
const MAX_SHOWN: usize = 5;

/// The failed requests and disagreements of a run. They make the run fail after all results have been shown.
#[derive(Debug, Default)]
pub struct Problems {
    failed: usize,
    first_failure: Option<String>,
    disagreements: Vec<String>,
}

impl Problems {
    /// Returns an error if any request failed or the benchmarked systems disagreed.
    pub fn into_result(self) -> Result<(), ReplayError> {
        match self.first_failure {
            Some(first) => Err(ReplayError::Failed { count: self.failed, first }),
            None if self.disagreements.is_empty() => Ok(()),
            None => Err(ReplayError::Disagreement(self.disagreements)),
        }
    }

    fn fail(&mut self, failure: String) {
        self.failed += 1;
        self.first_failure.get_or_insert(failure);
    }

    fn disagree(&mut self, disagreement: String) {
        if self.disagreements.len() < MAX_SHOWN {
            self.disagreements.push(disagreement);
        }
    }
}

/// For each request, the name of the first benchmarked system that responded and the number of rows that it returned.
type Rows = Vec<Option<(&'static str, u64)>>;

/// Replays a trace `rounds` times against each benchmarked system. Fails if a system panics, or if emptying its cache or
/// reading its counters fails.
///
/// If Flightcache runs as the separate process `program`, also measures its CPU time and memory, and those of direct reads.
pub(super) async fn trace(
    schedule: &Schedule,
    sides: &[Arc<dyn Side>],
    program: Option<&RunningProgram>,
    objects: &[String],
    rounds: u16,
    problems: &mut Problems,
) -> Result<Replay, Box<dyn std::error::Error>> {
    let mut measured: Vec<(Vec<Sample>, StoreCounts)> = vec![Default::default(); sides.len()];
    // Cost is measured only for direct reads and for a separate server process. The memory of an in-process cache cannot be
    // separated from the rest of the benchmark's memory.
    let is_priced = |name: &str| program.is_some() && matches!(name, "direct" | "flightcache");
    let mut usages: Vec<_> = sides.iter().map(|side| is_priced(side.name()).then(ResourceUsage::default)).collect();
    for round in 0..usize::from(rounds) {
        let mut rows: Rows = vec![None; schedule.reads.len()];
        let mut of_round: Vec<Vec<Sample>> = vec![Vec::new(); sides.len()];
        for turn in 0..sides.len() {
            let at = (round + turn) % sides.len();
            let (side, (_, counts)) = (&sides[at], &mut measured[at]);
            side.empty(objects).await?;
            // Discard the counts from before this trace.
            side.take_counts().await?;
            let server = program.filter(|_| side.name() == "flightcache");
            let cpu = || cpu_time() + server.map_or(Duration::ZERO, |server| server.process.cpu());
            let cpu_before = cpu();
            let started = Instant::now();
            of_round[at] = one_side(schedule, side, &mut rows, problems).await?;
            usages[at] = usages[at].and_then(|mut usage| {
                let memory_bytes = server.map_or(Some(0), |server| server.process.peak_memory_bytes())?;
                usage.add_period(started.elapsed().as_secs_f64(), cpu().saturating_sub(cpu_before).as_secs_f64(), memory_bytes);
                Some(usage)
            });
            let now = side.take_counts().await?;
            counts.requests += now.requests;
            counts.bytes += now.bytes;
            // Free the cache's memory for the next benchmarked system.
            side.empty(objects).await?;
        }
        statistics::mark_joined(&schedule.firsts, &mut of_round);
        for ((samples, _), of_side) in measured.iter_mut().zip(of_round) {
            samples.extend(of_side);
        }
    }
    let figures = sides.iter().zip(&measured).map(|(side, (samples, counts))| statistics::side(side.name(), samples, *counts));
    let mut sides: Vec<_> = figures.collect();
    for (side, usage) in sides.iter_mut().zip(usages) {
        side.usage = usage;
    }
    statistics::compare(&mut sides);
    let requests = schedule.reads.len() as u64 * u64::from(rounds);
    Ok(Replay { trace: schedule.trace.clone(), requests, span_s: schedule.span().as_secs_f64(), servers: 1, sides })
}

/// Replays the schedule once against one benchmarked system, and returns a sample for each request, in order.
async fn one_side(
    schedule: &Schedule,
    side: &Arc<dyn Side>,
    rows: &mut Rows,
    problems: &mut Problems,
) -> Result<Vec<Sample>, Box<dyn std::error::Error>> {
    let style = ProgressStyle::with_template("{prefix}: {msg:16} {bar:40} {pos}/{len} answered")?;
    let progress = ProgressBar::new(schedule.reads.len() as u64).with_style(style);
    progress.set_prefix(schedule.trace.clone());
    progress.set_message(side.name());
    let ask = |index: usize| {
        let (side, read) = (Arc::clone(side), Arc::clone(&schedule.reads[index]));
        async move { side.ask(&read).await }
    };
    let answers = open_loop::play(&schedule.due, ask, || progress.inc(1)).await?;
    progress.finish_and_clear();
    let mut samples = Vec::with_capacity(answers.len());
    for answered in answers {
        let index = answered.index;
        let request = || {
            let names: Vec<&str> = schedule.reads[index].names().collect();
            format!("trace {}, request {} ({}), {}", schedule.trace, index + 1, names.join(", "), side.name())
        };
        let answer = match answered.answer {
            Ok(answer) => {
                let (first, expected) = *rows[index].get_or_insert((side.name(), answer.rows));
                if answer.rows != expected {
                    problems.disagree(format!("{}: {} rows, {expected} with {first}", request(), answer.rows));
                }
                Some(answer)
            }
            Err(error) => {
                problems.fail(format!("{}: {error}", request()));
                None
            }
        };
        let kind = if schedule.is_cold(index) { Kind::Cold } else { Kind::Repeat };
        samples.push(Sample { due: schedule.due[index], response: answered.response, kind, answer });
    }
    Ok(samples)
}
