//! Rewrites `unnest` of a nullable struct as accesses to its fields. For a NULL struct, `DataFusion` returns whatever the child
//! arrays hold, which may be the values of another row.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result};
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, ScalarUDF, Union, Unnest, lit};
use flightcache_dialect::walk::PlanWalks as _;

/// Replaces `unnest` of nullable structs with field accesses. Call it before the plan's schema is reported, because non-nullable
/// fields become nullable columns.
pub(crate) fn unnest_by_access(plan: LogicalPlan, state: &SessionState) -> Result<LogicalPlan> {
    let is_affected = |node: &LogicalPlan| {
        matches!(node, LogicalPlan::Unnest(node)
            if node.struct_type_columns.iter().any(|&at| node.input.schema().field(at).is_nullable()))
    };
    if !plan.exists_with_subqueries(|node| Ok(is_affected(node)))? {
        return Ok(plan);
    }
    let get_field = state.udf("get_field")?;
    let rewritten = plan.transform_up_with_subqueries_dyn(|node| {
        Ok(Transformed::yes(match node {
            LogicalPlan::Unnest(node) if !node.struct_type_columns.is_empty() => by_access(node, &get_field)?,
            LogicalPlan::Union(union) => LogicalPlan::Union(Union::try_new_with_loose_types(union.inputs)?),
            other => other.recompute_schema()?,
        }))
    });
    Ok(rewritten?.data)
}

fn by_access(node: Unnest, get_field: &ScalarUDF) -> Result<LogicalPlan> {
    let schema = node.input.schema();
    let mut items = Vec::new();
    for (at, whole) in schema.columns().into_iter().enumerate() {
        match schema.field(at).data_type() {
            DataType::Struct(fields) if node.struct_type_columns.contains(&at) => items.extend(fields.iter().map(|field| {
                get_field.call(vec![whole.clone().into(), lit(field.name())]).alias(format!("{}.{}", whole.name, field.name()))
            })),
            _ => items.push(Expr::Column(whole)),
        }
    }
    let is_list = |column: &Column| schema.index_of_column(column).is_ok_and(|at| !node.struct_type_columns.contains(&at));
    let lists: Vec<Column> = node.exec_columns.into_iter().filter(is_list).collect();
    let fields = LogicalPlan::Projection(Projection::try_new(items, Arc::clone(&node.input))?);
    if lists.is_empty() { Ok(fields) } else { Unnest::try_new(Arc::new(fields), lists, node.options).map(LogicalPlan::Unnest) }
}
