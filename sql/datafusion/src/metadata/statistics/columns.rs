//! Statistics by column, in arrays over a table's objects. Pruning compares whole arrays, and only the objects that it keeps
//! become [`ColumnStatistics`].

use std::fmt;
use std::sync::{Arc, OnceLock};

use arrow::array::{Array as _, ArrayRef, BooleanArray, NullArray, UInt64Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::nullif;
use arrow::datatypes::{DataType, Schema};
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, Result, ScalarValue, Statistics};
use flightcache_grouping::arrays::scalars_to_array;
use futures::future::BoxFuture;

use super::merge_distinct_counts;

/// Supplies the statistics of a table whose description has none.
pub trait StatisticsSource: fmt::Debug + Send + Sync {
    /// Loads the statistics of the given columns, and returns them in the same order.
    fn columns<'a>(&'a self, columns: &'a [usize]) -> BoxFuture<'a, flightcache_proto::Result<Vec<Arc<ColumnArrays>>>>;
}

/// The statistics of one column, with a value for each object. NULL where one is unknown.
#[derive(Debug)]
pub struct ColumnArrays {
    pub(crate) min: BoundArray,
    pub(crate) max: BoundArray,
    pub(crate) nulls: UInt64Array,
    pub(super) bytes: UInt64Array,
    pub(super) distinct: UInt64Array,
    /// Whether the column's type has a fixed width, in which case its byte sizes are exact rather than estimated.
    pub(super) has_width: bool,
    pub(super) of_all: OnceLock<ColumnStatistics>,
}

/// The minimum, or the maximum, of a column in each object.
#[derive(Debug)]
pub(crate) struct BoundArray {
    /// One bound for each object. The array has the column's type, or the NULL type if no bound is known.
    pub(super) values: ArrayRef,
    pub(super) is_exact: BooleanBuffer,
}

impl BoundArray {
    fn new<'a>(bounds: impl Iterator<Item = &'a Precision<ScalarValue>> + Clone, data_type: &DataType) -> Result<Self> {
        let known = |bound: &Precision<ScalarValue>| bound.get_value().filter(|value| value.data_type() == *data_type).cloned();
        let is_exact: BooleanBuffer = bounds.clone().map(|bound| bound.is_exact() == Some(true)).collect();
        if data_type.is_nested() || bounds.clone().all(|bound| known(bound).is_none()) {
            return Ok(Self { values: Arc::new(NullArray::new(is_exact.len())), is_exact });
        }
        let null = ScalarValue::try_from(data_type)?;
        Ok(Self { values: scalars_to_array(bounds.map(|bound| known(bound).unwrap_or_else(|| null.clone())))?, is_exact })
    }

    fn get(&self, object: usize) -> Precision<ScalarValue> {
        let value = ScalarValue::try_from_array(&self.values, object).ok().filter(|value| !value.is_null());
        value.map_or(Precision::Absent, if self.is_exact.value(object) { Precision::Exact } else { Precision::Inexact })
    }

    /// Returns the bounds, with NULL in place of each inexact bound.
    pub(crate) fn exact(&self, data_type: &DataType) -> Option<ArrayRef> {
        if self.values.data_type().is_null() {
            return ScalarValue::try_from(data_type).ok()?.to_array_of_size(self.values.len()).ok();
        }
        nullif(&self.values, &BooleanArray::new(!&self.is_exact, None)).ok()
    }
}

impl ColumnArrays {
    /// Builds the arrays for a column of type `data_type` from its statistics in each object.
    pub fn new(objects: &[&ColumnStatistics], data_type: &DataType) -> Result<Self> {
        let counts = |count: fn(&ColumnStatistics) -> Option<&usize>| {
            objects.iter().map(|object| count(object).map(|&count| count as u64)).collect::<UInt64Array>()
        };
        Ok(Self {
            min: BoundArray::new(objects.iter().map(|object| &object.min_value), data_type)?,
            max: BoundArray::new(objects.iter().map(|object| &object.max_value), data_type)?,
            nulls: counts(|object| object.null_count.get_value().filter(|_| object.null_count.is_exact() == Some(true))),
            bytes: counts(|object| object.byte_size.get_value()),
            distinct: counts(|object| object.distinct_count.get_value()),
            has_width: data_type.primitive_width().is_some(),
            of_all: OnceLock::new(),
        })
    }

    /// Returns the column's statistics in one object.
    pub fn get(&self, object: usize) -> ColumnStatistics {
        let count = |counts: &UInt64Array, is_exact: bool| match counts.is_valid(object).then(|| counts.value(object) as usize) {
            Some(count) if is_exact => Precision::Exact(count),
            count => count.map_or(Precision::Absent, Precision::Inexact),
        };
        ColumnStatistics {
            null_count: count(&self.nulls, true),
            min_value: self.min.get(object),
            max_value: self.max.get(object),
            sum_value: Precision::Absent,
            distinct_count: count(&self.distinct, false),
            byte_size: count(&self.bytes, self.has_width),
        }
    }

    pub fn weight_bytes(&self) -> usize {
        let counts = [&self.nulls, &self.bytes, &self.distinct].map(UInt64Array::get_array_memory_size);
        let bounds = [&self.min, &self.max].map(|bound| bound.values.get_array_memory_size() + bound.is_exact.inner().capacity());
        size_of::<Self>() + counts.iter().chain(&bounds).sum::<usize>()
    }

    /// Returns the statistics merged over `objects`, none of which may be empty. `rows` holds the row count of every object in
    /// the table.
    pub(crate) fn merged(&self, objects: &[usize], rows: &UInt64Array) -> ColumnStatistics {
        let of_object = |&object: &usize| Statistics {
            num_rows: Precision::Exact(rows.value(object) as usize),
            total_byte_size: Precision::Absent,
            column_statistics: vec![self.get(object)],
        };
        let objects: Vec<_> = objects.iter().map(of_object).collect();
        let Ok(mut table) = Statistics::try_merge_iter(&objects, &Schema::empty()) else {
            return ColumnStatistics::new_unknown();
        };
        merge_distinct_counts(&mut table, &objects);
        table.column_statistics.pop().unwrap_or_default()
    }

    /// Returns the statistics merged over all non-empty objects. The result is computed once.
    pub(crate) fn of_all(&self, rows: &UInt64Array) -> ColumnStatistics {
        let with_rows = || (0..rows.len()).filter(|&object| rows.value(object) > 0).collect::<Vec<_>>();
        self.of_all.get_or_init(|| self.merged(&with_rows(), rows)).clone()
    }
}
