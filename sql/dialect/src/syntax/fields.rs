//! Rewrites dotted field access where the planner supports only brackets: `l[1].x`, `f(s).x`, `e -> e.x`, and `outer_table.s.x`
//! in a subquery. This also keeps the planner from reading `r.s.v` as the column `v` of any table `s`, whatever `r` is.

use datafusion::common::config::CatalogOptions;
use datafusion::sql::sqlparser::ast::{AccessExpr, Expr, Ident, TableFactor, TableWithJoins, Value};

use super::SelectScope;
use crate::nodes::{normalized, take_expr};

/// Returns the name or alias of each table in `FROM`, fully qualified as catalog, schema and table.
pub(super) fn table_names(from: &[TableWithJoins], defaults: &CatalogOptions) -> Vec<Vec<String>> {
    let in_full = |written: Vec<String>| {
        let before =
            [&defaults.default_catalog, &defaults.default_schema].into_iter().take(3_usize.saturating_sub(written.len()));
        before.cloned().chain(written).collect()
    };
    let mut joins: Vec<&TableWithJoins> = from.iter().collect();
    let mut names = Vec::new();
    while let Some(TableWithJoins { relation, joins: joined }) = joins.pop() {
        for table in joined.iter().map(|join| &join.relation).chain([relation]) {
            match table {
                TableFactor::Table { alias: Some(alias), .. }
                | TableFactor::Derived { alias: Some(alias), .. }
                | TableFactor::Pivot { alias: Some(alias), .. }
                | TableFactor::UNNEST { alias: Some(alias), .. }
                | TableFactor::Function { alias: Some(alias), .. }
                | TableFactor::NestedJoin { alias: Some(alias), .. } => names.push(in_full(vec![normalized(&alias.name)])),
                TableFactor::Table { name, .. } => {
                    names.push(in_full(name.0.iter().filter_map(|part| part.as_ident()).map(normalized).collect()));
                }
                TableFactor::NestedJoin { table_with_joins, .. } => joins.push(table_with_joins),
                _ => {}
            }
        }
    }
    names
}

/// Turns the parts of a dotted name that can only be struct fields into string literals, which the planner reads as field names.
/// `parameters` are the parameter names of the enclosing lambdas.
pub(super) fn quote(expr: &mut Expr, parameters: &[String], scopes: &[SelectScope]) {
    let has_table = |scope: &SelectScope, name: &[&Ident]| {
        let name: Vec<String> = name.iter().copied().map(normalized).collect();
        scope.tables.iter().any(|table| table.ends_with(&name))
    };
    let is_table = |name: &[&Ident]| scopes.iter().any(|scope| has_table(scope, name));
    let is_misread =
        |names: &[&Ident]| (1..names.len().min(4) - 1).any(|at| is_table(&names[at..=at]) && !is_table(&names[..=at]));
    // Returns how many leading parts of a dotted name identify the column or lambda parameter, or `None` if the planner resolves
    // the name correctly by itself.
    let root_length = |names: &[&Ident]| match names {
        [first, _, ..] if parameters.contains(&normalized(first)) && !is_table(&[first]) => Some(1),
        [_, _, _, ..] if is_misread(names) => {
            Some((1..names.len().min(4)).rfind(|&length| is_table(&names[..length])).unwrap_or(0) + 1)
        }
        [table, column, _, ..] if is_table(&[table]) && !is_table(&[column]) && !has_table(scopes.last()?, &[table]) => Some(2),
        _ => None,
    };
    if let Expr::CompoundIdentifier(names) = expr
        && let Some(length) = root_length(&names.iter().collect::<Vec<_>>()).filter(|&length| length < names.len())
    {
        let access_chain = names.drain(length..).map(|name| AccessExpr::Dot(Expr::Identifier(name))).collect();
        let root = if length == 1 { Expr::Identifier(names.remove(0)) } else { take_expr(expr) };
        *expr = Expr::CompoundFieldAccess { root: Box::new(root), access_chain };
    }
    let Expr::CompoundFieldAccess { root, access_chain } = expr else { return };
    let mut kept = 0;
    if let Expr::Identifier(first) = &**root {
        let dotted = access_chain.iter().map_while(|step| match step {
            AccessExpr::Dot(Expr::Identifier(name)) => Some(name),
            _ => None,
        });
        let names: Vec<&Ident> = std::iter::once(first).chain(dotted).collect();
        kept = root_length(&names).unwrap_or(names.len()) - 1;
    }
    for step in &mut access_chain[kept..] {
        if let AccessExpr::Dot(field) = step {
            *field = match take_expr(field) {
                Expr::Identifier(name) => Expr::value(Value::SingleQuotedString(normalized(&name))),
                other => other,
            };
        }
    }
}
