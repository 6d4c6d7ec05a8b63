//! Decorrelates the joins and unions within a subquery.

use std::sync::Arc;

use datafusion::common::{Column, Result, internal_err};
use datafusion::logical_expr::{Expr, Join, JoinType, LogicalPlan, Union, when};

use super::lift::Lifted;
use super::outer::Outer;
use super::plans::{columns, filter, join, join_conditions, named, project, same};

impl Outer<'_> {
    pub(super) fn join(&self, node: &Join) -> Result<Lifted> {
        let on = join_conditions(node);
        let is_left = match node.join_type {
            JoinType::Inner => {
                let left = self.lift(&node.left)?;
                let right = self.lift(&node.right)?;
                let plan = join(left.plan, JoinType::Inner, right.plan, Vec::new())?;
                return self.restrict(Lifted::new(plan, [left.conditions, right.conditions].concat()), on);
            }
            JoinType::Full => return self.full_join(node, on),
            JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark => true,
            JoinType::Right | JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => false,
        };
        // The correlated conditions of the preserved side are pulled up further. Those of the other side become conditions of
        // this join.
        let (kept, matched) = if is_left { (&node.left, &node.right) } else { (&node.right, &node.left) };
        let matched = self.lift(matched)?;
        let on = [on, matched.conditions].concat();
        let kept = self.bind(self.lift(kept)?, self.columns_of(&on)?)?;
        let on = on.into_iter().map(|condition| kept.resolve(condition)).collect::<Result<_>>()?;
        let (left, right) = if is_left { (kept.plan, matched.plan) } else { (matched.plan, kept.plan) };
        Ok(Lifted::new(join(left, node.join_type, right, on)?, kept.conditions))
    }

    /// Builds a plan that evaluates the correlated `plan` for every distinct value of the `outer` columns, so that no
    /// correlated conditions remain. Also returns the columns that hold the outer values.
    fn for_each_value(&self, plan: &LogicalPlan, outer: &[Column]) -> Result<(LogicalPlan, Vec<Expr>)> {
        let lifted = self.bind(self.lift(plan)?, outer.to_vec())?;
        let Some(values) = outer.iter().map(|column| lifted.bound(column)).collect() else {
            return internal_err!("an outer column is not bound");
        };
        let conditions =
            lifted.conditions.iter().map(|condition| lifted.resolve(condition.clone())).collect::<Result<Vec<_>>>()?;
        Ok((filter(lifted.plan, conditions)?, values))
    }

    fn full_join(&self, node: &Join, on: Vec<Expr>) -> Result<Lifted> {
        let outer = self.columns_in(&LogicalPlan::Join(node.clone()))?;
        let (left, left_values) = self.for_each_value(&node.left, &outer)?;
        let (right, right_values) = self.for_each_value(&node.right, &outer)?;
        let left = Lifted::new(left, self.tie(left_values.clone(), &outer)?);
        let mut on = on.into_iter().map(|condition| left.resolve(condition)).collect::<Result<Vec<_>>>()?;
        let mut outputs = columns(&node.schema);
        let mut values = Vec::new();
        for (left, right) in left_values.into_iter().zip(right_values) {
            on.push(same(left.clone(), right.clone()));
            let (output, value) = self.define_domain(when(left.clone().is_not_null(), left).otherwise(right)?);
            outputs.push(output);
            values.push(value);
        }
        Ok(Lifted::new(project(join(left.plan, JoinType::Full, right, on)?, outputs)?, self.tie(values, &outer)?))
    }

    pub(super) fn union(&self, node: &Union, outer: &[Column]) -> Result<Lifted> {
        let values: Vec<Expr> = outer.iter().map(|column| self.define_domain(column.clone().into()).1).collect();
        let names: Vec<Column> =
            node.schema.columns().into_iter().chain(values.iter().filter_map(Expr::try_as_col).cloned()).collect();
        let inputs = node.inputs.iter().map(|input| {
            let (plan, values) = self.for_each_value(input, outer)?;
            let outputs = columns(input.schema()).into_iter().chain(values).zip(&names).map(|(output, name)| named(output, name));
            project(plan, outputs.collect()).map(Arc::new)
        });
        let plan = LogicalPlan::Union(Union::try_new_with_loose_types(inputs.collect::<Result<_>>()?)?);
        // A union drops the qualifiers of its inputs.
        let outputs = columns(plan.schema()).into_iter().zip(&names).map(|(output, name)| named(output, name)).collect();
        Ok(Lifted::new(project(plan, outputs)?, self.tie(values, outer)?))
    }

    /// Builds a condition `value IS NOT DISTINCT FROM outer column` for each pair of `values` and `outer`.
    pub(super) fn tie(&self, values: Vec<Expr>, outer: &[Column]) -> Result<Vec<Expr>> {
        values.into_iter().zip(outer).map(|(value, column)| Ok(same(value, self.reference(column)?))).collect()
    }
}
