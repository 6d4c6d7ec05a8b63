//! Skips the files and row groups whose rows all sort before an `OFFSET`, or after its `LIMIT`.
//!
//! Only the exact bounds of the first sort key are used, so the rows within a file may be in any order. An out-of-order row
//! widens its file's bounds, and more files are then read.
//!
//! The planner knows only the bounds of files. The bounds of row groups are fetched just before the plan runs, for the few files
//! that are left.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::row::{RowConverter, SortField};
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Result, ScalarValue};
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
use flightcache_grouping::arrays::scalars_to_array;
use flightcache_proto::action::TableObject;
use futures::future::join_all;

use super::{Plan, passes_whole};
use crate::metadata::file_statistics::FileStatistics;
use crate::metadata::statistics::read_bounds;
use crate::scan::opener::{RowGroups, row_groups_of};
use crate::scan::source::{CachedSource, cached_scan};
use crate::wire::top::{MAX_TOP_ROWS, Top};

/// Maximum number of files of a plan for which the bounds of row groups are fetched.
const MAX_FETCHED_FILES: usize = 16;

/// Returns the least and the greatest value of a named column in each row group of a file, if they are known.
type GroupBounds<'a> = dyn FnMut(&CachedSource, &Arc<TableObject>, &str) -> Option<[ArrayRef; 2]> + 'a;

/// Makes each sorted scan below a deep offset read only the row groups that may hold the wanted rows.
pub async fn skip_sorted_row_groups(plan: Plan) -> Result<Plan> {
    let rewritten = |plan: Plan, bounds: &mut GroupBounds<'_>| {
        plan.transform_down(|plan| Ok(narrowed(&plan, bounds).map_or(Transformed::no(plan), Transformed::yes))).data()
    };
    let mut wanted = Vec::new();
    let plan = rewritten(plan, &mut |source, object, column| {
        wanted.push((Arc::clone(&source.cache), Arc::clone(object), column.to_owned()));
        None
    })?;
    if !(1..=MAX_FETCHED_FILES).contains(&wanted.len()) {
        return Ok(plan);
    }
    let mut fetches = Vec::new();
    for (cache, object, column) in wanted {
        fetches.push(async move {
            let found = cache.bounds(&object.url, &column).await.ok().filter(|found| found.version == object.version)?;
            Some(((object.url.clone(), found.version, column), read_bounds(&found.bounds).ok()?))
        });
    }
    let known: HashMap<_, _> = join_all(fetches).await.into_iter().flatten().collect();
    rewritten(plan, &mut |_, object, column| known.get(&(object.url.clone(), object.version.clone(), column.to_owned())).cloned())
}

/// Rewrites a limit with a deep offset above a sorted scan, if statistics rule out some of its files.
pub(super) fn narrowed(plan: &Plan, group_bounds: &mut GroupBounds<'_>) -> Option<Plan> {
    let limit = plan.downcast_ref::<GlobalLimitExec>().filter(|limit| limit.skip() > MAX_TOP_ROWS)?;
    let wanted = limit.skip()..limit.skip().checked_add(limit.fetch()?)?;
    let (input, skipped) = without_files(limit.input(), None, &wanted, group_bounds)?;
    Some(Arc::new(GlobalLimitExec::new(input, wanted.start - skipped, limit.fetch())))
}

/// Removes the files that hold no row at the `wanted` positions of the sort order. Returns the new plan, and the number of
/// removed rows that sort before `wanted`. `key` is the first sort key, or `None` until the recursion has reached the sort.
fn without_files(
    plan: &Plan,
    mut key: Option<PhysicalSortExpr>,
    wanted: &Range<usize>,
    group_bounds: &mut GroupBounds<'_>,
) -> Option<(Plan, usize)> {
    if let Some((config, source)) = cached_scan(&**plan) {
        return narrowed_scan(config, source, &key?, wanted, group_bounds);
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
    let (input, skipped) = without_files(plan.children()[0], key, wanted, group_bounds)?;
    let plan = replace_children_if_necessary(Arc::clone(plan), vec![input]).ok()?;
    Some((if plan.fetch().is_some() { plan.with_fetch(Some(wanted.end - skipped))? } else { plan }, skipped))
}

fn narrowed_scan(
    config: &FileScanConfig,
    source: &CachedSource,
    key: &PhysicalSortExpr,
    wanted: &Range<usize>,
    group_bounds: &mut GroupBounds<'_>,
) -> Option<(Plan, usize)> {
    let is_plain = source.aggregate.is_none() && source.routed.is_none() && source.generic.is_none() && config.limit.is_none();
    let projected = source.projection.source.as_ref().get(key.expr.downcast_ref::<Column>()?.index()).filter(|_| is_plain)?;
    let column = projected.expr.downcast_ref::<Column>()?.index();
    // Exclude floats, because their minimum and maximum statistics ignore NaN.
    let data_type =
        Some(source.table.schema.fields().get(column)?.data_type()).filter(|of| Top::supports_key(of) && !of.is_floating())?;
    let mut bounds = Vec::new();
    let mut rows = Vec::new();
    // List each file with its partition and its row groups. The row groups are listed separately if each has known bounds, and
    // otherwise as one set.
    let mut parts = Vec::new();
    for (partition, file) in
        config.file_groups.iter().enumerate().flat_map(|(at, files)| files.iter().map(move |file| (at, file)))
    {
        let statistics = file.extension::<FileStatistics>()?;
        let known = statistics.column(column)?;
        let (Precision::Exact(least), Precision::Exact(greatest), Precision::Exact(0)) =
            (known.min_value, known.max_value, known.null_count)
        else {
            return None;
        };
        let object = file.extension::<Arc<TableObject>>()?;
        let groups = if passes_whole(source, statistics)? { row_groups_of(file, object) } else { Vec::new() };
        // Row group bounds are looked up by column name. That is unsafe for Iceberg and Delta tables and for partition columns,
        // where the name may refer to a different column in the file.
        let is_stored = source.table.pinned.is_none() && least != greatest && groups.len() > 1;
        let finer = is_stored.then(|| group_bounds(source, object, source.table.schema.field(column).name())).flatten();
        let finer = finer.filter(|ends| {
            ends.iter().all(|end| end.data_type() == data_type && end.null_count() == 0 && end.len() == object.row_groups.len())
        });
        let of_file: Vec<Vec<u32>> = groups.chunks(if finer.is_some() { 1 } else { usize::MAX }).map(<[_]>::to_vec).collect();
        for part in &of_file {
            let [least, greatest] = match &finer {
                Some(ends) => ends.each_ref().map(|end| ScalarValue::try_from_array(end, part[0] as usize).ok()),
                None => [Some(least.clone()), Some(greatest.clone())],
            };
            bounds.extend(if key.options.descending { [greatest?, least?] } else { [least?, greatest?] });
            rows.push(part.iter().map(|&group| object.row_groups[group as usize].0 as usize).fold(0, usize::saturating_add));
        }
        parts.push((partition, file, of_file));
    }
    let converter = RowConverter::new(vec![SortField::new_with_options(data_type.clone(), key.options)]).ok()?;
    let bounds = converter.convert_columns(&[scalars_to_array(bounds).ok()?]).ok()?;
    let files: Vec<_> = rows.iter().enumerate().map(|(at, &rows)| ([bounds.row(2 * at), bounds.row(2 * at + 1)], rows)).collect();
    let places = places(&files, wanted);
    (places.iter().any(|place| place.is_ne()) && places.contains(&Ordering::Equal)).then_some(())?;
    let skipped = rows.iter().zip(&places).filter(|(_, place)| place.is_lt()).map(|(rows, _)| rows).sum();
    let mut places = places.into_iter();
    let mut needed = vec![FileGroup::default(); config.file_groups.len()];
    for (partition, file, of_file) in parts {
        let groups: Vec<u32> = of_file.into_iter().filter(|_| places.next() == Some(Ordering::Equal)).flatten().collect();
        if !groups.is_empty() {
            needed[partition].push(file.clone().with_extension(RowGroups(groups)));
        }
    }
    let narrow =
        FileScanConfigBuilder::from(config.clone()).with_file_groups(needed).with_statistics(config.statistics().to_inexact());
    Some((DataSourceExec::from_data_source(narrow.build()), skipped))
}

/// Returns, for each file, whether all its rows rank before `wanted` (`Less`) or after it (`Greater`). A file is given by its
/// first and last key, and its number of rows.
fn places<K: Ord + Copy>(files: &[([K; 2], usize)], wanted: &Range<usize>) -> Vec<Ordering> {
    // Sorts the files by their first (`end` = 0) or last (`end` = 1) key, and returns the key at which the cumulative row count
    // exceeds `rows`.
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
        // Files that share a boundary value must all be read, because later sort keys decide the order of the tied rows.
        assert_eq!(places(&[([0, 10], 10), ([10, 19], 10), ([19, 29], 10)], &(10..20)), [Equal; 3]);
        // The last file has an out-of-order row, which widens its bounds.
        assert_eq!(
            places(&[([0, 9], 10), ([10, 19], 10), ([20, 29], 10), ([5, 39], 10)], &(20..25)),
            [Less, Equal, Equal, Equal]
        );
    }
}
