//! Measures how much one large put grows the resident memory of a fresh server, using the kernel's high-water mark.

use std::time::Instant;

use super::cluster::Node;
use super::rows::Rows;
use super::section::Section;
use super::{Options, Result};
use crate::harness::cpu::resident;

pub(super) async fn measure(options: &Options) -> Result<Section> {
    let rows = Rows::incompressible(options.large_size.as_u64())?;
    let columns = [("Parquet MB", 0), ("s", 1), ("RSS before MiB", 0), ("peak growth MiB", 0), ("cached afterwards MiB", 0)];
    let mut section = Section::new(format!("The server's memory in a put of {:.0} MB", rows.bytes()? / 1e6), &columns);
    let mib = |bytes: u64| bytes as f64 / bytesize::MIB as f64;
    for (name, url) in options.destinations("large") {
        let node = Node::start(options, &[]).await?;
        let [before, _] = resident(node.process.pid())?;
        let started = Instant::now();
        let written = rows.put(&node.client, &url, None).await?;
        let seconds = started.elapsed().as_secs_f64();
        node.until_idle().await?;
        let [_, peak] = resident(node.process.pid())?;
        let cached = node.client.stats().await?.resident_bytes;
        rows.check_at(&node.client, &url).await?;
        node.client.delete(url.as_str()).await?;
        section.record(name, &[written.bytes as f64 / 1e6, seconds, mib(before), mib(peak) - mib(before), mib(cached)]);
    }
    Ok(section)
}
