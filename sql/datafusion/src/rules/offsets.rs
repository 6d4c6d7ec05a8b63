//! Uses the row counts of row groups to skip those before an `OFFSET`.
//!
//! A scan below `LIMIT 10 OFFSET 120` with row groups of 50 rows becomes a scan of the third row group, below
//! `LIMIT 10 OFFSET 20`. The new scan has one partition, which reads the table's files in order. So consecutive pages of a table
//! neither overlap nor leave gaps. `sorted.rs` skips files and row groups for an offset above a sort.

mod sorted;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{AsArray as _, RecordBatch};
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, Statistics};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfig, FileScanConfigBuilder};
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::utils::{collect_columns, reassign_expr_columns};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::limit::{GlobalLimitExec, LocalLimitExec};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, Partitioning, ReplaceChildrenOptions};
use flightcache_dialect::PhysicalRule;
use flightcache_proto::action::TableObject;

pub use self::sorted::skip_sorted_row_groups;
use crate::metadata::file_statistics::FileStatistics;
use crate::scan::opener::{RowGroups, row_groups_of};
use crate::scan::source::{CachedSource, GenericScan, cached_scan};

type Plan = Arc<dyn ExecutionPlan>;

/// Smallest `LIMIT` without an `OFFSET` for which rows are read in parallel and in any order.
///
/// A smaller limit may be the first page of a paginated query, so its rows are read in file order. File order is also used if
/// the rows lie in at most `MAX_FIRST_PAGE_FILES` files.
const MIN_UNORDERED_ROWS: usize = 1_000_000;
const MAX_FIRST_PAGE_FILES: usize = 8;

/// Makes a scan below a limit read only the row groups that hold the limit's rows. This rule must run after the rules that move
/// anything into scans.
pub const SKIP_ROW_GROUPS: PhysicalRule = PhysicalRule::Whole("flightcache_skip_row_groups", |plan, _| {
    plan.transform_down(|plan| {
        Ok(match narrowed(&plan)?.or_else(|| sorted::narrowed(&plan, &mut |_, _, _| None)) {
            Some(narrowed) => Transformed::new(narrowed, true, TreeNodeRecursion::Jump),
            None => Transformed::no(plan),
        })
    })
    .data()
});

/// Rewrites a limit to read only the row groups that it needs.
///
/// Returns `None` unless the plan is a limit with only row-preserving operators, such as projections, between it and a scan.
fn narrowed(plan: &Plan) -> Result<Option<Plan>> {
    let (skip, fetch, mut below) = match (plan.downcast_ref::<GlobalLimitExec>(), plan.fetch()) {
        (Some(limit), fetch) => (limit.skip(), fetch, limit.input()),
        (None, fetch @ Some(_)) if plan.is::<CoalescePartitionsExec>() => (0, fetch, plan),
        _ => return Ok(None),
    };
    let mut end = fetch.map_or(usize::MAX, |fetch| fetch.saturating_add(skip));
    let mut between = Vec::new();
    let (config, source) = loop {
        end = end.min(below.fetch().unwrap_or(end));
        if let Some(scan) = cached_scan(&**below) {
            break scan;
        }
        let deals_batches = |spread: &RepartitionExec| matches!(spread.partitioning(), Partitioning::RoundRobinBatch(_));
        if below.is::<ProjectionExec>()
            || below.is::<CoalescePartitionsExec>()
            || below.is::<LocalLimitExec>()
            || below.is::<CooperativeExec>()
        {
            between.push(below);
        } else if !below.downcast_ref().is_some_and(deals_batches) {
            return Ok(None);
        }
        below = below.children()[0];
    };
    let is_page = |page: &Page| skip > 0 || end < MIN_UNORDERED_ROWS || page.files.len() <= MAX_FIRST_PAGE_FILES;
    let Some(page) = Page::of(config, source, skip..end).filter(is_page) else {
        return Ok(None);
    };
    let statistics = Statistics { num_rows: Precision::Exact(page.rows.len()), ..config.statistics().to_inexact() };
    // Include the skipped rows in the scan's limit. The server uses the limit to decide how many of the table's files to check
    // for changes, and the skipped files must be checked too.
    let mut narrow = FileScanConfigBuilder::from(config.clone())
        .with_file_groups(vec![FileGroup::new(page.files)])
        .with_statistics(statistics)
        .with_limit(Some(end.min(page.rows.end)));
    if config.file_groups.len() > 1 {
        narrow = narrow.with_output_ordering(Vec::new());
    }
    let mut input: Plan = DataSourceExec::from_data_source(narrow.build());
    for operator in between.into_iter().rev() {
        input =
            Arc::clone(operator).replace_children(vec![input], ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))?;
    }
    let fetch = (end < usize::MAX).then(|| end.saturating_sub(skip));
    Ok(Some(Arc::new(GlobalLimitExec::new(input, skip - page.rows.start, fetch))))
}

/// The row groups that hold a range of a scan's rows.
struct Page {
    files: Vec<PartitionedFile>,
    /// The positions, among all rows of the scan, that the selected row groups cover.
    rows: Range<usize>,
}

impl Page {
    /// Selects the row groups that hold the `wanted` rows. Returns `None` if metadata does not determine how many rows the scan
    /// returns from each row group.
    fn of(config: &FileScanConfig, source: &CachedSource, wanted: Range<usize>) -> Option<Self> {
        let is_plain = source.aggregate.is_none() && source.order.is_none() && source.routed.is_none();
        let lacks_filters = matches!(source.generic, Some(GenericScan::Planned(..)));
        if !is_plain || lacks_filters || !source.dynamic.is_empty() || !source.join_filters.is_empty() {
            return None;
        }
        let files = config.file_groups.iter().flat_map(FileGroup::iter);
        let mut files = files.map(|file| Some((file, file.extension::<Arc<TableObject>>()?))).collect::<Option<Vec<_>>>()?;
        // A sorted scan of one partition may have replaced a sort, so it keeps its file order.
        if config.file_groups.len() > 1 || config.output_ordering.is_empty() {
            let places: HashMap<_, _> = source.table.objects.all.iter().map(Arc::as_ptr).zip(0_usize..).collect();
            files.sort_by_key(|(file, object)| (places.get(&Arc::as_ptr(object)), file.range.as_ref().map(|range| range.start)));
        }
        let mut page = Self { files: Vec::new(), rows: 0..0 };
        for (file, object) in files {
            if page.rows.end >= wanted.end {
                break;
            }
            if !passes_whole(source, file.extension::<FileStatistics>()?)? {
                continue;
            }
            let mut groups = row_groups_of(file, object);
            groups.retain(|&group| page.add(object.row_groups[group as usize].0 as usize, &wanted));
            if !groups.is_empty() {
                page.files.push(file.clone().with_extension(RowGroups(groups)));
            }
        }
        Some(page)
    }

    /// Accounts for the next row group, which has `rows` rows. Returns whether it overlaps the `wanted` range of rows.
    fn add(&mut self, rows: usize, wanted: &Range<usize>) -> bool {
        if self.rows.end >= wanted.end {
            return false;
        }
        self.rows.end = self.rows.end.saturating_add(rows);
        let is_needed = self.rows.end > wanted.start;
        if !is_needed {
            self.rows.start = self.rows.end;
        }
        is_needed
    }
}

/// Returns `Some(true)` if all rows of a file pass a scan's filters, and `Some(false)` if none does.
///
/// Returns `None` unless each filtered column is constant in the file, as partition columns are.
fn passes_whole(source: &CachedSource, file: &FileStatistics) -> Option<bool> {
    let only_value = |column: &Column| {
        let known = file.column(column.index())?;
        match (&known.min_value, &known.max_value, known.null_count) {
            (Precision::Exact(least), Precision::Exact(greatest), Precision::Exact(0)) if least == greatest => {
                Some(least.clone())
            }
            (.., nulls @ Precision::Exact(_)) if nulls == file.rows() => {
                ScalarValue::try_from(source.table.schema.field(column.index()).data_type()).ok()
            }
            _ => None,
        }
    };
    for filter in &source.exact {
        let columns: Vec<Column> = collect_columns(filter).into_iter().collect();
        let values = columns.iter().map(|column| Some((column.name(), only_value(column)?.to_array().ok()?)));
        let row = RecordBatch::try_from_iter(values.collect::<Option<Vec<_>>>()?).ok()?;
        let passes = reassign_expr_columns(Arc::clone(filter), row.schema_ref()).ok()?.evaluate(&row).ok()?;
        if passes.into_array(1).ok()?.as_boolean_opt()?.true_count() == 0 {
            return Some(false);
        }
    }
    Some(true)
}
