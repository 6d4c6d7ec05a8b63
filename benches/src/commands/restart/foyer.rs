//! A baseline that caches whole files with the `foyer` crate, for comparison with Flightcache's disk tier.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use foyer::{
    BlockEngineConfig, DeviceBuilder as _, FsDeviceBuilder, HybridCache, HybridCacheBuilder, HybridCachePolicy, Source, Throttle,
};
use object_store::ObjectStoreExt as _;

use super::Options;
use crate::commands::replay::side::{AskError, Read, Side, SideAnswer, StoreCounts};
use crate::commands::replay::whole_file::add_file;
use crate::harness::slow_store::SlowStore;

/// Size in bytes of the buffer for pending disk writes. With the default size, `foyer` drops the files that do not fit.
const BUFFER_BYTES: usize = 64 << 20;

/// A `foyer` cache of whole files, in memory and on disk, in front of a store.
#[derive(Debug)]
pub(super) struct FoyerSide {
    cache: HybridCache<String, Bytes>,
    store: Arc<SlowStore>,
}

impl FoyerSide {
    /// Opens a cache in `directory`, and restores the files that are already there.
    pub(super) async fn new(
        store: Arc<SlowStore>,
        options: &Options,
        directory: &Path,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let throttle = Throttle::new().with_write_throughput(options.disk_write_limit.as_u64() as usize);
        let device = FsDeviceBuilder::new(directory)
            .with_capacity(options.disk_capacity.as_u64() as usize)
            .with_throttle(throttle)
            .build()?;
        let cache = HybridCacheBuilder::new()
            .with_policy(HybridCachePolicy::WriteOnInsertion)
            // Simulate a kill: data that is only in memory is lost.
            .with_flush_on_close(false)
            .memory(options.capacity.as_u64() as usize)
            .with_weighter(|_: &String, file: &Bytes| file.len())
            .storage()
            .with_engine_config(BlockEngineConfig::new(device).with_buffer_pool_size(BUFFER_BYTES))
            .build()
            .await?;
        Ok(Self { cache, store })
    }
}

#[async_trait]
impl Side for FoyerSide {
    fn name(&self) -> &'static str {
        "whole files in foyer"
    }

    async fn ask(&self, read: &Read) -> Result<SideAnswer, AskError> {
        let mut answer = SideAnswer::default();
        for object in &read.objects {
            let started = Instant::now();
            let (store, path) = (Arc::clone(&self.store), object_store::path::Path::from(object.name.as_str()));
            let fetch = || async move { store.get(&path).await?.bytes().await };
            let entry = self.cache.get_or_fetch(&object.name, fetch).await.map_err(std::io::Error::other)?;
            answer.fetch += started.elapsed();
            add_file(&mut answer, object, entry.value().clone(), entry.source() != Source::Outer).await?;
        }
        Ok(answer)
    }

    async fn empty(&self, objects: &[String]) -> Result<(), AskError> {
        objects.iter().for_each(|object| self.cache.remove(object));
        Ok(())
    }

    async fn take_counts(&self) -> Result<StoreCounts, AskError> {
        Ok(self.store.take_counts().into())
    }

    async fn stop(&self) {}
}
