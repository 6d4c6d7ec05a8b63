//! Decides which part of a listing a node keeps in which tier.
//!
//! 1. A node caches the row groups that it owns, and the footers of all files, because it may have to plan any scan. For files
//!    that the rule excludes, it keeps only the footers that queries have already loaded.
//! 2. Rules divide a tier's room by max-min fairness. With room for 100 and needs of 10, 80 and 200, they get 10, 45 and 45.
//! 3. A rule fills its quota in each tier with the newest items. So the disk has what is in memory, and older items beyond that.

use std::collections::HashMap;
use std::sync::Arc;

use flightcache_proto::action::WarmFigures;
use flightcache_proto::{ObjectId, Part, Slot, SlotMap};
use flightcache_tiers::disk::{RecordKey, RecordPart};

use super::listing::{ListedFile, Listing};
use crate::chunks::{CHUNK_OVERHEAD_BYTES, Store, Tier};
use crate::footers::FooterCache;

/// A footer, or the selected chunks of a row group.
pub(super) struct Item {
    pub(super) object: Arc<ObjectId>,
    /// See [`ListedFile::table`].
    pub(super) table: u64,
    /// The row group, or `None` if the item is the footer.
    pub(super) row_group: Option<u32>,
    pub(super) columns: Arc<[u32]>,
    /// The cached size in bytes of the footer or row group when it was assigned to a tier, or an estimate if it was not cached.
    pub(super) bytes: u64,
    pub(super) tiers: Vec<Tier>,
}

impl Item {
    pub(super) fn keys(&self) -> impl Iterator<Item = RecordKey> {
        let chunks = self
            .row_group
            .into_iter()
            .flat_map(|row_group| self.columns.iter().map(move |&column| RecordPart::Chunk { row_group, column }));
        let parts = chunks.chain(self.row_group.is_none().then_some(RecordPart::Footer));
        parts.map(|part| RecordKey { object: Arc::clone(&self.object), part })
    }

    /// Returns the item's cached size in bytes. While any part is not cached, the result is at least the estimate in `bytes`.
    pub(super) fn measure(&self, store: &Store) -> u64 {
        let mut least = 0;
        let mut bytes = 0;
        for key in self.keys() {
            let on_disk = || store.disk().record_bytes(&key).map(|bytes| bytes + CHUNK_OVERHEAD_BYTES);
            match store.tiers.residency(&key).map(|(bytes, _)| bytes).or_else(on_disk) {
                Some(cached) => bytes += cached,
                None => least = self.bytes,
            }
        }
        least.max(bytes)
    }

    /// Returns whether the whole footer or row group is in the cache tiers that it was assigned to.
    pub(super) fn is_in_place(&self, store: &Store, is_pinned: bool) -> bool {
        let is_in = |key: &RecordKey, tier: Tier| match tier {
            Tier::Memory => store.tiers.residency(key).is_some_and(|(_, has_pin)| has_pin || !is_pinned),
            Tier::Disk => store.disk().has_or_expects(key),
        };
        self.keys().all(|key| self.tiers.iter().all(|&tier| is_in(&key, tier)))
    }
}

/// Returns the footers and row groups of a listing that a node should cache, newest first, and not yet assigned to a tier.
pub(super) async fn items(listing: &Listing, map: &SlotMap, node: &str, store: &Store, footers: &FooterCache) -> Vec<Item> {
    let mut items = Vec::new();
    for file in &listing.files {
        tokio::task::consume_budget().await;
        let Some(object) = file.id().map(Arc::new) else { continue };
        let is_own = |number: u32| map.owners(Slot::of(&file.url, Part::RowGroup(number))).any(|owner| owner.id == node);
        let overhead_bytes = 2 * CHUNK_OVERHEAD_BYTES * file.columns.len() as u64;
        let owned = file.row_groups.iter().rev().filter(|(number, _)| is_own(*number));
        let row_groups = owned.map(|&(number, bytes)| (Some(number), bytes.saturating_add(overhead_bytes)));
        for (row_group, bytes) in [(None, file.footer_bytes)].into_iter().chain(row_groups) {
            let columns = Arc::clone(&file.columns);
            let item = Item { object: Arc::clone(&object), table: file.table, row_group, columns, bytes, tiers: Vec::new() };
            items.push(Item { bytes: item.measure(store), ..item });
        }
    }
    for url in &listing.unopened {
        tokio::task::consume_budget().await;
        let Some((footer, _)) = footers.resident_of(url) else { continue };
        let bytes = footer.weight_bytes() as u64;
        let item = |object| Item { object, table: 0, row_group: None, columns: Arc::default(), bytes, tiers: Vec::new() };
        items.extend(footer.id.clone().map(item));
    }
    items
}

/// Assigns the newest items to a tier until the quota is full. An item that is larger than the whole quota is skipped.
pub(super) fn fill(items: &mut [Item], tier: Tier, quota_bytes: u64) {
    let mut room = quota_bytes;
    for item in items.iter_mut().filter(|item| quota_bytes > 0 && item.bytes <= quota_bytes) {
        let Some(left) = room.checked_sub(item.bytes) else { break };
        room = left;
        item.tiers.push(tier);
    }
}

pub(super) fn total_bytes<'a>(items: impl IntoIterator<Item = &'a Item>) -> u64 {
    items.into_iter().map(|item| item.bytes).fold(0, u64::saturating_add)
}

/// Returns a rule's max-min fair share of `room_bytes`, given the `needs` of the other rules.
pub(super) fn quota(mut room_bytes: u64, mut needs: Vec<u64>) -> u64 {
    needs.sort_unstable();
    for (at, &need) in needs.iter().enumerate() {
        let equal_part = room_bytes / (needs.len() - at + 1) as u64;
        if need >= equal_part {
            return equal_part;
        }
        room_bytes -= need;
    }
    room_bytes
}

/// Returns the keys of the chunks in `items` that the newer `listing` no longer selects. Chunks that are still selected but now
/// belong to another node are not included.
pub(super) fn dropped_keys(items: &[Item], listing: &Listing) -> Vec<RecordKey> {
    let files: HashMap<ObjectId, &ListedFile> = listing.files.iter().filter_map(|file| Some((file.id()?, file))).collect();
    let is_selected = |key: &RecordKey| {
        let RecordPart::Chunk { row_group, column } = key.part else { return true };
        let has_row_group = |file: &ListedFile| file.row_groups.binary_search_by_key(&row_group, |(number, _)| *number).is_ok();
        files.get(&*key.object).is_some_and(|file| has_row_group(file) && file.columns.contains(&column))
    };
    items.iter().filter(|item| !item.tiers.is_empty()).flat_map(Item::keys).filter(|key| !is_selected(key)).collect()
}

/// Returns statistics on where the footers and row groups are cached now.
pub(super) fn figures(items: &[Item], store: &Store, is_pinned: bool) -> WarmFigures {
    let mut figures = WarmFigures::default();
    for item in items {
        let mut own = WarmFigures::default();
        own.wanted_bytes = item.measure(store);
        for key in item.keys() {
            let (bytes, has_pin) = store.tiers.residency(&key).unwrap_or_default();
            own.resident_bytes += bytes;
            own.pinned_bytes += if has_pin { bytes } else { 0 };
            own.disk_bytes += store.disk().record_bytes(&key).unwrap_or(0);
        }
        if item.tiers.is_empty() {
            own.unfit_bytes = own.wanted_bytes;
        } else if !item.is_in_place(store, is_pinned) {
            own.pending_bytes = own.wanted_bytes;
        }
        figures.merge(own);
    }
    figures
}
