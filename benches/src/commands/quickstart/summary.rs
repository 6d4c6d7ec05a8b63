//! Formats the results of the quickstart so that they fit on one terminal screen.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use crate::report::{Replay, Side};

/// Width of the longest bar of the chart, in characters.
const BAR: usize = 24;

/// The Python example that the quickstart proposes, relative to a checkout's root.
const EXAMPLE: &str = "examples/first_query.py";

/// Formats a ratio of two times, with one decimal if it is below ten.
fn speedup(ratio: f64) -> String {
    format!("{ratio:.*}", usize::from(ratio < 10.0))
}

/// Returns the headlines for the page and the terminal: the speedup, and the store requests and bytes that were saved.
pub(super) fn headlines(replays: &[Replay]) -> Vec<String> {
    let sides =
        |name: &str| replays.iter().filter_map(|replay| replay.sides.iter().find(|side| side.name == name)).collect::<Vec<_>>();
    let (direct, ours) = (sides("direct"), sides("flightcache"));
    let mut said = Vec::new();
    let ratios: Vec<f64> =
        direct.iter().zip(&ours).filter_map(|(direct, ours)| Some(direct.repeat_ms? / ours.repeat_ms?)).collect();
    if let (Some(least), Some(most)) = (ratios.iter().copied().reduce(f64::min), ratios.iter().copied().reduce(f64::max)) {
        let [least, most] = [least, most].map(speedup);
        said.push(format!("Files that were read before come {least} to {most} times as fast as from the store."));
    }
    let sum = |sides: &[&Side], figure: fn(&Side) -> u64| sides.iter().map(|side| figure(side)).sum::<u64>();
    let requests = |sides: &[&Side]| sum(sides, |side| side.store_requests);
    let gigabytes = |sides: &[&Side]| sum(sides, |side| side.store_bytes) as f64 / 1e9;
    said.push(format!(
        "The store received {} requests instead of {}, and sent {:.2} GB instead of {:.2}.",
        requests(&ours),
        requests(&direct),
        gigabytes(&ours),
        gigabytes(&direct)
    ));
    said
}

/// Returns a text chart with one line for each trace. A line has each benchmarked system's mean time for a file that was read
/// before, and a bar for Flightcache's speedup.
pub(super) fn chart(replays: &[Replay]) -> String {
    let time = |replay: &Replay, name: &str| replay.sides.iter().find(|side| side.name == name).and_then(|side| side.repeat_ms);
    let ratio = |replay: &Replay| Some(time(replay, "direct")? / time(replay, "flightcache")?);
    let highest = replays.iter().filter_map(ratio).fold(1.0, f64::max);
    let mut lines = format!("{:10}{:>10}{:>13}{:>13}\n", "", "no cache", "whole files", "Flightcache");
    // Skip traces without repeated reads, which happens if all requests arrived at once.
    for replay in replays.iter().filter(|replay| ratio(replay).is_some()) {
        let ms = |name| time(replay, name).map_or("–".to_owned(), |ms| format!("{ms:.1} ms"));
        let bar = ratio(replay).map_or(String::new(), |ratio| {
            // The scale is logarithmic: the bar for 10× is half as long as the bar for 100×.
            let length = (ratio.max(1.0).ln() / highest.max(2.0).ln() * BAR as f64).round() as usize;
            format!("{} {}×", "█".repeat(length.clamp(1, BAR)), speedup(ratio))
        });
        let times = ["direct", "whole-file cache", "flightcache"].map(ms);
        // Writing to a `String` cannot fail.
        let _ = writeln!(lines, "{:10}{:>10}{:>13}{:>13}  {bar}", replay.trace, times[0], times[1], times[2]);
    }
    if cfg!(debug_assertions) {
        lines.push_str("This server is not optimised, to be built sooner. A release build is faster.\n");
    }
    lines
}

/// Returns a sentence that gives the times of a query with a cold cache, with a warm cache, and with a reused result.
pub(super) fn query(first: Duration, cached: Duration, repeated: Duration) -> String {
    format!(
        "SQL over 600,000 rows: {:.0} ms cold, {:.0} ms computed warm, {:.0} ms reused.",
        first.as_secs_f64() * 1e3,
        cached.as_secs_f64() * 1e3,
        repeated.as_secs_f64() * 1e3
    )
}

/// The parts of a checkout that the proposed commands can use. An installed release has neither.
#[derive(Clone, Copy)]
pub(super) struct Checkout {
    has_cargo_aliases: bool,
    has_example: bool,
}

impl Checkout {
    pub(super) fn detect() -> Self {
        // Cargo sets `CARGO` for the programs that it runs.
        Self { has_cargo_aliases: std::env::var_os("CARGO").is_some(), has_example: Path::new(EXAMPLE).exists() }
    }
}

/// Returns instructions for trying out the running server.
pub(super) fn invitation(report: &Path, flight: &str, page: &str, postgres: &str, checkout: Checkout) -> String {
    // The `flightcache` commands connect to 127.0.0.1:50051 by default. For any other address, tell the user to set
    // `FLIGHTCACHE_SERVER`.
    let server =
        if flight == "127.0.0.1:50051" { String::new() } else { format!("export FLIGHTCACHE_SERVER=grpc://{flight}\n  ") };
    let program = if checkout.has_cargo_aliases { "cargo flightcache" } else { "flightcache" };
    let python = if checkout.has_example {
        format!(
            "python3 -m venv .venv && .venv/bin/pip install pyarrow adbc-driver-flightsql\n  \
             .venv/bin/python {EXAMPLE} grpc://{flight}\n  "
        )
    } else {
        String::new()
    };
    format!(
        "Full report: {}\n\n\
         A server is running in front of a small lake. Its page: {page}\n\
         Its Delta table open_orders has the versions 0 to 2. In another terminal, here:\n\n  \
         {server}{program} sql 'SELECT avg(l_tax) FROM lineitem'\n  \
         {program} sql 'SELECT count(*) FROM open_orders VERSION AS OF 0'\n  \
         {program} get s3://lake/orders.parquet --limit 5\n  \
         psql postgresql://{postgres}/flightcache -c '\\d lineitem'\n  \
         {python}{program} sql\n\n\
         Ctrl-C ends it.",
        report.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_fits_on_one_screen() {
        let side = |name: &str, repeat_ms: f64, store_requests| Side {
            name: name.into(),
            repeat_ms: Some(repeat_ms),
            store_requests,
            store_bytes: store_requests * 10_000_000,
            ..Side::default()
        };
        let replay = |trace: &str, ours| Replay {
            trace: trace.into(),
            sides: vec![side("direct", 1_234.5, 160), side("whole-file cache", 140.0, 20), side("flightcache", ours, 19)],
            ..Replay::default()
        };
        let replays = [replay("1m", 1.1), replay("100m", 60.0), replay("parallel", 30.0), replay("serial", 80.0)];
        let page = invitation(
            Path::new("/home/somebody/flightcache/flightcache-report.html"),
            "127.0.0.1:41234",
            "http://127.0.0.1:41235/",
            "127.0.0.1:41236",
            Checkout { has_cargo_aliases: true, has_example: true },
        );
        let query = query(Duration::from_millis(1_234), Duration::from_millis(12), Duration::from_millis(3));
        let screen = format!("{}\n\n{}\n{query}\n{page}", headlines(&replays).join("\n"), chart(&replays));
        assert!(screen.lines().count() <= 26, "{screen}");
        assert!(screen.lines().all(|line| line.chars().count() <= 80), "{screen}");
        assert!(screen.contains("15 to 1122 times as fast") && screen.contains("76 requests instead of 640"), "{screen}");
        assert!(screen.contains("\n  cargo flightcache sql\n") && screen.contains(EXAMPLE), "{screen}");
    }

    #[test]
    fn an_installed_release_proposes_no_command_that_needs_a_checkout() {
        let installed = Checkout { has_cargo_aliases: false, has_example: false };
        let page =
            invitation(Path::new("report.html"), "127.0.0.1:50051", "http://127.0.0.1:50052/", "127.0.0.1:50054", installed);
        let programs: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
        assert_eq!(programs, ["flightcache", "flightcache", "flightcache", "psql", "flightcache"]);
    }

    #[test]
    fn small_speedups_keep_a_decimal() {
        assert_eq!([1.36, 9.5, 15.4].map(speedup), ["1.4", "9.5", "15"]);
    }
}
