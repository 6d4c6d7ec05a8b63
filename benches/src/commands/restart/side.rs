//! The caches that the `restart` benchmark kills and restarts.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::ValueEnum;

use super::Options;
use super::server::ServerProcess;
use crate::commands::replay::cached::FlightcacheSide;
use crate::commands::replay::side::{Clients, Side};
use crate::commands::replay::whole_file::WholeFilesOnDisk;
use crate::harness::place::{self, SOURCE};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A kind of cache that the benchmark kills and restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RestartSide {
    /// The server with a disk tier.
    Disk,
    /// The server with an in-memory cache only.
    NoDisk,
    /// A cache of whole Parquet files on local disk. The client decodes the files.
    WholeFiles,
}

impl RestartSide {
    /// Returns the name of this cache in result tables.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Disk => "flightcache, disk",
            Self::NoDisk => "flightcache, no disk",
            Self::WholeFiles => "whole files on disk",
        }
    }

    /// Returns whether this cache is a Flightcache server, which runs in its own process.
    pub(super) fn is_server(self) -> bool {
        matches!(self, Self::Disk | Self::NoDisk)
    }

    /// Returns the server flags for this cache. If the cache has a disk tier, it is placed in `directory`.
    pub(super) fn flags(self, options: &Options, directory: &Path) -> Vec<String> {
        let mut flags = vec![format!("--capacity={}", options.capacity.as_u64())];
        if self == Self::Disk {
            flags.push(format!("--disk={}", directory.display()));
            flags.push(format!("--disk-capacity={}", options.disk_capacity.as_u64()));
            flags.push(format!("--disk-write-limit={}", options.disk_write_limit.as_u64()));
        }
        flags
    }
}

/// A started cache, which can be queried, killed and restarted.
pub(super) struct RunningSide {
    pub(super) kind: RestartSide,
    /// The cache's interface for requests, or `None` between a kill and the restart.
    side: Option<Arc<dyn Side>>,
    /// The directory in which the cache keeps its disk data.
    directory: PathBuf,
    server: Option<ServerProcess>,
}

impl RunningSide {
    /// Starts a cache of the given kind, with a new empty directory under `disk`.
    pub(super) async fn start(kind: RestartSide, options: &Options, data: &str, disk: &Path) -> Result<Self> {
        let directory = disk.join(format!("{kind:?}"));
        std::fs::create_dir(&directory)?;
        let (side, server) = open(kind, options, data, &directory).await?;
        Ok(Self { kind, side: Some(side), directory, server })
    }

    /// Returns the interface for sending requests, or an error if the cache was killed and has not restarted.
    pub(super) fn asked(&self) -> Result<&dyn Side> {
        self.side.as_deref().ok_or_else(|| "it was killed".into())
    }

    /// Kills the cache, and starts it again with the data that it left on disk.
    pub(super) async fn restart(&mut self, options: &Options, data: &str) -> Result<()> {
        (self.side, self.server) = (None, None);
        let (side, server) = open(self.kind, options, data, &self.directory).await?;
        (self.side, self.server) = (Some(side), server);
        Ok(())
    }

    /// Returns the server's metric `name`, or NaN if this cache has no server or no such metric.
    pub(super) async fn metric(&self, name: &str) -> Result<f64> {
        let Some(server) = &self.server else { return Ok(f64::NAN) };
        Ok(server.metric(name).await?.unwrap_or(f64::NAN))
    }
}

async fn open(
    kind: RestartSide,
    options: &Options,
    data: &str,
    directory: &Path,
) -> Result<(Arc<dyn Side>, Option<ServerProcess>)> {
    if kind == RestartSide::WholeFiles {
        let store = options.distance.apply(place::open(data)?);
        return Ok((Arc::new(WholeFilesOnDisk::new(store, directory.to_owned())), None));
    }
    let server = ServerProcess::start(data, options.distance, &kind.flags(options, directory))?;
    let side = FlightcacheSide::connect(vec![server.location()], SOURCE.to_owned(), Clients::SHARED).await?;
    Ok((Arc::new(side), Some(server)))
}
