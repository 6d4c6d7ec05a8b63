//! Measures the cost of a killed node: the time of the first read of a dataset, and the time until its shards are rebuilt.

use std::time::Instant;

use flightcache_proto::write::{DatasetHealth, Redundancy};

use super::cluster::{Cluster, Node, until};
use super::rows::{Rows, get};
use super::section::Section;
use super::{Options, Result};

const URL: &str = "scratch://survivor";

pub(super) async fn first_reads(options: &Options, rows: &Rows) -> Result<Section> {
    let columns = [
        ("healthy ms", 0),
        ("just killed ms", 0),
        ("known dead ms", 0),
        ("just killed / healthy", 2),
        ("known dead / healthy", 2),
    ];
    let mut section = Section::new(format!("A first read of {} rows with one node dead", options.rows), &columns);
    for _ in 0..options.rounds {
        for &code in &options.redundancy {
            let mut cluster = Cluster::start(options, code.shards(), &["--scratch-repair-delay", "1h"]).await?;
            prepare(&mut cluster, rows, code).await?;
            evict(&cluster).await?;
            let healthy = read_ms(&cluster, rows).await?;
            evict(&cluster).await?;
            cluster.nodes.pop();
            let killed = read_ms(&cluster, rows).await?;
            cluster.until_agreed().await?;
            evict(&cluster).await?;
            let dead = read_ms(&cluster, rows).await?;
            section.record(&code.to_string(), &[healthy, killed, dead, killed / healthy, dead / healthy]);
        }
    }
    Ok(section)
}

pub(super) async fn repair(options: &Options, rows: &Rows) -> Result<Section> {
    let columns = [("lost MB", 1), ("s until detected", 2), ("s more until healthy", 2), ("s in all", 2)];
    let mut section = Section::new("Repair after a kill, with one spare node and no repair delay", &columns);
    for &code in &options.redundancy {
        let mut cluster = Cluster::start(options, code.shards() + 1, &["--scratch-repair-delay", "0s"]).await?;
        prepare(&mut cluster, rows, code).await?;
        let all_bytes = cluster.stored_bytes().await?;
        let lost_bytes = cluster.nodes[code.shards()].scratch().await?.stored_bytes;
        let killed = Instant::now();
        cluster.nodes.pop();
        cluster.until_agreed().await?;
        let detected = killed.elapsed().as_secs_f64();
        until("the dataset is repaired", async || {
            let health = cluster.nodes[0].scratch().await?.datasets.first().map(|dataset| dataset.health);
            Ok(health == Some(DatasetHealth::Healthy) && cluster.stored_bytes().await? >= all_bytes)
        })
        .await?;
        let healthy = killed.elapsed().as_secs_f64();
        evict(&cluster).await?;
        rows.check_at(cluster.client(), URL).await?;
        section.record(&code.to_string(), &[lost_bytes as f64 / 1e6, detected, healthy - detected, healthy]);
    }
    Ok(section)
}

/// Writes the dataset, and reads it once to open the connections.
///
/// Also moves the node with the most bytes of data shards to the end of the list, so that it is the node to be killed.
/// Losing a parity shard would not slow down a read.
async fn prepare(cluster: &mut Cluster, rows: &Rows, code: Redundancy) -> Result<()> {
    rows.put(cluster.client(), URL, Some(code)).await?;
    let mut fullest = (0, 0);
    for (index, node) in cluster.nodes.iter().enumerate() {
        fullest = fullest.max((node.scratch().await?.data_bytes, index));
    }
    cluster.nodes[fullest.1..].rotate_left(1);
    rows.check_at(cluster.client(), URL).await
}

/// Empties the caches, so that the next read has to use the dataset's stored shards.
async fn evict(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        until("the cache is empty", async || {
            node.client.evict(&format!("{URL}/")).await?;
            Ok(node.client.stats().await?.resident_chunks == 0)
        })
        .await?;
    }
    futures::future::try_join_all(cluster.nodes.iter().map(Node::until_idle)).await.map(drop)
}

async fn read_ms(cluster: &Cluster, rows: &Rows) -> Result<f64> {
    let started = Instant::now();
    let batches = get(cluster.client(), URL).await?;
    let elapsed = started.elapsed();
    rows.check(batches).await?;
    Ok(elapsed.as_secs_f64() * 1e3)
}
