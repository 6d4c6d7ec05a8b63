//! Unnests only the fields that are used.
//!
//! A list of structs becomes one list for each field, and these lists are unnested side by side. Unnesting a struct is replaced
//! by accesses to its fields.

use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Column, RecursionUnnestOption, Result, UnnestOptions};
use datafusion::logical_expr::{LogicalPlan, Projection, Unnest};

use super::nodes::{distinct, named, with_all_columns};
use super::steps::{FieldAccess, Path, infallible, part_column, take, to_lengths, to_plain_field};
use crate::expressions::fields::fields_within;

/// Returns whether field accesses can replace the unnesting of each struct column.
///
/// That is impossible if a nullable struct has a non-nullable field, because the field's column would have to be NULL where the
/// struct is.
pub(super) fn can_narrow(node: &Unnest) -> bool {
    node.struct_type_columns.iter().map(|&at| node.input.schema().field(at)).all(|whole| {
        let is_accessible = |field: &FieldRef| !field.name().is_empty() && (field.is_nullable() || !whole.is_nullable());
        fields_within(whole).is_some_and(|fields| fields.iter().all(is_accessible))
    })
}

pub(super) fn narrow(node: Unnest, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    let input = node.input.schema();
    let mut lists = node.list_type_columns.iter().peekable();
    let mut items = Vec::new();
    let mut recursions = Vec::new();
    for (at, (&from, output)) in node.dependency_indices.iter().zip(node.schema.columns()).enumerate() {
        let field = input.field(from);
        let whole = Column::from(input.qualified_field(from));
        let mut to_output = Path::new();
        let mut paths = distinct(needs[at].iter().map(|path| infallible(path)));
        if let Some((_, list)) = lists.next_if(|(list, _)| *list == from) {
            paths = distinct(paths.iter().map(|path| to_plain_field(field, path)));
            // Keep the list even if none of its fields is used, because its length determines the number of unnested rows.
            if paths.is_empty() {
                paths.push(to_lengths(field, &[]));
            }
            recursions.extend(paths.iter().map(|path| part_column(&output, path)).map(|part| RecursionUnnestOption {
                input_column: part.clone(),
                output_column: part,
                depth: list.depth,
            }));
        } else if let DataType::Struct(fields) = field.data_type()
            && node.struct_type_columns.contains(&from)
        {
            let first = node.dependency_indices.partition_point(|&earlier| earlier < from);
            to_output.push(FieldAccess::Field(fields[at - first].name().clone()));
        }
        for path in paths {
            let part = take(whole.clone().into(), field, &[&to_output[..], &path].concat(), 0);
            items.push(named(part, part_column(&output, &path)));
        }
    }
    let parts = with_all_columns(LogicalPlan::Projection(Projection::try_new(items, node.input)?))?.data;
    if recursions.is_empty() {
        return Ok(parts);
    }
    let columns = recursions.iter().map(|list| list.input_column.clone()).collect();
    Unnest::try_new(Arc::new(parts), columns, UnnestOptions { recursions, ..node.options }).map(LogicalPlan::Unnest)
}
