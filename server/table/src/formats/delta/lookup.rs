//! Finds files in the layers of a Delta version for one request. Only the blocks that may contain the files are loaded.

use std::sync::Arc;

use flightcache_macros::async_impl;
use flightcache_proto::{ErrorKind, Result};

use super::deletes::DeletionVector;
use super::files::{Block, LogFile};
use super::layer::{LayerContents, LayerIndex, is_superseded, kept_blocks};
use super::state::DeltaState;
use super::statistics::Rows;
use super::{FORMAT, state_at};
use crate::formats::versioned::{Cached, MetadataReader, Pruner, Selection, StateHeader, StatedRows, TableState, TableVersion};
use crate::snapshot::{DataFile, PartitionValues};

/// Factor by which the number of blocks grows from one round of pruning to the next. Blocks are pruned in rounds because a
/// `LIMIT` may need only the first blocks.
const ROUND_GROWTH: usize = 8;

struct Lookup<'a> {
    state: &'a DeltaState,
    reader: &'a MetadataReader,
    indexes: Vec<Arc<LayerIndex>>,
    /// The contents of each layer that this request had to rebuild from the Delta log. They are held here so that no layer is
    /// rebuilt twice, however small the cache is.
    replayed: Vec<Option<Arc<LayerContents>>>,
}

impl<'a> Lookup<'a> {
    async fn new(state: &'a DeltaState, reader: &'a MetadataReader) -> Result<Self> {
        let mut lookup = Self { state, reader, indexes: Vec::new(), replayed: vec![None; state.layers.len()] };
        for layer in 0..state.layers.len() {
            let index = lookup.part(layer, None, |all| (Arc::clone(&all.index), all.index.weight_bytes())).await?;
            lookup.indexes.push(index);
        }
        Ok(lookup)
    }

    async fn block(&mut self, layer: usize, at: usize) -> Result<Arc<Block>> {
        self.part(layer, Some(at), |all| (Arc::clone(&all.blocks[at]), all.blocks[at].weight_bytes())).await
    }

    /// Returns one block of file entries from the layer at index `at`, or the layer's index if `block` is `None`. On a cache
    /// miss, the layer is rebuilt from the Delta log, and `pick` extracts the wanted value and its size in bytes.
    async fn part<T: Send + Sync + 'static>(
        &mut self,
        at: usize,
        block: Option<usize>,
        pick: impl FnOnce(&LayerContents) -> (Arc<T>, usize),
    ) -> Result<Arc<T>> {
        let Self { state, reader, .. } = *self;
        let layer = &state.layers[at];
        if let Some(part) = layer.part(block, reader) {
            return Ok(part);
        }
        let mut shared = layer.replayed.lock().await;
        if let Some(part) = layer.part(block, reader) {
            return Ok(part);
        }
        let contents = match self.replayed[at].clone().or_else(|| shared.upgrade()) {
            Some(contents) => contents,
            None => Arc::new(state.replay_again(layer, block, reader).await?),
        };
        *shared = Arc::downgrade(&contents);
        let (part, bytes) = pick(&contents);
        reader.put(reader.location(), &layer.key(block), Arc::clone(&part), bytes as u64);
        self.replayed[at] = Some(contents);
        Ok(part)
    }

    /// Adds the files that may match and come after `last` to `selection`, in scan order. Advances `last` past these files, so
    /// that a retry can resume there.
    async fn select(mut self, pruner: Option<&Pruner>, selection: &mut dyn Selection, last: &mut Option<LogFile>) -> Result<()> {
        let kept = kept_blocks(&self.indexes, pruner);
        let mut blocks: Vec<Arc<Block>> = Vec::new();
        let mut waiting: Vec<(usize, usize)> = Vec::new();
        while blocks.len() < kept.len() && !selection.is_full() {
            let start = blocks.len();
            for &(layer, at) in kept[start..].iter().take(start.max(1) * ROUND_GROWTH) {
                blocks.push(self.block(layer, at).await?);
            }
            let file = |&(at, row): &(usize, usize)| &blocks[at].files[row];
            let rows = Rows(blocks[start..].iter().map(|block| (&block.statistics, 0..block.files.len())).collect());
            waiting.extend(rows.kept(pruner).into_iter().map(|(at, row)| (start + at, row)).filter(|place| {
                let is_new = last.as_ref().is_none_or(|last| last.scan_order(file(place)).is_lt());
                is_new && !is_superseded(file(place), &self.indexes[kept[place.0].0 + 1..])
            }));
            waiting.sort_by(|a, b| file(a).scan_order(file(b)));
            let next = kept.get(blocks.len()).map(|&(layer, at)| &self.indexes[layer].first_files[at]);
            let ready = waiting.partition_point(|place| next.is_none_or(|next| file(place).scan_order(next).is_lt()));
            *last = waiting[..ready].last().map(file).cloned().or(last.take());
            for (at, row) in waiting.drain(..ready) {
                if selection.is_full() {
                    break;
                }
                let LogFile { rows, deletes, .. } = &blocks[at].files[row];
                let max_deleted = deletes.as_ref().map_or(0, |vector| vector.cardinality.cast_unsigned());
                selection.push(self.data_file(&blocks[at], row)?, StatedRows { stored: *rows, max_deleted, is_exact: true })?;
            }
        }
        Ok(())
    }

    async fn find(mut self, urls: &[&str]) -> Result<Vec<DataFile>> {
        let mut files = Vec::with_capacity(urls.len());
        for url in urls {
            let mut found = Vec::new();
            for layer in 0..self.indexes.len() {
                for (at, row) in self.indexes[layer].positions_of(url) {
                    let block = self.block(layer, at).await?;
                    if *block.files[row].url == **url && !is_superseded(&block.files[row], &self.indexes[layer + 1..]) {
                        found.push((block, row));
                    }
                }
            }
            // A faulty writer may leave the same path in the table twice. Pick the last entry in scan order, so that the result
            // does not depend on how commits were grouped in the cache.
            let Some((block, row)) = found.iter().max_by(|a, b| a.0.files[a.1].scan_order(&b.0.files[b.1])) else { break };
            files.push(self.data_file(block, *row)?);
        }
        Ok(files)
    }

    fn data_file(&self, block: &Block, row: usize) -> Result<DataFile> {
        let StateHeader { partitions, identity, .. } = self.state.header();
        let LogFile { url, size, deletes, .. } = &block.files[row];
        let value = |name: &String| Some((name.clone(), block.statistics.partition_value(name, row)?));
        let values = partitions.iter().map(value).collect::<Option<_>>();
        let values = values.ok_or_else(|| FORMAT.damaged(url, "a partition column is not in the schema"))?;
        let mut file = self.reader.data_file(*identity, url, *size, PartitionValues::Stated(values))?;
        if let Some(descriptor) = deletes {
            file.deleted = Some(Arc::new(DeletionVector::new(self.reader, *identity, file.object.shared_url(), descriptor)?));
        }
        Ok(file)
    }
}

impl DeltaState {
    /// Rebuilds this table version by replaying the Delta log in full. This is needed if part of the version was evicted from
    /// the cache, and the commit files that it came from have since been deleted.
    async fn replayed_whole(&self, reader: &MetadataReader) -> Result<Cached<Self>> {
        self.invalidate_newest(reader);
        let state = state_at(reader, self.version, |_| false).await?;
        self.header.pinned.check(&state.header)?;
        Ok(state)
    }
}

#[async_impl]
impl TableState for DeltaState {
    async fn versions(&self, reader: &MetadataReader) -> Result<Vec<TableVersion>> {
        Ok(super::listing::LogListing::of_store(reader, String::new()).await?.versions(self.version))
    }

    fn header(&self) -> &StateHeader {
        &self.header
    }

    async fn select(&self, pruner: Option<&Pruner>, selection: &mut dyn Selection, reader: &MetadataReader) -> Result<()> {
        let mut last = None;
        match async { Lookup::new(self, reader).await?.select(pruner, selection, &mut last).await }.await {
            Err(error) if error.kind == ErrorKind::Changed => {
                let state = self.replayed_whole(reader).await?;
                Lookup::new(&state, reader).await?.select(pruner, selection, &mut last).await
            }
            selected => selected,
        }
    }

    async fn find(
        &self,
        urls: &[&str],
        _: &(dyn Fn() -> Option<Arc<Pruner>> + Sync),
        reader: &MetadataReader,
    ) -> Result<Vec<DataFile>> {
        match async { Lookup::new(self, reader).await?.find(urls).await }.await {
            Err(error) if error.kind == ErrorKind::Changed => {
                let state = self.replayed_whole(reader).await?;
                Lookup::new(&state, reader).await?.find(urls).await
            }
            found => found,
        }
    }
}
