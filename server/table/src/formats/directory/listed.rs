//! A listing as an immutable value, and how it is read from the store.
//!
//! The size of a listing is unknown until it is complete. All listings in flight therefore share a small part of the memory, and
//! a listing fails if that part is used up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{
    ListedObject, Listing, MAX_OBJECTS, NameRange, PAGE_KEYS, Pattern, list_in_parallel, list_level, list_skipped_links,
};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_tiers::memory::{Charge, Memory};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

use super::extensions::{file_extension, has_parquet_extension};
use super::keys::{KeyFacts, KeySorter, is_hidden};
use crate::formats::versioned::Format;

/// Maximum number of files in a small partitioned table. A table with more files is *large*, and is listed folder by folder.
pub(super) const SMALL_TABLE_FILES: usize = 5_000;
/// Limits the memory of all directory listings in progress. The limit is the cache's capacity plus its reserve, divided by this
/// number.
const IN_FLIGHT_SHARE: u64 = 8;
/// Approximate memory size of one listed file, in bytes.
pub(super) const FILE_BYTES: u64 = 200;
/// Number of new keys after which an unfinished listing is interrupted to probe for table metadata. Without the probe, the
/// metadata might appear only after millions of data files.
const PROBE_AFTER_KEYS: usize = 2_000;
/// The folders that hold the metadata of table formats, each with the maximum number of keys that a probe lists.
const METADATA_FOLDERS: [(&str, usize); 3] = [(".hoodie", 1), ("_delta_log", 1), ("metadata", 1_000)];

/// The scope of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Extent {
    /// All files of a prefix or a glob, unless they form a table that is too large to list at once.
    Table,
    /// All files below a folder of a table that is too large to list at once, unless their number exceeds [`max_flat_files`].
    Folder,
    /// The files and folders that lie directly in a folder.
    Level,
    /// No files, but only whether a folder has the metadata of a table format.
    Format,
}

/// The target of a listing: a table or one of its folders, and the extent to list.
#[derive(Clone)]
pub(super) struct Listable {
    pub(super) table: Pattern,
    /// The table itself, or one of its folders.
    pub(super) part: Pattern,
    pub(super) extent: Extent,
}

/// A request's freshness bound. The request accepts a listing that was requested after `arrived_at`, or less than `ttl` before.
#[derive(Clone, Copy)]
pub(super) struct Bound {
    pub(super) arrived_at: Instant,
    pub(super) ttl: Duration,
}

/// The result of listing a table or a folder at one point in time.
#[derive(Debug)]
pub(super) enum Listed {
    Small(Arc<ListedFiles>),
    /// The target had too many files to list at once, so it has to be listed folder by folder.
    Large(Box<Listable>, Instant),
}

/// A complete listing.
#[derive(Debug)]
pub(crate) struct ListedFiles {
    pub(super) target: Listable,
    pub(super) listing: Listing,
    pub(super) facts: KeyFacts,
    /// A hash of the folders, and of the files' keys, versions and sizes.
    pub(super) id: u64,
    /// Whether the listing states the version of every file.
    pub(super) has_versions: bool,
}

impl std::fmt::Debug for Listable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}({})", self.extent, self.part.url())
    }
}

impl Listed {
    pub(super) fn small(target: Listable, objects: Vec<ListedObject>, facts: KeyFacts, asked_at: Instant) -> Self {
        let listing = Listing::new(&target.table, objects, asked_at);
        let mut id = Xxh3Default::new();
        for (at, object) in listing.listed().iter().enumerate() {
            id.update(format!("{} {:?} {};", listing.path_in_source(at), object.version, object.size).as_bytes());
        }
        facts.folders.iter().for_each(|folder| id.update(folder.as_bytes()));
        let has_versions = listing.listed().iter().all(|object| object.version.is_some());
        Self::Small(Arc::new(ListedFiles { target, listing, facts, id: id.digest(), has_versions }))
    }

    pub(super) fn files(&self) -> Option<&Arc<ListedFiles>> {
        if let Self::Small(files) = self { Some(files) } else { None }
    }

    pub(super) fn object_count(&self) -> usize {
        self.files().map_or(0, |files| files.listing.object_count())
    }

    pub(super) fn asked_at(&self) -> Instant {
        match self {
            Self::Small(files) => files.listing.asked_at,
            Self::Large(_, asked_at) => *asked_at,
        }
    }
}

impl Listable {
    pub(super) fn table(pattern: Pattern) -> Self {
        Self { table: pattern.clone(), part: pattern, extent: Extent::Table }
    }

    /// Reads the listing from the store. An `earlier` listing is used to split the keys into ranges that are listed in parallel.
    pub(super) async fn read(&self, earlier: Option<&Listing>, mut growing: GrowingListing, meter: &ScanMeter) -> Result<Listed> {
        let asked_at = Instant::now();
        let Self { table, part, extent } = self;
        // A prefix may be listed folder by folder, unless it is a scratch dataset. Writes to a dataset are atomic, and separate
        // listings could see different versions.
        let has_parts = table.is_prefix() && !table.url().starts_with(SCRATCH_ROOT);
        let mut sorter = KeySorter::new(table, !has_parts);
        if *extent == Extent::Format {
            self.probe(&|_| true, &mut sorter, meter).await?;
            return Ok(Listed::small(
                self.clone(),
                Vec::new(),
                KeyFacts { format: sorter.format, ..KeyFacts::default() },
                asked_at,
            ));
        }
        let unsplit_pages = if has_parts && *extent == Extent::Table { SMALL_TABLE_FILES / PAGE_KEYS + 1 } else { 0 };
        let mut batches =
            if *extent == Extent::Level { list_level(part) } else { list_in_parallel(part, earlier, unsplit_pages) };
        let mut probe_after = (*extent == Extent::Table).then(|| PROBE_AFTER_KEYS + earlier.map_or(0, Listing::object_count));
        let mut count = 0;
        let mut folders = Vec::new();
        while sorter.format != Some(Format::Delta)
            && let Some(batch) = batches.try_next().await?
        {
            count += batch.objects.len();
            if probe_after.take_if(|keys| count >= *keys && !batch.is_last).is_some() {
                // Probe only the metadata folders that the listing has not passed yet. `name0` sorts just after all keys in
                // `name/`, because `0` follows `/`. An error from the probe is ignored, because the full listing finds the
                // metadata too.
                let is_ahead = |name: &str| name != ".hoodie" && batch.passed < format!("{}{name}0", table.url());
                let _refused = self.probe(&is_ahead, &mut sorter, meter).await;
            }
            for (url, object) in batch.objects {
                if sorter.format == Some(Format::Delta) {
                    break;
                }
                growing.grow(sorter.add(&url, object)?, table.url())?;
                let max_files = match extent {
                    Extent::Level | Extent::Format => usize::MAX,
                    Extent::Table if sorter.has_partitions => SMALL_TABLE_FILES,
                    Extent::Table => MAX_OBJECTS,
                    Extent::Folder => max_flat_files(room_bytes(&growing.memory)),
                };
                if has_parts && sorter.has_more_than(max_files) {
                    let (objects, facts) = sorter.finish(true)?;
                    let other_format = facts.format.map(|_| Listed::small(self.clone(), objects, facts, asked_at));
                    return Ok(other_format.unwrap_or_else(|| Listed::Large(Box::new(self.clone()), asked_at)));
                }
            }
            growing.grow(batch.folders.iter().map(|folder| folder.len() as u64).sum(), table.url())?;
            folders.extend(batch.folders);
            if *extent == Extent::Table && probe_after.is_none() && sorter.format.is_some() {
                break;
            }
        }
        let own = part.path_in_source();
        self.probe(&|name| folders.contains(&format!("{own}{name}/")), &mut sorter, meter).await?;
        let mut links = list_skipped_links(part).take(if *extent == Extent::Level { 1 } else { usize::MAX });
        while sorter.format.is_none()
            && let Some(urls) = links.try_next().await?
        {
            for url in urls {
                sorter.add_link(&url);
            }
        }
        let (objects, facts) = sorter.finish(*extent != Extent::Table)?;
        folders.retain(|folder| folder.strip_prefix(own).is_some_and(|name| !name.is_empty() && !is_hidden(name)));
        folders.sort_unstable();
        folders.dedup();
        Ok(Listed::small(self.clone(), objects, KeyFacts { folders, ..facts }, asked_at))
    }

    /// Lists the first keys of each metadata folder for which `may_exist` returns true, and passes them to `sorter` to detect the
    /// table format.
    async fn probe(
        &self,
        may_exist: &(dyn Fn(&str) -> bool + Sync),
        sorter: &mut KeySorter<'_>,
        meter: &ScanMeter,
    ) -> Result<()> {
        for (name, limit) in METADATA_FOLDERS {
            if let Some(folder) = self.part.below(name).filter(|_| sorter.format.is_none() && may_exist(name)) {
                let keys = folder.list_names(NameRange { limit, ..NameRange::default() }, meter).await?;
                // In an Iceberg table with a long history, the listed keys may all be manifests, which sort before the metadata
                // files.
                if name == "metadata" && keys.len() == limit && keys.iter().all(|key| !has_parquet_extension(&key.name)) {
                    sorter.format = keys.iter().any(|key| file_extension(&key.name) == Some("avro")).then_some(Format::Iceberg);
                }
                for key in keys {
                    let url = format!("{}/{}", folder.url(), key.name);
                    sorter.note_format(&url, &url[self.table.url().len()..])?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the maximum total size in bytes of the listings in flight. The same limit applies to the listings that one request
/// holds for a table.
pub(super) fn room_bytes(memory: &Memory) -> u64 {
    memory.capacity_bytes().saturating_add(memory.reserve_bytes()) / IN_FLIGHT_SHARE
}

/// Returns the maximum number of files in a recursive listing of one folder. If memory allows, this exceeds the number of files
/// that a request may open, because a filter may prune listed files before they are opened.
pub(super) fn max_flat_files(room_bytes: u64) -> usize {
    ((room_bytes / 2 / FILE_BYTES) as usize).clamp(MAX_OBJECTS, 4 * MAX_OBJECTS)
}

pub(super) fn no_room(url: &str, room_bytes: u64) -> Error {
    let message = format!(
        "{url}: there is no room for its listing in the {room_bytes} bytes that listings may take; use a narrower prefix, or ask later"
    );
    Error::new(ErrorKind::ResourceExhausted, message)
}

/// Charges a listing to the memory budget while the listing is read.
pub(super) struct GrowingListing {
    memory: Arc<Memory>,
    in_flight_bytes: Arc<AtomicU64>,
    used_bytes: u64,
    charged_bytes: u64,
    charges: Vec<Charge>,
}

impl GrowingListing {
    pub(super) fn new(memory: Arc<Memory>, in_flight_bytes: Arc<AtomicU64>) -> Self {
        Self { memory, in_flight_bytes, used_bytes: 0, charged_bytes: 0, charges: Vec::new() }
    }

    /// Charges `bytes` more bytes, or fails if the listings in flight would exceed their limit.
    fn grow(&mut self, bytes: u64, url: &str) -> Result<()> {
        self.used_bytes += bytes;
        if self.used_bytes <= self.charged_bytes {
            return Ok(());
        }
        // Charge a quarter more than needed, so that most calls need no new charge.
        let more_bytes = self.used_bytes + self.used_bytes / 4 - self.charged_bytes;
        self.charged_bytes += more_bytes;
        let room_bytes = room_bytes(&self.memory);
        if self.in_flight_bytes.fetch_add(more_bytes, Ordering::Relaxed) + more_bytes > room_bytes {
            return Err(no_room(url, room_bytes));
        }
        self.charges.push(self.memory.charge(more_bytes));
        Ok(())
    }
}

impl Drop for GrowingListing {
    fn drop(&mut self) {
        self.in_flight_bytes.fetch_sub(self.charged_bytes, Ordering::Relaxed);
    }
}
