//! An entry of the listing cache, which holds a listing and the results derived from it. No lock here is held during other work.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arrow::buffer::BooleanBuffer;
use arrow::datatypes::Field;
use flightcache_tiers::memory::Pinned;
use lru::LruCache;
use parking_lot::Mutex;

use super::chosen::{Chosen, FileRules};
use super::listed::{Listed, ListedFiles};
use super::partitions::may_match;
use super::sample::Sample;
use crate::snapshot::{FileMatches, PartitionFilter};

/// Maximum number of different `exclude` settings for which a listing caches its selected files and its sample. Several tables
/// may share one URL, and exclude different folders.
const MAX_LAYOUTS: NonZeroUsize = NonZeroUsize::new(4).unwrap();
const MAX_SELECTIONS: NonZeroUsize = NonZeroUsize::new(32).unwrap();

#[derive(Debug)]
pub(super) struct ListingEntry {
    pub(super) listing: Listed,
    choices: Mutex<LruCache<(u64, u64), Arc<Chosen>>>,
    selections: Mutex<LruCache<(u64, Vec<Field>), BooleanBuffer>>,
    /// The indexes of the files that have turned out not to be Parquet.
    pub(super) not_parquet: Mutex<BTreeSet<usize>>,
    /// For a table that is too large to list at once, the latest sample of its paths for each set of `exclude` patterns, keyed
    /// by the set's id.
    pub(super) samples: Mutex<LruCache<u64, Option<Arc<Sample>>>>,
    /// Whether a count or an estimate has shown that the table has more files than a request may open.
    pub(super) is_above_limit: AtomicBool,
    /// Whether a background refresh has started. A failed refresh is not retried until the listing is stale.
    pub(super) is_refreshed: AtomicBool,
}

/// A complete listing with its cache entry, which keeps the listing charged to the server's memory budget.
#[derive(Clone)]
pub(crate) struct CachedFiles {
    pub(super) files: Arc<ListedFiles>,
    pub(super) entry: Pinned<ListingEntry>,
}

impl ListingEntry {
    pub(super) fn new(listing: Listed) -> Self {
        Self {
            listing,
            choices: LruCache::new(MAX_LAYOUTS).into(),
            selections: LruCache::new(MAX_SELECTIONS).into(),
            not_parquet: Mutex::default(),
            samples: LruCache::new(MAX_LAYOUTS).into(),
            is_above_limit: false.into(),
            is_refreshed: false.into(),
        }
    }

    /// Returns the size of this cache entry in bytes, without its key. The size includes room for the bitmaps that the entry
    /// may cache later, each with one bit per file and folder.
    pub(super) fn bytes(&self) -> u64 {
        let own = size_of::<Self>() + size_of::<ListedFiles>();
        let Listed::Small(files) = &self.listing else { return own as u64 };
        let folders = files.facts.folders.iter().map(|folder| size_of::<String>() + folder.len()).sum::<usize>();
        let bits = (files.listing.object_count() + files.facts.folders.len()) * (MAX_SELECTIONS.get() + MAX_LAYOUTS.get());
        files.listing.weight_bytes() + (own + folders + bits / 8) as u64
    }
}

impl CachedFiles {
    /// Returns the files of `entry`, or `None` if there were too many files to list.
    pub(super) fn of(entry: Pinned<ListingEntry>) -> Option<Self> {
        Some(Self { files: Arc::clone(entry.listing.files()?), entry })
    }

    /// Returns the result of [`FileRules::choose`], which is cached in the entry.
    pub(super) fn chosen(&self, layout: &FileRules) -> Arc<Chosen> {
        let key = (layout.id(), layout.sampled.as_ref().map_or(0, |(id, _)| *id));
        if let Some(chosen) = self.entry.choices.lock().get(&key) {
            return Arc::clone(chosen);
        }
        let chosen = Arc::new(layout.choose(self));
        self.entry.choices.lock().put(key, Arc::clone(&chosen));
        chosen
    }

    /// Returns the result of [`may_match`], which is cached in the entry unless the filter depends on the current time.
    pub(super) fn selected(&self, columns: &[Field], filter: &dyn PartitionFilter) -> BooleanBuffer {
        let key = (filter.hash(), columns.to_vec());
        if let Some(files) = self.entry.selections.lock().get(&key) {
            return files.clone();
        }
        let FileMatches { files, depends_on_time } = may_match(self, columns, filter);
        if !depends_on_time {
            self.entry.selections.lock().put(key, files.clone());
        }
        files
    }
}

impl std::ops::Deref for CachedFiles {
    type Target = ListedFiles;

    fn deref(&self) -> &ListedFiles {
        &self.files
    }
}
