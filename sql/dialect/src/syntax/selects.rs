//! Validates and rewrites the clauses of a `SELECT`.

use std::collections::HashSet;

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::ast::{
    Distinct, Expr, GroupByExpr, GroupByWithModifier, Ident, Select, SelectFlavor, SelectItem, TableAliasColumnDef, TableFactor,
    WildcardAdditionalOptions,
};

use super::tables;
use crate::nodes::{as_number, for_own_expressions, is_wildcard, table_alias};
use crate::relations::{has_own_joins, is_of_json, is_unnest_of_columns, sample_of_from};
use crate::{refuse, refuse_any};

/// The name of the column of an `UNNEST` without an alias.
const UNNEST: &str = "unnest";

pub(super) fn rewrite(select: &mut Select) -> Result<()> {
    let Select {
        select_token: _,
        // Optimizer hints are comments, so ignoring them changes no result.
        optimizer_hints: _,
        distinct,
        select_modifiers,
        top,
        top_before_distinct: _,
        projection,
        exclude,
        // `queries.rs` handles `INTO`.
        into: _,
        from,
        lateral_views,
        prewhere,
        selection: _,
        connect_by,
        group_by,
        cluster_by,
        distribute_by,
        sort_by,
        having: _,
        named_window,
        qualify: _,
        window_before_qualify: _,
        value_table_mode,
        // `tokens/` has already rewritten a query that begins with `FROM`.
        flavor,
    } = select;
    refuse_any([
        (select_modifiers.is_some(), "a modifier such as SQL_NO_CACHE"),
        (top.is_some(), "TOP (write LIMIT)"),
        (exclude.is_some(), "EXCLUDE after the select list (write * EXCLUDE)"),
        (!lateral_views.is_empty(), "LATERAL VIEW (write CROSS JOIN UNNEST)"),
        (prewhere.is_some(), "PREWHERE (write WHERE)"),
        (!connect_by.is_empty(), "CONNECT BY or START WITH (write WITH RECURSIVE)"),
        (!cluster_by.is_empty(), "CLUSTER BY"),
        (!distribute_by.is_empty(), "DISTRIBUTE BY"),
        (!sort_by.is_empty(), "SORT BY (write ORDER BY)"),
        (value_table_mode.is_some(), "SELECT AS STRUCT or AS VALUE"),
        (*flavor == SelectFlavor::FromFirstNoSelect, "FROM without SELECT in this place"),
    ])?;
    named_window.clear();
    for options in projection.iter().filter_map(wildcard_options) {
        refuse_any([(options.opt_alias.is_some(), "an alias of *")])?;
    }
    match distinct {
        Some(Distinct::On(keys)) => keys.iter_mut().try_for_each(|key| resolve_position(key, projection, "DISTINCT ON"))?,
        Some(Distinct::All | Distinct::Distinct) | None => {}
    }
    rewrite_group_by(group_by, projection)?;
    from.iter_mut().try_for_each(tables::rewrite_joins)?;
    name_unnested_columns(select);
    Ok(())
}

/// Returns whether a `SELECT` uses a feature that depends on the columns of its `FROM` clause, and so must be planned by
/// [`crate::relations`].
pub(super) fn needs_columns(select: &mut Select) -> bool {
    select.projection.iter().any(has_dropped_options)
        || sample_of_from(&select.from).is_some()
        || has_own_joins(&mut select.from)
        || tables::factors(&mut select.from).into_iter().enumerate().any(|(at, table)| is_unnest_of_columns(table, at == 0))
}

/// Returns whether a wildcard has options that `DataFusion`'s planner would silently ignore, or options with column names that
/// it would not validate.
pub(super) fn has_dropped_options(item: &SelectItem) -> bool {
    wildcard_options(item).is_some_and(|options| {
        let WildcardAdditionalOptions {
            wildcard_token: _,
            opt_ilike,
            opt_exclude: _,
            opt_except: _,
            opt_replace,
            opt_rename,
            opt_alias: _,
        } = options;
        opt_ilike.is_some() || opt_replace.is_some() || opt_rename.is_some()
    })
}

fn wildcard_options(item: &SelectItem) -> Option<&WildcardAdditionalOptions> {
    match item {
        SelectItem::Wildcard(options) | SelectItem::QualifiedWildcard(_, options) => Some(options),
        SelectItem::UnnamedExpr(_)
        | SelectItem::ExprWithAlias { expr: _, alias: _ }
        | SelectItem::ExprWithAliases { expr: _, aliases: _ } => None,
    }
}

fn rewrite_group_by(group_by: &mut GroupByExpr, projection: &[SelectItem]) -> Result<()> {
    let (keys, modifiers) = match group_by {
        GroupByExpr::All(modifiers) => return refuse_any([(!modifiers.is_empty(), "GROUP BY ALL with a modifier")]),
        GroupByExpr::Expressions(keys, modifiers) => (keys, modifiers),
    };
    refuse_any([(modifiers.len() > 1, "GROUP BY with several modifiers")])?;
    if let Some(modifier) = modifiers.pop() {
        let sets = keys.drain(..).map(|key| vec![key]).collect();
        keys.push(match modifier {
            GroupByWithModifier::Rollup => Expr::Rollup(sets),
            GroupByWithModifier::Cube => Expr::Cube(sets),
            GroupByWithModifier::Totals => return refuse("WITH TOTALS (write ROLLUP)"),
            GroupByWithModifier::GroupingSets(_) => return refuse("GROUPING SETS after other keys without a comma"),
        });
    }
    super::grouping_sets::write_out(keys)?;
    for key in keys {
        if let Expr::Rollup(sets) | Expr::Cube(sets) | Expr::GroupingSets(sets) = key {
            sets.iter_mut().flatten().try_for_each(|key| resolve_position(key, projection, "a grouping set"))?;
        }
    }
    Ok(())
}

/// Replaces a position such as `2` with that item of the select list, in a clause where the planner would treat it as a constant.
fn resolve_position(key: &mut Expr, projection: &[SelectItem], clause: &str) -> Result<()> {
    let Some(position) = as_number(key) else { return Ok(()) };
    if projection.iter().take(position).any(is_wildcard) {
        return refuse(format_args!("a position at or after * in {clause}"));
    }
    match position.checked_sub(1).and_then(|at| projection.get(at)) {
        Some(SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) => *key = expr.clone(),
        _ => return plan_err!("position {position} in {clause} is not in the select list"),
    }
    Ok(())
}

/// Names the column of `UNNEST(list) AS x` as `x`, and that of `UNNEST(list)` as `unnest`.
///
/// The column of a constant list keeps the name that the planner generates, unless the statement refers to it by the new name.
fn name_unnested_columns(select: &mut Select) {
    if !tables::factors(&mut select.from).iter().any(|table| matches!(table, TableFactor::UNNEST { .. })) {
        return;
    }
    let mut used = HashSet::new();
    for_own_expressions(select, |expr| match expr {
        Expr::Identifier(name) => drop(used.insert(name.value.to_lowercase())),
        Expr::CompoundIdentifier(names) => used.extend(names.iter().map(|name| name.value.to_lowercase())),
        _ => {}
    });
    for (at, table) in tables::factors(&mut select.from).into_iter().enumerate() {
        let is_of_columns = is_unnest_of_columns(table, at == 0);
        let TableFactor::UNNEST { alias, array_exprs, .. } = table else { continue };
        let name = match alias {
            Some(alias) if !alias.columns.is_empty() || is_of_json(array_exprs) => continue,
            Some(alias) if !used.contains(UNNEST) && array_exprs.len() == 1 => alias.name.clone(),
            _ => Ident::new(UNNEST),
        };
        if is_of_columns || (array_exprs.len() == 1 && used.contains(&name.value.to_lowercase())) {
            alias.get_or_insert(table_alias(Ident::new(UNNEST))).columns.push(TableAliasColumnDef { name, data_type: None });
        }
    }
}
