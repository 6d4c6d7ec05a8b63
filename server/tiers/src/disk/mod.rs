//! The disk tier: a cache on local disks that is larger than memory, and stays warm across restarts. It knows nothing
//! about Parquet or S3.
//!
//! ```text
//!  DiskCache::write --> Directory --queue--> writer.rs --> segment.rs: records, then their index, then the file's name
//!  DiskCache::read  --> Directory --index.rs: location--> one of the disk's I/O threads --> a record, checked and parsed
//!  DiskCache::forget -> Directory --tombstones.rs--> the record is invalidated, and stays so after a restart
//!  DiskCache::erase --> Directory --queue--> writer.rs --> erase.rs: overwrites invalidated records with zeros
//! ```
//!
//! - **Correctness.** Records are looked up by object, version, row group and column, and are verified when they are
//!   read. A read that finds damage, times out or fails is a miss.
//! - **Admission.** A chunk is written when a second request uses it in memory. Newly loaded chunks are all written
//!   while a segment is free, and after that only if their previous load was later than the last use of the coldest
//!   segment (`uses.rs`). These writes are subject to the write limit (`write_limit.rs`), which also counts copies.
//!   Footers are never held back by the limit, because an object's chunks are useless without its footer.
//! - **Visibility.** A record is readable as soon as it is written. It survives a crash once its segment is finished,
//!   which takes at most half a minute (`writer.rs`).
//! - **Eviction.** The coldest segment is evicted as a whole when the disk is full or the index takes half of the
//!   memory. If the disk is full, records that were read recently or are in memory are first copied to the new segment
//!   (`writer.rs`).
//! - **Pins.** Pinned records are always copied. If a segment has too many pinned records to copy, the next coldest
//!   segment is evicted instead.
//! - **Startup.** The indexes of all segments are read, newest first, while requests are already served. Unfinished
//!   segments are removed.
//! - **Locks.** Each directory has one lock for its index, one for pending tombstones, and one for the tombstone file.
//!   None of these is held across an await. The first two may be held together, in that order. An invalidation also
//!   takes an async mutex, which is held until its tombstones are on the device.
//!
//! Reading order: [`DiskCache`], `directory`, `directory_state`, `writer`, `segment`, `blocks`, `index`, `uses`, `tombstones`, `erase`,
//! `room`, `health`, `write_limit`, `files`.

mod blocks;
mod directory;
mod directory_state;
mod erase;
mod files;
mod health;
mod index;
mod moved;
mod refreshed;
mod room;
mod segment;
#[cfg(test)]
mod tests;
mod tombstones;
mod uses;
mod write_limit;
mod writer;

use std::collections::HashSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use arrow::buffer::Buffer;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::{Error, ErrorKind, ObjectId, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

pub use self::blocks::MIN_PARTED_BYTES;
use self::directory::Directory;
pub(crate) use self::directory::{MAX_SEGMENT_BYTES, MIN_SEGMENTS};
use self::directory_state::{DirectoryState, ReadFailure};
use self::files::Files;
use self::index::Location;
pub use self::refreshed::StoredRefreshes;
pub(crate) use self::uses::{MAX_SPARED, SegmentUses};
use self::write_limit::WriteBudget;
pub use self::write_limit::WriteLimit;
use crate::memory::Memory;

/// Name of the subdirectory that the cache creates in each configured directory, which may be the root of a device.
pub const DIRECTORY: &str = "flightcache";

/// Maximum time to open a directory. A disk that takes longer is considered hung.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Configuration of a `DiskCache`.
#[derive(Clone, Debug, Default)]
pub struct DiskConfig {
    /// The directories that hold the cache. If there are none, every lookup misses.
    pub directories: Vec<PathBuf>,
    /// Maximum total bytes of all files, divided equally among the directories.
    pub capacity_bytes: u64,
    /// Maximum rate at which bytes are written.
    pub write_limit: WriteLimit,
}

/// The part of an object that a record holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RecordPart {
    /// The object's footer.
    Footer,
    /// A column chunk.
    Chunk {
        /// Index of the row group.
        row_group: u32,
        /// Index of the root column.
        column: u32,
    },
}

impl RecordPart {
    /// Returns the part that stands for a raw byte range of the object, or `None` if the range starts at 1 TiB or
    /// later.
    ///
    /// The range is encoded as a chunk of a row group that no object has: the highest bit is set, and the other bits
    /// hold 40 bits of the start and the low 23 bits of the length. The length is truncated, so a reader must check the
    /// record's length.
    pub fn of_range(range: &Range<u64>) -> Option<Self> {
        let bits = 1 << 63 | range.start << 23 | ((range.end - range.start) % (1 << 23));
        (range.start < 1 << 40).then_some(Self::Chunk { row_group: (bits >> 32) as u32, column: bits as u32 })
    }

    /// Returns whether this part was created by [`RecordPart::of_range`].
    pub fn is_range(self) -> bool {
        matches!(self, Self::Chunk { row_group, .. } if row_group >= 1 << 31)
    }
}

/// The key that identifies a record on disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RecordKey {
    /// The object and its version.
    pub object: Arc<ObjectId>,
    /// The part of the object that the record holds.
    pub part: RecordPart,
}

/// The reason for writing a record, which selects the admission rules that apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteReason {
    /// The data was just loaded after a cache miss.
    Loaded,
    /// The data was cached in memory, and a second request has used it.
    Reused,
    /// The data has been re-encoded in a better format, and should replace the existing record on disk.
    Improved,
    /// The data is being saved to disk because the process is shutting down. The limit on the write rate does not apply.
    Leaving,
}

/// Usage statistics of the disk cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Maximum total bytes of all files.
    pub capacity_bytes: u64,
    /// Bytes of finished segments.
    pub bytes: u64,
    /// Number of records in finished segments.
    pub records: u64,
    /// Number of directories that could not be opened, or whose reads or writes are suspended after repeated failures.
    pub directories_off: u64,
}

/// A cache of records on local disks. If no directory is configured, the cache is always empty.
pub struct DiskCache {
    directories: Vec<Arc<Directory>>,
    /// Number of directories that could not be opened.
    missing: u64,
    /// Set while reads are on hold. The value is the deadline until which a read waits for the hold to end.
    held: watch::Sender<Option<Instant>>,
    budget: Arc<WriteBudget>,
    /// Number of invalidations so far.
    forget_count: AtomicU64,
    /// The URLs of each invalidation in progress, or `None` if that invalidation may affect any URL. Reads of the
    /// affected records miss until the invalidation ends.
    hidden: Mutex<Vec<Option<HashSet<String>>>>,
}

impl DiskCache {
    /// Opens the cache, and starts loading the indexes of existing segments in the background. Must be called on a
    /// Tokio runtime.
    pub fn open(config: &DiskConfig, memory: &Arc<Memory>, metrics: &Arc<Metrics>) -> Result<Arc<Self>> {
        let each_bytes = config.capacity_bytes / (config.directories.len() as u64).max(1);
        let budget = Arc::new(WriteBudget::new(config.write_limit));
        let (mut directories, mut missing) = (Vec::new(), 0);
        for path in &config.directories {
            match open_within(OPEN_TIMEOUT, Files::new(path.join(DIRECTORY)), each_bytes, &budget, memory, metrics) {
                Ok(directory) => directories.push(directory),
                // A broken disk must not prevent the server from starting.
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    flightcache_base::log!(error, %error, "this directory is not used until the next start");
                    missing += 1;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Arc::new(Self { missing, ..Self::new(directories, budget) }))
    }

    fn new(directories: Vec<Arc<Directory>>, budget: Arc<WriteBudget>) -> Self {
        Self {
            directories,
            missing: 0,
            held: watch::Sender::default(),
            budget,
            forget_count: AtomicU64::new(0),
            hidden: Mutex::default(),
        }
    }

    /// Returns whether at least one directory is open.
    pub fn is_enabled(&self) -> bool {
        !self.directories.is_empty()
    }

    /// Returns the size of a record in bytes, if the record is readable.
    pub fn record_bytes(&self, key: &RecordKey) -> Option<u64> {
        self.record_identity(key).map(|(bytes, _)| bytes)
    }

    /// Returns whether a record is stored or queued for writing.
    pub fn has_or_expects(&self, key: &RecordKey) -> bool {
        self.directories.iter().any(|directory| directory.index().has_or_expects(key))
    }

    /// Returns the version of the object at `url` for which records are stored.
    pub fn version_of(&self, url: &str) -> Option<Arc<ObjectId>> {
        self.directories.iter().find_map(|directory| directory.index().version_of(url).cloned())
    }

    /// Reads a record, and runs `parse` on it outside the async threads. Any failure is treated as a miss, and returns
    /// `None`.
    pub async fn read<T: Send + 'static>(
        &self,
        key: &RecordKey,
        parse: impl FnOnce(Buffer) -> Result<T> + Send + 'static,
    ) -> Option<T> {
        self.read_with(key, |state, key, location| Ok((state.read(key, location)?, location.bytes.into())), parse).await
    }

    /// Returns the size in bytes and the checksum of a record, if the record is readable.
    pub fn record_identity(&self, key: &RecordKey) -> Option<(u64, u64)> {
        self.directories
            .iter()
            .find_map(|directory| directory.find(key))
            .map(|location| (location.bytes.into(), location.checksum))
    }

    /// Like [`DiskCache::read`], but reads only `ranges` of the record. Also returns `None` if the record's checksum is
    /// not `checksum`, or if the record can only be read whole.
    pub async fn read_ranges<T: Send + 'static>(
        &self,
        key: &RecordKey,
        checksum: u64,
        ranges: Vec<Range<u64>>,
        parse: impl FnOnce(Vec<Buffer>) -> Result<T> + Send + 'static,
    ) -> Option<T> {
        let fetch = move |state: &DirectoryState, _: &RecordKey, location: Location| {
            let file = state.segment_file(location.segment).map_err(ReadFailure::Io)?;
            let read = if location.checksum == checksum { blocks::read(&state.files, &file, location, &ranges)? } else { None };
            Ok(read.map_or((None, 0), |(buffers, bytes)| (Some(buffers), bytes)))
        };
        self.read_with(key, fetch, |buffers| buffers.map(parse).transpose()).await?
    }

    async fn read_with<B, T: Send + 'static>(
        &self,
        key: &RecordKey,
        fetch: impl FnOnce(&DirectoryState, &RecordKey, Location) -> Result<(B, u64), ReadFailure> + Send + 'static,
        parse: impl FnOnce(B) -> Result<T> + Send + 'static,
    ) -> Option<T> {
        self.is_readable().await.then_some(())?;
        let directory = self.directories.iter().find(|directory| directory.find(key).is_some())?;
        if self.hidden.lock().iter().any(|urls| urls.as_ref().is_none_or(|urls| urls.contains(&*key.object.url))) {
            return None;
        }
        directory.read(key, fetch, parse).await
    }

    /// Queues a record of approximately `bytes` for writing in the background, if the admission rules for `reason`
    /// allow it. Returns whether the record was queued. The record is the concatenation of the buffers that `parts`
    /// returns.
    ///
    /// `is_wanted` makes the final decision, and its argument says whether the record is already stored or queued. It
    /// runs under the index's lock, so no invalidation can intervene.
    pub fn write(
        &self,
        key: &RecordKey,
        bytes: u64,
        reason: WriteReason,
        is_wanted: impl FnOnce(bool) -> bool,
        parts: impl FnOnce() -> Result<Vec<Buffer>> + Send + 'static,
    ) -> bool {
        let Some(directory) = self.directory_of(key).filter(|directory| directory.accepts(key, bytes)) else { return false };
        // A record that is already stored or queued needs no admission check, so its load is not tracked.
        let is_known = self.has_or_expects(key);
        let is_worth_it = match reason {
            WriteReason::Loaded => !is_known && self.admits(key, bytes, directory),
            WriteReason::Reused => !is_known && self.budget.take(bytes),
            WriteReason::Improved => self.budget.take(bytes),
            WriteReason::Leaving => !is_known,
        };
        is_worth_it && directory.write(key, bytes, is_wanted, Box::new(parts))
    }

    /// Returns whether the write queue of any healthy directory is over its limit.
    pub fn is_busy(&self) -> bool {
        self.directories.iter().any(|directory| directory.is_on() && directory.is_busy())
    }

    /// Registers a callback that reports whether a record is in use in memory. Such records are kept on disk, although
    /// the disk cache sees no reads of them.
    pub fn keep_in_use(&self, in_use: impl Fn(&RecordKey) -> bool + Clone + Send + Sync + 'static) {
        for directory in &self.directories {
            directory.keep_in_use(Box::new(in_use.clone()));
        }
    }

    /// Pins or unpins a record. A pinned record is not evicted, and may be pinned before it is written. The caller must
    /// limit the pinned bytes: beyond half of the capacity, pinned records may be evicted too.
    pub fn set_pinned(&self, key: &RecordKey, is_pinned: bool) {
        for directory in &self.directories {
            let mut pins = directory.pins();
            if is_pinned {
                pins.insert(key.clone());
            } else {
                pins.remove(key);
            }
        }
    }

    pub fn is_pinned(&self, key: &RecordKey) -> bool {
        self.directories.first().is_some_and(|directory| directory.pins().contains(key))
    }

    /// Returns the healthy directory to which a new record is written. All chunks of a row group go to the same
    /// directory.
    fn directory_of(&self, key: &RecordKey) -> Option<&Arc<Directory>> {
        let row_group = match key.part {
            RecordPart::Footer => u64::from(u32::MAX),
            RecordPart::Chunk { row_group, .. } => row_group.into(),
        };
        let on: Vec<_> = self.directories.iter().filter(|directory| directory.is_on()).collect();
        let hash = xxh3_64(key.object.url.as_bytes()).wrapping_add(row_group);
        on.get((hash % (on.len() as u64).max(1)) as usize).copied()
    }

    /// Returns whether a newly loaded record should be written, and if so, counts its bytes against the write limit.
    fn admits(&self, key: &RecordKey, bytes: u64, directory: &Directory) -> bool {
        let RecordPart::Chunk { row_group, column } = key.part else {
            self.budget.take_anyway(bytes);
            return true;
        };
        let name = [xxh3_64(key.object.url.as_bytes()), key.object.footer, u64::from(row_group) << 32 | u64::from(column)];
        let hash = xxh3_64(&name.map(u64::to_le_bytes).concat());
        let has_room = directory.has_room();
        let is_worth_it = directory.index().uses.admits(hash, bytes, has_room);
        is_worth_it && self.budget.take(bytes)
    }

    /// Durably invalidates the matching objects, and calls `in_memory` to invalidate them in memory too. If `urls` is
    /// given, only those objects are examined. Returns the result of `in_memory`, together with an error if the objects
    /// may reappear after a restart.
    pub async fn forget<T>(
        &self,
        urls: Option<&[&str]>,
        matches: &(dyn Fn(&ObjectId) -> bool + Send + Sync),
        in_memory: impl FnOnce() -> T,
    ) -> (T, Result<()>) {
        let known = futures::future::join_all(self.directories.iter().map(|directory| directory.restored_in_time())).await;
        let forgotten = self.forget_known(urls, matches, in_memory);
        let written = futures::future::join_all(self.directories.iter().map(|directory| directory.write_tombstones())).await;
        let message = "disk: a directory could not be opened when this server began: what it holds may be found after a restart";
        let missing = if self.missing == 0 { Ok(()) } else { Err(Error::new(ErrorKind::Unavailable, message)) };
        (forgotten, known.into_iter().chain(written).chain([missing]).collect())
    }

    /// Invalidates objects in two steps: first in the memory cache, and then in the disk cache's indexes.
    ///
    /// The first step may take a second, so it holds none of the disk cache's locks. That is safe for two reasons. Disk reads
    /// of the objects are treated as misses until both steps are done. And if a record is written during the first step, the
    /// second step removes it.
    fn forget_known<T>(
        &self,
        urls: Option<&[&str]>,
        matches: &(dyn Fn(&ObjectId) -> bool + Send + Sync),
        in_memory: impl FnOnce() -> T,
    ) -> T {
        let own = urls.map(|urls| urls.iter().map(|&url| url.to_owned()).collect());
        self.hidden.lock().push(own.clone());
        let forgotten = in_memory();
        let mut indexes: Vec<_> = self.directories.iter().map(|directory| (directory, directory.index())).collect();
        // Increment only after invalidating memory, so that a caller who sees the new count finds no invalidated data
        // there.
        self.forget_count.fetch_add(1, Ordering::Release);
        for (directory, index) in &mut indexes {
            directory.unwritten().extend(index.forget(urls, matches));
        }
        let mut hidden = self.hidden.lock();
        hidden.iter().position(|urls| *urls == own).map(|at| hidden.swap_remove(at));
        forgotten
    }

    /// Returns whether any invalidation is not yet known to be on the device.
    pub fn has_pending_tombstones(&self) -> bool {
        self.directories.iter().any(|directory| !directory.unwritten().is_empty())
    }

    /// Retries writing tombstones whose earlier write failed or was cancelled. Errors are ignored, because the tombstones
    /// stay pending.
    pub async fn retry_tombstones(&self) {
        futures::future::join_all(self.directories.iter().map(|directory| directory.write_tombstones())).await;
    }

    /// Returns the maximum total bytes of all files: the configured capacity, reduced if the devices have less space.
    pub fn capacity_bytes(&self) -> u64 {
        self.directories.iter().map(|directory| directory.room().capacity_bytes()).sum()
    }

    /// Returns the bytes of configured capacity for which the devices have no space.
    pub fn shortfall_bytes(&self) -> u64 {
        self.directories.iter().map(|directory| directory.room().shortfall_bytes()).sum()
    }

    /// Returns the number of invalidations so far. If two calls return the same number, nothing was invalidated between
    /// them.
    pub fn forget_count(&self) -> u64 {
        self.forget_count.load(Ordering::Acquire)
    }

    /// Waits until all queued records are durably on disk.
    pub async fn flush(&self) {
        futures::future::join_all(self.directories.iter().map(|directory| directory.flush())).await;
    }

    /// Writes all pending tombstones and queued records, and then unlocks the directories for other processes.
    pub async fn close(&self) {
        self.retry_tombstones().await;
        futures::future::join_all(self.directories.iter().map(|directory| directory.close())).await;
    }

    /// Waits until the indexes of all segments that earlier processes wrote have been loaded.
    pub async fn restored(&self) {
        futures::future::join_all(self.directories.iter().map(|directory| directory.restored())).await;
    }

    /// Returns the usage statistics, summed over all directories.
    pub fn usage(&self) -> DiskUsage {
        let mut usage =
            DiskUsage { capacity_bytes: self.capacity_bytes(), directories_off: self.missing, ..DiskUsage::default() };
        for directory in &self.directories {
            let index = directory.index();
            usage.bytes += index.segment_bytes();
            usage.records += index.records();
            drop(index);
            usage.directories_off += u64::from(!directory.is_on());
        }
        usage
    }
}

/// Opens a directory on a dedicated thread. If that takes longer than `patience`, fails and abandons the thread.
fn open_within(
    patience: Duration,
    files: Files,
    capacity_bytes: u64,
    budget: &Arc<WriteBudget>,
    memory: &Arc<Memory>,
    metrics: &Arc<Metrics>,
) -> Result<Arc<Directory>> {
    let path = files.directory().display().to_string();
    let (budget, memory, metrics, runtime) = (Arc::clone(budget), Arc::clone(memory), Arc::clone(metrics), Handle::current());
    let (sender, opened) = mpsc::channel();
    std::thread::spawn(move || {
        let _entered = runtime.enter();
        // If the caller has timed out, sending fails and the directory is dropped.
        let _ = sender.send(Directory::open(files, capacity_bytes, budget, &memory, &metrics));
    });
    let late = |_| Error::new(ErrorKind::Unavailable, format!("disk: {path}: it cannot be opened within {patience:?}"));
    opened.recv_timeout(patience).map_err(late).flatten()
}
