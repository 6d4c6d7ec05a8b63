//! Infers the *shape* of a table's paths, which is the sequence of folder levels that most files lie under. Also finds the
//! folders that hold copies, that do not fit the shape, or that provide partition columns.
//!
//! Whether a folder is excluded depends only on its name and its siblings. A listing of one level therefore gives the same result
//! as a recursive listing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use flightcache_object::NamePatterns;

use crate::schema::{Period, TimeLevels, folders, has_date, is_dated, is_numeric};

/// The default names of folders that hold copies or unfinished work. docs/reference/tables.md lists them.
pub(super) static USUAL_COPIES: LazyLock<NamePatterns> = LazyLock::new(|| {
    let names = "staging tmp temp temporary backup backups bak copy latest checkpoint checkpoints";
    // The last name is hidden anyway. It gives this list another id than any list of a user.
    NamePatterns::new(names.split(' ').chain(["_usual"])).unwrap_or_default()
});
/// Words in a folder's name which suggest that it holds the output of one run of a batch job. A word from the second list counts
/// only if the name also has a digit.
const WORDS_OF_RUNS: [[&str; 4]; 2] = [["run", "rerun", "retry", "old"], ["attempt", "export", "version", "v"]];

/// The kind of a folder, judged by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FolderKind {
    /// The name has the form `key=value`.
    Key,
    /// The name begins with a year, and encodes a time.
    Time,
    Plain,
}

/// One level of folders between a table's root and its files.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Key(String),
    /// The folder names at this level are times or other numbers.
    Number,
    Plain,
}

/// The usual folder structure of a table: the folder levels between its root and most of its files.
#[derive(Clone, Debug, Default)]
pub(super) struct PathShape {
    levels: Vec<Level>,
    pub(super) time: Option<TimeLevels>,
    /// Whether most folders that have this path structure encode a time.
    has_usual_time: bool,
}

/// A folder that was found in a listing.
#[derive(Debug)]
pub(crate) struct Folder {
    pub(super) url: String,
    /// Length in bytes of the leading part of `url` that corresponds to the table's own URL or glob.
    pub(super) named: usize,
    /// Whether the folder directly contains data files.
    pub(super) has_files: bool,
}

/// The direct children of a folder.
#[derive(Default)]
struct Entries<'a> {
    has_files: bool,
    /// The URLs of the folder's subfolders.
    folders: BTreeSet<&'a str>,
}

impl FolderKind {
    pub(crate) fn of(name: &str) -> Self {
        match name.find('=') {
            Some(1..) => Self::Key,
            _ if Period::of(name).is_some() => Self::Time,
            _ => Self::Plain,
        }
    }
}

impl Folder {
    /// Returns the URL of each folder on the path from the table down to this folder, excluding the table itself.
    fn way(&self) -> impl Iterator<Item = &str> {
        self.url[self.named..].match_indices('/').map(|(at, _)| &self.url[..=self.named + at])
    }

    fn levels(&self) -> Vec<Level> {
        let level = |name: &str| match (FolderKind::of(name), name.split_once('=')) {
            (FolderKind::Key, Some((key, _))) => Level::Key(key.to_lowercase()),
            (kind, _) if kind == FolderKind::Time || is_numeric(name) => Level::Number,
            _ => Level::Plain,
        };
        folders(&self.url[self.named..]).map(level).collect()
    }

    pub(super) fn is_within(&self, urls: &BTreeSet<String>) -> bool {
        self.way().any(|url| urls.contains(url))
    }
}

impl PathShape {
    /// Infers a table's usual folder structure from the folders that contain files. A partitioned structure is preferred, then
    /// files directly in the table's root, and then plain subfolders. Ties go to the structure that most folders have, then to
    /// the one with more partition levels, and then to the shallower one.
    pub(super) fn infer(folders: &[Folder], source: &str, table: &str) -> Self {
        let mut by_levels = BTreeMap::<Vec<Level>, Vec<&str>>::new();
        for folder in folders.iter().filter(|folder| folder.has_files) {
            by_levels.entry(folder.levels()).or_default().push(&folder.url);
        }
        let most = by_levels.into_iter().max_by_key(|(levels, urls)| {
            let partitions = levels.iter().filter(|level| **level != Level::Plain).count();
            (partitions > 0, levels.is_empty(), urls.len(), partitions, Reverse(levels.len()))
        });
        let (levels, urls) = most.unwrap_or_default();
        let source = source.matches('/').count();
        let table = table.matches('/').count();
        // If most folders have no date, infer the time levels from just the folders with a complete date. Files in those
        // folders then still get a `folder_time`.
        let dated = folders.iter().filter(|folder| folder.has_files && has_date(&folder.url)).map(|folder| folder.url.as_str());
        let usual = TimeLevels::infer(urls.into_iter(), source, table);
        Self { levels, time: usual.or_else(|| TimeLevels::infer(dated, source, table)), has_usual_time: usual.is_some() }
    }

    /// Returns the folder on the path to a file of the table at `table` that has a usual name for copies, where the shape has
    /// dated folders or files.
    pub(super) fn copy_around(&self, table: &str, file: &str) -> Option<String> {
        let folder = Folder { url: file.to_owned(), named: table.len(), has_files: true };
        let is_copy =
            |(depth, url): &(usize, &str)| self.levels.get(*depth) != Some(&Level::Plain) && is_usual_copy(name_of(url));
        folder.way().enumerate().find(is_copy).map(|(_, url)| url.to_owned())
    }

    /// Returns the outermost folders at which the paths of files deviate from the table's usual folder structure. For files
    /// that are nested less deeply than usual, this is the files' own folder.
    pub(super) fn strays(&self, folders: &[Folder]) -> BTreeSet<String> {
        let usual_time = self.time.filter(|_| self.has_usual_time);
        let stray = |folder: &Folder| {
            let levels = folder.levels();
            let fitting = levels.iter().zip(&self.levels).take_while(|(own, usual)| own == usual).count();
            let fits = levels == self.levels && usual_time.is_none_or(|time| time.is_usual(&folder.url));
            (!fits).then(|| folder.way().nth(fitting).unwrap_or(&folder.url).to_owned())
        };
        folders.iter().filter(|folder| folder.has_files).filter_map(stray).collect()
    }
}

/// Returns which folder levels of `url` encode a time, for a table that consists of that single file.
pub(super) fn time_of_file(url: &str, source: &str) -> Option<TimeLevels> {
    TimeLevels::infer([url].into_iter(), source.matches('/').count(), url.matches('/').count())
}

/// Returns the URLs of the folders that probably hold copies of the table's data, each with whether it lies beside `key=value`
/// folders. Such a folder matches `names`, and lies next to data files or partition folders.
///
/// A folder with ordinary siblings may hold real data, like `staging/` next to `prod/`. In that case, only `key=value` folders
/// and dates of at least month precision count as partition folders.
pub(super) fn copies(folders: &[Folder], names: &NamePatterns) -> BTreeMap<String, bool> {
    if !folders.iter().flat_map(Folder::way).any(|url| names.matches(name_of(url))) {
        return BTreeMap::new();
    }
    let of_parent = |entries: Entries<'_>| {
        let (partitions, plain): (Vec<&str>, Vec<&str>) = entries.folders.iter().partition(|url| is_partition(url));
        let (named, others): (Vec<&str>, Vec<&str>) = plain.iter().partition(|url| names.matches(name_of(url)));
        let is_year = |url: &&str| Period::of(name_of(url)).is_some_and(|time| time.is_year());
        let has_environments = others.iter().any(|url| name_of(url).to_lowercase().starts_with("prod"));
        let are_off_shape = if others.is_empty() {
            entries.has_files || !partitions.is_empty()
        } else {
            !has_environments && !partitions.iter().all(is_year)
        };
        let has_keys = partitions.iter().any(|url| FolderKind::of(name_of(url)) == FolderKind::Key);
        named.into_iter().filter(|_| are_off_shape).map(|url| (url.to_owned(), has_keys)).collect::<Vec<_>>()
    };
    entries(folders).into_values().flat_map(of_parent).collect()
}

/// Returns the URLs of sibling folders that look like the outputs of repeated runs of one batch job, and so may hold duplicate
/// rows.
pub(crate) fn runs(folders: &[Folder]) -> BTreeSet<String> {
    let of_parent = |(parent, entries): (&str, Entries<'_>)| {
        // Inside a partition, a folder whose name is a time with minutes is taken to be the output of one job run. Elsewhere,
        // such a folder is a partition itself.
        let is_of_run = |url: &&str| match Period::of(name_of(url)) {
            Some(time) => time.is_finer_than_hours() && is_partition(parent),
            None => !is_partition(url) || is_partition(parent) && name_of(url).to_lowercase().starts_with("run"),
        };
        let siblings: Vec<&str> = entries.folders.into_iter().filter(is_of_run).collect();
        let are_runs = siblings.len() > 1 && siblings.iter().any(|url| is_name_of_run(name_of(url)));
        siblings.into_iter().filter(|_| are_runs).map(str::to_owned).collect::<Vec<_>>()
    };
    entries(folders).into_iter().flat_map(of_parent).collect()
}

fn entries(folders: &[Folder]) -> BTreeMap<&str, Entries<'_>> {
    let mut by_url = BTreeMap::<&str, Entries<'_>>::new();
    for folder in folders {
        let mut parent = &folder.url[..folder.named];
        for url in folder.way() {
            by_url.entry(std::mem::replace(&mut parent, url)).or_default().folders.insert(url);
        }
        by_url.entry(parent).or_default().has_files |= folder.has_files;
    }
    by_url
}

fn name_of(url: &str) -> &str {
    url.rsplit('/').nth(1).unwrap_or_default()
}

fn is_partition(url: &str) -> bool {
    FolderKind::of(name_of(url)) == FolderKind::Key || is_dated(url)
}

fn is_name_of_run(name: &str) -> bool {
    // The folder of a job run is identified by a random hexadecimal string, a date, or a Unix timestamp.
    let is_id = |digits: &str| digits.len() >= 10 || digits.len() >= 8 && !matches!(digits.parse::<u32>(), Ok(..19_000_000));
    let words = WORDS_OF_RUNS[..=usize::from(name.contains(|letter: char| letter.is_ascii_digit()))].as_flattened();
    Period::of(name).is_some()
        || name.split(|letter: char| !letter.is_ascii_hexdigit()).any(is_id)
        || name.to_lowercase().split(|letter: char| !letter.is_alphabetic()).any(|word| words.contains(&word))
}

/// Returns whether a folder has one of the default names for copies and unfinished work.
pub(crate) fn is_usual_copy(name: &str) -> bool {
    USUAL_COPIES.matches(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "s3://lake/staging/t/";

    /// Classifies the folders in `paths`, assuming that each has files. Returns the excluded folders, the folders that deviate
    /// from the usual structure, and the outputs of repeated job runs.
    fn judged(paths: &str) -> [String; 3] {
        let folder = |path: &str| Folder { url: [TABLE, path.trim_matches('.')].concat(), named: TABLE.len(), has_files: true };
        let mut folders: Vec<Folder> = paths.split(' ').map(folder).collect();
        let copies = copies(&folders, &USUAL_COPIES).into_keys().collect();
        folders.retain(|folder| !folder.is_within(&copies));
        let strays = PathShape::infer(&folders, "s3://lake/", TABLE).strays(&folders);
        let below = |url: String| if url == TABLE { ".".to_owned() } else { url[TABLE.len()..].to_owned() };
        [copies, strays, runs(&folders)].map(|urls| urls.into_iter().map(below).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn only_copies_off_the_shape_are_left_out() {
        for (paths, expected) in [
            ("dt=1/ staging/dt=1/ TMP/", ["TMP/ staging/", "", ""]),
            ("2026/05/01/ 2026/05/latest/ 2026/05/02/ 2026/05/02/tmp/", ["2026/05/02/tmp/ 2026/05/latest/", "", ""]),
            (". backup/", ["backup/", "", ""]),
            ("dt=1/ dt=2/ late/a/ staging/", ["staging/", "late/", ""]),
            ("prod/ staging/", ["", "", ""]),
            ("staging/ tmp/", ["", "", ""]),
            ("dt=1/prod/ dt=1/staging/ dt=2/staging/", ["", "", ""]),
            ("1001/ 1002/ staging/", ["", "staging/", ""]),
            (". errors/ backup/", ["", "backup/ errors/", ""]),
            ("dt=1/ a/ b/ checkpoints/", ["checkpoints/", "a/ b/", ""]),
            ("dt=1/ dt=2/ prod/ staging/", ["", "prod/ staging/", ""]),
            ("2025/ 2026/ wind/ temp/", ["", "temp/ wind/", ""]),
            ("1001/ 2001/ 2002/", ["", "", ""]),
            ("2026-05-02/ 2026-05-02_1/", ["", "2026-05-02_1/", ""]),
            ("dt=1/run_id=a/ dt=1/run_id=b/", ["", "", "dt=1/run_id=a/ dt=1/run_id=b/"]),
            ("dt=1/import/ dt=1/export/", ["", "", ""]),
            ("env=prod/ env=staging/", ["", "", ""]),
            ("dt=1/ dt=2/ dt=3/tmp/ . day=4/", ["", ". day=4/ dt=3/tmp/", ""]),
            ("2026/02/27/ 2026/02/28/ 2026/02/30/ 2026/03/", ["", "2026/02/30/ 2026/03/", ""]),
            ("dt=1/run-1/ dt=2/run-1/ dt=2/run-2/", ["", "", "dt=2/run-1/ dt=2/run-2/"]),
            ("dt=1/0a1b2c3d-1/ dt=1/ffee0011-2/", ["", "", "dt=1/0a1b2c3d-1/ dt=1/ffee0011-2/"]),
            ("dt=1/20260502T1015/ dt=1/20260502T1130/", ["", "", "dt=1/20260502T1015/ dt=1/20260502T1130/"]),
            ("dt=1/us-east-1/ dt=1/eu-west-1/", ["", "", ""]),
            ("20260502T1015/ 20260503T1015/", ["", "", ""]),
        ] {
            assert_eq!(judged(paths), expected, "{paths}");
        }
    }
}
