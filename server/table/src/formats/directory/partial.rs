//! Directories of which a statement opens only some files. The schema is merged from those files, and from the first and the last
//! file of the listing.
//!
//! The first and the last file are usually the oldest and the newest, so they contribute the columns that were dropped or added
//! over time.

use std::cmp::Ordering;

use arrow::datatypes::Field;
use datafusion::common::ScalarValue;
use flightcache_proto::Result;
use futures::TryStreamExt as _;

use super::footers::{FEW_FILES, ReadFile, read_ends, read_file};
use super::partitions::{directories, text_of, values_of};
use super::prefix::ListedDirectory;
use super::scan::Ends;
use super::tree::{Branch, Walk};
use crate::definition::TableDefinition;
use crate::schema::{TimeLevels, position};
use crate::snapshot::{FooterReader, PartitionFilter, Snapshot, Wanted};

/// A listed directory that takes its schema from the files that a statement needs.
#[derive(Clone, Copy)]
pub struct PartialDirectory<'a> {
    pub(crate) definition: &'a TableDefinition,
    pub(crate) listed: &'a ListedDirectory,
}

impl PartialDirectory<'_> {
    /// Returns whether the directory has more files than a request may open. If so, its schema comes from a sample of its files,
    /// even where it would normally be merged from all files.
    pub async fn has_sampled_schema(&self, footers: &dyn FooterReader) -> Result<bool> {
        self.listed.scan(self.definition, footers).has_sampled_schema().await
    }

    /// Keeps the partition column types that were inferred from a sample of paths, even when all files are opened. The caller
    /// must call [`Self::fit_key_types`] before it reads rows.
    pub fn defer_key_types(&self) {
        if let ListedDirectory::Large(large) = self.listed {
            large.defers_types.store(true, std::sync::atomic::Ordering::Relaxed);
        }
    }

    /// Returns whether the directory is known to have a file that does not fit the types of its partition columns.
    pub fn has_misfit_keys(&self) -> bool {
        matches!(self.listed, ListedDirectory::Large(large) if large.has_misfit_keys())
    }

    /// Changes the partition columns to types that fit all files, if `filter` may match a file that does not fit the current
    /// types. Returns whether the types changed.
    pub async fn fit_key_types(&self, filter: Option<&dyn PartitionFilter>, footers: &dyn FooterReader) -> Result<bool> {
        self.listed.scan(self.definition, footers).fit_key_types(filter).await
    }

    /// Returns a snapshot of the files that `filter` may match. Its schema comes from a sample of the table's files, not from
    /// the matching files.
    pub async fn sampled_snapshot(&self, filter: &dyn PartitionFilter, footers: &dyn FooterReader) -> Result<Snapshot> {
        let wanted = Wanted { names_columns: true, rows: None, filter: Some(filter) };
        Box::pin(self.listed.scan(self.definition, footers).snapshot(wanted, Ends::Alone)).await
    }

    /// Returns an id that differs between two states of the directory, unless the directory [is large](Self::is_large).
    pub fn listing_id(&self) -> u64 {
        self.listed.first_id()
    }

    /// Returns whether the directory is too large to list at once, and is listed folder by folder. Its listing id then reflects
    /// only the sampled folders.
    pub fn is_large(&self) -> bool {
        matches!(self.listed, ListedDirectory::Large(_))
    }

    /// Returns the number of files, or `usize::MAX` for a large directory, whose files are not counted.
    pub fn file_count(&self) -> usize {
        if let ListedDirectory::Small { chosen, .. } = self.listed { chosen.files } else { usize::MAX }
    }

    pub fn partitions(&self) -> &[Field] {
        self.listed.partitions(self.definition)
    }

    /// Returns a snapshot of the files that the scan needs. The snapshot has no files if `wanted` requests zero rows.
    pub async fn snapshot(&self, wanted: Wanted<'_>, footers: &dyn FooterReader) -> Result<Snapshot> {
        Box::pin(self.listed.scan(self.definition, footers).snapshot(wanted, Ends::Read)).await
    }

    /// Returns the maximum or minimum value of a partition column over all rows, or `None` if the directory names and a few
    /// footers cannot prove the value. An unreadable file prevents a result only if its value could be more extreme than that of
    /// all readable rows.
    pub async fn extreme(&self, column: &Field, is_greatest: bool, footers: &dyn FooterReader) -> Result<Option<ScalarValue>> {
        let has_column =
            |read: &ReadFile| read.head.as_ref().is_ok_and(|head| position(head.schema.fields(), column.name()).is_some());
        let checked = read_ends(self.listed, footers).await?;
        // Give up if a file stores the column itself, because the key then has that column's type and order.
        if self.listed.is_repeated(column) || checked.iter().any(has_column) {
            return Ok(None);
        }
        let tree = self.listed.tree();
        let backward = Walk { is_backward: true, files: Some(1), ..Walk::default() };
        let mut parts = vec![Part { bound: None, is_exact: false, branch: tree.root() }];
        let mut tried = 0;
        // The partition value of a file that may have rows, but cannot be read.
        let mut unproven = None;
        while let Some(Part { bound, is_exact, branch }) = parts.pop() {
            if !is_exact {
                let Some(within) = self.parts(branch, column, is_greatest, footers).await? else { return Ok(None) };
                parts.extend(within.into_iter().filter(|part| part.bound.as_ref().is_none_or(|bound| !bound.is_null())));
                // Sort the most promising folders last, because they are popped from the end. Folders without a known bound go
                // at the very end, since they could hold any value.
                parts.sort_by(|a, b| match (&a.bound, &b.bound) {
                    (Some(a), Some(b)) => {
                        if is_greatest { a.partial_cmp(b) } else { b.partial_cmp(a) }.unwrap_or(Ordering::Equal)
                    }
                    (a, b) => a.is_none().cmp(&b.is_none()),
                });
                continue;
            }
            let mut files = tree.files(branch, backward, footers.meter());
            while let Some(file) = files.try_next().await? {
                tried += 1;
                if bound.is_none() || tried > FEW_FILES || unproven.is_some() && unproven != bound {
                    return Ok(None);
                }
                match read_file(file, true, footers).await? {
                    Some(read) if has_column(&read) => return Ok(None),
                    Some(ReadFile { head: Ok(head), .. }) if head.rows > 0 => return Ok(bound),
                    Some(ReadFile { head: Err(_), .. }) => unproven.clone_from(&bound),
                    _ => {}
                }
            }
        }
        Ok(None)
    }

    /// Splits a subtree of the table at the next folder level whose names constrain `column`. Returns each resulting part with
    /// the bound that its path puts on the column.
    async fn parts(
        &self,
        from: Branch,
        column: &Field,
        is_greatest: bool,
        footers: &dyn FooterReader,
    ) -> Result<Option<Vec<Part>>> {
        let tree = self.listed.tree();
        let time = self.partitions().last().filter(|last| last.name() == column.name()).and_then(TimeLevels::of);
        let url = |path: &str| [tree.table.root(), path].concat();
        let tells = |path: &str| match time {
            Some(time) => !matches!(&from, Branch::Folder(own) if own == path) && time.possible_values(&url(path)).is_some(),
            None => text_of(path, column.name()).is_some(),
        };
        let mut branches = Vec::new();
        let walk = Walk { stop_at: Some(&tells), ..Walk::default() };
        for branch in tree.walk(from.clone(), walk, footers.meter()).try_collect::<Vec<_>>().await? {
            match branch {
                Branch::Folder(path) => branches.push((path.clone(), Branch::Folder(path))),
                Branch::Files(run) => {
                    for files in directories(&run.listed.listing, run.range()) {
                        branches
                            .push((run.listed.listing.path_in_source(files.start).to_owned(), Branch::Files(run.within(files))));
                    }
                }
            }
        }
        if let Some(time) = time {
            let part = |(path, branch): (String, Branch)| {
                let times = time.possible_values(&url(&path)).unwrap_or_default();
                let bound = if is_greatest { times.iter().flatten().max() } else { times.iter().flatten().min() };
                Part { bound: Some(ScalarValue::TimestampMicrosecond(bound.copied(), None)), is_exact: times.len() == 1, branch }
            };
            return Ok(Some(branches.into_iter().map(part).collect()));
        }
        let paths: Vec<&str> = branches.iter().map(|(path, _)| path.as_str()).collect();
        let Some((values, unknown)) = values_of(&paths, column) else { return Ok(None) };
        let bound = |at: usize| ScalarValue::try_from_array(&values, at).ok().filter(|_| !unknown.value(at));
        Ok(Some(
            branches.into_iter().enumerate().map(|(at, (_, branch))| Part { bound: bound(at), is_exact: true, branch }).collect(),
        ))
    }
}

/// A subset of a table's files in the search for a partition column's minimum or maximum. `bound` is the best value that their
/// paths allow, or `None` if any value is possible.
struct Part {
    bound: Option<ScalarValue>,
    /// Whether all files of the part have exactly the value `bound`.
    is_exact: bool,
    branch: Branch,
}
