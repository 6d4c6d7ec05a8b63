//! Pruning: statistics and Bloom filters rule out row groups before any of their data is read.

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, BooleanArray, UInt64Array};
use arrow::datatypes::SchemaRef;
use datafusion::common::pruning::PruningStatistics;
use datafusion::common::{Column, ScalarValue};
use datafusion::datasource::physical_plan::parquet::BloomFilterStatistics;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column as ColumnExpr, InListExpr, Literal};
use datafusion::physical_expr::{PhysicalExpr, split_conjunction};
use datafusion::physical_optimizer::pruning::{PruningPredicate, PruningPredicateBuilder};
use flightcache_piece::Integers;
use flightcache_proto::{ErrorKind, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use parquet::file::metadata::RowGroupMetaData;

use super::bloom::BloomFilterCache;
use super::footer::Footer;
use super::predicate::{Predicate, Shape};
use super::statistics::{self, ColumnBounds};
use crate::table::ColumnSource;
use crate::telemetry::meter::ScanMeter;

/// Row groups whose Bloom filters are read at a time.
const ROW_GROUPS_AT_A_TIME: usize = 16;

/// `DataFusion`'s test of a filter against statistics. A [`Predicate`] builds it once.
pub(super) struct Pruning {
    predicate: PruningPredicate,
    /// Columns whose NaN values never match the filter, see [`bounded_columns`].
    bounded: HashSet<String>,
    /// Columns that Bloom filters are asked about.
    literal_columns: Vec<String>,
}

impl Pruning {
    /// `None` if statistics cannot rule anything out.
    pub(super) fn new(filter: &Arc<dyn PhysicalExpr>, table: &SchemaRef) -> Option<Self> {
        let predicate = PruningPredicateBuilder::new().with_file_schema(Arc::clone(table)).try_build(Arc::clone(filter)).ok()?;
        let literal_columns = predicate.literal_columns();
        (!predicate.always_true()).then(|| Self { predicate, bounded: bounded_columns(filter), literal_columns })
    }
}

/// The row groups of `candidates` that may hold a row for which `predicate` is true, each with the bits of [`Predicate::proven`].
///
/// `sources` says where the table's columns are in the file. What cannot be decided is kept.
pub(super) async fn prune_row_groups(
    footer: &Arc<Footer>,
    candidates: Vec<u32>,
    predicate: &Predicate,
    sources: &[ColumnSource],
    filters: &BloomFilterCache,
    meter: &Arc<ScanMeter>,
) -> Result<Vec<(u32, u64)>> {
    let groups: Vec<_> = candidates.iter().map(|&index| footer.metadata.row_group(index as usize)).collect();
    let proven = predicate.proven(footer, &groups, sources);
    let all_match = proven.iter().all(|&proven| predicate.unproven(proven).next().is_none());
    let mut kept: Vec<(u32, u64)> = candidates.into_iter().zip(proven).collect();
    if all_match {
        return Ok(kept);
    }
    let mut keep = may_have_keys(footer, &groups, predicate, sources);
    let pruning = predicate.pruning();
    if let Some(Pruning { predicate, bounded, .. }) = pruning {
        let statistics =
            RowGroupStatistics { footer, schema: predicate.schema(), groups, sources, bounded, known: RefCell::default() };
        for (keep, may_match) in keep.iter_mut().zip(predicate.prune(&statistics).unwrap_or_default()) {
            *keep &= may_match;
        }
    }
    let mut keep = keep.into_iter();
    kept.retain(|_| keep.next().unwrap_or(true));
    let Some(Pruning { predicate: pruning, literal_columns, .. }) = pruning else { return Ok(kept) };
    let schema = pruning.schema();
    // Only columns of one leaf have a Bloom filter of their own.
    let columns: Vec<(String, usize)> = literal_columns
        .iter()
        .filter_map(|name| {
            // A Bloom filter has hashes of the file's own values.
            let ColumnSource::File(index) = sources[schema.index_of(name).ok()?] else { return None };
            let leaves = footer.leaves(index);
            // Bloom filters compare bits. Floats may be equal and differ in their bits: 0 and -0, and all NaN.
            let is_exact = !footer.schema.field(index).data_type().is_floating();
            (leaves.len() == 1 && is_exact).then(|| (name.clone(), leaves.start))
        })
        .collect();
    if !columns.is_empty() {
        let decisions = futures::stream::iter(kept).map(|(index, proven)| {
            let columns = &columns;
            async move {
                Result::<_>::Ok(may_contain(footer, index, pruning, columns, filters, meter).await?.then_some((index, proven)))
            }
        });
        let decided: Vec<Option<(u32, u64)>> = decisions.buffered(ROW_GROUPS_AT_A_TIME).try_collect().await?;
        kept = decided.into_iter().flatten().collect();
    }
    Ok(kept)
}

/// For each row group, whether every key set of a filter has a key within the bounds of its column.
fn may_have_keys(footer: &Footer, groups: &[&RowGroupMetaData], predicate: &Predicate, sources: &[ColumnSource]) -> Vec<bool> {
    let mut keep = vec![true; groups.len()];
    for conjunct in predicate.conjuncts() {
        if let (Shape::InSet(keys), &[column]) = (conjunct.shape(), conjunct.columns())
            && let Some(ColumnBounds { least, greatest, .. }) = statistics::bounds(footer, &sources[column], groups)
            && let (Some(low), Some(high)) = (Integers::of_array(&least), Integers::of_array(&greatest))
        {
            for (at, keep) in keep.iter_mut().enumerate() {
                *keep &= least.is_null(at) || greatest.is_null(at) || keys.overlaps(low.value(at), high.value(at));
            }
        }
    }
    keep
}

struct RowGroupStatistics<'a> {
    footer: &'a Footer,
    schema: &'a SchemaRef,
    groups: Vec<&'a RowGroupMetaData>,
    sources: &'a [ColumnSource],
    bounded: &'a HashSet<String>,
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
