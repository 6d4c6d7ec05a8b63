//! Provides the system columns `xmin` and `tableoid` for catalog tables. References to them are replaced by constants, because
//! real columns would appear in `SELECT *`.

use datafusion::sql::sqlparser::ast::{
    Expr, Ident, OrderBy, OrderByKind, Query, Select, SelectItem, SetExpr, TableFactor, Value,
};
use flightcache_dialect::nodes::{call, for_own_expressions, normalized, quoted};
use flightcache_dialect::walk::visit_expressions_mut;

use super::tables::catalog_table;
use crate::catalog::{Table, oid_of_table};

/// The alias and the definition of each table in `FROM`. An entry is `None` if the table is not a system catalog table.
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
    // Also replace qualified references, such as `c.xmin`, inside subqueries.
    visit_expressions_mut(select, |expr| {
        if matches!(expr, Expr::CompoundIdentifier(_)) {
            replace(expr, &tables);
        }
    });
}

pub(super) fn in_sort_keys(query: &mut Query) {
    if let (SetExpr::Select(select), Some(OrderBy { kind: OrderByKind::Expressions(keys), .. })) =
        (&*query.body, &mut query.order_by)
    {
        let tables = tables(select);
        // Skip a sort key that is a bare name, because it may refer to a result column.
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

/// Returns the column's name and an expression for its value, if `expr` refers to `xmin` or `tableoid` of a catalog table.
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
    // The value must be NULL if an outer join found no row. That is the only case in which the table's first column is NULL.
    let first = Expr::CompoundIdentifier(vec![alias.clone(), quoted(table.schema.fields().first()?.name())]);
    let number = Expr::value(Value::Number(number.to_string(), false));
    Some((column.clone(), call("nvl2", [first, number, Expr::value(Value::Null)])))
}
