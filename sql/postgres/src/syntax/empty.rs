//! Removes the parts of catalog queries that can never return rows.
//!
//! Tools query the catalog for indexes, keys, policies and domains, with SQL that the engine does not support. No such objects
//! exist here, so those parts of a statement need not be planned. The rules are:
//!
//! 1. A `SELECT` is empty if it needs a row from a table that is always empty, unless an aggregate produces a row.
//! 2. An empty common table expression counts as such a table too.
//! 3. No type is a domain or a composite, so `CASE WHEN t.typtype = 'd'` never takes that branch.
//!
//! The result's rows and column names are unchanged. A column that can have no value loses its type.

use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, GroupByExpr, JoinOperator, Query, Select, SelectItem, SetExpr, TableFactor, TableWithJoins, Value,
};
use flightcache_dialect::AGAIN;
use flightcache_dialect::nodes::{for_own_expressions, is_wildcard, normalized, quoted};

use super::columns;
use super::tables::catalog_table;

/// Returns the condition `((false))`, with which [`simplify`] marks an empty `SELECT`. The parentheses distinguish it from a
/// user's `WHERE false`.
fn never() -> Expr {
    Expr::Nested(Box::new(Expr::Nested(Box::new(Expr::value(Value::Boolean(false))))))
}

/// Finds a query's empty common table expressions, and simplifies the parts that read them. Each `SELECT` in the query must have
/// been simplified already.
pub(super) fn simplify_query(query: &mut Query, state: &SessionState) {
    let mut empty = Vec::new();
    let is_recursive = query.with.as_ref().is_some_and(|with| with.recursive);
    for table in query.with.iter_mut().flat_map(|with| &mut with.cte_tables) {
        let name = normalized(&table.alias.name);
        // If the base case of a recursive query is empty, its reference to itself is empty too.
        let starts_empty = is_recursive && matches!(&*table.query.body, SetExpr::SetOperation { left, .. } if is_empty(left));
        if table.query.with.is_none() {
            empty.extend(starts_empty.then(|| name.clone()));
            simplify_body(&mut table.query.body, state, &empty);
            empty.pop_if(|_| starts_empty);
        }
        if is_empty(&table.query.body) {
            table.query.order_by = None;
            empty.push(name);
        }
    }
    simplify_body(&mut query.body, state, &empty);
    query.order_by.take_if(|_| is_empty(&query.body));
}

fn simplify_body(body: &mut SetExpr, state: &SessionState, empty: &[String]) {
    match body {
        _ if empty.is_empty() => {}
        SetExpr::Select(select) => simplify(select, state, empty),
        SetExpr::SetOperation { left, right, .. } => {
            simplify_body(left, state, empty);
            simplify_body(right, state, empty);
        }
        _ => {}
    }
}

/// Replaces a `SELECT` that cannot return rows by a trivial one with the same column names. `empty` lists the common table
/// expressions that are known to be empty.
pub(super) fn simplify(select: &mut Select, state: &SessionState, empty: &[String]) {
    skip_other_kinds_of_types(select);
    let lacks_rows = select.from.iter().any(|tables| is_join_empty(tables, empty));
    if !lacks_rows || select.projection.iter().any(is_wildcard) || may_have_total(select, state) {
        return;
    }
    let mut names = Vec::new();
    for (at, item) in select.projection.iter_mut().enumerate() {
        let name = columns::of_item(item).unwrap_or_default();
        let alias = quoted(&if names.contains(&name) { format!("{name}{AGAIN}{at}") } else { name.clone() });
        *item = SelectItem::ExprWithAlias { expr: Expr::value(Value::Null), alias };
        names.push(name);
    }
    select.from.clear();
    select.named_window.clear();
    select.selection = Some(never());
    select.group_by = GroupByExpr::Expressions(Vec::new(), Vec::new());
    (select.distinct, select.having, select.qualify) = (None, None, None);
}

/// Returns whether [`simplify`] has marked the query as empty.
fn is_empty(body: &SetExpr) -> bool {
    match body {
        SetExpr::Select(select) => {
            let is_null =
                |item: &SelectItem| matches!(item, SelectItem::ExprWithAlias { expr, .. } if *expr == Expr::value(Value::Null));
            select.selection == Some(never())
                && select.from.is_empty()
                && select.having.is_none()
                && select.projection.iter().all(is_null)
        }
        SetExpr::Query(query) => is_empty(&query.body),
        SetExpr::SetOperation { left, right, .. } => is_empty(left) && is_empty(right),
        _ => false,
    }
}

fn is_join_empty(tables: &TableWithJoins, empty: &[String]) -> bool {
    let is_table_empty = |table| is_table_empty(table, empty);
    tables.joins.iter().fold(is_table_empty(&tables.relation), |is_left_empty, join| match join.join_operator {
        JoinOperator::Join(_) | JoinOperator::Inner(_) | JoinOperator::CrossJoin(_) => {
            is_left_empty || is_table_empty(&join.relation)
        }
        JoinOperator::Left(_) | JoinOperator::LeftOuter(_) => is_left_empty,
        _ => is_left_empty && is_table_empty(&join.relation),
    })
}

fn is_table_empty(table: &TableFactor, empty: &[String]) -> bool {
    match table {
        TableFactor::Table { name, .. } => match &name.0[..] {
            [only] => only.as_ident().is_some_and(|only| empty.contains(&normalized(only))),
            _ => catalog_table(name).is_some_and(crate::catalog::Table::is_empty),
        },
        TableFactor::Derived { subquery, .. } => is_empty(&subquery.body),
        TableFactor::NestedJoin { table_with_joins, .. } => is_join_empty(table_with_joins, empty),
        _ => false,
    }
}

/// Returns whether a `SELECT` may return a row for empty input, as an aggregate without `GROUP BY` does.
fn may_have_total(select: &mut Select, state: &SessionState) -> bool {
    if let GroupByExpr::Expressions(keys, modifiers) = &select.group_by
        && !keys.is_empty()
    {
        let is_set = |key: &Expr| matches!(key, Expr::Rollup(_) | Expr::Cube(_) | Expr::GroupingSets(_) | Expr::Tuple(_));
        return !modifiers.is_empty() || keys.iter().any(is_set);
    }
    let mut has_total = select.having.is_some();
    for_own_expressions(&mut select.projection, |expr| {
        has_total |= matches!(expr, Expr::Function(call) if state.aggregate_functions().contains_key(&call.name.to_string().to_lowercase()));
    });
    has_total
}

fn skip_other_kinds_of_types(select: &mut Select) {
    let types: Vec<String> = super::tables::of_select(select)
        .filter_map(|table| match table {
            TableFactor::Table { name, alias: Some(alias), .. } if catalog_table(name)?.name == "pg_type" => {
                Some(normalized(&alias.name))
            }
            _ => None,
        })
        .collect();
    if types.is_empty() {
        return;
    }
    let never_holds = |condition: &Expr| {
        let Expr::BinaryOp { left, op: BinaryOperator::Eq, right } = condition else { return false };
        let (Expr::CompoundIdentifier(column), Expr::Value(kind)) = (&**left, &**right) else { return false };
        matches!(&column[..], [table, name] if types.contains(&normalized(table)) && normalized(name) == "typtype")
            && matches!(&kind.value, Value::SingleQuotedString(kind) if kind != "b")
    };
    for_own_expressions(&mut select.projection, |expr| {
        if let Expr::Case { operand: None, conditions, .. } = expr {
            for when in
                conditions.iter_mut().filter(|when| never_holds(&when.condition) && matches!(when.result, Expr::Subquery(_)))
            {
                when.result = Expr::value(Value::Null);
            }
        }
    });
}
