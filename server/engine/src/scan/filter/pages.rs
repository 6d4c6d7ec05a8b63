//! Prunes the rows of a filter by the page index, before any chunk of the filter's columns is read.
//!
//! A page index that is not cached costs a request. So it is read only if the row groups' statistics suggest that few pages
//! match.

use std::sync::Arc;

use arrow::array::Array as _;
use arrow::buffer::BooleanBuffer;
use flightcache_piece::{Comparison, Integers};
use flightcache_proto::Result;
use flightcache_table::ColumnSource;

use crate::chunks::RowGroupRef;
use crate::filter::{Conjunct, ConjunctShape, Predicate, prune_pages};
use crate::footers::clustering;
use crate::scan::reuse_keys::PlannedUnit;
use crate::scan::selection::RowSelector;

/// If the row groups are clustered by the filtered column, the page index is read only if the filter is estimated to keep at
/// most this fraction of the values.
const MAX_CLUSTERED_SHARE: f64 = 0.5;
/// If the row groups are not clustered by the filtered column, or there is only one, the page index is read only if the filter
/// is estimated to keep at most this fraction of the values. In unordered data, only rare values are confined to a few pages.
const MAX_SCATTERED_SHARE: f64 = 0.001;
/// Minimum size of the dictionary, in bytes, for a chunk to be assumed to have many distinct values.
const MIN_DICTIONARY_BYTES: i64 = 64 << 10;

impl RowSelector {
    /// Returns the rows of the pages that may match all conjuncts. Returns `None` if the page index is not worth reading, or has
    /// no bounds for the conjuncts' columns.
    pub(super) async fn rows_by_page_index(
        &self,
        unit: PlannedUnit<'_>,
        conjuncts: &[Arc<Conjunct>],
        group: &RowGroupRef,
    ) -> Result<Option<BooleanBuffer>> {
        let (footer, sources) = (&group.footer, &unit.object.columns);
        let chunks = footer.metadata.row_group(group.row_group as usize).columns();
        let leaf_of = |column: usize| footer.flat_leaf(sources[column].file_column()?);
        let of_one_column = conjuncts.iter().filter_map(|conjunct| <[usize; 1]>::try_from(conjunct.columns()).ok());
        let mut columns: Vec<usize> = of_one_column.flatten().collect();
        columns.retain(|&column| leaf_of(column).is_some_and(|leaf| chunks[leaf].column_index_offset().is_some()));
        if columns.is_empty() {
            return Ok(None);
        }
        let pageable = self.store.pages.pageable(group, &unit.object.file_columns(&unit.plan.read_columns()));
        columns.sort_unstable();
        columns.dedup();
        // Also prune by the page statistics of columns that are already cached. Otherwise a repeated scan would prune less than
        // the first scan, and would have to fetch more pages.
        let of_filter: Vec<usize> = conjuncts.iter().flat_map(|conjunct| conjunct.columns()).copied().collect();
        let of_filter = unit.object.file_columns(&of_filter);
        let of_column =
            |column: usize| conjuncts.iter().filter(|conjunct| conjunct.columns() == [column]).cloned().collect::<Vec<_>>();
        let is_worth_a_request = |&column: &usize| keeps_few(&of_column(column), &sources[column], group).unwrap_or(false);
        let is_asked = of_filter.iter().any(|own| pageable.contains(own))
            && (self.footers.indexes.has_page_index(footer)
                || self.store.pages.has_pages(group, &of_filter)
                || columns.iter().any(is_worth_a_request));
        if !is_asked {
            return Ok(None);
        }
        // Page statistics are needed only for the filtered columns. The page offsets of the other columns are fetched in the
        // same request.
        let bounded: Vec<usize> = columns.iter().copied().filter_map(leaf_of).collect();
        let leaves: Vec<usize> = bounded.iter().copied().chain(pageable.iter().flat_map(|&own| footer.leaves_of(own))).collect();
        let indexes = self.footers.indexes.page_indexes(footer, group.row_group, &leaves, &bounded, &group.meter).await?;
        let rows = columns.iter().zip(indexes).filter_map(|(&column, index)| {
            prune_pages(
                &index?,
                footer,
                &sources[column],
                &Predicate::new(of_column(column), Arc::clone(&unit.plan.table), false),
            )
        });
        Ok(rows.reduce(|a, b| &a & &b))
    }
}

/// Returns whether conjuncts of one column are likely to match in few pages, assuming that the values are spread evenly between
/// the chunk's bounds.
fn keeps_few(conjuncts: &[Arc<Conjunct>], source: &ColumnSource, group: &RowGroupRef) -> Option<bool> {
    let (bounds, is_clustered) = clustering(&group.footer, source, group.row_group)?;
    let integer = |array| Integers::of_array(array).map(|values| values.value(0) as f64);
    let points = conjuncts.iter().filter_map(|conjunct| match conjunct.shape() {
        ConjunctShape::Compare(Comparison::Eq, _) => Some(1.0),
        ConjunctShape::InList { list, is_negated: false } => Some(list.len() as f64),
        ConjunctShape::InSet(keys) => Some(keys.len() as f64),
        _ => None,
    });
    let points = points.reduce(f64::min);
    let Some((least, greatest)) = integer(&bounds[0]).zip(integer(&bounds[1])) else {
        let chunk =
            group.footer.metadata.row_group(group.row_group as usize).column(group.footer.flat_leaf(source.file_column()?)?);
        let dictionary_bytes = chunk.dictionary_page_offset().map(|start| chunk.data_page_offset().saturating_sub(start));
        return points.map(|_| is_clustered || dictionary_bytes.is_none_or(|bytes| bytes >= MIN_DICTIONARY_BYTES));
    };
    let (mut low, mut high) = (least, greatest);
    for conjunct in conjuncts {
        match conjunct.shape() {
            ConjunctShape::Compare(Comparison::Gt | Comparison::GtEq, value) => low = low.max(integer(value)?),
            ConjunctShape::Compare(Comparison::Lt | Comparison::LtEq, value) => high = high.min(integer(value)?),
            _ => {}
        }
    }
    let share = points.unwrap_or(f64::INFINITY).min(high - low + 1.0) / (greatest - least + 1.0);
    Some(share <= if is_clustered { MAX_CLUSTERED_SHARE } else { MAX_SCATTERED_SHARE })
}
