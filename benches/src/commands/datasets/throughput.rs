//! Measures one large put to each destination, alternating with pyarrow writing the same Parquet to the same store.

use std::process::Command;
use std::time::Instant;

use arrow::ipc::writer::FileWriter;
use serde::Deserialize;
use serde_json::json;
use tokio::task::block_in_place;

use super::cluster::{Cluster, Node};
use super::rows::Rows;
use super::section::Section;
use super::{Options, Result};
use crate::harness::process::{self, Process};

const SCRIPT: &str = include_str!("write_parquet.py");

/// The time that one write took until it was acknowledged, and the size of the Parquet that it wrote.
#[derive(Clone, Copy, Deserialize)]
struct Timed {
    seconds: f64,
    parquet_bytes: u64,
}

/// A Python process that has the rows in memory.
struct Pyarrow {
    process: Process,
    version: String,
}

impl Pyarrow {
    fn start(options: &Options, rows: &Rows) -> Result<Self> {
        let file = tempfile::NamedTempFile::new()?;
        let mut writer = FileWriter::try_new(file.as_file(), &rows.table.schema())?;
        writer.write(&rows.table)?;
        writer.finish()?;
        let mut command = Command::new(process::python(options.python.as_deref()));
        command.args(["-c", SCRIPT]).arg(file.path());
        let mut process = Process::start(command)?;
        let version = process.receive().map_err(|error| format!("pyarrow did not start (see --python): {error}"))?;
        Ok(Self { process, version })
    }

    /// Times pyarrow writing the rows with the same row group sizes and codec as the object at `url`. Also verifies that both
    /// objects contain the expected rows.
    fn write_like(&mut self, url: &str) -> Result<Timed> {
        self.process.send(&json!({ "like": url }))?;
        self.process.receive()
    }
}

pub(super) async fn measure(options: &Options, rows: &Rows) -> Result<Section> {
    let megabytes = rows.bytes()? / 1e6;
    let mut pyarrow = options.store.is_some().then(|| block_in_place(|| Pyarrow::start(options, rows))).transpose()?;
    let alone = Node::start(options, &[]).await?;
    let cluster = Cluster::start(options, 3, &[]).await?;
    let mut sides: Vec<_> = options.destinations("put").into_iter().map(|(name, url)| (name, url, &alone, None)).collect();
    sides.push(("scratch, 2+1 on 3 nodes", "scratch://put".to_owned(), &cluster.nodes[0], Some("2+1".parse()?)));
    let columns = [("ms", 0), ("Arrow MB/s", 0), ("Parquet MB", 1), ("throughput / pyarrow's", 2)];
    let mut section = Section::new(format!("A put of {} rows, {megabytes:.0} MB as Arrow", options.rows), &columns);
    // Round 0 opens connections and warms the store, and is not recorded.
    for round in 0..=options.rounds {
        let mut times = Vec::new();
        let mut pyarrow_seconds = f64::NAN;
        for (name, url, node, redundancy) in &sides {
            let started = Instant::now();
            let written = rows.put(&node.client, url, *redundancy).await?;
            times.push(((*name).to_owned(), Timed { seconds: started.elapsed().as_secs_f64(), parquet_bytes: written.bytes }));
            rows.check_at(&node.client, url).await?;
            if let Some(pyarrow) = pyarrow.as_mut().filter(|_| url.starts_with("s3://")) {
                node.until_idle().await?;
                let theirs = block_in_place(|| pyarrow.write_like(url))?;
                pyarrow_seconds = theirs.seconds;
                times.push((format!("store, by pyarrow {}", pyarrow.version), theirs));
            }
            node.client.delete(url.as_str()).await?;
            node.until_idle().await?;
        }
        for (name, Timed { seconds, parquet_bytes }) in times.into_iter().filter(|_| round > 0) {
            section.record(&name, &[seconds * 1e3, megabytes / seconds, parquet_bytes as f64 / 1e6, pyarrow_seconds / seconds]);
        }
    }
    Ok(section)
}
