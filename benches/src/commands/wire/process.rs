//! Launches the server and reader processes of a measurement, and defines the messages that are exchanged with them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::tables::{CAPACITY, Table};
use super::tls::Certificate;
use crate::harness::place::Reuse;
use crate::harness::process;
pub(super) use crate::harness::process::Process;
use crate::harness::server_program::ServerProgram;

/// A process counts as idle if it uses less than a tenth of a core during a window of this length.
const IDLE: Duration = Duration::from_millis(500);
const PYTHON: &str = include_str!("pyarrow.py");

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The message that a server process prints when it is ready.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ServerReady {
    /// The server's address, as `host:port`.
    pub(super) address: String,
}

/// An instruction to a reader process. The reader continues until it has made `passes` reads and `seconds` have elapsed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ReadRequest {
    /// The server's address, as `host:port`.
    pub(super) address: String,
    /// The ticket to read. It is a table URL for Flightcache, and the number of rows per batch for other servers.
    pub(super) ticket: String,
    /// Minimum number of reads that each concurrent worker makes.
    pub(super) passes: u64,
    pub(super) seconds: f64,
    /// Number of concurrent reads, which all share one client.
    pub(super) in_flight: usize,
    /// Whether to sum the first column, as a checksum of the data.
    pub(super) checksum: bool,
    /// Whether to request rows as encoded column chunks where possible, instead of as Arrow.
    pub(super) chunks: bool,
    /// The directory with the server's certificate, if the Flightcache client is to connect with TLS.
    pub(super) tls: Option<PathBuf>,
}

/// The totals that a reader process reports for one `ReadRequest`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ReadResult {
    pub(super) reads: u64,
    pub(super) rows: u64,
    pub(super) seconds: f64,
    pub(super) checksum: i64,
    pub(super) error: Option<String>,
}

/// Starts the server and reader processes of a measurement.
#[derive(Clone, Debug)]
pub(super) struct Launcher {
    program: PathBuf,
    /// The path of a Python that has pyarrow, or a note that explains why there is none.
    python: std::result::Result<PathBuf, String>,
}

impl Launcher {
    pub(super) fn new(python: Option<&Path>) -> Result<Self> {
        let python = process::python(python);
        let tried = Command::new(&python).args(["-c", "import pyarrow.flight"]).stdin(Stdio::null()).output();
        let has_pyarrow = tried.is_ok_and(|output| output.status.success());
        let missing = || format!("The sides with pyarrow were left out: {} has no pyarrow.flight.", python.display());
        let python = if has_pyarrow { Ok(python) } else { Err(missing()) };
        Ok(Self { program: std::env::current_exe()?, python })
    }

    /// Returns a note that the pyarrow measurements are skipped, if pyarrow is not available.
    pub(super) fn missing(&self) -> Option<&str> {
        self.python.as_ref().err().map(String::as_str)
    }

    /// Starts a Flightcache server over `table`, with an empty cache. With a `certificate`, the server requires TLS.
    pub(super) fn flightcache(&self, table: &Table, certificate: Option<&Certificate>) -> Result<(Process, ServerReady)> {
        let mut command = self.end("flightcache");
        if let Some(certificate) = certificate {
            command.arg("--tls").arg(certificate.directory());
        }
        command.arg(&table.directory);
        start_server(command)
    }

    /// Starts the external server `program` over `table`.
    pub(super) fn server_program(program: &ServerProgram, table: &Table) -> Result<(Process, ServerReady)> {
        let mut command = program.loopback_command(Reuse::Off)?;
        command.arg(format!("--capacity={}B", CAPACITY.as_u64())).arg("--source").arg(&table.directory);
        let (process, location) = program.until_ready(command)?;
        Ok((process, ServerReady { address: location.rsplit('/').next().unwrap_or_default().to_owned() }))
    }

    /// Starts a tonic server that sends Arrow IPC files with `FlightDataEncoder`.
    pub(super) fn arrow_rs(&self, files: &[(usize, PathBuf)]) -> Result<(Process, ServerReady)> {
        let mut command = self.end("arrow-rs");
        command.args(files.iter().map(|(_, path)| path));
        start_server(command)
    }

    /// Starts pyarrow's Flight server over Arrow IPC files, or returns `None` if pyarrow is not available.
    pub(super) fn pyarrow(&self, files: &[(usize, PathBuf)]) -> Result<Option<(Process, ServerReady)>> {
        let Ok(python) = &self.python else { return Ok(None) };
        let mut command = Command::new(python);
        command.args(["-c", PYTHON, "server"]).args(files.iter().map(|(_, path)| path));
        start_server(command).map(Some)
    }

    /// Starts a Rust reader of the given kind: `flightcache`, `exchange`, `receiver` or `arrow-rs`.
    pub(super) fn reader(&self, kind: &str) -> Result<Process> {
        let mut command = self.end("reader");
        command.arg(kind);
        Process::start(command)
    }

    /// Starts pyarrow's Flight client, or returns `None` if pyarrow is not available.
    pub(super) fn pyarrow_reader(&self) -> Result<Option<Process>> {
        let Ok(python) = &self.python else { return Ok(None) };
        let mut command = Command::new(python);
        command.args(["-c", PYTHON, "reader"]);
        Process::start(command).map(Some)
    }

    fn end(&self, subcommand: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["wire-end", subcommand]);
        command
    }
}

fn start_server(command: Command) -> Result<(Process, ServerReady)> {
    let mut process = Process::start(command)?;
    let ready = process.receive()?;
    Ok((process, ready))
}

impl Process {
    /// Sends a request to this reader process, and waits for its result.
    pub(super) fn ask(&mut self, ask: &ReadRequest) -> Result<ReadResult> {
        self.send(ask)?;
        let answer: ReadResult = self.receive()?;
        match answer.error {
            Some(error) => Err(format!("{}: {error}", ask.ticket).into()),
            None => Ok(answer),
        }
    }

    /// Waits until the process is idle. After responding, a Flightcache server encodes reused chunks in the background.
    pub(super) fn until_idle(&self) {
        let mut before = self.cpu();
        loop {
            std::thread::sleep(IDLE);
            let now = self.cpu();
            if now.saturating_sub(before) < IDLE / 10 {
                return;
            }
            before = now;
        }
    }
}
