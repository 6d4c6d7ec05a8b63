//! Uses table metadata to prune the manifests and files that cannot have rows that match a filter.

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

/// The bounds and NULL status of a column in a manifest or a file, according to metadata. Bounds need not be values that occur.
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

/// A list of manifests or files that can be pruned.
pub(crate) trait Containers {
    fn count(&self) -> usize;

    /// Returns the range of a field in each container, in the field's type. `path` consists of a column, followed by one field
    /// for each level of structs. A field of a NULL struct counts as NULL.
    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange>;

    /// Returns the ranges of a field as arrays, or `None` if nothing is known about them.
    fn column(&self, path: &[&Field]) -> Option<RangeColumn> {
        RangeColumn::new(self.ranges(path), path.last()?.data_type())
    }

    /// Returns, for each container, whether the field certainly has none of `values`. An implementation need not check the
    /// ranges.
    fn lacks(&self, _path: &[&Field], _values: &HashSet<ScalarValue>) -> Option<Vec<bool>> {
        None
    }
}

/// The minimums, maximums and NULL counts of one field. Each file or manifest counts as a single row, so a NULL count is 0 or 1.
#[derive(Clone)]
pub(crate) struct RangeColumn(pub(crate) [ArrayRef; 3]);

/// A filter that is compiled into a predicate over value ranges.
pub(crate) struct Pruner {
    predicate: PruningPredicate,
    table: SchemaRef,
}

impl ValueRange {
    /// Returns the range of a column that has the same value, possibly NULL, in all rows.
    #[cfg(test)]
    pub(crate) fn of_constant(value: ScalarValue) -> Self {
        if value.is_null() {
            return Self { nulls: Nulls::All, ..Self::default() };
        }
        Self { least: Some(value.clone()), greatest: Some(value), nulls: Nulls::None }
    }

    /// Fills in the unknown parts of this range from `other`, which describes the same values.
    pub(crate) fn or(self, other: Self) -> Self {
        let nulls = if self.nulls == Nulls::Unknown { other.nulls } else { self.nulls };
        Self { least: self.least.or(other.least), greatest: self.greatest.or(other.greatest), nulls }
    }

    /// Returns the smallest range that covers all `ranges`. A bound is unknown if it is unknown in any of the ranges.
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
    /// Creates a pruner, or returns `None` if ranges cannot prune anything for this filter. The filter may refer to a nested
    /// field by a function call, or by a column whose name is the field's path.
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

    /// Returns the indexes of the containers that may have matching rows, in ascending order. Without a pruner, returns all
    /// indexes.
    pub(crate) fn kept(pruner: Option<&Self>, containers: &dyn Containers) -> Vec<usize> {
        let may_match = pruner.filter(|_| containers.count() > 0).and_then(|Self { predicate, table }| {
            monotone::prune(predicate, &RangeArrays { containers, table, columns: RefCell::default() }).ok()
        });
        (0..containers.count()).filter(|&at| may_match.as_ref().is_none_or(|may_match| may_match[at])).collect()
    }
}

/// Provides the ranges of containers as `DataFusion`'s pruning statistics.
struct RangeArrays<'a> {
    containers: &'a dyn Containers,
    table: &'a SchemaRef,
    columns: RefCell<HashMap<String, Option<RangeColumn>>>,
}

impl RangeArrays<'_> {
    /// Returns the fields on the path to a column. Returns `None` unless the column is a non-nested field that lies only within
    /// structs, because metadata has no ranges for list items or for the parts of variants.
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

/// Returns a string that is greater than all strings that begin with `prefix`, if such a string exists.
pub(crate) fn above_prefix(prefix: &str) -> Option<String> {
    prefix.char_indices().rev().find_map(|(at, last)| Some(format!("{}{}", &prefix[..at], (last..=char::MAX).nth(1)?)))
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::Schema;
    use datafusion::logical_expr::Operator;
    use datafusion::physical_expr::expressions::{BinaryExpr, lit};

    use super::*;

    /// Fake statistics for tests. In the file with index `n`, every field has the value `n` times the number of fields in its
    /// path.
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
