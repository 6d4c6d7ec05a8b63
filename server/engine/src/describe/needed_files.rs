//! The files of a directory that one statement needs. The statement sees a table of those files alone.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use arrow::array::RecordBatch;
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{Field, SchemaRef};
use datafusion::common::ScalarValue;
use datafusion::physical_expr::PhysicalExpr;
use flightcache_proto::{Result, ScanRequest};
use flightcache_table::{FileMatches, PartitionFilter, Wanted};

use super::files::Files;
use super::messages::Described;
use super::open::OpenTable;
use crate::filter::{FilterPlanner, RequestFilter};

/// Some files of a [`PartialDirectory`](flightcache_table::PartialDirectory).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum NeededFiles {
    /// The first files that together have this number of rows.
    Rows(u64),
    /// The files whose partition directories may match one of the filters.
    Matching(BTreeSet<FileFilter>),
    All,
}

/// A condition on partition columns. Its conjuncts on other columns are ignored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileFilter {
    Sql(String),
    /// A `flightcache.v1.Predicate`.
    Predicate(Vec<u8>),
}

impl NeededFiles {
    /// Selects no files. The table's schema is then inferred from its first and last file.
    pub const NONE: Self = Self::Rows(0);

    /// Returns a selection that includes the files of both `self` and `other`.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::Rows(0), other) | (other, Self::Rows(0)) => other,
            (Self::Rows(a), Self::Rows(b)) => Self::Rows(a.max(b)),
            (Self::Matching(a), Self::Matching(b)) => Self::Matching(a.into_iter().chain(b).collect()),
            _ => Self::All,
        }
    }

    pub fn weight_bytes(&self) -> usize {
        let bytes = |filter: &FileFilter| match filter {
            FileFilter::Sql(sql) => sql.len(),
            FileFilter::Predicate(bytes) => bytes.len(),
        };
        if let Self::Matching(filters) = self { filters.iter().map(bytes).sum() } else { 0 }
    }

    /// Returns a hash with a secret key, so that no user can craft a filter that collides with another user's.
    pub(super) fn keyed_hash(&self) -> u64 {
        static HASHES: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        HASHES.hash_one(self)
    }

    pub(super) fn rows(&self) -> Option<u64> {
        if let Self::Rows(rows) = self { Some(*rows) } else { None }
    }
}

/// A file filter that keeps a file if any of a statement's scan filters may match it.
struct AnyFilter<'a> {
    planner: &'a Arc<FilterPlanner>,
    filters: &'a BTreeSet<FileFilter>,
    hash: u64,
    asked_at_us: i64,
}

impl PartitionFilter for AnyFilter<'_> {
    fn may_match(&self, values: &RecordBatch, unknown: &[BooleanBuffer]) -> FileMatches {
        let mut any = FileMatches { files: BooleanBuffer::new_unset(values.num_rows()), depends_on_time: false };
        for filter in self.filters {
            let request = match filter.clone() {
                FileFilter::Sql(sql) => ScanRequest { filter: Some(sql), ..ScanRequest::new("") },
                FileFilter::Predicate(bytes) => ScanRequest { predicate: Some(bytes), ..ScanRequest::new("") },
            };
            let filter = RequestFilter { planner: self.planner, request: &request, asked_at_us: self.asked_at_us };
            let FileMatches { files, depends_on_time } = filter.may_match(values, unknown);
            any = FileMatches { files: &any.files | &files, depends_on_time: any.depends_on_time || depends_on_time };
        }
        any
    }

    /// Returns `None`. Only Iceberg and Delta tables use a bound filter.
    fn bind(&self, _: &SchemaRef) -> Option<Arc<dyn PhysicalExpr>> {
        None
    }

    fn hash(&self) -> u64 {
        self.hash
    }
}

impl OpenTable {
    /// See [`PartialDirectory::has_sampled_schema`](flightcache_table::PartialDirectory::has_sampled_schema).
    pub async fn has_sampled_schema(&self) -> Result<bool> {
        let Some(directory) = self.table.partial_directory() else { return Ok(false) };
        directory.has_sampled_schema(&self.footers).await.inspect_err(|error| self.footers.note_failure(error))
    }

    /// See [`PartialDirectory::extreme`](flightcache_table::PartialDirectory::extreme).
    pub async fn extreme(&self, column: &Field, is_greatest: bool) -> Result<Option<ScalarValue>> {
        self.table.extreme(column, is_greatest, &self.footers).await
    }

    /// See [`Table::list_all_keys`](flightcache_table::Table::list_all_keys).
    pub async fn list_all_keys(&self, with_types: bool) -> Result<bool> {
        Box::pin(self.table.list_all_keys(with_types, &self.footers)).await
    }

    fn filter_of<'a>(&'a self, needed: &'a NeededFiles) -> Option<AnyFilter<'a>> {
        let NeededFiles::Matching(filters) = needed else { return None };
        let asked_at_us = chrono::Utc::now().timestamp_micros();
        Some(AnyFilter { planner: &self.footers.opener.filters, filters, hash: needed.keyed_hash(), asked_at_us })
    }

    /// See [`PartialDirectory::fit_key_types`](flightcache_table::PartialDirectory::fit_key_types).
    pub async fn fit_key_types(&self, read: &NeededFiles) -> Result<bool> {
        let Some(directory) = self.table.partial_directory().filter(|_| *read != NeededFiles::NONE) else { return Ok(false) };
        let filter = self.filter_of(read);
        directory.fit_key_types(filter.as_ref().map(|filter| filter as _), &self.footers).await
    }

    /// Lists the folders of a large directory that hold the needed files, or all folders if there is no filter.
    pub(super) async fn list_needed(&self, needed: Option<&NeededFiles>) -> Result<()> {
        if needed.and_then(NeededFiles::rows).is_some() {
            return Ok(());
        }
        let filter = needed.and_then(|needed| self.filter_of(needed));
        self.table
            .list(filter.as_ref().map(|filter| filter as _), &self.footers)
            .await
            .inspect_err(|error| self.footers.note_failure(error))
    }

    /// Returns the files that a statement needs.
    pub(super) async fn needed_files(&self, needed: &NeededFiles) -> Result<Files> {
        let Some(directory) = self.table.partial_directory() else {
            return self.selected_files(&Described::Objects(needed.rows())).await;
        };
        let filter = self.filter_of(needed);
        let wanted = Wanted { names_columns: true, rows: needed.rows(), filter: filter.as_ref().map(|filter| filter as _) };
        self.with_footers(directory.snapshot(wanted, &self.footers), needed.rows(), false).await
    }
}
