//! `json_each` and its relatives in the place of a table. Each becomes the `UNNEST` of a list of structs.

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, Ident, ObjectName, TableAlias, TableFactor, TableFunctionArgs, Value,
};

use crate::nodes::{call, call_of, normalized, take_expr};

/// The function that makes the list. The fields of its structs are the table's columns.
pub const JSON_ROWS: &str = "_json_rows";

/// The name of a function that returns JSON's parts as rows, in either dialect.
pub fn json_table_function(name: &ObjectName) -> Option<String> {
    let name = normalized(name.0.last()?.as_ident()?);
    let stem = name.strip_prefix("json_").or(name.strip_prefix("jsonb_"))?;
    ["each", "each_text", "array_elements", "array_elements_text", "object_keys"].contains(&stem).then_some(name)
}

/// Replaces such a function by the `UNNEST` of the list that `rows` makes of its name and arguments.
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
    let alias = alias.take().or(Some(TableAlias { explicit: true, name: Ident::new(name), columns: Vec::new(), at: None }));
    let with_ordinality = *with_ordinality;
    *table = TableFactor::UNNEST { alias, array_exprs, with_offset: false, with_offset_alias: None, with_ordinality };
    Ok(())
}

/// `json_each(json[, path])`, as `DuckDB` has it.
pub(super) fn each(name: &str, mut values: Vec<Expr>) -> Result<Expr> {
    if name != "json_each" || !(1..=2).contains(&values.len()) {
        return plan_err!("{name} cannot be called so in place of a table: write json_each(json[, path])");
    }
    let text = |text: &str| Expr::value(Value::SingleQuotedString(text.to_owned()));
    values.resize(2, text("$"));
    Ok(call(JSON_ROWS, [call_of("json_extract", values), text("")]))
}
