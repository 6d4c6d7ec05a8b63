//! Orders the files of a plan by how new their data is.

use std::cmp::Reverse;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _};
use arrow::compute::{cast, max};
use arrow::datatypes::{DataType, Int64Type};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::Result;

use crate::describe::OpenTable;
use crate::footers::{FooterCache, statistics};
use crate::plan::{ObjectPlan, ScanPlan};

/// Returns the greatest values of a column in the planned row groups, as far as statistics state them.
pub(crate) async fn maxima(
    footers: &Arc<FooterCache>,
    plan: &ScanPlan,
    column: &str,
    meter: &Arc<ScanMeter>,
) -> Result<Vec<ArrayRef>> {
    let mut maxima = Vec::new();
    let Ok(column) = plan.table.index_of(column) else { return Ok(maxima) };
    for object in plan.objects.iter().filter(|object| !object.row_groups.is_empty()) {
        tokio::task::consume_budget().await;
        let footer = footers.open(&object.footer, meter).await?;
        let groups: Vec<_> = object.row_groups.iter().map(|group| footer.metadata.row_group(group.number as usize)).collect();
        maxima.extend(statistics::bounds(&footer, &object.columns[column], &groups).map(|bounds| bounds.greatest));
    }
    Ok(maxima)
}

/// Returns the objects of a plan, newest first. Objects without a planned row group come last.
///
/// Objects are compared by these criteria, in order:
///
/// 1. The maximum of the first date or timestamp column among the filter's columns, the partition columns and the output
///    columns.
/// 2. The modification time, for a directory's files.
/// 3. The order of the table's format: by commit, or else by key.
pub(crate) async fn newest_first<'a>(
    footers: &Arc<FooterCache>,
    open: &OpenTable,
    plan: &'a ScanPlan,
    meter: &Arc<ScanMeter>,
) -> Result<Vec<&'a ObjectPlan>> {
    let time_column = time_column(plan);
    let mut ranked = Vec::with_capacity(plan.objects.len());
    for object in &plan.objects {
        tokio::task::consume_budget().await;
        let is_read = !object.row_groups.is_empty();
        let mut latest = None;
        if let Some(column) = time_column.filter(|_| is_read) {
            let footer = footers.open(&object.footer, meter).await?;
            let groups: Vec<_> = footer.metadata.row_groups().iter().collect();
            let bounds = statistics::bounds(&footer, &object.columns[column], &groups);
            let greatest = bounds.and_then(|bounds| cast(&bounds.greatest, &DataType::Int64).ok());
            latest = greatest.and_then(|greatest| max(greatest.as_primitive::<Int64Type>()));
        }
        ranked.push(((is_read, latest, open.table().modified_ms(&object.footer.object)), object));
    }
    // Iceberg's writers put new manifests first.
    if plan.snapshot.summary.as_ref().is_none_or(|table| table.format != "iceberg") {
        ranked.reverse();
    }
    ranked.sort_by_key(|(rank, _)| Reverse(*rank));
    Ok(ranked.into_iter().map(|(_, object)| object).collect())
}

fn time_column(plan: &ScanPlan) -> Option<usize> {
    let of_filter = plan.predicate.iter().flat_map(|predicate| predicate.columns()).copied();
    let partitions = plan.snapshot.header.partitions.iter().filter_map(|name| plan.table.index_of(name).ok());
    let is_time = |&column: &usize| {
        matches!(plan.table.field(column).data_type(), DataType::Date32 | DataType::Date64 | DataType::Timestamp(..))
    };
    of_filter.chain(partitions).chain(plan.output.iter().copied()).find(is_time)
}
