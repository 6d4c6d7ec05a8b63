//! The `export` command: writes a built-in trace as JSON Lines.

use std::path::PathBuf;

use clap::Args;

use crate::commands::import::{self, ImportError};
use crate::data::workloads::{Scale, WorkloadError, workload};

/// Arguments of the `export` command, which writes a built-in access trace as JSON Lines.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Export the variant of a generated trace that `simulate` uses, with thousands of objects that need not exist. The default
    /// is the variant that `replay` uses, which reads the files of `generate`.
    #[arg(long)]
    simulated: bool,
    /// An original trace (1m, 100m, parallel, serial, repeat) or a generated one (zipf, scan-mix, hot-scan, shift, rounds,
    /// bursts, loop, hot-loops).
    name: String,
    /// The JSON Lines file to write; - for standard output.
    output: PathBuf,
}

/// An error of the `export` command.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// There is no such trace.
    #[error(transparent)]
    Workload(#[from] WorkloadError),
    /// The trace cannot be written.
    #[error(transparent)]
    Write(#[from] ImportError),
}

/// Writes the trace, and prints a summary of it to standard error.
pub fn run(options: &Options) -> Result<(), ExportError> {
    let scale = if options.simulated { Scale::Simulated } else { Scale::Files };
    Ok(import::write(&workload(&options.name, scale)?.trace, &options.output)?)
}

#[cfg(test)]
mod tests {
    use flightcache_traces::Trace;

    use super::*;

    #[test]
    fn what_is_written_is_the_trace() {
        let directory = tempfile::tempdir().unwrap();
        let output = directory.path().join("zipf.jsonl");
        for (simulated, scale) in [(false, Scale::Files), (true, Scale::Simulated)] {
            run(&Options { simulated, name: "zipf".to_owned(), output: output.clone() }).unwrap();
            let written = Trace::read(&std::fs::read(&output).unwrap()[..]).unwrap();
            assert_eq!(written, workload("zipf", scale).unwrap().trace);
        }
        let error = run(&Options { simulated: false, name: "zipfian".to_owned(), output }).unwrap_err().to_string();
        assert!(error.contains("'zipfian'"), "{error}");
        let output = directory.path().join("none/zipf.jsonl");
        let error = run(&Options { simulated: false, name: "1m".to_owned(), output }).unwrap_err().to_string();
        assert!(error.contains("none/zipf.jsonl"), "{error}");
    }
}
