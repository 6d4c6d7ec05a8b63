//! Walks the folders of a table on behalf of one request.
//!
//! A small table has one listing, which all walks use. A large table is listed level by level, and a walk enters only the folders
//! that may match its filter. If entering those folders would take more requests than listing all keys below their parent, the
//! parent is listed *flat*, which means recursively.
//!
//! A request lists each folder only once, so all its walks find the same files.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::buffer::BooleanBuffer;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{MAX_OBJECTS, PAGE_KEYS, Pattern, unreadable_key};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use super::chosen::{Chosen, FileRules};
use super::entry::CachedFiles;
use super::listed::{Bound, Extent, FILE_BYTES, Listable, max_flat_files, no_room};
use super::listings::ListingCache;
use super::sample::{FolderSize, depth};

/// Maximum number of folders that a traversal of a table's folders lists concurrently.
const FOLDERS_AT_A_TIME: usize = 32;

pub(crate) struct Tree {
    listings: ListingCache,
    pub(super) table: Pattern,
    /// The rules that decide which listed files and folders belong to the table.
    pub(super) layout: FileRules,
    bound: Bound,
    /// The estimated size of a folder at each depth, used to decide when a recursive listing is cheaper. If there are no
    /// estimates, no folder is listed recursively.
    sizes: Arc<[FolderSize]>,
    /// The listings used so far, by their folder's path in the source. The lock guards map operations only.
    listed: Mutex<BTreeMap<String, CachedFiles>>,
    listed_bytes: AtomicU64,
}

/// A filter for traversing a table's folders. Given a listing, it returns a bitmap of the entries to keep: one bit for each
/// file, followed by one bit for each folder.
pub(super) type Keep<'a> = &'a (dyn Fn(&CachedFiles) -> BooleanBuffer + Sync);

/// The options for traversing a table's folders: which files to return, and in which order.
#[derive(Clone, Copy, Default)]
pub(crate) struct Walk<'a> {
    pub(super) keep: Option<Keep<'a>>,
    /// If this returns true for a folder's path, the walk yields the folder instead of entering it.
    pub(super) stop_at: Option<&'a (dyn Fn(&str) -> bool + Sync)>,
    pub(super) is_backward: bool,
    /// The approximate number of files that the caller will consume, if it does not need all files.
    pub(super) files: Option<usize>,
}

/// A node in the traversal of a table's folders: either a folder or a range of listed files.
#[derive(Clone)]
pub(crate) enum Branch {
    /// A folder, by its path in the source.
    Folder(String),
    Files(FileRun),
}

/// A range of consecutive files in a listing, with a mask of the selected files.
#[derive(Clone)]
pub(crate) struct FileRun {
    pub(super) listed: CachedFiles,
    start: usize,
    marked: BooleanBuffer,
}

/// A listing, and the index of a file in it.
pub(super) type ListedFile = (CachedFiles, usize);

impl FileRun {
    pub(super) fn count(&self) -> usize {
        self.marked.count_set_bits()
    }

    pub(super) fn range(&self) -> Range<usize> {
        self.start..self.start + self.marked.len()
    }

    pub(super) fn within(&self, range: Range<usize>) -> Self {
        Self { listed: self.listed.clone(), start: range.start, marked: self.marked.slice(range.start - self.start, range.len()) }
    }

    pub(super) fn files(self, is_backward: bool) -> impl Iterator<Item = ListedFile> + Send {
        let Self { listed, start, marked } = self;
        let count = marked.len();
        let places = (0..count).map(move |step| if is_backward { count - 1 - step } else { step });
        places.filter(move |&at| marked.value(at)).map(move |at| (listed.clone(), start + at))
    }
}

impl Tree {
    pub(super) fn new(listings: ListingCache, table: Pattern, layout: FileRules, bound: Bound) -> Self {
        Self { listings, table, layout, bound, sizes: Arc::default(), listed: Mutex::default(), listed_bytes: AtomicU64::new(0) }
    }

    /// Returns an empty tree for the same table and request, with the given estimates of folder sizes.
    pub(super) fn with_sizes(&self, sizes: Arc<[FolderSize]>) -> Self {
        Self { sizes, ..Self::new(self.listings.clone(), self.table.clone(), self.layout.clone(), self.bound) }
    }

    pub(super) fn root(&self) -> Branch {
        Branch::Folder(self.table.path_in_source().to_owned())
    }

    /// Uses `listed` for the folder at `path`, unless the tree already has a listing of that folder. Returns the listing in use.
    pub(super) fn add(&self, path: &str, listed: CachedFiles) -> CachedFiles {
        self.listed.lock().entry(path.to_owned()).or_insert(listed).clone()
    }

    /// Returns the listings used so far, sorted by folder.
    pub(super) fn listings(&self) -> Vec<CachedFiles> {
        self.listed.lock().values().cloned().collect()
    }

    /// Returns the listing of the innermost listed folder that contains `path`.
    pub(super) fn listing_around(&self, path: &str) -> Option<CachedFiles> {
        let listed = self.listed.lock();
        let mut folders = path.rmatch_indices('/').map(|(at, _)| &path[..=at]).chain([self.table.path_in_source()]);
        folders.find_map(|folder| listed.get(folder)).cloned()
    }

    /// Returns, for each listing used so far, the files that belong to the table.
    pub(super) fn chosen(&self) -> Vec<Arc<Chosen>> {
        self.listings().iter().map(|listed| listed.chosen(&self.layout)).collect()
    }

    /// Returns all files that `keep` selects, or `None` if there are more than a request may open.
    pub(super) async fn runs(&self, keep: Option<Keep<'_>>, meter: &Arc<ScanMeter>) -> Result<Option<Vec<FileRun>>> {
        // If each folder has few files, one recursive listing detects that the file limit is exceeded in fewer requests than
        // listing folder by folder.
        let root = self.table.path_in_source();
        let max_flat_files = max_flat_files(self.listings.room_bytes());
        let is_counted_flat = self.sizes.first().is_some_and(|size| size.is_cheaper_to_count_flat(max_flat_files));
        if keep.is_none() && is_counted_flat && self.list(root, Extent::Folder, meter).await?.is_none() {
            return Ok(None);
        }
        let mut branches = self.walk(self.root(), Walk { keep, ..Walk::default() }, meter);
        let mut runs = Vec::new();
        let mut files = 0;
        while let Some(Branch::Files(run)) = branches.try_next().await? {
            files += run.count();
            if files > MAX_OBJECTS {
                return Ok(None);
            }
            runs.push(run);
        }
        Ok(Some(runs))
    }

    /// Streams the files below a folder. Folders are listed lazily, shortly before their files are consumed.
    pub(super) fn files<'a>(
        &'a self,
        from: Branch,
        walk: Walk<'a>,
        meter: &'a Arc<ScanMeter>,
    ) -> BoxStream<'a, Result<ListedFile>> {
        let files = self.walk(from, walk, meter).map_ok(move |branch| {
            let run = if let Branch::Files(run) = branch { Some(run) } else { None };
            futures::stream::iter(run.into_iter().flat_map(move |run| run.files(walk.is_backward)).map(Ok))
        });
        files.try_flatten().boxed()
    }

    /// Streams groups of consecutive files below a folder, and the subfolders that are not entered, in key order.
    pub(super) fn walk<'a>(&'a self, from: Branch, walk: Walk<'a>, meter: &'a Arc<ScanMeter>) -> BoxStream<'a, Result<Branch>> {
        let is_entered = move |branch: &Branch| matches!(branch, Branch::Folder(path) if !walk.stops_at(path));
        let branches = async_stream::try_stream! {
            let mut ahead = VecDeque::from([from]);
            let mut width = if walk.files.is_some() { 1 } else { FOLDERS_AT_A_TIME };
            while let Some(first) = ahead.pop_front() {
                if !is_entered(&first) {
                    yield first;
                    continue;
                }
                let mut next = vec![first];
                let mut folders = 1;
                while folders < width && let Some(branch) = ahead.pop_front() {
                    folders += usize::from(is_entered(&branch));
                    next.push(branch);
                }
                let entered = next.into_iter().map(|branch| self.enter(branch, walk, meter));
                let found: Vec<Branch> = futures::future::try_join_all(entered).await?.into_iter().flatten().collect();
                // If the consumer reads past these files, it needs more files than estimated, so list more folders concurrently
                // from then on.
                if !found.iter().any(is_entered) {
                    width = FOLDERS_AT_A_TIME.min(2 * width);
                }
                for branch in found.into_iter().rev() {
                    ahead.push_front(branch);
                }
            }
        };
        branches.boxed()
    }

    /// If `branch` is a folder, lists it and returns the files and subfolders that pass the filter of `walk`. Otherwise returns
    /// `branch` unchanged.
    async fn enter(&self, branch: Branch, walk: Walk<'_>, meter: &Arc<ScanMeter>) -> Result<Vec<Branch>> {
        let listed = match &branch {
            Branch::Folder(path) if !walk.stops_at(path) => self.listing(path, walk, meter).await?,
            _ => return Ok(vec![branch]),
        };
        let files = listed.listing.object_count();
        let marked = self.marked(walk, &listed);
        let all = FileRun { listed: listed.clone(), start: 0, marked: marked.slice(0, files) };
        let mut branches = Vec::new();
        let mut start = 0;
        let folders = listed.facts.folders.iter().enumerate().filter(|(at, _)| marked.value(files + at));
        for folder in folders.map(|(_, path)| Some(path)).chain([None]) {
            let is_later = |at: &usize| folder.is_some_and(|folder| listed.listing.path_in_source(*at) > folder.as_str());
            let end = if folder.is_some() { (start..files).find(is_later).unwrap_or(files) } else { files };
            branches.extend((start < end).then(|| all.within(start..end)).filter(|run| run.count() > 0).map(Branch::Files));
            branches.extend(folder.cloned().map(Branch::Folder));
            start = end;
        }
        if walk.is_backward {
            branches.reverse();
        }
        Ok(branches)
    }

    fn marked(&self, walk: Walk<'_>, listed: &CachedFiles) -> BooleanBuffer {
        let chosen = &listed.chosen(&self.layout).marked;
        walk.keep.map_or_else(|| chosen.clone(), |keep| &keep(listed) & chosen)
    }

    /// Returns this request's listing of the folder at `path`, and lists the folder first if necessary.
    pub(super) async fn listing(&self, path: &str, walk: Walk<'_>, meter: &Arc<ScanMeter>) -> Result<CachedFiles> {
        if let Some(listed) = self.listed.lock().get(path) {
            return Ok(listed.clone());
        }
        let found = Box::pin(self.list_cheapest(path, walk, meter)).await?;
        let room_bytes = self.listings.room_bytes();
        let bytes = found.entry.weight_bytes();
        if self.listed_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > room_bytes {
            return Err(no_room(self.table.url(), room_bytes));
        }
        Ok(self.add(path, found))
    }

    async fn list_cheapest(&self, path: &str, walk: Walk<'_>, meter: &Arc<ScanMeter>) -> Result<CachedFiles> {
        let size = self.sizes.get(depth(&self.table, path)).copied().unwrap_or_default();
        let flat = || self.list(path, Extent::Folder, meter);
        if size.folders > 0
            && let Some(flat) = self.listings.at_hand(self.target(path, Extent::Folder), self.bound, meter).await
        {
            return Ok(flat);
        }
        if size.is_one_page()
            && let Some(flat) = flat().await?
        {
            return Ok(flat);
        }
        let room_bytes = self.listings.room_bytes();
        let level = self.list(path, Extent::Level, meter).await?.ok_or_else(|| no_room(self.table.url(), room_bytes))?;
        // A subfolder whose name is not a valid object path cannot be listed directly. List its parent recursively instead, to
        // find out whether it holds any of the table's files.
        if let Some(odd) = level.facts.folders.iter().find_map(|folder| unreadable_key(folder)) {
            let message = format!("{}: the folder {odd:?} cannot be listed; rename it", self.table.url());
            return flat().await?.ok_or_else(|| Error::new(ErrorKind::Unsupported, message));
        }
        let kept = self.marked(walk, &level).slice(level.listing.object_count(), level.facts.folders.len());
        let entered = kept.set_indices().filter(|&at| !walk.stops_at(&level.facts.folders[at])).count();
        let fits = size.files <= max_flat_files(room_bytes).min((room_bytes / FILE_BYTES) as usize);
        if fits && size.is_cheaper_flat(entered, walk.files) { Ok(flat().await?.unwrap_or(level)) } else { Ok(level) }
    }

    async fn list(&self, path: &str, extent: Extent, meter: &Arc<ScanMeter>) -> Result<Option<CachedFiles>> {
        let listed = self.listings.list_part(self.target(path, extent), self.bound, meter).await?;
        let Some(format) = listed.as_ref().and_then(|listed| listed.facts.format) else { return Ok(listed) };
        self.listings.relist(self.table.url());
        Err(Error::new(ErrorKind::Changed, format!("{}: it has become a table of {format}", self.table.url())))
    }

    fn target(&self, path: &str, extent: Extent) -> Listable {
        Listable { table: self.table.clone(), part: self.table.folder(path), extent }
    }
}

impl Walk<'_> {
    fn stops_at(&self, path: &str) -> bool {
        self.stop_at.is_some_and(|stop_at| stop_at(path))
    }
}

impl FolderSize {
    /// Returns whether the folder has subfolders, and its recursive listing fits in one page. A folder without subfolders needs
    /// only the listing of its own level.
    fn is_one_page(self) -> bool {
        self.folders > 0 && self.files <= PAGE_KEYS
    }

    /// Returns whether a recursive listing takes fewer requests than listing `entered` subfolders. `files` is the number of
    /// files that the walk needs, if it does not need all.
    fn is_cheaper_flat(self, entered: usize, files: Option<usize>) -> bool {
        let needed = files.map_or(entered, |files| entered.min((files * self.folders).div_ceil(self.files.max(1))));
        self.folders > 0 && needed > self.files.div_ceil(PAGE_KEYS)
    }

    /// Returns whether one recursive listing is the cheapest way to confirm that a folder has too many files. Always false
    /// unless the folder is estimated to exceed `max_flat_files`.
    ///
    /// A recursive listing stops after `max_flat_files` files. The alternative lists one subfolder after another, and stops
    /// once there are more files than a request may open.
    fn is_cheaper_to_count_flat(self, max_flat_files: usize) -> bool {
        self.files > max_flat_files && MAX_OBJECTS * self.folders / self.files > max_flat_files / PAGE_KEYS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_listed_flat_where_that_takes_fewer_requests() {
        for (folders, files, entered, taken, is_flat) in [
            (1_000, 100_000, 100, None, false),
            (1_000, 100_000, 101, None, true),
            (1_000, 1_000_000, 1_000, None, false),
            (10_000, 110_000, 9_000, None, true),
            (10, 50_000, 10, None, false),
            (1_000, 100_000, 1_000, Some(64), false),
            (10_000, 10_000, 10_000, Some(64), true),
            (0, 0, 500, None, false),
        ] {
            assert_eq!(FolderSize { files, folders }.is_cheaper_flat(entered, taken), is_flat, "{folders}, {files}, {entered}");
        }
        let is_counted_flat = |folders, files| FolderSize { files, folders }.is_cheaper_to_count_flat(400_000);
        assert!(is_counted_flat(100_000, 1_000_000) && !is_counted_flat(1_000, 1_000_000) && !is_counted_flat(10_000, 110_000));
    }
}
