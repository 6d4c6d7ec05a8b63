//! Collects the row groups that are candidates for pruning, from one or more files. Their statistics are stored as one array
//! per column.
//!
//! Evaluating a filter on an array costs about the same for one row group as for a hundred. The small files of one request are
//! therefore tested together.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use arrow::array::{Array, ArrayRef, BooleanArray, UInt64Array, new_null_array};
use arrow::compute::{SortOptions, concat, nullif};
use flightcache_table::ColumnSource;
use parquet::file::metadata::RowGroupMetaData;

use crate::footers::{ColumnBounds, Footer, statistics};

/// One column's statistics, with a value for each row group. Unknown values are NULL.
#[derive(Clone)]
pub(super) struct ColumnFacts {
    /// The least and the greatest values.
    pub(super) bounds: Option<(ArrayRef, ArrayRef)>,
    pub(super) null_counts: Option<UInt64Array>,
}

/// The statistics of all row groups of one file, for each root column of the table. A column's statistics are read from the
/// footer on first use.
pub(crate) struct FileFacts(Box<[OnceLock<Box<ColumnFacts>>]>);

impl FileFacts {
    pub(crate) fn new(columns: usize) -> Self {
        Self((0..columns).map(|_| OnceLock::new()).collect())
    }
}

/// Some row groups of one file.
pub(crate) struct FileCandidates<'a> {
    pub(crate) footer: &'a Footer,
    pub(crate) row_groups: &'a [u32],
    /// Where the table's columns are in the file.
    pub(crate) sources: &'a [ColumnSource],
    /// The cached column statistics of this file, if any were built for the same footer and column mapping.
    pub(crate) cached: Option<&'a FileFacts>,
}

impl FileCandidates<'_> {
    fn metadata(&self) -> impl Iterator<Item = &RowGroupMetaData> {
        self.row_groups.iter().map(|&number| self.footer.metadata.row_group(number as usize))
    }

    fn facts(&self, column: usize) -> ColumnFacts {
        let read = || {
            let groups: Vec<_> = self.metadata().collect();
            let source = &self.sources[column];
            let bounds =
                statistics::bounds(self.footer, source, &groups).map(|ColumnBounds { least, greatest, .. }| (least, greatest));
            ColumnFacts { bounds, null_counts: statistics::null_counts(self.footer, source, &groups) }
        };
        match self.cached.and_then(|cached| cached.0.get(column)) {
            Some(cached) if self.row_groups.iter().copied().eq(0..self.footer.metadata.num_row_groups() as u32) => {
                ColumnFacts::clone(cached.get_or_init(|| Box::new(read())))
            }
            _ => read(),
        }
    }
}

/// The candidate row groups of all files, concatenated in file order.
pub(super) struct Candidates<'a> {
    pub(super) files: &'a [FileCandidates<'a>],
    /// The number of row groups.
    pub(super) count: usize,
    read: RefCell<Vec<(usize, Rc<ColumnFacts>)>>,
}

impl<'a> Candidates<'a> {
    pub(super) fn new(files: &'a [FileCandidates<'a>]) -> Self {
        Self { files, count: files.iter().map(|file| file.row_groups.len()).sum(), read: RefCell::default() }
    }

    pub(super) fn row_counts(&self) -> UInt64Array {
        UInt64Array::from_iter_values(
            self.files.iter().flat_map(FileCandidates::metadata).map(|group| group.num_rows().unsigned_abs()),
        )
    }

    /// Returns for each row group whether a column of the table may have a NaN that its bounds leave out.
    pub(super) fn may_hide_nan(&self, column: usize) -> BooleanArray {
        let hides = self.files.iter().flat_map(|FileCandidates { footer, row_groups, sources, .. }| {
            // Assume that a nested column may contain NaN. A variant, for example, can hold floats, and NaN counts are checked
            // only for flat columns.
            let may_have_floats = |&own: &usize| footer.field(own).data_type().is_floating() || footer.flat_leaf(own).is_none();
            let leaf = sources[column].file_column().filter(may_have_floats).map(|own| footer.flat_leaf(own));
            row_groups
                .iter()
                .map(move |&group| leaf.is_some_and(|leaf| !leaf.is_some_and(|leaf| footer.nan_free.contains(group, leaf))))
        });
        hides.map(Some).collect()
    }

    /// Returns whether any file stores a column of the table as floats.
    pub(super) fn is_stored_as_floats(&self, column: usize) -> bool {
        self.files
            .iter()
            .any(|file| file.sources[column].file_column().is_some_and(|own| file.footer.field(own).data_type().is_floating()))
    }

    pub(super) fn facts(&self, column: usize) -> Rc<ColumnFacts> {
        let mut read = self.read.borrow_mut();
        if let Some((_, facts)) = read.iter().find(|(other, _)| *other == column) {
            return Rc::clone(facts);
        }
        let facts = Rc::new(if let [file] = self.files { file.facts(column) } else { self.joined(column) });
        read.push((column, Rc::clone(&facts)));
        facts
    }

    fn joined(&self, column: usize) -> ColumnFacts {
        let parts: Vec<_> = self.files.iter().map(|file| (file.facts(column), file.row_groups.len())).collect();
        let mut null_counts = UInt64Array::builder(self.count);
        for (part, row_groups) in &parts {
            match &part.null_counts {
                Some(counts) => null_counts.append_array(counts),
                None => null_counts.append_nulls(*row_groups),
            }
        }
        let join = |which: fn(&(ArrayRef, ArrayRef)) -> &ArrayRef| {
            let data_type = parts.iter().find_map(|(part, _)| part.bounds.as_ref())?.0.data_type();
            let arrays = parts.iter().map(|(part, row_groups)| match part.bounds.as_ref().map(which) {
                Some(bounds) if bounds.data_type() == data_type => Arc::clone(bounds),
                _ => new_null_array(data_type, *row_groups),
            });
            let arrays: Vec<ArrayRef> = arrays.collect();
            concat(&arrays.iter().map(AsRef::as_ref).collect::<Vec<&dyn Array>>()).ok()
        };
        ColumnFacts { bounds: join(|bounds| &bounds.0).zip(join(|bounds| &bounds.1)), null_counts: Some(null_counts.finish()) }
    }
}

/// Returns a bound on `column` for each row group of `files`: no row of the row group sorts before its bound in `order`.
///
/// A bound is NULL if it is unknown.
pub(crate) fn first_values(
    files: &[(Arc<Footer>, &[ColumnSource], Vec<u32>)],
    column: usize,
    order: SortOptions,
) -> Option<ArrayRef> {
    let files: Vec<_> =
        files.iter().map(|(footer, sources, row_groups)| FileCandidates { footer, row_groups, sources, cached: None }).collect();
    let candidates = Candidates::new(&files);
    let facts = candidates.facts(column);
    let (least, greatest) = facts.bounds.clone()?;
    let first = if order.descending { nullif(&greatest, &candidates.may_hide_nan(column)).ok()? } else { least };
    if !order.nulls_first {
        return Some(first);
    }
    nullif(&first, &facts.null_counts.as_ref()?.iter().map(|nulls| Some(nulls != Some(0))).collect()).ok()
}
