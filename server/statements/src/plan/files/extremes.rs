//! Computes `max` and `min` of a partition column from the directory names and one footer.
//!
//! Such an aggregate has the same value over the files of that one partition, so it needs no other files. A filter that compares
//! with the aggregate, as in `day > (SELECT max(day) FROM t) - 7`, then determines its files before anything runs.
//!
//! Some tables are described separately for each scan: tables with declared columns, and tables that are needed whole although
//! a file cannot be read. A scan of such a table would open all files, so the value replaces the aggregate in the running plan.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan, LogicalPlanBuilder, Projection, TableScan, ident, lit};
use flightcache_datafusion::{CachedTable, to_datafusion};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, for_each_node};

use super::needs::NeedCollector;
use crate::plan::scope::StatementScope;
use crate::plan::walk::scanned;
use crate::resolve::Tables;

/// Replaces the `min` and `max` aggregates of partition columns by constants, and adds the files that they need to `collector`.
pub(super) async fn fold(plan: LogicalPlan, tables: &Tables, collector: &mut NeedCollector<'_>) -> Result<LogicalPlan> {
    let mut known = HashMap::new();
    for aggregate in candidates(&plan) {
        if let Some(values) = values_of(&aggregate, tables, collector).await? {
            known.insert(aggregate, values);
        }
    }
    with_constants(plan, &known)
}

/// Replaces the `min` and `max` aggregates of partition columns by constants, for tables whose file metadata has not been loaded
/// yet.
pub(crate) async fn fold_undescribed(plan: LogicalPlan, scope: &StatementScope) -> Result<LogicalPlan> {
    let mut all_tables = scope.all_tables();
    all_tables.retain(|tables| !tables.has_all_objects());
    if all_tables.is_empty() {
        return Ok(plan);
    }
    let mut known = HashMap::new();
    for aggregate in candidates(&plan) {
        if let Some(values) = undescribed_values_of(&aggregate, &all_tables).await? {
            known.insert(aggregate, values);
        }
    }
    with_constants(plan, &known)
}

/// Returns the value of each `min` or `max` in `aggregate`, if all values can be derived from partition directories. Applies
/// only to tables whose file metadata has not been loaded yet.
async fn undescribed_values_of(aggregate: &Aggregate, all_tables: &[Arc<Tables>]) -> Result<Option<Vec<Expr>>> {
    let mut values = Vec::new();
    for (call, result) in aggregate.aggr_expr.iter().zip(aggregate.schema.fields()) {
        let Some((scan, name, is_greatest)) = extreme_of(call, &aggregate.input) else { return Ok(None) };
        let provider = source_as_provider(&scan.source)?;
        let found = all_tables.iter().find_map(|tables| {
            let table = tables.resolved().into_values().find(|table| Arc::ptr_eq(&table.provider(), &provider))?;
            let lookups = tables.cache.lookups();
            let open = lookups.open(&table.text).filter(|_| lookups.whole(&table.text).is_none())?;
            Some((&tables.cache, table, open))
        });
        let column = scan.source.schema().field_with_name(name)?.clone();
        let Some((cache, table, open)) = found.filter(|_| column.data_type() == result.data_type()) else { return Ok(None) };
        let Some(value) = cache.at_io(open.extreme(&column, is_greatest)).await.map_err(to_datafusion)? else { return Ok(None) };
        cache.lookups().add_extreme(&table.text, name, is_greatest, value.clone());
        values.push(lit(value));
    }
    Ok(Some(values))
}

/// Returns the aggregates that compute only `min` or `max` of a table's columns, over all rows of the table.
fn candidates(plan: &LogicalPlan) -> Vec<Aggregate> {
    let mut candidates = Vec::new();
    for_each_node(plan, |node| {
        if let LogicalPlan::Aggregate(aggregate) = node
            && aggregate.group_expr.is_empty()
            && aggregate.aggr_expr.iter().all(|call| extreme_of(call, &aggregate.input).is_some())
        {
            candidates.push(aggregate.clone());
        }
    });
    candidates
}

/// Replaces aggregates by their known values, also in the filters that compare with these aggregates.
fn with_constants(plan: LogicalPlan, known: &HashMap<Aggregate, Vec<Expr>>) -> Result<LogicalPlan> {
    if known.is_empty() {
        return Ok(plan);
    }
    let folded = plan.transform_up_with_subqueries_dyn(|node| match &node {
        LogicalPlan::Aggregate(aggregate) => {
            let Some(values) = known.get(aggregate) else { return Ok(Transformed::no(node)) };
            let named = values.iter().zip(aggregate.schema.fields()).map(|(value, field)| value.clone().alias(field.name()));
            Ok(Transformed::yes(LogicalPlanBuilder::empty(true).project(named)?.build()?))
        }
        LogicalPlan::Filter(_) => node.map_expressions_dyn(|condition| {
            condition.transform_up_dyn(|expr| {
                let value = if let Expr::ScalarSubquery(subquery) = &expr { constants(&subquery.subquery) } else { None };
                Ok(value.and_then(|mut row| row.pop()).map_or(Transformed::no(expr), Transformed::yes))
            })
        }),
        _ => Ok(Transformed::no(node)),
    });
    Ok(folded?.data)
}

/// If `call` is a `min` or `max` of a scanned column, returns the scan, the column's name, and whether the call is `max`.
fn extreme_of<'a>(call: &'a Expr, input: &'a LogicalPlan) -> Option<(&'a TableScan, &'a str, bool)> {
    let Expr::AggregateFunction(call) = call else { return None };
    let [Expr::Column(column)] = &call.params.args[..] else { return None };
    let is_extreme = ["max", "min"].contains(&call.func.name()) && call.params.filter.is_none();
    let (scan, name) = origin(input, input.schema().index_of_column(column).ok()?).filter(|_| is_extreme)?;
    Some((scan, name, call.func.name() == "max"))
}

/// Returns the scan and the column name behind output column `at` of `plan`, if the plan passes on all rows of that scan.
fn origin(plan: &LogicalPlan, at: usize) -> Option<(&TableScan, &str)> {
    match plan {
        LogicalPlan::TableScan(scan) if scan.filters.is_empty() && scan.fetch.is_none() => {
            scanned(plan)?.is::<CachedTable>().then(|| (scan, scan.projected_schema.field(at).name().as_str()))
        }
        LogicalPlan::SubqueryAlias(alias) => origin(&alias.input, at),
        LogicalPlan::Projection(Projection { expr, input, .. }) => {
            origin(input, input.schema().index_of_column(expr[at].clone().unalias().try_as_col()?).ok()?)
        }
        _ => None,
    }
}

/// Returns the value of each `min` or `max` in `aggregate`, if all values can be derived from partition directories. Adds the
/// files of the partitions with these values to `collector`.
async fn values_of(aggregate: &Aggregate, tables: &Tables, collector: &mut NeedCollector<'_>) -> Result<Option<Vec<Expr>>> {
    let mut values = Vec::new();
    for (call, result) in aggregate.aggr_expr.iter().zip(aggregate.schema.fields()) {
        let Some((scan, name, is_greatest)) = extreme_of(call, &aggregate.input) else { return Ok(None) };
        let named = tables.resolved().into_iter().filter(|(name, _)| scan.table_name.resolved_eq(&name.clone().into()));
        let is_one_table = named.map(|(_, table)| table.text.clone()).collect::<BTreeSet<_>>().len() == 1;
        let [directory] = collector.directories_of(scan)[..] else { return Ok(None) };
        let column = scan.source.schema().field_with_name(name)?.clone();
        if !is_one_table || !directory.partitions.contains(&name.to_lowercase()) || column.data_type() != result.data_type() {
            return Ok(None);
        }
        let Some(opened) = tables.cache.files().directories().remove(&directory.id) else { return Ok(None) };
        let value = tables.cache.at_io(opened.open.extreme(&column, is_greatest)).await.map_err(to_datafusion)?;
        let Some(value) = value.map(lit) else { return Ok(None) };
        let Some(need) = collector.matching(scan, [ident(name).eq(value.clone())].into_iter()) else { return Ok(None) };
        collector.add(directory, need);
        collector.is_for_one_request |= opened.open.table().partial_directory().is_some_and(|directory| directory.is_large());
        values.push(value);
    }
    Ok(Some(values))
}

/// Returns the column expressions of a plan that computes one row without reading a table.
fn constants(plan: &LogicalPlan) -> Option<Vec<Expr>> {
    let LogicalPlan::Projection(Projection { expr, input, .. }) = plan else {
        return matches!(plan, LogicalPlan::EmptyRelation(empty) if empty.produce_one_row).then(Vec::new);
    };
    let inputs = constants(input)?;
    let of_input = |column: &Column| inputs.get(input.schema().index_of_column(column).ok()?).cloned();
    let inline = |expr: Expr| Ok(expr.try_as_col().and_then(of_input).map_or(Transformed::no(expr), Transformed::yes));
    let inlined = expr.iter().map(|expr| Some(expr.clone().unalias().transform_up_dyn(inline).ok()?.data));
    inlined.map(|value| value.filter(|value| !value.any_column_refs() && !value.is_volatile())).collect()
}
