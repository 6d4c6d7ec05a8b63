//! Directories of which a statement opens only some files. Their schema is that of those files, and of the listing's first and
//! last.
//!
//! The first and the last file are mostly the oldest and the newest. So they have the columns that were dropped and those that
//! were added.

use arrow::compute::{SortOptions, sort_to_indices};
use arrow::datatypes::Field;
use datafusion::common::ScalarValue;
use flightcache_proto::Result;
use futures::TryStreamExt as _;

use super::footers::{ReadFile, read_ends, read_file};
use super::partitions::{directories, text_of, values_of};
use super::prefix::ListedDirectory;
use super::tree::{Branch, Walk};
use super::{Directory, Ends, FEW_FILES};
use crate::field_names::position;
use crate::{FooterReader, PartitionFilter, Snapshot, Table, TableFiles, Wanted};

/// A listed directory that takes its schema from the files that a statement needs.
#[derive(Clone, Copy)]
pub struct PartialDirectory<'a> {
    table: &'a Table,
    directory: &'a Directory,
    listed: &'a ListedDirectory,
}

impl Table {
    /// `None` unless it is a directory whose columns are neither declared nor set to come from all files.
    #[doc(hidden)]
    pub fn partial_directory(&self) -> Option<PartialDirectory<'_>> {
        let TableFiles::Directory(directory @ Directory::Listed(listed)) = &self.files else { return None };
        let is_fixed = self.definition.full_schema || listed.has_full_schema() || self.definition.declaration().ok()?.is_complete;
        (!is_fixed).then_some(PartialDirectory { table: self, directory, listed })
    }

    /// The partition columns of a listed directory.
    #[doc(hidden)]
    pub fn listed_partitions(&self) -> Option<&[Field]> {
        Some(self.directory()?.listed()?.partitions())
    }

    /// Lists the folders of a directory that a filter keeps. [`Table::versioned_listing`] then tells of these.
    #[doc(hidden)]
    pub async fn list(&self, filter: Option<&dyn PartitionFilter>, footers: &dyn FooterReader) -> Result<()> {
        let Some(listed) = self.directory().and_then(Directory::listed) else { return Ok(()) };
        listed.list_for(&self.definition, filter, footers).await
    }
}

impl PartialDirectory<'_> {
    /// Whether it has more files than a request may open. Then its sample stands for all files wherever those would give columns.
    #[doc(hidden)]
    pub async fn has_sampled_schema(&self, footers: &dyn FooterReader) -> Result<bool> {
        self.listed.has_sampled_schema(&self.table.definition, footers).await
    }

    /// The files that a filter may match, with the columns of the sample alone.
    #[doc(hidden)]
    pub async fn sampled_snapshot(&self, filter: &dyn PartitionFilter, footers: &dyn FooterReader) -> Result<Snapshot> {
        let wanted = Wanted { names_columns: true, rows: None, filter: Some(filter) };
        self.directory.snapshot(&self.table.definition, wanted, Ends::Alone, footers).await
    }

    /// It differs between two states of the directory, unless that [is large](Self::is_large).
    pub fn listing_id(&self) -> u64 {
        self.listed.id()
    }

    /// Whether it is listed folder by folder. Then its id tells only of its sample.
    #[doc(hidden)]
    pub fn is_large(&self) -> bool {
        self.listed.sample().is_some()
    }

    /// The files of a large directory are not counted.
    pub fn file_count(&self) -> usize {
        if self.is_large() { usize::MAX } else { self.listed.whole.listing.object_count() }
    }

    pub fn partitions(&self) -> &[Field] {
        self.listed.partitions()
    }

    /// The files that are wanted. There are none if 0 rows are.
    pub async fn snapshot(&self, wanted: Wanted<'_>, footers: &dyn FooterReader) -> Result<Snapshot> {
        self.directory.snapshot(&self.table.definition, wanted, Ends::Read, footers).await
    }

    /// The greatest or least value that a row has in a partition column. `None` if the directories and a few footers do not prove
    /// one.
    pub async fn extreme(&self, column: &Field, is_greatest: bool, footers: &dyn FooterReader) -> Result<Option<ScalarValue>> {
        let ListedDirectory { tree, .. } = self.listed;
        if self.listed.is_repeated(column) {
            return Ok(None);
        }
        let has_key = |path: &str| text_of(path, column.name()).is_some();
        let walk = Walk { stop_at: Some(&has_key), ..Walk::default() };
        let mut parts = Vec::new();
        for branch in tree.walk(tree.root(), walk, footers.meter()).try_collect::<Vec<_>>().await? {
            match branch {
                Branch::Folder(path) => parts.push((path.clone(), Branch::Folder(path))),
                Branch::Files(run) => {
                    for files in directories(&run.listed.listing, run.range()) {
                        parts.push((run.listed.listing.path_in_source(files.start).to_owned(), Branch::Files(run.within(files))));
                    }
                }
            }
        }
        let paths: Vec<&str> = parts.iter().map(|(path, _)| path.as_str()).collect();
        let Some((values, unknown)) = values_of(&paths, column) else { return Ok(None) };
        let options = SortOptions { descending: is_greatest, nulls_first: false };
        let Ok(order) = sort_to_indices(&values, Some(options), None) else { return Ok(None) };
        let has_column =
            |read: &ReadFile| read.head.as_ref().ok().is_none_or(|head| position(head.schema.fields(), column.name()).is_some());
        // A file's own column wins over its directory.
        if read_ends(self.listed, footers).await?.iter().any(has_column) {
            return Ok(None);
        }
        let backward = Walk { is_backward: true, files: Some(1), ..Walk::default() };
        let mut tried = 0;
        // Any file whose value is unknown may have the extreme.
        for part in unknown.set_indices().chain(order.values().iter().map(|&part| part as usize)) {
            let mut files = tree.files(parts[part].1.clone(), backward, footers.meter());
            while let Some(file) = files.try_next().await? {
                tried += 1;
                if unknown.value(part) || tried > FEW_FILES {
                    return Ok(None);
                }
                match read_file(file, true, footers).await? {
                    Some(read) if has_column(&read) => return Ok(None),
                    Some(ReadFile { head: Ok(head), .. }) if head.rows > 0 => {
                        return Ok(ScalarValue::try_from_array(&values, part).ok().filter(|value| !value.is_null()));
                    }
                    _ => {}
                }
            }
        }
        Ok(None)
    }
}
