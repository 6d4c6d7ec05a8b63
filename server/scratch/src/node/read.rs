//! Reads a part from the nodes that hold its shards.
//!
//! 1. The wanted blocks are requested from the shards that contain them. If all blocks arrive intact, nothing is decoded.
//! 2. For stripes that still lack a wanted block, further shards are read until each stripe has enough blocks to be decoded.
//! 3. The missing blocks are reconstructed from the blocks that were read.
//!
//! A read starts at step 2 if a wanted shard is known to be unavailable. It also does so for a part that is stored as
//! copies, because the nearest copy is enough. Each block is verified separately, so two shards that are damaged in
//! different stripes are both still useful.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flightcache_proto::action::Sickness;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::join_all;

use super::Scratch;
use super::protocol::Request;
use crate::id::Id;
use crate::manifest::Part;
use crate::name::DatasetName;
use crate::stripe::{self, Framing};

/// The blocks of a batch of stripes, indexed by stripe and then by shard. A block that was not read is `None`.
pub(super) type Blocks = Vec<Vec<Option<Bytes>>>;

struct WindowRead<'a> {
    scratch: &'a Arc<Scratch>,
    name: &'a DatasetName,
    part: &'a Part,
    stripes: Range<u64>,
    blocks: Blocks,
    /// The index of each shard whose read failed, with the error.
    failures: Vec<(usize, Error)>,
    /// For each shard, whether to abandon its read and use other shards if its node becomes slow. This is false if the node is
    /// already known to be slow, because such a node is only read as a last resort.
    may_give_up: Vec<bool>,
}

/// Returns the smallest range that contains all of `stripes`, which must be ascending, or `None` if there are none.
fn span(mut stripes: impl Iterator<Item = u64>) -> Option<Range<u64>> {
    let first = stripes.next()?;
    Some(first..stripes.last().unwrap_or(first) + 1)
}

impl Scratch {
    /// Returns the dataset part with this id. It may belong to a replaced version that is still readable.
    ///
    /// If the part is unknown, fetches the manifest from the other members first. Another node may have planned a read of a
    /// part whose manifest has not reached this node yet.
    pub(super) async fn find_part(self: &Arc<Self>, name: &DatasetName, id: Id) -> Result<Part> {
        if let Some(part) = self.known_part(name, id) {
            return Ok(part);
        }
        if self.names.get(name).is_none_or(|(manifest, _)| manifest.floor <= id) {
            self.refresh(name).await;
        }
        self.known_part(name, id).ok_or_else(|| part_gone(name))
    }

    fn known_part(&self, name: &DatasetName, id: Id) -> Option<Part> {
        let now_ms = self.host.now_ms();
        self.names.live(name, now_ms)?.part(id).cloned().or_else(|| self.retired.read(name, now_ms, |part| part.id == id))
    }

    /// Reads a byte range of a part. If the read fails and the part's shards have moved, retries at their new locations.
    pub(super) async fn read_part(self: &Arc<Self>, name: &DatasetName, id: Id, range: Range<u64>) -> Result<Vec<Bytes>> {
        let mut part = self.find_part(name, id).await?;
        loop {
            let error = match self.read_bytes(name, &part, range.clone()).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => error,
            };
            self.refresh(name).await;
            let current = self.names.live(name, self.host.now_ms()).and_then(|manifest| manifest.part(id).cloned());
            match current {
                None => return Err(part_gone(name)),
                Some(current) if current == part => return Err(error),
                Some(moved) => part = moved,
            }
        }
    }

    pub(super) async fn read_bytes(self: &Arc<Self>, name: &DatasetName, part: &Part, range: Range<u64>) -> Result<Vec<Bytes>> {
        let geometry = part.geometry();
        // Returns the portion of a data block that `range` covers, as offsets within the block.
        let overlap = |stripe, index| {
            let block = geometry.block_range(stripe, index);
            let start = range.start.max(block.start);
            let end = range.end.min(block.end);
            (index < geometry.redundancy.data() && start < end)
                .then(|| (start - block.start) as usize..(end - block.start) as usize)
        };
        let mut bytes = Vec::new();
        for window in geometry.windows(range.clone()) {
            let stripes = geometry.stripes_of(&window);
            let blocks = self.read_blocks(name, part, stripes.clone(), |stripe, index| overlap(stripe, index).is_some()).await?;
            for (blocks, stripe) in blocks.into_iter().zip(stripes) {
                bytes.extend(
                    blocks.into_iter().enumerate().filter_map(|(index, block)| Some(block?.slice(overlap(stripe, index)?))),
                );
            }
        }
        Ok(bytes)
    }

    /// Reads the blocks of `stripes` for which `is_wanted(stripe, shard index)` is true, and reconstructs any that are
    /// unavailable. The result may also contain blocks that were not wanted.
    pub(super) async fn read_blocks(
        self: &Arc<Self>,
        name: &DatasetName,
        part: &Part,
        stripes: Range<u64>,
        is_wanted: impl Fn(u64, usize) -> bool + Send + Sync,
    ) -> Result<Blocks> {
        let redundancy = part.layout.redundancy;
        let shards = &part.layout.shards;
        let members = self.members();
        let blocks = stripes.clone().map(|_| vec![None; shards.len()]).collect();
        let lags = |index: usize| self.host.until_sick(&shards[index].holder, Sickness::is_lag).now_or_never().is_some();
        let lagging: Vec<bool> = (0..shards.len()).map(lags).collect();
        let has_spare = shards.iter().filter(|shard| members.can_serve(shard)).count() > redundancy.data();
        let may_give_up = lagging.iter().map(|lags| has_spare && !lags).collect();
        let mut read =
            WindowRead { scratch: self, name, part, stripes: stripes.clone(), blocks, failures: Vec::new(), may_give_up };

        let wanted_of = |index| Some((index, span(stripes.clone().filter(|&stripe| is_wanted(stripe, index)))?));
        let wanted: Vec<_> = (0..shards.len()).filter_map(wanted_of).collect();
        if !redundancy.is_copies() && wanted.iter().all(|(index, _)| members.can_serve(&shards[*index]) && !lagging[*index]) {
            read.fetch(wanted).await;
        }

        let lacks =
            |stripe, blocks: &[Option<Bytes>], from| (from..blocks.len()).any(|at| blocks[at].is_none() && is_wanted(stripe, at));
        let mut untried: Vec<usize> = (0..shards.len()).filter(|index| read.failures.iter().all(|(at, _)| at != index)).collect();
        untried.sort_by_key(|&index| {
            let needs_decoding = !redundancy.is_copies() && index >= redundancy.data();
            let holder = &shards[index].holder;
            let is_far = members.zone_of(holder) != members.zone_of(&self.config.node);
            (!members.can_serve(&shards[index]), lagging[index], needs_decoding, *holder != self.config.node, is_far)
        });
        let mut untried = untried.into_iter();
        loop {
            let shortfall = |stripe| {
                let blocks = read.stripe(stripe);
                if lacks(stripe, blocks, 0) { redundancy.data().saturating_sub(blocks.iter().flatten().count()) } else { 0 }
            };
            let Some(most) = stripes.clone().map(shortfall).max().filter(|most| *most > 0) else { break };
            let of_use = |index: usize| {
                Some((
                    index,
                    span(stripes.clone().filter(|&stripe| shortfall(stripe) > 0 && read.stripe(stripe)[index].is_none()))?,
                ))
            };
            let further: Vec<_> = untried.by_ref().filter_map(of_use).take(most).collect();
            if further.is_empty() {
                return Err(read.failure());
            }
            read.fetch(further).await;
        }

        let numbered = read.blocks.iter_mut().zip(stripes.clone());
        let mut incomplete: Vec<_> = numbered.filter_map(|(blocks, stripe)| lacks(stripe, blocks, 0).then_some(blocks)).collect();
        if !redundancy.is_copies() {
            self.counters.decoded_stripes.fetch_add(incomplete.len() as u64, Ordering::Relaxed);
        }
        stripe::decode(redundancy, &mut incomplete)?;
        for (blocks, _) in
            read.blocks.iter_mut().zip(stripes).filter(|(blocks, stripe)| lacks(*stripe, blocks, redundancy.data()))
        {
            let data = blocks[..redundancy.data()].iter().flatten().cloned().collect();
            *blocks = stripe::with_parity(redundancy, data)?.into_iter().map(Some).collect();
        }
        Ok(read.blocks)
    }
}

fn part_gone(name: &DatasetName) -> Error {
    name.error(ErrorKind::NotFound, "this version was replaced or deleted, or has expired")
}

impl WindowRead<'_> {
    fn stripe(&self, stripe: u64) -> &[Option<Bytes>] {
        &self.blocks[(stripe - self.stripes.start) as usize]
    }

    /// Reads the given stripes of each given shard concurrently, and stores the blocks that pass their checksum in
    /// `self.blocks`.
    async fn fetch(&mut self, reads: Vec<(usize, Range<u64>)>) {
        let layout = &self.part.layout;
        let geometry = self.part.geometry();
        let mut calls = Vec::new();
        for (index, stripes) in &reads {
            let placement = &layout.shards[*index];
            let key = (self.name.clone(), placement.shard);
            let request = Request::Read { key, stripe: stripes.start, bytes: geometry.framed_bytes(stripes) as usize };
            let call = self.scratch.call_with(&placement.holder, request, Bytes::new());
            let is_sick: fn(Sickness) -> bool = if self.may_give_up[*index] { Sickness::is_lag } else { |_| false };
            calls.push(self.scratch.unless_sick(&placement.holder, is_sick, call));
        }
        for (response, (index, stripes)) in join_all(calls).await.into_iter().zip(reads) {
            let frames = response.unwrap_or_else(|error| {
                self.failures.push((index, error));
                Bytes::new()
            });
            for (block, stripe) in (Framing { layout: layout.id, index }).blocks(stripes.start, &frames).zip(stripes) {
                let expected = geometry.block_range(stripe, 0);
                if let Some(block) = block.filter(|block| block.len() as u64 == expected.end - expected.start) {
                    self.blocks[(stripe - self.stripes.start) as usize][index] = Some(block);
                }
            }
        }
    }

    /// Returns the error for a read that found too few blocks. It is `Unavailable` if a holder failed to respond, because
    /// that holder may return. Otherwise the data is lost, and the error is `Corrupt`.
    fn failure(&self) -> Error {
        let redundancy = self.part.layout.redundancy;
        let too_few = format!("too few shards are left (redundancy {redundancy} needs {})", redundancy.data());
        match self.failures.first() {
            Some((_, cause)) => self.name.error(ErrorKind::Unavailable, format!("{too_few}; {cause}")),
            None => {
                self.name.error(ErrorKind::Corrupt, format!("{too_few}: the others are damaged or lost; write the dataset again"))
            }
        }
    }
}
