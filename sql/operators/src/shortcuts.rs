//! Prepares the expressions that operators evaluate: they run once for each value, and with faster kernels.

use arrow::datatypes::Schema;
use flightcache_datafusion::by_value::{by_value, is_by_value};
use flightcache_datafusion::kernels::{is_kernel, with_kernels};
use flightcache_dialect::walk::for_each_physical;

use crate::Expr;

/// Returns the same `Arc` if no shortcut applies.
pub(crate) fn with_shortcuts(expr: &Expr, schema: &Schema) -> Expr {
    by_value(expr, schema, with_kernels)
}

/// Returns the name of each shortcut in `exprs`, which is the name of its counter in `EXPLAIN ANALYZE`.
pub(crate) fn shortcut_names<'a>(exprs: impl IntoIterator<Item = &'a Expr>) -> Vec<&'static str> {
    let mut names = Vec::new();
    for expr in exprs {
        for_each_physical(expr, |part| {
            names.extend(is_by_value(part).then_some("value_shortcut"));
            names.extend(is_kernel(part).then_some("kernel_shortcut"));
        });
    }
    names
}

#[cfg(test)]
mod tests;
