//! One cache directory: restoring its segments at startup, reading records, queueing writes, and persisting
//! invalidations.

use std::collections::HashSet;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::StreamExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Runtime;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinError;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::directory_state::{DirectoryState, InUse, ReadFailure, remove_all};
use super::erase::{self, UrlMatcher};
use super::files::Files;
use super::health::Health;
use super::index::{Index, Location};
use super::refreshed::StoredRefreshes;
use super::room::Room;
use super::segment::{self, Record};
use super::tombstones::{self, ForgottenObjects, Tombstone, TombstoneFile};
use super::uses::SegmentUses;
use super::write_limit::WriteBudget;
use super::writer::{Command, RecordParts, WriteRequest, Writer, WriterProgress};
use super::{RecordKey, RecordPart};
use crate::memory::{DiskAdmission, Memory};

/// Maximum size of a segment in bytes. Directories with a small capacity use smaller segments.
pub(crate) const MAX_SEGMENT_BYTES: u64 = 64 << 20;
/// Minimum number of full segments that fit in a directory's capacity.
pub(crate) const MIN_SEGMENTS: u64 = 32;
/// Minimum number of records that must fit in a directory. A record larger than the capacity divided by this is not
/// written.
const MIN_LARGEST_RECORDS: u64 = 4;
/// The index of a new segment is assumed to need `1 / INDEX_SHARE` of the memory capacity when checking whether there is room
/// for that segment.
const INDEX_SHARE: u64 = 16;
/// Maximum number of threads that read from a directory. These threads do the blocking waits for the device.
const READERS: usize = 8;
/// Maximum number of segment indexes that are read concurrently at startup.
const INDEXES_AT_A_TIME: usize = 4;
/// Maximum number of bytes queued for writing.
const MAX_QUEUED_BYTES: u64 = 64 << 20;
/// Queued writes may hold at most `1 / MAX_QUEUED_SHARE` of the memory limit, because a hung disk never releases that memory.
const MAX_QUEUED_SHARE: u64 = 8;
/// Base timeout of a read. Large records get more time, according to `MIN_BYTES_PER_SECOND`.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// A read's timeout grows by one second for this many bytes. A slower device is of no use as a cache.
const MIN_BYTES_PER_SECOND: u64 = 20 << 20;
/// Number of steps into which a read's timeout is divided. A pause of the whole process uses up only one step, so the
/// pause is not blamed on the device.
const READ_STEPS: u32 = 10;
/// If the write queue is full and the writer makes no progress for this long, that counts as a failed write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for each step of an invalidation that waits for the disk.
const FORGET_TIMEOUT: Duration = Duration::from_secs(10);

/// A cache directory that this process has locked for its exclusive use.
pub(super) struct Directory {
    state: Arc<DirectoryState>,
    queue: mpsc::Sender<Command>,
    progress: Arc<WriterProgress>,
    /// Number of reads that have finished, successfully or not.
    finished_reads: Arc<AtomicU64>,
    threads: DiskThreads,
    /// The ids of the erasures that earlier processes applied to this directory. `None` if those processes left no
    /// segment.
    pub(super) erased_before: Option<HashSet<u64>>,
    /// The refreshes that the last process stored in this directory. `None` if it stored neither refreshes nor segments.
    pub(super) refreshed_before: Option<StoredRefreshes>,
    /// Whether the indexes of the segments that earlier processes wrote have been loaded.
    restored: watch::Sender<bool>,
    /// Tombstones of invalidated objects that are not yet on the device. Each invalidation writes all pending
    /// tombstones.
    unwritten: Mutex<Vec<Tombstone>>,
    /// Serializes writes to the tombstone file, and is held across an await. The guard moves to the I/O thread, so that the
    /// lock is not released early if the caller is cancelled or times out.
    writing_tombstones: Arc<tokio::sync::Mutex<()>>,
}

/// A dedicated thread pool for file operations, which may hang.
struct DiskThreads(Option<Runtime>);

impl DiskThreads {
    fn new() -> io::Result<Self> {
        let threads = tokio::runtime::Builder::new_current_thread().max_blocking_threads(READERS).thread_name("disk").build()?;
        Ok(Self(Some(threads)))
    }

    /// Runs `work` on one of the pool's threads. If the future is dropped before `work` has started, `work` never runs.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
        let threads = self.0.as_ref().expect("taken out on drop only");
        AbortOnDropHandle::new(threads.spawn_blocking(work)).await
    }
}

impl Drop for DiskThreads {
    fn drop(&mut self) {
        // Shut down without waiting, because a thread may be stuck on a hung device.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Directory {
    /// Opens a directory, creating it if necessary. The indexes of existing segments are loaded in the background.
    pub(super) fn open(
        files: Files,
        capacity_bytes: u64,
        budget: Arc<WriteBudget>,
        memory: &Arc<Memory>,
        metrics: &Arc<Metrics>,
    ) -> Result<Arc<Self>> {
        let path = files.directory().display().to_string();
        let failed = |error: io::Error| Error::new(ErrorKind::Unavailable, format!("disk: {path}: {error}"));
        files.create_directory().map_err(failed)?;
        let lock = files.lock().map_err(failed)?;
        let lock = lock.ok_or_else(|| Error::invalid(format!("disk: {path}: another server uses it")))?;
        let forgotten = match tombstones::read(&files) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                flightcache_base::log!(warn, directory = path, %error, "the tombstones are damaged, so it is not known what was \
                    evicted: all segments are removed");
                remove_all(&files).map_err(failed)?;
                ForgottenObjects::default()
            }
            read => read.map_err(failed)?,
        };

        let mut segments = Vec::new();
        for (name, bytes) in files.list().map_err(failed)? {
            match segment::number(&name) {
                Some(number) => segments.push((number, bytes)),
                // Remove a file that an earlier process did not finish writing.
                None if name.ends_with(".partial") => files.remove(&name).map_err(failed)?,
                None => {}
            }
        }
        segments.sort_unstable();
        // New records need higher numbers than any existing or invalidated record. Numbering starts at `next_segment << 32`.
        // This starting number is high enough, because no earlier process has assigned as many as 2^32 numbers.
        let after_forgotten = forgotten.end().div_ceil(1 << 32).min(u32::MAX.into()) as u32;
        let next_segment = segments.last().map_or(0, |(number, _)| number + 1).max(after_forgotten);
        let next_record = u64::from(next_segment) << 32;
        let room = Room::new(capacity_bytes);
        room.measure(&files, segments.iter().map(|(_, bytes)| bytes).sum());
        let mut index = Index::new(next_record, SegmentUses::new(DiskAdmission::new(room.capacity_bytes())));
        let mut left_bytes = room.capacity_bytes().saturating_sub(room.segment_bytes());
        for &(number, bytes) in segments.iter().rev() {
            if bytes <= left_bytes {
                left_bytes -= bytes;
                index.add_unread_segment(number, bytes);
            } else {
                // The segment does not fit, because the capacity has shrunk since it was written.
                left_bytes = 0;
                files.remove(&segment::name(number)).map_err(failed)?;
            }
        }

        let erased_before = (!segments.is_empty()).then(|| erase::read_applied(&files));
        let refreshed_before = super::refreshed::read(&files, !segments.is_empty());
        let state = Arc::new(DirectoryState {
            tombstones: TombstoneFile::default(),
            files,
            room,
            index: Mutex::new(index),
            reads: Health::default(),
            writes: Health::default(),
            budget,
            memory: Arc::clone(memory),
            metrics: Arc::clone(metrics),
            in_use: OnceLock::new(),
            pins: Mutex::default(),
            lock: Mutex::new(lock),
        });
        let (queue, commands) = mpsc::channel();
        let progress = Arc::new(WriterProgress::new());
        let writer = Writer::new(&state, next_segment, &progress);
        std::thread::Builder::new().name("disk-writer".to_owned()).spawn(move || writer.run(&commands)).map_err(failed)?;
        let threads = DiskThreads::new().map_err(failed)?;
        let (finished_reads, restored) = (Arc::default(), watch::channel(false).0);
        let (unwritten, writing_tombstones) = Default::default();
        let directory = Arc::new(Self {
            state,
            queue,
            progress,
            finished_reads,
            threads,
            erased_before,
            refreshed_before,
            restored,
            unwritten,
            writing_tombstones,
        });
        tokio::spawn(Arc::clone(&directory).restore(forgotten));
        Ok(directory)
    }

    /// Loads the indexes of all existing segments, newest first.
    async fn restore(self: Arc<Self>, forgotten: ForgottenObjects) {
        let started = std::time::Instant::now();
        let mut segments: Vec<u32> = self.state.index().segments().map(|(number, _)| number).collect();
        segments.reverse();
        let all = segments.len();
        let read = |number: u32| {
            let state = Arc::clone(&self.state);
            let read = self.threads.run(move || segment::read_index(&state.files, number));
            async move { (number, read.await.unwrap_or_else(|panic| Err(io::Error::other(panic)))) }
        };
        let mut indexes = futures::stream::iter(segments).map(read).buffered(INDEXES_AT_A_TIME);
        while let Some((number, records)) = indexes.next().await {
            let error = match records.map(|records| self.restore_segment(number, records, &forgotten)) {
                Ok(true) => continue,
                Ok(false) => io::Error::other("memory has no room for its index"),
                Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => error,
                // Keep the segment, because a later start may be able to read it. Until then it occupies space, and is
                // evicted like any other segment.
                Err(error) => {
                    flightcache_base::log!(warn, directory = %self.path().display(), number, %error, "a segment cannot be read");
                    continue;
                }
            };
            flightcache_base::log!(warn, directory = %self.path().display(), number, %error, "a segment is removed");
            let state = Arc::clone(&self.state);
            let removed = self.threads.run(move || segment::remove(&state.files, number)).await;
            if matches!(removed, Ok(Ok(()))) {
                self.index().remove_segment(number, &[]);
            }
        }
        let records = self.state.index().records();
        let elapsed_ms = started.elapsed().as_millis() as u64;
        flightcache_base::log!(info, directory = %self.path().display(), segments = all, records, elapsed_ms, "disk cache restored");
        self.restored.send_replace(true);
    }

    /// Adds the records of an existing segment to the index, except those that were invalidated. Returns `false` and
    /// adds nothing if memory has no room for their index entries.
    fn restore_segment(&self, number: u32, mut records: Vec<Record>, forgotten: &ForgottenObjects) -> bool {
        let first_record = records.iter().map(|record| record.number).min().unwrap_or(0);
        records.retain(|record| !forgotten.has(record));
        let charge = self.state.memory.charge_resident(Index::overhead_bytes(&records));
        let has_room = self.state.memory.has_room_for_entries(0);
        if has_room {
            self.index().restore(number, first_record, &records, charge);
        }
        has_room
    }

    /// Waits until the indexes of the segments that earlier processes wrote have been loaded.
    pub(super) async fn restored(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.restored.subscribe().wait_for(|restored| *restored).await;
    }

    fn path(&self) -> &Path {
        self.state.files.directory()
    }

    pub(super) fn room(&self) -> &Room {
        &self.state.room
    }

    /// Locks and returns the in-memory index of the directory's records.
    pub(super) fn index(&self) -> MutexGuard<'_, Index> {
        self.state.index()
    }

    /// Returns whether there is disk space for another segment besides the one being written, and memory for that
    /// segment's index.
    pub(super) fn has_room(&self) -> bool {
        let (state, memory) = (&self.state, &self.state.memory);
        let is_free = self.index().segment_bytes() + 2 * state.room.segment_bytes() <= state.room.capacity_bytes();
        is_free && memory.has_room_for_entries(memory.capacity_bytes() / INDEX_SHARE)
    }

    /// Returns the location of a record, or `None` if the record is not in the index or reads are suspended after
    /// failures.
    pub(super) fn find(&self, key: &RecordKey) -> Option<Location> {
        self.index().get(key).filter(|_| self.state.reads.is_on())
    }

    /// Returns whether the directory is healthy: neither reads nor writes are suspended after failures.
    pub(super) fn is_on(&self) -> bool {
        self.state.reads.is_on() && self.state.writes.is_on()
    }

    /// Reads a record by running `fetch` and then `parse` on one of the disk's threads. `fetch` also returns the number
    /// of bytes that it read. Any failure is treated as a miss, and returns `None`.
    pub(super) async fn read<B, T: Send + 'static>(
        &self,
        key: &RecordKey,
        fetch: impl FnOnce(&DirectoryState, &RecordKey, Location) -> Result<(B, u64), ReadFailure> + Send + 'static,
        parse: impl FnOnce(B) -> Result<T> + Send + 'static,
    ) -> Option<T> {
        let location = self.index().touch(key)?;
        let (state, of_key, finished) = (Arc::clone(&self.state), key.clone(), Arc::clone(&self.finished_reads));
        let read = self.threads.run(move || {
            let fetched = fetch(&state, &of_key, location);
            finished.fetch_add(1, Ordering::Relaxed);
            let (fetched, bytes) = fetched?;
            parse(fetched).map(|value| (value, bytes)).map_err(|error| ReadFailure::Damaged(error.message))
        });
        let finished_before = self.finished_reads.load(Ordering::Relaxed);
        let patience = READ_TIMEOUT + Duration::from_secs(u64::from(location.bytes) / MIN_BYTES_PER_SECOND);
        let failure = match timeout_in_steps(patience, read).await {
            Ok(Ok(Ok((value, bytes)))) => {
                if self.state.reads.succeeded() {
                    flightcache_base::log!(info, directory = %self.path().display(), "the disk cache directory can be read from \
                        again");
                }
                self.state.metrics.disk_read_bytes.inc_by(bytes);
                return Some(value);
            }
            Ok(Ok(Err(failure))) => failure,
            Ok(Err(panic)) => ReadFailure::Damaged(panic.to_string()),
            // Other reads finished meanwhile, so the device is busy and not broken.
            Err(_) if self.finished_reads.load(Ordering::Relaxed) != finished_before => return None,
            Err(_) => ReadFailure::Io(io::Error::new(io::ErrorKind::TimedOut, format!("nothing was read within {patience:?}"))),
        };
        let (directory, url) = (self.path().display(), &*key.object.url);
        match failure {
            // The record's segment was evicted during the read.
            ReadFailure::Io(error) if error.kind() == io::ErrorKind::NotFound && !self.index().has_segment(location.segment) => {}
            ReadFailure::Io(error) => {
                self.state.metrics.disk_errors.with_label_values(&["read"]).inc();
                if error.kind() == io::ErrorKind::NotFound {
                    self.index().remove_at(key, location);
                }
                if let Some(pause) = self.state.reads.failed() {
                    flightcache_base::log!(error, %directory, %error, ?pause, "disk cache reads keep failing: the store is asked \
                        instead");
                }
            }
            // The record was erased during the read.
            ReadFailure::Damaged(_) if self.index().get(key).is_none() => {}
            ReadFailure::Damaged(error) => {
                self.state.metrics.disk_errors.with_label_values(&["damaged"]).inc();
                self.index().remove_at(key, location);
                flightcache_base::log!(warn, %directory, url, error, "a damaged record is dropped from the disk cache");
            }
        }
        None
    }

    /// Returns whether a record of approximately `bytes` can be queued for writing now. Footers are small, and are
    /// accepted until the queue reaches twice its usual limit.
    pub(super) fn accepts(&self, key: &RecordKey, bytes: u64) -> bool {
        let largest = (self.room().capacity_bytes() / MIN_LARGEST_RECORDS).min(u32::MAX.into());
        if bytes > largest || !self.state.writes.is_on() {
            return false;
        }
        if self.is_busy() && self.progress.since_last() > WRITE_TIMEOUT {
            let directory = self.path().display();
            if let Some(pause) = self.state.writes.failed() {
                flightcache_base::log!(error, %directory, ?pause, "nothing was written for too long, so the disk cache pauses \
                    writes: nothing more is accepted for a while");
            }
        }
        let share = if key.part == RecordPart::Footer { 2 } else { 1 };
        self.progress.queued_bytes() <= share * self.max_queued_bytes()
    }

    /// Returns whether the write queue is over its limit.
    pub(super) fn is_busy(&self) -> bool {
        self.progress.queued_bytes() > self.max_queued_bytes()
    }

    fn max_queued_bytes(&self) -> u64 {
        MAX_QUEUED_BYTES.min(self.state.memory.limit_bytes() / MAX_QUEUED_SHARE)
    }

    /// Queues a record of approximately `bytes` for the writer thread, if `is_wanted` returns `true`. The argument of
    /// `is_wanted` says whether the record is already stored or queued. Returns whether the record was queued.
    pub(super) fn write(&self, key: &RecordKey, bytes: u64, is_wanted: impl FnOnce(bool) -> bool, parts: RecordParts) -> bool {
        // Queue under the index's lock, so that records are written in the order of their numbers, and never after
        // being invalidated.
        let mut index = self.index();
        if !is_wanted(index.has_or_expects(key)) {
            return false;
        }
        self.progress.queue(bytes);
        let number = index.expect(key.clone());
        let is_sent = self.queue.send(Command::Write(WriteRequest { key: key.clone(), number, parts, bytes })).is_ok();
        if !is_sent {
            index.abandon(key, number);
        }
        is_sent
    }

    /// Registers the callback that reports whether a record is in use in memory. Such records are kept when their
    /// segment is evicted.
    pub(super) fn keep_in_use(&self, in_use: InUse) {
        // The cache sets the callback only once, so a second call can be ignored.
        let _ = self.state.in_use.set(in_use);
    }

    pub(super) fn pins(&self) -> MutexGuard<'_, HashSet<RecordKey>> {
        self.state.pins()
    }

    /// Finishes the open segment, so that all records written so far survive a crash.
    pub(super) async fn flush(&self) {
        let (done, finished) = oneshot::channel();
        if self.queue.send(Command::Finish(done)).is_ok() {
            // Fails only if the writer panicked.
            let _ = finished.await;
        }
    }

    /// Asks the writer thread to erase the bytes of invalidated records whose URLs match, and then to store the ids of
    /// the applied erasures. Waits for the result.
    pub(super) async fn erase(&self, matches: UrlMatcher, applied: Vec<u64>) -> Result<()> {
        let (done, finished) = oneshot::channel();
        // A send error can be ignored: if the writer thread has ended, `done` is dropped, which the receiver sees as an error.
        let _ = self.queue.send(Command::Erase { matches, applied, done });
        let erased = finished.await.unwrap_or_else(|_| Err(io::Error::other("it is closed")));
        erased.map_err(|error| Error::internal(format!("disk: {}: {error}", self.path().display())))
    }

    /// Finishes the queued writes, stops the writer, and unlocks the directory for other processes.
    pub(super) async fn close(&self) {
        let (done, finished) = oneshot::channel();
        if self.queue.send(Command::Close(done)).is_ok() {
            let _ = finished.await;
        }
        if let Err(error) = self.state.lock.lock().unlock() {
            flightcache_base::log!(warn, directory = %self.path().display(), %error, "the disk cache directory cannot be \
                unlocked: it stays locked until this process ends");
        }
    }

    /// Waits until the indexes of existing segments have been loaded. Fails after `FORGET_TIMEOUT`.
    pub(super) async fn restored_in_time(&self) -> Result<()> {
        let restored = timeout(FORGET_TIMEOUT, self.restored()).await;
        restored.map_err(|_| self.may_return(&format!("its index was not loaded within {FORGET_TIMEOUT:?}")))
    }

    /// Writes all pending tombstones to the device, so that invalidated records do not reappear after a restart.
    pub(super) async fn write_tombstones(&self) -> Result<()> {
        let late = |_| self.may_return(&format!("nothing was written within {FORGET_TIMEOUT:?}"));
        // Take the lock before checking for pending tombstones. Another task may be writing this caller's tombstones right now,
        // and this call must not return until they are on disk.
        let writing = timeout(FORGET_TIMEOUT, Arc::clone(&self.writing_tombstones).lock_owned()).await.map_err(late)?;
        let tombstones = self.unwritten().clone();
        let count = tombstones.len();
        if count > 0 {
            let (state, first_record) = (Arc::clone(&self.state), self.index().first_record());
            // The guard moves into the closure, so a hung write blocks only one thread.
            let append = self.threads.run(move || {
                state.recreate_if_removed()?;
                state.tombstones.append(&state.files, tombstones, first_record).map(|()| writing)
            });
            let appended = timeout(FORGET_TIMEOUT, append).await.map_err(late)?;
            let _writing = appended.map_err(|panic| self.may_return(&panic))?.map_err(|error| self.may_return(&error))?;
            self.unwritten().drain(..count);
        }
        if self.index().has_unread() {
            return Err(self.may_return(&"a segment could not be read, or not removed"));
        }
        Ok(())
    }

    /// Replaces the file that lists the refreshed URLs. This uses the same lock and the same timeout as writing tombstones.
    pub(super) async fn write_refreshed(&self, refreshes: &(dyn Fn() -> StoredRefreshes + Sync)) {
        let write = async {
            let writing = Arc::clone(&self.writing_tombstones).lock_owned().await;
            let state = Arc::clone(&self.state);
            let refreshes = refreshes();
            self.threads.run(move || super::refreshed::write(&state.files, refreshes).map(|()| drop(writing))).await?
        };
        if let Err(error) = timeout(FORGET_TIMEOUT, write).await.unwrap_or_else(|late| Err(late.into())) {
            flightcache_base::log!(warn, directory = %self.path().display(), %error, "a refresh was not recorded on disk, and \
                may not outlast a restart");
        }
    }

    fn may_return(&self, cause: &dyn Display) -> Error {
        let directory = self.path().display();
        Error::new(ErrorKind::Unavailable, format!("disk: {directory}: invalidated data may be found after a restart: {cause}"))
    }

    pub(super) fn unwritten(&self) -> MutexGuard<'_, Vec<Tombstone>> {
        self.unwritten.lock()
    }
}

async fn timeout_in_steps<T>(patience: Duration, work: impl Future<Output = T>) -> Result<T, Elapsed> {
    let mut work = std::pin::pin!(work);
    for _ in 1..READ_STEPS {
        if let Ok(done) = timeout(patience / READ_STEPS, &mut work).await {
            return Ok(done);
        }
    }
    timeout(patience / READ_STEPS, work).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_process_takes_one_step() {
        let paused_read = async {
            tokio::time::advance(5 * READ_TIMEOUT).await;
            tokio::time::sleep(READ_TIMEOUT / 2).await;
        };
        assert!(timeout_in_steps(READ_TIMEOUT, paused_read).await.is_ok());
        assert!(timeout_in_steps(READ_TIMEOUT, tokio::time::sleep(2 * READ_TIMEOUT)).await.is_err());
    }
}
