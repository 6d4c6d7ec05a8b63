//! Runs an external server program, such as a release build or an older version, in a child process. The program reads its
//! data through an S3 endpoint in this process.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use flightcache::{Client, SlotMap};
use object_store::ObjectStore;

use crate::harness::place::{Reuse, SOURCE};
use crate::harness::process::Process;
use crate::harness::s3_endpoint::S3Endpoint;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Maximum time that a cluster may take to form.
const FORMING: Duration = Duration::from_mins(1);

/// The server executables to benchmark, and extra flags to start them with.
#[derive(Args, Clone, Debug, Default)]
pub struct ProgramOptions {
    /// Measure this `flightcache` or `flightcache-server` program in a process of its own, over Flight SQL. Repeat the flag to
    /// compare several builds in one run.
    #[arg(long, value_name = "[LABEL=]PATH")]
    pub server_program: Vec<ServerProgram>,
    /// An extra flag for every server program, such as --server-flag=--cores=1. To pass it to only one program, put that
    /// program's label first: --server-flag=small:--capacity=1GiB. Repeatable.
    #[arg(long, value_name = "[LABEL:]FLAG", requires = "server_program", allow_hyphen_values = true)]
    pub server_flag: Vec<String>,
}

/// The path of a server program, and the label under which its results are shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerProgram {
    pub label: String,
    pub path: PathBuf,
    /// A shared library to preload into the program.
    pub preload: Option<PathBuf>,
}

impl FromStr for ServerProgram {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let labelled = text.split_once('=').filter(|(label, _)| !label.contains('/'));
        let (label, path) = labelled.unwrap_or(("Flightcache", text));
        if label.is_empty() || path.is_empty() {
            return Err("expected PATH or LABEL=PATH".to_owned());
        }
        Ok(Self { label: label.to_owned(), path: path.into(), preload: None })
    }
}

/// A running server program. Dropping it kills the process.
pub(crate) struct RunningProgram {
    pub(crate) client: Client,
    /// The server's Flight location, such as `grpc+tcp://127.0.0.1:50051`.
    pub(crate) location: String,
    /// The output of `--version`, followed by the program's path.
    pub(crate) version: String,
    pub(crate) process: Process,
    _endpoint: S3Endpoint,
}

impl ProgramOptions {
    /// Returns the flags for the program `label`: the `--server-flag` values that apply to it, and the `defaults` that they
    /// do not override.
    pub(crate) fn flags_of(&self, label: &str, defaults: Vec<String>) -> Vec<String> {
        let own = self.server_flag.iter().filter_map(|flag| match flag.split_once(":--") {
            Some((of, _)) if !of.starts_with('-') => (of == label).then(|| &flag[of.len() + 1..]),
            _ => Some(flag.as_str()),
        });
        let own: Vec<String> = own.map(str::to_owned).collect();
        let is_set = |default: &String| own.iter().any(|flag| flag.split('=').next() == default.split('=').next());
        defaults.into_iter().filter(|default| !is_set(default)).chain(own.iter().cloned()).collect()
    }

    /// Fails if two programs have the same label.
    pub(crate) fn check(&self) -> std::result::Result<(), String> {
        let programs = &self.server_program;
        match (1..programs.len()).find(|&at| programs[..at].iter().any(|other| other.label == programs[at].label)) {
            Some(at) => Err(format!("two server programs are called {}: give each a label, as LABEL=PATH", programs[at].label)),
            None => Ok(()),
        }
    }
}

impl ServerProgram {
    /// Starts the program over `store` with default settings except for `reuse` and `flags`, and waits until it is ready.
    pub(crate) async fn start(&self, store: Arc<dyn ObjectStore>, reuse: Reuse, flags: &[String]) -> Result<RunningProgram> {
        let endpoint = S3Endpoint::start(store).await?;
        let mut command = self.loopback_command(reuse)?;
        command.args(["--source", SOURCE]).args(flags).env("AWS_ENDPOINT_URL", format!("http://{}", endpoint.address)).envs([
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "bench"),
            ("AWS_SECRET_ACCESS_KEY", "bench"),
            ("AWS_REGION", "us-east-1"),
            ("NO_PROXY", "127.0.0.1"),
        ]);
        let (process, location) = tokio::task::block_in_place(|| self.until_ready(command))?;
        let client = Client::connect(&location).await?;
        let version = format!("{} ({})", self.version()?, self.path.display());
        Ok(RunningProgram { client, location, version, process, _endpoint: endpoint })
    }

    /// Starts `count` programs as [`Self::start`] does, and waits until they have formed a cluster.
    pub(crate) async fn start_cluster(
        &self,
        store: Arc<dyn ObjectStore>,
        reuse: Reuse,
        flags: &[String],
        count: usize,
    ) -> Result<Vec<RunningProgram>> {
        let seed = UdpSocket::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let mut programs = Vec::new();
        for node in 0..count {
            let gossip = if node == 0 { &seed } else { "127.0.0.1:0" };
            let joining = ["--cluster=bench".to_owned(), format!("--gossip={gossip}"), format!("--seed={seed}")];
            let flags = [flags, if count > 1 { &joining } else { &[] }].concat();
            programs.push(self.start(Arc::clone(&store), reuse, &flags).await?);
        }
        let started = Instant::now();
        for program in programs.iter().filter(|_| count > 1) {
            // A client caches the first slot map that it fetches, so each poll needs a new client.
            let owners = |map: &SlotMap| map.slots_owned().iter().filter(|owned| owned.preferred > 0).count();
            while owners(&*Client::connect(&program.location).await?.slot_map().await?) < count {
                if started.elapsed() > FORMING {
                    return Err(self.error(&format!("{count} nodes did not form a cluster")).into());
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(programs)
    }

    /// Returns a command that starts the server on free loopback ports. The caller must add a source.
    pub(crate) fn loopback_command(&self, reuse: Reuse) -> Result<Command> {
        let mut command = self.serve_command()?;
        command.args(["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--log", "warn", "--reuse", reuse.as_str()]);
        // Point the metadata endpoint at the loopback, so that a benchmark never contacts the host's metadata service.
        command.env("AWS_METADATA_ENDPOINT", "http://127.0.0.1:9");
        Ok(command)
    }

    /// Runs `command` and waits until the server is ready. Returns the process and its Flight location.
    pub(crate) fn until_ready(&self, command: Command) -> Result<(Process, String)> {
        let mut process = Process::start(command)?;
        let ready = process.receive_line().map_err(|error| self.error(&error))?;
        let location = ready.split_whitespace().find_map(|word| word.strip_prefix("flight="));
        Ok((process, location.ok_or_else(|| self.error(&format!("it printed {ready:?}")))?.to_owned()))
    }

    fn version(&self) -> Result<String> {
        Ok(self.output(self.command().arg("--version"))?.lines().next().unwrap_or_default().to_owned())
    }

    /// Returns the base command that starts a server: `flightcache-server` or `flightcache serve`, depending on the program.
    fn serve_command(&self) -> Result<Command> {
        let mut command = self.command();
        match self.version()?.split_whitespace().next() {
            Some("flightcache-server") => {}
            Some("flightcache") => _ = command.arg("serve"),
            _ => return Err(self.error(&"it is neither flightcache nor flightcache-server").into()),
        }
        Ok(command)
    }

    /// Returns a command for the program, without the `FLIGHTCACHE_*` and `AWS_*` variables, which would change its settings
    /// or its store.
    fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.envs(self.preload.iter().map(|library| ("LD_PRELOAD", library)));
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("FLIGHTCACHE_") || name.starts_with("AWS_")) {
                command.env_remove(name);
            }
        }
        command
    }

    fn output(&self, command: &mut Command) -> Result<String> {
        let output = command.stdin(Stdio::null()).output().map_err(|error| self.error(&error))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn error(&self, cause: &dyn std::fmt::Display) -> String {
        format!("--server-program {}: {cause}", self.path.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_comes_before_the_path() {
        for (text, label, path) in [
            ("bin/flightcache", "Flightcache", "bin/flightcache"),
            ("old=/opt/a=b/flightcache", "old", "/opt/a=b/flightcache"),
            ("/opt/a=b/flightcache", "Flightcache", "/opt/a=b/flightcache"),
        ] {
            assert_eq!(text.parse(), Ok(ServerProgram { label: label.to_owned(), path: path.into(), preload: None }));
        }
        assert!("old=".parse::<ServerProgram>().is_err());
    }

    #[test]
    fn a_flag_with_a_label_is_for_that_program_alone() {
        let server_flag = ["--cores=1", "small:--capacity=1B", "--disk=/a:--b"].map(str::to_owned).to_vec();
        let options = ProgramOptions { server_program: Vec::new(), server_flag };
        let flags = |label| options.flags_of(label, vec!["--capacity=6B".to_owned()]);
        assert_eq!(flags("small"), ["--cores=1", "--capacity=1B", "--disk=/a:--b"]);
        assert_eq!(flags("all"), ["--capacity=6B", "--cores=1", "--disk=/a:--b"]);
    }

    #[test]
    fn labels_are_distinct() {
        let options = |texts: [&str; 2]| ProgramOptions {
            server_program: texts.map(|text| text.parse().unwrap()).to_vec(),
            server_flag: Vec::new(),
        };
        assert_eq!(options(["a", "old=b"]).check(), Ok(()));
        assert!(options(["a", "b"]).check().unwrap_err().contains("LABEL=PATH"));
    }
}
