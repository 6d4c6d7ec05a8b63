//! The calls between nodes. A request consists of a version byte, a line of JSON and, for a write, the frames. A response is
//! JSON or, for a read, the frames. A node never calls another node while it handles a request, so calls cannot form a
//! cycle.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{MANIFESTS, SHARDS, Scratch};
use crate::files;
use crate::id::Id;
use crate::manifest::Manifest;
use crate::name::DatasetName;
use crate::names::combined;
use crate::shards::{ShardHeader, ShardKey};
use crate::stripe::{FRAME_BYTES, MAX_WINDOW_STRIPES};

const VERSION: u8 = 1;
const TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a `Write` request. It is long because sealing a shard waits until the whole shard is synced to disk.
const WRITE_TIMEOUT: Duration = Duration::from_mins(2);
const MAX_FRAMES_BYTES: usize = MAX_WINDOW_STRIPES * FRAME_BYTES;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Returns the node's free bytes, limited by both its quota and its disk. Fails if the node cannot write.
    FreeBytes,
    Write {
        header: ShardHeader,
        stripe: u64,
        seal: bool,
    },
    /// Returns blocks of a shard, each followed by its checksum. They may be damaged, so the caller must verify their
    /// checksums.
    Read {
        key: ShardKey,
        stripe: u64,
        bytes: usize,
    },
    /// Removes a shard whose upload was abandoned.
    Discard {
        key: ShardKey,
    },
    /// Returns whether the node has the shard, completely written and not known to be damaged.
    Holds {
        key: ShardKey,
    },
    /// Returns whether the node is still uploading or committing this shard, and so may still publish it.
    IsUploading {
        shard: Id,
    },
    /// Tries to lock `name` for a commit. Returns the digest of the name's manifest, or `None` if another commit holds the
    /// lock.
    Claim {
        name: DatasetName,
        claim: Id,
    },
    Release {
        name: DatasetName,
        claim: Id,
    },
    Merge {
        manifest: Arc<Manifest>,
    },
    /// Returns the manifest of `name`, or `None` if there is no manifest or its digest equals `unless`.
    Manifest {
        name: DatasetName,
        unless: Option<u64>,
    },
    /// Returns the digests of all buckets of manifests, or `None` if their XOR equals `unless`.
    BucketDigests {
        unless: u64,
    },
    /// Returns the name and the digest of each manifest in the bucket.
    Bucket {
        bucket: usize,
    },
}

impl Scratch {
    /// Handles a request that another node sent with [`crate::Host::call`]. The host must authenticate that node first.
    pub async fn answer(self: &Arc<Self>, request: Bytes) -> Result<Bytes> {
        let Some((&VERSION, rest)) = request.split_first() else {
            return Err(Error::new(ErrorKind::Unsupported, format!("this node reads scratch requests of version {VERSION}")));
        };
        let mut halves = rest.splitn(2, |byte| *byte == b'\n');
        let parsed = serde_json::from_slice(halves.next().unwrap_or_default());
        let parsed = parsed.map_err(|e| Error::invalid(format!("a scratch request cannot be read: {e}")))?;
        self.handle(parsed, request.slice_ref(halves.next().unwrap_or_default())).await
    }

    /// Sends `request` and `frames` to `node`, which may be this node, and returns the raw response. Errors include the
    /// node's id.
    pub(super) async fn call_with(self: &Arc<Self>, node: &str, request: Request, frames: Bytes) -> Result<Bytes> {
        let response = if node == self.config.node {
            self.handle(request, frames).await
        } else {
            let timeout = if matches!(request, Request::Write { .. }) { WRITE_TIMEOUT } else { TIMEOUT };
            let message = [&[VERSION], &to_json(&request)?[..], b"\n", &frames].concat();
            drop(frames);
            self.host.call(node, message, timeout).await
        };
        // For a user, a node that rejects this node's credentials or requests is simply unavailable.
        response.map_err(|error| {
            let kind = if error.kind == ErrorKind::ResourceExhausted { error.kind } else { ErrorKind::Unavailable };
            Error::new(kind, format!("node {node}: {error}"))
        })
    }

    pub(super) async fn call<T: DeserializeOwned>(self: &Arc<Self>, node: &str, request: Request) -> Result<T> {
        let response = self.call_with(node, request, Bytes::new()).await?;
        serde_json::from_slice(&response).map_err(|e| Error::internal(format!("node {node}: its response cannot be read: {e}")))
    }

    async fn handle(self: &Arc<Self>, request: Request, frames: Bytes) -> Result<Bytes> {
        match request {
            Request::FreeBytes => to_json(&self.blocking(Self::free_bytes).await?),
            Request::Write { header, stripe, seal } => {
                let write = move |scratch: &Self| {
                    scratch.make_room(frames.len());
                    scratch.shards.append(header, stripe, &frames, seal, scratch.host.now_ms())
                };
                to_json(&self.blocking(write).await?)
            }
            Request::Read { key, stripe, bytes } => self.blocking(move |scratch| scratch.read_shard(&key, stripe, bytes)).await,
            Request::Discard { key } => to_json(&self.remove_shard(key).await?),
            Request::Holds { key } => to_json(&self.shards.holds_intact(&key)),
            Request::IsUploading { shard } => to_json(&self.uploads.lock().contains(&shard)),
            Request::Claim { name, claim } => {
                to_json(&self.claims.acquire(&name, claim).await.then(|| self.names.digest(&name).unwrap_or_default()))
            }
            Request::Release { name, claim } => {
                self.claims.release(&name, claim);
                to_json(&())
            }
            Request::Merge { manifest } => to_json(&self.merge(manifest).await?),
            Request::Manifest { name, unless } => {
                to_json(&self.names.get(&name).filter(|(_, digest)| Some(*digest) != unless).map(|(manifest, _)| manifest))
            }
            Request::BucketDigests { unless } => {
                to_json(&Some(self.names.bucket_digests()).filter(|digests| combined(digests) != unless))
            }
            Request::Bucket { bucket } => to_json(&self.names.digests_in(bucket)),
        }
    }

    fn free_bytes(&self) -> Result<u64> {
        let quota = self.make_room(MAX_FRAMES_BYTES);
        let Some(directory) = &self.config.directory else { return Ok(quota) };
        [MANIFESTS, SHARDS].iter().try_fold(quota, |free, name| Ok(free.min(files::room_in(&directory.join(name))?)))
    }

    /// Removes all replaced dataset versions if fewer than `bytes` bytes of the quota are free. Returns the free bytes
    /// afterwards.
    fn make_room(&self, bytes: usize) -> u64 {
        if self.shards.free_bytes() < bytes as u64 {
            self.remove_retired(u64::MAX);
        }
        self.shards.free_bytes()
    }

    /// Reads frames of a local shard, and marks the shard as damaged if any frame fails verification.
    ///
    /// The frames are returned even then, because the intact frames are still useful. A missing shard yields no bytes.
    fn read_shard(&self, key: &ShardKey, stripe: u64, bytes: usize) -> Result<Bytes> {
        if bytes > MAX_FRAMES_BYTES {
            return Err(Error::invalid(format!("a read of {bytes} bytes; the limit is {MAX_FRAMES_BYTES}")));
        }
        let Some(shard) = self.shards.get(key).filter(|shard| shard.is_sealed()) else { return Ok(Bytes::new()) };
        self.retired.read(&key.0, self.host.now_ms(), |part| part.content == shard.header.content);
        let frames = self.shards.read(&shard, stripe, bytes)?;
        if frames.len() != bytes || shard.header.framing().blocks(stripe, &frames).any(|block| block.is_none()) {
            self.note_damage(&shard);
        }
        Ok(frames)
    }
}

fn to_json(value: &impl Serialize) -> Result<Bytes> {
    serde_json::to_vec(value).map(Bytes::from).map_err(Error::internal_from)
}
