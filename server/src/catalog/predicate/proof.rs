//! Conjuncts that statistics prove true for all rows of a row group. A scan neither evaluates them nor loads their columns.
//!
//! A proof needs trusted bounds and a count of no NULLs. Bounds of floats prove nothing, as writers leave NaN out of them.
//!
//! Example: for `ts >= '08:00' AND ts < '17:00'`, a row group from 07:55 to 08:10 proves the second conjunct, and one from 09:00 to 09:15 both.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, BooleanArray, Scalar};
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp;
use arrow::error::ArrowError;
use flightcache_piece::{Comparison, Integers};
use parquet::file::metadata::RowGroupMetaData;

use super::{Conjunct, Predicate, Shape};
use crate::catalog::footer::Footer;
use crate::catalog::statistics::{self, ColumnBounds};
use crate::table::ColumnSource;

/// The statistics of one column in some row groups.
struct ColumnFacts {
    column: usize,
    /// The row groups that are known to have no NULL.
    no_nulls: BooleanBuffer,
    bounds: Option<ColumnBounds>,
}

impl Predicate {
    /// For each row group, a bit for each conjunct that is true for all of its rows. `sources` says where the table's columns are in the file.
    pub(in crate::catalog) fn proven(&self, footer: &Footer, groups: &[&RowGroupMetaData], sources: &[ColumnSource]) -> Vec<u64> {
        let mut proven = vec![0; groups.len()];
        // Conjuncts of one column mostly follow each other.
        let mut facts: Option<ColumnFacts> = None;
        for (at, conjunct) in self.conjuncts.iter().enumerate() {
            let is_true = match (constants(conjunct, sources), conjunct.columns()) {
                (Some(values), _) => {
                    let is_true = conjunct.evaluate(values, 1).is_ok_and(|found| found.value(0));
                    is_true.then(|| BooleanBuffer::new_set(groups.len()))
                }
                (None, &[column]) => {
                    facts.take_if(|facts| facts.column != column);
                    facts.get_or_insert_with(|| ColumnFacts::read(footer, groups, column, &sources[column])).prove(conjunct)
                }
                (None, _) => None,
            };
            for group in is_true.iter().flat_map(BooleanBuffer::set_indices) {
                proven[group] |= 1 << at;
            }
        }
        proven
    }
}

/// One row of a conjunct's columns, if all of them are constant in the file, as partition values are.
fn constants(conjunct: &Conjunct, sources: &[ColumnSource]) -> Option<Vec<ArrayRef>> {
    let constant = |&column: &usize| match &sources[column] {
        ColumnSource::Constant(value) => value.to_array().ok(),
        _ => None,
    };
    conjunct.columns().iter().map(constant).collect()
}

impl ColumnFacts {
    fn read(footer: &Footer, groups: &[&RowGroupMetaData], column: usize, source: &ColumnSource) -> Self {
        let no_nulls = match statistics::null_counts(footer, source, groups) {
            Some(counts) => counts.iter().map(|count| count == Some(0)).collect(),
            None => BooleanBuffer::new_unset(groups.len()),
        };
        let is_float = source.file_column().is_some_and(|file| footer.schema.field(file).data_type().is_floating());
        let bounds = if is_float || no_nulls.count_set_bits() == 0 { None } else { statistics::bounds(footer, source, groups) };
        Self { column, no_nulls, bounds }
    }

    /// The row groups in which a conjunct of this column alone is true for all rows.
    fn prove(&self, conjunct: &Conjunct) -> Option<BooleanBuffer> {
        if matches!(conjunct.shape(), Shape::NotNull) {
            return Some(self.no_nulls.clone());
        }
        let ColumnBounds { least, greatest, .. } = self.bounds.as_ref()?;
        let is_true_of = |bounds: &ArrayRef| conjunct.evaluate(vec![Arc::clone(bounds)], bounds.len()).ok();
        let by_bounds = match conjunct.shape() {
            Shape::Compare(Comparison::Lt, value) => holds(cmp::lt(greatest, &Scalar::new(value)))?,
            Shape::Compare(Comparison::LtEq, value) => holds(cmp::lt_eq(greatest, &Scalar::new(value)))?,
            Shape::Compare(Comparison::Gt, value) => holds(cmp::gt(least, &Scalar::new(value)))?,
            Shape::Compare(Comparison::GtEq, value) => holds(cmp::gt_eq(least, &Scalar::new(value)))?,
            Shape::Compare(Comparison::NotEq, value) => {
                &holds(cmp::lt(greatest, &Scalar::new(value)))? | &holds(cmp::gt(least, &Scalar::new(value)))?
            }
            Shape::InSet(keys) => {
                let low = Integers::of_array(least)?;
                let high = Integers::of_array(greatest)?;
                let is_covered =
                    |at: usize| least.is_valid(at) && greatest.is_valid(at) && keys.covers(low.value(at), high.value(at));
                BooleanBuffer::collect_bool(least.len(), is_covered)
            }
            // An unknown bound is NULL, for which such a conjunct is not true.
            Shape::Monotone => &is_true_of(least)? & &is_true_of(greatest)?,
            // Any conjunct can be evaluated on a row group's only value.
            _ => &holds(cmp::eq(least, greatest)).filter(|is_one| is_one.count_set_bits() > 0)? & &is_true_of(least)?,
        };
        Some(&by_bounds & &self.no_nulls)
    }
}

/// Where a comparison is true, and not NULL.
fn holds(compared: Result<BooleanArray, ArrowError>) -> Option<BooleanBuffer> {
    let (values, nulls) = compared.ok()?.into_parts();
    Some(nulls.map_or_else(|| values.clone(), |nulls| &values & nulls.inner()))
}
