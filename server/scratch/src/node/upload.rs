//! Writing shards to their holders, for a put or a repair.

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use flightcache_proto::write::Redundancy;
use flightcache_proto::{Error, Result};
use futures::future::join_all;

use super::Scratch;
use super::protocol::Request;
use crate::id::Id;
use crate::manifest::{Placement, ShardPlacement};
use crate::name::DatasetName;
use crate::shards::{ShardHeader, ShardKey};
use crate::stripe::{self, BLOCK_BYTES, Geometry};

/// Parts up to this many bytes are stored as plain copies by default. A read then needs only one node, and the extra space
/// is negligible.
pub(super) const TINY_BYTES: u64 = BLOCK_BYTES as u64;

/// A member that can take a shard.
pub(super) struct Candidate {
    pub(super) node: String,
    pub(super) free_bytes: u64,
}

/// An upload in progress of some or all shards of one dataset part.
///
/// Dropping the upload discards its shards, unless they were [kept](Upload::keep). If this node dies, the receiving nodes
/// garbage-collect the shards.
pub(super) struct Upload {
    scratch: Arc<Scratch>,
    name: DatasetName,
    pub(super) content: Id,
    /// The part's redundancy scheme and shard locations, including those of the shards that are being uploaded.
    pub(super) layout: ShardPlacement,
    /// The indexes in `layout` of the shards that are being uploaded.
    indexes: Vec<usize>,
    next_stripe: u64,
    /// Bytes that were written but not yet sent. They are sent as soon as they fill a batch of stripes.
    pending: BytesMut,
    discards_on_drop: bool,
}

/// Returns the redundancy with one parity shard and the most data shards for which enough candidates have free space, or
/// `None` if not even two copies fit. `candidates` must be sorted by free space, descending.
pub(super) fn default_redundancy(size_bytes: u64, candidates: &[Candidate]) -> Option<Redundancy> {
    let widest = candidates.len().min(if size_bytes <= TINY_BYTES { 2 } else { Redundancy::MAX_SHARDS });
    let fits = |&redundancy: &Redundancy| {
        candidates[redundancy.shards() - 1].free_bytes >= Geometry { redundancy, size_bytes }.shard_bytes()
    };
    (2..=widest).rev().map(Redundancy::cheapest_for).find(fits)
}

impl Scratch {
    /// Returns the active members that respond and can write, sorted by free space, descending. If a member failed, also
    /// returns the error of one such member.
    pub(super) async fn candidates(self: &Arc<Self>) -> (Vec<Candidate>, Option<Error>) {
        self.candidates_among(self.members().active().map(str::to_owned).collect()).await
    }

    /// Like [`Scratch::candidates`], but excludes unhealthy members as long as at least `needed` candidates remain.
    pub(super) async fn vetted_candidates(self: &Arc<Self>, needed: usize) -> (Vec<Candidate>, Option<Error>) {
        let members = self.members();
        let is_well = join_all(members.active().map(|node| self.host.vet(node)).collect::<Vec<_>>()).await;
        let well = members.active().zip(&is_well).filter(|(_, is_well)| **is_well).map(|(node, _)| node.to_owned()).collect();
        let found = self.candidates_among(well).await;
        if found.0.len() < needed && is_well.contains(&false) { self.candidates().await } else { found }
    }

    async fn candidates_among(self: &Arc<Self>, nodes: Vec<String>) -> (Vec<Candidate>, Option<Error>) {
        let ask = |node: String| async {
            Ok(Candidate {
                free_bytes: self.if_prompt(&node, super::is_silent, self.call(&node, Request::FreeBytes)).await?,
                node,
            })
        };
        let mut failure = None;
        let responses = join_all(nodes.into_iter().map(ask)).await.into_iter();
        let mut candidates: Vec<Candidate> =
            responses.filter_map(|response| response.map_err(|e| failure = Some(e)).ok()).collect();
        candidates.sort_by_key(|candidate| Reverse(candidate.free_bytes));
        (candidates, failure)
    }

    /// Creates the placement of a new shard on `holder`, and registers the shard as being uploaded. The placement gets a later
    /// timestamp than `after`, so it replaces the old placement when manifests are merged.
    fn new_placement(&self, holder: &str, after: Id) -> Placement {
        let id = self.id_after(after);
        self.uploads.lock().insert(id);
        Placement { stamp: id, is_lost: false, holder: holder.to_owned(), shard: id, checksum: 0 }
    }

    /// Asks each node to remove its shard. A node that does not respond garbage-collects the shard later.
    async fn discard(self: Arc<Self>, shards: Vec<(String, ShardKey)>) {
        join_all(shards.iter().map(|(holder, key)| self.call::<()>(holder, Request::Discard { key: key.clone() }))).await;
    }
}

impl Upload {
    /// Starts an upload of all shards of a newly encoded dataset part. The new shard layout gets a later id than `after`, so it
    /// replaces the old layout when manifests are merged.
    ///
    /// The shards go to the first nodes of `candidates`, which must contain at least one node for each shard.
    pub(super) fn of_layout(
        scratch: &Arc<Scratch>,
        name: &DatasetName,
        content: Id,
        after: Id,
        redundancy: Redundancy,
        candidates: &[Candidate],
    ) -> Self {
        let id = scratch.id_after(after);
        let mut shards: Vec<Placement> =
            candidates[..redundancy.shards()].iter().map(|candidate| scratch.new_placement(&candidate.node, id)).collect();
        // Parity shards are seldom read, so rotate the holders to spread the read load over all nodes.
        shards.rotate_left(id.low_bits() as usize % redundancy.shards());
        Self::new(scratch, name, content, ShardPlacement { id, redundancy, shards }, (0..redundancy.shards()).collect())
    }

    /// Starts an upload that replaces some shards of a stored part. `holders` gives each shard's index and its new node.
    pub(super) fn of_shards(
        scratch: &Arc<Scratch>,
        name: &DatasetName,
        content: Id,
        mut layout: ShardPlacement,
        holders: &[(usize, String)],
    ) -> Self {
        for (index, holder) in holders {
            layout.shards[*index] = scratch.new_placement(holder, layout.shards[*index].stamp);
        }
        Self::new(scratch, name, content, layout, holders.iter().map(|(index, _)| *index).collect())
    }

    fn new(scratch: &Arc<Scratch>, name: &DatasetName, content: Id, layout: ShardPlacement, indexes: Vec<usize>) -> Self {
        let scratch = Arc::clone(scratch);
        Self {
            scratch,
            name: name.clone(),
            content,
            layout,
            indexes,
            next_stripe: 0,
            pending: BytesMut::new(),
            discards_on_drop: true,
        }
    }

    /// Buffers the next bytes of the part, and sends each complete batch of stripes to the nodes that store its shards.
    pub(super) async fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        let window_bytes = stripe::window_stripes(self.layout.redundancy) * stripe::stripe_bytes(self.layout.redundancy);
        while let Some((head, rest)) = bytes.split_at_checked(window_bytes - self.pending.len()) {
            self.pending.extend_from_slice(head);
            self.flush(false).await?;
            bytes = rest;
        }
        self.pending.extend_from_slice(bytes);
        Ok(())
    }

    /// Sends the remaining bytes, and returns once all receiving nodes have stored their shards durably.
    pub(super) async fn seal(&mut self) -> Result<()> {
        self.flush(true).await
    }

    async fn flush(&mut self, seal: bool) -> Result<()> {
        let redundancy = self.layout.redundancy;
        let window = self.pending.split().freeze();
        let encode = |stripe| Ok(stripe::encode(redundancy, window.slice_ref(stripe))?.into_iter().map(Some).collect());
        let stripes = window.chunks(stripe::stripe_bytes(redundancy)).map(encode).collect::<Result<Vec<_>>>()?;
        self.send(&stripes, seal).await
    }

    /// Sends the blocks of the next stripes to the holders. Each stripe must contain a block for every shard that is being
    /// uploaded.
    pub(super) async fn send(&mut self, stripes: &[Vec<Option<Bytes>>], seal: bool) -> Result<()> {
        let first = self.next_stripe;
        self.next_stripe += stripes.len() as u64;
        let scratch = &self.scratch;
        let mut calls = Vec::new();
        for &index in &self.indexes {
            let placement = &mut self.layout.shards[index];
            let header = ShardHeader {
                name: self.name.clone(),
                id: placement.shard,
                content: self.content,
                layout: self.layout.id,
                index,
                is_data: index < self.layout.redundancy.data(),
                writer: scratch.config.node.clone(),
            };
            let mut frames = Vec::with_capacity(stripes.len() * stripe::FRAME_BYTES);
            for (block, stripe) in stripes.iter().filter_map(|blocks| blocks[index].as_ref()).zip(first..) {
                header.framing().frame(stripe, block, &mut frames);
            }
            placement.checksum = stripe::shard_checksum(placement.checksum, &frames);
            let holder = placement.holder.clone();
            calls.push(
                async move { scratch.call_with(&holder, Request::Write { header, stripe: first, seal }, frames.into()).await },
            );
        }
        // All calls end before an error is returned, so that no write arrives after its shard was discarded.
        let failure = join_all(calls).await.into_iter().find_map(Result::err);
        failure.map_or(Ok(()), |error| Err(self.name.error(error.kind, error)))
    }

    /// Keeps the shards when the upload is dropped, so that they can be published. Drop the upload once they are published.
    pub(super) fn keep(&mut self) {
        self.discards_on_drop = false;
    }

    /// Discards the uploaded shards, and returns once the receiving nodes have freed the space.
    pub(super) async fn discard(mut self) {
        Arc::clone(&self.scratch).discard(self.new_shards()).await;
        self.discards_on_drop = false;
    }

    fn new_shards(&self) -> Vec<(String, ShardKey)> {
        let placements = self.indexes.iter().map(|&index| &self.layout.shards[index]);
        placements.map(|placement| (placement.holder.clone(), (self.name.clone(), placement.shard))).collect()
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let shards = self.new_shards();
        for (_, (_, id)) in &shards {
            self.scratch.uploads.lock().remove(id);
        }
        if let Some(runtime) = tokio::runtime::Handle::try_current().ok().filter(|_| self.discards_on_drop) {
            runtime.spawn(Arc::clone(&self.scratch).discard(shards));
        }
    }
}
