//! Rebuilds lost shards, and moves the shards of a draining node to other nodes.
//!
//! A dataset is inspected when its manifest or the membership changes. `plan.rs` decides what to do. New shards are sealed
//! before their placements are published. Repair never removes the old shards: `sweep.rs` does that. A repair that fails or
//! is cancelled discards its upload.

mod plan;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flightcache_proto::{ErrorKind, Result};
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use self::plan::{Need, Plan};
use super::upload::Upload;
use super::{Members, Scratch};
use crate::id::Id;
use crate::manifest::Part;
use crate::name::DatasetName;
use crate::stripe::Geometry;

const DATASETS_AT_A_TIME: usize = 4;
/// Interval at which the finished repairs of one dataset are published. Publishing sends the whole manifest, so the repairs
/// of small parts are batched.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// A failed repair is retried after 1, 2, 4 … seconds. The longest delay is 2 to the power of this exponent, in seconds.
const MAX_BACKOFF_EXPONENT: u32 = 6;
/// Number of failed attempts after which a draining node stops waiting for a dataset's shards to move to other nodes.
const HAND_OVER_ATTEMPTS: u32 = 3;

#[derive(Default)]
pub(super) struct RepairState {
    queue: Mutex<BTreeMap<DatasetName, Inspection>>,
    /// The members that the previous repair round saw, used to detect membership changes.
    members: Mutex<Members>,
    absent_since: Mutex<HashMap<String, Instant>>,
    /// State of the rate limiter: the earliest time at which the next read for a repair or scrub may start.
    paced_until: Mutex<Option<Instant>>,
    /// The number of datasets whose shards this draining node failed to move to other nodes. It is `None` until every dataset
    /// has either moved or used up its retries.
    handed_over: watch::Sender<Option<usize>>,
}

#[derive(Clone, Copy, Default)]
struct Inspection {
    not_before: Option<Instant>,
    failures: u32,
}

impl RepairState {
    pub(super) fn inspect(&self, name: DatasetName) {
        self.queue.lock().insert(name, Inspection::default());
    }
}

impl Scratch {
    /// Waits until this draining node's shards have moved to other nodes, and returns the number of datasets for which that
    /// failed. Returns 0 immediately if no other node is active.
    pub async fn hand_over(&self) -> usize {
        if self.shards.usage().1 == 0 || self.members().active().all(|node| node == self.config.node) {
            return 0;
        }
        self.repair.handed_over.send_replace(None);
        self.repair.handed_over.subscribe().wait_for(Option::is_some).await.ok().and_then(|failed| *failed).unwrap_or(0)
    }

    pub(super) async fn repair_round(self: &Arc<Self>) {
        // Synchronize manifests first. After a network partition, other nodes may already have repaired or deleted a dataset
        // that looks damaged here.
        self.catch_up().await;
        let state = &self.repair;
        let members = self.members();
        if std::mem::replace(&mut *state.members.lock(), members.clone()) != members {
            state.absent_since.lock().retain(|node, _| !members.contains(node));
            self.names("").into_iter().for_each(|name| state.inspect(name));
        }
        let now = Some(Instant::now());
        let due: Vec<_> = state.queue.lock().extract_if(.., |_, inspection| inspection.not_before <= now).collect();
        let inspect = |(name, inspection): (DatasetName, Inspection)| async move {
            tokio::task::coop::consume_budget().await;
            let again = match self.repair_dataset(&name).await {
                Ok(false) => return,
                Ok(true) => Inspection::default(),
                Err(error) => {
                    if inspection.failures == 1 {
                        tracing::warn!(%error, "cannot repair a scratch dataset; retrying");
                    }
                    let pause = Duration::from_secs(1 << inspection.failures.min(MAX_BACKOFF_EXPONENT));
                    Inspection { not_before: Some(Instant::now() + pause), failures: inspection.failures + 1 }
                }
            };
            state.queue.lock().entry(name).or_insert(again);
        };
        futures::stream::iter(due).for_each_concurrent(DATASETS_AT_A_TIME, inspect).await;
        if !members.is_active(&self.config.node) {
            state.handed_over.send_replace(self.failed_hand_overs(&members));
        }
    }

    /// Returns the number of datasets whose shards this draining node failed to move to other nodes, or `None` while some moves
    /// are still being attempted.
    fn failed_hand_overs(&self, members: &Members) -> Option<usize> {
        let queue = self.repair.queue.lock().clone();
        let has_work = |part: &Part| matches!(plan::need(part, &self.config.node, members, |_| false), Need::Work(_));
        let is_left =
            |name| self.names.live(name, self.host.now_ms()).is_some_and(|manifest| manifest.parts.iter().any(has_work));
        let mut left = queue.iter().filter(|(name, _)| is_left(name));
        left.try_fold(0, |failed, (_, inspection)| (inspection.failures >= HAND_OVER_ATTEMPTS).then_some(failed + 1))
    }

    /// Repairs the parts of a dataset that this node is responsible for. Returns whether a repair was postponed because an
    /// absent node may still return with its shard. A failure of one part does not stop the repair of the other parts.
    async fn repair_dataset(self: &Arc<Self>, name: &DatasetName) -> Result<bool> {
        let Some(manifest) = self.names.live(name, self.host.now_ms()) else { return Ok(false) };
        let mut members = self.members();
        let mut outcome = Ok(false);
        let mut sealed = Vec::new();
        let mut published_at = Instant::now();
        for part in &manifest.parts {
            match plan::need(part, &self.config.node, &members, |node| self.is_overdue(node)) {
                Need::Nothing => {}
                Need::Wait => outcome = outcome.and(Ok(true)),
                Need::Work(indexes) => {
                    match self.repair_part(name, part, &indexes, !members.is_active(&self.config.node)).await {
                        Ok(upload) => sealed.push((part.id, upload)),
                        // A retry cannot help until the manifest or the membership changes, and either change triggers a new
                        // inspection.
                        Err(error) if error.kind == ErrorKind::Corrupt => {
                            tracing::error!(%error, "cannot repair a scratch dataset");
                        }
                        Err(error) => outcome = Err(error),
                    }
                    members = self.members();
                }
            }
            if published_at.elapsed() >= PUBLISH_INTERVAL {
                self.publish_repairs(name, std::mem::take(&mut sealed)).await;
                published_at = Instant::now();
            }
        }
        self.publish_repairs(name, sealed).await;
        outcome
    }

    fn is_overdue(&self, absent: &str) -> bool {
        self.repair.absent_since.lock().entry(absent.to_owned()).or_insert_with(Instant::now).elapsed()
            >= self.config.repair_delay
    }

    async fn publish_repairs(self: &Arc<Self>, name: &DatasetName, mut sealed: Vec<(Id, Upload)>) {
        let mut layouts = Vec::new();
        for (part, upload) in &mut sealed {
            upload.keep();
            layouts.push((*part, upload.layout.clone()));
        }
        self.publish_layouts(name, layouts).await;
    }

    async fn repair_part(
        self: &Arc<Self>,
        name: &DatasetName,
        part: &Part,
        indexes: &[usize],
        is_draining: bool,
    ) -> Result<Upload> {
        let (mut candidates, _) = self.candidates().await;
        let members = self.members();
        let (upload, bytes) = match plan::plan(part, indexes, is_draining, &candidates, &members) {
            None => return Err(name.error(ErrorKind::ResourceExhausted, "no node that responds has room for its shards")),
            Some(Plan::Place(holders)) => {
                (self.rebuild(name, part, &holders).await?, part.geometry().shard_bytes() * holders.len() as u64)
            }
            Some(Plan::Recode(redundancy)) => {
                members.alternate_zones(&mut candidates, Geometry { redundancy, ..part.geometry() }.shard_bytes());
                let upload = Upload::of_layout(self, name, part.content, part.layout.id, redundancy, &candidates);
                (self.recode(name, part, upload).await?, Geometry { redundancy, ..part.geometry() }.stored_bytes())
            }
        };
        self.counters.repaired_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(upload)
    }

    /// Uploads the shards listed in `holders` to their new nodes. Shards that are still readable are copied, and lost shards
    /// are reconstructed.
    async fn rebuild(self: &Arc<Self>, name: &DatasetName, part: &Part, holders: &[(usize, String)]) -> Result<Upload> {
        let geometry = part.geometry();
        let mut upload = Upload::of_shards(self, name, part.content, part.layout.clone(), holders);
        for window in geometry.windows(0..part.size_bytes) {
            self.pace_repair(window.end - window.start).await;
            let is_wanted = |_, index| holders.iter().any(|(wanted, _)| *wanted == index);
            upload.send(&self.read_blocks(name, part, geometry.stripes_of(&window), is_wanted).await?, false).await?;
        }
        if upload.layout.shards.iter().zip(&part.layout.shards).any(|(new, old)| new.checksum != old.checksum) {
            return Err(name.error(ErrorKind::Corrupt, "a rebuilt shard does not have the checksum of its manifest"));
        }
        upload.seal().await?;
        Ok(upload)
    }

    async fn recode(self: &Arc<Self>, name: &DatasetName, part: &Part, mut upload: Upload) -> Result<Upload> {
        for window in part.geometry().windows(0..part.size_bytes) {
            self.pace_repair(window.end - window.start).await;
            for bytes in self.read_bytes(name, part, window).await? {
                upload.write(&bytes).await?;
            }
        }
        upload.seal().await?;
        Ok(upload)
    }

    /// Applies the repair rate limit to a read of `bytes`. A draining node is exempt, because it has to finish before a
    /// deadline.
    async fn pace_repair(&self, bytes: u64) {
        if self.members().is_active(&self.config.node) {
            self.pace(bytes).await;
        }
    }

    /// Charges `bytes` to the repair rate limit, and waits until the bytes that were charged earlier are within that rate.
    pub(super) async fn pace(&self, bytes: u64) {
        let cost = Duration::from_secs_f64(bytes as f64 / self.config.repair_bytes_per_second.max(1) as f64);
        let start = {
            let mut paced_until = self.repair.paced_until.lock();
            let start = paced_until.map_or_else(Instant::now, |until| until.max(Instant::now()));
            *paced_until = Some(start + cost);
            start
        };
        sleep_until(start).await;
    }
}
