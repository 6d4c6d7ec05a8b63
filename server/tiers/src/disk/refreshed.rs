//! Persists the URLs that users have refreshed, because the disk cache may still hold outdated footers for them.
//!
//! The footer of an immutable object is read from disk without revalidation, so a refresh must be remembered across restarts.
//! The file `refreshed` holds `{"refreshed":1,"urls":["s3://lake/a.parquet"]}`, and the other fields of [`StoredRefreshes`].
//! Release 0.1.5 reads and writes only `urls`. Earlier releases ignore the file.

use std::collections::{BTreeMap, HashSet};
use std::io::{self, BufReader};
use std::sync::Arc;

use flightcache_proto::Version;
use serde::{Deserialize, Serialize};

use super::DiskCache;
use super::files::Files;

const NAME: &str = "refreshed";
const VERSION: u64 = 1;

/// The refreshes, the log of changes and the peers that a server stores for its next start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRefreshes {
    /// The objects and folders whose footers must be checked before their next use. The empty URL covers all objects.
    pub urls: Vec<String>,
    /// Whether the process did not record its refreshes, so that any object may have been refreshed.
    #[serde(default)]
    pub is_incomplete: bool,
    /// The URLs and ids of the changes that other nodes may have missed. `None` in a file of 0.1.5.
    pub log: Option<Vec<(String, Vec<u64>)>>,
    /// The ids of the changes that need no check beyond `urls`.
    #[serde(default)]
    pub applied: Vec<u64>,
    /// The incarnation of each other member of the cluster, by node id.
    #[serde(default)]
    pub peers: BTreeMap<String, u64>,
}

impl StoredRefreshes {
    /// Combines the files of two directories, which differ if one directory was unavailable for a while.
    fn merge(mut self, other: Self) -> Self {
        let applied: HashSet<u64> = other.applied.into_iter().collect();
        self.applied.retain(|id| applied.contains(id));
        self.urls.extend(other.urls);
        self.is_incomplete |= other.is_incomplete;
        self.log.get_or_insert_default().extend(other.log.into_iter().flatten());
        self.peers.extend(other.peers);
        self
    }
}

#[derive(Serialize, Deserialize)]
struct RefreshedFile {
    #[serde(rename = "refreshed")]
    version: u64,
    #[serde(flatten)]
    refreshes: StoredRefreshes,
}

/// Returns the stored refreshes, or `None` for a new directory. A file that cannot be read marks every object as refreshed.
pub(super) fn read(files: &Files, has_segments: bool) -> Option<StoredRefreshes> {
    match files.open(NAME).and_then(|(file, _)| Ok(serde_json::from_reader(BufReader::new(file))?)) {
        Ok(RefreshedFile { version: VERSION, mut refreshes }) => {
            // Release 0.1.5 sent all of its `urls` to other nodes.
            refreshes.log.get_or_insert_with(|| refreshes.urls.iter().map(|url| (url.clone(), Vec::new())).collect());
            Some(refreshes)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            has_segments.then(|| StoredRefreshes { is_incomplete: true, ..StoredRefreshes::default() })
        }
        _ => Some(StoredRefreshes { urls: vec![String::new()], ..StoredRefreshes::default() }),
    }
}

/// Atomically replaces the file of refreshed URLs. If that fails, for example on a full device, an empty file is left, which
/// makes the next start treat every object as refreshed.
pub(super) fn write(files: &Files, refreshes: StoredRefreshes) -> io::Result<()> {
    let bytes = serde_json::to_vec(&RefreshedFile { version: VERSION, refreshes })?;
    files.replace(NAME, &bytes).map(drop).or_else(|_| files.sync(&files.create(NAME)?))?;
    files.sync_directory()
}

impl DiskCache {
    /// Returns what earlier processes stored with [`DiskCache::store_refreshed`].
    pub fn refreshed_before(&self) -> StoredRefreshes {
        let stored = self.directories.iter().filter_map(|directory| directory.refreshed_before.clone());
        stored.reduce(StoredRefreshes::merge).unwrap_or_default()
    }

    /// Replaces the stored refreshes. `refreshes` is called under the lock that serializes these writes. A failure is only
    /// logged.
    pub async fn store_refreshed(&self, refreshes: &(dyn Fn() -> StoredRefreshes + Sync)) {
        futures::future::join_all(self.directories.iter().map(|directory| directory.write_refreshed(refreshes))).await;
    }

    /// Returns the objects whose footers a later process may find, each with its version unless it has several. Returns `None`
    /// while a segment is unread or a tombstone is unwritten, because that process may then find other objects too.
    pub fn footer_versions(&self) -> Option<Vec<(Arc<str>, Option<Version>)>> {
        let mut versions = Vec::new();
        for directory in &self.directories {
            let index = directory.index();
            if index.has_unread() || !directory.unwritten().is_empty() {
                return None;
            }
            versions.extend(index.footer_versions());
        }
        Some(versions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorded(sample: &str) -> StoredRefreshes {
        read(&Files::new(format!("{}/../../ci/released/{sample}", env!("CARGO_MANIFEST_DIR")).into()), true).unwrap()
    }

    #[test]
    fn the_recorded_file_is_read_and_a_damaged_one_covers_everything() {
        assert_eq!(recorded("changes-1").urls, ["s3://lake/a.parquet", "s3://lake/t"]);
        let directory = tempfile::TempDir::new().unwrap();
        let files = Files::new(directory.path().to_owned());
        assert_eq!(read(&files, false), None);
        assert!(read(&files, true).unwrap().is_incomplete);
        write(&files, recorded("changes-1")).unwrap();
        assert_eq!(read(&files, true), Some(recorded("changes-1")));
        for damaged in ["", r#"{"refreshed":1,"urls":["#, r#"{"refreshed":1}"#, r#"{"refreshed":2,"urls":[]}"#] {
            std::fs::write(directory.path().join(NAME), damaged).unwrap();
            assert_eq!(read(&files, true).unwrap().urls, [""]);
        }
    }

    #[test]
    fn a_directory_that_missed_a_run_has_not_applied_its_changes() {
        let current = recorded("changes-1/with-ids");
        assert_eq!(current.log, Some(vec![("s3://lake/t".to_owned(), vec![14])]));
        assert_eq!(current.applied, [14]);
        assert_eq!(current.peers.values().collect::<Vec<_>>(), [&1_798_900_000_000]);
        let merged = current.merge(recorded("changes-1"));
        assert_eq!(merged.urls, ["s3://lake/t/1.parquet", "s3://lake/a.parquet", "s3://lake/t"]);
        assert!(merged.applied.is_empty());
    }
}
