//! Plans a `SELECT` that can only be rewritten once the columns of its `FROM` are known. `FROM` is planned first. The other
//! clauses are then rewritten in terms of its columns, and `DataFusion` plans them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use datafusion::common::{DFSchema, Result, internal_err, plan_err};
use datafusion::error::DataFusionError;
use datafusion::logical_expr::{Expr as PlanExpr, LogicalPlan, Projection};
use datafusion::sql::sqlparser::ast::{
    Distinct, Expr, GroupByExpr, OrderBy, OrderByExpr, OrderByKind, OrderByOptions, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, TableWithJoins,
};

use super::from::Joined;
use super::wildcards::{VisibleColumn, VisibleColumns};
use super::{Planning, columns_of};
use crate::CAUSE_LABEL;
use crate::nodes::{
    as_number, by_positions, derived, for_own_expressions, function_name, is_subquery, normalized, number, plain_text, quoted,
    sort_keys, take_expr,
};
use crate::walk::has_expression;

/// The separator in the internal name of a duplicate result column. Column names in a plan must be unique, so the second `a` is
/// named `a:again:1`.
pub const AGAIN: &str = ":again:";
const HIDDEN_KEY: &str = "__order_key_";

/// Returns the original name of a column that was renamed as a duplicate, such as `a` for `a:again:1`.
pub fn repeated_name(name: &str) -> Option<&str> {
    name.rsplit_once(AGAIN).filter(|(_, count)| count.parse::<usize>().is_ok()).map(|(name, _)| name)
}

/// An item of the select list, after wildcards are expanded.
pub(super) struct Item {
    pub(super) item: SelectItem,
    /// Whether the user wrote an alias for the item.
    pub(super) is_aliased: bool,
}

impl Item {
    /// Returns the item's output name, if the item is a column or has an alias.
    pub(super) fn name(&self) -> Option<String> {
        match &self.item {
            SelectItem::ExprWithAlias { alias: name, .. } | SelectItem::UnnamedExpr(Expr::Identifier(name)) => {
                Some(normalized(name))
            }
            SelectItem::UnnamedExpr(Expr::CompoundIdentifier(parts)) => parts.last().map(normalized),
            _ => None,
        }
    }

    /// Returns whether the item selects a column of `FROM` without renaming it. The planner keeps the table qualifier of such an
    /// item.
    pub(super) fn is_own_column(&self, columns: &VisibleColumns) -> bool {
        let (SelectItem::ExprWithAlias { expr, .. } | SelectItem::UnnamedExpr(expr)) = &self.item else { return false };
        let (table, name) = match expr {
            Expr::Identifier(name) => (None, name),
            Expr::CompoundIdentifier(parts) if parts.len() > 1 => (parts.iter().nth_back(1), &parts[parts.len() - 1]),
            _ => return false,
        };
        self.name() == Some(normalized(name)) && (table.is_some() && !self.is_aliased || columns.has(table, name))
    }

    pub(super) fn expr(&mut self) -> Option<&mut Expr> {
        if let SelectItem::ExprWithAlias { expr, .. } | SelectItem::UnnamedExpr(expr) = &mut self.item {
            Some(expr)
        } else {
            None
        }
    }
}

impl Planning<'_> {
    pub(super) fn select(
        &mut self,
        mut query: Query,
        order_all: Option<OrderByOptions>,
        renames: bool,
        is_answer: bool,
    ) -> Result<LogicalPlan> {
        let SetExpr::Select(select) = &mut *query.body else { return internal_err!("a deferred query is no SELECT") };
        let has_from = !select.from.is_empty();
        let Joined { mut plan, visible } = self.joined(std::mem::take(&mut select.from))?;
        let columns = VisibleColumns::new(&visible);
        let mut merged = self.merged_in_scope(&visible);
        let mut items = self.expanded(select, &columns, &VisibleColumns::new(&merged), plan.schema())?;
        if let Some(options) = order_all {
            query.order_by =
                Some(OrderBy { kind: OrderByKind::Expressions(by_positions(items.len(), options)), interpolate: None });
        }
        let keys = sort_keys(&mut query.order_by);
        let mut by_name: HashMap<String, Vec<usize>> = HashMap::new();
        for (at, name) in items.iter().enumerate().filter_map(|(at, item)| Some((at, item.name()?))) {
            by_name.entry(name).or_default().push(at);
        }
        keys.iter_mut().try_for_each(|key| resolve_order(&mut key.expr, &mut items, &by_name))?;
        let aliases = self.bind_aliases(select, &mut items, keys, &columns)?;
        for layer in aliases.layers {
            let mut exprs = columns_of(&plan);
            for (name, expr) in layer {
                exprs.push(self.context.sql_to_expr(expr, plan.schema())?.alias(name));
            }
            plan = LogicalPlan::Projection(Projection::try_new(exprs, Arc::new(plan))?);
        }
        VisibleColumns::new(&merged).write_out_merged(&mut select.selection);
        // In the remaining clauses, such as `HAVING` and `ORDER BY`, a name from the select list takes precedence over a column
        // of an enclosing query.
        let seen = merged.clone();
        merged.retain(|column| !by_name.contains_key(&column.name) || columns.only(&quoted(&column.name)).is_some());
        let merged = VisibleColumns::new(&merged);
        merged.write_out_merged(select);
        for key in keys.iter_mut() {
            merged.write_out_merged(&mut key.expr);
            if select.distinct == Some(Distinct::Distinct) {
                self.resolve_distinct_key(&mut key.expr, &mut items, plan.schema());
            }
        }
        let width = items.len();
        if select.distinct.is_none() && matches!(select.group_by, GroupByExpr::Expressions(..)) {
            select_hidden_keys(keys, &mut items, renames);
        }
        if renames {
            let separator = if is_answer { AGAIN } else { ":" };
            self.seeing(seen.clone(), |this| this.rename_repeated(&mut items, plan.schema(), separator))?;
        }
        let mut shown_names = HashMap::new();
        for (at, hidden) in aliases.hidden {
            if let SelectItem::ExprWithAlias { alias, .. } = &mut items[at].item {
                shown_names.insert(hidden.clone(), normalized(&std::mem::replace(alias, quoted(&hidden))));
            }
        }
        let has_hidden = items.len() > width || !shown_names.is_empty();
        select.projection = items.into_iter().map(|item| item.item).collect();
        if has_from || !plan.schema().fields().is_empty() {
            select.from = vec![TableWithJoins { relation: self.as_table(plan, None), joins: Vec::new() }];
        }
        let plan = self.seeing(seen, |this| this.context.plan(derived(query)))?;
        if !has_hidden {
            return Ok(plan);
        }
        let shown = plan.schema().columns().into_iter().filter(|column| !column.name.starts_with(HIDDEN_KEY));
        let shown = shown.map(|column| match shown_names.get(&column.name) {
            Some(name) => PlanExpr::Column(column).alias(name),
            None => PlanExpr::Column(column),
        });
        Projection::try_new(shown.collect(), Arc::new(plan)).map(LogicalPlan::Projection)
    }

    /// Replaces a sort key of `SELECT DISTINCT` with the position of the select item that equals it. Otherwise the planner would
    /// fail because the key's columns are not selected.
    fn resolve_distinct_key(&mut self, key: &mut Expr, items: &mut [Item], schema: &DFSchema) {
        if as_number(key).is_some() || has_expression(key, is_subquery) {
            return;
        }
        let text = plain_text(key, true);
        let mut planned = |expr: &Expr| self.context.sql_to_expr(expr.clone(), schema).ok();
        let is_same = |item: &mut Item| {
            item.expr().is_some_and(|expr| {
                plain_text(expr, true) == text && planned(expr).is_some_and(|item| Some(item) == planned(key))
            })
        };
        if let Some(at) = items.iter_mut().position(is_same) {
            *key = number(at + 1);
        }
    }

    /// Moves the select list out of `select` and expands its wildcards. References to the `merged` columns of `USING` joins are
    /// replaced by their expressions.
    fn expanded(
        &self,
        select: &mut Select,
        columns: &VisibleColumns,
        merged: &VisibleColumns,
        schema: &DFSchema,
    ) -> Result<Vec<Item>> {
        let mut items = Vec::new();
        for item in std::mem::take(&mut select.projection) {
            let is_aliased = matches!(item, SelectItem::ExprWithAlias { .. });
            let expanded = match item {
                SelectItem::Wildcard(options) => columns.expand(options)?,
                SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(name), options) => {
                    let table = self.context.object_name_to_table_reference(name)?;
                    let own = schema
                        .columns()
                        .into_iter()
                        .filter(|column| column.relation.as_ref().is_some_and(|of| of.resolved_eq(&table)));
                    let own: Vec<_> = own.map(|column| self.visible(column)).collect();
                    if own.is_empty() {
                        return plan_err!("there is no table {table} for {table}.*");
                    }
                    VisibleColumns::new(&own).expand(options)?
                }
                SelectItem::UnnamedExpr(expr) => {
                    vec![merged.merged(&expr).cloned().map_or(SelectItem::UnnamedExpr(expr), VisibleColumn::into_item)]
                }
                other => vec![other],
            };
            if expanded.is_empty() {
                return plan_err!("* stands for no column");
            }
            items.extend(expanded.into_iter().map(|item| Item { item, is_aliased }));
        }
        items.iter_mut().filter_map(Item::expr).for_each(|expr| merged.write_out_merged(expr));
        Ok(items)
    }

    /// Makes duplicate item names unique by appending `separator` and a number. Unnamed expressions are renamed in preference to
    /// columns and aliases, which outer queries may refer to.
    fn rename_repeated(&mut self, items: &mut [Item], schema: &DFSchema, separator: &str) -> Result<()> {
        let mut named = Vec::new();
        for item in items {
            // The planner names a cast after its qualified operand, so `CAST(t.a AS TEXT)` collides with the column `t.a`.
            let (name, with_table, is_expression) = match &item.item {
                SelectItem::ExprWithAlias { expr: Expr::CompoundIdentifier(parts), alias }
                    if parts.last().is_some_and(|last| normalized(last) == normalized(alias)) =>
                {
                    (normalized(alias), parts.iter().map(normalized).collect::<Vec<_>>().join("."), false)
                }
                SelectItem::ExprWithAlias { alias, .. } => (normalized(alias), normalized(alias), false),
                SelectItem::UnnamedExpr(expr) => {
                    let planned = self.context.sql_to_expr(expr.clone(), schema)?;
                    (planned.qualified_name().1, planned.schema_name().to_string(), !matches!(planned, PlanExpr::Column(_)))
                }
                _ => continue,
            };
            named.push((is_expression, name, with_table, item));
        }
        named.sort_by_key(|(is_expression, ..)| *is_expression);
        let written: HashSet<String> = named.iter().map(|(_, name, ..)| name.clone()).collect();
        let mut taken = HashSet::new();
        let mut counts: HashMap<String, usize> = HashMap::new();
        for (_, name, with_table, item) in named {
            if !taken.contains(&name) && !taken.contains(&with_table) {
                taken.extend([name, with_table]);
                continue;
            }
            let count = counts.entry(name.clone()).or_default();
            let alias = loop {
                *count += 1;
                let alias = format!("{name}{separator}{count}");
                if !written.contains(&alias) {
                    break quoted(&alias);
                }
            };
            if let Some(expr) = item.expr().map(take_expr) {
                item.item = SelectItem::ExprWithAlias { expr, alias };
            }
        }
        Ok(())
    }
}

/// Appends the `ORDER BY` keys that the planner cannot handle to the select list, as hidden columns. These are:
///
/// - a position that refers to an unaliased item with a subquery;
/// - a qualified column such as `t.a`, if the select list has `unnest` or a subquery whose column may be named `a`;
/// - a column, if the select list has an unaliased cast, which the planner names after its operand.
fn select_hidden_keys(keys: &mut [OrderByExpr], items: &mut Vec<Item>, renames: bool) {
    let has_subquery =
        |item: &Item| renames && matches!(&item.item, SelectItem::UnnamedExpr(expr) if has_expression(expr, is_subquery));
    let is_unnest = |expr: &mut Expr| {
        let mut is_found = false;
        for_own_expressions(expr, |part| is_found |= function_name(part).is_some_and(|name| name == "unnest"));
        is_found
    };
    // A scalar subquery is named after its output column, so it may shadow a column of the table.
    let may_hide_any = items.iter().any(has_subquery) || items.iter_mut().filter_map(Item::expr).any(is_unnest);
    let has_cast = renames && items.iter().any(|item| matches!(item.item, SelectItem::UnnamedExpr(Expr::Cast { .. })));
    for key in keys {
        let is_qualified = matches!(key.expr, Expr::CompoundIdentifier(_));
        let named =
            as_number(&key.expr).and_then(|position| items.get_mut(position.checked_sub(1)?)).filter(|item| has_subquery(item));
        let copy = named.and_then(Item::expr).cloned();
        if copy.is_some() || may_hide_any && is_qualified || has_cast && (is_qualified || matches!(key.expr, Expr::Identifier(_)))
        {
            let written = std::mem::replace(&mut key.expr, number(items.len() + 1));
            let expr = copy.unwrap_or(written);
            let alias = quoted(&format!("{HIDDEN_KEY}{}", items.len()));
            items.push(Item { item: SelectItem::ExprWithAlias { expr, alias }, is_aliased: true });
        }
    }
}

/// Replaces an `ORDER BY` key that names a select item with the item's position, because items may be renamed later. An alias
/// takes precedence over a column.
fn resolve_order(key: &mut Expr, items: &mut [Item], by_name: &HashMap<String, Vec<usize>>) -> Result<()> {
    let Expr::Identifier(name) = key else { return Ok(()) };
    let Some(positions) = by_name.get(&normalized(name)) else { return Ok(()) };
    let has_alias = positions.iter().any(|&at| items[at].is_aliased);
    let positions: Vec<usize> = positions.iter().copied().filter(|&at| items[at].is_aliased == has_alias).collect();
    // Ignore items that equal the key when checking for ambiguity. `a` and `t.a` must be the same column, because the planner
    // would reject `a` if two tables had that column.
    let exprs: HashSet<Expr> = positions.iter().filter_map(|&at| items[at].expr().cloned()).filter(|expr| expr != key).collect();
    match positions.first() {
        Some(first) if exprs.len() <= 1 => *key = number(first + 1),
        _ => {
            let message =
                format!("ORDER BY {key} is ambiguous: several columns have that name. Write a position, or the table's name");
            return Err(DataFusionError::Plan(message).context(format!("{CAUSE_LABEL}AmbiguousName")));
        }
    }
    Ok(())
}
