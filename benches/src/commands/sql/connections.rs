//! Measures statements per second, with one connection and with many concurrent connections.

use std::time::{Duration, Instant};

use comfy_table::Table;
use flightcache::Client;
use futures::future::try_join_all;

use super::rounds::QueryTurns;
use super::side::Side;
use super::suite::Query;
use crate::report::output::table;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The statements per second of each engine, with one connection and with `connections` connections.
pub(super) struct Throughput {
    connections: usize,
    sides: Vec<(String, [f64; 2])>,
}

impl Throughput {
    /// Measures the throughput of each engine that supports concurrent sessions.
    ///
    /// Each connection runs all queries that have one spelling and that no engine has failed, starting at a different query.
    /// For comparison, a single connection runs the same total number of queries.
    pub(super) async fn measure(
        sides: &mut [Side],
        queries: &[Query],
        turns: &[Vec<QueryTurns>],
        connections: usize,
    ) -> Result<Self> {
        let takes_part = |at: &usize| sides[*at].takes_sessions();
        let measured: Vec<usize> = (0..sides.len()).filter(takes_part).collect();
        let is_answered = |query: usize| measured.iter().all(|&side| turns[side][query].failure.is_none());
        let is_shared = |query: &usize| is_answered(*query) && queries[*query].duckdb_sql.is_none();
        let texts: Vec<&String> = (0..queries.len()).filter(is_shared).map(|at| &queries[at].sql).collect();
        let session = |number: usize| {
            texts.iter().cycle().skip(number * texts.len() / connections).take(texts.len()).map(|&text| text.clone()).collect()
        };
        let many: Vec<Vec<String>> = (0..connections).map(session).collect();
        let one = [many.concat()];
        let mut rates = vec![[0.0; 2]; measured.len()];
        for (column, sessions) in [&one[..], &many].into_iter().enumerate() {
            for (rates, &side) in rates.iter_mut().zip(&measured) {
                let side = &mut sides[side];
                let elapsed = side.run_sessions(sessions).await;
                let elapsed = elapsed.map_err(|error| format!("{}, {} connections: {error}", side.name, sessions.len()))?;
                rates[column] = one[0].len() as f64 / elapsed.as_secs_f64();
            }
        }
        Ok(Self { connections, sides: measured.into_iter().map(|side| sides[side].name.clone()).zip(rates).collect() })
    }

    pub(super) fn table(&self) -> Table {
        let mut table = table(
            ["statements a second".to_owned(), "1 connection".to_owned(), format!("{} connections", self.connections)]
                .into_iter(),
        );
        for (name, [one, many]) in &self.sides {
            table.add_row([name.clone(), format!("{one:.2}"), format!("{many:.2}")]);
        }
        table
    }

    pub(super) fn sentences(&self) -> impl Iterator<Item = String> {
        self.sides.iter().map(|(name, [one, many])| {
            format!("{name} answers {many:.2} statements a second with {} connections, and {one:.2} with one.", self.connections)
        })
    }
}

/// Runs lists of statements concurrently, each over its own connection, and returns the total time. The connections are
/// distributed round-robin over `locations`.
pub(super) async fn ask(locations: &[String], sessions: &[Vec<String>]) -> Result<Duration> {
    let clients = try_join_all(locations.iter().cycle().take(sessions.len()).map(|location| Client::connect(location))).await?;
    let started = Instant::now();
    let session = |(client, statements): (Client, &Vec<String>)| {
        let statements = statements.clone();
        tokio::spawn(async move {
            for sql in statements {
                client.sql(sql).await?.collect().await?;
            }
            Ok::<_, flightcache::Error>(())
        })
    };
    try_join_all(clients.into_iter().zip(sessions).map(session)).await?.into_iter().collect::<flightcache::Result<()>>()?;
    Ok(started.elapsed())
}
