//! Helpers for aggregates whose partial result is a list of values for each group.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, ListArray};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::Result;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

/// Returns the type of the items of each state column, or `None` unless all of these columns are lists.
pub(super) fn item_types(aggregate: &AggregateFunctionExpr) -> Option<Vec<DataType>> {
    let item =
        |field: &FieldRef| if let DataType::List(item) = field.data_type() { Some(item.data_type().clone()) } else { None };
    aggregate.state_fields().ok().filter(|fields| !fields.is_empty())?.iter().map(item).collect()
}

pub(super) fn lists(offsets: &OffsetBuffer<i32>, items: ArrayRef, nulls: Option<NullBuffer>) -> Result<ArrayRef> {
    let item = Arc::new(Field::new_list_field(items.data_type().clone(), true));
    Ok(Arc::new(ListArray::try_new(item, offsets.clone(), items, nulls)?))
}

/// Returns the items of all lists, one list after the other.
pub(super) fn items(lists: &ArrayRef) -> ArrayRef {
    let lists = lists.as_list::<i32>();
    let first = lists.offsets()[0];
    lists.values().slice(first as usize, (lists.offsets()[lists.len()] - first) as usize)
}

pub(super) fn ranges(offsets: &OffsetBuffer<i32>) -> impl Iterator<Item = Range<usize>> {
    offsets.windows(2).map(|ends| ends[0] as usize..ends[1] as usize)
}

/// Returns a mask of the lists that have items.
pub(super) fn non_empty(offsets: &OffsetBuffer<i32>) -> NullBuffer {
    offsets.lengths().map(|length| length > 0).collect()
}
