//! The single code path that changes a manifest on this node, and updates the local shards to match. Expiry also uses this
//! path.
//!
//! The manifest is stored before any shard is removed, so a crash leaves extra shards at worst. The shards of deleted and
//! expired parts are removed immediately. Replaced parts are *retired*: they stay readable while reads continue, unless
//! their space is needed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_proto::Result;
use flightcache_proto::write::SCRATCH_ROOT;
use futures::StreamExt as _;
use parking_lot::Mutex;

use super::Scratch;
use crate::files;
use crate::id::Id;
use crate::manifest::{Manifest, Part};
use crate::name::DatasetName;

/// How long the replaced data of a dataset stays readable after its last read, in milliseconds.
const RETIRED_MS: u64 = 5_000;
const EXPIRIES_AT_A_TIME: usize = 16;

/// The handling of a manifest change that cannot be written to disk. The caller gets the error, except with `Ignore`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfUnstored {
    Discard,
    /// Apply the change in memory anyway. Used for changes that are already in effect on other nodes, or that free space.
    Apply,
    /// Apply the change in memory and report success. Other nodes are responsible for storing it.
    Ignore,
}

/// The replaced versions of each dataset that are still readable, each with the time at which it will be removed.
#[derive(Default)]
pub(super) struct Retired(Mutex<HashMap<DatasetName, Vec<RetiredVersion>>>);

struct RetiredVersion {
    parts: Vec<Part>,
    until_ms: u64,
}

impl Retired {
    /// Finds the first part that matches `is_wanted` in the replaced versions of the dataset `name`, which are kept for reads in
    /// progress. Also postpones the removal of the version that contains the part.
    pub(super) fn read(&self, name: &DatasetName, now_ms: u64, is_wanted: impl Fn(&Part) -> bool) -> Option<Part> {
        self.0.lock().get_mut(name)?.iter_mut().find_map(|version| {
            let part = version.parts.iter().find(|part| is_wanted(part))?;
            version.until_ms = now_ms + RETIRED_MS;
            Some(part.clone())
        })
    }

    fn contents(&self, name: &DatasetName) -> HashSet<Id> {
        self.0.lock().get(name).into_iter().flatten().flat_map(|version| &version.parts).map(|part| part.content).collect()
    }
}

impl Scratch {
    /// Applies `edit` to the manifest of `name`, removes expired parts, and stores the result. Nothing changes if `edit`
    /// fails.
    pub(super) async fn change<T: Send + 'static>(
        self: &Arc<Self>,
        name: &DatasetName,
        if_unstored: IfUnstored,
        edit: impl FnOnce(&Self, &mut Manifest) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let name = name.clone();
        self.blocking(move |scratch| {
            let _changing = scratch.names.lock_for_change(&name);
            let old = scratch.names.get(&name).map_or_else(|| Arc::new(Manifest::empty(name.clone())), |(old, _)| old);
            let mut new = Manifest::clone(&old);
            let now_ms = scratch.host.now_ms();
            let result = edit(scratch, &mut new)?;
            new.expire(now_ms);
            scratch.replace_manifest(&old, new, if_unstored, now_ms).map(|()| result)
        })
        .await
    }

    fn replace_manifest(&self, old: &Manifest, new: Manifest, if_unstored: IfUnstored, now_ms: u64) -> Result<()> {
        let name = &old.name;
        let is_obsolete = new.parts.is_empty() && new.keep_until_ms <= now_ms;
        if new == *old && !is_obsolete {
            return Ok(());
        }
        let record = files::record(&new)?;
        let stored = if is_obsolete { Ok(()) } else { self.names.store(name, &record) };
        if let Err(error) = &stored {
            tracing::error!(%error, "cannot store a scratch manifest");
            if if_unstored == IfUnstored::Discard {
                return Err(name.error(error.kind, format!("{error}; nothing was written")));
            }
        }
        let mut removed: Vec<Part> = old.parts.iter().filter(|part| new.part(part.id).is_none()).cloned().collect();
        if new.parts.is_empty() {
            removed.extend(self.retired.0.lock().remove(name).into_iter().flatten().flat_map(|version| version.parts));
        } else if removed.last().is_some_and(|part| part.id < new.floor) {
            let version = RetiredVersion { parts: std::mem::take(&mut removed), until_ms: now_ms + RETIRED_MS };
            self.retired.0.lock().entry(name.clone()).or_default().push(version);
        }
        if is_obsolete {
            self.names.remove(name);
        } else {
            self.names.publish(Arc::new(new), &record);
        }
        self.reconcile_shards(name);
        self.announce_removed(name, &removed);
        self.repair.inspect(name.clone());
        if if_unstored == IfUnstored::Ignore { Ok(()) } else { stored }
    }

    /// Updates the local shards of the dataset `name` to match its manifest. Shards that are no longer needed are removed or
    /// scheduled for removal, and missing shards are queued to be reported as lost. The caller must hold the lock for changes to
    /// `name`.
    pub(super) fn reconcile_shards(&self, name: &DatasetName) {
        let manifest = self.names.get(name);
        let parts = manifest.as_ref().map_or(&[][..], |(manifest, _)| &manifest.parts);
        let retired = self.retired.contents(name);
        let contents: HashSet<Id> = parts.iter().map(|part| part.content).collect();
        let own = parts.iter().flat_map(|part| &part.layout.shards).filter(|placement| placement.holder == self.config.node);
        let mut is_lost_by_shard: HashMap<Id, bool> = own.map(|placement| (placement.shard, placement.is_lost)).collect();
        for shard in self.shards.of(name) {
            if contents.contains(&shard.header.content) {
                shard.was_committed.store(true, Ordering::Relaxed);
                self.shards.set_listed(shard.header.key(), is_lost_by_shard.remove(&shard.header.id).is_some());
            } else if retired.contains(&shard.header.content) {
                shard.was_committed.store(true, Ordering::Relaxed);
                self.shards.retire(&shard);
            } else if shard.was_committed.load(Ordering::Relaxed) {
                self.shards.remove(&shard);
            }
        }
        if is_lost_by_shard.values().any(|is_lost| !is_lost) {
            self.unreported_losses.lock().insert(name.clone());
        }
    }

    fn announce_removed(&self, name: &DatasetName, parts: &[Part]) {
        for part in parts {
            self.host.part_removed(format!("{SCRATCH_ROOT}{}", name.part_key(part.id)));
        }
    }

    /// Removes the replaced dataset versions whose deadline is at or before `by_ms`. Blocks on file I/O.
    pub(super) fn remove_retired(&self, by_ms: u64) {
        let mut due = Vec::new();
        self.retired.0.lock().retain(|name, versions| {
            due.extend(versions.extract_if(.., |version| version.until_ms <= by_ms).map(|version| (name.clone(), version.parts)));
            !versions.is_empty()
        });
        for (name, parts) in due {
            let _changing = self.names.lock_for_change(&name);
            self.reconcile_shards(&name);
            self.announce_removed(&name, &parts);
        }
    }

    /// Removes the datasets, tombstones and replaced versions whose deadline has passed. Failures are logged where they happen.
    pub(super) async fn expire(self: &Arc<Self>) {
        // Synchronize with the other nodes before expiring anything, because this node may have missed an append that extended a
        // TTL.
        self.catch_up().await;
        let now_ms = self.host.now_ms();
        let expire = |name| async move { _ = self.change(&name, IfUnstored::Apply, |_, _| Ok(())).await };
        futures::stream::iter(self.names.due(now_ms)).for_each_concurrent(EXPIRIES_AT_A_TIME, expire).await;
        if !self.retired.0.lock().is_empty() {
            let remove = move |scratch: &Self| {
                scratch.remove_retired(now_ms);
                Ok(())
            };
            _ = self.blocking(remove).await;
        }
    }
}
