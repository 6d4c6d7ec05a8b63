//! The sample of a large table, from which its partition columns are inferred and the sizes of its folders are estimated.
//!
//! The sample starts with the first and the last file in key order. Next, the siblings of the folders on these two paths are
//! examined. A sibling's first file is added if the sibling's name would introduce a partition column, rule out a type for one,
//! or be the first to encode a date. The sample therefore depends only on the listings.

use std::collections::BTreeSet;
use std::hash::Hash as _;
use std::sync::Arc;

use arrow::datatypes::Field;
use flightcache_object::{HiveColumns, Pattern, hive_directories};
use xxhash_rust::xxh3::Xxh3Default;

use super::chosen::{folder_of, shape_of};
use super::layout::PathShape;
use super::listed::ListedFiles;
use crate::schema::{TimeLevels, has_date, is_dated};

/// The estimated size of a folder at one depth.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FolderSize {
    /// Number of files in the folder and in all its subfolders.
    pub(super) files: usize,
    pub(super) folders: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Sample {
    /// A hash of the listings that the sample was drawn from.
    pub(super) id: u64,
    /// The path of each folder that was listed, and the id of its listing.
    pub(super) folders: Vec<(String, u64)>,
    pub(super) columns: HiveColumns,
    pub(super) shape: Arc<PathShape>,
    pub(super) partitions: Vec<Field>,
    /// The partition keys, in lower case, that occur twice in a path. The inner value takes precedence, so the outer value cannot
    /// prune a folder.
    pub(super) repeated_keys: BTreeSet<String>,
    /// The estimated folder size at each depth, based on the largest sampled folder at that depth.
    pub(super) sizes: Arc<[FolderSize]>,
}

/// The corrections to a large table's sampled partition columns, once the whole table has been listed. The first step adds
/// missing columns, and the second also fixes their types. A step that changes nothing is `None`.
pub(super) struct Corrections {
    /// The sample of the table's paths, extended by the partition columns that sampling missed. The other partition columns
    /// keep their sampled types.
    pub(super) with_names: Option<Sample>,
    /// The sample of the table's paths, extended by the partition columns that sampling missed. Each partition column has a
    /// type that fits its values in all files.
    pub(super) with_types: Option<Sample>,
}

impl Sample {
    /// Creates the sample of the files at `paths`, which were found in `listings`. `paths` must begin with the table's first and
    /// last file.
    pub(super) fn new(table: &Pattern, paths: &[String], listings: &[&ListedFiles]) -> Self {
        let columns = HiveColumns::infer(paths.iter().map(String::as_str));
        let path = |listed: &ListedFiles| listed.target.part.path_in_source().to_owned();
        let mut id = Xxh3Default::new();
        for listed in listings {
            id.update(&listed.id.to_le_bytes());
        }
        let on_the_way = listings.iter().filter(|listed| paths[..2].iter().any(|file| file.starts_with(&path(listed))));
        let folders: Vec<_> = paths.iter().map(|path| folder_of(table, path, true)).collect();
        let shape = shape_of(table, &folders);
        let time = shape.time.map(|time| time.anchored(folders.iter().map(|folder| folder.url.as_str())));
        Self {
            id: id.digest(),
            folders: listings.iter().map(|listed| (path(listed), listed.id)).collect(),
            partitions: super::chosen::columns(&columns, time),
            shape: Arc::new(shape),
            columns,
            repeated_keys: paths.iter().flat_map(|path| repeated_keys(path)).collect(),
            sizes: sizes(&levels(on_the_way.copied()), usize::max).into(),
        }
    }

    /// Returns how the sampled partition columns must be corrected to fit `paths`. The paths must be sorted, and representative
    /// of all the table's files.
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
        super::merge::named(&self.partitions, name).next()
    }

    /// Returns the partition keys that would be added to the sample, or would change their type, if the sample included `paths`.
    pub(super) fn misfits<'a>(&self, paths: impl Iterator<Item = &'a str>) -> Vec<Field> {
        let mut keys = self.columns.clone();
        paths.for_each(|path| _ = keys.add(path));
        // A string column can hold the values of every type.
        let fits = |key: &Field| {
            self.key(key.name()).is_some_and(|own| {
                own.data_type() == key.data_type() && own.metadata() == key.metadata() || own.data_type().is_string()
            })
        };
        keys.fields().into_iter().filter(|key| !fits(key)).collect()
    }
}

/// Returns a predicate that tests whether a folder's name would change the partition columns inferred from `paths`.
pub(super) fn tells_more(table: &Pattern, paths: &[String]) -> impl Fn(&str) -> bool + use<> {
    let columns = HiveColumns::infer(paths.iter().map(String::as_str));
    let own = table.path_in_source().len();
    let has_time = paths.iter().any(|path| path.match_indices('/').any(|(at, _)| at >= own && is_dated(&path[..=at])));
    move |folder| {
        let mut with_it = columns.clone();
        with_it.add(folder);
        with_it != columns || !has_time && is_dated(folder)
    }
}

/// Returns the number of folders between `table` and the end of `path`.
pub(super) fn depth(table: &Pattern, path: &str) -> usize {
    path[table.path_in_source().len()..].matches('/').count()
}

/// Returns the depth of each listing, and its numbers of files and folders.
pub(super) fn levels<'a>(listings: impl Iterator<Item = &'a ListedFiles>) -> Vec<(usize, usize, usize)> {
    let depth_of = |listed: &ListedFiles| depth(&listed.target.table, listed.target.part.path_in_source());
    listings.map(|listed| (depth_of(listed), listed.listing.object_count(), listed.facts.folders.len())).collect()
}

fn repeated_keys(path: &str) -> Vec<String> {
    let mut seen = BTreeSet::new();
    hive_directories(path).map(|(name, _)| name.to_lowercase()).filter(|name| !seen.insert(name.clone())).collect()
}

/// Estimates the size of a folder at each depth from the counts that [`levels`] returns. If several listings have the same
/// depth, `pick` combines their counts, for example by taking the maximum.
pub(super) fn sizes(levels: &[(usize, usize, usize)], pick: fn(usize, usize) -> usize) -> Vec<FolderSize> {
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
