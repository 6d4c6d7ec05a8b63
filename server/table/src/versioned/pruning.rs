//! Pruning by metadata: which manifests or files may have rows that match a filter.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, UInt64Array};
use arrow::datatypes::{Field, SchemaRef};
use datafusion::common::pruning::PruningStatistics;
use datafusion::common::{Column, ScalarValue};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_optimizer::pruning::{PruningPredicate, PruningPredicateBuilder};
use flightcache_datafusion::monotone;

/// What metadata says of a column's values in a manifest or a file. Bounds need not be values that occur.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ValueRange {
    pub(crate) least: Option<ScalarValue>,
    pub(crate) greatest: Option<ScalarValue>,
    pub(crate) nulls: Nulls,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Nulls {
    #[default]
    Unknown,
    None,
    All,
}

/// Manifests or files.
pub(crate) trait Containers {
    fn count(&self) -> usize;

    /// The range of a root column in each container, in the column's type.
    fn ranges(&self, column: &Field) -> Vec<ValueRange>;

    /// For each container, whether it has none of these values. Ranges need not be considered.
    fn lacks(&self, _column: &Field, _values: &HashSet<ScalarValue>) -> Option<Vec<bool>> {
        None
    }
}

/// A filter, as a test of ranges.
pub(crate) struct Pruner(PruningPredicate);

impl ValueRange {
    /// The range of a column that has one value, or NULL, in all rows.
    pub(crate) fn of_constant(value: ScalarValue) -> Self {
        if value.is_null() {
            return Self { nulls: Nulls::All, ..Self::default() };
        }
        Self { least: Some(value.clone()), greatest: Some(value), nulls: Nulls::None }
    }

    /// Fills in what this range does not know from another one of the same values.
    pub(crate) fn or(self, other: Self) -> Self {
        let nulls = if self.nulls == Nulls::Unknown { other.nulls } else { self.nulls };
        Self { least: self.least.or(other.least), greatest: self.greatest.or(other.greatest), nulls }
    }
}

impl Pruner {
    /// `None` if ranges can rule nothing out.
    pub(super) fn new(filter: Arc<dyn PhysicalExpr>, schema: &SchemaRef) -> Option<Self> {
        let predicate = PruningPredicateBuilder::new().with_file_schema(Arc::clone(schema)).try_build(filter).ok()?;
        (monotone::can_prune(&predicate) || !predicate.literal_guarantees().is_empty()).then_some(Self(predicate))
    }

    /// The places of the containers that may have matching rows, ascending. Without a pruner, those are all.
    pub(crate) fn kept(pruner: Option<&Self>, containers: &dyn Containers) -> Vec<usize> {
        let may_match = pruner.filter(|_| containers.count() > 0).and_then(|Self(predicate)| {
            monotone::prune(predicate, &RangeArrays { containers, schema: predicate.schema(), columns: RefCell::default() }).ok()
        });
        (0..containers.count()).filter(|&at| may_match.as_ref().is_none_or(|may_match| may_match[at])).collect()
    }
}

/// Ranges as `DataFusion` takes them. Each container counts as one row, which is NULL or not.
struct RangeArrays<'a> {
    containers: &'a dyn Containers,
    schema: &'a SchemaRef,
    /// Least values, greatest values and NULL counts, by column.
    columns: RefCell<HashMap<String, Option<[ArrayRef; 3]>>>,
}

impl RangeArrays<'_> {
    fn of(&self, column: &Column, part: usize) -> Option<ArrayRef> {
        let arrays = || {
            let field = self.schema.field_with_name(column.name()).ok().filter(|field| !field.data_type().is_nested())?;
            let unknown = ScalarValue::try_from(field.data_type()).ok()?;
            let ranges = self.containers.ranges(field);
            let count = |range: &ValueRange| (range.nulls != Nulls::Unknown).then_some(u64::from(range.nulls == Nulls::All));
            let nulls: ArrayRef = Arc::new(ranges.iter().map(count).collect::<UInt64Array>());
            let (least, greatest): (Vec<_>, Vec<_>) = ranges.into_iter().map(|range| (range.least, range.greatest)).unzip();
            let array = |bounds: Vec<Option<ScalarValue>>| {
                ScalarValue::iter_to_array(bounds.into_iter().map(|bound| bound.unwrap_or_else(|| unknown.clone()))).ok()
            };
            Some([array(least)?, array(greatest)?, nulls])
        };
        let mut columns = self.columns.borrow_mut();
        Some(Arc::clone(&columns.entry(column.name().to_owned()).or_insert_with(arrays).as_ref()?[part]))
    }
}

impl PruningStatistics for RangeArrays<'_> {
    fn min_values(&self, column: &Column) -> Option<ArrayRef> {
        self.of(column, 0)
    }

    fn max_values(&self, column: &Column) -> Option<ArrayRef> {
        self.of(column, 1)
    }

    fn null_counts(&self, column: &Column) -> Option<ArrayRef> {
        self.of(column, 2)
    }

    fn num_containers(&self) -> usize {
        self.containers.count()
    }

    fn row_counts(&self) -> Option<ArrayRef> {
        Some(Arc::new(UInt64Array::from_value(1, self.containers.count())))
    }

    fn contained(&self, column: &Column, values: &HashSet<ScalarValue>) -> Option<BooleanArray> {
        let lacks = self.containers.lacks(self.schema.field_with_name(column.name()).ok()?, values)?;
        Some(lacks.into_iter().map(|lacks| lacks.then_some(false)).collect())
    }
}

/// A text that is greater than all that begin with `prefix`, if there is one.
pub(crate) fn above_prefix(prefix: &str) -> Option<String> {
    prefix.char_indices().rev().find_map(|(at, last)| Some(format!("{}{}", &prefix[..at], (last..=char::MAX).nth(1)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_has_an_upper_bound() {
        assert_eq!(above_prefix("ab").unwrap(), "ac");
        assert_eq!(above_prefix("a\u{D7FF}").unwrap(), "a\u{E000}");
        assert_eq!(above_prefix("a\u{10FFFF}").unwrap(), "b");
        assert_eq!(above_prefix("\u{10FFFF}"), None);
        assert_eq!(above_prefix(""), None);
    }
}
