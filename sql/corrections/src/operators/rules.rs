//! Wrappers that keep `DataFusion`'s logical optimizer rules away from the plans that they get wrong.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, JoinType, NullEquality, Result};
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Operator, Projection, binary_expr, cast};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use flightcache_dialect::walk::PlanWalks as _;
use flightcache_frontend::markers::Marker;

use super::dependencies;

pub(super) type Rewritten = Result<Transformed<LogicalPlan>>;

/// A logical optimizer rule of `DataFusion` with a wrapper function. The wrapper is called instead of the rule's `rewrite`, and
/// may adjust the plan or skip the rule.
#[derive(Debug)]
pub struct Around<R>(pub R, pub fn(&dyn OptimizerRule, LogicalPlan, &dyn OptimizerConfig) -> Rewritten);

impl<R: OptimizerRule> OptimizerRule for Around<R> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.0.apply_order()
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
        (self.1)(&self.0, plan, config)
    }
}

/// Runs the rule that extracts equijoin keys, after moving a join's null-safe keys back into its filter.
///
/// NULLs match either in all keys of a join or in none, but the rule would add a plain `a = b` to null-safe keys. Given all
/// conditions at once, it chooses a consistent set.
pub fn extract_keys(rule: &dyn OptimizerRule, mut plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    if let LogicalPlan::Join(join) = &mut plan
        && join.null_equality == NullEquality::NullEqualsNull
        && let Some(filter) = join.filter.take()
    {
        let keys = join.on.drain(..).map(|(left, right)| binary_expr(left, Operator::IsNotDistinctFrom, right));
        join.filter = conjunction(keys.chain([filter]));
        join.null_equality = NullEquality::NullEqualsNothing;
    }
    rule.rewrite(plan, config)
}

/// Runs the rule that rebuilds adjacent inner joins, but only on subtrees without null-safe inner joins. The rule would make
/// NULLs match either in all the joins or in none.
pub fn flatten_joins(rule: &dyn OptimizerRule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    let matches_nulls = |node: &LogicalPlan| {
        matches!(node, LogicalPlan::Join(join)
            if join.join_type == JoinType::Inner && join.null_equality == NullEquality::NullEqualsNull)
    };
    if !plan.exists_with_subqueries(|node| Ok(matches_nulls(node)))? {
        return rule.rewrite(plan, config);
    }
    plan.map_subqueries_dyn(|subquery| flatten_joins(rule, subquery, config))?
        .transform_data(|plan| plan.map_children_dyn(|input| flatten_joins(rule, input, config)))
}

/// Runs filter pushdown, except where it would wrongly push a filter below an aggregate.
///
/// A condition without columns must stay above an aggregate that returns a row for empty input. Volatile conditions must stay
/// too, and a volatile grouping key would be evaluated twice.
pub fn push_filter(rule: &dyn OptimizerRule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    let mut conditions = Vec::new();
    let mut node = &plan;
    while let LogicalPlan::Filter(filter) = node {
        conditions.extend(split_conjunction(&filter.predicate));
        node = &filter.input;
    }
    if let LogicalPlan::Aggregate(aggregate) = node {
        let may_have_total = matches!(aggregate.group_expr[..], [] | [Expr::GroupingSet(_)]);
        if aggregate.group_expr.iter().any(Expr::is_volatile)
            || conditions.iter().any(|condition| condition.is_volatile() || (may_have_total && !condition.any_column_refs()))
        {
            return Ok(Transformed::no(plan));
        }
    }
    rule.rewrite(plan, config)
}

/// Runs the optimizer rule that merges projections. If two stacked projections are identical, the rule drops one, and so would
/// apply `k * 2 AS k` once instead of twice. This wrapper first adds a marker function to make them differ.
pub fn merge_projections(rule: &dyn OptimizerRule, mut plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    if plan.exists_with_subqueries(|node| Ok(!repeated_items(node).is_empty()))? {
        let mark = |mut node| {
            let repeated = repeated_items(&node);
            if let LogicalPlan::Projection(upper) = &mut node {
                for at in repeated {
                    if let Expr::Alias(alias) = &mut upper.expr[at] {
                        Marker::Opaque.put(&mut alias.expr);
                    }
                }
            }
            Ok(Transformed::yes(node))
        };
        plan = plan.transform_up_with_subqueries_dyn(mark)?.data;
    }
    dependencies::drop_unused_columns(rule, plan, config)
}

/// Returns the indexes of a projection's computed items, such as `k * 2 AS k`, that also occur in the projection below it.
/// Projections that only pass columns through are skipped.
fn repeated_items(node: &LogicalPlan) -> Vec<usize> {
    let LogicalPlan::Projection(upper) = node else { return Vec::new() };
    let is_column = |item: &Expr| match item {
        Expr::Alias(alias) => alias.expr.try_as_col().is_some_and(|column| column.name == alias.name),
        other => other.try_as_col().is_some(),
    };
    let mut below = &*upper.input;
    while let LogicalPlan::Projection(lower) = below {
        if !lower.expr.iter().all(is_column) {
            let items: HashSet<&Expr> = lower.expr.iter().filter(|item| !is_column(item)).collect();
            let is_repeated = |item: &Expr| item.any_column_refs() && items.contains(item);
            return (0..upper.expr.len()).filter(|&at| is_repeated(&upper.expr[at])).collect();
        }
        below = &lower.input;
    }
    Vec::new()
}

/// Runs the rule that turns a `DISTINCT` aggregate into a `GROUP BY`, except for calls like `count(DISTINCT a, a)`, and keys
/// with the same name, on which it fails. Restores the output types afterwards, because the rule turns a decimal sum into a wider sum of sums.
pub fn group_by_distinct_argument(rule: &dyn OptimizerRule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    let LogicalPlan::Aggregate(aggregate) = &plan else { return Ok(Transformed::no(plan)) };
    let has_several =
        |call: &Expr| matches!(call, Expr::AggregateFunction(call) if call.params.distinct && call.params.args.len() > 1);
    if aggregate.aggr_expr.iter().any(has_several) || has_keys_of_one_name(&plan) {
        return Ok(Transformed::no(plan));
    }
    let schema = Arc::clone(plan.schema());
    let rewritten = rule.rewrite(plan, config)?;
    if rewritten.transformed { rewritten.map_data(|plan| with_types(plan, &schema)) } else { Ok(rewritten) }
}

fn with_types(plan: LogicalPlan, schema: &DFSchema) -> Result<LogicalPlan> {
    if plan.schema().fields().iter().zip(schema.fields()).all(|(new, old)| new.data_type() == old.data_type()) {
        return Ok(plan);
    }
    let columns = schema.columns().into_iter().zip(schema.fields()).map(|(column, field)| {
        cast(Expr::Column(column.clone()), field.data_type().clone()).alias_qualified(column.relation, column.name)
    });
    Projection::try_new(columns.collect(), Arc::new(plan)).map(LogicalPlan::Projection)
}

/// Runs the rule that removes grouping keys that derive from other keys, unless two keys have the same name. For
/// `GROUP BY a, a::DATE`, the rule would build a projection with duplicate names.
pub fn drop_dependent_keys(rule: &dyn OptimizerRule, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
    if has_keys_of_one_name(&plan) { Ok(Transformed::no(plan)) } else { rule.rewrite(plan, config) }
}

/// Returns whether an aggregate has two grouping keys with the same name. A cast has the name of its operand.
fn has_keys_of_one_name(plan: &LogicalPlan) -> bool {
    let mut names = HashSet::new();
    matches!(plan, LogicalPlan::Aggregate(node) if !node.group_expr.iter().all(|key| names.insert(key.schema_name().to_string())))
}

/// Wraps each computed join key in a cast to its own type. It runs at the end of the optimizer, since the simplifier removes such
/// casts.
///
/// The physical planner evaluates each computed join key into a column named after the expression, and fails if the name
/// already exists. That happens with our marker functions, which take the name of their operand. The planner generates a unique
/// name only for a cast.
#[derive(Debug)]
pub struct NameJoinKeys;

impl OptimizerRule for NameJoinKeys {
    flightcache_dialect::bottom_up_rule!("name_join_keys");

    fn rewrite(&self, mut plan: LogicalPlan, _: &dyn OptimizerConfig) -> Rewritten {
        let LogicalPlan::Join(join) = &mut plan else { return Ok(Transformed::no(plan)) };
        let mut is_changed = false;
        for (left, right) in &mut join.on {
            for (key, schema) in [(left, join.left.schema()), (right, join.right.schema())] {
                if !matches!(key, Expr::Column(_) | Expr::Cast(_) | Expr::TryCast(_)) {
                    let own_type = key.get_type(schema)?;
                    *key = cast(std::mem::take(key), own_type);
                    is_changed = true;
                }
            }
        }
        Ok(Transformed::new_transformed(plan, is_changed))
    }
}
