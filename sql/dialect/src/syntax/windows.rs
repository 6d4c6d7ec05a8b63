//! Inlines named windows wherever they are used. `DataFusion`'s planner resolves them only as `OVER w` in the select list. It
//! ignores the `w` in `OVER (w ORDER BY a)`, and mistakes `sum(a) OVER w` in `QUALIFY` or `ORDER BY` for an aggregate.

use std::collections::HashMap;

use datafusion::common::{Result, plan_datafusion_err, plan_err};
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, NamedWindowDefinition, NamedWindowExpr, Value, WindowFrame, WindowFrameBound, WindowSpec, WindowType,
};

use crate::nodes::normalized;
use crate::walk::has_expression;

/// The named windows of one `SELECT`, with all references between them already resolved.
#[derive(Default)]
pub(super) struct NamedWindows(HashMap<String, WindowSpec>);

impl NamedWindows {
    /// Resolves the definitions of a `WINDOW` clause. Each definition may refer to earlier ones.
    pub(super) fn new(definitions: &[NamedWindowDefinition]) -> Result<Self> {
        let mut windows = Self::default();
        for NamedWindowDefinition(name, definition) in definitions {
            // A window function in a definition could refer to the window being defined, and inlining would then never end.
            let is_window_call = |expr: &Expr| matches!(expr, Expr::Function(call) if call.over.is_some());
            if has_expression(definition, is_window_call) {
                return plan_err!("the definition of the window {name} cannot call a window function");
            }
            let mut window = match definition {
                NamedWindowExpr::NamedWindow(other) => WindowType::NamedWindow(other.clone()),
                NamedWindowExpr::WindowSpec(spec) => WindowType::WindowSpec(spec.clone()),
            };
            windows.write_out(&mut window)?;
            if let WindowType::WindowSpec(spec) = window
                && windows.0.insert(normalized(name), spec).is_some()
            {
                return plan_err!("the window {name} is defined twice");
            }
        }
        Ok(windows)
    }

    pub(super) fn write_out(&self, window: &mut WindowType) -> Result<()> {
        match window {
            WindowType::NamedWindow(name) => *window = WindowType::WindowSpec(self.get(name)?.clone()),
            WindowType::WindowSpec(WindowSpec { window_name, partition_by, order_by, window_frame }) => {
                if let Some(WindowFrame { units: _, start_bound, end_bound }) = window_frame {
                    [start_bound].into_iter().chain(end_bound).for_each(quote_interval);
                }
                let Some(name) = window_name.take() else { return Ok(()) };
                let base = self.get(&name)?;
                let adds = !order_by.is_empty() || window_frame.is_some();
                if !partition_by.is_empty()
                    || (!order_by.is_empty() && !base.order_by.is_empty())
                    || (adds && base.window_frame.is_some())
                {
                    return plan_err!("a window that is based on {name} cannot override its PARTITION BY, ORDER BY or frame");
                }
                partition_by.clone_from(&base.partition_by);
                order_by.extend_from_slice(&base.order_by);
                if window_frame.is_none() {
                    window_frame.clone_from(&base.window_frame);
                }
            }
        }
        Ok(())
    }

    fn get(&self, name: &Ident) -> Result<&WindowSpec> {
        self.0.get(&normalized(name)).ok_or_else(|| plan_datafusion_err!("the window {name} is not defined"))
    }
}

/// Rewrites `INTERVAL 8 HOUR` as `INTERVAL '8' HOUR` in a window frame bound, where the planner requires the quotes.
fn quote_interval(bound: &mut WindowFrameBound) {
    if let WindowFrameBound::Preceding(Some(width)) | WindowFrameBound::Following(Some(width)) = bound
        && let Expr::Interval(interval) = &mut **width
        && let Expr::Value(count) = &mut *interval.value
        && let Value::Number(digits, _) = &count.value
    {
        count.value = Value::SingleQuotedString(digits.clone());
    }
}
