//! Builds the logical plan for the chosen join tree.

use std::sync::Arc;

use datafusion::common::{JoinConstraint, JoinType, NullEquality, Result};
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, Filter, Join, LogicalPlan};

use super::graph::{Condition, JoinGraph, Key, Set};
use super::search::Tree;
use super::sizes::Sizes;

pub(super) fn plan(graph: &JoinGraph, sizes: &Sizes, tree: &Tree) -> Result<Arc<LogicalPlan>> {
    let Some([left, right]) = &tree.inputs else {
        let relation = &graph.relations[tree.relations.trailing_zeros() as usize];
        let own = graph.conditions.iter().filter(|condition| condition.relations == tree.relations);
        return filtered(Arc::clone(&relation.plan), own);
    };
    let left_plan = plan(graph, sizes, left)?;
    let right_plan = plan(graph, sizes, right)?;
    let conditions = graph.conditions.iter().filter(|condition| condition.applies_at(left.relations, right.relations));
    if let Some(attached) = graph.attachment(right.relations) {
        let join = Join::try_new(
            left_plan,
            right_plan,
            attached.on.clone(),
            attached.filter.clone(),
            attached.join_type,
            JoinConstraint::On,
            attached.null_equality,
            attached.null_aware,
        )?;
        return filtered(Arc::new(LogicalPlan::Join(join)), conditions);
    }
    let mut on = Vec::new();
    for class in &graph.classes {
        // Use one key per equivalence class. With a redundant second column, the join could not use an array as its hash table.
        let left_keys = representatives(class, left.relations, sizes);
        let right_keys = representatives(class, right.relations, sizes);
        if let ([first_left, other_left @ ..], [first_right, ..]) = (&left_keys[..], &right_keys[..]) {
            on.extend(right_keys.iter().map(|key| (first_left.expr.clone(), key.expr.clone())));
            on.extend(other_left.iter().map(|key| (key.expr.clone(), first_right.expr.clone())));
        }
    }
    let mut others = Vec::new();
    for condition in conditions {
        match &condition.expr {
            Expr::BinaryExpr(equality) if condition.is_key(left.relations, right.relations) => {
                on.push((Expr::clone(&equality.left), Expr::clone(&equality.right)));
            }
            Expr::BinaryExpr(equality) if condition.is_key(right.relations, left.relations) => {
                on.push((Expr::clone(&equality.right), Expr::clone(&equality.left)));
            }
            other => others.push(other.clone()),
        }
    }
    let filter = conjunction(others);
    let nulls = NullEquality::NullEqualsNothing;
    let join = Join::try_new(left_plan, right_plan, on, filter, JoinType::Inner, JoinConstraint::On, nulls, false)?;
    Ok(Arc::new(LogicalPlan::Join(join)))
}

/// Returns the keys of an equivalence class that a join must compare for one of its inputs.
///
/// If the keys come from several relations, a lower join has already equated them, so one key suffices. The largest relation's
/// key is chosen, because its scan gains most from a key filter. Keys from a single relation have not been compared yet, so all
/// are returned.
fn representatives<'a>(class: &'a [Key], input: Set, sizes: &Sizes) -> Vec<&'a Key> {
    let keys: Vec<&Key> = class.iter().filter(|key| input & (1 << key.relation) != 0).collect();
    if keys.iter().all(|key| key.relation == keys[0].relation) {
        return keys;
    }
    let rows = |key: &Key| sizes.relations[key.relation].estimate.rows;
    keys.into_iter().max_by(|a, b| rows(a).total_cmp(&rows(b))).into_iter().collect()
}

fn filtered<'a>(input: Arc<LogicalPlan>, conditions: impl Iterator<Item = &'a Condition>) -> Result<Arc<LogicalPlan>> {
    Ok(match conjunction(conditions.map(|condition| condition.expr.clone())) {
        Some(predicate) => Arc::new(LogicalPlan::Filter(Filter::try_new(predicate, input)?)),
        None => input,
    })
}
