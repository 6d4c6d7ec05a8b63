//! Applies the rewrites of constants to a plan bottom-up, so that each node sees the rewritten types of its inputs.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, Result};
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::logical_expr::expr_rewriter::{NamePreserver, coerce_plan_expr_for_schema};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan, Union};
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

use super::Rewriter;
use super::units::{Need, common_timestamp, shows_unit};

/// Makes a session compare constants exactly, and keep timestamps beyond 2262 from overflowing.
pub fn with_exact_literals(mut session: SessionStateBuilder) -> SessionStateBuilder {
    session.analyzer().get_or_insert_default().rules.insert(0, Arc::new(EXACT_LITERALS));
    session
}

pub const EXACT_LITERALS: AnalyzerPass = AnalyzerPass("exact_literals", |plan, config| {
    let mut pass = Pass { config, keeps_units: depends_on_units(&plan)?, has_new_types: false, retyped: HashMap::new() };
    Ok(pass.plan(plan)?.data)
});

/// Returns whether changing the unit of the plan's timestamps is unsafe. That is the case if the unit affects a result, as in a
/// cast to a number, or if a recursive query has already fixed the types.
fn depends_on_units(plan: &LogicalPlan) -> Result<bool> {
    plan.exists_with_subqueries(|node| match node {
        LogicalPlan::RecursiveQuery(_) => Ok(true),
        _ => node.exists_expression(|expr| Ok(shows_unit(expr, || visible_columns(node)))),
    })
}

/// Returns the schema against which a node's expressions are resolved.
pub(super) fn visible_columns(node: &LogicalPlan) -> Arc<DFSchema> {
    match node.inputs()[..] {
        [] => Arc::clone(node.schema()),
        [input] => Arc::clone(input.schema()),
        ref inputs => Arc::new(merge_schema(inputs)),
    }
}

struct Pass<'a> {
    config: &'a ConfigOptions,
    keeps_units: bool,
    /// Whether a rewrite may have changed a column's type, so that the schemas of parent nodes must be recomputed.
    has_new_types: bool,
    /// The new field of each column whose type changed, keyed by column and old type. It is used to update outer references in
    /// subqueries, which hold copies of the fields.
    retyped: HashMap<(Column, DataType), FieldRef>,
}

impl Pass<'_> {
    fn plan(&mut self, plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
        plan.transform_up_dyn(|node| {
            let before = Arc::clone(node.schema());
            let node = node.map_subqueries_dyn(|subquery| self.plan(subquery))?.transform_data(|node| self.node(node))?;
            if !self.has_new_types {
                return Ok(node);
            }
            let node = node.data.recompute_schema()?;
            for ((table, old), new) in before.iter().zip(node.schema().fields()) {
                if old.data_type() != new.data_type() {
                    self.retyped.insert((Column::from((table, old)), old.data_type().clone()), Arc::clone(new));
                }
            }
            Ok(Transformed::yes(node))
        })
    }

    fn node(&mut self, node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
        if let LogicalPlan::Union(union) = node {
            return self.union(union);
        }
        if !node.exists_expression(|expr| Ok(!matches!(expr, Expr::Column(_))))? {
            return Ok(Transformed::no(node));
        }
        let schema = visible_columns(&node);
        let rewriter = Rewriter { schema: &schema, config: self.config, keeps_units: self.keeps_units };
        let names = NamePreserver::new(&node);
        let node = node.map_expressions_dyn(|expr| {
            let name = names.save(&expr);
            let expr = expr.transform_up_dyn(|expr| match expr {
                Expr::OuterReferenceColumn(field, column) => {
                    let new = self.retyped.get(&(column.clone(), field.data_type().clone()));
                    Ok(Transformed::new_transformed(
                        Expr::OuterReferenceColumn(new.cloned().unwrap_or(field), column),
                        new.is_some(),
                    ))
                }
                mut other => {
                    let is_changed = rewriter.keep_ranges(&mut other);
                    Transformed::new_transformed(other, is_changed).transform_data(|expr| rewriter.rewrite(expr))
                }
            })?;
            Ok(if expr.transformed { expr.update_data(|expr| name.restore(expr)) } else { expr })
        })?;
        self.has_new_types |= node.transformed && !matches!(node.data, LogicalPlan::Filter(_) | LogicalPlan::Join(_));
        Ok(node)
    }

    /// Casts the timestamps of a union's inputs to their common type. Before type coercion, a union reports the types of its
    /// first input.
    fn union(&mut self, mut union: Union) -> Result<Transformed<LogicalPlan>> {
        let mut is_changed = false;
        for at in 0..union.schema.fields().len() {
            let types: Vec<_> = union.inputs.iter().map(|input| input.schema().field(at).data_type().clone()).collect();
            let need = || if self.keeps_units { Need::Nothing } else { self.need_of_all(&union.inputs, at) };
            let Some(common) = common_timestamp(&types, need) else { continue };
            if types.iter().chain([union.schema.field(at).data_type()]).all(|of| *of == common) {
                continue;
            }
            cast_union_column(&mut union, at, &common)?;
            is_changed = true;
        }
        self.has_new_types |= is_changed;
        Ok(Transformed::new_transformed(LogicalPlan::Union(union), is_changed))
    }

    fn need_of_all(&self, plans: &[Arc<LogicalPlan>], column: usize) -> Need {
        let need = |plan: &Arc<LogicalPlan>| match &**plan {
            LogicalPlan::Projection(projection) => {
                Rewriter { schema: projection.input.schema(), config: self.config, keeps_units: self.keeps_units }
                    .need(&projection.expr[column].clone().unalias())
            }
            LogicalPlan::Union(union) => self.need_of_all(&union.inputs, column),
            LogicalPlan::Distinct(Distinct::All(input)) => self.need_of_all(std::slice::from_ref(input), column),
            other => Need::of_type(other.schema().field(column).data_type()),
        };
        plans.iter().map(need).max().unwrap_or(Need::Nothing)
    }
}

/// Casts a column of a union to `data_type` in all its inputs.
pub fn cast_union_column(union: &mut Union, column: usize, data_type: &DataType) -> Result<()> {
    for input in &mut union.inputs {
        *input = Arc::new(coerce_plan_expr_for_schema((**input).clone(), &with_type(input.schema(), column, data_type)?)?);
    }
    union.schema = Arc::new(with_type(&union.schema, column, data_type)?);
    Ok(())
}

pub(super) fn with_type(schema: &DFSchema, column: usize, data_type: &DataType) -> Result<DFSchema> {
    let mut fields: Vec<_> = schema.iter().map(|(table, field)| (table.cloned(), Arc::clone(field))).collect();
    Arc::make_mut(&mut fields[column].1).set_data_type(data_type.clone());
    DFSchema::new_with_metadata(fields, schema.metadata().clone())
}
