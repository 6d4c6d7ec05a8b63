//! Measures how many responses of 1 KiB one client receives per second.

use super::Options;
use super::process::{Launcher, Process, ReadRequest};
use super::tables::Table;
use super::tls::Certificate;
use crate::report::WireRate;
use crate::report::ranks::median;

/// The numbers of requests in flight at which the rate is measured.
const IN_FLIGHT: [usize; 3] = [1, 16, 128];
/// The numbers of requests in flight for `DoExchange`, where one message carries many requests.
const IN_FLIGHT_BATCHED: [usize; 3] = [16, 128, 1024];
const SECONDS: f64 = 1.0;
const ROWS: usize = 16;
const WITHIN_TLS: &str = "… within TLS";

struct Side {
    name: &'static str,
    server: Process,
    reader: Process,
    ask: ReadRequest,
    in_flight: [usize; 3],
    /// The measured rounds for each entry of `in_flight`.
    turns: [Vec<Turn>; 3],
}

#[derive(Clone, Copy)]
struct Turn {
    requests_per_s: f64,
    server_cpu_us: f64,
    client_cpu_us: f64,
}

/// Measures the request rate and the CPU cost of each server/client pair, for each number of requests in flight.
pub(super) async fn measure(
    launcher: &Launcher,
    options: &Options,
    table: &Table,
) -> Result<Vec<WireRate>, Box<dyn std::error::Error>> {
    let served = table.as_served(&[ROWS]).await?;
    let (ours, at) = launcher.flightcache(table, None)?;
    let mut servers = vec![("flightcache → flightcache", ours, at, "flightcache", table.url()?)];
    let (ours, at) = launcher.flightcache(table, None)?;
    servers.push(("… by DoExchange", ours, at, "exchange", table.url()?));
    let certificate = Certificate::new()?;
    let (ours, at) = launcher.flightcache(table, Some(&certificate))?;
    servers.push((WITHIN_TLS, ours, at, "flightcache", table.url()?));
    let (arrow_rs, at) = launcher.arrow_rs(&served.files)?;
    servers.push(("arrow-rs → arrow-rs", arrow_rs, at, "arrow-rs", ROWS.to_string()));
    if let Some((pyarrow, at)) = launcher.pyarrow(&served.files)? {
        servers.push(("pyarrow → our receiver", pyarrow, at, "receiver", ROWS.to_string()));
    }
    let mut sides = Vec::new();
    for (name, server, ready, reader_kind, ticket) in servers {
        let tls = (name == WITHIN_TLS).then(|| certificate.directory().to_owned());
        let ask = ReadRequest { address: ready.address, ticket, tls, ..ReadRequest::default() };
        let mut reader = launcher.reader(reader_kind)?;
        // Read twice, because chunks are encoded on their second use.
        let answer = reader.ask(&ReadRequest { passes: 2, ..ask.clone() })?;
        if answer.rows != 2 * served.rows {
            return Err(format!("{name}: {} rows, not {}", answer.rows, 2 * served.rows).into());
        }
        let in_flight = if reader_kind == "exchange" { IN_FLIGHT_BATCHED } else { IN_FLIGHT };
        sides.push(Side {
            name,
            server,
            reader,
            ask: ReadRequest { seconds: SECONDS, ..ask },
            in_flight,
            turns: Default::default(),
        });
    }
    for _ in 0..options.rounds.max(1) {
        for at in 0..IN_FLIGHT.len() {
            for side in &mut sides {
                side.ask.in_flight = side.in_flight[at];
                let turn = side.turn(served.rows)?;
                side.turns[at].push(turn);
            }
        }
    }
    let of = |side: &Side, at: usize| {
        let of = |figure: fn(&Turn) -> f64| median(side.turns[at].iter().map(figure));
        WireRate {
            side: side.name.to_owned(),
            in_flight: side.in_flight[at] as u64,
            requests_per_s: of(|turn| turn.requests_per_s),
            server_cpu_us: of(|turn| turn.server_cpu_us),
            client_cpu_us: of(|turn| turn.client_cpu_us),
        }
    };
    Ok(sides.iter().flat_map(|side| (0..IN_FLIGHT.len()).map(move |at| of(side, at))).collect())
}

impl Side {
    fn turn(&mut self, rows: u64) -> Result<Turn, Box<dyn std::error::Error>> {
        let before = (self.server.cpu(), self.reader.cpu());
        let answer = self.reader.ask(&self.ask)?;
        let after = (self.server.cpu(), self.reader.cpu());
        if answer.rows != rows * answer.reads {
            return Err(format!("{}: {} rows in {} reads", self.name, answer.rows, answer.reads).into());
        }
        let reads = answer.reads as f64;
        Ok(Turn {
            requests_per_s: reads / answer.seconds,
            server_cpu_us: after.0.saturating_sub(before.0).as_secs_f64() * 1e6 / reads,
            client_cpu_us: after.1.saturating_sub(before.1).as_secs_f64() * 1e6 / reads,
        })
    }
}
