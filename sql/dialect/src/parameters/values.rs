//! Checks parameters in `VALUES`. The planner casts a parameter to the type of the other rows before its value is known, so
//! `VALUES (?), (1)` would truncate 2.5 to 2.

use std::collections::HashMap;

use arrow::datatypes::DataType;
use datafusion::common::metadata::ScalarAndMetadata;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::{Expr, LogicalPlan};

use crate::walk::PlanWalks as _;

/// Fails if the implicit cast of a parameter in `VALUES` would change its value. `constants` is keyed by parameter name, without
/// the `$`.
pub(super) fn check(plan: &LogicalPlan, constants: &HashMap<String, ScalarAndMetadata>) -> Result<()> {
    plan.apply_with_subqueries_dyn(|node| {
        let LogicalPlan::Values(values) = node else { return Ok(TreeNodeRecursion::Continue) };
        for at in 0..values.schema.fields().len() {
            let casts: Vec<_> = values.values.iter().filter_map(|row| cast_parameter(row.get(at)?)).collect();
            // If every row is a cast of a parameter, the planner had no other row to infer a type from. The casts must then be
            // explicit, and need no check.
            if casts.len() == values.values.len() {
                continue;
            }
            for (name, data_type) in casts {
                let Some(value) = name.get(1..).and_then(|key| constants.get(key)).map(ScalarAndMetadata::value) else {
                    continue;
                };
                let sent = value.data_type();
                let back = value.cast_to(data_type).and_then(|cast| cast.cast_to(&sent));
                if !sent.is_string() && back.is_ok_and(|back| back != *value) {
                    return plan_err!(
                        "parameter {name} does not fit {data_type}, the type of the other rows of VALUES: cast those"
                    );
                }
            }
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(())
}

/// Returns the parameter's name and the target type if `expr` is `CAST(? AS type)`.
fn cast_parameter(expr: &Expr) -> Option<(&str, &DataType)> {
    let Expr::Cast(cast) = expr else { return None };
    let Expr::Placeholder(placeholder) = &*cast.expr else { return None };
    Some((&placeholder.id, cast.field.data_type()))
}
