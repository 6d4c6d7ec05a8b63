//! The engines that people would use instead of the cache: `DuckDB` and `ClickHouse`, each in a Python process (`peer/engines.py`).
//!
//! Each engine's process times its own statements, so the transfer of results through the pipe is not counted.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use object_store::ObjectStore;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tempfile::TempDir;
use tokio::task::block_in_place;

use crate::harness::process::{self, Process};
use crate::harness::query_result::{QueryResult, SessionResults};
use crate::harness::s3_endpoint::S3Endpoint;
use crate::report::TIMED_OUT;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const SCRIPT: &str = include_str!("peer/engines.py");

/// Options for the engines that run in child processes, such as `DuckDB`: their Python interpreters and statement timeout.
#[derive(Args, Clone, Debug)]
pub struct PeerOptions {
    /// Python interpreter for the engines that run in Python. It needs pyarrow and the engine's package: `flightcache`,
    /// `duckdb` or `chdb`. The default is `$FLIGHTCACHE_VENV/bin/python`, or else python3.
    #[arg(long, value_name = "PATH")]
    pub python: Option<PathBuf>,
    /// A separate Python interpreter for `DuckDB` over S3, and for its server. Use it if the package duckdb-extension-httpfs is
    /// not available for the `DuckDB` version in --python.
    #[arg(long, value_name = "PATH")]
    pub httpfs_python: Option<PathBuf>,
    /// How long `DuckDB`, `ClickHouse` or a server program may take for one statement.
    #[arg(long, default_value = "2m", value_parser = humantime::parse_duration)]
    pub timeout: Duration,
}

/// An external engine to compare with, and where it reads its data from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum PeerKind {
    /// `DuckDB`, reading the store through an S3 endpoint in this process, with all of `DuckDB`'s caches on.
    #[serde(rename = "duckdb-s3")]
    DuckDbS3,
    #[serde(rename = "duckdb-files")]
    DuckDbFiles,
    /// `DuckDB`, with the local files loaded into its own in-memory tables.
    #[serde(rename = "duckdb-tables")]
    DuckDbTables,
    /// `DuckDB`'s server on its own tables, with its clients in the same process.
    #[serde(rename = "duckdb-server")]
    DuckDbServer,
    #[serde(rename = "clickhouse")]
    ClickHouse,
}

impl PeerKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::DuckDbS3 => "DuckDB over S3",
            Self::DuckDbFiles => "DuckDB, local Parquet",
            Self::DuckDbTables => "DuckDB, own tables",
            Self::DuckDbServer => "DuckDB's server",
            Self::ClickHouse => "ClickHouse, local Parquet",
        }
    }

    /// Returns the note that explains why this engine was skipped, given the `cause` of its failure to start.
    pub(crate) fn left_out(self, cause: &dyn std::fmt::Display) -> String {
        format!("{} is left out, since the Python cannot load it (see --python): {cause}", self.name())
    }
}

/// An external engine that runs in a Python process. Dropping it kills the process.
pub(crate) struct Peer {
    pub(crate) kind: PeerKind,
    /// The engine's name and version, such as `DuckDB 1.5.5`.
    pub(crate) version: String,
    pub(crate) process: Process,
    timeout: Duration,
    endpoint: Option<S3Endpoint>,
    _spill: TempDir,
}

/// The JSON line that precedes the body of each response from the Python process.
#[derive(Deserialize)]
struct Header {
    bytes: usize,
    seconds: f64,
    error: Option<String>,
}

impl Peer {
    /// Starts an engine. Fails if the Python lacks a package.
    pub(crate) fn start(kind: PeerKind, options: &PeerOptions) -> Result<Self> {
        let with_httpfs =
            options.httpfs_python.as_deref().filter(|_| matches!(kind, PeerKind::DuckDbS3 | PeerKind::DuckDbServer));
        let spill = tempfile::tempdir()?;
        let timeout = options.timeout;
        let settings = json!({ "engine": kind, "timeout_s": timeout.as_secs_f64(), "spill": spill.path() });
        let mut command = Command::new(process::python(with_httpfs.or(options.python.as_deref())));
        command.args(["-c", SCRIPT, &settings.to_string()]);
        let process = Process::start(command)?;
        let mut peer = Self { kind, version: String::new(), process, timeout, endpoint: None, _spill: spill };
        peer.version = String::from_utf8(block_in_place(|| peer.response())?)?;
        Ok(peer)
    }

    /// Serves `store` through a local S3 endpoint, and configures the engine to read from that endpoint.
    pub(crate) async fn read_from(&mut self, store: Arc<dyn ObjectStore>) -> Result<()> {
        let endpoint = S3Endpoint::start(store).await?;
        self.request(&json!({ "endpoint": endpoint.address.to_string() }))?;
        self.endpoint = Some(endpoint);
        Ok(())
    }

    /// Sets the number of threads with which `DuckDB` runs a statement.
    pub(crate) fn set_threads(&mut self, threads: u16) -> Result<()> {
        self.request(&json!({ "threads": threads }))
    }

    /// Creates or replaces the table `name` over the Parquet files `urls`.
    pub(crate) fn register(&mut self, name: &str, urls: &[String]) -> Result<()> {
        self.request(&json!({ "name": name, "urls": urls }))
    }

    /// Adds a file's rows to one of the engine's own tables.
    pub(crate) fn insert(&mut self, name: &str, file: &Path) -> Result<()> {
        self.request(&json!({ "insert": name, "urls": [file] }))
    }

    pub(crate) fn query(&mut self, sql: &str) -> Result<QueryResult> {
        let result = self.run_sessions(&[vec![sql.to_owned()]])?.results.pop();
        Ok(result.ok_or("the engine did not respond")??)
    }

    /// Runs lists of statements concurrently. Each list runs in order, in its own session.
    pub(crate) fn run_sessions(&mut self, sessions: &[Vec<String>]) -> Result<SessionResults> {
        block_in_place(|| {
            self.process.send(&json!({ "sessions": sessions }))?;
            let mut results = Vec::new();
            for _ in sessions.iter().flatten() {
                let (header, body) = self.receive()?;
                let elapsed = Duration::try_from_secs_f64(header.seconds)?;
                results.push(match header.error {
                    Some(_) if elapsed >= self.timeout => Err(timed_out(self.timeout)),
                    // An error without an elapsed time means that the whole request failed, rather than one statement. No
                    // further responses follow.
                    Some(error) if elapsed.is_zero() => return Err(error.into()),
                    Some(error) => Err(error),
                    None => Ok(QueryResult::of_stream(body, elapsed)?),
                });
            }
            Ok(SessionResults { results, elapsed: Duration::try_from_secs_f64(self.receive()?.0.seconds)? })
        })
    }

    fn request(&mut self, request: &serde_json::Value) -> Result<()> {
        block_in_place(|| {
            self.process.send(request)?;
            self.response().map(drop)
        })
    }

    fn response(&mut self) -> Result<Vec<u8>> {
        let (header, body) = self.receive()?;
        header.error.map_or(Ok(body), |error| Err(error.into()))
    }

    fn receive(&mut self) -> Result<(Header, Vec<u8>)> {
        let header: Header = self.process.receive()?;
        let body = self.process.receive_bytes(header.bytes)?;
        Ok((header, body))
    }
}

/// Returns the error message for a statement that took longer than `--timeout`.
pub(crate) fn timed_out(timeout: Duration) -> String {
    format!("{TIMED_OUT} after {}", humantime::format_duration(timeout))
}
