//! Decides which of the listed folders and files are tables. Performs no I/O.
//!
//! Every path that may be a table gets a name, so adding files only adds names. Lists of tables show only the names that probably
//! are tables. They omit a union of tables, and the copies, runs and parts within a table.

use std::collections::{BTreeMap, BTreeSet};

use super::folder::{ANY_DATE, Evidence, FileKind, Folder, Subfolder, has_digit};
use super::naming::stem;
use crate::formats::{has_parquet_extension, is_usual_copy};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    NoTable,
    /// The path can be queried as a table, but lists of tables omit it. If another path maps to the same table name, the other
    /// path gets the name.
    Doubtful,
    /// The name can be queried, but lists of tables omit it.
    Unlisted,
    Listed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) standing: Standing,
    pub(crate) reason: &'static str,
    /// The output folders of batch job runs that were found in this path, such as `trips/<uuid>/`. If this is `Some`, each
    /// statement looks up the current run folder (`runs.rs`). The list is empty if the run folders and the path's own data
    /// files are read as one table.
    pub(crate) runs: Option<Vec<String>>,
}

/// The reason for which the folder of a `DuckLake`'s table is no table.
pub(crate) const OF_DUCKLAKE: &str =
    "it is a table of a DuckLake: declare a [[catalog]] with kind = \"ducklake\" and the uri of its database";

/// The decision of table discovery for each file and folder, by URL. The URL of a folder ends in `/`.
pub(super) type Verdicts = BTreeMap<String, Verdict>;

impl Verdict {
    fn new(standing: Standing, reason: &'static str) -> Self {
        Self { standing, reason, runs: None }
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.standing == Standing::Listed
    }
}

/// Decides which paths are tables, for the folder at `url` and for everything that was listed below it.
pub(super) fn judge(url: &str, is_root: bool, folders: &BTreeMap<String, Folder>) -> Verdicts {
    let only = |standing, reason| Verdicts::from([(url.to_owned(), Verdict::new(standing, reason))]);
    let folder = match folders.get(url) {
        None => return Verdicts::new(),
        Some(folder) if folder.is_of_ducklake => return only(Standing::NoTable, OF_DUCKLAKE),
        Some(folder) if folder.is_unsupported => return only(Standing::NoTable, "Hudi and Paimon are not supported"),
        Some(folder) if folder.is_versioned => return only(Standing::Listed, super::HAS_METADATA),
        Some(folder) => folder,
    };
    let below = |(name, kind): &'_ (String, Subfolder)| (*kind, name.clone(), judge(&format!("{url}{name}/"), false, folders));
    let children: Vec<_> = folder.folders.iter().map(below).collect();
    let has = |verdicts: &Verdicts, least| verdicts.values().any(|verdict| verdict.standing >= least);
    let runs = children.iter().filter(|(kind, _, verdicts)| *kind == Subfolder::Run && has(verdicts, Standing::Doubtful));
    let mut runs: Vec<String> = runs.map(|(_, name, _)| format!("{url}{name}/")).collect();
    // The output folder of a job run is not a table itself if it contains several tables.
    let is_table = |run: &String| {
        folders[run].files.len() == 1 || children.iter().any(|(.., verdicts)| verdicts.get(run).is_some_and(Verdict::is_listed))
    };
    let has_run = folder.partitions.has_versioned || runs.iter().any(is_table);
    let has_neighbours = children.iter().any(|(kind, name, verdicts)| {
        *kind == Subfolder::Plain && !is_usual_copy(name) && !name.starts_with("error") && has(verdicts, Standing::Listed)
    });
    let has_named_files = folder.has_named_files();
    let globs = &folder.partitions.globs;
    // If all files in the dated subfolders have the same name, treat the parent folder as the table instead of a glob for that
    // name. Unlike the glob, the folder also covers any other files.
    let names: BTreeSet<&str> = globs.iter().map(|glob| stem(glob.trim_start_matches(ANY_DATE))).collect();
    let has_one_name = names.len() == 1 && !names.iter().any(|name| name.ends_with('/'));
    let evidence = folder.evidence().max(if has_one_name { Evidence::Numbered } else { Evidence::None });
    // A folder is *mixed* if it holds other tables besides its own data. A mixed folder needs stronger evidence to appear in
    // lists of tables. Exception: a folder is not mixed if it has numbered partition folders that are not searched
    // individually.
    let is_mixed = (has_neighbours || has_named_files) && (folder.enters_partitions() || folder.count(Subfolder::is_number) == 0);
    let is_strong = evidence == Evidence::Keyed || !is_root && (has_run || evidence >= Evidence::Parts);
    let is_listed = is_strong || !is_mixed && (has_run || evidence >= Evidence::Numbered);
    let is_of_runs = runs.len() > 1 || folder.partitions.has_versioned || runs.len() == 1 && evidence < Evidence::Numbered;
    let is_versioned = |run: &String| folders[run].is_versioned;
    let are_runs_parts = evidence >= Evidence::Parts && !folder.partitions.has_versioned && !runs.iter().any(is_versioned);
    if are_runs_parts {
        runs.clear();
    }
    let (standing, reason) = match evidence {
        _ if is_listed && is_of_runs && !are_runs_parts => (Standing::Listed, "it holds the folder of a run"),
        Evidence::Dated | Evidence::Keyed if is_listed => (Standing::Listed, "it has Parquet files in partitions"),
        _ if is_listed => (Standing::Listed, "its Parquet files are named as the parts of a table"),
        Evidence::None if !is_of_runs && folder.partitions.has_ducklake => (Standing::NoTable, OF_DUCKLAKE),
        Evidence::None if !is_of_runs && folder.folders.is_empty() => (Standing::NoTable, "it has no Parquet file"),
        Evidence::None if !is_of_runs => (Standing::NoTable, "it has no Parquet file of its own, and none in a partition"),
        _ if is_root || has_neighbours => (Standing::Doubtful, "it holds several tables"),
        _ => (Standing::Unlisted, "the names within it are those of tables"),
    };
    let mut verdicts = only(standing, reason);
    verdicts.entry(url.to_owned()).and_modify(|own| own.runs = is_of_runs.then_some(runs));
    for (name, kind) in folder.files.iter().filter(|(name, _)| has_parquet_extension(name)) {
        let verdict = if !is_listed || (has_named_files || has_neighbours) && *kind != FileKind::Part {
            Verdict::new(Standing::Listed, "it is a Parquet file with a name of its own")
        } else {
            Verdict::new(Standing::Doubtful, "it is a part of its folder's table")
        };
        // Give the file a table name of its own, unless its folder holds only files with generated names such as
        // `part-0.parquet`.
        if verdict.is_listed() || is_root || has_named_files || !folder.folders.is_empty() || !has_digit(name) {
            verdicts.insert(format!("{url}{name}"), verdict);
        }
    }
    let standing = if is_listed && has_one_name { Standing::Unlisted } else { Standing::Listed };
    let of_glob = |glob| (format!("{url}{glob}"), Verdict::new(standing, "it has this name in dated folders"));
    verdicts.extend(globs.iter().map(of_glob));
    for (kind, name, mut below) in children {
        let reason = match kind {
            Subfolder::Plain => {
                (is_listed && !has_neighbours && is_usual_copy(&name)).then_some("it lies in a copy within a table")
            }
            Subfolder::Run => (is_listed && has_run).then_some("it lies in one run of a table"),
            _ => (is_listed || !globs.is_empty()).then_some("it lies in a partition of a table"),
        };
        for (path, verdict) in below.iter_mut().filter(|(_, verdict)| verdict.is_listed()) {
            // Lists of tables usually omit a table inside a numbered folder, because the parent folder's table covers its
            // files. Keep listing Delta and Iceberg tables, which cannot be read through the parent folder.
            let is_apart = kind.is_number() && !has_run && folders.get(path).is_some_and(|folder| folder.is_versioned);
            if let Some(reason) = reason.filter(|_| !is_apart) {
                (verdict.standing, verdict.reason) = (Standing::Unlisted, reason);
            }
        }
        // Partition folders are searched, and get table names of their own, only while there are few of them. These names must
        // not disappear when more partitions are added. So also name a partition folder that was not searched.
        if below.is_empty() && kind.is_number() && folder.has_others() && folder.partitions.evidence > Evidence::None {
            below.insert(format!("{url}{name}/"), Verdict::new(Standing::Unlisted, "it is a partition of a table"));
        }
        verdicts.extend(below);
    }
    verdicts
}
