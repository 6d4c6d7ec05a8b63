//! Stores the files of a Delta version as a stack of immutable layers, which the version shares with other versions.
//!
//! ```text
//!  commit 13     adds e,    supersedes b e      version 13 has  a   d e
//!  commits 11-12 adds d,    supersedes c d      version 12 has  a b d
//!  version 10    has a b c
//! ```
//!
//! 1. A layer is the result of replaying some commits. It supersedes every key that these commits add or remove, in all layers
//!    below it.
//! 2. New commits become a new layer, which absorbs the layers below it that are at most [`GROWTH`] times as large. The number of
//!    layers is therefore logarithmic, and the layers above any layer supersede less than a third of it.
//! 3. Each block of a layer and the layer's index are separate cache entries. If one of them was evicted, the layer is replayed
//!    again.

use std::ops::Range;
use std::sync::{Arc, Weak};

use flightcache_tiers::memory::Charge;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::files::{BLOCK_FILES, Block, FileKey, LogFile};
use super::statistics::{Rows, Statistics};
use crate::formats::versioned::{MetadataReader, Pruner};

const GROWTH: usize = 4;
const GROUP_BLOCKS: usize = 64;

pub(super) struct Layer {
    /// Identifies this layer (the file changes of a range of Delta commits). It is a hash of the table version's id and of the
    /// layer's contents.
    pub(super) id: u64,
    /// The table version after which this layer's commits begin. `None` for the base layer, which lists all files of its
    /// version.
    pub(super) after: Option<u64>,
    pub(super) version: u64,
    pub(super) size: usize,
    pub(super) blocks: usize,
    /// The contents from the last replay of this layer's commits, which concurrent requests share. The lock is held during the
    /// replay.
    pub(super) replayed: tokio::sync::Mutex<Weak<LayerContents>>,
}

pub(super) struct LayerContents {
    pub(super) index: Arc<LayerIndex>,
    pub(super) blocks: Vec<Arc<Block>>,
    _charge: Charge,
}

/// An index over the data files of one layer (a range of Delta commits). The file entries are cached in blocks, and the index
/// tells a request which blocks it needs.
pub(super) struct LayerIndex {
    /// The sorted keys of the files that this layer's commits add or remove. Entries with these keys in older layers are
    /// obsolete.
    pub(super) superseded: Vec<FileKey>,
    block_bounds: Statistics,
    /// The column minimums and maximums for each group of [`GROUP_BLOCKS`] blocks of file entries, for pruning whole groups.
    group_bounds: Statistics,
    /// The file of each block that comes first in scan order.
    pub(super) first_files: Vec<LogFile>,
    /// A short hash of each file's URL, with the file's position in the layer, sorted by hash.
    positions: Vec<(u32, u32)>,
}

/// Decides which layers of commits to merge, as in an LSM tree. Given the `sizes` of the existing layers, returns how many of
/// the oldest stay separate when a layer of `size` is added. The others are merged into the new layer.
pub(super) fn unmerged(sizes: &[usize], mut size: usize) -> usize {
    let is_absorbed = |below: &&usize| {
        let is_small = **below <= size * GROWTH;
        size += **below;
        is_small
    };
    sizes.len() - sizes.iter().rev().take_while(is_absorbed).count()
}

fn short_hash(url: &str) -> u32 {
    xxh3_64(url.as_bytes()) as u32
}

impl Layer {
    pub(super) fn new(state_id: u64, after: Option<u64>, version: u64, contents: &LayerContents) -> Self {
        let LayerContents { index, blocks, .. } = contents;
        let mut hash = Xxh3::with_seed(state_id);
        hash.update(format!("{after:?}").as_bytes());
        hash.update(index.superseded.as_flattened());
        for file in blocks.iter().flat_map(|block| &block.files) {
            hash.update(&file.key);
        }
        let size = contents.size();
        Self { id: hash.digest(), after, version, size, blocks: blocks.len(), replayed: tokio::sync::Mutex::default() }
    }

    /// Returns the cache key suffix for one of this layer's blocks of file entries, or for the layer's index if `block` is
    /// `None`.
    pub(super) fn key(&self, block: Option<usize>) -> String {
        format!("layer {} {block:?}", self.id)
    }

    /// Caches the layer's index, and as many of its blocks of file entries as fit in three quarters of the cache. If a
    /// particular block is `wanted`, caches only the blocks around it that fit in one quarter, because more would evict the
    /// entry for the table version itself.
    pub(super) fn cache(&self, contents: &LayerContents, wanted: Option<usize>, reader: &MetadataReader) {
        let mut nearest: Vec<usize> = (0..self.blocks).collect();
        nearest.sort_by_key(|block| block.abs_diff(wanted.unwrap_or(self.blocks)));
        let room_bytes = reader.memory().capacity_bytes() / 4 * if wanted.is_some() { 1 } else { 3 };
        let fitting = nearest.into_iter().scan(room_bytes, |room_bytes, at| {
            let bytes = contents.blocks[at].weight_bytes() as u64;
            *room_bytes = room_bytes.checked_sub(bytes)?;
            Some((at, bytes))
        });
        // Insert the blocks that are farthest from the wanted block first, so that the LRU cache evicts them first.
        for (at, bytes) in fitting.collect::<Vec<_>>().into_iter().rev() {
            reader.put(reader.location(), &self.key(Some(at)), Arc::clone(&contents.blocks[at]), bytes);
        }
        reader.put(reader.location(), &self.key(None), Arc::clone(&contents.index), contents.index.weight_bytes() as u64);
    }

    /// Returns the layer's index and all its blocks from the cache, or `None` if any of them was evicted.
    pub(super) fn cached(&self, reader: &MetadataReader) -> Option<(Arc<LayerIndex>, Vec<Arc<Block>>)> {
        Some((self.part(None, reader)?, (0..self.blocks).map(|at| self.part(Some(at), reader)).collect::<Option<_>>()?))
    }

    pub(super) fn part<T: Send + Sync + 'static>(&self, block: Option<usize>, reader: &MetadataReader) -> Option<Arc<T>> {
        reader.resident::<Arc<T>>(reader.location(), &self.key(block)).map(|part| Arc::clone(&part))
    }

    pub(super) fn evict(&self, reader: &MetadataReader) {
        for block in (0..self.blocks).map(Some).chain([None]) {
            reader.invalidate(reader.location(), &self.key(block));
        }
    }
}

impl LayerContents {
    /// Returns the number of entries in the layer: its data files, plus the keys of the files that it overrides in older layers.
    pub(super) fn size(&self) -> usize {
        self.index.positions.len() + self.index.superseded.len()
    }

    pub(super) fn new(blocks: Vec<Arc<Block>>, mut superseded: Vec<FileKey>, reader: &MetadataReader) -> Self {
        superseded.sort_unstable();
        superseded.dedup();
        superseded.shrink_to_fit();
        let block_bounds: Vec<_> = blocks.iter().map(|block| block.statistics.bounds(0..block.files.len())).collect();
        let block_bounds = Statistics::concat(&block_bounds);
        let groups = 0..blocks.len().div_ceil(GROUP_BLOCKS);
        let group_bounds: Vec<_> = groups.map(|group| block_bounds.bounds(blocks_of(group, blocks.len()))).collect();
        let first_files = blocks.iter().filter_map(|block| block.files.iter().min_by(|a, b| a.scan_order(b)).cloned()).collect();
        let mut positions: Vec<_> =
            blocks.iter().flat_map(|block| &block.files).map(|file| short_hash(&file.url)).zip(0..).collect();
        positions.sort_unstable();
        positions.shrink_to_fit();
        let index =
            LayerIndex { superseded, block_bounds, group_bounds: Statistics::concat(&group_bounds), first_files, positions };
        let bytes = index.weight_bytes() + blocks.iter().map(|block| block.weight_bytes()).sum::<usize>();
        Self { index: Arc::new(index), blocks, _charge: reader.memory().charge(bytes as u64) }
    }
}

fn blocks_of(group: usize, blocks: usize) -> Range<usize> {
    group * GROUP_BLOCKS..blocks.min((group + 1) * GROUP_BLOCKS)
}

/// Returns whether a later commit, in one of the layers `above`, has removed `file` or added it again.
pub(super) fn is_superseded(file: &LogFile, above: &[Arc<LayerIndex>]) -> bool {
    above.iter().any(|index| index.superseded.binary_search(&file.key).is_ok())
}

/// Returns the blocks of file entries that `pruner` cannot rule out, each as a layer index and a block index. The blocks are
/// sorted by the scan order of their first file.
pub(super) fn kept_blocks(layers: &[Arc<LayerIndex>], pruner: Option<&Pruner>) -> Vec<(usize, usize)> {
    let groups = layers.iter().map(|index| (&index.group_bounds, 0..index.first_files.len().div_ceil(GROUP_BLOCKS)));
    let groups = Rows(groups.collect()).kept(pruner);
    let blocks = groups.iter().map(|&(at, group)| (&layers[at].block_bounds, blocks_of(group, layers[at].first_files.len())));
    let mut blocks: Vec<_> = Rows(blocks.collect()).kept(pruner).into_iter().map(|(at, block)| (groups[at].0, block)).collect();
    blocks.sort_by(|a, b| layers[a.0].first_files[a.1].scan_order(&layers[b.0].first_files[b.1]));
    blocks
}

impl LayerIndex {
    /// Returns the block and the row of each file that may have this URL.
    pub(super) fn positions_of(&self, url: &str) -> Vec<(usize, usize)> {
        let hash = short_hash(url);
        let start = self.positions.partition_point(|&(other, _)| other < hash);
        let found = self.positions[start..].iter().take_while(|&&(other, _)| other == hash);
        found.map(|&(_, at)| (at as usize / BLOCK_FILES, at as usize % BLOCK_FILES)).collect()
    }

    pub(super) fn weight_bytes(&self) -> usize {
        let bounds_bytes = self.block_bounds.weight_bytes() + self.group_bounds.weight_bytes();
        let first_files_bytes: usize = self.first_files.iter().map(LogFile::weight_bytes).sum();
        size_of::<Self>() + size_of_val(&*self.superseded) + size_of_val(&*self.positions) + bounds_bytes + first_files_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_chain_of_commits_has_few_layers_and_rewrites_little() {
        const COMMITS: usize = 100_000;
        let mut sizes = vec![1_000_000];
        let mut rewritten = 0;
        for commit in 0..COMMITS {
            let size = commit % 3;
            let merged = size + sizes.split_off(unmerged(&sizes, size)).iter().sum::<usize>();
            rewritten += merged;
            sizes.push(merged);
            assert!(sizes.len() <= 11 && sizes[0] == 1_000_000, "{sizes:?}");
        }
        assert!(rewritten < 30 * COMMITS, "{rewritten}");
    }
}
