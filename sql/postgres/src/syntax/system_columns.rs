//! `xmin` and `tableoid` of the catalog's tables. They are constants in the statement, since `*` must leave them out.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, Ident, OrderBy, OrderByKind, Query, Select, SelectItem, SetExpr, TableFactor, Value,
};
use flightcache_dialect::nodes::{call, for_own_expressions, normalized, quoted};
use flightcache_dialect::walk::visit_expressions_mut;

use super::tables::catalog_table;
use crate::catalog::{Table, oid_of_table};

/// The catalog's tables in `FROM`, by their aliases. A table of another kind is `None`.
type Tables = Vec<Option<(Ident, &'static Table)>>;

pub(super) fn in_select(select: &mut Select) {
    let tables = tables(select);
    if tables.iter().all(Option::is_none) {
        return;
    }
    for item in &mut select.projection {
        if let SelectItem::UnnamedExpr(expr) = item
            && let Some((alias, expr)) = value(expr, &tables)
        {
            *item = SelectItem::ExprWithAlias { expr, alias };
        }
    }
    for_own_expressions(select, |expr| replace(expr, &tables));
    // Subqueries reach these tables by their aliases.
    let _ = visit_expressions_mut(select, |expr| {
        if matches!(expr, Expr::CompoundIdentifier(_)) {
            replace(expr, &tables);
        }
        ControlFlow::<()>::Continue(())
    });
}

pub(super) fn in_sort_keys(query: &mut Query) {
    if let (SetExpr::Select(select), Some(OrderBy { kind: OrderByKind::Expressions(keys), .. })) =
        (&*query.body, &mut query.order_by)
    {
        let tables = tables(select);
        // A bare name may be a column of the result.
        for key in keys.iter_mut().filter(|key| !matches!(key.expr, Expr::Identifier(_))) {
            for_own_expressions(&mut key.expr, |expr| replace(expr, &tables));
        }
    }
}

fn tables(select: &Select) -> Tables {
    super::tables::of_select(select)
        .map(|table| match table {
            TableFactor::Table { name, alias: Some(alias), .. } => Some((alias.name.clone(), catalog_table(name)?)),
            _ => None,
        })
        .collect()
}

fn replace(expr: &mut Expr, tables: &Tables) {
    if let Some((_, value)) = value(expr, tables) {
        *expr = value;
    }
}

/// The name and the value of a system column.
fn value(expr: &Expr, tables: &Tables) -> Option<(Ident, Expr)> {
    let (column, (alias, table)) = match (expr, &tables[..]) {
        (Expr::Identifier(column), [Some(only)]) => (column, only),
        (Expr::CompoundIdentifier(parts), _) if parts.len() == 2 => {
            (&parts[1], tables.iter().flatten().find(|(alias, _)| normalized(alias) == normalized(&parts[0]))?)
        }
        _ => return None,
    };
    let number = match normalized(column).as_str() {
        "xmin" if table.schema.index_of("xmin").is_err() => 1,
        "tableoid" => oid_of_table(table.name)?,
        _ => return None,
    };
    // An outer join may have found no row. Only then is the first column NULL.
    let first = Expr::CompoundIdentifier(vec![alias.clone(), quoted(table.schema.fields().first()?.name())]);
    let number = Expr::value(Value::Number(number.to_string(), false));
    Some((column.clone(), call("nvl2", [first, number, Expr::value(Value::Null)])))
}
