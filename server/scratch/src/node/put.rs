//! Puts and deletes: what they check, and how they edit a manifest.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::write::{DatasetHealth, Deleted, PutMode, Redundancy, Written};
use flightcache_proto::{Error, ErrorKind, Result};
use humantime::format_duration;
use xxhash_rust::xxh3::xxh3_128;

use super::Scratch;
use super::change::IfUnstored;
use super::info::health;
use super::upload::{TINY_BYTES, Upload, default_redundancy};
use crate::id::Id;
use crate::manifest::{Manifest, Part};
use crate::name::DatasetName;

/// Maximum number of datasets and tombstones. The limit exists because every node keeps all manifests in memory.
const MAX_NAMES: usize = 500_000;
/// Maximum number of parts in a dataset. This limit and the next two keep a manifest small enough for one request between
/// nodes.
const MAX_PARTS: usize = 10_000;
const MAX_SHARDS: usize = 40_000;
const MAX_OWNER_BYTES: usize = 200;
/// Milliseconds for which a tombstone is kept beyond the maximum TTL, to allow for clock skew between nodes.
const TOMBSTONE_MARGIN_MS: u64 = 3_600_000;

/// Options that control how a put is stored.
#[derive(Clone, Debug, Default)]
pub struct PutOptions {
    /// What to do if the dataset exists.
    pub mode: PutMode,
    /// Time to live, counted from the commit. An append can only extend the dataset's lifetime. With `None`, an append
    /// leaves the expiry unchanged, and a new dataset gets the default TTL.
    pub ttl: Option<Duration>,
    /// The redundancy scheme for the written data. With `None`, an append inherits the scheme that the dataset's first write
    /// specified, if any. Otherwise the default applies, which survives the loss of one node in a cluster of two or more nodes.
    pub redundancy: Option<Redundancy>,
    /// An idempotency token. An append adds nothing if the dataset already has a part with this token.
    pub token: Option<String>,
    /// The name of the caller, which is recorded as the owner of the part.
    pub owner: String,
    /// A tag that identifies the schema of the data. An append to an existing dataset fails if the dataset has a different
    /// tag.
    pub schema_tag: u64,
}

impl PutOptions {
    fn token_hash(&self) -> Option<String> {
        self.token.as_ref().map(|token| format!("{:032x}", xxh3_128(token.as_bytes())))
    }

    /// If this append is a retry, returns the dataset part that an earlier attempt added. That part has the same idempotency
    /// token.
    fn earlier_attempt<'a>(&self, manifest: &'a Manifest) -> Option<&'a Part> {
        let hash = self.token_hash().filter(|_| self.mode == PutMode::Append)?;
        manifest.parts.iter().find(|part| part.token.as_ref() == Some(&hash))
    }
}

/// A put in progress. Nothing is visible before [`Put::commit`]. An error or a drop discards what was written.
pub struct Put {
    scratch: Arc<Scratch>,
    name: DatasetName,
    options: PutOptions,
    size_bytes: u64,
    stage: Stage,
}

enum Stage {
    /// The first bytes are buffered in memory, because the default redundancy is different for very small writes.
    Buffering(Vec<u8>),
    Uploading(Upload),
    /// A write failed or was cancelled.
    Broken,
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

impl Scratch {
    /// Begins a put. Fails early if the commit would be rejected in the current state of the dataset and the cluster.
    pub async fn put(self: &Arc<Self>, name: DatasetName, mut options: PutOptions) -> Result<Put> {
        if let Some(ttl) = options.ttl.filter(|ttl| *ttl > self.config.max_ttl) {
            let max = format_duration(self.config.max_ttl);
            let cause = format!("a ttl of {} is above the maximum of {max} (--scratch-max-ttl)", format_duration(ttl));
            return Err(name.error(ErrorKind::InvalidRequest, cause));
        }
        self.caught_up().await?;
        let current = self.names.live(&name, self.host.now_ms()).unwrap_or_else(|| Arc::new(Manifest::empty(name.clone())));
        if options.earlier_attempt(&current).is_none() {
            self.check_put(&current, &options)?;
        }
        if let Some(first) = current.parts.first().filter(|first| options.mode == PutMode::Append && !first.is_adaptive) {
            options.redundancy.get_or_insert(first.layout.redundancy);
        }
        check_nodes(&name, options.redundancy.unwrap_or(Redundancy::cheapest_for(1)), self.members().active().count())?;
        options.owner.truncate(options.owner.floor_char_boundary(MAX_OWNER_BYTES));
        Ok(Put { scratch: Arc::clone(self), name, options, size_bytes: 0, stage: Stage::Buffering(Vec::new()) })
    }

    /// Deletes a dataset, and frees its space on all nodes that can be reached.
    pub async fn delete(self: &Arc<Self>, name: &DatasetName) -> Result<Deleted> {
        self.caught_up().await?;
        let edit = |scratch: &Self, manifest: &mut Manifest| {
            let id = scratch.begin_write(manifest);
            if manifest.parts.is_empty() && !scratch.names.is_damaged(&manifest.name) {
                return Err(missing(&manifest.name));
            }
            let bytes = manifest.visible_parts().map(|part| part.size_bytes).sum();
            manifest.floor = id;
            manifest.parts.clear();
            Ok(Deleted { objects: 1, bytes })
        };
        self.commit(name.clone(), None, IfUnstored::Apply, edit).await.map_err(|error| match error.kind {
            ErrorKind::Unavailable => Error::new(error.kind, format!("{error}; the dataset may be deleted nevertheless")),
            _ => error,
        })
    }

    /// Returns the id for the next write to `manifest`.
    ///
    /// Also removes the parts that have expired by the time of that id, and extends `keep_until_ms` so that the manifest
    /// outlives all earlier writes.
    fn begin_write(&self, manifest: &mut Manifest) -> Id {
        let id = self.id_after(manifest.latest());
        manifest.expire(id.time_ms());
        let keep_until_ms = (id.time_ms() + TOMBSTONE_MARGIN_MS).saturating_add(millis(self.config.max_ttl));
        manifest.keep_until_ms = manifest.keep_until_ms.max(keep_until_ms);
        id
    }

    fn check_put(&self, current: &Manifest, options: &PutOptions) -> Result<()> {
        let name = &current.name;
        if options.mode != PutMode::Replace {
            self.check_undamaged(name)?;
        }
        let shards: usize = current.parts.iter().map(|part| part.layout.shards.len()).sum();
        let (kind, cause) = match (options.mode, current.parts.first()) {
            (PutMode::Create, Some(_)) => (ErrorKind::InvalidRequest, "the dataset already exists".to_owned()),
            (PutMode::Append, Some(first)) if first.schema_tag != options.schema_tag => {
                (ErrorKind::Changed, "the dataset was written with another schema during the append".to_owned())
            }
            (PutMode::Append, _) if current.parts.len() >= MAX_PARTS || shards >= MAX_SHARDS => (
                ErrorKind::ResourceExhausted,
                format!("a dataset takes {MAX_PARTS} appends or {MAX_SHARDS} shards; replace it with its own rows to merge them"),
            ),
            _ if self.names.count() >= MAX_NAMES && self.names.get(name).is_none() => (
                ErrorKind::ResourceExhausted,
                format!("{MAX_NAMES} names were written within --scratch-max-ttl, which is the limit; reuse a name"),
            ),
            _ => return Ok(()),
        };
        Err(name.error(kind, cause))
    }

    pub(super) fn check_undamaged(&self, name: &DatasetName) -> Result<()> {
        if self.names.is_damaged(name) {
            return Err(name.error(ErrorKind::Corrupt, "its manifest is damaged, and no other node has it; replace or delete it"));
        }
        Ok(())
    }

    /// Assigns `part` its id and expiry, and adds it to `manifest`. A retried append adds nothing, and is reported as a
    /// duplicate.
    fn add_part(&self, manifest: &mut Manifest, mut part: Part, options: &PutOptions) -> Result<Written> {
        part.id = self.begin_write(manifest);
        let written = |manifest: &Manifest, part: &Part| Written {
            url: manifest.name.url(),
            version: Some(part.id.to_string()),
            rows: part.rows,
            bytes: part.size_bytes,
            duplicate: false,
            redundancy: Some(part.layout.redundancy),
            expires_ms: manifest.expires_ms().max(Some(part.expires_ms)),
        };
        if let Some(earlier) = options.earlier_attempt(manifest) {
            return Ok(Written { rows: 0, bytes: 0, duplicate: true, ..written(manifest, earlier) });
        }
        self.check_put(manifest, options)?;
        if options.mode != PutMode::Append {
            manifest.floor = part.id;
            manifest.parts.clear();
        }
        let after = |ttl: Duration| part.id.time_ms().saturating_add(millis(ttl));
        let stated_ms = options.ttl.map(after).or(manifest.expires_ms());
        part.expires_ms = stated_ms.unwrap_or_else(|| after(self.config.default_ttl.min(self.config.max_ttl)));
        // The nodes that store the dataset's shards must learn of a TTL extension. An unreachable node would remove its shards
        // at the old expiry time.
        let members = self.responsive_members();
        let is_unavailable = |earlier: &Part| health(&earlier.layout, &members) == DatasetHealth::Unavailable;
        if Some(part.expires_ms) > manifest.expires_ms() && manifest.parts.iter().any(is_unavailable) {
            let cause = "its ttl cannot be extended while too few of its shards are on live nodes; nothing was written, so append without one";
            return Err(manifest.name.error(ErrorKind::Unavailable, cause));
        }
        let written = written(manifest, &part);
        manifest.parts.push(part);
        Ok(written)
    }
}

pub(super) fn missing(name: &DatasetName) -> Error {
    name.error(ErrorKind::NotFound, "no such dataset; it may have expired")
}

fn check_nodes(name: &DatasetName, redundancy: Redundancy, nodes: usize) -> Result<()> {
    if nodes >= redundancy.shards() {
        return Ok(());
    }
    let cause = format!("too few nodes: redundancy {redundancy} needs {}, and {nodes} can take shards now", redundancy.shards());
    Err(name.error(ErrorKind::Unavailable, cause))
}

impl Put {
    /// Writes the next bytes of the part. Buffers at most 4 MiB, and waits for the nodes that store the shards to accept the
    /// rest.
    pub async fn write(&mut self, bytes: Bytes) -> Result<()> {
        self.size_bytes += bytes.len() as u64;
        match &mut self.stage {
            Stage::Buffering(buffer) if self.size_bytes <= TINY_BYTES => buffer.extend_from_slice(&bytes),
            _ => {
                let mut upload = self.take_upload().await?;
                if let Err(error) = upload.write(&bytes).await {
                    upload.discard().await;
                    return Err(error);
                }
                self.stage = Stage::Uploading(upload);
            }
        }
        Ok(())
    }

    /// Commits the written bytes as a part of the dataset.
    ///
    /// Returns once every shard and the manifest are stored on the shard's holder, with a distinct node for each shard, and
    /// all other members that respond have the manifest. If the future is dropped, the put takes effect either completely or
    /// not at all.
    pub async fn commit(mut self, rows: u64) -> Result<Written> {
        let unwritten = |error: Error| Error::new(error.kind, format!("{error}; nothing was written"));
        let mut upload = self.take_upload().await.map_err(unwritten)?;
        if let Err(error) = upload.seal().await {
            upload.discard().await;
            return Err(unwritten(error));
        }
        let Self { scratch, name, options, size_bytes, .. } = self;
        let part = Part {
            id: Id::default(),
            content: upload.content,
            size_bytes,
            rows,
            owner: options.owner.clone(),
            expires_ms: 0,
            schema_tag: options.schema_tag,
            token: options.token_hash(),
            is_adaptive: options.redundancy.is_none(),
            layout: upload.layout.clone(),
        };
        let is_holder = part.layout.held_by(&scratch.config.node) > 0;
        let edit = move |scratch: &Scratch, manifest: &mut Manifest| scratch.add_part(manifest, part, &options);
        scratch.commit(name, Some(upload), if is_holder { IfUnstored::Discard } else { IfUnstored::Ignore }, edit).await
    }

    /// Takes the upload out of this put. On the first call, chooses the redundancy and the holders, and starts the upload.
    ///
    /// Leaves the put in `Stage::Broken`, so the caller must put the upload back in order to continue.
    async fn take_upload(&mut self) -> Result<Upload> {
        let buffer = match std::mem::replace(&mut self.stage, Stage::Broken) {
            Stage::Buffering(buffer) => buffer,
            Stage::Uploading(upload) => return Ok(upload),
            Stage::Broken => return Err(self.name.error(ErrorKind::Internal, "the put continued after a failure")),
        };
        let needed = self.options.redundancy.map_or(2, Redundancy::shards);
        let (mut candidates, failure) = self.scratch.vetted_candidates(needed).await;
        // Shards have equal sizes, so the chosen node with the least free space limits the size of the write. That size is not
        // known yet, so avoid nearly full nodes unless the user specified a redundancy. A node needs at least a quarter of the
        // free space of the second emptiest node.
        if let Some(second) = candidates.get(1).filter(|_| self.options.redundancy.is_none()) {
            let least_bytes = second.free_bytes / 4;
            candidates.retain(|candidate| candidate.free_bytes >= least_bytes);
        }
        let redundancy = self.options.redundancy.or_else(|| default_redundancy(self.size_bytes, &candidates));
        // If the other nodes are full or unresponsive, the put fails instead of falling back to a single copy.
        let redundancy = redundancy.unwrap_or_else(|| Redundancy::cheapest_for(self.scratch.members().active().count().min(2)));
        check_nodes(&self.name, redundancy, candidates.len()).map_err(|error| match failure {
            Some(cause) => Error::new(cause.kind, format!("{error} ({cause})")),
            None => error,
        })?;
        // Spreading over zones takes priority over free space, except for nodes with far less space than the emptiest nodes
        // have.
        let least_bytes = candidates[redundancy.shards() - 1].free_bytes / 4;
        self.scratch.members().alternate_zones(&mut candidates, least_bytes);
        let content = self.scratch.id_after(Id::default());
        let mut upload = Upload::of_layout(&self.scratch, &self.name, content, content, redundancy, &candidates);
        upload.write(&buffer).await?;
        Ok(upload)
    }
}
