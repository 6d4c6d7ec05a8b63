//! Listings of a Delta log. Each version keeps the end of its listing, to detect later whether the log has only been appended to.

use std::sync::Arc;

use flightcache_object::ListedName;
use flightcache_proto::Result;

use crate::formats::versioned::{DELTA_LOG, MetadataReader, TableVersion};

/// Maximum number of recent commits that are listed again and compared. Commits before the last checkpoint are not compared.
const COMPARED_COMMITS: u64 = 64;
const VERSION_DIGITS: usize = 20;
pub(super) const CHECKPOINT: &str = ".checkpoint.";

/// The commits, checkpoints and checksums of a log whose names sort after `after`. All these names begin with a zero.
#[derive(Default)]
pub(super) struct LogListing {
    pub(super) after: String,
    pub(super) files: Vec<ListedName>,
}

/// Returns the cache key suffix for the bytes of a log file whose object version is `content`.
pub(super) fn bytes_key(content: impl std::fmt::Display) -> String {
    format!("bytes {content}")
}

fn version_of(file: &ListedName) -> Option<u64> {
    file.name.get(..VERSION_DIGITS)?.parse().ok()
}

impl LogListing {
    pub(super) async fn of_store(reader: &MetadataReader, after: String) -> Result<Arc<Self>> {
        Ok(Arc::new(Self { files: reader.list(DELTA_LOG, "0", &after).await?, after }))
    }

    /// Returns whether this listing still has all files of an `earlier` listing, unchanged. Otherwise, commits may have been
    /// removed and rewritten. Returns `false` if the store states no object versions.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        !earlier.files.is_empty()
            && earlier.files.iter().all(|file| file.version.is_some() && self.find(&file.name) == Some(file))
    }

    /// Returns the versions up to `current` that a listing of the whole log can rebuild: those from the first commit or checkpoint on.
    pub(super) fn versions(&self, current: u64) -> Vec<TableVersion> {
        let is_complete = |file: &&ListedName| version_of(file) == Some(0) || file.name.contains(CHECKPOINT);
        let first = self.files.iter().find(is_complete).and_then(version_of).unwrap_or(current);
        let version = |version: u64| TableVersion {
            version: version.cast_signed(),
            committed_at_ms: self.find(&format!("{version:020}.json")).map(|file| file.modified_ms),
            is_current: version == current,
        };
        let mut listed: Vec<u64> = self.files.iter().filter_map(version_of).filter(|it| (first..=current).contains(it)).collect();
        listed.dedup();
        listed.into_iter().map(version).collect()
    }

    pub(super) fn latest_version(&self) -> Option<u64> {
        let is_version = |file: &&ListedName| file.name.get(VERSION_DIGITS..) == Some(".json") || file.name.contains(CHECKPOINT);
        self.files.iter().rev().filter(is_version).find_map(version_of)
    }

    fn up_to(&self, version: u64) -> impl DoubleEndedIterator<Item = &ListedName> {
        self.files.iter().filter(move |file| version_of(file).is_some_and(|of_file| of_file <= version))
    }

    /// Returns the version of the last checkpoint at or before `version`, or 0 if there is none.
    pub(super) fn last_checkpoint(&self, version: u64) -> u64 {
        self.up_to(version).rfind(|file| file.name.contains(CHECKPOINT)).and_then(version_of).unwrap_or(0)
    }

    /// Returns the end of the listing: the files from the last checkpoint up to `version`, for at most [`COMPARED_COMMITS`]
    /// commits.
    pub(super) fn end(&self, version: u64) -> Arc<Self> {
        let after = format!("{:020}", self.last_checkpoint(version).max(version.saturating_sub(COMPARED_COMMITS)));
        let after = after.max(self.after.clone());
        Arc::new(Self { files: self.up_to(version).filter(|file| file.name > after).cloned().collect(), after })
    }

    /// Evicts the cached bytes of this listing's files that precede the start of a `later` listing.
    pub(super) fn evict_before(&self, later: &Self, reader: &MetadataReader) {
        for ListedName { name, version, .. } in self.files.iter().take_while(|file| file.name < later.after) {
            if let Some(version) = version {
                reader.invalidate(&format!("{}{DELTA_LOG}/{name}", reader.location()), &bytes_key(version));
            }
        }
    }

    pub(super) fn is_of_no_log(&self) -> bool {
        self.files.is_empty() && !self.after.is_empty() && self.after.bytes().all(|digit| digit == b'0')
    }

    pub(super) fn find(&self, name: &str) -> Option<&ListedName> {
        self.files.binary_search_by(|file| file.name.as_str().cmp(name)).ok().map(|at| &self.files[at])
    }

    pub(super) fn weight_bytes(&self) -> u64 {
        self.files.len() as u64 * 192
    }
}
