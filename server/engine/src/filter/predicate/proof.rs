//! Conjuncts that statistics prove true for all rows of a row group. A scan neither evaluates them nor loads their columns.
//!
//! A proof needs trusted bounds and a count of no NULLs. Bounds of floats prove nothing, as writers leave NaN out of them.
//!
//! Example: for `ts >= '08:00' AND ts < '17:00'`, a row group from 07:55 to 08:10 proves the second conjunct, and one from 09:00 to 09:15 both.

use std::cell::LazyCell;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, BooleanArray, Scalar};
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp;
use arrow::error::ArrowError;
use flightcache_piece::{Comparison, Integers};
use flightcache_table::ColumnSource;

use super::Predicate;
use super::conjunct::Conjunct;
use super::shape::ConjunctShape;
use crate::filter::candidates::Candidates;

/// One column's statistics, used to prove that a filter condition is true for every row of a row group.
struct ColumnProof {
    /// The row groups that are known to have no NULL.
    no_nulls: BooleanBuffer,
    bounds: Option<(ArrayRef, ArrayRef)>,
}

impl Predicate {
    /// Returns a bit set for each row group, in which bit `i` is set if conjunct `i` is true for all of its rows.
    pub(in crate::filter) fn proven(&self, candidates: &Candidates<'_>) -> Vec<u64> {
        let mut proven = vec![0; candidates.count];
        for (at, conjunct) in self.conjuncts.iter().enumerate() {
            let by_statistics = LazyCell::new(|| match conjunct.columns() {
                &[column] => ColumnProof::new(candidates, column).prove(conjunct),
                _ => None,
            });
            // Remember the result for the previous file, because the files of a partition are adjacent and have the same
            // partition values.
            let mut last: Option<(&[ColumnSource], Option<bool>)> = None;
            let mut start = 0;
            for file in candidates.files {
                last.take_if(|(sources, _)| !std::ptr::eq(*sources, file.sources));
                let (_, by_constants) = *last.get_or_insert_with(|| {
                    let is_true = |values| conjunct.evaluate(values, 1).is_ok_and(|found| found.value(0));
                    (file.sources, constants(conjunct, file.sources).map(is_true))
                });
                for (group, proven) in proven.iter_mut().enumerate().skip(start).take(file.row_groups.len()) {
                    let is_true =
                        by_constants.unwrap_or_else(|| (*by_statistics).as_ref().is_some_and(|is_true| is_true.value(group)));
                    *proven |= u64::from(is_true) << at;
                }
                start += file.row_groups.len();
            }
        }
        proven
    }
}

/// Returns the values of the columns that `conjunct` reads, as arrays of one row. Returns `None` unless each column is constant
/// throughout the file, as a partition column is.
fn constants(conjunct: &Conjunct, sources: &[ColumnSource]) -> Option<Vec<ArrayRef>> {
    let constant = |&column: &usize| match &sources[column] {
        ColumnSource::Constant(value) => value.to_array().ok(),
        _ => None,
    };
    conjunct.columns().iter().map(constant).collect()
}

impl ColumnProof {
    fn new(candidates: &Candidates<'_>, column: usize) -> Self {
        let facts = candidates.facts(column);
        let no_nulls = match &facts.null_counts {
            Some(counts) => counts.iter().map(|count| count == Some(0)).collect(),
            None => BooleanBuffer::new_unset(candidates.count),
        };
        let is_useful = !candidates.is_stored_as_floats(column) && no_nulls.count_set_bits() > 0;
        Self { no_nulls, bounds: facts.bounds.clone().filter(|_| is_useful) }
    }

    /// Returns a mask of the row groups in which a conjunct on this column alone is true for all rows.
    fn prove(&self, conjunct: &Conjunct) -> Option<BooleanBuffer> {
        if matches!(conjunct.shape(), ConjunctShape::NotNull) {
            return Some(self.no_nulls.clone());
        }
        let (least, greatest) = self.bounds.as_ref()?;
        let is_true_of = |bounds: &ArrayRef| conjunct.evaluate(vec![Arc::clone(bounds)], bounds.len()).ok();
        let by_bounds = match conjunct.shape() {
            ConjunctShape::Compare(Comparison::Lt, value) => holds(cmp::lt(greatest, &Scalar::new(value)))?,
            ConjunctShape::Compare(Comparison::LtEq, value) => holds(cmp::lt_eq(greatest, &Scalar::new(value)))?,
            ConjunctShape::Compare(Comparison::Gt, value) => holds(cmp::gt(least, &Scalar::new(value)))?,
            ConjunctShape::Compare(Comparison::GtEq, value) => holds(cmp::gt_eq(least, &Scalar::new(value)))?,
            ConjunctShape::Compare(Comparison::NotEq, value) => {
                &holds(cmp::lt(greatest, &Scalar::new(value)))? | &holds(cmp::gt(least, &Scalar::new(value)))?
            }
            ConjunctShape::InSet(keys) => {
                let low = Integers::of_array(least)?;
                let high = Integers::of_array(greatest)?;
                let is_covered =
                    |at: usize| least.is_valid(at) && greatest.is_valid(at) && keys.covers(low.value(at), high.value(at));
                BooleanBuffer::collect_bool(least.len(), is_covered)
            }
            // A monotonic condition holds for all rows if it holds for the minimum and the maximum. An unknown bound is NULL,
            // so it proves nothing.
            ConjunctShape::Monotone => &is_true_of(least)? & &is_true_of(greatest)?,
            // If the minimum equals the maximum, any conjunct can be evaluated on that single value.
            _ => &holds(cmp::eq(least, greatest)).filter(|is_one| is_one.count_set_bits() > 0)? & &is_true_of(least)?,
        };
        Some(&by_bounds & &self.no_nulls)
    }
}

/// Returns a mask of the positions at which a comparison is true, treating NULL as false.
fn holds(compared: Result<BooleanArray, ArrowError>) -> Option<BooleanBuffer> {
    let (values, nulls) = compared.ok()?.into_parts();
    Some(nulls.map_or_else(|| values.clone(), |nulls| &values & nulls.inner()))
}
