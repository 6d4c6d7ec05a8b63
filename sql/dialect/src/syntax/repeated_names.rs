//! Resolves name collisions among the subqueries and aggregates that a select list reads. This runs only after planning has
//! failed because of [a repeated name](crate::ColumnNames::Unique).

use std::collections::HashMap;

use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr, Function, Ident, OrderBy, Select, TableFactor};

use super::tables;
use crate::nodes::{self, for_own_expressions, is_subquery, normalized, plain_text, table_alias, take_expr};

/// Adds an alias to each joined subquery that lacks one, so that columns of the same name have different table qualifiers.
pub(super) fn name_subqueries(select: &mut Select) {
    let tables = tables::factors(&mut select.from);
    if tables.len() < 2 {
        return;
    }
    for (table, position) in tables.into_iter().zip(1..) {
        if let TableFactor::Derived { alias: alias @ None, .. } = table {
            *alias = Some(table_alias(Ident::new(format!("subquery{position}"))));
        }
    }
}

/// Gives distinct names to aggregates and window functions that differ only in casts or subqueries, such as `count(DISTINCT ts)`
/// and `count(DISTINCT ts::DATE)`.
///
/// The planner names both `count(DISTINCT ts)`. So the casts and subqueries of the n-th such call are wrapped in n calls of
/// `coalesce`, which the optimizer removes again.
pub(super) fn separate_calls(select: &mut Select, order_by: &mut Option<OrderBy>, state: &SessionState) {
    let is_named_by_planner = |call: &Function| {
        let name = call.name.0.last().and_then(|name| name.as_ident());
        call.over.is_some() || name.is_some_and(|name| state.aggregate_functions().contains_key(&normalized(name)))
    };
    let mut for_calls = |visit: &mut dyn FnMut(&mut Function)| {
        let mut visit = |expr: &mut Expr| match expr {
            Expr::Function(call) if is_named_by_planner(call) => visit(call),
            _ => {}
        };
        for_own_expressions(select, &mut visit);
        for_own_expressions(order_by, &mut visit);
    };
    // Maps each generated name to the distinct calls that share it. A call without casts comes first, and is left unchanged.
    let mut variants: HashMap<String, Vec<String>> = HashMap::new();
    for_calls(&mut |call| {
        let name = compared_text(call, false);
        let exact = compared_text(call, true);
        let has_cast = name != exact;
        let known = variants.entry(name).or_default();
        if !known.contains(&exact) {
            known.insert(if has_cast { known.len() } else { 0 }, exact);
        }
    });
    for_calls(&mut |call| {
        let exact = compared_text(call, true);
        let position = variants.get(&compared_text(call, false)).and_then(|known| known.iter().position(|known| *known == exact));
        // The subquery of `ANY` or `ALL` must not be wrapped in `coalesce`, so check whether the call contains these operators.
        let mut has_any = false;
        for_own_expressions(call, |expr| has_any |= matches!(expr, Expr::AnyOp { .. } | Expr::AllOp { .. }));
        for_own_expressions(call, |expr| {
            if matches!(expr, Expr::Cast { .. } | Expr::BinaryOp { op: BinaryOperator::Custom(_), .. })
                || is_subquery(expr) && !(has_any && matches!(expr, Expr::Subquery(_)))
            {
                *expr = (0..position.unwrap_or(0)).fold(take_expr(expr), |inner, _| nodes::call("coalesce", [inner]));
            }
        });
    });
}

/// Returns the text of a call, with or without its casts. `PostgreSQL`'s dialect plans `avg` as `sum` and `count`, so these three
/// count as one function.
fn compared_text(call: &Function, has_casts: bool) -> String {
    let text = plain_text(call, has_casts);
    let name = text.split('(').next().filter(|name| ["avg", "sum", "count"].iter().any(|own| own.eq_ignore_ascii_case(name)));
    text[name.map_or(0, str::len)..].to_owned()
}
