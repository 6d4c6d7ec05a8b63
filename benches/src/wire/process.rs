//! The processes of a measurement, and what they are asked.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::link::{Link, LinkEnd};
use super::tables::{CAPACITY, Table};
use super::tls::Certificate;
use crate::place::Reuse;
use crate::process;
pub(super) use crate::process::Process;
use crate::server_program::ServerProgram;

/// A process that takes less than a tenth of this while it passes is idle.
const IDLE: Duration = Duration::from_millis(500);
const PYTHON: &str = include_str!("pyarrow.py");

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// What a server says when it is ready.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ServerReady {
    /// Host and port.
    pub(super) address: String,
}

/// What a reader is to read. It goes on until it has read as often, and for as long, as it is told.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ReadRequest {
    /// Host and port.
    pub(super) address: String,
    /// A URL for our server, for others rows of a batch.
    pub(super) ticket: String,
    /// Times that each reads.
    pub(super) passes: u64,
    pub(super) seconds: f64,
    /// How many read at a time, as one client.
    pub(super) in_flight: usize,
    /// Sums the first column up.
    pub(super) checksum: bool,
    /// Largest HTTP/2 frame that an arrow-rs client takes, if not its default.
    pub(super) frame_bytes: Option<u32>,
    /// Rows come as column chunks, if they can; otherwise as Arrow.
    pub(super) chunks: bool,
    /// `lz4` or `zstd`, asked of our server by pyarrow.
    pub(super) compression: Option<String>,
    /// Directory with the server's certificate, if our client is to connect within TLS.
    pub(super) tls: Option<PathBuf>,
    /// What raw TCP carries.
    pub(super) bytes: u64,
}

/// What it read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ReadResult {
    pub(super) reads: u64,
    pub(super) rows: u64,
    pub(super) seconds: f64,
    pub(super) checksum: i64,
    pub(super) error: Option<String>,
}

/// Starts processes.
#[derive(Clone, Debug)]
pub(super) struct Launcher {
    program: PathBuf,
    /// With pyarrow, or why there is none.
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

    /// What cannot be measured.
    pub(super) fn missing(&self) -> Option<&str> {
        self.python.as_ref().err().map(String::as_str)
    }

    /// Our server over these tables, nothing read yet.
    pub(super) fn flightcache(&self, tables: &[Table], link: Option<&Link>) -> Result<(Process, ServerReady)> {
        let mut command = self.end(link, LinkEnd::Server);
        command.args(["flightcache", "--listen", host(link)]);
        command.args(tables.iter().map(|table| &table.directory));
        serving(command)
    }

    /// Another program as our server, over this table.
    pub(super) fn server_program(program: &ServerProgram, table: &Table) -> Result<(Process, ServerReady)> {
        let mut command = program.serving(Reuse::Off)?;
        command.arg(format!("--capacity={}B", CAPACITY.as_u64())).arg("--source").arg(&table.directory);
        let (process, location) = program.until_ready(command)?;
        Ok((process, ServerReady { address: location.rsplit('/').next().unwrap_or_default().to_owned() }))
    }

    /// Our server within TLS.
    pub(super) fn flightcache_tls(&self, tables: &[Table], certificate: &Certificate) -> Result<(Process, ServerReady)> {
        let mut command = self.end(None, LinkEnd::Server);
        command.args(["flightcache", "--listen", host(None), "--tls"]).arg(certificate.directory());
        command.args(tables.iter().map(|table| &table.directory));
        serving(command)
    }

    /// tonic and `FlightDataEncoder` over Arrow IPC files.
    pub(super) fn arrow_rs(&self, files: &[(usize, PathBuf)], link: Option<&Link>) -> Result<(Process, ServerReady)> {
        let mut command = self.end(link, LinkEnd::Server);
        command.args(["arrow-rs", "--listen", host(link)]).args(files.iter().map(|(_, path)| path));
        serving(command)
    }

    /// Bytes and nothing else.
    pub(super) fn raw(&self, bytes: u64, link: Option<&Link>) -> Result<(Process, ServerReady)> {
        let mut command = self.end(link, LinkEnd::Server);
        command.args(["raw", "--listen", host(link), "--bytes", &bytes.to_string()]);
        serving(command)
    }

    /// pyarrow's server over Arrow IPC files, if there is pyarrow.
    pub(super) fn pyarrow(&self, files: &[(usize, PathBuf)], link: Option<&Link>) -> Result<Option<(Process, ServerReady)>> {
        let Ok(python) = &self.python else { return Ok(None) };
        let mut command = Link::command(link, LinkEnd::Server, python);
        command.args(["-c", PYTHON, "server", host(link)]).args(files.iter().map(|(_, path)| path));
        serving(command).map(Some)
    }

    /// A reader of this program: `flightcache`, `receiver`, `arrow-rs` or `raw`.
    pub(super) fn reader(&self, kind: &str, link: Option<&Link>) -> Result<Process> {
        let mut command = self.end(link, LinkEnd::Client);
        command.args(["reader", kind]);
        Process::start(command)
    }

    /// pyarrow's client, if there is pyarrow.
    pub(super) fn pyarrow_reader(&self, link: Option<&Link>) -> Result<Option<Process>> {
        let Ok(python) = &self.python else { return Ok(None) };
        let mut command = Link::command(link, LinkEnd::Client, python);
        command.args(["-c", PYTHON, "reader"]);
        Process::start(command).map(Some)
    }

    fn end(&self, link: Option<&Link>, end: LinkEnd) -> Command {
        let mut command = Link::command(link, end, &self.program);
        command.arg("wire-end");
        command
    }
}

fn host(link: Option<&Link>) -> &'static str {
    if link.is_some() { Link::HOST } else { "127.0.0.1" }
}

fn serving(command: Command) -> Result<(Process, ServerReady)> {
    let mut process = Process::start(command)?;
    let ready = process.receive()?;
    Ok((process, ready))
}

impl Process {
    /// Asks a reader and waits.
    pub(super) fn ask(&mut self, ask: &ReadRequest) -> Result<ReadResult> {
        self.send(ask)?;
        let answer: ReadResult = self.receive()?;
        match answer.error {
            Some(error) => Err(format!("{}: {error}", ask.ticket).into()),
            None => Ok(answer),
        }
    }

    /// Waits until it is idle: our server encodes what is read again behind its answers.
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
