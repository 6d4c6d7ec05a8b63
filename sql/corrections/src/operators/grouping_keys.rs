//! Adds an alias to each computed key of grouping sets.
//!
//! An optimizer rule that rewrites an expression preserves its name by adding an alias. For grouping sets, the alias would wrap
//! the whole `GROUPING SETS` expression, which the planner then no longer recognizes. If each key has its own alias, the name
//! does not change, and no such wrapper is added.

use std::collections::HashMap;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

fn has_sets(node: &LogicalPlan) -> bool {
    let LogicalPlan::Aggregate(node) = node else { return false };
    matches!(&node.group_expr[..], [only] if matches!(only.clone().unalias(), Expr::GroupingSet(_)))
}

pub const NAME_GROUPING_KEYS: AnalyzerPass = AnalyzerPass("name_grouping_keys", |plan, _| {
    if !plan.exists_with_subqueries(|node| Ok(has_sets(node)))? {
        return Ok(plan);
    }
    let named = plan.transform_up_with_subqueries_dyn(|node| match (has_sets(&node), node) {
        (true, LogicalPlan::Aggregate(mut node)) => {
            // Function rewrites may already have changed the keys' names, but the schema still has the original names.
            let sets = node.group_expr.remove(0).unalias();
            let keys = if let Expr::GroupingSet(sets) = &sets { sets.distinct_expr() } else { Vec::new() };
            let computed = keys.into_iter().zip(node.schema.columns()).filter(|(key, _)| key.try_as_col().is_none());
            let aliased: HashMap<Expr, Expr> = computed
                .map(|(key, column)| (key.clone(), key.clone().unalias().alias_qualified(column.relation, column.name)))
                .collect();
            let with_alias = |key: Expr| Ok(Transformed::yes(aliased.get(&key).cloned().unwrap_or(key)));
            node.group_expr.push(sets.map_children(with_alias)?.data);
            for call in &mut node.aggr_expr {
                let with_aliases = std::mem::take(call).transform_up_dyn(|part| match &part {
                    Expr::AggregateFunction(call) if call.func.name() == "grouping" => part.map_children(with_alias),
                    _ => Ok(Transformed::no(part)),
                });
                *call = with_aliases?.data;
            }
            Ok(Transformed::yes(LogicalPlan::Aggregate(node)))
        }
        (_, other) => Ok(Transformed::no(other)),
    });
    Ok(named?.data)
});
