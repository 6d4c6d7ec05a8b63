//! Runs the server in a child process, which also simulates the latency of its store.

use std::iter::once;
use std::net::SocketAddr;
use std::process::Command;

use clap::{Args, Parser as _};
use flightcache_server::settings::Flags;
use serde::{Deserialize, Serialize};

use crate::harness::place::{self, Distance};
use crate::harness::process::Process;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Arguments of the server process that the `restart` benchmark starts and kills.
#[derive(Args, Debug)]
pub struct ServerOptions {
    /// Directory or URL of the data files to serve.
    #[arg(long)]
    data: String,
    #[command(flatten)]
    distance: Distance,
    /// Flags of `flightcache-server`.
    #[arg(last = true)]
    flags: Vec<String>,
}

/// The message with the server's addresses, which the child process prints when it is ready.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct ServerReady {
    flight: SocketAddr,
    admin: SocketAddr,
}

/// A running server. Dropping it kills it, as `kill -9` does.
#[derive(Debug)]
pub(super) struct ServerProcess {
    _process: Process,
    ready: ServerReady,
}

/// Runs a server until standard input is closed.
pub async fn run_server(options: ServerOptions) -> Result<()> {
    let flags = ["flightcache-server", "--reuse", "off", "--source", place::SOURCE]
        .map(ToOwned::to_owned)
        .into_iter()
        .chain(options.flags);
    let settings = Flags::try_parse_from(flags)?.settings()?;
    let server = place::serve_with(options.distance.apply(place::open(&options.data)?), settings).await?;
    println!("{}", serde_json::to_string(&ServerReady { flight: server.flight_addr(), admin: server.admin_addr() })?);
    tokio::task::spawn_blocking(|| std::io::copy(&mut std::io::stdin(), &mut std::io::sink())).await??;
    Ok(())
}

impl ServerProcess {
    /// Starts a server process with `flags`, and waits until it is ready.
    pub(super) fn start(data: &str, distance: Distance, flags: &[String]) -> Result<Self> {
        let latency = humantime::format_duration(distance.latency).to_string();
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["restart-server", "--data", data, "--latency", &latency]);
        command
            .args(["--bandwidth", &distance.bandwidth.as_u64().to_string()])
            .args(once("--").chain(flags.iter().map(String::as_str)));
        let mut process = Process::start(command)?;
        let ready = tokio::task::block_in_place(|| process.receive())?;
        Ok(Self { _process: process, ready })
    }

    pub(super) fn location(&self) -> String {
        format!("grpc://{}", self.ready.flight)
    }

    /// Fetches the metric `name` from the server's admin port, or returns `None` if there is no such metric.
    pub(super) async fn metric(&self, name: &str) -> Result<Option<f64>> {
        let client = reqwest::Client::builder().no_proxy().tls_built_in_root_certs(false).build()?;
        let text = client.get(format!("http://{}/metrics", self.ready.admin)).send().await?.error_for_status()?.text().await?;
        Ok(value(&text, name))
    }
}

/// Returns the value of the unlabelled metric `name` from text in the Prometheus format.
fn value(metrics: &str, name: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_found_by_its_whole_name() {
        let text = "# HELP a_total All\n# TYPE a_total counter\na_total_more 1\na_total 27\nb{x=\"y\"} 3\n";
        assert_eq!(value(text, "a_total"), Some(27.0));
        assert_eq!((value(text, "a"), value(text, "b")), (None, None));
    }
}
