//! The data that a request has loaded from one row group and still needs, whether or not the cache admits it.
//!
//! Example: `SELECT id, a WHERE id = 7`. The chunk of `id` stays here after the filter, while `a` is loaded.
//!
//! The data can be dropped while the request waits, so that requests cannot deadlock on each other's memory. Dropped data is
//! loaded again.

use std::collections::HashMap;
use std::sync::Arc;

use flightcache_tiers::memory::{Lease, Memory, Pinned};
use parking_lot::{Mutex, MutexGuard};

use super::pages::{Block, LeafPages};
use super::row_group::RowGroupRef;
use super::tiers::ResidentChunk;
use super::whole_objects::WholeObject;

/// The data that a request has loaded from a row group and still needs. All clones of a [`RowGroupRef`] share it. The lock is
/// never held across an await, and is taken before the lock of the memory budget.
pub(crate) struct Kept(Mutex<KeptState>);

pub(super) struct KeptState {
    lease: Lease<KeptBytes>,
    /// The file columns whose pages were counted as a hit or a miss.
    counted: Vec<usize>,
    /// The page locations of the leaf columns that are too large to load whole, and are read one range of rows at a time. Once
    /// this map has an entry, the whole row group is read that way.
    pub(super) leaves: HashMap<usize, LeafPages>,
}

#[derive(Default)]
pub(super) struct KeptBytes {
    /// The cache entries by row group, file column, and whether the entry has only some pages.
    entries: HashMap<(u32, usize, bool), Pinned<ResidentChunk>>,
    /// The bytes of the whole object, if it was small enough to be fetched together with its footer.
    pub(super) whole_object: Option<Pinned<WholeObject>>,
    /// The loaded blocks of each leaf, in the order of their offsets in the object.
    pub(super) blocks: HashMap<usize, Vec<Block>>,
}

impl RowGroupRef {
    /// Returns a handle to the same row group. Data that is loaded through the new handle stays in memory until
    /// [`RowGroupRef::keep_only`] releases it or the handle is dropped.
    pub(crate) fn keeping(&self, memory: &Memory) -> Self {
        let new = || KeptState { lease: memory.lease(), counted: Vec::new(), leaves: HashMap::new() };
        Self { kept: self.kept.clone().or_else(|| Some(Arc::new(Kept(Mutex::new(new()))))), ..self.clone() }
    }

    pub(super) fn kept_state(&self) -> Option<MutexGuard<'_, KeptState>> {
        Some(self.kept.as_ref()?.0.lock())
    }

    /// Calls `work` with the bytes that the request has kept from this row group, and marks them as recently used.
    pub(super) fn with_kept<T>(&self, work: impl FnOnce(&mut KeptBytes) -> T) -> Option<T> {
        let state = self.kept_state()?;
        let mut bytes = state.lease.take().unwrap_or_default();
        let result = work(&mut bytes);
        state.lease.put(bytes);
        Some(result)
    }

    pub(super) fn keep(&self, column: usize, is_pages: bool, entry: &Pinned<ResidentChunk>) {
        self.with_kept(|kept| kept.entries.insert((self.row_group, column, is_pages), Arc::clone(entry)));
    }

    pub(super) fn kept_entry(&self, column: usize, is_pages: bool) -> Option<Pinned<ResidentChunk>> {
        self.with_kept(|kept| kept.entries.get(&(self.row_group, column, is_pages)).cloned())?
    }

    /// Releases the chunks that this request holds, except those in the same top-level columns as `columns`. Does nothing if
    /// the row group is read one range of rows at a time, because later ranges need the chunks.
    pub(crate) fn keep_only(&self, columns: &[usize]) {
        let root = |column: usize| self.footer.file_schema.root_of(column);
        if !self.is_in_windows() {
            self.with_kept(|kept| kept.entries.retain(|(_, own, _), _| columns.iter().any(|&other| root(other) == root(*own))));
        }
    }

    pub(super) fn is_in_windows(&self) -> bool {
        self.kept_state().is_some_and(|state| !state.leaves.is_empty())
    }

    /// Returns the `columns` that were not passed to an earlier call, and marks them as counted.
    pub(super) fn uncounted(&self, mut columns: Vec<usize>) -> Vec<usize> {
        if let Some(mut state) = self.kept_state() {
            columns.retain(|column| !state.counted.contains(column));
            state.counted.extend(&columns);
        }
        columns
    }
}
