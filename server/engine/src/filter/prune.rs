//! Pruning: statistics rule out row groups before any of their data is read.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::{Array as _, ArrayRef, BooleanArray, BooleanBufferBuilder};
use arrow::buffer::BooleanBuffer;
use arrow::compute::nullif;
use arrow::datatypes::SchemaRef;
use datafusion::common::pruning::PruningStatistics;
use datafusion::common::{Column, ScalarValue};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_datafusion::monotone;
use flightcache_piece::Integers;
use flightcache_table::ColumnSource;

use super::candidates::{Candidates, FileCandidates};
use super::predicate::{ConjunctShape, NanMatches, Predicate, Pruning};
use crate::footers::{Footer, PageIndex};

/// Returns, for each file, the row groups that may contain a row matching `predicate`. Each row group comes with a bit set of
/// the conjuncts that are true for all its rows (see [`Predicate::proven`]).
///
/// A row group is kept if its statistics cannot decide.
pub(crate) fn prune_by_statistics(files: &[FileCandidates<'_>], predicate: &Predicate) -> Vec<Vec<(u32, u64)>> {
    let candidates = Candidates::new(files);
    let proven = predicate.proven(&candidates);
    let mut keep = vec![true; candidates.count];
    if proven.iter().any(|&proven| predicate.unproven(proven).next().is_some()) {
        keep_those_with_keys(&candidates, predicate, &mut keep);
        if let Some(Pruning { predicate, nan_matches }) = predicate.pruning() {
            let statistics = RowGroupStatistics { candidates: &candidates, schema: predicate.schema(), nan_matches };
            for (keep, may_match) in keep.iter_mut().zip(monotone::prune(predicate, &statistics).unwrap_or_default()) {
                *keep &= may_match;
            }
        }
    }
    let mut decisions = keep.into_iter().zip(proven);
    let kept = |file: &FileCandidates<'_>| {
        let decided = file.row_groups.iter().zip(&mut decisions);
        decided.filter_map(|(&number, (keep, proven))| keep.then_some((number, proven))).collect()
    };
    files.iter().map(kept).collect()
}

/// Prunes row groups by the filter's set membership tests. A row group is kept only if each set has a value between the minimum
/// and maximum of the tested column.
fn keep_those_with_keys(candidates: &Candidates<'_>, predicate: &Predicate, keep: &mut [bool]) {
    for conjunct in predicate.conjuncts() {
        if let (ConjunctShape::InSet(keys), &[column]) = (conjunct.shape(), conjunct.columns())
            && let Some((least, greatest)) = candidates.facts(column).bounds.clone()
            && let (Some(low), Some(high)) = (Integers::of_array(&least), Integers::of_array(&greatest))
        {
            for (at, keep) in keep.iter_mut().enumerate() {
                *keep &= least.is_null(at) || greatest.is_null(at) || keys.overlaps(low.value(at), high.value(at));
            }
        }
    }
}

struct RowGroupStatistics<'a> {
    candidates: &'a Candidates<'a>,
    schema: &'a SchemaRef,
    nan_matches: &'a NanMatches,
}

impl RowGroupStatistics<'_> {
    /// Returns a column's minimum or maximum in each row group. Writers omit NaN from statistics, so a bound is reported as
    /// unknown if a NaN outside that bound could match the filter.
    fn bounds(&self, column: &Column, is_greatest: bool) -> Option<ArrayRef> {
        let at = self.schema.index_of(&column.name).ok()?;
        let (least, greatest) = self.candidates.facts(at).bounds.clone()?;
        let (bounds, beyond) = if is_greatest { (greatest, &self.nan_matches.above) } else { (least, &self.nan_matches.below) };
        if beyond.contains(&column.name) { nullif(&bounds, &self.candidates.may_hide_nan(at)).ok() } else { Some(bounds) }
    }
}

impl PruningStatistics for RowGroupStatistics<'_> {
    fn min_values(&self, column: &Column) -> Option<ArrayRef> {
        self.bounds(column, false)
    }

    fn max_values(&self, column: &Column) -> Option<ArrayRef> {
        self.bounds(column, true)
    }

    fn num_containers(&self) -> usize {
        self.candidates.count
    }

    fn null_counts(&self, column: &Column) -> Option<ArrayRef> {
        Some(Arc::new(self.candidates.facts(self.schema.index_of(&column.name).ok()?).null_counts.clone()?))
    }

    fn row_counts(&self) -> Option<ArrayRef> {
        Some(Arc::new(self.candidates.row_counts()))
    }

    fn contained(&self, _: &Column, _: &HashSet<ScalarValue>) -> Option<BooleanArray> {
        None
    }
}

/// Returns which rows of a row group lie in pages whose bounds may match, or `None` if the index has no bounds.
pub(crate) fn prune_pages(
    index: &PageIndex,
    footer: &Footer,
    source: &ColumnSource,
    predicate: &Predicate,
) -> Option<BooleanBuffer> {
    let of_pages = index.as_footer(footer, source)?;
    let source = if let ColumnSource::Converted(_, conversion) = source {
        ColumnSource::Converted(0, Arc::clone(conversion))
    } else {
        ColumnSource::File(0)
    };
    let sources = vec![source; predicate.columns().last()? + 1];
    let row_groups: Vec<u32> = (0..of_pages.metadata.num_row_groups() as u32).collect();
    let candidates = FileCandidates { footer: &of_pages, row_groups: &row_groups, sources: &sources, cached: None };
    let mut rows = BooleanBufferBuilder::new(index.rows);
    for (page, _) in prune_by_statistics(&[candidates], predicate).concat() {
        let kept = of_pages.row_range(page);
        rows.append_n(kept.start as usize - rows.len(), false);
        rows.append_n((kept.end - kept.start) as usize, true);
    }
    rows.append_n(index.rows - rows.len(), false);
    Some(rows.finish())
}

pub(crate) fn count_pruned(metrics: &Metrics, row_groups: u64, meter: &ScanMeter) {
    metrics.row_groups_pruned.inc_by(row_groups);
    meter.row_groups_pruned.fetch_add(row_groups, Ordering::Relaxed);
}
