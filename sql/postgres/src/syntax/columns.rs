//! Names unaliased result columns as `PostgreSQL` does: `count` for `count(*)`, `day` for `day::text`, and `?column?` for
//! `1 + 1`.

use std::collections::HashSet;

use datafusion::sql::sqlparser::ast::{
    AccessExpr, Expr, OrderBy, OrderByKind, Select, SelectItem, SetExpr, TrimWhereField, TypedString,
};
use flightcache_dialect::AGAIN;
use flightcache_dialect::nodes::{for_own_expressions, normalized, quoted, take_expr};

use crate::types::Type;

/// Adds an alias to each unnamed computed column, with the name that `PostgreSQL` would give it.
///
/// An alias gets a unique suffix if the name is repeated, or if it would shadow an input column in `HAVING` or in a computed sort
/// key. The suffix is later removed from the result's schema.
pub(super) fn name(select: &mut Select, order_by: &mut Option<OrderBy>) {
    let is_computed = |item: &SelectItem| matches!(item, SelectItem::UnnamedExpr(expr) if column(expr).is_none());
    if !select.projection.iter().any(is_computed) {
        return;
    }
    let mut taken: HashSet<String> = select.projection.iter().filter(|item| !is_computed(item)).filter_map(of_item).collect();
    let mut named = taken.clone();
    let computed_keys = sort_keys(order_by).filter(|key| !matches!(key, Expr::Identifier(_)));
    for clause in computed_keys.chain(&mut select.having).chain(&mut select.qualify) {
        for_own_expressions(clause, |expr| taken.extend(column(expr)));
    }
    for (at, item) in select.projection.iter_mut().enumerate().filter(|(_, item)| is_computed(item)) {
        let name = of_item(item).unwrap_or_else(|| "?column?".to_owned());
        let alias = if taken.insert(name.clone()) { name.clone() } else { format!("{name}{AGAIN}{at}") };
        // A sort key that is a bare name refers to the first result column with that name.
        if named.insert(name.clone()) {
            for key in sort_keys(order_by).filter(|key| matches!(key, Expr::Identifier(key) if normalized(key) == name)) {
                *key = Expr::Identifier(quoted(&alias));
            }
        }
        if let SelectItem::UnnamedExpr(expr) = item {
            *item = SelectItem::ExprWithAlias { expr: take_expr(expr), alias: quoted(&alias) };
        }
    }
}

fn sort_keys(order_by: &mut Option<OrderBy>) -> impl Iterator<Item = &mut Expr> {
    let keys = if let Some(OrderBy { kind: OrderByKind::Expressions(keys), .. }) = order_by { &mut keys[..] } else { &mut [] };
    keys.iter_mut().map(|key| &mut key.expr)
}

pub(super) fn of_item(item: &SelectItem) -> Option<String> {
    match item {
        SelectItem::UnnamedExpr(expr) => own_name(expr).or_else(|| kind(expr)),
        SelectItem::ExprWithAlias { alias, .. } => Some(normalized(alias)),
        _ => None,
    }
}

fn column(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Identifier(name) if !super::functions::is_keyword(name) => Some(normalized(name)),
        Expr::CompoundIdentifier(parts) => parts.last().map(normalized),
        _ => None,
    }
}

/// Returns the column name that an expression keeps even inside a cast, such as the name of a column or a function.
fn own_name(expr: &Expr) -> Option<String> {
    let name = match expr {
        Expr::Identifier(name) => return Some(normalized(name)),
        Expr::Function(call) => return call.name.0.last()?.as_ident().map(normalized),
        Expr::Nested(inner) | Expr::Cast { expr: inner, .. } | Expr::Collate { expr: inner, .. } => return own_name(inner),
        Expr::Case { else_result, .. } => return own_name(else_result.as_ref()?),
        Expr::CompoundFieldAccess { root, access_chain } => {
            let field =
                access_chain.iter().rev().find_map(|step| if let AccessExpr::Dot(field) = step { Some(field) } else { None });
            return match field.unwrap_or(root) {
                Expr::Value(name) if field.is_some() => name.value.clone().into_string(),
                Expr::CompoundIdentifier(names) => names.last().map(normalized),
                other => own_name(other),
            };
        }
        Expr::Subquery(query) => {
            let SetExpr::Select(select) = &*query.body else { return None };
            return of_item(select.projection.first()?);
        }
        Expr::Exists { negated: false, .. } => "exists",
        Expr::Array(_) => "array",
        Expr::Tuple(_) => "row",
        Expr::Extract { .. } => "extract",
        Expr::Ceil { .. } => "ceil",
        Expr::Floor { .. } => "floor",
        Expr::Position { .. } => "position",
        Expr::Overlay { .. } => "overlay",
        Expr::AtTimeZone { .. } => "timezone",
        Expr::Substring { shorthand: true, .. } => "substr",
        Expr::Substring { .. } => "substring",
        Expr::Trim { trim_where: Some(TrimWhereField::Leading), .. } => "ltrim",
        Expr::Trim { trim_where: Some(TrimWhereField::Trailing), .. } => "rtrim",
        Expr::Trim { .. } => "btrim",
        other => return column(other),
    };
    Some(name.to_owned())
}

/// Returns the fallback column name for an unnamed expression: the target type of a cast, `interval` or `case`.
fn kind(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Nested(inner) => kind(inner),
        // Bound parameters are inserted into the SQL as casts of values in double parentheses. The user did not write such a
        // cast, so it must not determine the column's name.
        Expr::Cast { expr, .. } if matches!(&**expr, Expr::Nested(inner) if matches!(**inner, Expr::Nested(_))) => None,
        Expr::Cast { data_type, .. } | Expr::TypedString(TypedString { data_type, .. }) => Some(
            Type::of_sql(data_type).map_or_else(|| data_type.to_string().to_lowercase(), |known| known.entry().name.to_owned()),
        ),
        Expr::Interval(_) => Some("interval".to_owned()),
        Expr::Case { .. } => Some("case".to_owned()),
        _ => None,
    }
}
