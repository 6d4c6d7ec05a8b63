//! Reads the chunk of a nested field. The Parquet library reads it as the top-level column, in which each enclosing struct has
//! only one field. The enclosing structs are then removed.

use std::sync::Arc;

use arrow::datatypes::DataType;

use crate::leaves::{children, map_children};

/// Returns the number of structs that enclose the `wanted` type in `own`, which is the Parquet library's type for the chunk.
pub(super) fn depth(own: &DataType, wanted: &DataType) -> usize {
    let structs = |outer: &DataType| {
        let first_types = std::iter::successors(Some(outer), |outer| children(outer).first().map(|inner| inner.data_type()));
        first_types.filter(|inner| matches!(inner, DataType::Struct(_))).count()
    };
    structs(own).saturating_sub(structs(wanted))
}

/// Returns the `wanted` type, wrapped in the first `depth` structs of `own`, which is the Parquet library's type for the chunk.
pub(super) fn wrapped(own: &DataType, depth: usize, wanted: &DataType) -> DataType {
    let (depth, wanted) = match own {
        _ if depth == 0 => return wanted.clone(),
        DataType::Struct(_) => (depth - 1, wanted),
        _ => (depth, children(wanted).first().map_or(wanted, |item| item.data_type())),
    };
    map_children(own, |inner| Arc::new(inner.as_ref().clone().with_data_type(wrapped(inner.data_type(), depth, wanted))))
}
