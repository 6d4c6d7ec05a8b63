//! Server processes on the loopback, each with a temporary data directory.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use flightcache::Client;
use flightcache_proto::write::ScratchStats;
use tempfile::TempDir;

use super::{Options, Result};
use crate::harness::place::Reuse;
use crate::harness::process::Process;
use crate::harness::server_program::ServerProgram;

/// Maximum time to wait for a condition before the benchmark fails.
const TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A server process with a client. Dropping the node kills the process and removes its shards.
pub(super) struct Node {
    pub(super) client: Client,
    pub(super) process: Process,
    pub(super) directory: TempDir,
}

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
}

impl Node {
    pub(super) async fn start(options: &Options, flags: &[&str]) -> Result<Self> {
        let beside = std::env::current_exe()?.with_file_name("flightcache-server");
        let program =
            ServerProgram { label: String::new(), path: options.server_program.clone().unwrap_or(beside), preload: None };
        let directory = tempfile::tempdir()?;
        let mut command = program.loopback_command(Reuse::Off)?;
        command.args(["--scratch-capacity", "1TiB", "--data-directory"]).arg(directory.path());
        command.args(flags).args(&options.server_flag);
        if let Some(store) = &options.store {
            command.arg("--source").arg(store).arg("--writable").arg(store);
            command.envs(std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"AWS_")));
        }
        let starting = tokio::task::spawn_blocking(move || program.until_ready(command).map_err(|error| error.to_string()));
        let (process, location) = starting.await??;
        Ok(Self { client: Client::connect(&location).await?, process, directory })
    }

    pub(super) async fn scratch(&self) -> Result<ScratchStats> {
        Ok(self.client.stats().await?.scratch.ok_or("the server has no scratch space")?)
    }

    /// Waits until the server uses less than a quarter of a core, so that its background work does not slow other
    /// measurements.
    pub(super) async fn until_idle(&self) -> Result<()> {
        const WINDOW: Duration = Duration::from_millis(100);
        until("the server is idle", async || {
            let before = self.process.cpu();
            tokio::time::sleep(WINDOW).await;
            Ok(self.process.cpu().saturating_sub(before) < WINDOW / 4)
        })
        .await
    }
}

impl Cluster {
    /// Starts `count` nodes, and waits until each node sees all the others.
    pub(super) async fn start(options: &Options, count: usize, flags: &[&str]) -> Result<Self> {
        let seed = UdpSocket::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let name = format!("bench-{:x}", rand::random::<u64>());
        let mut starting = Vec::new();
        for number in 0..count {
            let mut flags = flags.to_vec();
            flags.extend(["--cluster", name.as_str()]);
            if number == 0 {
                flags.extend(["--gossip", seed.as_str()]);
            } else {
                flags.extend(["--gossip", "127.0.0.1:0", "--seed", seed.as_str()]);
            }
            starting.push(async move { Node::start(options, &flags).await });
        }
        let cluster = Self { nodes: futures::future::try_join_all(starting).await? };
        cluster.until_agreed().await?;
        Ok(cluster)
    }

    pub(super) fn client(&self) -> &Client {
        &self.nodes[0].client
    }

    /// Waits until the slot map of each node has exactly the living nodes as owners.
    pub(super) async fn until_agreed(&self) -> Result<()> {
        for node in &self.nodes {
            until("the nodes agree on the slot map", async || {
                let owned = node.client.slot_map().await?.slots_owned();
                Ok(owned.iter().filter(|owned| owned.preferred > 0).count() == self.nodes.len())
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the total bytes of the shards on all live nodes.
    pub(super) async fn stored_bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for node in &self.nodes {
            bytes += node.scratch().await?.stored_bytes;
        }
        Ok(bytes)
    }
}

/// Polls a condition until it holds.
pub(super) async fn until(what: &str, mut condition: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !condition().await? {
        if started.elapsed() > TIMEOUT {
            return Err(format!("timed out waiting until {what}").into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
