//! Precomputes the keys of `ORDER BY` and `PARTITION BY` in a projection.
//!
//! - Lists and structs become bytes. `DataFusion` has several orders for them, which differ in the place of a NULL element, and some fail on
//!   deeper nesting. As in `DuckDB` and `PostgreSQL`, a NULL element is greater than all others.
//! - Other expressions become columns. The physical planner does not always recognise one as the key by which it has just sorted.

use std::sync::{Arc, LazyLock};

use arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, Result};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable as _, LogicalPlan, Projection, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};
use flightcache_datafusion::aggregate::extremes::{has_ordered_bytes, ordered_bytes};
use flightcache_dialect::walk::PlanWalks as _;
use flightcache_frontend::markers::Marker;

use super::calls::rewrite_calls;
use super::rules::Rewritten;

/// The name prefix of the columns that hold precomputed sort keys.
pub(crate) const SORT_KEY: &str = "__sort_key";

#[derive(Debug)]
pub struct ComputeSortKeys;

impl OptimizerRule for ComputeSortKeys {
    flightcache_dialect::bottom_up_rule!("compute_sort_keys");

    fn rewrite(&self, mut plan: LogicalPlan, config: &dyn OptimizerConfig) -> Rewritten {
        if !matches!(plan, LogicalPlan::Sort(_) | LogicalPlan::Window(_) | LogicalPlan::Aggregate(_)) {
            return Ok(Transformed::no(plan));
        }
        let schema = Arc::clone(plan.schema());
        let input = Arc::clone(plan.inputs()[0].schema());
        let is_sort = matches!(plan, LogicalPlan::Sort(_));
        let mut computed: Vec<(Expr, String)> = Vec::new();
        let mut replace = |key: &mut Expr| -> Result<bool> {
            let Some(value) = computed_key(key, &input, is_sort)? else { return Ok(false) };
            let at = computed.iter().position(|(other, _)| *other == value).unwrap_or(computed.len());
            if at == computed.len() {
                computed.push((value, config.alias_generator().next(SORT_KEY)));
            }
            *key = Expr::Column(Column::new_unqualified(&computed[at].1));
            Ok(true)
        };
        if let LogicalPlan::Sort(sort) = &mut plan {
            sort.expr.iter_mut().try_for_each(|key| replace(&mut key.expr).map(drop))?;
        } else {
            plan =
                rewrite_calls(plan, &mut |call| keys_of(call).into_iter().try_fold(false, |any, key| Ok(replace(key)? || any)))?
                    .data;
        }
        if computed.is_empty() {
            return Ok(Transformed::no(plan));
        }
        let columns = |schema: &DFSchema| schema.columns().into_iter().map(Expr::Column);
        let with_keys: Vec<Expr> = columns(&input).chain(computed.into_iter().map(|(value, name)| value.alias(name))).collect();
        let project = |exprs, input| Projection::try_new(exprs, Arc::new(input)).map(LogicalPlan::Projection);
        let plan = plan.map_children_dyn(|input| project(with_keys.clone(), input).map(Transformed::yes))?.data;
        project(columns(&schema).collect(), plan.recompute_schema()?).map(Transformed::yes)
    }
}

fn keys_of(call: &mut Expr) -> Vec<&mut Expr> {
    match call {
        Expr::WindowFunction(call) => {
            let params = &mut call.params;
            params.partition_by.iter_mut().chain(params.order_by.iter_mut().map(|key| &mut key.expr)).collect()
        }
        // With `DISTINCT` or `WITHIN GROUP`, the sort key is also the argument, so it cannot be replaced.
        Expr::AggregateFunction(call) if !call.params.distinct && !call.func.supports_within_group_clause() => {
            call.params.order_by.iter_mut().map(|key| &mut key.expr).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the expression to precompute as a column in place of a sort key, or `None` if the key can be used as it is.
fn computed_key(key: &Expr, input: &DFSchema, is_sort: bool) -> Result<Option<Expr>> {
    if has_ordered_bytes(&key.get_type(input)?) {
        return Ok(Some(sort_key_udf().call(vec![key.clone()])));
    }
    // Do not precompute a key that is just a column wrapped in casts or marker functions. Left as it is, such a key lets a
    // top-k sort push its dynamic filter into the scan.
    let mut operand = key;
    loop {
        operand = match (operand, Marker::of(operand)) {
            (Expr::Alias(alias), _) => &alias.expr,
            (Expr::Cast(cast), _) if is_sort => &cast.expr,
            (_, Some((_, marked))) if is_sort && marked.try_as_col().is_some() => marked,
            (Expr::Column(_) | Expr::Literal(..), _) => return Ok(None),
            _ => return Ok(Some(key.clone())),
        };
    }
}

pub(super) fn sort_key_udf() -> Arc<ScalarUDF> {
    static FUNCTION: LazyLock<Arc<ScalarUDF>> =
        LazyLock::new(|| Arc::new(SortKey(Signature::any(1, Volatility::Immutable)).into()));
    Arc::clone(&FUNCTION)
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct SortKey(Signature);

impl ScalarUDFImpl for SortKey {
    flightcache_dialect::fixed_type_function!("_sort_key", self.0, DataType::Binary);

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        ordered_bytes(&args.args[0].to_array(args.number_rows)?).map(ColumnarValue::Array)
    }
}
