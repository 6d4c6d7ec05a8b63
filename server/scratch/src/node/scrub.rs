//! Finds this node's damaged and missing shards, and marks them as lost in their manifests. Ordinary reads detect some
//! damage too, but they seldom touch parity shards.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::Result;
use tokio::time::{Instant, sleep};

use super::Scratch;
use super::protocol::Request;
use crate::manifest::{Part, Placement};
use crate::name::DatasetName;
use crate::shards::StoredShard;
use crate::stripe::shard_checksum;

/// The pause after a pass over all shards, as a multiple of the time that the pass took.
const PAUSE_FACTOR: u32 = 50;
const MIN_PAUSE: Duration = Duration::from_secs(10);

impl Scratch {
    /// Marks a shard as damaged, and queues its loss to be reported. The shard is kept until it has a replacement, because
    /// most of its blocks may be intact.
    pub(super) fn note_damage(&self, shard: &StoredShard) {
        shard.mark_damaged();
        self.unreported_losses.lock().insert(shard.header.name.clone());
    }

    pub(super) async fn report_losses(self: &Arc<Self>) {
        let names = std::mem::take(&mut *self.unreported_losses.lock());
        for name in names {
            let Some(manifest) = self.names.live(&name, self.host.now_ms()) else { continue };
            let mut layouts = Vec::new();
            for part in &manifest.parts {
                let mut layout = part.layout.clone();
                for placement in layout.shards.iter_mut().filter(|placement| self.is_own_and_unreported(placement)) {
                    if !self.shards.holds_intact(&(name.clone(), placement.shard)) {
                        tracing::warn!(dataset = name.url(), shard = %placement.shard, "a scratch shard is damaged or missing");
                        self.counters.damaged_shards.fetch_add(1, Ordering::Relaxed);
                        placement.is_lost = true;
                    }
                }
                layouts.extend((layout != part.layout).then_some((part.id, layout)));
            }
            self.publish_layouts(&name, layouts).await;
        }
    }

    fn is_own_and_unreported(&self, placement: &Placement) -> bool {
        placement.holder == self.config.node && !placement.is_lost
    }

    /// Verifies every shard that this node stores on disk once, within the repair rate limit, and then sleeps until the next
    /// pass.
    pub(super) async fn scrub(self: &Arc<Self>) {
        if self.config.directory.is_none() {
            return;
        }
        let started = Instant::now();
        for manifest in self.names.all_live("", self.host.now_ms()) {
            for part in &manifest.parts {
                for placement in &part.layout.shards {
                    if self.is_own_and_unreported(placement)
                        && let Err(error) = self.scrub_shard(&manifest.name, part, placement).await
                    {
                        tracing::warn!(%error, "cannot check a scratch shard");
                    }
                }
            }
        }
        sleep(MIN_PAUSE.max(started.elapsed() * PAUSE_FACTOR)).await;
    }

    async fn scrub_shard(self: &Arc<Self>, name: &DatasetName, part: &Part, placement: &Placement) -> Result<()> {
        let key = (name.clone(), placement.shard);
        let geometry = part.geometry();
        let mut checksum = 0;
        for window in geometry.windows(0..part.size_bytes) {
            let stripes = geometry.stripes_of(&window);
            let read = Request::Read { key: key.clone(), stripe: stripes.start, bytes: geometry.framed_bytes(&stripes) as usize };
            // The handler of the read request verifies each block's checksum, and marks the shard as damaged on a mismatch.
            let frames = self.call_with(&self.config.node, read, Bytes::new()).await?;
            checksum = shard_checksum(checksum, &frames);
            self.pace(frames.len() as u64).await;
        }
        if let Some(shard) = self.shards.get(&key).filter(|_| checksum != placement.checksum) {
            self.note_damage(&shard);
        }
        Ok(())
    }
}
