//! Prunes objects by their statistics, so that they are never requested.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, UInt64Array};
use arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::pruning::PruningStatistics;
use datafusion::common::stats::Precision;
use datafusion::common::{Column, ColumnStatistics, ScalarValue, Statistics};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_optimizer::pruning::PruningPredicateBuilder;

use crate::monotone::{can_prune, prunable, prune};
use crate::scalars::scalars_to_array;
use crate::snapshot::TableSnapshot;
use crate::statistics::ColumnArrays;

/// Returns, for each object, whether it may have rows that pass the filter. Only exact statistics are used.
pub(crate) fn may_pass(filter: Arc<dyn PhysicalExpr>, schema: &SchemaRef, objects: &[Arc<Statistics>]) -> Vec<bool> {
    may_pass_by(filter, schema, &ObjectStatistics { schema, objects })
}

/// Returns, for each object of a table, whether it may have rows that pass the filter. Only the column statistics that are
/// already loaded are used.
pub(crate) fn may_pass_in(filter: Arc<dyn PhysicalExpr>, table: &TableSnapshot) -> Vec<bool> {
    may_pass_by(filter, &table.schema, &TableStatistics(table))
}

fn may_pass_by(filter: Arc<dyn PhysicalExpr>, schema: &SchemaRef, objects: &impl PruningStatistics) -> Vec<bool> {
    let predicate = PruningPredicateBuilder::new().with_file_schema(Arc::clone(schema)).try_build(prunable(filter, schema));
    let kept = predicate.ok().filter(can_prune).and_then(|predicate| prune(&predicate, objects).ok());
    kept.unwrap_or_else(|| vec![true; objects.num_containers()])
}

struct TableStatistics<'a>(&'a TableSnapshot);

impl TableStatistics<'_> {
    fn of(&self, column: &Column) -> Option<(&ColumnArrays, &DataType)> {
        let (index, field) = self.0.schema.column_with_name(column.name())?;
        Some((self.0.columns.get(&index)?, field.data_type()))
    }
}

impl PruningStatistics for TableStatistics<'_> {
    fn min_values(&self, column: &Column) -> Option<ArrayRef> {
        self.of(column).and_then(|(arrays, data_type)| arrays.min.exact(data_type))
    }

    fn max_values(&self, column: &Column) -> Option<ArrayRef> {
        self.of(column).and_then(|(arrays, data_type)| arrays.max.exact(data_type))
    }

    fn num_containers(&self) -> usize {
        self.0.objects.all.len()
    }

    fn null_counts(&self, column: &Column) -> Option<ArrayRef> {
        Some(Arc::new(self.of(column)?.0.nulls.clone()))
    }

    fn row_counts(&self) -> Option<ArrayRef> {
        Some(Arc::new(self.0.objects.rows.clone()))
    }

    fn contained(&self, _: &Column, _: &HashSet<ScalarValue>) -> Option<BooleanArray> {
        None
    }
}

/// Pruning statistics for a list of objects. `DataFusion`'s `PrunableStatistics` would treat a column as unknown in all objects
/// if it is unknown in one.
struct ObjectStatistics<'a> {
    schema: &'a SchemaRef,
    objects: &'a [Arc<Statistics>],
}

impl ObjectStatistics<'_> {
    fn of<'a>(&'a self, column: &Column) -> Option<impl Iterator<Item = &'a ColumnStatistics> + Clone + use<'a>> {
        let index = self.schema.index_of(column.name()).ok()?;
        let objects = self.objects.iter().map(move |object| object.column_statistics.get(index));
        objects.clone().all(|column| column.is_some()).then(|| objects.flatten())
    }

    fn bounds(&self, column: &Column, bound: fn(&ColumnStatistics) -> &Precision<ScalarValue>) -> Option<ArrayRef> {
        let unknown = ScalarValue::try_from(self.schema.field_with_name(column.name()).ok()?.data_type()).ok()?;
        let values = self.of(column)?.map(bound).map(|bound| match bound {
            Precision::Exact(value) => value.clone(),
            _ => unknown.clone(),
        });
        scalars_to_array(values).ok()
    }
}

fn counts<'a>(counts: impl Iterator<Item = &'a Precision<usize>>) -> ArrayRef {
    let exact = counts.map(|count| if let Precision::Exact(count) = count { Some(*count as u64) } else { None });
    Arc::new(exact.collect::<UInt64Array>())
}

impl PruningStatistics for ObjectStatistics<'_> {
    fn min_values(&self, column: &Column) -> Option<ArrayRef> {
        self.bounds(column, |column| &column.min_value)
    }

    fn max_values(&self, column: &Column) -> Option<ArrayRef> {
        self.bounds(column, |column| &column.max_value)
    }

    fn num_containers(&self) -> usize {
        self.objects.len()
    }

    fn null_counts(&self, column: &Column) -> Option<ArrayRef> {
        Some(counts(self.of(column)?.map(|column| &column.null_count)))
    }

    fn row_counts(&self) -> Option<ArrayRef> {
        Some(counts(self.objects.iter().map(|object| &object.num_rows)))
    }

    fn contained(&self, _: &Column, _: &HashSet<ScalarValue>) -> Option<BooleanArray> {
        None
    }
}
