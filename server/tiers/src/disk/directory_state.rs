//! The state of a cache directory that all its threads share: its files and its index. Also reads single records.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, OnceLock};

use arrow::buffer::{Buffer, MutableBuffer};
use flightcache_base::telemetry::metrics::Metrics;
use parking_lot::{Mutex, MutexGuard};

use super::RecordKey;
use super::files::Files;
use super::health::Health;
use super::index::{Index, Location};
use super::room::Room;
use super::segment;
use super::tombstones::{self, TombstoneFile};
use super::write_limit::WriteBudget;
use crate::memory::Memory;

/// A callback that reports whether a record's data is in use in memory.
pub(super) type InUse = Box<dyn Fn(&RecordKey) -> bool + Send + Sync>;

/// The state that the reader and writer threads of a directory share.
pub(super) struct DirectoryState {
    pub(super) files: Files,
    pub(super) room: Room,
    /// The in-memory index of the directory's records. It is locked to look up, add or invalidate records. An invalidation
    /// locks the indexes of all directories, in directory order.
    pub(super) index: Mutex<Index>,
    pub(super) tombstones: TombstoneFile,
    pub(super) reads: Health,
    pub(super) writes: Health,
    /// The write rate limit, which all directories share.
    pub(super) budget: Arc<WriteBudget>,
    pub(super) memory: Arc<Memory>,
    pub(super) metrics: Arc<Metrics>,
    /// Reports whether a record is in use in memory. The writer calls it before evicting the record's segment.
    pub(super) in_use: OnceLock<InUse>,
    /// The keys of the pinned records of all directories, including records that are not written yet. No other lock is
    /// taken while this lock is held.
    pub(super) pins: Mutex<HashSet<RecordKey>>,
    /// The lock file that keeps other processes out of the directory. This mutex is taken before any other lock.
    pub(super) lock: Mutex<File>,
}

/// The reason why reading a record failed.
pub(super) enum ReadFailure {
    Io(io::Error),
    /// The bytes that were read differ from the bytes that were written.
    Damaged(String),
}

impl DirectoryState {
    pub(super) fn pins(&self) -> MutexGuard<'_, HashSet<RecordKey>> {
        self.pins.lock()
    }

    /// Returns, for each segment with pinned records, the bytes needed to copy those records into another segment.
    pub(super) fn pinned_bytes(&self) -> HashMap<u32, u64> {
        let keys: Vec<RecordKey> = self.pins().iter().cloned().collect();
        let mut bytes = HashMap::new();
        for key in keys {
            if let Some(location) = self.index().get(&key) {
                *bytes.entry(location.segment).or_default() += segment::size_of_one(&key, location.bytes.into());
            }
        }
        bytes
    }

    pub(super) fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    /// Recreates the directory empty if it, or its lock file, was deleted externally. Fails if another server has
    /// locked the directory since.
    pub(super) fn recreate_if_removed(&self) -> io::Result<()> {
        let mut lock = self.lock.lock();
        if lock.metadata()?.nlink() > 0 {
            return Ok(());
        }
        self.files.create_directory()?;
        let new_lock = self.files.lock()?.ok_or_else(|| io::Error::other("another server uses it"))?;
        remove_all(&self.files)?;
        self.tombstones.close();
        self.index().clear();
        *lock = new_lock;
        flightcache_base::log!(warn, directory = %self.files.directory().display(), "the disk cache directory was recreated \
            because it was removed, and begins empty");
        Ok(())
    }

    /// Opens the file of a segment. The open segment has a temporary file name until it is finished.
    pub(super) fn segment_file(&self, segment: u32) -> io::Result<File> {
        if !self.index().has_segment(segment) {
            match self.files.open(&segment::partial_name(segment)) {
                // The segment was finished and renamed in the meantime.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                opened => return Ok(opened?.0),
            }
        }
        Ok(self.files.open(&segment::name(segment))?.0)
    }

    /// Reads a whole record, and verifies its checksum.
    pub(super) fn read(&self, key: &RecordKey, location: Location) -> Result<Buffer, ReadFailure> {
        let file = self.segment_file(location.segment).map_err(ReadFailure::Io)?;
        let mut bytes = MutableBuffer::from_len_zeroed(location.bytes as usize);
        self.files.read(&file, &mut bytes, location.position).map_err(ReadFailure::Io)?;
        if segment::checksum(key, [&*bytes]) != location.checksum {
            return Err(ReadFailure::Damaged("its checksum does not match".to_owned()));
        }
        Ok(bytes.into())
    }
}

/// Removes all segments, and then the tombstone file, which is needed as long as any segment remains.
pub(super) fn remove_all(files: &Files) -> io::Result<()> {
    for (name, _) in files.list()? {
        if segment::number(&name).is_some() {
            files.remove(&name)?;
        }
    }
    files.remove(tombstones::NAME)
}
