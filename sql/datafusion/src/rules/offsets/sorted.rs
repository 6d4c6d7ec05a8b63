//! Skips the files whose rows all sort before an `OFFSET`, or after its `LIMIT`.
//!
//! Only the exact bounds of the first sort key are used, so the rows within a file may be in any order. A late row widens its
//! file's bounds, and more files are then read.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use arrow::row::{RowConverter, SortField};
use datafusion::common::stats::Precision;
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfig, FileScanConfigBuilder};
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_expr::PhysicalSortExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use flightcache_proto::action::TableObject;

use super::{Plan, passes_whole};
use crate::opener::row_groups_of;
use crate::scalars::scalars_to_array;
use crate::source::CachedSource;
use crate::spread::cached_scan;
use crate::statistics::FileStatistics;
use crate::top::{MAX_TOP_ROWS, Top};

/// Rewrites a limit with a deep offset above a sorted scan, if statistics rule out some of its files.
pub(super) fn narrowed(plan: &Plan) -> Option<Plan> {
    let limit = plan.downcast_ref::<GlobalLimitExec>().filter(|limit| limit.skip() > MAX_TOP_ROWS)?;
    let wanted = limit.skip()..limit.skip().checked_add(limit.fetch()?)?;
    let (input, skipped) = without_files(limit.input(), None, &wanted)?;
    Some(Arc::new(GlobalLimitExec::new(input, wanted.start - skipped, limit.fetch())))
}

/// Returns `plan` without the files that have none of the `wanted` ranks, and the number of rows that were skipped before these
/// ranks. `key` is the first key of the sort above `plan`, if one has been passed.
fn without_files(plan: &Plan, mut key: Option<PhysicalSortExpr>, wanted: &Range<usize>) -> Option<(Plan, usize)> {
    if let Some((config, source)) = cached_scan(&**plan) {
        return narrowed_scan(config, source, &key?, wanted);
    }
    if let Some(order) = plan.downcast_ref().map(SortExec::expr).or(plan.downcast_ref().map(SortPreservingMergeExec::expr)) {
        (key.get_or_insert_with(|| order.first().clone()) == order.first() && plan.fetch() == Some(wanted.end)).then_some(())?;
    } else if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        if let Some(key) = &mut key {
            key.expr = Arc::clone(&projection.expr()[key.expr.downcast_ref::<Column>()?.index()].expr);
        }
    } else if !plan.is::<CooperativeExec>() {
        return None;
    }
    let (input, skipped) = without_files(plan.children()[0], key, wanted)?;
    let plan = replace_children_if_necessary(Arc::clone(plan), vec![input]).ok()?;
    Some((if plan.fetch().is_some() { plan.with_fetch(Some(wanted.end - skipped))? } else { plan }, skipped))
}

fn narrowed_scan(
    config: &FileScanConfig,
    source: &CachedSource,
    key: &PhysicalSortExpr,
    wanted: &Range<usize>,
) -> Option<(Plan, usize)> {
    let is_plain = source.aggregate.is_none() && source.routed.is_none() && source.generic.is_none() && config.limit.is_none();
    let projected = source.projection.source.as_ref().get(key.expr.downcast_ref::<Column>()?.index()).filter(|_| is_plain)?;
    let column = projected.expr.downcast_ref::<Column>()?.index();
    // The bounds of floats do not cover NaN.
    let data_type =
        Some(source.table.schema.fields().get(column)?.data_type()).filter(|of| Top::supports_key(of) && !of.is_floating())?;
    let mut bounds = Vec::new();
    let mut rows = Vec::new();
    for file in config.file_groups.iter().flat_map(FileGroup::iter) {
        let statistics = file.extension::<FileStatistics>()?;
        let known = statistics.column(column)?;
        let (Precision::Exact(least), Precision::Exact(greatest), Precision::Exact(0)) =
            (known.min_value, known.max_value, known.null_count)
        else {
            return None;
        };
        bounds.extend(if key.options.descending { [greatest, least] } else { [least, greatest] });
        let object = file.extension::<Arc<TableObject>>()?;
        let of_groups = row_groups_of(file, object).into_iter().map(|group| object.row_groups[group as usize].0 as usize);
        rows.push(if passes_whole(source, statistics)? { of_groups.fold(0, usize::saturating_add) } else { 0 });
    }
    let converter = RowConverter::new(vec![SortField::new_with_options(data_type.clone(), key.options)]).ok()?;
    let bounds = converter.convert_columns(&[scalars_to_array(bounds).ok()?]).ok()?;
    let files: Vec<_> = rows.iter().enumerate().map(|(at, &rows)| ([bounds.row(2 * at), bounds.row(2 * at + 1)], rows)).collect();
    let places = places(&files, wanted);
    (places.iter().any(|place| place.is_ne()) && places.contains(&Ordering::Equal)).then_some(())?;
    let skipped = rows.iter().zip(&places).filter(|(_, place)| place.is_lt()).map(|(rows, _)| rows).sum();
    let mut places = places.into_iter();
    let mut needed = |files: &FileGroup| files.iter().filter(|_| places.next() == Some(Ordering::Equal)).cloned().collect();
    let narrow = FileScanConfigBuilder::from(config.clone())
        .with_file_groups(config.file_groups.iter().map(|files| FileGroup::new(needed(files))).collect())
        .with_statistics(config.statistics().to_inexact());
    Some((DataSourceExec::from_data_source(narrow.build()), skipped))
}

/// Returns, for each file, whether all its rows rank before `wanted` (`Less`) or after it (`Greater`). A file is given by its
/// first and last key, and its number of rows.
fn places<K: Ord + Copy>(files: &[([K; 2], usize)], wanted: &Range<usize>) -> Vec<Ordering> {
    // Returns the least first or last key such that the files up to that key have more than `rows` rows.
    let key_beyond = |end: usize, rows: usize| {
        let mut sorted = files.to_vec();
        sorted.sort_unstable_by_key(|(keys, _)| keys[end]);
        let mut total = 0_usize;
        sorted.into_iter().find_map(|(keys, of_file)| {
            total = total.saturating_add(of_file);
            (total > rows).then_some(keys[end])
        })
    };
    let lowest = key_beyond(0, wanted.start);
    let highest = key_beyond(1, wanted.end - 1);
    let place = |&([first, last], _): &([K; 2], usize)| {
        if lowest.is_none_or(|lowest| last < lowest) {
            Ordering::Less
        } else if highest.is_some_and(|highest| first > highest) {
            Ordering::Greater
        } else {
            Ordering::Equal
        }
    };
    files.iter().map(place).collect()
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering::{Equal, Greater, Less};

    use super::*;

    #[test]
    fn a_file_is_skipped_only_if_none_of_its_rows_can_be_wanted() {
        let apart = [([20, 29], 10), ([0, 9], 10), ([10, 19], 10)];
        assert_eq!(places(&apart, &(10..20)), [Greater, Less, Equal]);
        assert_eq!(places(&apart, &(9..21)), [Equal; 3]);
        assert_eq!(places(&apart, &(30..31)), [Less; 3]);
        // Later sort keys decide between equal values.
        assert_eq!(places(&[([0, 10], 10), ([10, 19], 10), ([19, 29], 10)], &(10..20)), [Equal; 3]);
        // The last file has a late row.
        assert_eq!(
            places(&[([0, 9], 10), ([10, 19], 10), ([20, 29], 10), ([5, 39], 10)], &(20..25)),
            [Less, Equal, Equal, Equal]
        );
    }
}
