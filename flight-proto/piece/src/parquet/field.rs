//! The chunk of a field is read as its column, whose structs have nothing else in them. These structs are then taken off.

use std::sync::Arc;

use arrow::datatypes::DataType;

use crate::leaves::{children, map_children};

/// The number of structs that the library's type of a chunk has around the type that it is read as.
pub(super) fn depth(own: &DataType, wanted: &DataType) -> usize {
    let structs = |outer: &DataType| {
        let first_types = std::iter::successors(Some(outer), |outer| children(outer).first().map(|inner| inner.data_type()));
        first_types.filter(|inner| matches!(inner, DataType::Struct(_))).count()
    };
    structs(own).saturating_sub(structs(wanted))
}

/// The wanted type within the first `depth` structs of the library's type.
pub(super) fn wrapped(own: &DataType, depth: usize, wanted: &DataType) -> DataType {
    let (depth, wanted) = match own {
        _ if depth == 0 => return wanted.clone(),
        DataType::Struct(_) => (depth - 1, wanted),
        _ => (depth, children(wanted).first().map_or(wanted, |item| item.data_type())),
    };
    map_children(own, |inner| Arc::new(inner.as_ref().clone().with_data_type(wrapped(inner.data_type(), depth, wanted))))
}
