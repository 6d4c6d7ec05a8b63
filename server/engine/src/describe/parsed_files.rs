//! Caches the parsed footers of the files that statements read. Each footer is cached and evicted individually, whatever the size
//! of its table.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, Result};
use flightcache_tiers::memory::{Cache, CacheKey, Memory, Pinned};

use super::cache::Describer;
use super::files::DescribedFile;
use crate::filter::FileFacts;
use crate::footers::Footer;

/// Parsed footers may take at most `1 / CAPACITY_SHARE` of the memory capacity, unless a single footer is larger.
const CAPACITY_SHARE: u64 = 16;
/// A parsed footer larger than `1 / MAX_FOOTER_SHARE` of the memory capacity is never cached, so each statement parses it
/// again.
const MAX_FOOTER_SHARE: u64 = 4;
/// While the footers' share of memory is full, only one in this many footers is admitted. Otherwise a repeated scan of more files
/// than fit would evict each footer before its next use.
const ADMISSION_INTERVAL: u64 = 8;
/// Estimated fixed size in bytes of the column statistics that are cached with a parsed footer, assuming that filters use a few
/// columns. The size per row group is added separately.
const FACTS_BYTES: usize = 4 << 10;

/// Identifies an object as a table sees it: the object's version, its deleted rows, and the mapping from the table's columns to
/// the file's columns.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct DescribedId(u64);

impl DescribedId {
    pub(super) fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl CacheKey for DescribedId {
    fn partition_hash(&self) -> u64 {
        self.0
    }
}

pub(crate) struct ParsedFile {
    pub(crate) footer: Arc<Footer>,
    pub(crate) facts: FileFacts,
}

pub(super) struct ParsedFiles {
    resident: Arc<Cache<DescribedId, ParsedFile, Error>>,
    /// Number of footers that were offered while the memory allowed for parsed footers was full.
    crowded_out: AtomicU64,
}

impl ParsedFiles {
    pub(super) fn new(memory: &Arc<Memory>) -> Self {
        Self { resident: Cache::of_metadata(memory, 4), crowded_out: AtomicU64::new(0) }
    }

    pub(super) fn clear(&self) {
        self.resident.remove_if(|_| true);
    }

    pub(super) fn evict_if(&self, matches: impl Fn(&str) -> bool) {
        self.resident.remove_values_if(|held| matches(held.footer.object.url()));
    }

    /// Returns whether a footer of `bytes` bytes should be cached, and if so makes room for it.
    fn admits(&self, bytes: u64) -> bool {
        let capacity_bytes = self.resident.memory().capacity_bytes();
        let share_bytes = capacity_bytes / CAPACITY_SHARE;
        if self.resident.resident_bytes() + bytes <= share_bytes {
            return true;
        }
        let is_admitted = bytes <= capacity_bytes / MAX_FOOTER_SHARE
            && self.crowded_out.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMISSION_INTERVAL);
        if is_admitted {
            self.resident.make_room_in_share(share_bytes, bytes);
        }
        is_admitted
    }
}

impl Describer {
    /// Returns the parsed footer of a described file. It is cached only if the file has an id and `is_reused` is set,
    /// which means that it will be needed again soon, for example to scan the file.
    pub(crate) async fn parsed(
        &self,
        object: &DescribedFile,
        is_reused: bool,
        meter: &Arc<ScanMeter>,
    ) -> Result<Pinned<ParsedFile>> {
        let footers = &self.descriptions.files;
        if let Some(held) = object.id.and_then(|id| footers.resident.get(&id, meter.number())) {
            return Ok(held);
        }
        // If all footers are resident, nothing else here yields. Let other tasks run every hundred or so objects.
        tokio::task::coop::consume_budget().await;
        let footer = self.footers.open_or_invalidate(&object.footer, meter).await?;
        let is_wanted = is_reused && footer.id.is_some() && object.id.is_some();
        let facts_bytes = FACTS_BYTES + 16 * object.columns.len() + 64 * footer.metadata.num_row_groups();
        let bytes = if is_wanted { (footer.metadata.memory_size() + facts_bytes) as u64 } else { 0 };
        let id = object.id.filter(|_| is_wanted && footers.admits(bytes));
        let held = ParsedFile { footer, facts: FileFacts::new(if id.is_some() { object.columns.len() } else { 0 }) };
        Ok(match id {
            Some(id) => footers.resident.put(&id, meter.number(), held, bytes),
            None => footers.resident.detached(held, 0),
        })
    }
}
