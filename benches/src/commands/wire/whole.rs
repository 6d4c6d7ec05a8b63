//! Measures the throughput of reading whole tables repeatedly, with each pair of server and client in turn.

use std::collections::BTreeMap;

use super::Options;
use super::process::{Launcher, Process, ReadRequest};
use super::tables::{ServedTable, Table};
use super::tls::Certificate;
use crate::harness::server_program::ServerProgram;
use crate::report::WirePoint;
use crate::report::ranks::median;

const GIB: f64 = (1_u64 << 30) as f64;

const FLIGHTCACHE: &str = "flightcache";
const FLIGHTCACHE_TLS: &str = "flightcache, TLS";
const PYARROW: &str = "pyarrow";
const RECEIVER: &str = "receiver";
const ARROW_RS: &str = "arrow-rs";

const PYARROW_ALONE: &str = "pyarrow → pyarrow";

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// One pair of server and client, with its measurements.
struct Side {
    name: &'static str,
    batch_rows: Option<usize>,
    server: &'static str,
    client: &'static str,
    ask: ReadRequest,
    samples: Vec<Sample>,
}

/// The throughput and the CPU cost of one server/client pair in one round.
#[derive(Clone, Copy)]
struct Sample {
    gib_per_s: f64,
    server_cpu_s_per_gib: f64,
    client_cpu_s_per_gib: f64,
}

/// All server and reader processes of a measurement, by name.
struct EndProcesses {
    servers: BTreeMap<&'static str, (Process, String)>,
    readers: BTreeMap<&'static str, Process>,
    certificate: Option<Certificate>,
}

/// Measures the throughput and the CPU cost of each server/client pair for one table.
pub(super) fn measure(launcher: &Launcher, options: &Options, table: &Table, served: &ServedTable) -> Result<Vec<WirePoint>> {
    let mut ends = match &options.server_program {
        Some(program) => start_for_pyarrow(launcher, program, table, served)?,
        None => start(launcher, table, served)?,
    };
    let mut sides = sides(&ends, table, served)?;
    check(&mut ends, &sides, served)?;
    let passes = ((options.bytes.as_u64() as f64 / served.bytes as f64).round() as u64).max(1);
    let count = sides.len();
    for round in 0..options.rounds.max(1) {
        for turn in 0..count {
            let side = &mut sides[(round + turn) % count];
            side.ask.passes = passes;
            let sample = ends.sample(side, served)?;
            side.samples.push(sample);
        }
    }
    Ok(points(table.name, &sides))
}

fn start(launcher: &Launcher, table: &Table, served: &ServedTable) -> Result<EndProcesses> {
    let certificate = Certificate::new()?;
    let mut servers = vec![
        (FLIGHTCACHE, launcher.flightcache(table, None)?),
        (FLIGHTCACHE_TLS, launcher.flightcache(table, Some(&certificate))?),
        (ARROW_RS, launcher.arrow_rs(&served.files)?),
    ];
    servers.extend(launcher.pyarrow(&served.files)?.map(|server| (PYARROW, server)));
    let mut readers = BTreeMap::new();
    for name in [FLIGHTCACHE, ARROW_RS, RECEIVER] {
        readers.insert(name, launcher.reader(name)?);
    }
    readers.extend(launcher.pyarrow_reader()?.map(|reader| (PYARROW, reader)));
    let servers = servers.into_iter().map(|(name, (process, ready))| (name, (process, ready.address))).collect();
    Ok(EndProcesses { servers, readers, certificate: Some(certificate) })
}

/// Starts only the processes that `--server-program` needs: that program, pyarrow's server and pyarrow's client.
fn start_for_pyarrow(launcher: &Launcher, program: &ServerProgram, table: &Table, served: &ServedTable) -> Result<EndProcesses> {
    let missing = || launcher.missing().unwrap_or_default();
    let ours = Launcher::server_program(program, table)?;
    let servers = [(FLIGHTCACHE, ours), (PYARROW, launcher.pyarrow(&served.files)?.ok_or_else(missing)?)];
    Ok(EndProcesses {
        servers: servers.map(|(name, (process, ready))| (name, (process, ready.address))).into(),
        readers: [(PYARROW, launcher.pyarrow_reader()?.ok_or_else(missing)?)].into(),
        certificate: None,
    })
}

fn sides(ends: &EndProcesses, table: &Table, served: &ServedTable) -> Result<Vec<Side>> {
    let side = |name, server: &'static str, client: &'static str, batch_rows, ask: ReadRequest| {
        let (_, address) = ends.servers.get(server)?;
        ends.readers.get(client)?;
        let ask = ReadRequest { address: address.clone(), ..ask };
        Some(Side { name, batch_rows, server, client, ask, samples: Vec::new() })
    };
    let ours = ReadRequest { ticket: table.url()?, ..ReadRequest::default() };
    let mut sides = vec![
        side("flightcache → flightcache, chunks", FLIGHTCACHE, FLIGHTCACHE, None, ReadRequest { chunks: true, ..ours.clone() }),
        side("flightcache → flightcache, Arrow", FLIGHTCACHE, FLIGHTCACHE, None, ours.clone()),
        side("flightcache → pyarrow", FLIGHTCACHE, PYARROW, None, ours.clone()),
    ];
    if let Some(certificate) = &ends.certificate {
        let secret = ReadRequest { tls: Some(certificate.directory().to_owned()), ..ours.clone() };
        sides.extend([
            side("… chunks, within TLS", FLIGHTCACHE_TLS, FLIGHTCACHE, None, ReadRequest { chunks: true, ..secret.clone() }),
            side("… Arrow, within TLS", FLIGHTCACHE_TLS, FLIGHTCACHE, None, secret),
        ]);
    }
    let others = [
        (PYARROW_ALONE, PYARROW, PYARROW),
        ("pyarrow → our receiver", PYARROW, RECEIVER),
        ("arrow-rs → arrow-rs", ARROW_RS, ARROW_RS),
    ];
    for (name, server, client) in others {
        for (rows, _) in &served.files {
            sides.push(side(
                name,
                server,
                client,
                Some(*rows),
                ReadRequest { ticket: rows.to_string(), ..ReadRequest::default() },
            ));
        }
    }
    Ok(sides.into_iter().flatten().collect())
}

/// Warms up every server/client pair, and checks that all pairs read the same row count and checksum.
fn check(ends: &mut EndProcesses, sides: &[Side], served: &ServedTable) -> Result<()> {
    let mut first = None;
    for side in sides {
        let ask = ReadRequest { passes: 1, checksum: true, ..side.ask.clone() };
        let reader = ends.readers.get_mut(side.client).ok_or("no such reader")?;
        let answer = reader.ask(&ask)?;
        if (answer.rows, *first.get_or_insert(answer.checksum)) != (served.rows, answer.checksum) {
            let problem = format!("{} rows, sum {}, not {} rows, sum {first:?}", answer.rows, answer.checksum, served.rows);
            return Err(format!("{}: {problem}", side.name).into());
        }
        // Read once more, as in the measurement, because chunks are encoded on their second use.
        reader.ask(&ReadRequest { passes: 1, ..side.ask.clone() })?;
    }
    for (server, _) in [FLIGHTCACHE, FLIGHTCACHE_TLS].into_iter().filter_map(|name| ends.servers.get(name)) {
        server.until_idle();
    }
    Ok(())
}

impl EndProcesses {
    fn sample(&mut self, side: &Side, served: &ServedTable) -> Result<Sample> {
        let (server, _) = self.servers.get(side.server).ok_or("no such server")?;
        let reader = self.readers.get_mut(side.client).ok_or("no such reader")?;
        let before = (server.cpu(), reader.cpu());
        let answer = reader.ask(&side.ask)?;
        let after = (server.cpu(), reader.cpu());
        if answer.rows != served.rows * answer.reads {
            return Err(format!("{}: {} rows in {} reads of {}", side.name, answer.rows, answer.reads, served.rows).into());
        }
        let gib = (served.bytes * answer.reads) as f64 / GIB;
        Ok(Sample {
            gib_per_s: gib / answer.seconds,
            server_cpu_s_per_gib: after.0.saturating_sub(before.0).as_secs_f64() / gib,
            client_cpu_s_per_gib: after.1.saturating_sub(before.1).as_secs_f64() / gib,
        })
    }
}

fn points(data: &str, sides: &[Side]) -> Vec<WirePoint> {
    let of = |side: &Side, figure: fn(&Sample) -> f64| median(side.samples.iter().map(figure));
    let of_pyarrow = sides.iter().filter(|side| side.name == PYARROW_ALONE).map(|side| of(side, |sample| sample.gib_per_s));
    let pyarrow = of_pyarrow.reduce(f64::max);
    let point = |side: &Side| {
        let gib_per_s = of(side, |sample| sample.gib_per_s);
        WirePoint {
            data: data.to_owned(),
            side: side.name.to_owned(),
            batch_rows: side.batch_rows.map(|rows| rows as u64),
            gib_per_s,
            server_cpu_s_per_gib: of(side, |sample| sample.server_cpu_s_per_gib),
            client_cpu_s_per_gib: of(side, |sample| sample.client_cpu_s_per_gib),
            to_pyarrow: pyarrow.map(|pyarrow| gib_per_s / pyarrow),
        }
    };
    sides.iter().map(point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_are_set_against_the_better_pyarrow() {
        let side = |name, batch_rows, rates: [f64; 3]| {
            let sample = |gib_per_s| Sample { gib_per_s, server_cpu_s_per_gib: 1.0, client_cpu_s_per_gib: 2.0 };
            let samples = rates.map(sample).to_vec();
            Side { name, batch_rows, server: PYARROW, client: PYARROW, ask: ReadRequest::default(), samples }
        };
        let pyarrow = [side(PYARROW_ALONE, Some(8_192), [1.0, 1.0, 9.0]), side(PYARROW_ALONE, Some(65_536), [2.0, 0.5, 3.0])];
        let [small, large] = pyarrow;
        let points = points("numeric", &[side("ours", None, [3.0, 4.0, 5.0]), small, large]);
        let ours = &points[0];
        assert_eq!((ours.gib_per_s, ours.to_pyarrow), (4.0, Some(2.0)));
        assert_eq!(points[1].to_pyarrow, Some(0.5));
    }
}
