//! The analyzer rule that rewrites the uses of variants in a plan, bottom-up. It also makes `jsonb` values compare by sort keys.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, Result};
use datafusion::functions_aggregate::first_last::first_value_udaf;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Aggregate, DescribeTable, Distinct, Expr, JoinConstraint, LogicalPlan, Projection, Union, Unnest, Values, lit,
};
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::{PlanWalks as _, for_each_node, has_subexpression};
use flightcache_frontend::stand_in::stand_in;
use flightcache_piece::map_children;
use flightcache_variant::{Target, holds_variant, is_variant};

use super::calls::is_call;
use super::expressions::{Rewriter, wrap_in_extraction};
use super::marks::VariantTypes;
use crate::json::{self, Mark};

pub const VARIANTS: AnalyzerPass = AnalyzerPass("variants", |plan, config| {
    if let LogicalPlan::DescribeTable(table) = &plan {
        return Ok(described(table).unwrap_or(plan));
    }
    let mut types = VariantTypes::default();
    let mut has_jsonb = false;
    for_each_node(&plan, |node| {
        if node.inputs().is_empty() {
            types.add(node.schema().fields());
        }
        has_jsonb |= node.schema().fields().iter().any(|field| Mark::of(field) == Some(Mark::Jsonb));
    });
    if !types.has_variants() && !has_jsonb && !has_subexpression(&plan, is_call) {
        return Ok(plan);
    }
    let zone = config.execution.time_zone.as_deref().filter(|zone| *zone != "UTC");
    let rewritten = plan.transform_up_with_subqueries_dyn(|node| {
        let schema = merge_schema(&node.inputs());
        rewrite(node, &Rewriter { schema: &schema, types: &types, zone }).map(Transformed::yes)
    });
    Ok(rewritten?.data)
});

fn rewrite(node: LogicalPlan, rewriter: &Rewriter<'_>) -> Result<LogicalPlan> {
    use LogicalPlan as P;
    let mut node = match node {
        P::Unnest(unnest) => return with_jsonb_items(unnest),
        P::Union(union) => return unify(union, rewriter.types),
        P::Distinct(Distinct::All(input)) if columns(input.schema()).iter().any(|column| rewriter.needs_key(column)) => {
            let keys = columns(input.schema());
            return rewrite(P::Aggregate(Aggregate::try_new(input, keys, Vec::new())?), rewriter);
        }
        P::Projection(_) | P::Aggregate(_) | P::Window(_) | P::Distinct(_) | P::Filter(_) | P::Join(_) | P::Sort(_) => {
            with_expressions(node, rewriter)?
        }
        other => other,
    };
    match &mut node {
        P::Sort(sort) => sort.expr.iter_mut().try_for_each(|key| rewriter.key(&mut key.expr))?,
        P::Distinct(Distinct::On(distinct)) => {
            let sorted = distinct.sort_expr.iter_mut().flatten().map(|key| &mut key.expr);
            distinct.on_expr.iter_mut().chain(sorted).try_for_each(|key| rewriter.key(key))?;
        }
        P::Join(join) => {
            join.on.iter_mut().try_for_each(|(left, right)| rewriter.compare(&mut [left, right]))?;
            // `USING` supports only plain columns as join keys, so switch to `ON`.
            if join.on.iter().any(|(left, _)| matches!(left, Expr::ScalarFunction(_))) {
                join.join_constraint = JoinConstraint::On;
            }
        }
        P::Aggregate(aggregate) if aggregate.group_expr.iter().any(|key| rewriter.needs_key(key)) => {
            return grouped_by_keys(aggregate, rewriter);
        }
        _ => {}
    }
    node.recompute_schema()
}

/// Rewrites a node's expressions, and keeps the names of its columns.
fn with_expressions(node: LogicalPlan, rewriter: &Rewriter<'_>) -> Result<LogicalPlan> {
    let is_projection = matches!(node, LogicalPlan::Projection(_));
    let has_names = !matches!(node, LogicalPlan::Sort(_));
    let names = NamePreserver::new(&node);
    let rewritten = node.map_expressions_dyn(|written| {
        let name = names.save(&written);
        let expr = rewriter.rewrite(written.clone())?;
        Ok(Transformed::yes(match written {
            _ if expr == written || !has_names => expr,
            Expr::GroupingSet(_) => expr,
            Expr::Column(_) | Expr::Alias(_) => name.restore(expr),
            _ if is_projection && expr.qualified_name() != written.qualified_name() => stand_in(&written, expr),
            _ => name.restore(expr),
        }))
    });
    Ok(rewritten?.data)
}

/// Restores the `jsonb` metadata on the columns that result from unnesting a list of `jsonb`.
fn with_jsonb_items(unnest: Unnest) -> Result<LogicalPlan> {
    let holds_jsonb = |at: &usize| match unnest.input.schema().field(*at).data_type() {
        DataType::List(item) => Mark::of(item) == Some(Mark::Jsonb) && unnest.list_type_columns.iter().any(|list| list.0 == *at),
        _ => false,
    };
    let is_jsonb: Vec<bool> = unnest.dependency_indices.iter().map(holds_jsonb).collect();
    let node = LogicalPlan::Unnest(unnest).recompute_schema()?;
    if !is_jsonb.contains(&true) {
        return Ok(node);
    }
    let values = node.schema().columns().into_iter().zip(is_jsonb).map(|(column, is_jsonb)| {
        let value = Expr::Column(column.clone());
        Ok(if is_jsonb { json::call("_jsonb", vec![value])?.alias_qualified(column.relation, column.name) } else { value })
    });
    Projection::try_new(values.collect::<Result<_>>()?, Arc::new(node)).map(LogicalPlan::Projection)
}

fn columns(schema: &DFSchema) -> Vec<Expr> {
    schema.columns().into_iter().map(Expr::Column).collect()
}

/// Rewrites an aggregate to group by the sort keys of variants, because equal variants may have different bytes. Each group
/// returns its first variant.
fn grouped_by_keys(aggregate: &Aggregate, rewriter: &Rewriter<'_>) -> Result<LogicalPlan> {
    let mut keys = aggregate.group_expr.clone();
    let mut calls = aggregate.aggr_expr.clone();
    for (at, (key, Column { relation, name, .. })) in keys.iter_mut().zip(aggregate.schema.columns()).enumerate() {
        if rewriter.needs_key(key) {
            let mut value = key.clone();
            rewriter.key(key)?;
            *key = std::mem::take(key).alias(format!("__variant_key_{at}"));
            rewriter.unify(std::iter::once(&mut value))?;
            calls.push(first_value_udaf().call(vec![value]).alias_qualified(relation, name));
        }
    }
    let grouped = Aggregate::try_new(Arc::clone(&aggregate.input), keys, calls)?;
    Projection::try_new(columns(&aggregate.schema), Arc::new(LogicalPlan::Aggregate(grouped))).map(LogicalPlan::Projection)
}

/// Converts a column of a union to an unshredded variant if it is a variant in any input, unless all inputs have the same
/// shredded type.
fn unify(union: Union, types: &VariantTypes) -> Result<LogicalPlan> {
    let differs = |at: usize| {
        let fields: Vec<_> = union.inputs.iter().map(|input| &input.schema().fields()[at]).collect();
        fields.iter().any(|field| is_variant(&types.restored(field)))
            && fields.iter().any(|field| !is_variant(field) || field.data_type() != union.schema.field(at).data_type())
    };
    let differing: Vec<usize> = (0..union.schema.fields().len()).filter(|at| differs(*at)).collect();
    if differing.is_empty() {
        return Ok(LogicalPlan::Union(union));
    }
    let unshredded = |input: &Arc<LogicalPlan>| {
        let mut values = columns(input.schema());
        for &at in &differing {
            let (table, name) = values[at].qualified_name();
            wrap_in_extraction(&mut values[at], Target::VARIANT)?;
            values[at] = std::mem::take(&mut values[at]).alias_qualified(table, name);
        }
        Ok(Arc::new(LogicalPlan::Projection(Projection::try_new(values, Arc::clone(input))?)))
    };
    let inputs = union.inputs.iter().map(unshredded).collect::<Result<Vec<_>>>()?;
    let field = |(at, (table, field)): (usize, (Option<&_>, &Arc<Field>))| {
        let variant =
            differing.contains(&at).then(|| Arc::new(inputs[0].schema().field(at).as_ref().clone().with_name(field.name())));
        (table.cloned(), variant.unwrap_or_else(|| Arc::clone(field)))
    };
    let schema =
        DFSchema::new_with_metadata(union.schema.iter().enumerate().map(field).collect(), union.schema.metadata().clone())?;
    Ok(LogicalPlan::Union(Union { inputs, schema: Arc::new(schema) }))
}

/// Builds the result of `DESCRIBE` for a table with variants, or returns `None` if it has none. `DataFusion` would show the
/// storage struct instead of `VARIANT`.
fn described(table: &DescribeTable) -> Option<LogicalPlan> {
    /// A type that no real column has, so that its printed name can safely be replaced by `VARIANT`.
    const PLACEHOLDER: DataType = DataType::FixedSizeBinary(-1);
    fn shown(field: &Field) -> Field {
        if is_variant(field) {
            return Field::new(field.name(), PLACEHOLDER, field.is_nullable());
        }
        field.clone().with_data_type(map_children(field.data_type(), |child| Arc::new(shown(child))))
    }
    let fields = table.schema.fields();
    let row = |field: &Arc<Field>| {
        let data_type = shown(field).data_type().to_string().replace(&PLACEHOLDER.to_string(), "VARIANT");
        vec![lit(field.name()), lit(data_type), lit(if field.is_nullable() { "YES" } else { "NO" })]
    };
    let values = || Values { schema: Arc::clone(&table.output_schema), values: fields.iter().map(row).collect() };
    fields.iter().any(|field| holds_variant(field)).then(|| LogicalPlan::Values(values()))
}
