//! The `replay` command: replays access traces against Flightcache, a cache of whole files, and no cache.
//!
//! ```text
//!  plan (traces → schedules, checked) → play (side by side) → open_loop (requests at their times) → side ─┬─ direct
//!                                        │                                                                ├─ whole_file
//!                                        └→ statistics (means, percentiles, ratios) → report, tables      └─ cached (Flightcache)
//! ```
//!
//! Each trace is replayed against each of these systems (*sides*) in turn, starting with an empty cache. Their order rotates
//! from round to round. All sides read the same store with the same simulated latency, each over its own simulated link, and
//! must return the same rows.

pub mod cached;
pub mod direct;
pub mod error;
mod notes;
pub mod open_loop;
pub mod plan;
pub mod play;
pub mod published;
pub mod side;
pub mod statistics;
pub mod tables;
#[cfg(test)]
mod tests;
pub mod whole_file;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use object_store::ObjectStore;

use self::cached::FlightcacheSide;
use self::direct::DirectSide;
use self::error::ReplayError;
use self::plan::{Schedule, Servers};
use self::play::Problems;
use self::side::{Clients, Side};
use self::whole_file::WholeFileSide;
use crate::data::workloads::Workload;
use crate::harness::place::{self, Distance, Reuse, SOURCE};
use crate::harness::s3_endpoint::S3Endpoint;
use crate::harness::server_program::{RunningProgram, ServerProgram};
use crate::harness::slow_store::SlowStore;
use crate::report::output::{self, Output};
use crate::report::{Replay, Report, gib_per_dollar, servers_text};

/// Arguments of `replay`.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Where the objects are: a directory, or a file:// or `s3://bucket/prefix/` URL (settings from AWS_* variables).
    #[arg(long, value_name = "PLACE")]
    pub data: String,
    /// The access traces to replay: JSON Lines files, or names of built-in traces. The default is the original traces: 1m,
    /// 100m, parallel, serial, repeat. The synthetic traces read the files that `generate` makes: zipf, scan-mix, hot-scan,
    /// shift, rounds, bursts, loop, hot-loops.
    #[arg(long = "trace", value_name = "NAME|FILE", num_args = 1..)]
    pub traces: Vec<String>,
    /// Number of servers to start in this process, or a list such as 1,3 to measure each number in turn. Alternatively, the
    /// locations of running servers, such as <grpc://a:50051,grpc://b:50051>.
    #[arg(long, default_value = "1")]
    pub servers: Servers,
    /// Measure this `flightcache` or `flightcache-server` program, in a process of its own. All compared systems then read the
    /// data through an S3 endpoint that the benchmark serves.
    #[arg(long, value_name = "PATH", conflicts_with = "servers")]
    pub server_program: Option<ServerProgram>,
    /// Addresses of running `whole-file-node` processes, which replace the whole-file cache in this process.
    #[arg(long, hide = true, value_delimiter = ',')]
    pub whole_file_nodes: Vec<SocketAddr>,
    /// URL prefix under which running servers read the data. In traces that name URLs, this prefix is mapped to --data. The
    /// default is the URL of --data.
    #[arg(long, value_name = "URL")]
    pub url_prefix: Option<String>,
    /// The systems to compare. The default is all. With running servers, the default omits the whole-file cache, which
    /// runs in this process.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub sides: Vec<SideKind>,
    /// How requests connect to the caches: `per-request` for a new client each time, `shared` for a single client, or a number
    /// of clients to use in turn.
    #[arg(long, value_name = "per-request|shared|NUMBER", default_value = "per-request")]
    pub clients: Clients,
    /// Cache capacity of each server that the benchmark starts. Servers that are already running keep their own capacity.
    #[arg(long, default_value = "1GB")]
    pub capacity: ByteSize,
    /// Number of times that each trace is replayed against each compared system. The results cover all rounds.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub rounds: u16,
    /// Replay speed of the access traces. For example, 2 sends requests twice as fast as they were recorded.
    #[arg(long, default_value = "1.0", value_parser = speed)]
    pub speed: f64,
    #[command(flatten)]
    pub distance: Distance,
    #[command(flatten)]
    pub output: Output,
}

/// A system against which access traces are replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum SideKind {
    /// No cache: `DataFusion` reads the object store directly.
    Direct,
    /// A cache of whole files, decoded by its clients.
    WholeFile,
    /// The system under test.
    Flightcache,
}

pub(crate) fn speed(text: &str) -> Result<f64, String> {
    let speed = text.parse().ok().filter(|speed| SPEEDS.contains(speed));
    speed.ok_or_else(|| format!("it must be a number from {} to {}", SPEEDS.start(), SPEEDS.end()))
}

/// The allowed speed factors. At a lower speed a trace would take far too long, and at a higher speed all requests arrive at
/// once.
const SPEEDS: RangeInclusive<f64> = 1e-3..=1e6;

impl Options {
    /// Returns the systems to compare, sorted and without duplicates.
    fn sides(&self) -> Vec<SideKind> {
        let mut sides = match (&self.sides[..], &self.servers) {
            ([], Servers::Own(_)) => vec![SideKind::Direct, SideKind::WholeFile, SideKind::Flightcache],
            ([], Servers::Running(_)) => vec![SideKind::Direct, SideKind::Flightcache],
            (sides, _) => sides.to_vec(),
        };
        sides.sort_unstable();
        sides.dedup();
        sides
    }

    /// Returns the URL prefix that stands for the data, ending in `/`, or `None` if the data is a directory and no prefix
    /// was given.
    ///
    /// Fails if running servers are measured without a prefix, or with simulated latency or bandwidth.
    fn prefix(&self) -> Result<Option<String>, ReplayError> {
        let with_slash = |url: &str| if url.ends_with('/') { url.to_owned() } else { format!("{url}/") };
        let prefix = self.url_prefix.as_deref().or(Some(self.data.as_str()).filter(|data| data.contains("://"))).map(with_slash);
        if let Servers::Running(_) = self.servers
            && self.sides().contains(&SideKind::Flightcache)
        {
            if !self.distance.latency.is_zero() || self.distance.bandwidth.as_u64() > 0 {
                let and = if self.distance.bandwidth.as_u64() > 0 { " and no --bandwidth" } else { "" };
                return Err(ReplayError::Distance { and });
            }
            if prefix.is_none() {
                return Err(ReplayError::NoPrefix);
            }
        }
        Ok(prefix)
    }

    /// Starts the benchmarked systems, each with its own simulated link to `store` and with `count` servers. Also returns the
    /// S3 endpoints and server processes that the systems depend on.
    async fn start(
        &self,
        store: &Arc<dyn ObjectStore>,
        prefix: Option<String>,
        count: usize,
    ) -> Result<(Vec<Arc<dyn Side>>, Services), Box<dyn std::error::Error>> {
        let (capacity, clients) = (self.capacity, self.clients);
        let mut sides: Vec<Arc<dyn Side>> = Vec::new();
        let mut services = Services::default();
        for kind in self.sides() {
            let mut store = self.distance.apply(Arc::clone(store));
            if let Some(program) = &self.server_program {
                if kind == SideKind::Flightcache {
                    let program = program.start(store, Reuse::Off, &[format!("--capacity={}B", capacity.as_u64())]).await?;
                    let side = FlightcacheSide::connect(vec![program.location.clone()], SOURCE.to_owned(), clients).await?;
                    sides.push(Arc::new(side));
                    services.programs.push(program);
                    continue;
                }
                let endpoint = S3Endpoint::start(store).await?;
                store = Arc::new(SlowStore::new(endpoint.client()?, Duration::ZERO, None));
                services.endpoints.push(endpoint);
            }
            sides.push(match (kind, &self.servers) {
                (SideKind::Direct, _) => Arc::new(DirectSide::new(store)),
                (SideKind::WholeFile, _) if !self.whole_file_nodes.is_empty() => {
                    Arc::new(WholeFileSide::connect(&self.whole_file_nodes, clients)?)
                }
                (SideKind::WholeFile, _) => Arc::new(WholeFileSide::start(store, count, capacity, clients).await?),
                (SideKind::Flightcache, Servers::Own(_)) => {
                    Arc::new(FlightcacheSide::start(store, count, capacity, clients).await?)
                }
                (SideKind::Flightcache, Servers::Running(locations)) => {
                    let prefix = prefix.clone().ok_or(ReplayError::NoPrefix)?;
                    Arc::new(FlightcacheSide::connect(locations.clone(), prefix, clients).await?)
                }
            });
        }
        Ok((sides, services))
    }
}

/// The S3 endpoints and server processes that must be kept alive while the benchmarked systems are in use.
#[derive(Default)]
struct Services {
    endpoints: Vec<S3Endpoint>,
    programs: Vec<RunningProgram>,
}

/// Replays the traces, prints the result tables, and writes the report files.
pub async fn run(options: Options) -> Result<(), Box<dyn std::error::Error>> {
    let report = output::report("Replay of access traces");
    measure(&options, report, |text| println!("{text}")).await.map(drop)
}

/// Replays the traces and adds the results to `report`, which may already have notes. Passes notes and result tables to
/// `tell` as they become available.
///
/// Fails at the end if a request failed, or if the benchmarked systems returned different row counts.
pub async fn measure(options: &Options, mut report: Report, tell: impl Fn(&str)) -> Result<Report, Box<dyn std::error::Error>> {
    options.output.create()?;
    let (prefix, traces) = (options.prefix()?, plan::traces(&options.traces)?);
    let schedule = |workload: Workload| Schedule::new(&workload.name, &workload.trace, options.speed, prefix.as_deref());
    let schedules: Vec<Schedule> = traces.into_iter().map(schedule).collect::<Result<_, _>>()?;
    let store = place::open(&options.data)?;
    let objects = plan::objects(&schedules, &store, &options.data).await?;
    report.notes.extend(options.notes(&schedules));
    for note in &report.notes {
        tell(note);
    }

    let mut problems = Problems::default();
    for count in options.servers.counts() {
        let (sides, services) = options.start(&store, prefix.clone(), count).await?;
        let played =
            play(&schedules, &sides, services.programs.first(), &objects, (options.rounds, count as u64), &mut problems, &tell)
                .await;
        for side in sides {
            side.stop().await;
        }
        report.replays.extend(played?);
    }
    if let Some(table) = published::beside(&report.replays) {
        tell(&format!("\nmean response times in ms; published: on EC2 c5.xlarge with 2.5 Gbit/s, S3 124 ms away\n{table}"));
    }
    for note in gib_per_dollar(&report.replays) {
        tell(&note);
        report.notes.push(note);
    }
    options.output.write(&report)?;
    problems.into_result()?;
    Ok(report)
}

/// Replays every schedule against `sides` for `rounds` rounds. `servers` is the number of servers, which labels the results.
async fn play(
    schedules: &[Schedule],
    sides: &[Arc<dyn Side>],
    program: Option<&RunningProgram>,
    objects: &[String],
    (rounds, servers): (u16, u64),
    problems: &mut Problems,
    tell: &impl Fn(&str),
) -> Result<Vec<Replay>, Box<dyn std::error::Error>> {
    let mut replays = Vec::new();
    for schedule in schedules {
        let replay = Replay { servers, ..play::trace(schedule, sides, program, objects, rounds, problems).await? };
        tell(&format!(
            "\n{}: {} requests, {:.1} s from first to last, {}, times in ms\n{}\n{}",
            replay.trace,
            schedule.reads.len(),
            replay.span_s,
            servers_text(servers),
            tables::sides(&replay),
            tables::by_kind(&replay)
        ));
        replays.push(replay);
    }
    Ok(replays)
}
