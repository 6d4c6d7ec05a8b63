//! The `load` command: sends requests at fixed rates, whether or not earlier requests have completed, and measures latency.
//!
//! ```text
//! arrivals (when each request is due) --> open_loop --ask--> target (connections, the scan, its check)
//!                                             |  closed_loop runs first, to choose the request rates
//!                                             v
//!                                        tally (latency since each request's scheduled time) --> table, report
//! ```
//!
//! A load generator that waits for each response sends fewer requests to a slow server, and so hides how slow the server is
//! (*coordinated omission*, Gil Tene, <https://github.com/giltene/wrk2>). Here each request has a scheduled time that does not
//! depend on the server, and its latency is measured from that time.

mod arrivals;
mod closed_loop;
mod open_loop;
mod show;
mod tally;
mod target;
#[cfg(test)]
mod tests;

use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

pub use arrivals::Arrivals;
pub use open_loop::{Limits, open_loop};
pub use tally::{AnswerSize, Tally};
pub(crate) use target::read;
pub use target::{Target, TargetError};

use crate::harness::place::Distance;
use crate::report::output::{self, Output};
use crate::report::{Load, Report};

/// The fractions of the measured maximum throughput that are offered if no rates are given. The last shows behavior past
/// saturation.
const SHARES: [f64; 4] = [0.25, 0.5, 0.8, 1.3];
/// How long the closed loop runs to find the server's maximum throughput.
const PROBE: Duration = Duration::from_secs(2);
/// Number of closed-loop workers for each connection.
const WORKERS_PER_CONNECTION: usize = 2;
/// Maximum time to wait for outstanding responses after the last request of a rate.
const DRAIN: Duration = Duration::from_secs(10);

/// Arguments of the `load` command, which sends requests at fixed rates and reports their latencies.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// A running server, such as `grpc://127.0.0.1:50051`. Without it one is started in this process, over a generated file.
    #[arg(long, requires = "url", conflicts_with_all = ["latency", "bandwidth", "file_rows"])]
    pub server: Option<String>,
    /// Number of servers to start in this process, as one cluster. A list such as 1,3 measures each cluster size in turn.
    #[arg(long, value_delimiter = ',', default_value = "1", conflicts_with = "server")]
    pub servers: Vec<NonZeroUsize>,
    /// Object, prefix ending in `/`, or glob that each request reads.
    #[arg(long, requires = "server")]
    pub url: Option<String>,
    /// Columns that each request reads. The default is all columns.
    #[arg(long, value_delimiter = ',')]
    pub columns: Option<Vec<String>>,
    /// Filter of each request, as SQL.
    #[arg(long)]
    pub filter: Option<String>,
    /// Maximum number of rows in each response.
    #[arg(long)]
    pub limit: Option<u64>,
    /// Request rates to measure, per second. `auto` first measures the throughput of two closed-loop workers per connection for
    /// two seconds, and then uses 0.25, 0.5, 0.8 and 1.3 times that rate.
    #[arg(long, value_name = "RATES|auto", default_value = "auto", value_parser = rates)]
    pub rates: Rates,
    /// How long to send requests at each rate.
    #[arg(long, default_value = "10s", value_parser = duration)]
    pub duration: Duration,
    /// How requests are spaced in time.
    #[arg(long, value_enum, default_value_t)]
    pub arrivals: Arrivals,
    /// Random seed for the request times of --arrivals poisson.
    #[arg(long, default_value_t = 7)]
    pub seed: u64,
    /// Number of client connections. Requests use them in turn.
    #[arg(long, default_value = "4")]
    pub connections: NonZeroUsize,
    /// Maximum number of requests in flight. Further requests are not sent, and count as refused.
    #[arg(long, default_value = "4096")]
    pub max_outstanding: NonZeroUsize,
    /// Number of rows in each generated file. A row has 20 columns of a little over 8 bytes each.
    #[arg(long, default_value = "50000")]
    pub file_rows: NonZeroUsize,
    /// Number of generated files, which are read in turn. A cluster spreads their row groups over its servers.
    #[arg(long, default_value = "1", conflicts_with = "server")]
    pub files: NonZeroUsize,
    /// The simulated latency and bandwidth of the in-process server's store.
    #[command(flatten)]
    pub distance: Distance,
    /// The report files to write.
    #[command(flatten)]
    pub output: Output,
}

/// The rates to offer, in requests a second.
#[derive(Clone, Debug, PartialEq)]
pub enum Rates {
    /// First measure the maximum throughput, and then offer fixed fractions of it.
    Auto,
    /// Offer exactly these rates.
    Given(Vec<f64>),
}

/// Offers each rate, prints a table, and writes the report.
pub async fn run(options: &Options) -> Result<(), Box<dyn std::error::Error>> {
    options.output.create()?;
    let (mut notes, mut loads) = (Vec::new(), Vec::new());
    for &servers in &options.servers {
        let target = Target::start(options, servers.get()).await?;
        println!("{}; each answer: {}", target.describe(), target.describe_answer());
        notes.push(show::how(options, target.describe()));
        let tallies = offer(options, &target).await;
        let (url, columns) = (target.url().to_owned(), target.columns());
        target.shutdown().await;
        let tallies = tallies?;
        println!("{}", show::table(&tallies));
        let failures = show::failures(&tallies);
        for line in &failures {
            println!("{line}");
        }
        notes.extend(failures);
        loads.push(Load { url, columns, servers: servers.get() as u64, steps: tallies.iter().map(Tally::step).collect() });
    }
    println!("response times: from when a request was due to its last row, of the answered requests; sent late: by this program");
    if loads.len() > 1 {
        println!("{}", show::growth(&loads));
    }
    let report = Report { notes, loads, ..output::report("Flightcache under load") };
    options.output.write(&report)
}

/// Offers each rate to `target` in turn, and returns the results of each rate.
pub async fn offer(options: &Options, target: &Target) -> Result<Vec<Tally>, Box<dyn std::error::Error>> {
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {elapsed} {msg}") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    let rates = match &options.rates {
        Rates::Given(rates) => rates.clone(),
        Rates::Auto => {
            let workers = WORKERS_PER_CONNECTION * options.connections.get();
            bar.set_message(format!("finding the capacity with {workers} workers"));
            let capacity_per_s = closed_loop::answers_per_s(workers, PROBE, |request| target.ask(request)).await?;
            bar.suspend(|| eprintln!("{workers} workers that wait for their answers: {capacity_per_s:.1} requests/s"));
            SHARES.map(|share| rounded(share * capacity_per_s)).to_vec()
        }
    };
    let limits = Limits { max_outstanding: options.max_outstanding.get(), drain: DRAIN };
    let mut tallies = Vec::new();
    for rate_per_s in rates {
        let due = options.arrivals.due(rate_per_s, options.duration, options.seed);
        let tally = open_loop(
            rate_per_s,
            options.duration,
            due,
            limits,
            |request| target.ask(request),
            |so_far, outstanding| {
                bar.set_message(format!(
                    "{rate_per_s}/s: {} due, {outstanding} outstanding, {} errors",
                    so_far.requests,
                    so_far.errors()
                ));
            },
        );
        let tally = tally.await?;
        bar.suspend(|| eprintln!("{rate_per_s}/s: {} of {} answered", tally.answered(), tally.requests));
        tallies.push(tally);
    }
    bar.finish_and_clear();
    Ok(tallies)
}

/// Rounds a rate to three significant digits, so that it is easy to pass to `--rates` again.
fn rounded(rate_per_s: f64) -> f64 {
    let digit = 10_f64.powi(2 - rate_per_s.log10().floor() as i32);
    (rate_per_s * digit).round() / digit
}

/// The allowed rates, in requests per second. At a lower rate only one request would be sent, and at a higher rate the
/// benchmark would measure its own pacing.
const RATES_PER_S: RangeInclusive<f64> = 1e-3..=1e6;

fn rates(text: &str) -> Result<Rates, String> {
    if text == "auto" {
        return Ok(Rates::Auto);
    }
    let rate = |text| rate(text).map_err(|error| format!("{error}, nor auto"));
    text.split(',').map(rate).collect::<Result<_, _>>().map(Rates::Given)
}

pub(crate) fn rate(text: &str) -> Result<f64, String> {
    let rate = text.trim().parse().ok().filter(|rate| RATES_PER_S.contains(rate));
    rate.ok_or_else(|| format!("'{text}' is no rate of {} to {} requests a second", RATES_PER_S.start(), RATES_PER_S.end()))
}

pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if duration.is_zero() { Err("it must be longer than 0s".to_owned()) } else { Ok(duration) }
}
