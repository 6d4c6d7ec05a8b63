//! Loads the column chunks of a row group from the fastest tier that has them. This folder knows neither plans nor filters.
//!
//! ```text
//!  PageReader (pages/): only some pages, where few rows are wanted; windows, where the columns do not fit
//!       |
//!  ChunkLoader (fields.rs, load.rs) --> Tiers: memory | disk (on_disk.rs) --miss--> ChunkPeers | the object store (runs.rs)
//!       \--> Encoder (encode.rs): what a second request uses is encoded and written to disk, in the background
//! ```
//!
//! `Usage` counts what the store would have served without a cache, and `Pins` keeps the chunks of warm rules.

mod chunk_set;
mod columns;
mod encode;
mod fields;
mod float_bounds;
mod kept;
mod load;
mod on_disk;
mod pages;
mod pins;
mod resident;
mod row_group;
mod runs;
mod savings;
mod sizing;
mod tier_times;
mod tiers;
mod traced;
mod whole_objects;
mod written;

use std::sync::Arc;

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_cluster::Cluster;
use flightcache_object::FetchLimits;
use flightcache_tiers::disk::DiskCache;
use flightcache_tiers::memory::{Cache, Memory};
use flightcache_tiers::sizing::Sizing;
use tokio::sync::Semaphore;

pub use self::chunk_set::ChunkSet;
pub(crate) use self::columns::decode_columns;
use self::encode::{DiskEncodings, Encoder};
pub(crate) use self::load::{ChunkLoader, ChunkPeers, PulledChunk, PulledChunks};
use self::on_disk::is_resident;
pub(crate) use self::pages::WantedRows;
use self::pages::{PageReader, PartCosts};
pub(crate) use self::pins::Pin;
use self::pins::Pins;
use self::resident::Surveys;
pub(crate) use self::row_group::RowGroupRef;
pub(crate) use self::runs::Run;
use self::savings::Usage;
pub(crate) use self::savings::{Demand, Tally};
use self::sizing::EncodedSizes;
use self::tier_times::TierTimes;
use self::tiers::Tiers;
pub(crate) use self::tiers::{CHUNK_OVERHEAD_BYTES, ChunkKey, PinnedChunk};
use self::whole_objects::WholeObjects;
pub use self::written::Tier;
use crate::cores::Cores;
use crate::footers::{FooterCache, FooterPeers};

/// The parts of the cache of column chunks. Each part uses only those above it.
pub struct Store {
    pub tiers: Arc<Tiers>,
    pub(crate) usage: Arc<Usage>,
    pub(crate) pins: Arc<Pins>,
    pub encoder: Arc<Encoder>,
    pub loader: Arc<ChunkLoader>,
    pub(crate) pages: Arc<PageReader>,
    pub cores: Arc<Cores>,
}

impl Store {
    /// Creates a store with no chunks in memory.
    pub(crate) fn new<P: ChunkPeers + FooterPeers + 'static>(
        (memory, partitions): (&Arc<Memory>, usize),
        disk: Arc<DiskCache>,
        footers: &Arc<FooterCache>,
        limits: &FetchLimits,
        (cluster, peers): (&Arc<Cluster>, &Arc<P>),
        metrics: &Arc<Metrics>,
    ) -> Arc<Self> {
        let cores = Cores::new();
        let chunks = Cache::new(memory, memory.partitions(1, partitions));
        disk.keep_in_use(is_resident(&chunks, footers));
        let whole_objects = WholeObjects::new(memory, cluster);
        let objects = whole_objects.clone();
        footers
            .connect(Arc::clone(peers) as _, Box::new(move |id, footer, bytes, request| objects.put(id, footer, bytes, request)));
        let sizing = Sizing::new(memory, disk.capacity_bytes());
        let tiers = Arc::new(Tiers {
            chunks,
            whole_objects,
            memory: Arc::clone(memory),
            disk,
            footers: Arc::clone(footers),
            tier_times: TierTimes::default(),
            part_costs: PartCosts::default(),
            surveys: Surveys::default(),
            metrics: Arc::clone(metrics),
        });
        let usage = Arc::new(Usage {
            tiers: tiers.clone(),
            sizing,
            encoded_sizes: EncodedSizes::default(),
            reused_bytes: 0.into(),
            missed: crate::sightings::Sightings::new(1 << 18),
        });
        let encoder = Arc::new(Encoder {
            tiers: tiers.clone(),
            usage: usage.clone(),
            cores: cores.clone(),
            encoders: Semaphore::new((cores.count / 2).max(1)),
            disk_encodings: DiskEncodings::new(),
        });
        let loader = Arc::new(ChunkLoader {
            tiers: tiers.clone(),
            usage: usage.clone(),
            encoder: encoder.clone(),
            limits: limits.clone(),
            cluster: cluster.clone(),
            peers: peers.clone(),
        });
        let pages = PageReader {
            tiers: tiers.clone(),
            usage: usage.clone(),
            loader: loader.clone(),
            cores: cores.clone(),
            limits: limits.clone(),
        };
        Arc::new(Self { pins: Pins::new(&tiers), tiers, usage, encoder, loader, pages: Arc::new(pages), cores })
    }

    pub fn memory(&self) -> &Arc<Memory> {
        &self.tiers.memory
    }

    pub fn disk(&self) -> &Arc<DiskCache> {
        &self.tiers.disk
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.tiers.metrics
    }
}
