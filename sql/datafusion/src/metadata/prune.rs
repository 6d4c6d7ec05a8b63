//! Prunes objects by their statistics, so that they are never requested.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use datafusion::common::pruning::{PrunableStatistics, PruningStatistics};
use datafusion::common::{Column, ScalarValue, Statistics};
use datafusion::physical_expr::{PhysicalExpr, conjunction, conjunction_opt};

use super::snapshot::TableSnapshot;
use super::statistics::ColumnArrays;
use crate::expressions::monotone::may_pass;

impl TableSnapshot {
    /// Returns the indices of the objects that may have rows that pass all `filters`, by the loaded statistics.
    pub(crate) fn may_pass(&self, filters: &[Arc<dyn PhysicalExpr>]) -> Vec<usize> {
        let rows = self.objects.rows.values();
        let mut objects: Vec<usize> = match conjunction_opt(filters.iter().cloned()) {
            Some(filter) => BooleanBuffer::from(may_pass(filter, &self.schema, &TableStatistics(self))).set_indices().collect(),
            None => (0..rows.len()).collect(),
        };
        objects.retain(|&object| rows[object] > 0);
        objects
    }

    /// Returns whether the exact statistics of one object prove that none of its rows passes all `filters`.
    pub(crate) fn rules_out(&self, filters: &[Arc<dyn PhysicalExpr>], object: &Arc<Statistics>) -> bool {
        let statistics = PrunableStatistics::new(vec![Arc::clone(object)], Arc::clone(&self.schema));
        may_pass(conjunction(filters.iter().cloned()), &self.schema, &statistics) == [false]
    }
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
