//! Judges from the names of a folder's entries whether the folder is a table. Footers would reveal more, but would cost one
//! request per file.
//!
//! Each entry is judged separately, and the strongest evidence counts. An additional entry therefore never weakens a folder's
//! evidence.

use std::collections::{BTreeMap, BTreeSet};

use flightcache_proto::Error;

use crate::formats::{FolderKind, has_no_extension, has_parquet_extension, is_ducklake_file, is_hidden, is_metadata_file};

/// The words that Spark, pyarrow and `DuckDB` combine with a number or a random id to name their files.
const WORDS_OF_WRITERS: [&str; 2] = ["part", "data"];
/// File names that do not describe the file's contents. Names of one or two letters are treated the same way.
const GENERIC_NAMES: [&str; 8] = ["data", "export", "file", "latest", "output", "result", "snapshot", "table"];
/// Minimum number of hexadecimal digits in a random id. The last group of a UUID has this many digits.
const ID_DIGITS: usize = 12;
/// The glob that matches one level of dated folders in a table's URL.
pub(super) const ANY_DATE: &str = "[0-9]*/";
/// Maximum number of numbered subfolders, such as `2026/`, that table discovery searches one by one in a folder with mixed
/// contents. If the folder has more than this many other subfolders, their count is the limit instead.
const FEW_PARTITIONS: usize = 16;

/// The evidence that a folder is one table, ordered from weak to strong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Evidence {
    #[default]
    None,
    /// The folder has an entry with a descriptive name, such as `orders.parquet` or `2026-05-02/orders/`. The entry is probably
    /// a table of its own, but could be one part of a larger table, like `london.parquet` in a folder of cities.
    Named,
    /// The folder has an entry such as `sales_2026.parquet`, or `2026/` without days. Such an entry could also be one of several
    /// separate tables.
    Numbered,
    Parts,
    Dated,
    Keyed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileKind {
    /// A writer has generated the file's name, such as `part-0.parquet`.
    Part,
    /// The file has a generic name, or the name of its folder.
    Generic,
    Numbered,
    Named,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subfolder {
    Key,
    Time,
    Number,
    /// The folder's name is a random id, such as dbt gives to the folder of each run.
    Run,
    Plain,
}

/// The entries of a folder that are relevant to discovery, classified by their names.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent findings")]
pub(crate) struct Folder {
    pub(super) folders: Vec<(String, Subfolder)>,
    /// Files that may be Parquet.
    pub(super) files: Vec<(String, FileKind)>,
    /// Whether the folder is a Delta or Iceberg table.
    pub(super) is_versioned: bool,
    pub(super) has_iceberg_metadata: bool,
    /// Whether the folder is a table that cannot be read by its URL, and whose Parquet files include deleted rows.
    pub(super) is_unsupported: bool,
    /// Whether that table belongs to a `DuckLake`.
    pub(super) is_of_ducklake: bool,
    pub(super) partitions: Partitions,
    /// A description of the limit that prevented some of the folder's entries from being examined.
    pub(super) gap: Option<String>,
}

/// The results of listing the objects in a folder's partition subfolders.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent findings")]
pub(super) struct Partitions {
    pub(super) evidence: Evidence,
    /// Globs for the named files and folders within the dated folders, such as `[0-9]*/seats.parquet`.
    pub(super) globs: BTreeSet<String>,
    /// Whether some partition is a Delta or Iceberg table.
    pub(super) has_versioned: bool,
    /// Whether some partition is or contains a table that needs its own name.
    has_tables: bool,
    /// Whether some partition contains the output folders of several runs of a batch job.
    has_runs: bool,
    /// Whether some partition holds the files of a `DuckLake`.
    pub(super) has_ducklake: bool,
}

impl Subfolder {
    pub(crate) fn of(name: &str) -> Self {
        match FolderKind::of(name) {
            FolderKind::Key => Self::Key,
            FolderKind::Time => Self::Time,
            FolderKind::Plain if name.len() >= 32 && name.chars().all(|c| c.is_ascii_hexdigit() || "-_".contains(c)) => Self::Run,
            FolderKind::Plain if has_digit(name) && name.chars().all(|c| c.is_ascii_digit() || "-_:. T".contains(c)) => {
                Self::Number
            }
            FolderKind::Plain => Self::Plain,
        }
    }

    pub(crate) fn is_partition(self) -> bool {
        self == Self::Key || self.is_number()
    }

    pub(super) fn is_number(self) -> bool {
        matches!(self, Self::Time | Self::Number)
    }
}

impl FileKind {
    /// Classifies the file `name` of the table at `url`. Returns `None` if the name does not suggest a Parquet file.
    fn of(name: &str, url: &str) -> Option<Self> {
        let stem = name.split('.').next().unwrap_or_default();
        let is_number = |word: &str| has_digit(word) && word.chars().all(|c| c.is_ascii_hexdigit());
        let has_number = |digits: usize| words(stem).any(|word| word.len() >= digits && is_number(word));
        let last = words(stem).last().unwrap_or_default();
        let is_version = last.strip_prefix(['v', 'V']).is_some_and(is_number);
        let folder = url.rsplit('/').nth(1).unwrap_or_default();
        let is_of_writer = has_number(1) && series(name).all(|word| WORDS_OF_WRITERS.contains(&word));
        if is_hidden(name) || !has_parquet_extension(name) {
            // Hive and Athena give their files numbers and no extension.
            (!is_hidden(name) && has_no_extension(name) && has_digit(name)).then_some(Self::Part)
        } else if is_of_writer || has_number(ID_DIGITS) {
            Some(Self::Part)
        } else if stem.len() <= 2 || GENERIC_NAMES.contains(&stem) || stem.eq_ignore_ascii_case(folder) {
            Some(Self::Generic)
        } else {
            Some(if has_number(4) || has_digit(last) && !is_version { Self::Numbered } else { Self::Named })
        }
    }
}

impl Folder {
    pub(super) fn add_folder(&mut self, name: &str) {
        self.is_versioned |= name == "_delta_log";
        // Skip the folders in which Firehose stores the records that it could not convert. They lie next to the year folders.
        if !name.is_empty() && !is_hidden(name) && !["format-conversion-failed", "processing-failed"].contains(&name) {
            self.folders.push((name.to_owned(), Subfolder::of(name)));
        }
        // `.hoodie` marks a Hudi table, and these three folders together mark a Paimon table.
        let of_paimon = ["manifest", "schema", "snapshot"];
        self.is_unsupported |= name == ".hoodie" || of_paimon.contains(&name) && of_paimon.iter().all(|name| self.has(name));
    }

    pub(crate) fn add_file(&mut self, url: &str, name: &str) {
        self.is_of_ducklake |= is_ducklake_file(url, name);
        self.is_unsupported |= self.is_of_ducklake;
        self.has_iceberg_metadata |= is_of_iceberg(name);
        self.files.extend(FileKind::of(name, url).map(|kind| (name.to_owned(), kind)));
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.folders.iter().any(|(folder, _)| folder == name)
    }

    pub(super) fn count(&self, is_wanted: impl Fn(Subfolder) -> bool) -> usize {
        self.folders.iter().filter(|(_, kind)| is_wanted(*kind)).count()
    }

    pub(crate) fn evidence(&self) -> Evidence {
        let is_series = self.series().len() < self.files.iter().filter(|(_, kind)| *kind == FileKind::Numbered).count();
        let of_file = |(_, kind): &(String, FileKind)| match kind {
            FileKind::Named => Evidence::Named,
            FileKind::Numbered if !is_series => Evidence::Numbered,
            _ => Evidence::Parts,
        };
        self.files.iter().map(of_file).fold(self.partitions.evidence, Evidence::max)
    }

    /// Returns whether the folder has a file with a descriptive name, or numbered files whose names differ in more than their
    /// numbers.
    pub(super) fn has_named_files(&self) -> bool {
        self.files.iter().any(|(_, kind)| *kind == FileKind::Named) || self.series().len() > 1
    }

    fn series(&self) -> BTreeSet<Vec<&str>> {
        self.files.iter().filter(|(_, kind)| *kind == FileKind::Numbered).map(|(name, _)| series(name).collect()).collect()
    }

    /// Returns whether the dated and numbered subfolders are searched individually, because they may be or contain tables.
    pub(super) fn enters_partitions(&self) -> bool {
        let are_few = self.count(Subfolder::is_number) <= self.count(|kind| !kind.is_number()).max(FEW_PARTITIONS);
        self.partitions.has_tables || are_few && self.has_others()
    }

    /// Returns whether the folder has entries that are neither partitions nor part files.
    pub(super) fn has_others(&self) -> bool {
        self.folders.iter().any(|(name, kind)| !kind.is_partition() || is_instant(name))
            || self.has_named_files()
            || self.partitions.has_runs
    }
}

impl Partitions {
    /// Returns whether the listing of the partitions can stop, because the keys so far already show a table. It must continue
    /// if dated folders hold named entries such as `2026/seats.parquet`. Each such name becomes a table, so all names must be
    /// found.
    pub(super) fn is_settled(&self) -> bool {
        (self.has_tables || self.evidence > Evidence::Named) && self.globs.is_empty()
    }

    /// Classifies the files at `paths`, which are relative to the folder at `url`.
    pub(super) fn of(url: &str, paths: &[String]) -> Self {
        let has_ducklake = paths.iter().filter_map(|path| path.rsplit_once('/')).any(|(_, name)| is_ducklake_file(url, name));
        let mut found = Self { has_ducklake, ..Self::default() };
        let format_of = |path: &'_ String| {
            let (folders, name) = path.rsplit_once('/')?;
            let of_iceberg = folders.strip_suffix("/metadata").filter(|_| is_of_iceberg(name)).map(str::len);
            let of_ducklake = is_ducklake_file(url, name).then_some(folders.len());
            let supported = path.find("/_delta_log/").or(of_iceberg).map(|end| (end, true));
            let (end, is_supported) = supported.or(path.find("/.hoodie/").or(of_ducklake).map(|end| (end, false)))?;
            Some((path[..=end].to_owned(), is_supported))
        };
        let tables: BTreeSet<(String, bool)> = paths.iter().filter_map(format_of).collect();
        let is_visible = |path: &str| !path.rsplit('/').skip(1).any(is_hidden);
        for (table, _) in tables.iter().filter(|(table, is_supported)| *is_supported && is_visible(table)) {
            found.has_versioned |= table.split_terminator('/').all(|name| Subfolder::of(name) != Subfolder::Plain);
            found.has_tables = true;
        }
        // Maps each folder to its first subfolder, in order to detect subfolders that have a sibling.
        let mut first_in = BTreeMap::new();
        let mut has_siblings = false;
        for path in paths.iter().filter(|path| is_visible(path) && !tables.iter().any(|(table, _)| path.starts_with(table))) {
            let names: Vec<&str> = path.split('/').collect();
            let Some((file, folders)) = names.split_last() else { continue };
            let kinds: Vec<Subfolder> = folders.iter().map(|name| Subfolder::of(name)).collect();
            // `dates` counts the leading folders whose names are dates or numbers. `named` also counts the ordinary folders
            // that follow. For `2026/05/shop/orders/`, `dates` is 2 and `named` is 4.
            let dates = kinds.iter().take_while(|kind| kind.is_number()).count();
            let named = dates + kinds[dates..].iter().take_while(|kind| **kind == Subfolder::Plain).count();
            for depth in (1..folders.len()).take_while(|depth| kinds[depth - 1] != Subfolder::Plain) {
                let (first, kind) = *first_in.entry(folders[..depth].to_vec()).or_insert((folders[depth], kinds[depth]));
                has_siblings |=
                    first != folders[depth] && ([kind, kinds[depth]].contains(&Subfolder::Plain) || is_instant(first));
                found.has_runs |= first != folders[depth] && [kind, kinds[depth]].contains(&Subfolder::Run);
            }
            let table = if named > dates { &format!("{url}{path}") } else { url };
            let Some(kind) = FileKind::of(file, table) else { continue };
            let is_file_named = named == folders.len() && kind == FileKind::Named;
            let evidence = match kinds.get(dates) {
                Some(Subfolder::Key) => Evidence::Keyed,
                _ if named > dates || is_file_named => Evidence::Named,
                _ if dates <= 2 && folders[0].len() <= 4 => Evidence::Numbered,
                _ => Evidence::Dated,
            };
            found.evidence = found.evidence.max(evidence);
            // In a path such as `tenants/1001/orders/`, the number is not a partition.
            if named > dates && kinds[0] == Subfolder::Number {
                found.has_tables = true;
            } else if evidence == Evidence::Named {
                let end = if is_file_named { file } else { "" };
                found.globs.insert(ANY_DATE.repeat(dates) + &[&folders[dates..named], &[end]].concat().join("/"));
            }
        }
        // A folder that is named like a year is not necessarily a partition. It may hold several tables, such as `orders/` and
        // `users/`.
        found.has_tables |= has_siblings && found.evidence > Evidence::None;
        found
    }
}

/// Returns whether a folder's name is a UTC timestamp such as `20260502T131500Z`. Such a folder may hold a complete export, so
/// it can be queried as a table of its own.
fn is_instant(name: &str) -> bool {
    name.ends_with('Z') && FolderKind::of(name) == FolderKind::Time
}

/// Returns whether a file name suggests Iceberg metadata. Avro files count, because the first page of a large table may have only
/// manifests.
fn is_of_iceberg(name: &str) -> bool {
    is_metadata_file(name) || name.rsplit_once('.').is_some_and(|(_, end)| end == "avro")
}

pub(super) fn has_digit(name: &str) -> bool {
    name.contains(|c: char| c.is_ascii_digit())
}

fn words(stem: &str) -> impl Iterator<Item = &str> {
    stem.split(|c: char| !c.is_alphanumeric())
}

/// Returns the words before a name's first dot, without numbers and random ids. For `trips_2024-01.parquet`, this is `trips`.
fn series(name: &str) -> impl Iterator<Item = &str> {
    let words = words(name.split('.').next().unwrap_or_default()).filter(|word| !word.chars().all(|c| c.is_ascii_hexdigit()));
    words.map(|word| word.trim_end_matches(|c: char| c.is_ascii_digit()))
}

pub(crate) fn ambiguous(url: &str, runs: &[String]) -> Error {
    let more = if runs.len() > 2 { ", among others" } else { "" };
    Error::invalid(format!(
        "{url} has several runs, {}{more}: delete all but one, or read one by its URL",
        runs[..2].join(" and ")
    ))
}
