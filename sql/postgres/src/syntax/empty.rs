//! Tools ask the catalog for indexes, keys, policies and domains, with SQL and functions that the engine lacks. There are no such things
//! here, so those parts of a statement are never evaluated, and need no plan.
//!
//! 1. A `SELECT` has no rows if it needs a row of a table that is always empty, and has no aggregate that would make one.
//! 2. No type is a domain or a composite, so `CASE WHEN t.typtype = 'd'` never takes that branch.
//!
//! The rows and the names of the columns stay what they were. A column that can have no value loses its type.

use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, GroupByExpr, JoinOperator, Select, SelectItem, SetExpr, TableFactor, TableWithJoins, Value,
};
use flightcache_dialect::AGAIN;
use flightcache_dialect::nodes::{for_own_expressions, is_wildcard, normalized, quoted};

use super::columns;
use super::tables::catalog_table;

pub(super) fn simplify(select: &mut Select, state: &SessionState) {
    skip_other_kinds_of_types(select);
    if !select.from.iter().any(is_join_empty) || select.projection.iter().any(is_wildcard) || may_have_total(select, state) {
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
    select.selection = Some(Expr::value(Value::Boolean(false)));
    select.group_by = GroupByExpr::Expressions(Vec::new(), Vec::new());
    (select.distinct, select.having, select.qualify) = (None, None, None);
}

/// Whether [`simplify`] has left a query without rows.
pub(super) fn is_empty(body: &SetExpr) -> bool {
    match body {
        SetExpr::Select(select) => {
            let is_null =
                |item: &SelectItem| matches!(item, SelectItem::ExprWithAlias { expr, .. } if *expr == Expr::value(Value::Null));
            select.selection == Some(Expr::value(Value::Boolean(false)))
                && select.from.is_empty()
                && select.having.is_none()
                && select.projection.iter().all(is_null)
        }
        SetExpr::Query(query) => is_empty(&query.body),
        SetExpr::SetOperation { left, right, .. } => is_empty(left) && is_empty(right),
        _ => false,
    }
}

fn is_join_empty(tables: &TableWithJoins) -> bool {
    tables.joins.iter().fold(is_table_empty(&tables.relation), |is_left_empty, join| match join.join_operator {
        JoinOperator::Join(_) | JoinOperator::Inner(_) | JoinOperator::CrossJoin(_) => {
            is_left_empty || is_table_empty(&join.relation)
        }
        JoinOperator::Left(_) | JoinOperator::LeftOuter(_) => is_left_empty,
        _ => is_left_empty && is_table_empty(&join.relation),
    })
}

fn is_table_empty(table: &TableFactor) -> bool {
    match table {
        TableFactor::Table { name, .. } => catalog_table(name).is_some_and(crate::catalog::Table::is_empty),
        TableFactor::Derived { subquery, .. } => is_empty(&subquery.body),
        TableFactor::NestedJoin { table_with_joins, .. } => is_join_empty(table_with_joins),
        _ => false,
    }
}

/// Whether it may have a row although its tables have none.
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
    let tables = select
        .from
        .iter()
        .flat_map(|tables| std::iter::once(&tables.relation).chain(tables.joins.iter().map(|join| &join.relation)));
    let types: Vec<String> = tables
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
