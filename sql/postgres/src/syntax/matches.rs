//! Rewrites `regexp_matches`, which returns a row for each match, in scalar subqueries and in `FROM`.

use datafusion::sql::sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, Ident, SelectItem, SetExpr, TableFactor, Value};
use flightcache_dialect::nodes::{call, call_of, take_expr, unnest};

use super::functions::arguments;
use super::tables::strip_catalog;

/// Rewrites `(SELECT (regexp_matches(s, p))[1])`, which Tableau generates, to use `regexp_match`, because a subquery cannot
/// unnest a column of the outer query. Without the flag `g` there is at most one match, so the result is the same.
pub(super) fn in_subquery(expr: &mut Expr) {
    let Expr::Subquery(query) = expr else { return };
    let SetExpr::Select(select) = &mut *query.body else { return };
    let ([SelectItem::UnnamedExpr(item) | SelectItem::ExprWithAlias { expr: item, .. }], []) =
        (&mut select.projection[..], &select.from[..])
    else {
        return;
    };
    let mut part = item;
    while let Expr::Nested(inner) | Expr::Cast { expr: inner, .. } | Expr::CompoundFieldAccess { root: inner, .. } = part {
        part = inner;
    }
    let Expr::Function(function) = part else { return };
    strip_catalog(&mut function.name);
    let is_single = |flags: &&mut Expr| match flags {
        Expr::Value(flags) => matches!(&flags.value, Value::SingleQuotedString(flags) if !flags.contains('g')),
        _ => false,
    };
    if function.name.to_string().eq_ignore_ascii_case("regexp_matches") && arguments(function).get(2).is_none_or(is_single) {
        function.name = vec![Ident::new("regexp_match")].into();
    }
}

/// Turns `FROM regexp_matches(s, p)` into the `UNNEST` of all matches.
pub(super) fn in_from(table: &mut TableFactor) {
    let TableFactor::Table { name, args: Some(list), alias, with_ordinality, .. } = table else { return };
    let with_ordinality = *with_ordinality;
    strip_catalog(name);
    if !name.to_string().eq_ignore_ascii_case("regexp_matches") {
        return;
    }
    let values = list.args.iter_mut().enumerate().filter_map(|(at, argument)| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(pattern)) if at == 1 => Some(call("_pg_regex", [take_expr(pattern)])),
        FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) => Some(take_expr(value)),
        _ => None,
    });
    let array_exprs = vec![call_of("_pg_regexp_matches", values.collect())];
    super::tables::name_column(alias, "regexp_matches");
    *table = unnest(array_exprs, with_ordinality, alias.take());
}
