//! Measures the storage that each redundancy setting uses, both as the nodes report them and as the size of their files.

use std::path::Path;

use flightcache_proto::write::Redundancy;

use super::cluster::{Cluster, until};
use super::rows::Rows;
use super::section::Section;
use super::{Options, Result};

const FEW_ROWS: u32 = 10_000;
const URL: &str = "scratch://stored";

pub(super) async fn measure(options: &Options, main: &Rows) -> Result<Section> {
    let copies: Redundancy = "3".parse()?;
    let nodes = options.redundancy.iter().map(|code| code.shards()).fold(copies.shards(), usize::max);
    let cluster = Cluster::start(options, nodes, &[]).await?;
    let columns = [("Arrow", 0), ("Parquet", 0), ("shards", 0), ("files", 0), ("shards / 3 copies", 3), ("files / 3 copies", 3)];
    let mut section = Section::new(format!("Bytes stored on {nodes} nodes"), &columns);
    for rows in [main, &Rows::typical(FEW_ROWS)?] {
        let count = rows.table.num_rows();
        let mut of_copies = None;
        for asked in std::iter::once(copies).chain(options.redundancy.iter().copied()).map(Some).chain([None]) {
            let before = file_bytes(&cluster);
            let written = rows.put(cluster.client(), URL, asked).await?;
            rows.check_at(cluster.client(), URL).await?;
            let shards = cluster.stored_bytes().await? as f64;
            let files = file_bytes(&cluster).saturating_sub(before) as f64;
            let (copies_shards, copies_files) = *of_copies.get_or_insert((shards, files));
            let chosen = written.redundancy.ok_or("the server named no redundancy")?;
            let name = format!("{count} rows, {}{chosen}", if asked.is_none() { "default: " } else { "" });
            section.record(
                &name,
                &[rows.bytes()?, written.bytes as f64, shards, files, shards / copies_shards, files / copies_files],
            );
            cluster.client().delete(URL).await?;
            until("the shards are deleted", async || Ok(cluster.stored_bytes().await? == 0)).await?;
            for node in &cluster.nodes {
                node.until_idle().await?;
            }
        }
    }
    Ok(section)
}

fn file_bytes(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| bytes_at(node.directory.path())).sum()
}

/// Returns the size in bytes of a file, or of all files below a directory.
fn bytes_at(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_at(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}
