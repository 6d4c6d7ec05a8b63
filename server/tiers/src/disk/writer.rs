//! The thread that writes the segments of a directory, one after the other, and removes the coldest.
//!
//! 1. Records come through a queue, and are appended to the open segment. From then on they are found.
//! 2. It is finished when it is full or half a minute old. From then on its records are found after a crash as well.
//! 3. When a segment begins, there is room for it. If there will be none for the one after it, the coldest segments are to go:
//!    their records that were read lately, or are in memory, are copied into the new segment first. Once that is finished, they are removed.
//! 4. Pinned records are copied before those. A segment whose pinned records do not fit is spared, and so is one that is mostly in memory.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use arrow::buffer::Buffer;
use flightcache_proto::{Error, Result};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::directory_state::DirectoryState;
use super::index::{Index, Location};
use super::segment::{self, Record, SegmentWriter};
use super::uses::MAX_SPARED;
use super::{RecordKey, RecordPart};

/// A segment is finished after this time, full or not: what it holds is lost in a crash before that.
const MAX_AGE: Duration = Duration::from_secs(30);
/// One new segment replaces at most so many small ones by copying. Others are removed as they are.
const MAX_OUTGOING: usize = 1_024;
/// How long to wait for a record while no segment is open.
const LONG: Duration = Duration::from_hours(1);

/// What the writer is asked to do.
pub(super) enum Command {
    Write(WriteRequest),
    /// Finish the open segment, and tell.
    Finish(oneshot::Sender<()>),
    /// The same, and end.
    Close(oneshot::Sender<()>),
}

/// Makes the bytes of a record, in parts that follow each other.
pub(super) type RecordParts = Box<dyn FnOnce() -> Result<Vec<Buffer>> + Send>;

/// A record to be written.
pub(super) struct WriteRequest {
    pub(super) key: RecordKey,
    pub(super) number: u64,
    pub(super) parts: RecordParts,
    /// About as many as there are.
    pub(super) bytes: u64,
}

/// How far the writer is, for those who ask it.
pub(super) struct WriterProgress {
    queued_bytes: AtomicU64,
    /// When it last did something, in ms since it began.
    last_ms: AtomicU64,
    began: Instant,
}

impl WriterProgress {
    pub(super) fn new() -> Self {
        Self { queued_bytes: AtomicU64::new(0), last_ms: AtomicU64::new(0), began: Instant::now() }
    }

    pub(super) fn queue(&self, bytes: u64) {
        if self.queued_bytes.fetch_add(bytes, Ordering::Relaxed) == 0 {
            // It had nothing to do until now.
            self.was_at_it();
        }
    }

    pub(super) fn queued_bytes(&self) -> u64 {
        self.queued_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn since_last(&self) -> Duration {
        self.began.elapsed().saturating_sub(Duration::from_millis(self.last_ms.load(Ordering::Relaxed)))
    }

    fn done(&self, bytes: u64) {
        self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.was_at_it();
    }

    fn was_at_it(&self) {
        self.last_ms.store(self.began.elapsed().as_millis() as u64, Ordering::Relaxed);
    }
}

/// The state of that thread.
pub(super) struct Writer {
    directory: Arc<DirectoryState>,
    progress: Arc<WriterProgress>,
    next_segment: u32,
    open: Option<OpenSegment>,
}

struct OpenSegment {
    segment: SegmentWriter,
    since: Instant,
    /// Bytes there is room for.
    room: u64,
    /// Segments to be removed once this one is finished, with their records.
    outgoing: Vec<(u32, Vec<Record>)>,
}

/// Adds a record to a segment. Who looks for it finds it there from now on.
fn append(directory: &DirectoryState, open: &mut OpenSegment, key: &RecordKey, number: u64, parts: &[Buffer]) -> io::Result<()> {
    let segment = open.segment.number();
    let record = open.segment.append(key.clone(), number, parts)?;
    directory.metrics.disk_written_bytes.inc_by(record.bytes);
    directory.index().add_open(record, segment);
    Ok(())
}

impl Writer {
    pub(super) fn new(directory: &Arc<DirectoryState>, next_segment: u32, progress: &Arc<WriterProgress>) -> Self {
        Self { directory: Arc::clone(directory), progress: Arc::clone(progress), next_segment, open: None }
    }

    /// Works until nobody can ask for anything any more.
    pub(super) fn run(mut self, commands: &mpsc::Receiver<Command>) {
        loop {
            let wait = self.open.as_ref().map_or(LONG, |open| MAX_AGE.saturating_sub(open.since.elapsed()));
            match commands.recv_timeout(wait) {
                Ok(Command::Write(request)) => {
                    let bytes = request.bytes;
                    self.write(request);
                    self.progress.done(bytes);
                }
                Ok(Command::Finish(done)) => {
                    self.finish();
                    // Who asked may have left.
                    let _ = done.send(());
                }
                Ok(Command::Close(done)) => {
                    self.finish();
                    let _ = done.send(());
                    return;
                }
                Err(mpsc::RecvTimeoutError::Timeout) => self.finish(),
                Err(mpsc::RecvTimeoutError::Disconnected) => return self.finish(),
            }
        }
    }

    fn write(&mut self, request: WriteRequest) {
        let WriteRequest { key, number, parts, .. } = request;
        // It may have been forgotten since.
        if !self.directory.index().is_expected(&key, number) {
            return;
        }
        // A panic costs this record, and not all that come after it.
        let parts = std::panic::catch_unwind(AssertUnwindSafe(parts));
        let parts = match parts.unwrap_or_else(|_| Err(Error::internal("making its record panicked"))) {
            Ok(parts) => parts,
            Err(error) => {
                flightcache_base::log!(debug, url = &*key.object.url, %error, "not written to disk");
                return self.directory.index().abandon(&key, number);
            }
        };
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        if self.open.as_ref().is_some_and(|open| open.segment.size_with(&key, bytes) > open.room) {
            self.finish();
        }
        let directory = Arc::clone(&self.directory);
        let written = self.open_segment(&key, bytes).and_then(|open| append(&directory, open, &key, number, &parts));
        if let Err(error) = written {
            directory.index().abandon(&key, number);
            self.fail(&error);
        }
        if self.open.as_ref().is_some_and(|open| open.since.elapsed() >= MAX_AGE) {
            self.finish();
        }
    }

    /// The open segment, which has room for a record.
    fn open_segment(&mut self, key: &RecordKey, bytes: u64) -> io::Result<&mut OpenSegment> {
        if self.open.is_none() {
            self.directory.recreate_if_removed()?;
            let room = self.directory.segment_bytes.max(segment::size_of_one(key, bytes));
            // On the disk, and in memory for its index.
            self.remove_until(|index, capacity_bytes| {
                index.segment_bytes() + room <= capacity_bytes && self.directory.memory.has_room_for_entries(0)
            })?;
            let segment = SegmentWriter::create(&self.directory.files, self.next_segment)?;
            self.next_segment += 1;
            let mut open = OpenSegment { segment, since: Instant::now(), room, outgoing: Vec::new() };
            let copied = self.copy_outgoing(&mut open, bytes);
            self.open = Some(open);
            copied?;
        }
        self.open.as_mut().ok_or_else(|| io::Error::other("no segment is open"))
    }

    /// Removes segments until there is room: those with the fewest pinned bytes, and of those the coldest. Fails if one cannot be removed.
    fn remove_until(&self, is_enough: impl Fn(&Index, u64) -> bool) -> io::Result<()> {
        loop {
            if is_enough(&self.directory.index(), self.directory.capacity_bytes) {
                return Ok(());
            }
            let pinned = self.directory.pinned_bytes();
            let coldest = self.directory.index().uses.coldest_first().min_by_key(|(number, _)| pinned.get(number));
            let Some((number, _)) = coldest else { return Ok(()) };
            let records = segment::read_index(&self.directory.files, number).ok();
            self.remove(number, records.as_deref())?;
        }
    }

    /// Removes a segment, of which these are the records. One whose file cannot be removed stays: it takes its space.
    fn remove(&self, number: u32, records: Option<&[Record]>) -> io::Result<()> {
        self.directory.index().set_leaving(number, true);
        let removed = segment::remove(&self.directory.files, number);
        let mut index = self.directory.index();
        match (&removed, records) {
            (Ok(()), Some(records)) => index.remove_segment(number, records),
            (Ok(()), None) => index.remove_damaged_segment(number),
            (Err(error), _) => {
                index.set_leaving(number, false);
                flightcache_base::log!(warn, directory = %self.directory.files.directory().display(), number, %error, "a segment cannot be removed");
            }
        }
        removed
    }

    /// Copies what is of use out of the segments that are to make room for the next one. At most half of the new segment is for that,
    /// or three quarters for pinned records.
    fn copy_outgoing(&self, open: &mut OpenSegment, first_bytes: u64) -> io::Result<()> {
        let mut left = self.directory.index().segment_bytes() + open.room + self.directory.segment_bytes;
        if left <= self.directory.capacity_bytes {
            return Ok(());
        }
        let most = (open.room / 2).min(open.room.saturating_sub(first_bytes));
        let most_pinned = (open.room / 4 * 3).min(open.room.saturating_sub(first_bytes));
        let pinned = self.directory.pinned_bytes();
        let segments: Vec<(u32, u64)> = self.directory.index().uses.coldest_first().take(pinned.len() + MAX_OUTGOING).collect();
        let stale_at = self.directory.index().uses.stale_at();
        let in_memory = |record: &Record| self.directory.in_use.get().is_some_and(|ask| ask(&record.key));
        let mut spared = 0;
        for (number, bytes) in segments {
            if left <= self.directory.capacity_bytes {
                break;
            }
            if pinned.get(&number).is_some_and(|bytes| open.segment.size() + bytes > most_pinned) {
                self.directory.index().uses.spare(number);
                continue;
            }
            let Ok(records) = segment::read_index(&self.directory.files, number) else {
                self.remove(number, None)?;
                left -= bytes;
                continue;
            };
            let location_of = |record: &Record| {
                let location = self.directory.index().get(&record.key);
                location.filter(|location| (location.segment, location.position) == (number, record.position))
            };
            let resident = records.iter().filter(|record| location_of(record).is_some() && in_memory(record));
            if spared < MAX_SPARED && resident.map(|record| record.bytes).sum::<u64>() > bytes / 2 {
                spared += 1;
                self.directory.index().uses.spare(number);
                continue;
            }
            left -= bytes;
            // Pins first, then footers: without them, the chunks of their objects are no use.
            let mut ranked: Vec<_> = records.iter().map(|record| (self.directory.pins().contains(&record.key), record)).collect();
            ranked.sort_by_key(|(is_pinned, record)| (!is_pinned, record.key.part != RecordPart::Footer));
            for (is_pinned, record) in ranked {
                let in_use = |location: &Location| is_pinned || location.read_at > stale_at || in_memory(record);
                let Some(location) = location_of(record).filter(in_use) else { continue };
                if open.segment.size_with(&record.key, record.bytes) > if is_pinned { most_pinned } else { most } {
                    continue;
                }
                let Ok(bytes) = self.directory.read(&record.key, location) else { continue };
                let Some(copy) = self.directory.index().expect_copy(&record.key, location) else { continue };
                self.directory.budget.take_anyway(record.bytes);
                append(&self.directory, open, &record.key, copy, &[bytes])
                    .inspect_err(|_| self.directory.index().abandon(&record.key, copy))?;
            }
            open.outgoing.push((number, records));
        }
        Ok(())
    }

    /// Finishes the open segment, if there is one.
    fn finish(&mut self) {
        let Some(mut open) = self.open.take() else { return };
        {
            let index = self.directory.index();
            // What was forgotten since is not to be found after a restart.
            open.segment.retain(|record| index.has_open(record));
        }
        match open.segment.finish() {
            Ok(bytes) => {
                let charge = self.directory.memory.charge_resident(Index::overhead_bytes(open.segment.records()));
                self.directory.index().publish(open.segment.number(), open.segment.records(), bytes, charge);
                for (number, records) in open.outgoing {
                    // Where this fails, it is tried again before the next segment begins.
                    let _stays = self.remove(number, Some(&records));
                }
                if self.directory.writes.succeeded() {
                    flightcache_base::log!(info, directory = %self.directory.files.directory().display(), "written to again");
                }
            }
            Err(error) => {
                self.open = Some(open);
                self.fail(&error);
            }
        }
    }

    /// Gives up the open segment.
    fn fail(&mut self, error: &io::Error) {
        let directory = self.directory.files.directory().display();
        self.directory.metrics.disk_errors.with_label_values(&["write"]).inc();
        if let Some(open) = self.open.take() {
            let number = open.segment.number();
            self.directory.index().abandon_open();
            // It may have got its name before something failed.
            if segment::remove(&self.directory.files, number).is_err() {
                self.directory.index().add_unread_segment(number, open.room);
            }
        }
        if error.kind() == io::ErrorKind::StorageFull {
            // Others fill the device: this directory is to hold less.
            let bytes = self.directory.index().segment_bytes();
            let _stays = self.remove_until(|index, _| index.segment_bytes() < bytes.max(1));
        }
        flightcache_base::log!(warn, %directory, %error, "a segment could not be written");
        if let Some(pause) = self.directory.writes.failed() {
            flightcache_base::log!(error, %directory, ?pause, "writes keep failing: nothing is written for a while");
        }
    }
}
