//! Rewrites `PostgreSQL`'s `json` and `jsonb` functions to the internal JSON functions that both SQL dialects share.

use std::ops::ControlFlow;

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Select, SelectItem, SetExpr,
    TableFactor, TableWithJoins,
};
use flightcache_dialect::nodes::{arguments, binary, call, call_of, normalized, string, take_expr};
use flightcache_dialect::walk::{SyntaxNode, visit_expressions};
use flightcache_dialect::{JSON_ROWS, json_table_function};

use super::expressions::{cast_to, hook};
use super::tables::{name_column, strip_catalog};
use crate::planner::{AS, PATH_ARROWS, pointer_to};
use crate::types::Scalar;

fn in_form(form: &str, expr: Expr) -> Expr {
    hook(expr, AS, string(form))
}

/// Rewrites an argument `t.*` of a JSON function to `t`, so that `row_to_json(t.*)` becomes `row_to_json(t)`.
pub(super) fn name_rows(function: &mut Function) {
    let FunctionArguments::List(list) = &mut function.args else { return };
    for argument in &mut list.args {
        if let FunctionArg::Unnamed(FunctionArgExpr::QualifiedWildcard(table)) = argument
            && let Some(table) = table.0.last().and_then(|part| part.as_ident())
            && function.name.to_string().to_ascii_lowercase().contains("json")
        {
            *argument = FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::Identifier(table.clone())));
        }
    }
}

/// Makes `(SELECT t FROM (…) AS t)` return the whole row of `t` as a struct. Malloy generates this form for nested totals.
pub(super) fn select_row(expr: &mut Expr) {
    if let Expr::Subquery(query) = expr
        && let SetExpr::Select(select) = &mut *query.body
        && let [SelectItem::UnnamedExpr(item) | SelectItem::ExprWithAlias { expr: item, .. }] = &mut select.projection[..]
        && let [TableWithJoins { relation: TableFactor::Derived { alias: Some(table), .. }, .. }] = &select.from[..]
        && matches!(item, Expr::Identifier(name) if *name == table.name)
    {
        *item = in_form("row", take_expr(item));
    }
}

/// Rewrites a call whose name begins with `json_` or `jsonb_`. Its arguments are rewritten already.
pub(super) fn rewrite(expr: &mut Expr) -> Result<()> {
    let Expr::Function(function) = expr else { return Ok(()) };
    strip_catalog(&mut function.name);
    let name = function.name.to_string().to_ascii_lowercase();
    let Some((family @ ("json" | "jsonb"), stem)) = name.split_once('_') else { return Ok(()) };
    let count = arguments(function).len();
    let is_scalar = function.over.is_none() && function.filter.is_none();
    if !matches!(&function.args, FunctionArguments::List(list) if list.args.len() == count)
        || !is_scalar && !stem.ends_with("agg")
    {
        return Ok(());
    }
    let typed = |json| if family == "jsonb" { cast_to(json, Scalar::Jsonb) } else { json };
    let values = |function: &mut Function| arguments(function).into_iter().map(take_expr).collect::<Vec<_>>();
    let texts = |values: Vec<Expr>| call_of("make_array", values.into_iter().map(|value| in_form("json", value)).collect());
    let joined = |texts, layout| typed(call("_json_join", [texts, string(layout)]));
    *expr = match (stem, count) {
        ("build_object", _) if count % 2 == 1 => {
            return plan_err!("{name} takes keys and values in turn, but a value is missing");
        }
        ("build_object", _) => joined(texts(values(function)), "{| : |, |}"),
        ("build_array", _) => joined(texts(values(function)), "[|, |, |]"),
        ("agg", 1) => {
            let item = in_form("row", values(function).remove(0));
            typed(in_form("json array", collected(function, item)))
        }
        ("object_agg", 2) => {
            let pair = texts(values(function));
            joined(call("flatten", [collected(function, pair)]), "{ | : |, | }")
        }
        ("extract_path" | "extract_path_text", 2..) => {
            let mut steps = values(function);
            let document = typed(steps.remove(0));
            let arrow = |at| PATH_ARROWS[usize::from(at + 2 == count && stem.ends_with("text"))];
            steps.into_iter().enumerate().fold(document, |json, (at, step)| hook(json, arrow(at), pointer(step)))
        }
        _ if json_table_function(&function.name).is_some() && !stem.starts_with("each") => {
            let column = if stem == "object_keys" { "key" } else { "value" };
            if column == "key" && count > 1 {
                return Ok(());
            }
            call("get_field", [call("unnest", [rows(&name, values(function))?]), string(column)])
        }
        (_, 1..) if stem.starts_with("extract") || stem == "array_length" => {
            let mut values = values(function);
            values[0] = in_form("document", take_expr(&mut values[0]));
            call_of(&name, values)
        }
        _ => return Ok(()),
    };
    Ok(())
}

/// Builds the JSON pointer that has one step.
fn pointer(step: Expr) -> Expr {
    if let Expr::Value(value) = &step
        && let Some(key) = value.value.clone().into_string()
    {
        return string(&pointer_to(&key));
    }
    let escaped = |text, from, to| call("replace", [text, string(from), string(to)]);
    binary(string("/"), BinaryOperator::StringConcat, escaped(escaped(cast_to(step, Scalar::Text), "~", "~0"), "/", "~1"))
}

/// Builds `array_agg(item)`, with the `DISTINCT`, `ORDER BY`, `FILTER` and `OVER` clauses of `aggregate`.
fn collected(aggregate: &mut Function, item: Expr) -> Expr {
    if let FunctionArguments::List(list) = &mut aggregate.args {
        list.args = vec![FunctionArg::Unnamed(FunctionArgExpr::Expr(item))];
    }
    Expr::Function(Function { name: vec![Ident::new("array_agg")].into(), ..aggregate.clone() })
}

/// Builds an expression that returns the rows of the JSON table function `name` as a list.
pub(super) fn rows(name: &str, values: Vec<Expr>) -> Result<Expr> {
    let Ok([json]) = <[Expr; 1]>::try_from(values) else { return plan_err!("{name} takes one argument") };
    let json = if name.starts_with("jsonb") { cast_to(json, Scalar::Jsonb) } else { in_form("document", json) };
    Ok(call(JSON_ROWS, [json, string(name)]))
}

/// Names the single column of each JSON table function in `FROM`. In `PostgreSQL`, both `value` and `e` refer to the column of
/// `jsonb_array_elements(…) AS e`, so the column gets whichever name the query uses.
pub(super) fn name_columns(select: &mut Select) {
    for item in 0..select.from.len() {
        for at in 0..=select.from[item].joins.len() {
            let table = table_at(&mut select.from[item], at);
            let (TableFactor::Table { name, args: Some(_), alias, .. } | TableFactor::Function { name, alias, .. }) = table
            else {
                continue;
            };
            let Some(function) = json_table_function(name).filter(|name| !name.contains("_each")) else { continue };
            let own = alias.as_ref().map_or(function.clone(), |alias| normalized(&alias.name));
            if (function.ends_with("_keys") || mentions(table, &own) < mentions(select, &own))
                && let TableFactor::Table { alias, .. } | TableFactor::Function { alias, .. } =
                    table_at(&mut select.from[item], at)
            {
                name_column(alias, &function);
            }
        }
    }
}

fn table_at(item: &mut TableWithJoins, at: usize) -> &mut TableFactor {
    if at == 0 { &mut item.relation } else { &mut item.joins[at - 1].relation }
}

fn mentions(node: &impl SyntaxNode, name: &str) -> usize {
    let mut count = 0;
    let _ = visit_expressions(node, |expr| {
        count += usize::from(matches!(expr, Expr::Identifier(word) if normalized(word) == name));
        ControlFlow::<()>::Continue(())
    });
    count
}
