//! Reads the chunk of a nested field. The Parquet library reads it as the top-level column, in which each enclosing struct has
//! only one field. The enclosing structs are then removed.

use std::sync::Arc;

use arrow::datatypes::DataType;

use crate::leaves::{children, map_children};

/// Returns how many struct levels deep the type `wanted` is nested in the type `own`. For example, `Int32` has depth 2 in
/// `Struct<a: Struct<b: Int32>>`.
pub(super) fn depth(own: &DataType, wanted: &DataType) -> usize {
    let structs = |outer: &DataType| {
        let first_types = std::iter::successors(Some(outer), |outer| children(outer).first().map(|inner| inner.data_type()));
        first_types.filter(|inner| matches!(inner, DataType::Struct(_))).count()
    };
    structs(own).saturating_sub(structs(wanted))
}

/// Returns the type `own` with its nested field at `depth` struct levels changed to the type `wanted`. For example,
/// `Struct<a: Int32>` with depth 1 and `wanted` `Int64` gives `Struct<a: Int64>`.
pub(super) fn wrapped(own: &DataType, depth: usize, wanted: &DataType) -> DataType {
    let (depth, wanted) = match own {
        _ if depth == 0 => return wanted.clone(),
        DataType::Struct(_) => (depth - 1, wanted),
        _ => (depth, children(wanted).first().map_or(wanted, |item| item.data_type())),
    };
    map_children(own, |inner| Arc::new(inner.as_ref().clone().with_data_type(wrapped(inner.data_type(), depth, wanted))))
}
