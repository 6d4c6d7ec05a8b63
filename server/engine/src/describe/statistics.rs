//! Describes tables for query planners: objects, row groups, and the footers' statistics (NULLs, minimum, maximum, distinct
//! values).
//!
//! Statistics are marked as exact only if the footers guarantee it. Distinct counts are never exact.

use std::cmp::Ordering;

use arrow::array::{Array as _, ArrayRef, UInt64Array};
use arrow::datatypes::Schema;
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, ScalarValue, Statistics};
use flightcache_datafusion::statistics::{DistinctCount, values_between};
use flightcache_proto::action::{SortedBy, TableObject};
use flightcache_table::ColumnSource;
use parquet::basic::SortOrder;
use parquet::file::metadata::{RowGroupMetaData, SortingColumn};

use super::dictionary;
use super::files::DescribedFile;
use crate::footers::{Footer, statistics};

/// Returns the byte offset at which a row group begins.
fn offset(group: &RowGroupMetaData) -> u64 {
    let first = group.columns().first();
    let offset = first.map(|column| column.dictionary_page_offset().unwrap_or_else(|| column.data_page_offset()));
    offset.unwrap_or_default().unsigned_abs()
}

#[derive(Clone, Copy)]
pub(super) struct ObjectDescription<'a> {
    pub(super) table: &'a Schema,
    pub(super) object: &'a DescribedFile,
    pub(super) footer: &'a Footer,
}

impl<'a> ObjectDescription<'a> {
    pub(super) fn object(self) -> TableObject {
        let Self { table, object, footer } = self;
        TableObject {
            url: footer.object.url().to_owned(),
            version: footer.version().map(ToString::to_string),
            bytes: footer.size,
            row_groups: (0..footer.metadata.num_row_groups() as u32)
                .map(|group| (object.row_group_rows(footer, group), object.decoded_bytes(0..table.fields().len(), footer, group)))
                .collect(),
            offsets: footer.metadata.row_groups().iter().map(offset).collect(),
            columns: footer.schema.fields().len() as u64,
            sorted_by: self.sorted_by().unwrap_or_default(),
        }
    }

    pub(super) fn statistics(self) -> Statistics {
        Statistics {
            num_rows: Precision::Absent,
            total_byte_size: Precision::Absent,
            column_statistics: (0..self.table.fields().len()).map(|column| self.of_column(column)).collect(),
        }
    }

    fn groups(self) -> impl Iterator<Item = &'a RowGroupMetaData> {
        self.footer.metadata.row_groups().iter().filter(|group| group.num_rows() > 0)
    }

    /// Returns the columns that an object's rows are sorted by.
    ///
    /// The footer declares the order only within each row group, so the statistics must also show that the row groups are in that
    /// order.
    fn sorted_by(self) -> Option<Vec<SortedBy>> {
        let Self { table, object, footer } = self;
        let groups: Vec<_> = self.groups().collect();
        let said = groups.first()?.sorting_columns()?;
        if groups.iter().any(|group| group.sorting_columns().is_none_or(|columns| columns != said)) {
            return None;
        }
        let parquet = footer.metadata.file_metadata().schema_descr();
        let column = |said: &SortingColumn| {
            let leaf = usize::try_from(said.column_idx).ok().filter(|&leaf| leaf < parquet.num_columns())?;
            let is_it = |source: &ColumnSource| matches!(source, ColumnSource::File(column) if footer.leaves(*column) == (leaf..leaf + 1));
            let column = object.columns.iter().take(table.fields().len()).position(is_it)?;
            let data_type = table.field(column).data_type();
            // Parquet does not say where a sorted column has NaN and negative zero, and some types have no defined order.
            let is_plain =
                !data_type.is_nested() && !data_type.is_floating() && parquet.column(leaf).sort_order() != SortOrder::UNDEFINED;
            is_plain.then_some(SortedBy { column: column as u32, descending: said.descending, nulls_first: said.nulls_first })
        };
        let mut sorted_by: Vec<_> = said.iter().map_while(column).collect();
        if groups.len() > 1 {
            let first = *sorted_by.first()?;
            let source = &object.columns[first.column as usize];
            let statistics::ColumnBounds { least, greatest, .. } = statistics::bounds(footer, source, &groups)?;
            let nulls = statistics::null_counts(footer, source, &groups)?;
            if nulls.null_count() + least.null_count() + greatest.null_count() > 0
                || nulls.values().iter().any(|&nulls| nulls > 0)
            {
                return None;
            }
            // Truncated statistics are sufficient, because they are still bounds.
            let value = |values: &ArrayRef, group: usize| ScalarValue::try_from_array(values, group).ok();
            for group in 1..groups.len() {
                let (before, after) = if first.descending {
                    (value(&greatest, group)?, value(&least, group - 1)?)
                } else {
                    (value(&greatest, group - 1)?, value(&least, group)?)
                };
                match before.partial_cmp(&after)? {
                    Ordering::Less => {}
                    // The same value of the first sort column spans two row groups. The order of those rows by the other
                    // columns is unknown, so report only the first column as sorted.
                    Ordering::Equal => sorted_by.truncate(1),
                    Ordering::Greater => return None,
                }
            }
        }
        Some(sorted_by)
    }

    pub(super) fn of_column(self, column: usize) -> ColumnStatistics {
        let rows = self.object.rows() as usize;
        let source = &self.object.columns[column];
        let known = match source {
            ColumnSource::Constant(value) => ColumnStatistics {
                null_count: Precision::Exact(if value.is_null() { rows } else { 0 }),
                min_value: Precision::Exact(value.clone()),
                max_value: Precision::Exact(value.clone()),
                distinct_count: Precision::Inexact(usize::from(!value.is_null())),
                ..ColumnStatistics::new_unknown()
            },
            ColumnSource::File(column) | ColumnSource::Converted(column, _) => {
                let known = self.of_chunks(source, *column).with_byte_size(self.uncompressed(*column));
                // The footer's statistics include deleted rows, so they are inexact if any row is deleted.
                if self.object.deleted.is_some() { known.to_inexact() } else { known }
            }
            ColumnSource::Unreadable(..) => ColumnStatistics::new_unknown(),
        };
        match self.table.field(column).data_type().primitive_width() {
            Some(width) => known.with_byte_size(Precision::Exact(width * rows)),
            None => known,
        }
    }

    /// Returns the uncompressed Parquet size of a column that is a single leaf, as `DataFusion`'s own Parquet scans report it.
    fn uncompressed(self, column: usize) -> Precision<usize> {
        let leaves = self.footer.leaves(column);
        if leaves.len() != 1 || self.footer.schema.field(column).data_type().is_nested() {
            return Precision::Absent;
        }
        let bytes = self.groups().map(|group| group.column(leaves.start).uncompressed_size().unsigned_abs()).sum::<u64>();
        Precision::Inexact(bytes as usize)
    }

    fn of_chunks(self, source: &ColumnSource, column: usize) -> ColumnStatistics {
        let groups: Vec<_> = self.groups().collect();
        let Some(nulls) = statistics::null_counts(self.footer, source, &groups) else { return ColumnStatistics::new_unknown() };
        let null_count = if nulls.null_count() == 0 {
            Precision::Exact(nulls.values().iter().sum::<u64>() as usize)
        } else {
            Precision::Absent
        };
        let Some(bounds) = statistics::bounds(self.footer, source, &groups) else {
            let distinct_count = self.distinct_count(column, &nulls, None).estimate(&Precision::Absent, &Precision::Absent);
            return ColumnStatistics { null_count, distinct_count, ..ColumnStatistics::new_unknown() };
        };
        let fold = |values: &ArrayRef, is_exact: bool, better: Ordering| {
            // Skip row groups that hold only NULLs: they have no bounds, and do not affect the result.
            let with_values = groups
                .iter()
                .zip(&nulls)
                .enumerate()
                .filter(|(_, (group, nulls))| *nulls != Some(group.num_rows().unsigned_abs()));
            let values: Option<Vec<ScalarValue>> = with_values
                .map(|(at, _)| ScalarValue::try_from_array(values, at).ok().filter(|value| !value.is_null()))
                .collect();
            let best = values
                .into_iter()
                .flatten()
                .reduce(|best, value| if value.partial_cmp(&best) == Some(better) { value } else { best });
            best.map_or(Precision::Absent, if is_exact { Precision::Exact } else { Precision::Inexact })
        };
        let min_value = fold(&bounds.least, bounds.is_least_exact, Ordering::Less);
        let max_value = fold(&bounds.greatest, bounds.is_greatest_exact, Ordering::Greater);
        let distinct_count = self.distinct_count(column, &nulls, Some(&bounds)).estimate(&min_value, &max_value);
        ColumnStatistics { null_count, max_value, min_value, distinct_count, ..ColumnStatistics::new_unknown() }
    }

    /// Combines the distinct counts of a column's chunks in one file. `nulls` and `bounds` have a value for each of
    /// [`Self::groups`].
    fn distinct_count(self, column: usize, nulls: &UInt64Array, bounds: Option<&statistics::ColumnBounds>) -> DistinctCount {
        let leaves = self.footer.leaves(column);
        let is_plain = leaves.len() == 1 && !self.footer.schema.field(column).data_type().is_nested();
        let mut count = DistinctCount::default();
        for (at, (group, nulls)) in self.groups().zip(nulls).enumerate() {
            let values = group.num_rows().unsigned_abs().saturating_sub(nulls.unwrap_or(0));
            let bound = |bounds: &ArrayRef| ScalarValue::try_from_array(bounds, at).ok().filter(|value| !value.is_null());
            let range = bounds.and_then(|bounds| bound(&bounds.least).zip(bound(&bounds.greatest)));
            let possible = range.as_ref().and_then(|(min, max)| values_between(min, max));
            let distinct = is_plain.then(|| dictionary::distinct_values(group.column(leaves.start), values, possible));
            count.add(values, distinct.flatten(), range);
        }
        count
    }
}

/// Estimates the number of distinct values of a table's column in one row group, counting NULL as a value. Returns `None` if the
/// footer allows no estimate.
pub(crate) fn distinct_values(footer: &Footer, source: &ColumnSource, row_group: u32) -> Option<u64> {
    let Some(column) = source.file_column() else { return Some(1) };
    let group = footer.metadata.row_group(row_group as usize);
    let bound = |bounds: &ArrayRef| ScalarValue::try_from_array(bounds, 0).ok().filter(|value| !value.is_null());
    let possible =
        statistics::bounds(footer, source, &[group]).and_then(|it| values_between(&bound(&it.least)?, &bound(&it.greatest)?));
    let chunk = group.column(footer.flat_leaf(column)?);
    Some(dictionary::distinct_values(chunk, group.num_rows().unsigned_abs(), possible).or(possible)?.saturating_add(1))
}
