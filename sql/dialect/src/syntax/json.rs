//! Rewrites JSON table functions such as `json_each` into an `UNNEST` of a list of structs.

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, Ident, ObjectName, TableFactor, TableFunctionArgs};

use crate::nodes::{call, call_of, normalized, string, table_alias, take_expr, unnest};

/// The name of the internal function that returns the rows of a JSON table function as a list of structs, with a field for each
/// column.
pub const JSON_ROWS: &str = "_json_rows";

/// Returns the normalized name if `name` is a JSON table function of either dialect, such as `json_each`.
pub fn json_table_function(name: &ObjectName) -> Option<String> {
    let name = normalized(name.0.last()?.as_ident()?);
    let stem = name.strip_prefix("json_").or(name.strip_prefix("jsonb_"))?;
    ["each", "each_text", "array_elements", "array_elements_text", "object_keys"].contains(&stem).then_some(name)
}

/// Replaces a JSON table function with the `UNNEST` of a list. `rows` builds that list from the function's name and arguments.
pub fn unnest_json(table: &mut TableFactor, rows: impl FnOnce(&str, Vec<Expr>) -> Result<Expr>) -> Result<()> {
    let has_clause = matches!(table, TableFactor::Table { sample, with_hints, .. } if sample.is_some() || !with_hints.is_empty());
    let (TableFactor::Table { name, args: Some(TableFunctionArgs { args, .. }), alias, with_ordinality, .. }
    | TableFactor::Function { name, args, alias, with_ordinality, .. }) = table
    else {
        return Ok(());
    };
    let Some(name) = json_table_function(name) else { return Ok(()) };
    crate::refuse_any([(has_clause, "a sample or a hint after a function of JSON")])?;
    let values = args.iter_mut().map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) => Ok(take_expr(value)),
        other => plan_err!("{name} does not take the argument {other}"),
    });
    let array_exprs = vec![rows(&name, values.collect::<Result<_>>()?)?];
    let alias = alias.take().or(Some(table_alias(Ident::new(name))));
    *table = unnest(array_exprs, *with_ordinality, alias);
    Ok(())
}

/// Builds the list of rows for `json_each(json[, path])`, with `DuckDB`'s semantics.
pub(super) fn each(name: &str, mut values: Vec<Expr>) -> Result<Expr> {
    if name != "json_each" || !(1..=2).contains(&values.len()) {
        return plan_err!("{name} cannot be called so in place of a table: write json_each(json[, path])");
    }
    values.resize(2, string("$"));
    Ok(call(JSON_ROWS, [call_of("json_extract", values), string("")]))
}
