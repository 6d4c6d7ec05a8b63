//! The sample of a large table, which gives its partition columns and tells how large its folders are.
//!
//! The sample is the first and the last file in the order of keys. Each folder beside the way to these adds its own first file, if
//! its name would add a column, rule out a type or give the first time. So the sample depends on the store alone: on no filter, and not on the cache.
//!
//! Its columns are a first guess. A request that finds them wanting takes those of the whole listing (`prefix.rs`).

use std::collections::BTreeSet;
use std::hash::Hash as _;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use arrow::datatypes::Field;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{HiveColumns, Pattern, hive_directories};
use flightcache_proto::Result;
use flightcache_tiers::memory::Pinned;
use futures::TryStreamExt as _;
use xxhash_rust::xxh3::Xxh3Default;

use super::chosen::{VARIANTS, folder_of, shape_of};
use super::folder_time::{TimeLevels, has_date, is_dated};
use super::layout::Shape;
use super::listed::ListedFiles;
use super::tree::{Branch, FolderSize, Tree, Walk};

/// So many folders beside the way are looked into at most.
const MAX_OTHER_FOLDERS: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct Sample {
    /// A hash of its listings.
    pub(super) id: u64,
    /// The path of each folder that was listed, and the id of its listing.
    folders: Vec<(String, u64)>,
    pub(super) columns: HiveColumns,
    pub(super) shape: Arc<Shape>,
    pub(super) partitions: Vec<Field>,
    /// The keys, in lower case, that occur twice in a path. The inner value holds, so the outer one rules out no folder.
    pub(super) repeated_keys: BTreeSet<String>,
    /// The largest that its folders have at each depth.
    pub(super) sizes: Arc<[FolderSize]>,
}

/// The two steps by which a table's whole listing corrects its sample. A step that changes nothing is `None`.
pub(super) struct Corrections {
    /// The sample with the keys that it lacks. Its own keys keep their types.
    pub(super) with_names: Option<Sample>,
    /// The sample with all keys, and with types that fit all files.
    pub(super) with_types: Option<Sample>,
}

/// What is remembered of a large table.
#[derive(Debug, Default)]
pub(super) struct LastSample {
    /// The newest samples, each with the id of the patterns that it was drawn with. The lock guards this field only.
    last: Mutex<Vec<(u64, Arc<Sample>)>>,
    /// A count or an estimate has shown that the table has more files than a request may open.
    pub(super) is_above_limit: OnceLock<()>,
}

impl LastSample {
    /// The table's sample, and whether it has replaced another. `None` if the table has no files. `tree` gets its listings.
    pub(super) async fn renew(&self, tree: &Tree, meter: &Arc<ScanMeter>) -> Result<Option<(Arc<Sample>, bool)>> {
        let last = || self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let patterns = tree.layout.exclude.id;
        let earlier = last().iter().find(|(id, _)| *id == patterns).map(|(_, sample)| Arc::clone(sample));
        if let Some(earlier) = &earlier {
            let listed = earlier.folders.iter().map(|(path, _)| tree.listing(path, Walk::default(), meter));
            let listed = futures::future::try_join_all(listed).await?;
            if listed.iter().zip(&earlier.folders).all(|(listed, (_, id))| listed.id == *id) {
                return Ok(Some((Arc::clone(earlier), false)));
            }
        }
        // A tree of its own has none of the earlier sample's folders.
        let sample = Box::pin(Sample::draw(&tree.with_sizes(Arc::default()), meter)).await?.map(Arc::new);
        let mut last = last();
        last.retain(|(id, _)| *id != patterns);
        last.splice(..0, sample.clone().map(|sample| (patterns, sample)));
        last.truncate(VARIANTS.get());
        Ok(sample.map(|sample| (sample, earlier.is_some())))
    }
}

impl Sample {
    async fn draw(tree: &Tree, meter: &Arc<ScanMeter>) -> Result<Option<Self>> {
        let end = |from: Branch, is_backward: bool| end_of(tree, from, is_backward, meter);
        tree.listing(tree.table.path_in_source(), Walk::default(), meter).await?;
        let (Some(first), Some(last)) = futures::try_join!(end(tree.root(), false), end(tree.root(), true))? else {
            return Ok(None);
        };
        let mut paths = vec![first, last];
        let mut columns = HiveColumns::infer(paths.iter().map(String::as_str));
        let mut others = BTreeSet::new();
        while others.len() < MAX_OTHER_FOLDERS {
            let tells_more = |folder: &&String| {
                let mut with_it = columns.clone();
                with_it.add(folder);
                (with_it != columns || is_dated(folder) && !paths.iter().any(|path| has_dated_folder(tree, path)))
                    && !others.contains(*folder)
            };
            let listings = tree.listings();
            let Some(folder) = listings.iter().flat_map(|listed| &listed.facts.folders).find(tells_more) else { break };
            others.insert(folder.clone());
            if let Some(path) = end(Branch::Folder(folder.clone()), false).await? {
                columns.add(&path);
                paths.push(path);
            }
        }
        let listings = tree.listings();
        let path = |listed: &ListedFiles| listed.target.part.path_in_source().to_owned();
        let mut id = Xxh3Default::new();
        for listed in &listings {
            id.update(&listed.id.to_le_bytes());
        }
        let on_the_way = listings.iter().filter(|listed| paths[..2].iter().any(|file| file.starts_with(&path(listed))));
        let folders: Vec<_> = paths.iter().map(|path| folder_of(&tree.table, path, true)).collect();
        let shape = shape_of(&tree.table, &folders);
        let time = shape.time.map(|time| time.anchored(folders.iter().map(|folder| folder.url.as_str())));
        Ok(Some(Self {
            id: id.digest(),
            folders: listings.iter().map(|listed| (path(listed), listed.id)).collect(),
            partitions: super::chosen::columns(&columns, time),
            shape: Arc::new(shape),
            columns,
            repeated_keys: paths.iter().flat_map(|path| repeated_keys(path)).collect(),
            sizes: sizes(&levels(tree, on_the_way), usize::max).into(),
        }))
    }

    /// Returns the corrections that follow from `paths`, which stand for all files and are in ascending order.
    pub(super) fn corrections(&self, table: &Pattern, paths: &[String]) -> Corrections {
        let columns = HiveColumns::infer(paths.iter().map(String::as_str));
        let dated: Vec<_> = paths.iter().filter(|path| has_date(path)).map(|path| folder_of(table, path, true)).collect();
        let time = self.partitions.last().and_then(TimeLevels::of).or_else(|| shape_of(table, &dated).time);
        let listed = super::chosen::columns(&columns, time);
        let with = |columns: HiveColumns, partitions: Vec<Field>| {
            let mut id = Xxh3Default::new();
            (self.id, &partitions).hash(&mut id);
            Self { id: id.digest(), columns, partitions, ..self.clone() }
        };
        let named: Vec<Field> = listed.iter().map(|key| self.key(key.name()).unwrap_or(key).clone()).collect();
        Corrections {
            with_types: (listed != named).then(|| with(columns, listed)),
            with_names: (named != self.partitions).then(|| with(self.columns.clone(), named)),
        }
    }

    /// Returns the partition column of this name, in any letter case.
    pub(super) fn key(&self, name: &str) -> Option<&Field> {
        self.partitions.iter().find(|key| key.name().to_lowercase() == name.to_lowercase())
    }

    /// Returns the keys that the sample lacks, or would give another type, if it also had the files at `paths`.
    pub(super) fn misfits<'a>(&self, paths: impl Iterator<Item = &'a str>) -> Vec<Field> {
        let mut keys = self.columns.clone();
        paths.for_each(|path| _ = keys.add(path));
        // Text holds the values of every type.
        let fits = |key: &Field| {
            self.key(key.name()).is_some_and(|own| own.data_type() == key.data_type() || own.data_type().is_string())
        };
        keys.fields().into_iter().filter(|key| !fits(key)).collect()
    }
}

/// The files of a table, if all its folders are as small as the smallest at their depth on the ways to five files. These are spread
/// evenly over the first level that has more than one folder. `tree` must have no listings yet.
pub(super) async fn least_files(tree: &Tree, meter: &Arc<ScanMeter>) -> Result<usize> {
    let mut level = tree.listing(tree.table.path_in_source(), Walk::default(), meter).await?;
    while let [only] = &level.facts.folders[..] {
        level = tree.listing(&only.clone(), Walk::default(), meter).await?;
    }
    let folders = &level.facts.folders;
    let spread = (0..=4).filter_map(|quarter| folders.get(folders.len().saturating_sub(1) * quarter / 4));
    futures::future::try_join_all(spread.map(|folder| end_of(tree, Branch::Folder(folder.clone()), false, meter))).await?;
    Ok(sizes(&levels(tree, tree.listings().iter()), usize::min).first().map_or(0, |size| size.files))
}

/// The path of the first or the last file of a branch.
async fn end_of(tree: &Tree, from: Branch, is_backward: bool, meter: &Arc<ScanMeter>) -> Result<Option<String>> {
    let file = tree.files(from, Walk { is_backward, files: Some(1), ..Walk::default() }, meter).try_next().await?;
    Ok(file.map(|(listed, at)| listed.listing.path_in_source(at).to_owned()))
}

/// The depth, the files and the folders of each listing.
fn levels<'a>(tree: &Tree, listings: impl Iterator<Item = &'a Pinned<ListedFiles>>) -> Vec<(usize, usize, usize)> {
    let level = |listed: &Pinned<ListedFiles>| {
        (tree.depth(listed.target.part.path_in_source()), listed.listing.object_count(), listed.facts.folders.len())
    };
    listings.map(level).collect()
}

fn has_dated_folder(tree: &Tree, path: &str) -> bool {
    path.match_indices('/').any(|(at, _)| at >= tree.table.path_in_source().len() && is_dated(&path[..=at]))
}

fn repeated_keys(path: &str) -> Vec<String> {
    let mut seen = BTreeSet::new();
    hive_directories(path).map(|(name, _)| name.to_lowercase()).filter(|name| !seen.insert(name.clone())).collect()
}

/// The size of a folder at each depth. `pick` chooses among the [`levels`] of one depth.
fn sizes(levels: &[(usize, usize, usize)], pick: fn(usize, usize) -> usize) -> Vec<FolderSize> {
    let mut sizes = vec![FolderSize::default(); levels.iter().map(|(depth, ..)| depth + 1).max().unwrap_or_default()];
    let mut files_below = 0_usize;
    for (depth, size) in sizes.iter_mut().enumerate().rev() {
        let counts = levels.iter().filter(|level| level.0 == depth).map(|&(_, files, folders)| (files, folders));
        let (files, folders) = counts.reduce(|a, b| (pick(a.0, b.0), pick(a.1, b.1))).unwrap_or_default();
        files_below = files_below.saturating_mul(folders).saturating_add(files);
        *size = FolderSize { files: files_below, folders };
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_multiply_along_the_depths() {
        // Three years, of which the first has two months and the last twelve.
        let levels = [(0, 1, 3), (1, 0, 2), (2, 10, 0), (1, 0, 12), (2, 4, 0)];
        let files = |pick| sizes(&levels, pick).iter().map(|size| size.files).collect::<Vec<_>>();
        assert_eq!(files(usize::max), [361, 120, 10]);
        assert_eq!(files(usize::min), [25, 8, 4]);
    }
}
