//! One request's view of a table that is too large to list at once. Its partition columns are first inferred from a sample of
//! its paths, and the request may correct them later.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::MAX_OBJECTS;
use flightcache_proto::{ErrorKind, Result};
use flightcache_tiers::memory::Pinned;
use futures::TryStreamExt as _;
use futures::future::try_join_all;

use super::entry::ListingEntry;
use super::listed::SMALL_TABLE_FILES;
use super::sample::{Corrections, Sample, levels, sizes, tells_more};
use super::tree::{Branch, Tree, Walk};

/// Maximum number of extra folders that are sampled to infer a large table's partition columns. The sample has one file from
/// each, plus the table's first and last file.
const MAX_OTHER_FOLDERS: usize = 16;

pub(crate) struct LargeTable {
    entry: Pinned<ListingEntry>,
    /// The folders that the request lists for its scans.
    pub(super) tree: Tree,
    /// The folder listings from which the table's paths are sampled. Each lists a single level, not a whole subtree.
    pub(super) levels: Tree,
    pub(super) drawn: Arc<Sample>,
    /// The corrections to what was inferred from a sample of the table's files, which are set once the whole table has been
    /// listed.
    corrections: OnceLock<Corrections>,
    /// Whether the request takes the types of the partition keys from the whole listing, and not only their names.
    has_types: AtomicBool,
    /// Whether the partition columns keep the types that were inferred from a sample, even when all files are opened. A request
    /// sets this flag if it opens the files only to learn the schema. It corrects the types later, once it knows which files it
    /// scans.
    pub(super) defers_types: AtomicBool,
}

impl LargeTable {
    /// Opens a table that is too large to list at once, by sampling its paths. Reuses the last sample if the sampled folders are
    /// unchanged. Returns `None` if the table has no files. Unless `is_sure` is set, also returns `None` if a changed sample
    /// suggests that the table has become small.
    pub(super) async fn open(
        entry: Pinned<ListingEntry>,
        levels: Tree,
        is_sure: bool,
        meter: &Arc<ScanMeter>,
    ) -> Result<Option<Self>> {
        let patterns = levels.layout.id();
        let mut sample = entry.samples.lock().peek(&patterns).cloned().flatten();
        let folders = sample.as_ref().map_or(&[][..], |earlier| &earlier.folders[..]);
        let listed = try_join_all(folders.iter().map(|(path, _)| levels.listing(path, Walk::default(), meter))).await?;
        let has_changed = listed.iter().zip(folders).any(|(listed, (_, id))| listed.id != *id);
        if has_changed || sample.is_none() {
            // Draw the new sample from an empty set of listings, so that the folders listed for the old sample do not affect
            // it.
            sample = Box::pin(draw(&levels.with_sizes(Arc::default()), meter)).await?.map(Arc::new);
            entry.samples.lock().put(patterns, sample.clone());
        }
        Ok(sample.filter(|drawn| is_sure || !has_changed || drawn.sizes[0].files > SMALL_TABLE_FILES).map(|drawn| {
            let mut tree = levels.with_sizes(Arc::clone(&drawn.sizes));
            tree.layout.sampled = Some((drawn.id, Arc::clone(&drawn.shape)));
            Self { entry, tree, levels, drawn, corrections: OnceLock::new(), has_types: false.into(), defers_types: false.into() }
        }))
    }

    /// Returns the sample of the table's files with the corrections that the request has made so far.
    pub(super) fn sample(&self) -> &Sample {
        self.corrected().unwrap_or(&self.drawn)
    }

    pub(super) fn corrected(&self) -> Option<&Sample> {
        let Corrections { with_names, with_types } = self.corrections.get()?;
        with_types.as_ref().filter(|_| self.has_types.load(Ordering::Relaxed)).or(with_names.as_ref())
    }

    /// Lists the whole table, and adds the partition keys that the sample of its paths missed. Does nothing if the table has too
    /// many files. If `with_types` is set, all keys get types that fit all files. Returns whether the partition columns now
    /// differ from those of the original sample.
    pub(crate) async fn list_all_keys(&self, with_types: bool, meter: &Arc<ScanMeter>) -> Result<bool> {
        self.has_types.fetch_or(with_types, Ordering::Relaxed);
        if self.corrections.get().is_none() {
            // Check the table against the file limit. If the table is within the limit, the check lists all its files as a side
            // effect. These listings are then used to correct the partition columns.
            match Box::pin(self.is_above_limit(meter)).await {
                Err(error) if error.kind != ErrorKind::ResourceExhausted => return Err(error),
                Ok(false) => {}
                _ => return Ok(false),
            }
        }
        self.corrections.get_or_init(|| {
            let mut paths: Vec<_> = self.tree.chosen().iter().flat_map(|chosen| chosen.telling_paths.clone()).collect();
            paths.sort_unstable();
            self.drawn.corrections(&self.tree.table, &paths)
        });
        Ok(self.corrected().is_some())
    }

    /// Returns whether the whole table was listed, and has a file whose partition values do not fit the types that the request
    /// uses.
    pub(super) fn has_misfit_keys(&self) -> bool {
        self.corrections.get().is_some_and(|it| it.with_types.is_some()) && !self.has_types.load(Ordering::Relaxed)
    }

    /// Returns whether the table has more files than a request may open. The files are counted, unless even a low estimate
    /// exceeds the limit.
    pub(super) async fn is_above_limit(&self, meter: &Arc<ScanMeter>) -> Result<bool> {
        let is_above = self.entry.is_above_limit.load(Ordering::Relaxed)
            || self.drawn.sizes[0].files > MAX_OBJECTS && Box::pin(self.least_files(meter)).await? > MAX_OBJECTS
            || self.tree.runs(None, meter).await?.is_none();
        self.entry.is_above_limit.fetch_or(is_above, Ordering::Relaxed);
        Ok(is_above)
    }

    /// Returns a low estimate of the table's number of files. It follows the paths to five files, and assumes that every folder
    /// is as small as the smallest one seen at the same depth. The five paths are spread evenly over the first level that has
    /// several folders.
    async fn least_files(&self, meter: &Arc<ScanMeter>) -> Result<usize> {
        let tree = &self.tree.with_sizes(Arc::default());
        let mut level = tree.listing(tree.table.path_in_source(), Walk::default(), meter).await?;
        while let [only] = &level.facts.folders[..] {
            level = tree.listing(&only.clone(), Walk::default(), meter).await?;
        }
        let folders = &level.facts.folders;
        let spread = (0..=4).filter_map(|quarter| folders.get(folders.len().saturating_sub(1) * quarter / 4));
        try_join_all(spread.map(|folder| end_of(tree, Branch::Folder(folder.clone()), false, meter))).await?;
        Ok(sizes(&levels(tree.listings().iter().map(|listed| &*listed.files)), usize::min).first().map_or(0, |size| size.files))
    }
}

/// Draws a sample of the table, and lists the folders that it needs. Returns `None` if the table has no files.
async fn draw(tree: &Tree, meter: &Arc<ScanMeter>) -> Result<Option<Sample>> {
    let end = |from: Branch, is_backward: bool| end_of(tree, from, is_backward, meter);
    tree.listing(tree.table.path_in_source(), Walk::default(), meter).await?;
    let (Some(first), Some(last)) = futures::try_join!(end(tree.root(), false), end(tree.root(), true))? else { return Ok(None) };
    let mut paths = vec![first, last];
    let mut others = BTreeSet::<String>::new();
    while others.len() < MAX_OTHER_FOLDERS {
        let is_telling = tells_more(&tree.table, &paths);
        let listings = tree.listings();
        let next = listings.iter().flat_map(|listed| &listed.facts.folders).find(|it| is_telling(it) && !others.contains(*it));
        let Some(folder) = next else { break };
        others.insert(folder.clone());
        paths.extend(end(Branch::Folder(folder.clone()), false).await?);
    }
    Ok(Some(Sample::new(&tree.table, &paths, &tree.listings().iter().map(|listed| &*listed.files).collect::<Vec<_>>())))
}

/// Returns the path of the first or the last file below a folder.
async fn end_of(tree: &Tree, from: Branch, is_backward: bool, meter: &Arc<ScanMeter>) -> Result<Option<String>> {
    let file = tree.files(from, Walk { is_backward, files: Some(1), ..Walk::default() }, meter).try_next().await?;
    Ok(file.map(|(listed, at)| listed.listing.path_in_source(at).to_owned()))
}
