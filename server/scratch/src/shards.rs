//! Stores this node's shards within its quota: in files, or in memory if the node has no directory. Reads and writes block.
//!
//! A shard is appended to, and then *sealed*, which makes it durable and readable. Its file has a record with the
//! [`ShardHeader`], followed by the frames of `stripe.rs`.
//!
//! A shard's `content` is locked while the shard is appended to or removed. `index` may be locked while `content` is held,
//! and is never held during I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::id::Id;
use crate::name::DatasetName;
use crate::stripe::{FRAME_BYTES, Framing};

const EXTENSION: &str = "shard";
/// Extension of an empty marker file next to a shard's file. A shard that has this marker is removed at the next startup.
const RETIRED_EXTENSION: &str = "retired";

pub(crate) type ShardKey = (DatasetName, Id);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ShardHeader {
    pub(crate) name: DatasetName,
    pub(crate) id: Id,
    pub(crate) content: Id,
    pub(crate) layout: Id,
    pub(crate) index: usize,
    /// Whether this is a data shard rather than a parity shard. Among plain copies, only the first counts as data.
    pub(crate) is_data: bool,
    /// The id of the node that uploaded the shard. That node knows whether the upload was committed.
    pub(crate) writer: String,
}

pub(crate) struct StoredShard {
    pub(crate) header: ShardHeader,
    /// Length of the header record in bytes, which is also the offset of the first block in the shard's file.
    header_bytes: u64,
    content: Mutex<Content>,
    is_sealed: AtomicBool,
    is_damaged: AtomicBool,
    is_retired: AtomicBool,
    /// Whether a manifest has ever listed this shard's data as committed. If this is set and the manifest no longer lists the
    /// data, the shard is obsolete and can be removed.
    pub(crate) was_committed: AtomicBool,
    /// Unix time in milliseconds at which the writer last sent data or confirmed that it is still uploading.
    pub(crate) heard_ms: AtomicU64,
}

#[derive(Default)]
struct Content {
    /// Bytes of this shard that are counted against the quota.
    bytes: u64,
    /// The shard's data if it is kept in memory, and empty if the shard has a file.
    ///
    /// Each full block and its checksum are separate buffers, because allocators would round their combined size up by a
    /// quarter.
    frames: Vec<Bytes>,
    is_removed: bool,
}

pub(crate) struct ShardStore {
    directory: Option<PathBuf>,
    capacity_bytes: u64,
    index: Mutex<Index>,
}

#[derive(Default)]
struct Index {
    shards: BTreeMap<ShardKey, Arc<StoredShard>>,
    /// The keys of the local shards that no manifest places on this node.
    unlisted: BTreeSet<ShardKey>,
    data_bytes: u64,
    stored_bytes: u64,
}

impl ShardHeader {
    pub(crate) fn key(&self) -> ShardKey {
        (self.name.clone(), self.id)
    }

    pub(crate) fn framing(&self) -> Framing {
        Framing { layout: self.layout, index: self.index }
    }
}

impl StoredShard {
    pub(crate) fn is_sealed(&self) -> bool {
        self.is_sealed.load(Ordering::Acquire)
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.is_sealed() && !self.is_damaged.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_damaged(&self) {
        self.is_damaged.store(true, Ordering::Relaxed);
    }
}

impl Index {
    fn get_or_insert(&mut self, header: ShardHeader, header_bytes: u64, now_ms: u64) -> Arc<StoredShard> {
        Arc::clone(self.shards.entry(header.key()).or_insert_with(|| {
            self.unlisted.insert(header.key());
            Arc::new(StoredShard {
                header,
                header_bytes,
                content: Mutex::default(),
                is_sealed: false.into(),
                is_damaged: false.into(),
                is_retired: false.into(),
                was_committed: false.into(),
                heard_ms: now_ms.into(),
            })
        }))
    }

    fn charge(&mut self, shard: &StoredShard, content: &mut Content, bytes: u64) {
        content.bytes += bytes;
        self.stored_bytes += bytes;
        self.data_bytes += if shard.header.is_data { bytes } else { 0 };
    }
}

impl ShardStore {
    /// Opens the shard store, and restores all completely written shards in `directory`, even if they exceed the quota.
    pub(crate) fn open(directory: Option<PathBuf>, capacity_bytes: u64, now_ms: u64) -> Result<Self> {
        if let Some(directory) = &directory {
            for marker in files::open_directory(directory, RETIRED_EXTENSION)? {
                files::remove(&marker.with_extension(EXTENSION));
                files::remove(&marker);
            }
        }
        let paths = directory.as_deref().map(|directory| files::open_directory(directory, EXTENSION)).transpose()?;
        let shards = Self { directory, capacity_bytes, index: Mutex::default() };
        for path in paths.unwrap_or_default() {
            let record = files::read_record::<ShardHeader>(&path)?;
            let Some((header, header_bytes)) = record.filter(|(header, _)| shards.path(header).as_ref() == Some(&path)) else {
                tracing::warn!(path = %path.display(), "removing a scratch shard whose header is damaged");
                files::remove(&path);
                continue;
            };
            let bytes = path.metadata().map_err(|e| files::failed(&path, &e))?.len().saturating_sub(header_bytes);
            let shard = shards.index.lock().get_or_insert(header, header_bytes, now_ms);
            shard.is_sealed.store(true, Ordering::Release);
            let mut content = shard.content.lock();
            shards.index.lock().charge(&shard, &mut content, bytes);
        }
        Ok(shards)
    }

    fn path(&self, header: &ShardHeader) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(format!("{}.{EXTENSION}", header.id)))
    }

    /// Appends `frames`, which start at `stripe`, to a shard, and seals the shard if `seal` is set. The first append must be
    /// at stripe 0.
    ///
    /// After an error the shard is unusable, but it counts against the quota until it is removed.
    pub(crate) fn append(&self, header: ShardHeader, stripe: u64, frames: &Bytes, seal: bool, now_ms: u64) -> Result<()> {
        let record = files::record(&header)?;
        let shard = self.index.lock().get_or_insert(header, record.len() as u64, now_ms);
        shard.heard_ms.store(now_ms, Ordering::Relaxed);
        let mut content = shard.content.lock();
        // Appends must arrive in order. Only a shard's last block may be shorter than a full block, so no data may follow a
        // short block.
        let is_next = stripe == content.bytes.div_ceil(FRAME_BYTES as u64)
            && (frames.is_empty() || content.bytes.is_multiple_of(FRAME_BYTES as u64));
        if content.is_removed || shard.is_sealed() || !is_next {
            return Err(Error::new(ErrorKind::Unavailable, "the shard's beginning was discarded"));
        }
        if shard.header.framing().blocks(stripe, frames).any(|block| block.is_none()) {
            return Err(Error::new(ErrorKind::Unavailable, "a block was damaged on its way"));
        }
        {
            let mut index = self.index.lock();
            if index.stored_bytes + frames.len() as u64 > self.capacity_bytes {
                let capacity = bytesize::ByteSize(self.capacity_bytes);
                let message = if content.bytes + frames.len() as u64 > self.capacity_bytes {
                    format!("its share of this put alone exceeds its scratch quota of {capacity}; raise --scratch-capacity")
                } else {
                    format!("its scratch quota of {capacity} is full; delete datasets, or raise --scratch-capacity")
                };
                return Err(Error::new(ErrorKind::ResourceExhausted, message));
            }
            index.charge(&shard, &mut content, frames.len() as u64);
        }
        if let Some(path) = self.path(&shard.header) {
            append_to_file(&path, (stripe == 0).then_some(&record), frames, seal).map_err(|e| files::failed(&path, &e))?;
        } else {
            // Copy the data, because it may be a slice that would keep a larger buffer alive.
            let pieces = frames.chunks(FRAME_BYTES).flat_map(|frame| frame.chunks(crate::stripe::BLOCK_BYTES));
            content.frames.extend(pieces.map(Bytes::copy_from_slice));
        }
        shard.is_sealed.store(seal, Ordering::Release);
        Ok(())
    }

    /// Reads blocks of a completely written shard with their checksums, which it does not verify. Returns fewer than `bytes`
    /// bytes if the shard's file is truncated, unreadable or missing.
    pub(crate) fn read(&self, shard: &StoredShard, stripe: u64, bytes: usize) -> Result<Bytes> {
        let mut frames = Vec::with_capacity(bytes);
        let Some(path) = self.path(&shard.header) else {
            let content = shard.content.lock();
            for piece in content.frames.iter().skip((stripe as usize).saturating_mul(2)).take(2 * bytes.div_ceil(FRAME_BYTES)) {
                frames.extend_from_slice(piece);
            }
            return Ok(frames.into());
        };
        match File::open(&path) {
            Ok(mut file) => {
                let offset = stripe.saturating_mul(FRAME_BYTES as u64).saturating_add(shard.header_bytes);
                if let Err(error) =
                    file.seek(SeekFrom::Start(offset)).and_then(|_| file.take(bytes as u64).read_to_end(&mut frames))
                {
                    tracing::warn!(path = %path.display(), %error, "cannot read a scratch shard");
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // Other errors, such as too many open files, do not mean that the shard is damaged.
            Err(error) => return Err(files::failed(&path, &error)),
        }
        Ok(frames.into())
    }

    /// Marks a shard as belonging to a replaced part, so that it is removed at the next startup.
    ///
    /// No manifest records this fact. Without the marker, the shard would look like part of an unfinished commit after a
    /// restart.
    pub(crate) fn retire(&self, shard: &StoredShard) {
        if !shard.is_retired.swap(true, Ordering::Relaxed)
            && let Some(path) = self.path(&shard.header)
            && let Err(error) = File::create(path.with_extension(RETIRED_EXTENSION))
        {
            tracing::warn!(path = %path.display(), %error, "cannot mark a scratch shard as replaced");
        }
    }

    pub(crate) fn remove(&self, shard: &StoredShard) {
        let mut content = shard.content.lock();
        let removed = std::mem::replace(&mut *content, Content { is_removed: true, ..Content::default() });
        if removed.is_removed {
            return;
        }
        if let Some(path) = self.path(&shard.header) {
            files::remove(&path);
            files::remove(&files::temporary(&path));
            files::remove(&path.with_extension(RETIRED_EXTENSION));
        }
        let mut index = self.index.lock();
        index.shards.remove(&shard.header.key());
        index.unlisted.remove(&shard.header.key());
        index.stored_bytes -= removed.bytes;
        index.data_bytes -= if shard.header.is_data { removed.bytes } else { 0 };
    }

    pub(crate) fn get(&self, key: &ShardKey) -> Option<Arc<StoredShard>> {
        self.index.lock().shards.get(key).cloned()
    }

    pub(crate) fn holds_intact(&self, key: &ShardKey) -> bool {
        self.get(key).is_some_and(|shard| shard.is_intact())
    }

    pub(crate) fn of(&self, name: &DatasetName) -> Vec<Arc<StoredShard>> {
        let index = self.index.lock();
        let from = index.shards.range((name.clone(), Id::default())..);
        from.take_while(|((of, _), _)| of == name).map(|(_, shard)| Arc::clone(shard)).collect()
    }

    pub(crate) fn set_listed(&self, key: ShardKey, is_listed: bool) {
        let mut index = self.index.lock();
        if is_listed {
            index.unlisted.remove(&key);
        } else if index.shards.contains_key(&key) {
            index.unlisted.insert(key);
        }
    }

    pub(crate) fn unlisted(&self) -> Vec<Arc<StoredShard>> {
        let index = self.index.lock();
        index.unlisted.iter().filter_map(|key| index.shards.get(key).cloned()).collect()
    }

    /// Returns the bytes of the data shards (including first copies), and the bytes of all shards.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let index = self.index.lock();
        (index.data_bytes, index.stored_bytes)
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.index.lock().stored_bytes)
    }
}

fn append_to_file(path: &Path, record: Option<&[u8]>, frames: &[u8], seal: bool) -> io::Result<()> {
    let mut file = File::options().append(true).create_new(record.is_some()).open(files::temporary(path))?;
    file.write_all(record.unwrap_or_default())?;
    file.write_all(frames)?;
    if seal { flightcache_base::private_files::publish(&file, &files::temporary(path), path) } else { Ok(()) }
}
