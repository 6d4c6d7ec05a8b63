//! Which of the listed folders and their files are tables. No I/O.
//!
//! Whatever may be a table gets a name, so more files only add names. Lists of tables show the names that probably are tables.
//! They leave out a union of tables, the copies and the runs within a table, and its parts.

use std::collections::{BTreeMap, BTreeSet};

use super::folder::{ANY_DATE, Evidence, FileKind, Folder, Subfolder, has_digit};
use super::naming::stem;
use crate::directory::has_parquet_extension;
use crate::directory::layout::is_usual_copy;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    NoTable,
    /// As `Unlisted`, and it yields to any other path that spells its name.
    Doubtful,
    /// Its name resolves, and is in no list.
    Unlisted,
    Listed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) standing: Standing,
    pub(crate) reason: &'static str,
    /// The table is one of its subfolders, which each statement looks up (`runs.rs`). These are the runs that the search has seen,
    /// unless they are read with the folder's own parts.
    pub(crate) runs: Option<Vec<String>>,
}

/// Verdicts by URL. That of a folder ends in `/`.
pub(super) type Verdicts = BTreeMap<String, Verdict>;

impl Verdict {
    fn new(standing: Standing, reason: &'static str) -> Self {
        Self { standing, reason, runs: None }
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.standing == Standing::Listed
    }
}

/// Judges the folder at `url`, and all that was listed below it.
pub(super) fn judge(url: &str, is_root: bool, folders: &BTreeMap<String, Folder>) -> Verdicts {
    let only = |standing, reason| Verdicts::from([(url.to_owned(), Verdict::new(standing, reason))]);
    let folder = match folders.get(url) {
        None => return Verdicts::new(),
        Some(folder) if folder.is_unsupported => return only(Standing::NoTable, "Hudi, Paimon and DuckLake are not supported"),
        Some(folder) if folder.is_versioned => return only(Standing::Listed, "it has the metadata of Delta or Iceberg"),
        Some(folder) => folder,
    };
    let below = |(name, kind): &'_ (String, Subfolder)| (*kind, name.clone(), judge(&format!("{url}{name}/"), false, folders));
    let children: Vec<_> = folder.folders.iter().map(below).collect();
    let has = |verdicts: &Verdicts, least| verdicts.values().any(|verdict| verdict.standing >= least);
    let runs = children.iter().filter(|(kind, _, verdicts)| *kind == Subfolder::Run && has(verdicts, Standing::Doubtful));
    let mut runs: Vec<String> = runs.map(|(_, name, _)| format!("{url}{name}/")).collect();
    // A run that holds several tables is none itself.
    let is_table = |run: &String| {
        folders[run].files.len() == 1 || children.iter().any(|(.., verdicts)| verdicts.get(run).is_some_and(Verdict::is_listed))
    };
    let has_run = folder.partitions.has_versioned || runs.iter().any(is_table);
    let has_neighbours = children.iter().any(|(kind, name, verdicts)| {
        *kind == Subfolder::Plain && !is_usual_copy(name) && !name.starts_with("error") && has(verdicts, Standing::Listed)
    });
    let has_named_files = folder.has_named_files();
    let globs = &folder.partitions.globs;
    // If its dated folders hold files of one name, the folder is that table. It also has the files that no glob matches.
    let names: BTreeSet<&str> = globs.iter().map(|glob| stem(glob.trim_start_matches(ANY_DATE))).collect();
    let has_one_name = names.len() == 1 && !names.iter().any(|name| name.ends_with('/'));
    let evidence = folder.evidence().max(if has_one_name { Evidence::Numbered } else { Evidence::None });
    // A mixed folder is listed only on strong evidence. It is not mixed if its partitions get no names of their own.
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
        // The parts of a folder that has nothing else need no names.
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
            // No glob reads a Delta or Iceberg table.
            let is_apart = kind.is_number() && !has_run && folders.get(path).is_some_and(|folder| folder.is_versioned);
            if let Some(reason) = reason.filter(|_| !is_apart) {
                (verdict.standing, verdict.reason) = (Standing::Unlisted, reason);
            }
        }
        // A partition that was not searched gets a name too, as it had one while there were few.
        if below.is_empty() && kind.is_number() && folder.has_others() && folder.partitions.evidence > Evidence::None {
            below.insert(format!("{url}{name}/"), Verdict::new(Standing::Unlisted, "it is a partition of a table"));
        }
        verdicts.extend(below);
    }
    verdicts
}
