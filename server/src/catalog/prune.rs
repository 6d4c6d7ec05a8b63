//! Pruning: statistics and Bloom filters rule out row groups before any of their data is read.

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, UInt64Array};
use arrow::datatypes::SchemaRef;
use datafusion::common::pruning::PruningStatistics;
use datafusion::common::{Column, ScalarValue};
use datafusion::datasource::physical_plan::parquet::BloomFilterStatistics;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column as ColumnExpr, InListExpr, Literal};
use datafusion::physical_expr::{PhysicalExpr, split_conjunction};
use datafusion::physical_optimizer::pruning::{PruningPredicate, PruningPredicateBuilder};
use flightcache_proto::{ErrorKind, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use parquet::file::metadata::RowGroupMetaData;

use super::bloom::BloomFilterCache;
use super::footer::Footer;
use super::statistics::{self, ColumnBounds};
use crate::table::ColumnSource;
use crate::telemetry::meter::ScanMeter;

/// Row groups whose Bloom filters are read at a time.
const ROW_GROUPS_AT_A_TIME: usize = 16;

/// The row groups of `candidates` that may hold a row for which `predicate` is true.
///
/// `sources` says where the columns of `schema` are in the file. What cannot be decided is kept.
pub(super) async fn prune_row_groups(
    footer: &Arc<Footer>,
    candidates: Vec<u32>,
    predicate: &Arc<dyn PhysicalExpr>,
    schema: &SchemaRef,
    sources: &[ColumnSource],
    filters: &BloomFilterCache,
    meter: &Arc<ScanMeter>,
) -> Result<Vec<u32>> {
    let Ok(pruning) = PruningPredicateBuilder::new().with_file_schema(Arc::clone(schema)).try_build(Arc::clone(predicate)) else {
        return Ok(candidates);
    };
    if pruning.always_true() || candidates.is_empty() {
        return Ok(candidates);
    }
    let bounded = bounded_columns(predicate);
    let groups = candidates.iter().map(|&index| footer.metadata.row_group(index as usize)).collect();
    let Ok(keep) = pruning.prune(&RowGroupStatistics { footer, schema, groups, sources, bounded, known: RefCell::default() })
    else {
        return Ok(candidates);
    };
    let mut kept: Vec<u32> = candidates.into_iter().zip(keep).filter_map(|(index, keep)| keep.then_some(index)).collect();
    // Only columns of one leaf have a Bloom filter of their own.
    let columns: Vec<(String, usize)> = pruning
        .literal_columns()
        .into_iter()
        .filter_map(|name| {
            // A Bloom filter has hashes of the file's own values.
            let ColumnSource::File(index) = sources[schema.index_of(&name).ok()?] else { return None };
            let leaves = footer.leaves(index);
            // Bloom filters compare bits. Floats may be equal and differ in their bits: 0 and -0, and all NaN.
            let is_exact = !footer.schema.field(index).data_type().is_floating();
            (leaves.len() == 1 && is_exact).then_some((name, leaves.start))
        })
        .collect();
    if !columns.is_empty() {
        let decisions = futures::stream::iter(kept).map(|index| {
            let (pruning, columns) = (&pruning, &columns);
            async move { Result::<_>::Ok((index, may_contain(footer, index, pruning, columns, filters, meter).await?)) }
        });
        let decided: Vec<(u32, bool)> = decisions.buffered(ROW_GROUPS_AT_A_TIME).try_collect().await?;
        kept = decided.into_iter().filter_map(|(index, keep)| keep.then_some(index)).collect();
    }
    Ok(kept)
}

struct RowGroupStatistics<'a> {
    footer: &'a Footer,
    schema: &'a SchemaRef,
    groups: Vec<&'a RowGroupMetaData>,
    sources: &'a [ColumnSource],
    /// Columns whose NaN values never match the filter, see [`bounded_columns`].
    bounded: HashSet<String>,
    /// The bounds of the column that was asked for last: the least and the greatest are asked for one after the other.
    known: RefCell<Option<(usize, Option<ColumnBounds>)>>,
}

impl RowGroupStatistics<'_> {
    fn bound(&self, column: &Column, which: fn(&ColumnBounds) -> &ArrayRef) -> Option<ArrayRef> {
        let at = self.schema.index_of(&column.name).ok()?;
        let source = &self.sources[at];
        // Writers leave NaN out of statistics; comparisons do not.
        if source.file_column().is_some()
            && self.schema.field(at).data_type().is_floating()
            && !self.bounded.contains(&column.name)
        {
            return None;
        }
        let mut known = self.known.borrow_mut();
        known.take_if(|(known, _)| *known != at);
        let (_, bounds) = known.get_or_insert_with(|| (at, statistics::bounds(self.footer, source, &self.groups)));
        bounds.as_ref().map(which).cloned()
    }
}

impl PruningStatistics for RowGroupStatistics<'_> {
    fn min_values(&self, column: &Column) -> Option<ArrayRef> {
        self.bound(column, |bounds| &bounds.least)
    }

    fn max_values(&self, column: &Column) -> Option<ArrayRef> {
        self.bound(column, |bounds| &bounds.greatest)
    }

    fn num_containers(&self) -> usize {
        self.groups.len()
    }

    fn null_counts(&self, column: &Column) -> Option<ArrayRef> {
        let source = &self.sources[self.schema.index_of(&column.name).ok()?];
        Some(Arc::new(statistics::null_counts(self.footer, source, &self.groups)?))
    }

    fn row_counts(&self) -> Option<ArrayRef> {
        Some(Arc::new(UInt64Array::from_iter_values(self.groups.iter().map(|group| group.num_rows().unsigned_abs()))))
    }

    fn contained(&self, _: &Column, _: &HashSet<ScalarValue>) -> Option<BooleanArray> {
        None
    }
}

/// The columns that the filter bounds from below and from above, as in `a > 1 AND a < 5`.
///
/// Statistics leave NaN out, while comparisons order it before or after all numbers. So statistics of floats may only be used if NaN cannot
/// match, which two bounds make sure of.
fn bounded_columns(predicate: &Arc<dyn PhysicalExpr>) -> HashSet<String> {
    let (mut below, mut above) = (HashSet::new(), HashSet::new());
    for conjunct in split_conjunction(predicate) {
        if let Some(list) = conjunct.downcast_ref::<InListExpr>()
            && let Some(column) = list.expr().downcast_ref::<ColumnExpr>()
            && !list.negated()
            && list.list().iter().all(is_number)
        {
            below.insert(column.name().to_owned());
            above.insert(column.name().to_owned());
        }
        let Some(comparison) = conjunct.downcast_ref::<BinaryExpr>() else { continue };
        let (left, right) = (comparison.left(), comparison.right());
        let (column, op) = match (left.downcast_ref::<ColumnExpr>(), right.downcast_ref::<ColumnExpr>()) {
            (Some(column), None) if is_number(right) => (column, Some(*comparison.op())),
            (None, Some(column)) if is_number(left) => (column, comparison.op().swap()),
            _ => continue,
        };
        if matches!(op, Some(Operator::Gt | Operator::GtEq | Operator::Eq)) {
            below.insert(column.name().to_owned());
        }
        if matches!(op, Some(Operator::Lt | Operator::LtEq | Operator::Eq)) {
            above.insert(column.name().to_owned());
        }
    }
    below.intersection(&above).cloned().collect()
}

/// Whether an expression is a number other than NaN and the infinities.
fn is_number(expr: &Arc<dyn PhysicalExpr>) -> bool {
    match expr.downcast_ref::<Literal>().map(Literal::value) {
        Some(ScalarValue::Float64(Some(value))) => value.is_finite(),
        Some(ScalarValue::Float32(Some(value))) => value.is_finite(),
        Some(ScalarValue::Float16(Some(value))) => value.is_finite(),
        _ => false,
    }
}

/// Whether the Bloom filters of `columns` leave it possible that a row group holds a match.
async fn may_contain(
    footer: &Arc<Footer>,
    row_group: u32,
    pruning: &PruningPredicate,
    columns: &[(String, usize)],
    filters: &BloomFilterCache,
    meter: &Arc<ScanMeter>,
) -> Result<bool> {
    let found = match filters.get(footer, row_group, columns.iter().map(|(_, leaf)| *leaf), meter).await {
        Ok(found) => found,
        Err(error) if error.kind == ErrorKind::Changed => return Err(error),
        // Without Bloom filters, the scan only reads more.
        Err(error) => {
            tracing::warn!(cause = %error, "Bloom filters cannot be read");
            return Ok(true);
        }
    };
    if found.is_empty() {
        return Ok(true);
    }
    let mut statistics = BloomFilterStatistics::with_capacity(found.len());
    for (leaf, filter) in found {
        let column = footer.metadata.file_metadata().schema_descr().column(leaf);
        let name = columns.iter().find_map(|(name, at)| (*at == leaf).then_some(name)).map_or("", String::as_str);
        statistics.insert(name, filter, column.physical_type(), column.type_length());
    }
    Ok(pruning.prune(&statistics).map_or(true, |keep| keep.first().copied().unwrap_or(true)))
}
