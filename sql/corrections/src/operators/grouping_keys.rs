//! Gives the computed keys of grouping sets aliases.
//!
//! A rule that rewrites an expression keeps its name with an alias. It takes all grouping sets for one expression, and puts that alias around
//! them, where the planner does not find them. With aliases of their own, the keys keep their names by themselves.

use std::collections::HashMap;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

use super::dependencies::exists_with_subqueries;

#[derive(Debug)]
pub struct NameGroupingKeys;

fn has_sets(node: &LogicalPlan) -> bool {
    let LogicalPlan::Aggregate(node) = node else { return false };
    matches!(&node.group_expr[..], [only] if matches!(only.clone().unalias(), Expr::GroupingSet(_)))
}

impl AnalyzerRule for NameGroupingKeys {
    fn name(&self) -> &'static str {
        "name_grouping_keys"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        if !exists_with_subqueries(&plan, has_sets)? {
            return Ok(plan);
        }
        let named = plan.transform_up_with_subqueries_dyn(|node| match (has_sets(&node), node) {
            (true, LogicalPlan::Aggregate(mut node)) => {
                // The rewrites of functions have run already. The schema still has the names from before.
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
    }
}
