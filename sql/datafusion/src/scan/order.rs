//! Orders the files and row groups below `ORDER BY … LIMIT`. Those that may hold the first rows are read first, so that the rest
//! can be skipped.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use arrow::array::{Array as _, UInt32Array};
use arrow::compute::{SortOptions, sort_to_indices, take};
use datafusion::common::{Result, ScalarValue};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{EquivalenceProperties, PhysicalSortExpr};
use datafusion::physical_plan::sort_pushdown::SortOrderPushdownResult;
use flightcache_proto::action::TableObject;

use super::cache::Cache;
use crate::expressions::monotone::without_canonical;
use crate::metadata::file_statistics::FileStatistics;
use crate::metadata::statistics;

/// The order in which to read files and row groups whose rows will be sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadOrder {
    /// Smallest values of `column` first, or largest first if `descending`.
    By { column: String, descending: bool },
    /// Last row groups first.
    Backwards,
}

impl ReadOrder {
    /// Chooses a read order for a requested sort order, and reports whether the rows then arrive exactly sorted.
    ///
    /// The read order is `None` if the rows are already sorted. Mirrors `ParquetSource::try_pushdown_sort`.
    pub(crate) fn for_sort(
        order: &[PhysicalSortExpr],
        properties: &EquivalenceProperties,
    ) -> Result<SortOrderPushdownResult<Option<Self>>> {
        let Some(first) = order.first() else { return Ok(SortOrderPushdownResult::Unsupported) };
        if properties.ordering_satisfy(order.iter().cloned())? {
            return Ok(SortOrderPushdownResult::Exact { inner: None });
        }
        for end in 1..order.len() {
            // If the rows are already sorted by the first few keys, keep their order. Reordering the row groups would lose this
            // exact order for an approximate one.
            if properties.ordering_satisfy(order[..end].iter().cloned())? {
                return Ok(SortOrderPushdownResult::Unsupported);
            }
        }
        if let Some(column) = without_canonical(Arc::clone(&first.expr)).data.downcast_ref::<Column>() {
            let (column, descending) = (column.name().to_owned(), first.options.descending);
            return Ok(SortOrderPushdownResult::Inexact { inner: Some(Self::By { column, descending }) });
        }
        let mut reversed = properties.clone();
        reversed.clear_orderings();
        let orderings = properties.oeq_class().iter();
        let orderings: Vec<Vec<_>> = orderings.map(|ordering| ordering.iter().map(PhysicalSortExpr::reverse).collect()).collect();
        reversed.add_orderings(orderings);
        if !reversed.ordering_satisfy(order.iter().cloned())? {
            return Ok(SortOrderPushdownResult::Unsupported);
        }
        Ok(SortOrderPushdownResult::Inexact { inner: Some(Self::Backwards) })
    }

    /// Sorts files into this order by their statistics. Files without a usable bound come last.
    pub(crate) fn files(&self, mut files: Vec<PartitionedFile>, columns: &arrow::datatypes::Schema) -> Vec<PartitionedFile> {
        match self {
            Self::Backwards => files.reverse(),
            Self::By { column, descending } => {
                let Ok(at) = columns.index_of(column) else { return files };
                let bound = |file: &PartitionedFile| -> Option<ScalarValue> {
                    let statistics = FileStatistics::of(file)?.column(at)?;
                    let bound = if *descending { &statistics.max_value } else { &statistics.min_value };
                    // Bounds of another type would not be comparable.
                    let is_of_column = |value: &&ScalarValue| value.data_type() == *columns.field(at).data_type();
                    bound.get_value().filter(|value| !value.is_null()).filter(is_of_column).cloned()
                };
                let mut bounded: Vec<_> = files.into_iter().map(|file| (bound(&file), file)).collect();
                bounded.sort_by(|(a, _), (b, _)| match (a, b) {
                    (Some(a), Some(b)) => {
                        if *descending { b.partial_cmp(a) } else { a.partial_cmp(b) }.unwrap_or(Ordering::Equal)
                    }
                    _ => a.is_none().cmp(&b.is_none()),
                });
                files = bounded.into_iter().map(|(_, file)| file).collect();
            }
        }
        files
    }

    /// Sorts an object's row groups into this order. If their bounds are unavailable, their order is unchanged.
    pub(crate) async fn row_groups(&self, cache: &Arc<dyn Cache>, object: &TableObject, mut groups: Vec<u32>) -> Vec<u32> {
        match self {
            Self::Backwards => {
                groups.reverse();
                groups
            }
            Self::By { .. } if groups.len() < 2 => groups,
            Self::By { column, descending } => match cache.bounds(&object.url, column).await {
                Ok(bounds) if bounds.version == object.version => sorted(&bounds.bounds, &groups, *descending).unwrap_or(groups),
                Ok(_) | Err(_) => groups,
            },
        }
    }
}

impl fmt::Display for ReadOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::By { column, descending } => write!(f, "{column} {}", if *descending { "DESC" } else { "ASC" }),
            Self::Backwards => f.write_str("backwards"),
        }
    }
}

fn sorted(bounds: &[u8], groups: &[u32], descending: bool) -> Option<Vec<u32>> {
    let [least, greatest] = statistics::read_bounds(bounds).ok()?;
    let bounds = if descending { greatest } else { least };
    if groups.iter().any(|&group| group as usize >= bounds.len()) {
        return None;
    }
    let groups = UInt32Array::from(groups.to_vec());
    let bounds = take(&bounds, &groups, None).ok()?;
    let order = sort_to_indices(&bounds, Some(SortOptions { descending, nulls_first: false }), None).ok()?;
    Some(order.values().iter().map(|&at| groups.value(at as usize)).collect())
}
