//! Decides which files and folders of a directory listing belong to a table, and collects warnings about the others.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use arrow::buffer::BooleanBuffer;
use arrow::datatypes::Field;
use flightcache_base::telemetry::meter::{OFF_SHAPE, ScanMeter};
use flightcache_object::{HiveColumns, NamePatterns, Pattern};

use super::extensions::has_parquet_extension;
use super::foreign::is_other_format;
use super::layout::{Folder, PathShape, USUAL_COPIES, copies, runs};
use super::listed::{Extent, ListedFiles};
use super::partitions::directories;
use crate::definition::CatalogPartitions;
use crate::schema::{TimeLevels, has_date};

/// Maximum number of folders that a warning names. The remaining folders are only counted.
const MAX_NAMED: usize = 5;

/// The rules that decide which listed files belong to a table.
#[derive(Clone)]
pub(super) struct FileRules {
    pub(super) exclude: NamePatterns,
    pub(super) partitions: Option<Arc<CatalogPartitions>>,
    /// For a table that is too large to list at once, the folder structure that was inferred from a sample of its paths, with
    /// the sample's id. `None` for a small table, whose structure is inferred from its complete listing.
    pub(super) sampled: Option<(u64, Arc<PathShape>)>,
}

#[derive(Debug)]
pub(crate) struct Chosen {
    /// One bit for each file of the listing, followed by one bit for each folder. A bit is set if the entry belongs to the table.
    pub(super) marked: BooleanBuffer,
    pub(super) files: usize,
    /// The partition columns, if the listing covers a whole table.
    pub(super) partitions: Vec<Field>,
    /// A few representative paths, from which the same partition columns are inferred as from the whole listing. Set only if the
    /// listing covers a part of a large table.
    pub(super) telling_paths: Vec<String>,
    /// The folders whose names suggest copies, although nothing proves that. A scan that needs their files fails.
    pub(super) doubtful: BTreeSet<String>,
    /// The folders to warn about: those that do not fit the table's usual folder structure, and outputs of repeated runs of a job.
    remarks: [Remark; 2],
}

/// The URLs of the first few folders that a warning is about, and the total number of such folders.
#[derive(Clone, Debug, Default)]
struct Remark(BTreeSet<String>, usize);

impl FileRules {
    /// Returns an id of the rules that do not depend on a sample.
    pub(super) fn id(&self) -> u64 {
        self.exclude.id ^ self.partitions.as_ref().map_or(0, |partitions| partitions.id)
    }

    /// Returns the files and folders of a listing that belong to the table, with the partition columns and warnings from their
    /// paths.
    pub(super) fn choose(&self, listed: &ListedFiles) -> Chosen {
        let (listing, table) = (&listed.listing, &listed.target.table);
        // A file without an extension counts as data only if its name has a digit, which excludes files such as `README`.
        let is_data = |at: usize| {
            let name = listing.path_in_source(at).rsplit('/').next().unwrap_or_default();
            has_parquet_extension(name) || name.contains(|letter: char| letter.is_ascii_digit()) && !is_other_format(name)
        };
        let of_files = directories(listing, 0..listing.object_count())
            .map(|mut files| (files.len(), folder_of(table, listing.path_in_source(files.start), files.any(is_data))));
        let (counts, mut folders): (Vec<usize>, Vec<Folder>) =
            of_files.chain(listed.facts.folders.iter().map(|path| (1, folder_of(table, path, false)))).unzip();
        let suspects = copies(&folders, &self.exclude);
        let url = |at: usize| table.url_of(&listing.listed()[at]);
        // A file is a proven copy if a file outside the suspected folders has its size and its version.
        let (inside, outside): (Vec<_>, Vec<_>) = (0..if suspects.is_empty() { 0 } else { listing.object_count() })
            .partition(|&at| suspects.keys().any(|folder| url(at).starts_with(folder)));
        let content = |at: usize| Some((listing.listed()[at].size, listing.listed()[at].version.as_ref()?.to_string()));
        let originals: HashSet<_> = outside.into_iter().filter_map(content).collect();
        let is_proven = |folder: &str| {
            let mut files = inside.iter().filter(|&&at| url(at).starts_with(folder));
            listed.target.extent == Extent::Table && files.all(|&at| content(at).is_some_and(|it| originals.contains(&it)))
        };
        let is_declared = self.exclude.id != USUAL_COPIES.id;
        let (copies, doubtful): (BTreeSet<_>, BTreeSet<_>) =
            suspects.keys().cloned().partition(|folder| is_declared || suspects[folder] || is_proven(folder));
        let is_kept = |folder: &Folder, is_unlisted: bool| {
            let below = folder.url.strip_prefix(table.url()).unwrap_or_default();
            !folder.is_within(&copies) && self.partitions.as_ref().is_none_or(|partitions| partitions.has(below, is_unlisted))
        };
        let of_files = folders.len() - listed.facts.folders.len();
        let marks = folders.iter().zip(counts).enumerate();
        let marked: BooleanBuffer =
            marks.flat_map(|(at, (folder, count))| std::iter::repeat_n(is_kept(folder, at >= of_files), count)).collect();
        folders.retain(|folder| is_kept(folder, !folder.has_files) && !folder.is_within(&doubtful));
        let shape = self.sampled.as_ref().map_or_else(|| Arc::new(shape_of(table, &folders)), |(_, shape)| Arc::clone(shape));
        let typed = folders.iter().filter(|_| listed.target.extent == Extent::Table);
        let partitions = columns(&HiveColumns::infer(typed.map(|folder| &folder.url[table.root().len()..])), shape.time);
        let doubts = if self.exclude.is_empty() { Default::default() } else { [shape.strays(&folders), runs(&folders)] };
        let [strays, runs] = doubts.map(Remark::new);
        let files = marked.slice(0, listing.object_count()).count_set_bits();
        let of_part = directories(listing, 0..listing.object_count())
            .filter(|files| listed.target.extent != Extent::Table && marked.value(files.start));
        let telling_paths = telling_paths(of_part.map(|files| listing.path_in_source(files.start)));
        Chosen { marked, files, partitions, telling_paths, doubtful, remarks: [strays, runs] }
    }
}

/// Reduces `paths` to those that affect the inference of partition columns: each path that introduces a partition key or rules
/// out a type for one, and the first path with a date.
fn telling_paths<'a>(paths: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut keys = HiveColumns::default();
    let mut is_dated = false;
    let tells_more = |path: &&str| {
        let before = (keys.clone(), is_dated);
        keys.add(path);
        is_dated = is_dated || has_date(path);
        keys != before.0 || is_dated != before.1
    };
    paths.filter(tells_more).map(str::to_owned).collect()
}

/// Returns the folder at `path`, which is relative to the table's source. If `path` names a file, returns the file's folder.
pub(super) fn folder_of(table: &Pattern, path: &str, has_files: bool) -> Folder {
    let mut url = [table.root(), path].concat();
    let named = url.len() - table.key_match(&url).map_or(0, |(_, below)| below.len());
    url.truncate(url.rfind('/').map_or(0, |at| at + 1));
    Folder { named: named.min(url.len()), url, has_files }
}

pub(super) fn shape_of(table: &Pattern, folders: &[Folder]) -> PathShape {
    PathShape::infer(folders, table.root(), table.scope())
}

/// Returns the partition columns: one for each key, followed by `folder_time` unless a key has that name.
pub(super) fn columns(keys: &HiveColumns, time: Option<TimeLevels>) -> Vec<Field> {
    let mut fields = keys.fields();
    let is_free = |time: &Field| !fields.iter().any(|key| key.name().eq_ignore_ascii_case(time.name()));
    fields.extend(time.map(TimeLevels::field).filter(is_free));
    fields
}

/// Adds warnings about suspicious folders in the listings of the table at `url` to a request's `meter`.
pub(super) fn warn(url: &str, listings: &[Arc<Chosen>], meter: &ScanMeter) {
    let texts = [
        (OFF_SHAPE, "are read, but lie off the shape of its other paths. They may be copies, or another table"),
        (OFF_SHAPE, "are all read, but seem to be runs of one job. Rows may count twice"),
    ];
    for (at, (code, text)) in texts.into_iter().enumerate() {
        let remarks = || listings.iter().map(|chosen| &chosen.remarks[at]);
        let Remark(named, _) = Remark::new(remarks().flat_map(|remark| remark.0.iter().cloned()).collect());
        let Some(first) = named.first() else { continue };
        let rest = remarks().map(|remark| remark.1).sum::<usize>() - named.len();
        let rest = if rest > 0 { format!(" and {rest} more folders") } else { String::new() };
        let names = named.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        meter.warn_of_table(url, code, first, &format!("table {url}: the files in {names}{rest} {text}"));
    }
}

impl Remark {
    fn new(urls: BTreeSet<String>) -> Self {
        let count = urls.len();
        Self(urls.into_iter().take(MAX_NAMED).collect(), count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_paths_tell_the_keys_of_all() {
        let paths =
            ["d=1/s=10/a", "d=1/s=11/a", "d=2/s=05/a", "d=2/s=7/a", "d=3/late=1/a", "d=4/2026-05-02/a", "d=5/2026-05-03/a"];
        let telling = telling_paths(paths.into_iter());
        assert_eq!(telling, ["d=1/s=10/a", "d=2/s=05/a", "d=2/s=7/a", "d=3/late=1/a", "d=4/2026-05-02/a"]);
        assert_eq!(HiveColumns::infer(telling.iter().map(String::as_str)), HiveColumns::infer(paths));
    }
}
