//! Starts and stops the child processes that take part in a measurement, and exchanges JSON lines with them.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::harness::cpu::cpu_time_of;
use crate::harness::cpu::resident;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A child process with piped standard input and output. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
}

/// Returns the Python to run: `named` if given, else the Python of `$FLIGHTCACHE_VENV` if it exists, else `python3`.
pub(crate) fn python(named: Option<&Path>) -> PathBuf {
    let installed = || {
        let python = PathBuf::from(std::env::var_os("FLIGHTCACHE_VENV")?).join("bin/python");
        python.exists().then_some(python)
    };
    named.map(Path::to_path_buf).or_else(installed).unwrap_or_else(|| "python3".into())
}

impl Process {
    pub(crate) fn start(mut command: Command) -> Result<Self> {
        let program = command.get_program().display().to_string();
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(|e| format!("{program}: {e}"))?;
        let stdin = child.stdin.take();
        let stdout = BufReader::new(child.stdout.take().ok_or("a process without output")?);
        Ok(Self { child, stdin, stdout })
    }

    /// Sends SIGTERM, and waits until the process has ended.
    pub(crate) fn terminate(&mut self) -> Result<()> {
        Command::new("sh").args(["-c", &format!("kill {}", self.pid())]).status()?;
        Ok(self.child.wait().map(drop)?)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the CPU time that the process has used so far.
    pub(crate) fn cpu(&self) -> Duration {
        cpu_time_of(self.pid())
    }

    /// Returns the peak resident set size of the process, or `None` if the system does not report it.
    pub(crate) fn peak_memory_bytes(&self) -> Option<u64> {
        resident(self.pid()).ok().map(|[_, peak]| peak)
    }

    /// Writes `what` to the process's standard input as one line of JSON.
    pub(crate) fn send(&mut self, what: &impl Serialize) -> Result<()> {
        let stdin = self.stdin.as_mut().ok_or("a process without input")?;
        writeln!(stdin, "{}", serde_json::to_string(what)?)?;
        Ok(())
    }

    /// Reads a line of JSON.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        Ok(serde_json::from_str(&self.receive_line()?)?)
    }

    pub(crate) fn receive_line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.stdout.read_line(&mut line)? == 0 {
            return Err("a process of the measurement ended too early".into());
        }
        Ok(line)
    }

    /// Reads exactly `length` raw bytes from the process's standard output, such as the body that follows a header line.
    pub(crate) fn receive_bytes(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.stdout.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Errors are ignored, because the process may already have exited.
        self.stdin = None;
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
