//! The *spool* is a temporary local copy of the bytes that a write has uploaded. The bytes cannot be cached directly, because
//! cache keys include the object's version, which is known only after the commit.
//!
//! The first bytes stay in memory, and the rest go to an anonymous temporary file. A failure of the spool never fails the
//! write.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flightcache_engine::chunks::Tier;
use flightcache_proto::{Error, Result};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;

use crate::fill::Filler;

/// Minimum free bytes that the temporary copy of a put leaves on its file system, which scratch shards and the disk tier may
/// share.
const MIN_FREE_BYTES: u64 = 256 << 20;

pub(super) struct Spool {
    /// The first bytes, each block with its offset.
    blocks: Vec<(u64, Bytes)>,
    in_memory: u64,
    file: Option<Arc<File>>,
    size: u64,
    max_size: u64,
    directory: PathBuf,
    memory_bytes: Arc<Semaphore>,
    file_bytes: Arc<Semaphore>,
    permits: Vec<OwnedSemaphorePermit>,
}

impl Filler {
    /// Creates the buffer for a temporary copy of an object being written. Its size limit is the most that the cluster would
    /// cache of one object, assuming that all nodes have this node's capacity.
    pub(super) fn spool(&self) -> Spool {
        let each_bytes =
            self.engine.store().tiers.room_for_written(Tier::Memory).max(self.engine.store().tiers.room_for_written(Tier::Disk));
        Spool {
            blocks: Vec::new(),
            in_memory: 0,
            file: None,
            size: 0,
            max_size: each_bytes * self.engine.peers().cluster().slot_map().nodes().len() as u64,
            directory: self
                .targets
                .config
                .get()
                .and_then(|(config, _)| config.data_directory.clone())
                .unwrap_or_else(std::env::temp_dir),
            memory_bytes: Arc::clone(&self.budget.spool_memory_bytes),
            file_bytes: Arc::clone(&self.budget.spool_file_bytes),
            permits: Vec::new(),
        }
    }
}

impl Spool {
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Appends a block and returns the spool, or drops the spool and returns `None` if there is no room for the block.
    pub(super) async fn push(mut self, block: Bytes) -> Option<Self> {
        let len = u32::try_from(block.len()).ok()?;
        let offset = self.size;
        self.size += u64::from(len);
        if self.size > self.max_size {
            return None;
        }
        if self.file.is_none()
            && let Ok(permit) = Arc::clone(&self.memory_bytes).try_acquire_many_owned(len)
        {
            self.permits.push(permit);
            self.blocks.push((offset, block));
            self.in_memory = self.size;
            return Some(self);
        }
        self.permits.push(Arc::clone(&self.file_bytes).try_acquire_many_owned(len).ok()?);
        let write = move || match self.write(&block, offset) {
            Ok(()) => Some(self),
            Err(error) => {
                flightcache_base::log!(warn, directory = %self.directory.display(), %error, "a written object is not cached: its spool file failed");
                None
            }
        };
        spawn_blocking(write).await.ok()?
    }

    fn write(&mut self, block: &[u8], offset: u64) -> io::Result<()> {
        let file = self.file.take().map_or_else(|| unnamed_file(&self.directory).map(Arc::new), Ok)?;
        let space = rustix::fs::fstatvfs(&*file)?;
        if space.f_bavail.saturating_mul(space.f_frsize) < MIN_FREE_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.insert(file).write_all_at(block, offset - self.in_memory)
    }

    /// Returns the bytes of `range` in order. The range must lie within the spool.
    pub(super) async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        let mut read = Vec::new();
        for (offset, block) in &self.blocks {
            let within = |at: u64| (at.saturating_sub(*offset) as usize).min(block.len());
            read.extend(Some(block.slice(within(range.start)..within(range.end))).filter(|bytes| !bytes.is_empty()));
        }
        let rest = range.start.saturating_sub(self.in_memory)..range.end.saturating_sub(self.in_memory);
        if let Some(file) = self.file.clone().filter(|_| !rest.is_empty()) {
            let bytes = spawn_blocking(move || {
                let mut bytes = vec![0; (rest.end - rest.start) as usize];
                file.read_exact_at(&mut bytes, rest.start).map(|()| bytes)
            });
            let bytes = bytes.await.unwrap_or_else(|panic| Err(io::Error::other(panic)));
            read.push(bytes.map_err(|e| Error::internal(format!("reading a spool file: {e}")))?.into());
        }
        Ok(read)
    }
}

fn unnamed_file(directory: &Path) -> io::Result<File> {
    let path = directory.join(format!(".flightcache-spool-{}", uuid::Uuid::new_v4().simple()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}
