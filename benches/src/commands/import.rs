//! The `import` command: converts third-party traces to JSON Lines.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, stdin, stdout};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use flightcache_traces::import::{LibCacheSim, ObjectSize, lib_cache_sim, two_column};
use flightcache_traces::{Trace, footprint_bytes, original};

#[cfg(test)]
mod tests;

/// Arguments of the `import` command, which converts an access trace from CSV to JSON Lines.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The format of the input trace.
    #[arg(long, value_enum)]
    format: Format,
    /// For --format libcachesim: the CSV layout, in the syntax of libCacheSim's --trace-type-params. The keys are time-col,
    /// obj-id-col, obj-size-col (counted from 1), delimiter and has-header. By default, the delimiter and a header such as
    /// time,object,size are detected.
    #[arg(long, value_name = "PARAMS")]
    params: Option<LibCacheSim>,
    /// For --format two-column: the decoded size of each object, in bytes. By default, objects have the same sizes as in the
    /// built-in original traces.
    #[arg(long, requires = "rows")]
    bytes: Option<u64>,
    /// For --format two-column: the number of rows in each object.
    #[arg(long, requires = "bytes")]
    rows: Option<u64>,
    /// The CSV file to read; - for standard input.
    input: PathBuf,
    /// The JSON Lines file to write; - for standard output.
    output: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// CSV as libCacheSim reads it: seconds, object, bytes.
    #[value(name = "libcachesim")]
    LibCacheSim,
    /// CSV with two columns, as in the original traces: the request's time in milliseconds, and the index of the file to read.
    TwoColumn,
}

/// An error of the `import` command.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// A file cannot be opened or created.
    #[error("{path}: {source}")]
    File {
        /// The path of the file.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Reading the input trace or writing the output trace failed.
    #[error("{path}: {source}")]
    Trace {
        /// The path of the file, or the name of the standard stream.
        path: String,
        /// The underlying error, which includes the line number if there is one.
        source: flightcache_traces::Error,
    },
    /// An option was given that only applies to the other input format.
    #[error("{option} is of no use with --format {format}")]
    Unused {
        /// The name of the option.
        option: &'static str,
        /// The name of the selected format.
        format: &'static str,
    },
}

/// Reads the whole input, writes the output, and prints a summary of the trace to standard error.
pub fn run(options: &Options) -> Result<(), ImportError> {
    write(&read(options)?, &options.output)
}

fn read(options: &Options) -> Result<Trace, ImportError> {
    let Options { format, params, bytes, rows, input, .. } = options;
    match format {
        Format::LibCacheSim if bytes.is_some() => {
            return Err(ImportError::Unused { option: "--bytes", format: "libcachesim" });
        }
        Format::TwoColumn if params.is_some() => {
            return Err(ImportError::Unused { option: "--params", format: "two-column" });
        }
        _ => {}
    }
    let path = shown(input, "standard input");
    let reader: Box<dyn io::BufRead + Send> = if is_standard(input) {
        Box::new(BufReader::new(stdin()))
    } else {
        Box::new(BufReader::new(File::open(input).map_err(|source| ImportError::File { path: path.clone(), source })?))
    };
    let trace = match format {
        Format::LibCacheSim => lib_cache_sim(reader, &params.unwrap_or_default()),
        Format::TwoColumn => {
            let one_size = bytes.zip(*rows).map(|(bytes, rows)| ObjectSize { bytes, rows });
            two_column(reader, |file| one_size.or_else(|| original::object_size(file)))
        }
    };
    trace.map_err(|source| ImportError::Trace { path, source })
}

/// Writes a trace as JSON Lines, and prints its request count and footprint to standard error.
pub(crate) fn write(trace: &Trace, output: &Path) -> Result<(), ImportError> {
    let path = shown(output, "standard output");
    let written = if is_standard(output) {
        trace.write(BufWriter::new(stdout().lock()))
    } else {
        let file = File::create(output).map_err(|source| ImportError::File { path: path.clone(), source })?;
        trace.write(BufWriter::new(file))
    };
    written.map_err(|source| ImportError::Trace { path, source })?;
    let (requests, footprint) = (trace.requests().count(), bytesize::ByteSize(footprint_bytes(trace)));
    eprintln!("{requests} requests, footprint {}", footprint.display().iec());
    Ok(())
}

fn is_standard(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn shown(path: &Path, standard: &str) -> String {
    if is_standard(path) { standard.to_owned() } else { path.display().to_string() }
}
