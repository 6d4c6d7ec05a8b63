//! Keeps physical filter pushdown from applying a filter to a different column of the same name.
//!
//! Operators find a filter's columns in their inputs by name alone. So the dynamic filter of `ORDER BY b.id LIMIT 9` may reach
//! the scan of `a.id`. While the rule runs, a temporary *gate* operator above each operator with an ambiguous column blocks the
//! filters on that column. Other filters pass.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::datatypes::Schema;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{JoinType, Result, internal_err};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::filter_pushdown::{ChildFilterDescription, FilterDescription, FilterPushdownPhase};
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::union::UnionExec;

type Plan = Arc<dyn ExecutionPlan>;

pub fn push_filters(rule: &dyn PhysicalOptimizerRule, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
    let gated = plan.transform_up(|input| {
        let open = open_columns(&input);
        let is_needed = open.len() < input.schema().fields().len();
        Ok(if is_needed { Transformed::yes(Arc::new(Gate { input, open }) as Plan) } else { Transformed::no(input) })
    })?;
    let plan = rule.optimize(gated.data, config)?;
    if !gated.transformed {
        return Ok(plan);
    }
    let without_gate = |node: Plan| match node.downcast_ref::<Gate>() {
        Some(gate) => Ok(Transformed::yes(Arc::clone(&gate.input))),
        None => Ok(Transformed::no(node)),
    };
    Ok(plan.transform_up(without_gate)?.data)
}

fn name_counts(schema: &Schema) -> HashMap<&str, usize> {
    let mut counts = HashMap::new();
    for field in schema.fields() {
        *counts.entry(field.name().as_str()).or_default() += 1;
    }
    counts
}

/// Returns the indexes of the output columns on which filters can safely be pushed down, because their names are unambiguous in
/// the operator's output and inputs.
fn open_columns(plan: &Plan) -> HashSet<usize> {
    let output = plan.schema();
    let inputs: Vec<_> = plan.children().iter().map(|input| input.schema()).collect();
    let counts: Vec<_> = inputs.iter().chain([&output]).map(|schema| name_counts(schema)).collect();
    let is_semi_join = |join: &HashJoinExec| matches!(join.join_type(), JoinType::LeftSemi | JoinType::RightSemi);
    let is_open = |at: usize, name: &str| {
        let inputs_with_name = counts[..inputs.len()].iter().filter(|counts| counts.contains_key(name)).count();
        let is_its_own = if let Some(aggregate) = plan.downcast_ref::<AggregateExec>() {
            // A computed grouping key may have the same name as its input column, so check that the key really is that column.
            let is_that_column = |key: &Arc<dyn PhysicalExpr>| key.downcast_ref::<Column>().is_some_and(|key| key.name() == name);
            inputs_with_name == 0 || aggregate.group_expr().expr().get(at).is_some_and(|(key, _)| is_that_column(key))
        } else if plan.is::<UnionExec>() {
            inputs.iter().all(|input| input.field(at).name() == name)
        } else {
            // A semi join pushes a filter on its key to both inputs, so the column name must not occur in both.
            inputs_with_name < 2 || !plan.downcast_ref().is_some_and(is_semi_join)
        };
        is_its_own && counts.iter().all(|counts| counts.get(name).is_none_or(|&count| count == 1))
    };
    (0..output.fields().len()).filter(|&at| is_open(at, output.field(at).name())).collect()
}

#[derive(Debug)]
struct Gate {
    input: Plan,
    open: HashSet<usize>,
}

flightcache_dialect::shown_by_name!(Gate);

impl ExecutionPlan for Gate {
    flightcache_dialect::single_input_operator!("Gate", |gate, input| Arc::new(Self { input, open: gate.open.clone() }));

    fn gather_filters_for_pushdown(
        &self,
        _: FilterPushdownPhase,
        filters: Vec<Arc<dyn PhysicalExpr>>,
        _: &ConfigOptions,
    ) -> Result<FilterDescription> {
        let passed = ChildFilterDescription::from_child_with_allowed_indices(&filters, self.open.clone(), &self.input)?;
        Ok(FilterDescription::new().with_child(passed))
    }

    fn execute(&self, _: usize, _: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        internal_err!("a gate is removed before its plan runs")
    }
}
