//! The rounds of a run. The engines take turns query by query, and every result is compared with the reference's.
//!
//! 1. The cold round. The reference engine runs first, and provides the expected results.
//! 2. The warm-up, which is not timed. Each cache repeats the queries that loaded chunks, since a chunk is encoded on its
//!    second use. With `--nodes`, it repeats all queries until the clusters have settled where each query runs.
//! 3. The warm rounds. The engine that runs first rotates from round to round.
//!
//! All queries run before any query is repeated, because an immediate repeat would give a small cache an unrealistic hit
//! rate.

use std::time::Duration;

use datafusion::prelude::SessionContext;
use indicatif::{ProgressBar, ProgressStyle};

use super::answer::QueryAnswer;
use super::scaling::{Probe, median_run};
use super::side::{Side, sorted_by};
use super::suite::Query;
use crate::harness::cpu::until_idle;
use crate::harness::peer::PeerKind;
use crate::report::{ANOTHER_RESULT, SqlQuery, SqlScaling, SqlSide};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A query and its expected result.
pub(super) struct Expected<'a> {
    pub(super) query: &'a Query,
    pub(super) answer: QueryAnswer,
    /// The result of the query without its `LIMIT`, if it has a limit and that result was computed.
    pub(super) all: Option<QueryAnswer>,
    /// The indexes of the columns by which the result is sorted.
    pub(super) sorted_by: Vec<usize>,
}

/// The measurements of one execution of a query on one engine.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turn {
    pub(super) elapsed: Duration,
    /// CPU time of the benchmark process, plus that of the engine's process if it runs separately.
    cpu: Duration,
    moved_bytes: u64,
    store_requests: u64,
}

/// All executions of one query on one engine. The first is the cold execution.
#[derive(Clone, Debug, Default)]
pub(super) struct QueryTurns {
    pub(super) turns: Vec<Turn>,
    /// The probe's measurements of the warm executions.
    probed: Vec<SqlScaling>,
    /// The error, if the query failed on this engine. A failed query is not run again.
    pub(super) failure: Option<String>,
}

pub(super) struct Rounds<'a> {
    pub(super) sides: Vec<Side>,
    queries: &'a [Query],
    /// The expected results of the queries, which the first engine provides.
    pub(super) known: Vec<Expected<'a>>,
    /// A session that plans the queries to find out how their results are sorted.
    planner: SessionContext,
    /// The measurements, indexed by engine and then by query.
    pub(super) measured: Vec<Vec<QueryTurns>>,
    /// Descriptions of failed queries and of differing results. If there are any, the run fails at its end.
    pub(super) differences: Vec<String>,
    /// The probe that measures the warm rounds, with `--nodes` or `--estimate-cores`.
    pub(super) probe: Option<Probe>,
    /// Minimum number of times that the warm-up repeats each query.
    pub(super) settling_runs: usize,
}

impl<'a> Rounds<'a> {
    pub(super) fn new(sides: Vec<Side>, queries: &'a [Query], planner: SessionContext) -> Self {
        let measured = vec![vec![QueryTurns::default(); queries.len()]; sides.len()];
        Self { sides, queries, known: Vec::new(), planner, measured, differences: Vec::new(), probe: None, settling_runs: 0 }
    }

    pub(super) async fn run(&mut self, warm_rounds: usize) -> Result<()> {
        let progress = ProgressBar::new(((warm_rounds + 1) * self.queries.len() * self.sides.len()) as u64);
        progress.set_style(ProgressStyle::with_template("{bar:32} {pos}/{len} {wide_msg}")?);
        for round in 0..=warm_rounds {
            if round == 1 {
                progress.set_message("the caches encode their chunks");
                for _ in 0..self.settling_runs.max(1) {
                    self.warm_up().await?;
                }
            }
            for at in 0..self.queries.len() {
                for turn in 0..self.sides.len() {
                    let side = (turn + round) % self.sides.len();
                    progress.set_message(format!("query {}: {}", self.queries[at].number, self.sides[side].name));
                    self.take_turn(side, at).await?;
                    progress.inc(1);
                }
            }
        }
        progress.finish_and_clear();
        self.check_without_limits().await
    }

    async fn warm_up(&mut self) -> Result<()> {
        for (side, measured) in self.sides.iter_mut().zip(&self.measured).filter(|(side, _)| side.is_cache()) {
            for (query, QueryTurns { turns, failure, .. }) in self.queries.iter().zip(measured) {
                if failure.is_none() && (self.settling_runs > 0 || turns.iter().any(|turn| turn.store_requests > 0)) {
                    let repeated = side.repeat(&query.sql).await;
                    repeated.map_err(|error| format!("query {}, {}, warm-up: {error}", query.number, side.name))?;
                }
            }
            until_idle(|| side.cpu()).await;
            side.take_counts().await?;
        }
        Ok(())
    }

    async fn take_turn(&mut self, of: usize, at: usize) -> Result<()> {
        let query = &self.queries[at];
        let side = &mut self.sides[of];
        let measured = &mut self.measured[of][at];
        if measured.failure.is_some() {
            return Ok(());
        }
        let is_cold = measured.turns.is_empty();
        let place = format!("query {}, {}, {}", query.number, side.name, if is_cold { "cold" } else { "warm" });
        let is_reference = self.known.len() <= at;
        let mut probe = self.probe.as_mut().filter(|_| !is_cold && !side.pids().is_empty());
        if let Some(probe) = &mut probe {
            probe.begin(side)?;
        }
        let cpu = side.cpu();
        let result = side.run(query.sql_for(side.peer())).await;
        let cpu = side.cpu().saturating_sub(cpu);
        measured.probed.extend(probe.map(Probe::end).transpose()?);
        if side.is_program() && (is_cold || result.is_err()) {
            until_idle(|| side.cpu()).await;
        }
        let (moved_bytes, store_requests) = side.take_counts().await?;
        let result = match result {
            Ok(result) => result,
            Err(error) if is_reference || !(side.is_program() || side.peer().is_some()) => {
                return Err(format!("{place}: {error}").into());
            }
            Err(error) => {
                self.differences.extend(side.is_program().then(|| format!("{place}: {error}")));
                measured.failure = Some(error.to_string());
                return Ok(());
            }
        };
        measured.turns.push(Turn { elapsed: result.elapsed, cpu, moved_bytes, store_requests });
        let answer = QueryAnswer::new(&result.schema, &result.batches)?;
        if is_reference {
            self.known.push(expectation(side, &self.planner, query, answer).await?);
        } else if let Err(difference) = self.check(of, at, answer).await? {
            // ClickHouse interprets some standard SQL differently, so a different result from it does not fail the run.
            if self.sides[of].peer() == Some(PeerKind::ClickHouse) {
                self.measured[of][at].failure = Some(format!("{ANOTHER_RESULT}: {difference}"));
            } else {
                self.differences.push(format!("{place}: {difference}"));
            }
        }
        Ok(())
    }

    /// Compares `answer` with the expected result. `of` is the index of the engine, and `at` is the index of the query. The
    /// inner error describes a difference.
    async fn check(&mut self, of: usize, at: usize, answer: QueryAnswer) -> Result<std::result::Result<(), String>> {
        let is_of_other_engine = self.sides[of].peer().is_some() || self.has_peer_as_reference();
        let expected = &mut self.known[at];
        let answer =
            if is_of_other_engine { answer.aligned_with(&expected.answer) } else { answer.with_numbers_of(&expected.answer) };
        let check = |expected: &Expected| answer.check(&expected.answer, expected.all.as_ref(), &expected.sorted_by);
        let checked = check(expected);
        // A mismatch may only mean that `LIMIT` broke ties differently. In that case, compare again with the result of the
        // query without its `LIMIT`. That result may have millions of rows, so it is fetched only after a mismatch.
        let may_have_ties = expected.query.kind.is_none();
        let Some(sql) = expected.query.unlimited().filter(|_| may_have_ties && checked.is_err() && expected.all.is_none()) else {
            return Ok(checked);
        };
        expected.all = Some(self.sides[0].answer(&sql).await?);
        Ok(check(expected))
    }

    fn has_peer_as_reference(&self) -> bool {
        self.sides[0].peer().is_some()
    }

    async fn check_without_limits(&mut self) -> Result<()> {
        if self.has_peer_as_reference() {
            return Ok(());
        }
        for side in self.sides.iter_mut().skip(1).filter(|side| side.peer().is_none()) {
            for Expected { query, all, sorted_by, .. } in &self.known {
                let (Some(all), Some(sql)) = (all, query.unlimited()) else { continue };
                if let Err(difference) = side.answer(&sql).await?.check(all, None, sorted_by) {
                    self.differences.push(format!("query {} without its limit, {}: {difference}", query.number, side.name));
                }
            }
        }
        Ok(())
    }

    pub(super) fn figures(&self) -> Vec<SqlSide> {
        let figures = |(side, measured): (&Side, &Vec<QueryTurns>)| SqlSide {
            name: side.name.clone(),
            queries: measured.iter().map(QueryTurns::figures).collect(),
        };
        self.sides.iter().zip(&self.measured).map(figures).collect()
    }
}

/// Builds the expected result of `query` from the reference engine's `answer`, adding its sort order and its result without a
/// limit.
async fn expectation<'a>(
    reference: &mut Side,
    planner: &SessionContext,
    query: &'a Query,
    answer: QueryAnswer,
) -> Result<Expected<'a>> {
    // Only generated queries have a `kind`. Their row order is fully deterministic, so treat the result as sorted by all
    // columns, which makes the comparison check the position of every row.
    if query.kind.is_some() {
        let sorted_by = (0..answer.column_count()).collect();
        return Ok(Expected { query, answer, all: None, sorted_by });
    }
    // Also run the query without its `LIMIT`. Engines may break ties differently, so their rows are checked against this full
    // result.
    let all = match query.unlimited().filter(|_| reference.peer().is_none()) {
        Some(sql) => Some(reference.answer(&sql).await?),
        None => None,
    };
    reference.take_counts().await?;
    Ok(Expected { query, answer, all, sorted_by: sorted_by(planner, &query.sql).await? })
}

impl QueryTurns {
    fn figures(&self) -> SqlQuery {
        let Some((cold, warm)) = self.turns.split_first().filter(|_| self.failure.is_none()) else {
            return SqlQuery { failure: self.failure.clone(), ..SqlQuery::default() };
        };
        let median =
            |figure: fn(&Turn) -> f64| if warm.is_empty() { 0.0 } else { crate::report::median(warm.iter().map(figure)) };
        SqlQuery {
            cold_ms: cold.elapsed.as_secs_f64() * 1e3,
            cold_store_requests: cold.store_requests,
            warm_ms: median(|turn| turn.elapsed.as_secs_f64() * 1e3),
            warm_cpu_ms: median(|turn| turn.cpu.as_secs_f64() * 1e3),
            warm_bytes: median(|turn| turn.moved_bytes as f64) as u64,
            last_store_requests: self.turns.last().map_or(0, |turn| turn.store_requests),
            scaling: median_run(&self.probed),
            failure: None,
        }
    }
}
