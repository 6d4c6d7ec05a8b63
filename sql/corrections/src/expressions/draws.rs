//! Numbers the calls of volatile functions, so that no optimizer rule treats two calls as the same expression.
//!
//! Optimizer rules merge equal subqueries, conditions and projections, and most do not check for calls of `random()`. Once each
//! call has a unique number, a subquery such as `(SELECT random())` is equal only to its own copies. The number is stored in
//! the function's list of aliases, which affects equality but not column names.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::{Expr, LogicalPlan, ScalarUDF};
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, has_subexpression, with_stack};

/// An analyzer rule that numbers volatile calls such as `random()`, so that the optimizer cannot merge them. It must run before
/// any rule copies an expression.
pub const NUMBER_DRAWS: AnalyzerPass =
    AnalyzerPass("number_draws", |plan, _| if has_draws(&plan) { Ok(numbered(plan)?.data) } else { Ok(plan) });

/// Renumbers the volatile calls in an analysed plan, so that they are not equal to the calls in other copies of the plan.
pub(crate) fn renumbered(plan: LogicalPlan) -> Result<LogicalPlan> {
    let number = next_number();
    if has_draws(&plan) {
        Ok(plan.transform_up_with_subqueries_dyn(|node| with_numbers(node, &|| number))?.data)
    } else {
        Ok(plan)
    }
}

fn has_draws(plan: &LogicalPlan) -> bool {
    has_subexpression(plan, Expr::is_volatile_node)
}

/// Returns a new ID for a volatile call such as `random()`. IDs are unique across the process, because a view may be analysed
/// separately from the statement that uses it.
fn next_number() -> u64 {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    COUNT.fetch_add(1, Ordering::Relaxed)
}

fn numbered(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    // Grouping sets, windows and `DISTINCT` store several copies of each key expression. Volatile calls in these copies must
    // not get different IDs, because the copies must stay equal.
    let repeats_keys = match &plan {
        LogicalPlan::Aggregate(node) => node.group_expr.iter().any(|key| matches!(key.clone().unalias(), Expr::GroupingSet(_))),
        other => matches!(other, LogicalPlan::Window(_) | LogicalPlan::Distinct(_)),
    };
    let mut subqueries: Vec<(LogicalPlan, LogicalPlan)> = Vec::new();
    let plan = plan.map_children_dyn(|input| with_stack(|| numbered(input)))?.data.map_subqueries_dyn(|subquery| {
        if let Some((_, known)) = subqueries.iter().find(|(written, _)| repeats_keys && *written == subquery) {
            return Ok(Transformed::yes(known.clone()));
        }
        let result = with_stack(|| numbered(subquery.clone()))?;
        subqueries.push((subquery, result.data.clone()));
        Ok(result)
    })?;
    let of_node = next_number();
    Ok(Transformed::yes(with_numbers(plan.data, &|| if repeats_keys { of_node } else { next_number() })?.data))
}

fn with_numbers(node: LogicalPlan, number: &dyn Fn() -> u64) -> Result<Transformed<LogicalPlan>> {
    node.map_expressions_dyn(|expr| {
        expr.transform_up_dyn(|mut part| {
            let is_draw = part.is_volatile_node();
            if is_draw && let Expr::ScalarFunction(call) = &mut part {
                let digits = number().to_string().into_bytes().into_iter().map(|digit| usize::from(digit - b'0'));
                let aliases = digits.map(|digit| &"0123456789"[digit..=digit]).chain(["."]);
                call.func = Arc::new(ScalarUDF::clone(&call.func).with_aliases(aliases));
            }
            Ok(Transformed::new_transformed(part, is_draw))
        })
    })
}
