//! The files with which a statement opens its directories. `plan/files/` derives the choice, and this module applies it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema};
use datafusion::common::DataFusionError;
use flightcache_datafusion::{TableSnapshot, schema, statistics};
use flightcache_engine::describe::NeededFiles;
use flightcache_engine::describe::OpenTable;
use flightcache_proto::action::TableInfo;
use flightcache_table::{FEW_FILES, column_position};
use parking_lot::Mutex;

/// The metadata key that marks a placeholder column. A placeholder stands for a column that may exist in files that were not
/// opened.
///
/// This string is also the name of one special placeholder, which is used to detect `SELECT *`.
pub(crate) const STAND_IN: &str = "flightcache.other_columns";

/// Identifies one state of a directory table, by its serialized definition and the id of its file listing.
pub(crate) type DirectoryId = (String, u64);

/// The files of one directory that a statement needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Files(NeededFiles),
    /// A subquery decides which files are needed, so each scan loads the metadata of its own files when the statement runs.
    ///
    /// If these files have other columns, the statement restarts with all files. So the result's types must not depend on them.
    PerScan,
}

impl Need {
    pub(crate) const ALL: Self = Self::Files(NeededFiles::All);
    pub(crate) const NONE: Self = Self::Files(NeededFiles::NONE);

    pub(crate) fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::Files(a), Self::Files(b)) => Self::Files(a.union(b)),
            (a, b) if a == Self::ALL || b == Self::ALL => Self::ALL,
            _ => Self::PerScan,
        }
    }
}

pub(crate) type Needs = BTreeMap<DirectoryId, Need>;

/// The syntactic features of a statement's outermost query that affect which files it needs.
#[derive(Clone, Copy)]
pub(crate) struct Syntax {
    pub(crate) has_limit: bool,
    /// Whether the result may include all columns of a table, as with `SELECT *`.
    pub(crate) has_wildcard: bool,
}

/// The files with which a statement's directories are opened. The default opens all files.
#[derive(Clone, Default)]
pub(crate) struct FileChoice {
    /// The syntactic features of the query. If this is set, a directory without an entry in `needs` is *undecided*: it is opened
    /// with no files until planning has chosen them.
    pub(crate) syntax: Option<Syntax>,
    pub(crate) needs: Needs,
    /// Placeholder columns that are added to each partially opened directory.
    ///
    /// They represent columns that the unopened files may have, so a statement that uses a placeholder needs all files.
    pub(crate) stand_ins: BTreeSet<String>,
    /// Whether the statement or one of its views mentions `folder_time`, which may prune files.
    pub(crate) expects_folder_time: bool,
}

impl FileChoice {
    pub(crate) fn weight_bytes(&self) -> usize {
        let bytes = |((table, _), need): (&DirectoryId, &Need)| {
            table.len() + if let Need::Files(files) = need { files.weight_bytes() } else { 0 }
        };
        self.needs.iter().map(bytes).sum()
    }
}

/// An open directory of which a statement may need only some files.
#[derive(Clone)]
pub(crate) struct OpenDirectory {
    pub(crate) open: Arc<OpenTable>,
    /// The URLs or serialized definitions under which the statement has opened the directory.
    pub(crate) texts: BTreeSet<String>,
    /// The names of the partition columns, in lower case.
    pub(crate) partitions: BTreeSet<String>,
    /// The files that the directory was opened with, or `None` if planning has not yet chosen its files.
    need: Option<Need>,
}

/// Applies a [`FileChoice`] for one request, to decide which files of each directory table are opened. The default opens all
/// files.
#[derive(Default)]
pub(crate) struct OpenFiles {
    pub(crate) choice: FileChoice,
    /// The directories that the request has opened so far, and the state of their file selection. The lock guards map operations
    /// only.
    state: Mutex<FileChoiceState>,
}

#[derive(Default)]
struct FileChoiceState {
    directories: BTreeMap<DirectoryId, OpenDirectory>,
    needs_all: bool,
    expects_folder_time: bool,
}

impl OpenFiles {
    pub(crate) fn new(choice: FileChoice) -> Self {
        Self { choice, state: Mutex::default() }
    }

    /// Returns a table with the columns of `table` plus placeholders for columns that only unopened files may have, or `None` if
    /// there are no placeholders.
    ///
    /// The returned table cannot be scanned.
    pub(super) fn with_stand_ins(&self, url: &str, table: &Schema) -> Option<Result<TableSnapshot, DataFusionError>> {
        self.choice.stand_ins.first()?;
        let lacking = self.choice.stand_ins.iter().filter(|name| column_position(table.fields(), name).is_none());
        let marked = || [(STAND_IN.to_owned(), String::new())].into();
        let stand_ins = lacking.map(|name| Arc::new(Field::new(name, DataType::Int64, true).with_metadata(marked())));
        let table = Schema::new(table.fields().iter().cloned().chain(stand_ins).collect::<Vec<_>>());
        let info = |statistics| TableInfo { schema: schema::write(&table), statistics, ..TableInfo::default() };
        Some(statistics::write(&table, &[]).and_then(|statistics| TableSnapshot::read(url, info(statistics))))
    }

    /// Returns which files of the table `open` the statement needs. Also records that the table was opened under `text`, its URL
    /// or serialized definition.
    pub(super) fn need(&self, text: &str, open: &Arc<OpenTable>) -> Need {
        let Some(directory) = open.table().partial_directory() else { return Need::ALL };
        // Open all files if choosing among them would save nothing. A `LIMIT` helps only with more than `FEW_FILES` files,
        // because that many are opened anyway. Partition pruning helps only with more than two files, because the first and the
        // last file are always opened.
        let may_limit = self.choice.syntax.is_none_or(|syntax| syntax.has_limit) && directory.file_count() > FEW_FILES;
        let is_dated = self.expects_folder_time() && open.table().with_hidden_folder_time().is_some();
        if !may_limit && (directory.partitions().is_empty() && !is_dated || directory.file_count() <= 2) {
            return Need::ALL;
        }
        if self.choice.syntax.is_some() {
            directory.defer_key_types();
        }
        let id = (open.table().definition().to_string(), directory.listing_id());
        let mut state = self.state.lock();
        let need = if self.choice.syntax.is_none() || state.needs_all { Some(&Need::ALL) } else { self.choice.needs.get(&id) };
        let opened = state.directories.entry(id).or_insert_with(|| OpenDirectory {
            open: Arc::clone(open),
            texts: BTreeSet::new(),
            partitions: directory.partitions().iter().map(|field| field.name().to_lowercase()).collect(),
            need: need.cloned(),
        });
        opened.texts.insert(text.to_owned());
        opened.need.clone().unwrap_or(Need::NONE)
    }

    /// Sets [`FileChoice::expects_folder_time`] for the directories that are not open yet.
    pub(crate) fn expect_folder_time(&self) {
        self.state.lock().expects_folder_time = true;
    }

    pub(crate) fn expects_folder_time(&self) -> bool {
        self.choice.expects_folder_time || self.state.lock().expects_folder_time
    }

    /// Records that the statement needs all files after all. This applies at once to the directories that are not open yet.
    pub(crate) fn ask_for_all(&self) {
        self.state.lock().needs_all = true;
    }

    /// Returns whether the statement has to be planned again with all files.
    pub(crate) fn lacks_files(&self) -> bool {
        let needs_all = self.state.lock().needs_all;
        needs_all && !self.has_all_files()
    }

    pub(crate) fn has_all_files(&self) -> bool {
        self.state.lock().directories.values().all(|directory| directory.need == Some(Need::ALL))
    }

    pub(crate) fn has_undecided(&self) -> bool {
        self.state.lock().directories.values().any(|directory| directory.need.is_none())
    }

    /// Returns the files that each directory was opened with. A directory whose files are not chosen yet gets `undecided`, or
    /// else no files.
    pub(crate) fn needs(&self, undecided: Option<&Need>) -> Needs {
        let need = |directory: &OpenDirectory| directory.need.as_ref().or(undecided).cloned().unwrap_or(Need::NONE);
        self.state.lock().directories.iter().map(|(id, directory)| (id.clone(), need(directory))).collect()
    }

    pub(crate) fn directories(&self) -> BTreeMap<DirectoryId, OpenDirectory> {
        self.state.lock().directories.clone()
    }
}
