//! The `datasets` command: measures the space, time and memory that puts cost, both to an object store and within the
//! cluster.
//!
//! Every server runs in its own process (`cluster.rs`), and every dataset is read back and compared (`rows.rs`). Each
//! [`Part`] returns one table of results (`section.rs`).

mod cluster;
mod codes;
mod failures;
mod memory;
mod rows;
mod section;
mod small;
mod storage;
mod throughput;

use std::cell::LazyCell;
use std::path::PathBuf;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use flightcache_proto::write::Redundancy;
use serde_json::json;

use self::rows::Rows;
use crate::report::output::{self, Output};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Arguments of the `datasets` command, which measures the space, time and memory that writing datasets costs.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The measurements to run.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "storage,put,degraded,repair,small,memory,codes")]
    pub parts: Vec<Part>,
    /// The `flightcache` or `flightcache-server` program [default: flightcache-server beside this program].
    #[arg(long, value_name = "PATH")]
    pub server_program: Option<PathBuf>,
    /// One more flag for each server, such as --server-flag=--cores=1. Repeatable.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    pub server_flag: Vec<String>,
    /// An `s3://bucket/prefix/` to write below, with settings from the `AWS_*` variables. Without it, only `scratch://` is measured.
    #[arg(long, value_name = "URL", value_parser = own_prefix)]
    pub store: Option<String>,
    /// Python interpreter that has pyarrow. The default is `$FLIGHTCACHE_VENV/bin/python`, or else python3.
    #[arg(long, value_name = "PATH")]
    pub python: Option<PathBuf>,
    /// Number of rows in the dataset that the parts `storage`, `put`, `degraded` and `repair` write. A row takes about 70 bytes
    /// as Arrow.
    #[arg(long, default_value_t = 4_000_000, value_parser = clap::value_parser!(u32).range(1..=50_000_000))]
    pub rows: u32,
    /// Size of the dataset that the part `memory` writes. The temporary directory and the store need as much space.
    #[arg(long, default_value = "5GB")]
    pub large_size: ByteSize,
    /// Number of datasets that the part `small` writes in each round.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub small_datasets: u32,
    /// The redundancy schemes to measure, such as 4+2 for four data shards and two parity shards.
    #[arg(long, value_delimiter = ',', default_value = "2+1,4+2")]
    pub redundancy: Vec<Redundancy>,
    /// Number of times that the measurements `put`, `degraded`, `small` and `codes` are repeated; medians are shown.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    pub rounds: u16,
    /// Write the results to this file, as JSON.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

/// A measurement that the `datasets` command can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Bytes stored under each redundancy scheme, compared with keeping three full copies.
    Storage,
    /// Throughput of writing one large dataset, compared with pyarrow.
    Put,
    /// Duration of a dataset's first read after a node is killed, compared with a read from a healthy cluster.
    Degraded,
    /// The time from a node's death until its shards are rebuilt.
    Repair,
    /// Number of small datasets that can be written, read and deleted per second.
    Small,
    /// Growth of the server's memory while a large dataset is written.
    Memory,
    /// Speed of Reed-Solomon crates at the block sizes that the server's erasure coding uses.
    Codes,
}

/// Appends a random prefix to an S3 URL, so that a run overwrites and deletes only its own objects.
fn own_prefix(url: &str) -> std::result::Result<String, String> {
    let url = url.trim_end_matches('/');
    if !url.starts_with("s3://") {
        return Err("expected s3://bucket/prefix/".to_owned());
    }
    Ok(format!("{url}/datasets-{:016x}/", rand::random::<u64>()))
}

impl Options {
    /// Returns a label for each configured destination, with the URL that the dataset `name` has there.
    fn destinations(&self, name: &str) -> Vec<(&'static str, String)> {
        let store = self.store.iter().map(|prefix| ("store", format!("{prefix}{name}.parquet")));
        store.chain([("scratch", format!("scratch://{name}"))]).collect()
    }
}

/// Runs the selected measurements, and prints the results of each when it ends.
///
/// # Errors
/// Besides setup errors, fails if the rows read back from a dataset differ from the rows that were written.
pub async fn run(options: Options) -> Result<()> {
    if options.redundancy.iter().any(|redundancy| redundancy.parity() == 0) {
        return Err("--redundancy: a single copy survives no lost node".into());
    }
    Output { json: options.json.clone(), html: None }.create()?;
    let report = output::report("Datasets");
    println!("{}.", report.machine);
    if options.store.is_none() {
        println!("The store and pyarrow are left out: see --store.");
    }
    // The main dataset takes seconds to generate, and not every part needs it.
    let generated = LazyCell::new(|| Rows::typical(options.rows));
    let rows = || LazyCell::force(&generated).as_ref().map_err(ToString::to_string);
    let mut sections = Vec::new();
    for part in &options.parts {
        let section = match part {
            Part::Storage => Box::pin(storage::measure(&options, rows()?)).await?,
            Part::Put => Box::pin(throughput::measure(&options, rows()?)).await?,
            Part::Degraded => Box::pin(failures::first_reads(&options, rows()?)).await?,
            Part::Repair => Box::pin(failures::repair(&options, rows()?)).await?,
            Part::Small => Box::pin(small::measure(&options)).await?,
            Part::Memory => Box::pin(memory::measure(&options)).await?,
            Part::Codes => codes::measure(&options)?,
        };
        println!("\n{section}");
        sections.push(section);
        if let Some(path) = &options.json {
            let figures = json!({ "command": report.command, "machine": report.machine, "sections": sections });
            std::fs::write(path, serde_json::to_vec_pretty(&figures)?)?;
        }
    }
    Ok(())
}
