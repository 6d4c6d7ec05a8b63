//! Measures on one small machine how statements scale with nodes (`--nodes`) and with cores (`--estimate-cores`).
//!
//! `scaling/probe.py` takes the measurements, because reading another process's CPU clock would need unsafe code here.
//! `scaling/summary.rs` formats the results.

pub(super) mod summary;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use tokio::task::block_in_place;

use super::Options;
use super::side::Side;
use crate::harness::process::{self, Process};
use crate::report::SqlScaling;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Number of warm runs of a statement after which a cluster has settled where the statement runs.
pub(super) const SETTLING_RUNS: usize = 3;

/// The C source of a library that reports `CORES` cores to the program into which it is preloaded.
const AFFINITY_SOURCE: &str = "#define _GNU_SOURCE
#include <sched.h>
int sched_getaffinity(pid_t pid, size_t bytes, cpu_set_t *cores) {
    CPU_ZERO_S(bytes, cores);
    for (int core = 0; core < CORES; core++) CPU_SET_S(core, bytes, cores);
    return 0;
}";

/// Compiles a library in `directory` that makes a program start the threads for `cores` cores. Returns the library's path.
pub(super) fn affinity_library(directory: &Path, cores: u16) -> Result<PathBuf> {
    let source = directory.join("affinity.c");
    let library = directory.join("affinity.so");
    std::fs::write(&source, AFFINITY_SOURCE)?;
    let status =
        Command::new("cc").args(["-shared", "-fPIC", &format!("-DCORES={cores}"), "-o"]).args([&library, &source]).status();
    let status = status.map_err(|error| format!("--estimate-cores needs the C compiler cc: {error}"))?;
    if status.success() { Ok(library) } else { Err(format!("--estimate-cores: cc ended with {status}").into()) }
}

/// The process that measures the engines' processes. Dropping the probe kills its process.
pub(super) struct Probe {
    process: Process,
    cores: Option<u16>,
}

impl Probe {
    pub(super) fn start(options: &Options) -> Result<Self> {
        let mut command = Command::new(process::python(options.peers.python.as_deref()));
        command.args(["-c", include_str!("scaling/probe.py")]);
        Ok(Self { process: Process::start(command)?, cores: options.estimate_cores })
    }

    /// Begins to measure the processes of `side`, which must have some.
    pub(super) fn begin(&mut self, side: &Side) -> Result<()> {
        // The main thread of an external engine only exchanges messages with the benchmark, which is not the engine's work.
        self.process.send(&json!({ "pids": side.pids(), "cores": self.cores, "skips_main_thread": side.peer().is_some() }))?;
        block_in_place(|| self.process.receive())
    }

    /// Returns the measurements since [`Self::begin`].
    pub(super) fn end(&mut self) -> Result<SqlScaling> {
        self.process.send(&())?;
        block_in_place(|| self.process.receive())
    }
}

/// Returns the run with the median time. A median for each node would hide work that moves between nodes from run to run.
pub(super) fn median_run(runs: &[SqlScaling]) -> Option<SqlScaling> {
    let time = |run: &SqlScaling| run.estimated_ms.unwrap_or_else(|| run.busiest_ms());
    let mut runs = runs.to_vec();
    runs.sort_by(|a, b| time(a).total_cmp(&time(b)));
    runs.get(runs.len() / 2).cloned()
}
