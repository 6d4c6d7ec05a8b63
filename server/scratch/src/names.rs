//! All manifests that a node knows. They are kept in memory and, if the node has a directory, also in one file each.
//!
//! A change holds one of the `changing` locks from the time it reads a manifest until it has stored and published the new
//! manifest and reconciled the local shards with it. The change runs on a blocking thread, so cancelling the caller does not
//! interrupt it. `index` may be locked while a `changing` lock is held, and is never held during I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

use flightcache_proto::Result;
use parking_lot::{Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64;

use crate::files;
use crate::manifest::Manifest;
use crate::name::DatasetName;

/// Number of hash buckets into which manifests are grouped. Nodes find differing manifests by comparing a digest of each
/// bucket.
const BUCKETS: usize = 512;
const EXTENSION: &str = "manifest";

pub(crate) struct Names {
    directory: Option<PathBuf>,
    index: Mutex<Index>,
    changing: Vec<Mutex<()>>,
}

#[derive(Default)]
struct Index {
    /// The manifests that are not tombstones, each with its expiry as Unix time in milliseconds.
    datasets: BTreeMap<DatasetName, (Arc<Manifest>, u64)>,
    /// All manifests, including tombstones, grouped by the hash of the dataset name.
    buckets: Vec<Bucket>,
    /// The Unix time in milliseconds at which each dataset expires, or at which each tombstone can be removed.
    deadlines: BTreeSet<(u64, DatasetName)>,
    /// Manifest files that could not be read at startup and have not been rewritten since.
    damaged: HashSet<PathBuf>,
}

#[derive(Clone, Default)]
struct Bucket {
    /// The manifests in this bucket, each with its digest.
    manifests: HashMap<DatasetName, (Arc<Manifest>, u64)>,
    /// The XOR of the digests of all manifests in this bucket.
    digest: u64,
}

fn bucket_of(name: &DatasetName) -> usize {
    name.stable_hash() as usize % BUCKETS
}

fn deadline(manifest: &Manifest) -> (u64, DatasetName) {
    (manifest.expires_ms().unwrap_or(manifest.keep_until_ms), manifest.name.clone())
}

/// Combines the digests of all buckets into one digest, by XOR.
pub(crate) fn combined(digests: &[u64]) -> u64 {
    digests.iter().fold(0, |all, digest| all ^ digest)
}

impl Index {
    fn remove(&mut self, name: &DatasetName) {
        let bucket = &mut self.buckets[bucket_of(name)];
        if let Some((manifest, digest)) = bucket.manifests.remove(name) {
            bucket.digest ^= digest;
            self.deadlines.remove(&deadline(&manifest));
            self.datasets.remove(name);
        }
    }
}

impl Names {
    pub(crate) fn open(directory: Option<PathBuf>) -> Result<Self> {
        let paths = directory.as_deref().map(|directory| files::open_directory(directory, EXTENSION)).transpose()?;
        let index = Index { buckets: vec![Bucket::default(); BUCKETS], ..Index::default() };
        let names = Self { directory, index: index.into(), changing: (0..BUCKETS).map(|_| Mutex::default()).collect() };
        for path in paths.unwrap_or_default() {
            match files::read_record::<Manifest>(&path)? {
                Some((manifest, _)) if manifest.check().is_ok() && names.path(&manifest.name).as_ref() == Some(&path) => {
                    let record = files::record(&manifest)?;
                    names.publish(Arc::new(manifest), &record);
                }
                _ => {
                    tracing::warn!(path = %path.display(), "a scratch manifest is damaged; another node's copy will replace it");
                    names.index.lock().damaged.insert(path);
                }
            }
        }
        Ok(names)
    }

    fn path(&self, name: &DatasetName) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(format!("{:032x}.{EXTENSION}", name.stable_hash())))
    }

    pub(crate) fn lock_for_change(&self, name: &DatasetName) -> MutexGuard<'_, ()> {
        self.changing[bucket_of(name)].lock()
    }

    /// Writes a manifest's serialized record to its file durably. Does nothing if the node has no directory.
    pub(crate) fn store(&self, name: &DatasetName, record: &[u8]) -> Result<()> {
        let Some(path) = self.path(name) else { return Ok(()) };
        files::write(&path, record)?;
        self.index.lock().damaged.remove(&path);
        Ok(())
    }

    pub(crate) fn publish(&self, manifest: Arc<Manifest>, record: &[u8]) {
        let digest = xxh3_64(record);
        let name = manifest.name.clone();
        let mut index = self.index.lock();
        index.remove(&name);
        index.deadlines.insert(deadline(&manifest));
        if let Some(expires_ms) = manifest.expires_ms() {
            index.datasets.insert(name.clone(), (Arc::clone(&manifest), expires_ms));
        }
        let bucket = &mut index.buckets[bucket_of(&name)];
        bucket.digest ^= digest;
        bucket.manifests.insert(name, (manifest, digest));
    }

    pub(crate) fn remove(&self, name: &DatasetName) {
        self.index.lock().remove(name);
        if let Some(path) = self.path(name) {
            files::remove(&path);
        }
    }

    /// Returns the manifest of `name` and its digest. The manifest may be a tombstone or may have expired.
    pub(crate) fn get(&self, name: &DatasetName) -> Option<(Arc<Manifest>, u64)> {
        self.index.lock().buckets[bucket_of(name)].manifests.get(name).cloned()
    }

    pub(crate) fn digest(&self, name: &DatasetName) -> Option<u64> {
        self.get(name).map(|(_, digest)| digest)
    }

    pub(crate) fn live(&self, name: &DatasetName, now_ms: u64) -> Option<Arc<Manifest>> {
        let index = self.index.lock();
        index.datasets.get(name).filter(|(_, expires_ms)| now_ms < *expires_ms).map(|(manifest, _)| Arc::clone(manifest))
    }

    /// Returns the manifests of the unexpired datasets whose names start with `prefix`, sorted by name.
    pub(crate) fn all_live(&self, prefix: &str, now_ms: u64) -> Vec<Arc<Manifest>> {
        let index = self.index.lock();
        let from = index.datasets.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let within = from.take_while(|(name, _)| name.as_str().starts_with(prefix)).map(|(_, dataset)| dataset);
        within.filter(|(_, expires_ms)| now_ms < *expires_ms).map(|(manifest, _)| Arc::clone(manifest)).collect()
    }

    pub(crate) fn has_live(&self, now_ms: u64) -> bool {
        self.index.lock().datasets.values().any(|(_, expires_ms)| now_ms < *expires_ms)
    }

    pub(crate) fn is_damaged(&self, name: &DatasetName) -> bool {
        self.path(name).is_some_and(|path| self.index.lock().damaged.contains(&path))
    }

    /// Returns the number of manifests, including tombstones.
    pub(crate) fn count(&self) -> usize {
        self.index.lock().deadlines.len()
    }

    /// Returns the names of the datasets that have expired and of the tombstones that can be removed, without scanning other
    /// names.
    pub(crate) fn due(&self, now_ms: u64) -> Vec<DatasetName> {
        self.index.lock().deadlines.iter().take_while(|(at_ms, _)| *at_ms <= now_ms).map(|(_, name)| name.clone()).collect()
    }

    pub(crate) fn bucket_digests(&self) -> Vec<u64> {
        self.index.lock().buckets.iter().map(|bucket| bucket.digest).collect()
    }

    pub(crate) fn digests_in(&self, bucket: usize) -> Vec<(DatasetName, u64)> {
        let index = self.index.lock();
        let manifests = index.buckets.get(bucket).into_iter().flat_map(|bucket| &bucket.manifests);
        manifests.map(|(name, (_, digest))| (name.clone(), *digest)).collect()
    }
}
