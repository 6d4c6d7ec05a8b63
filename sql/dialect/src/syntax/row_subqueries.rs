//! Rewrites comparisons of a row with a subquery: `(a, b) IN (SELECT x, y …)`, and the same with `ANY` and `ALL`.
//!
//! The planner supports only single-column subqueries, so both sides are packed into structs. Subquery decorrelation later
//! unpacks them.

use datafusion::sql::sqlparser::ast::{Expr, SelectItem, SetExpr, TableAlias, TableAliasColumnDef, TableFactor};

use crate::nodes::{no_rows, query, quoted, select_all};

/// The name of the struct column into which a subquery's columns are packed, for comparisons such as `(a, b) IN (SELECT …)`.
pub const ROW_COLUMN: &str = "flightcache.row";

pub(super) fn pack(expr: &mut Expr) {
    let (left, subquery) = match expr {
        Expr::InSubquery { expr: left, subquery, .. } => (left, subquery),
        Expr::AnyOp { left, right, .. } | Expr::AllOp { left, right, .. } => match &mut **right {
            Expr::Subquery(subquery) => (left, subquery),
            _ => return,
        },
        _ => return,
    };
    let Expr::Tuple(values) = &mut **left else { return };
    let names: Vec<_> = (1..=values.len()).map(|position| quoted(&format!("field{position}"))).collect();
    **left = Expr::Struct { values: std::mem::take(values), fields: Vec::new() };

    let columns = names.iter().map(|name| TableAliasColumnDef { name: name.clone(), data_type: None }).collect();
    let alias = TableAlias { explicit: true, name: quoted(ROW_COLUMN), columns, at: None };
    let rows = std::mem::replace(subquery, Box::new(query(no_rows())));
    let mut select = select_all(TableFactor::Derived { lateral: false, subquery: rows, alias: Some(alias), sample: None });
    let row = Expr::Struct { values: names.into_iter().map(Expr::Identifier).collect(), fields: Vec::new() };
    select.projection = vec![SelectItem::ExprWithAlias { expr: row, alias: quoted(ROW_COLUMN) }];
    *subquery.body = SetExpr::Select(Box::new(select));
}
