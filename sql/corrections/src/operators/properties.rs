//! Some physical operators wrongly report columns as sorted or constant. This module hides those claims, so that the planner
//! does not remove sorts or sort keys that are needed.
//!
//! | operator | false claim |
//! |---|---|
//! | outer join | a constant column of one input stays constant when that input is padded with NULLs |
//! | union | a column that is constant in each input needs no sorting, even to find the first rows of the whole union |
//! | union | an input that is sorted by one of two equal columns counts as sorted by the other |
//! | sort-merge join | a projection may move below it without a change to its filter |
//! | window | a partition key that is constant, or equal to a sorted column, is still known as such to later rules and nodes |
//! | grouping sets | keys keep their order, value and partition, although each set replaces some by NULL |
//! | limit | a sort above the limit may move below it, and then needs no more rows than the limit returns |
//! | offset | the order of its input does not matter |
//!
//! A projection wraps each affected column in `_opaque`, an identity function that the planner cannot see through.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};

use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{JoinType, Result, ScalarValue};
use datafusion::logical_expr::{
    ColumnarValue, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, TypeSignature, Volatility,
};
use datafusion::physical_expr::expressions::{Column, lit};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::{AcrossPartitions, PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_optimizer::PhysicalOptimizerRule as _;
use datafusion::physical_optimizer::output_requirements::{OutputRequirementExec, OutputRequirements};
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateInputMode};
use datafusion::physical_plan::joins::{HashJoinExec, NestedLoopJoinExec, SortMergeJoinExec};
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::union::UnionExec;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties as _};
use flightcache_dialect::PhysicalRule;
use flightcache_frontend::markers::HIDDEN_COLUMN;

type Plan = Arc<dyn ExecutionPlan>;

pub const HIDE_FALSE_PROPERTIES: PhysicalRule = PhysicalRule::Whole("hide_false_properties", |plan, config| {
    let hide_below_sorts = |plan: Plan| {
        let needs_order = !plan.is::<OutputRequirementExec>() && plan.required_input_ordering().iter().any(Option::is_some);
        if needs_order || plan.is::<SortExec>() { hide_limits(plan, config) } else { Ok(Transformed::no(plan)) }
    };
    let plan = plan.transform_up(|plan| {
        keep_order_below_offset(plan, config)?
            .transform_data(|plan| hide_partition_keys(plan, config))?
            .transform_data(hide_below_sorts)?
            .transform_data(|plan| {
                let columns = false_columns(&plan);
                hide(plan, &columns, config)
            })
    });
    Ok(plan?.data)
});

/// Keeps the optimizer from removing the sort below an `OFFSET` without `LIMIT`. `DataFusion` keeps an inner sort only if it has
/// a limit, so this sort is marked as required, like the final sort of a query.
fn keep_order_below_offset(plan: Plan, config: &ConfigOptions) -> Result<Transformed<Plan>> {
    if plan.downcast_ref::<GlobalLimitExec>().is_none_or(|limit| limit.fetch().is_some()) {
        return Ok(Transformed::no(plan));
    }
    plan.map_children(|input| OutputRequirements::new_add_mode().optimize(input, config).map(Transformed::yes))
}

/// Hides from the optimizer that a window's `PARTITION BY` key is constant, or equal to another column.
fn hide_partition_keys(plan: Plan, config: &ConfigOptions) -> Result<Transformed<Plan>> {
    let calls = (plan.downcast_ref::<WindowAggExec>().map(WindowAggExec::window_expr))
        .or_else(|| plan.downcast_ref::<BoundedWindowAggExec>().map(BoundedWindowAggExec::window_expr));
    let Some(keys) = calls.and_then(<[_]>::first).map(|call| call.partition_by().to_vec()) else {
        return Ok(Transformed::no(plan));
    };
    plan.map_children(|input| {
        let known = input.equivalence_properties().eq_group();
        let doubtful = keys.iter().filter(|key| known.get_equivalence_class(key).is_some());
        let columns = doubtful.flat_map(collect_columns).map(|column| column.index()).collect();
        hide(input, &columns, config)
    })
}

/// Adds an opaque projection above the limits in this operator's input, so that the optimizer cannot push a sort below them.
fn hide_limits(plan: Plan, config: &ConfigOptions) -> Result<Transformed<Plan>> {
    plan.map_children(|input| {
        if input.is::<GlobalLimitExec>() || (input.fetch().is_some() && !input.children().is_empty()) {
            let columns = (0..input.schema().fields().len()).collect();
            hide(input, &columns, config)
        } else if input.maintains_input_order().contains(&true) || input.is::<UnionExec>() {
            hide_limits(input, config)
        } else {
            Ok(Transformed::no(input))
        }
    })
}

/// Returns the indexes of the output columns that the operator may wrongly report as sorted, constant or partitioned.
fn false_columns(plan: &Plan) -> HashSet<usize> {
    if let Some(aggregate) = plan.downcast_ref::<AggregateExec>() {
        let keys = aggregate.group_expr();
        let has_sets = keys.has_grouping_set() && aggregate.mode().input_mode() == AggregateInputMode::Raw;
        return if has_sets { (0..keys.expr().len()).collect() } else { HashSet::new() };
    }
    let has_equal_columns = |input: &&Plan| input.equivalence_properties().eq_group().iter().any(|class| class.len() > 1);
    if plan.downcast_ref::<SortMergeJoinExec>().is_some_and(|join| join.filter().is_some())
        || plan.is::<UnionExec>() && plan.children().iter().any(has_equal_columns)
    {
        return (0..plan.schema().fields().len()).collect();
    }
    let join_type = (plan.downcast_ref::<HashJoinExec>().map(|join| *join.join_type()))
        .or_else(|| plan.downcast_ref::<NestedLoopJoinExec>().map(|join| *join.join_type()))
        .or_else(|| plan.downcast_ref::<SortMergeJoinExec>().map(SortMergeJoinExec::join_type));
    let pads = matches!(join_type, Some(JoinType::Left | JoinType::Right | JoinType::Full));
    if !pads && !plan.is::<UnionExec>() {
        return HashSet::new();
    }
    let constants = plan.equivalence_properties().constants().into_iter();
    let doubtful = constants.filter(|constant| pads || !matches!(constant.across_partitions, AcrossPartitions::Uniform(Some(_))));
    doubtful.flat_map(|constant| collect_columns(&constant.expr)).map(|column| column.index()).collect()
}

fn hide(plan: Plan, columns: &HashSet<usize>, config: &ConfigOptions) -> Result<Transformed<Plan>> {
    if columns.is_empty() {
        return Ok(Transformed::no(plan));
    }
    let schema = plan.schema();
    let config = Arc::new(config.clone());
    let call = |args| -> Result<Arc<dyn PhysicalExpr>> {
        Ok(Arc::new(ScalarFunctionExpr::try_new(opaque_udf(), args, &schema, Arc::clone(&config))?))
    };
    let mut exprs = Vec::new();
    for (at, field) in schema.fields().iter().enumerate() {
        let column: Arc<dyn PhysicalExpr> = Arc::new(Column::new(field.name(), at));
        // Wrap the column in a call with two dummy arguments, to hide its properties from the optimizer. The nested call keeps
        // the result from being treated as a constant. The column index keeps two wrapped columns from being treated as equal.
        let value = if columns.contains(&at) { call(vec![column, call(Vec::new())?, lit(at as u64)])? } else { column };
        exprs.push((value, field.name().clone()));
    }
    Ok(Transformed::yes(Arc::new(ProjectionExec::try_new(exprs, plan)?)))
}

pub(super) fn opaque_udf() -> Arc<ScalarUDF> {
    static FUNCTION: LazyLock<Arc<ScalarUDF>> = LazyLock::new(|| {
        // The function is declared volatile, so that no rule moves it.
        Arc::new(Opaque(Signature::one_of(vec![TypeSignature::Nullary, TypeSignature::Any(3)], Volatility::Volatile)).into())
    });
    Arc::clone(&FUNCTION)
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Opaque(Signature);

impl ScalarUDFImpl for Opaque {
    fn name(&self) -> &'static str {
        HIDDEN_COLUMN
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types.first().cloned().unwrap_or(DataType::Null))
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(args.arg_fields.first().map_or_else(|| Arc::new(Field::new(self.name(), DataType::Null, true)), Arc::clone))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Ok(args.args.into_iter().next().unwrap_or(ColumnarValue::Scalar(ScalarValue::Null)))
    }
}
