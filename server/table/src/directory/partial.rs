//! Directories of which a statement opens only some files. Their schema is that of those files, and of the listing's first and
//! last.
//!
//! The first and the last file are mostly the oldest and the newest. So they have the columns that were dropped and those that
//! were added.

use arrow::compute::{SortOptions, sort_to_indices};
use arrow::datatypes::Field;
use datafusion::common::ScalarValue;
use flightcache_proto::Result;

use super::listings::ListedFiles;
use super::partitions::{directories, values_of};
use super::{Directory, Ends, FEW_FILES, ReadFile, read_file};
use crate::field_names::position;
use crate::{FooterReader, Snapshot, Table, TableFiles, Wanted};

/// A listed directory that takes its schema from the files that a statement needs.
#[derive(Clone, Copy)]
pub struct PartialDirectory<'a> {
    table: &'a Table,
    directory: &'a Directory,
    listed: &'a ListedFiles,
}

impl Table {
    /// `None` unless it is a directory whose columns are neither declared nor set to come from all files.
    #[doc(hidden)]
    pub fn partial_directory(&self) -> Option<PartialDirectory<'_>> {
        let TableFiles::Directory(directory @ Directory::Listed(listed)) = &self.files else { return None };
        let is_fixed = self.definition.full_schema || listed.has_full_schema || self.definition.declaration().ok()?.is_complete;
        (!is_fixed).then_some(PartialDirectory { table: self, directory, listed })
    }
}

impl PartialDirectory<'_> {
    /// Differs between two states of the directory.
    pub fn listing_id(&self) -> u64 {
        self.listed.id
    }

    pub fn file_count(&self) -> usize {
        self.listed.listing.object_count()
    }

    pub fn partitions(&self) -> &[Field] {
        &self.listed.partitions
    }

    /// The files that are wanted. There are none if 0 rows are.
    pub async fn snapshot(&self, wanted: Wanted<'_>, footers: &dyn FooterReader) -> Result<Snapshot> {
        self.directory.snapshot(&self.table.definition, wanted, Ends::Read, footers).await
    }

    /// The greatest or least value that a row has in a partition column. `None` if the directories and a few footers do not prove
    /// one.
    pub async fn extreme(&self, column: &Field, is_greatest: bool, footers: &dyn FooterReader) -> Result<Option<ScalarValue>> {
        let listed = self.listed;
        let directories = directories(&listed.listing);
        let known = values_of(&listed.listing, &directories, column).filter(|(_, unknown)| unknown.count_set_bits() == 0);
        let Some((values, _)) = known else { return Ok(None) };
        let options = SortOptions { descending: is_greatest, nulls_first: false };
        let Ok(order) = sort_to_indices(&values, Some(options), None) else { return Ok(None) };
        let has_column = |(_, _, head): &ReadFile| {
            head.as_ref().ok().is_none_or(|head| position(head.schema.fields(), column.name()).is_some())
        };
        // A file's own column wins over its directory.
        if read_ends(listed, footers).await?.iter().any(has_column) {
            return Ok(None);
        }
        let order = order.values().iter().map(|&directory| directory as usize);
        let files = order.flat_map(|directory| directories[directory].clone().rev().map(move |at| (directory, at)));
        for (directory, at) in files.take(FEW_FILES).collect::<Vec<_>>() {
            match read_file(listed, at, true, footers).await? {
                Some(file) if has_column(&file) => break,
                Some((_, _, Ok(head))) if head.rows > 0 => {
                    return Ok(ScalarValue::try_from_array(&values, directory).ok().filter(|value| !value.is_null()));
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

/// Reads the footers of the first and the last file that is Parquet.
pub(super) async fn read_ends(listed: &ListedFiles, footers: &dyn FooterReader) -> Result<Vec<ReadFile>> {
    let count = listed.listing.object_count();
    let end = async |is_last: bool| -> Result<Option<ReadFile>> {
        for step in 0..count {
            let at = if is_last { count - 1 - step } else { step };
            if let Some(file) = read_file(listed, at, false, footers).await? {
                return Ok(Some(file));
            }
        }
        Ok(None)
    };
    let (first, last) = futures::try_join!(end(false), end(true))?;
    Ok(first.into_iter().chain(last).collect())
}
