//! Prepares the expressions that operators evaluate: they run once for each value, and with faster kernels.

use arrow::datatypes::Schema;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use flightcache_datafusion::by_value::{by_value, is_by_value};
use flightcache_datafusion::kernels::{is_kernel, with_kernels};

use crate::Expr;

/// Returns the same `Arc` if no shortcut applies.
pub(crate) fn with_shortcuts(expr: &Expr, schema: &Schema) -> Expr {
    by_value(expr, schema, with_kernels)
}

/// Returns the name of each shortcut in `exprs`, which is the name of its counter in `EXPLAIN ANALYZE`.
pub(crate) fn shortcut_names<'a>(exprs: impl IntoIterator<Item = &'a Expr>) -> Vec<&'static str> {
    let mut names = Vec::new();
    for expr in exprs {
        // The closure never fails.
        let _ = expr.apply(|part| {
            names.extend(is_by_value(part).then_some("value_shortcut"));
            names.extend(is_kernel(part).then_some("kernel_shortcut"));
            Ok(TreeNodeRecursion::Continue)
        });
    }
    names
}

#[cfg(test)]
mod tests;
