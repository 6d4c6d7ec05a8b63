//! Pruning by metadata: which manifests or files may have rows that match a filter.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, UInt64Array};
use arrow::datatypes::{DataType, Field, SchemaRef};
use datafusion::common::pruning::PruningStatistics;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, ScalarValue};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column as ColumnExpr;
use datafusion::physical_optimizer::pruning::{PruningPredicate, PruningPredicateBuilder};
use flightcache_datafusion::fields::{FieldColumns, FieldPath};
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

    /// The range of a field in each container, in the field's type. `path` has a column, and then a field of each struct on the
    /// way. The field of a NULL struct counts as NULL.
    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange>;

    /// The same ranges as arrays; `None` if nothing is known of them.
    fn column(&self, path: &[&Field]) -> Option<RangeColumn> {
        RangeColumn::new(self.ranges(path), path.last()?.data_type())
    }

    /// For each container, whether it has none of these values. Ranges need not be considered.
    fn lacks(&self, _path: &[&Field], _values: &HashSet<ScalarValue>) -> Option<Vec<bool>> {
        None
    }
}

/// The least values, greatest values and NULL counts of one field. Each container counts as one row, which is NULL or not.
#[derive(Clone)]
pub(crate) struct RangeColumn(pub(crate) [ArrayRef; 3]);

/// A filter, as a test of ranges.
pub(crate) struct Pruner {
    predicate: PruningPredicate,
    table: SchemaRef,
}

impl ValueRange {
    /// The range of a column that has one value, or NULL, in all rows.
    #[cfg(test)]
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

    /// The smallest range that covers all of these. A bound is unknown if one of theirs is.
    pub(crate) fn covering(ranges: &[Self]) -> Self {
        let extreme = |bound: fn(&Self) -> Option<&ScalarValue>, outward: Ordering| {
            let outer = |outer, range| Some(if bound(range)?.partial_cmp(outer)? == outward { bound(range)? } else { outer });
            ranges.iter().try_fold(bound(ranges.first()?)?, outer).cloned()
        };
        let nulls = ranges.first().map(|first| first.nulls).filter(|&nulls| ranges.iter().all(|range| range.nulls == nulls));
        Self {
            least: extreme(|range| range.least.as_ref(), Ordering::Less),
            greatest: extreme(|range| range.greatest.as_ref(), Ordering::Greater),
            nulls: nulls.unwrap_or_default(),
        }
    }
}

impl RangeColumn {
    pub(crate) fn new(ranges: Vec<ValueRange>, data_type: &DataType) -> Option<Self> {
        let unknown = ScalarValue::try_from(data_type).ok()?;
        let count = |range: &ValueRange| (range.nulls != Nulls::Unknown).then_some(u64::from(range.nulls == Nulls::All));
        let nulls: ArrayRef = Arc::new(ranges.iter().map(count).collect::<UInt64Array>());
        let (least, greatest): (Vec<_>, Vec<_>) = ranges.into_iter().map(|range| (range.least, range.greatest)).unzip();
        let array = |bounds: Vec<Option<ScalarValue>>| {
            ScalarValue::iter_to_array(bounds.into_iter().map(|bound| bound.unwrap_or_else(|| unknown.clone()))).ok()
        };
        Some(Self([array(least)?, array(greatest)?, nulls]))
    }
}

impl Pruner {
    /// `None` if ranges can rule nothing out. The filter may take a field by a call, or by a column that is named by its path.
    pub(super) fn new(filter: Arc<dyn PhysicalExpr>, table: &SchemaRef) -> Option<Self> {
        let mut columns = FieldColumns::new(table);
        let reassigned = filter.transform_up(|expr| {
            let field = expr.downcast_ref::<ColumnExpr>().filter(|column| column.index() >= table.fields().len());
            let column = field.and_then(|field| Some(ColumnExpr::new(field.name(), columns.add(field.name())?)));
            Ok(column.map_or(Transformed::no(expr), |column| Transformed::yes(Arc::new(column) as _)))
        });
        let filter = columns.physical(reassigned.ok()?.data).ok()?;
        let predicate = PruningPredicateBuilder::new().with_file_schema(columns.schema()).try_build(filter).ok()?;
        (monotone::can_prune(&predicate) || !predicate.literal_guarantees().is_empty())
            .then(|| Self { predicate, table: Arc::clone(table) })
    }

    /// The places of the containers that may have matching rows, ascending. Without a pruner, those are all.
    pub(crate) fn kept(pruner: Option<&Self>, containers: &dyn Containers) -> Vec<usize> {
        let may_match = pruner.filter(|_| containers.count() > 0).and_then(|Self { predicate, table }| {
            monotone::prune(predicate, &RangeArrays { containers, table, columns: RefCell::default() }).ok()
        });
        (0..containers.count()).filter(|&at| may_match.as_ref().is_none_or(|may_match| may_match[at])).collect()
    }
}

/// Ranges as `DataFusion` takes them.
struct RangeArrays<'a> {
    containers: &'a dyn Containers,
    table: &'a SchemaRef,
    columns: RefCell<HashMap<String, Option<RangeColumn>>>,
}

impl RangeArrays<'_> {
    /// `None` unless the column is flat and only structs lead to it. Metadata has no ranges of the items of lists, or of the
    /// parts of variants.
    fn path(&self, column: &Column) -> Option<Vec<&Field>> {
        let columns = self.table.fields();
        let steps = match columns.find(column.name()) {
            Some((column, _)) => FieldPath::whole(column),
            None => FieldPath::parse(columns, column.name())?,
        };
        let mut path = vec![&*columns[steps.column]];
        for at in steps.steps {
            let DataType::Struct(fields) = path.last()?.data_type() else { return None };
            path.push(&fields[at]);
        }
        (!path.last()?.data_type().is_nested()).then_some(path)
    }

    fn of(&self, column: &Column, part: usize) -> Option<ArrayRef> {
        let arrays = || self.containers.column(&self.path(column)?);
        let mut columns = self.columns.borrow_mut();
        Some(Arc::clone(&columns.entry(column.name().to_owned()).or_insert_with(arrays).as_ref()?.0[part]))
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
        let lacks = self.containers.lacks(&self.path(column)?, values)?;
        Some(lacks.into_iter().map(|lacks| lacks.then_some(false)).collect())
    }
}

/// A text that is greater than all that begin with `prefix`, if there is one.
pub(crate) fn above_prefix(prefix: &str) -> Option<String> {
    prefix.char_indices().rev().find_map(|(at, last)| Some(format!("{}{}", &prefix[..at], (last..=char::MAX).nth(1)?)))
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::Schema;
    use datafusion::logical_expr::Operator;
    use datafusion::physical_expr::expressions::{BinaryExpr, lit};

    use super::*;

    /// In container `n`, any field has the value `n` times the length of its path.
    struct Multiples;

    impl Containers for Multiples {
        fn count(&self) -> usize {
            7
        }

        fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
            (0..7).map(|n| ValueRange::of_constant((n * path.len() as u64).into())).collect()
        }
    }

    #[test]
    fn a_column_that_is_named_by_a_path_prunes_through_structs_only() {
        let number = |name: &str| Field::new(name, DataType::UInt64, true);
        let inner = Field::new_struct("t", vec![number("n")], true);
        let columns = vec![
            number("s.n"),
            Field::new_struct("s", vec![number("n"), inner.clone()], true),
            Field::new_list("l", inner, true),
        ];
        let table = Arc::new(Schema::new(columns));
        let kept = |name: &str, index: usize| {
            let filter = BinaryExpr::new(Arc::new(ColumnExpr::new(name, index)), Operator::Eq, lit(6_u64));
            Pruner::kept(Pruner::new(Arc::new(filter), &table).as_ref(), &Multiples)
        };
        assert_eq!([kept("s.n", 0), kept("\"s\".\"n\"", 9), kept("S.T.n", 3)], [[6], [3], [2]]);
        assert_eq!([kept("l.n", 3).len(), kept("s.missing", 3).len()], [7, 7]);
    }

    #[test]
    fn a_covering_range_knows_only_what_all_ranges_know() {
        let of = |value: Option<i64>| ValueRange::of_constant(value.into());
        let whole = ValueRange { least: Some(1_i64.into()), greatest: Some(9_i64.into()), nulls: Nulls::None };
        assert_eq!(ValueRange::covering(&[of(Some(5)), of(Some(9)), of(Some(1))]), whole);
        assert_eq!(ValueRange::covering(&[of(None), of(None)]), of(None));
        for ranges in [&[][..], &[of(Some(5)), of(None)], &[ValueRange::default(), of(Some(5))]] {
            assert_eq!(ValueRange::covering(ranges), ValueRange::default());
        }
    }

    #[test]
    fn a_prefix_has_an_upper_bound() {
        assert_eq!(above_prefix("ab").unwrap(), "ac");
        assert_eq!(above_prefix("a\u{D7FF}").unwrap(), "a\u{E000}");
        assert_eq!(above_prefix("a\u{10FFFF}").unwrap(), "b");
        assert_eq!(above_prefix("\u{10FFFF}"), None);
        assert_eq!(above_prefix(""), None);
    }
}
