//! Rewrites `generate_series` and `range` in `FROM`. `DataFusion`'s versions accept only literals, and stop at a local time that
//! a clock change skips.

use datafusion::common::{Result, plan_err};
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, ObjectName, SetExpr, TableAliasColumnDef, TableFactor, TableFunctionArgs, Value,
};

use crate::nodes::{self, call_of, for_own_expressions, is_named, quoted, select_all, table_alias, take_expr};

/// Returns the function's name if it is `generate_series` or `range`. The arguments of these table functions are not evaluated
/// during planning.
pub fn series_function(name: &ObjectName) -> Option<&'static str> {
    ["generate_series", "range"].into_iter().find(|function| is_named(name, function))
}

/// Rewrites `generate_series` or `range` as the `UNNEST` of a list, unless all its arguments are numeric literals.
pub(super) fn rewrite(table: &mut TableFactor, state: &SessionState) -> Result<()> {
    let (TableFactor::Table { name, args: Some(TableFunctionArgs { args, .. }), alias, .. }
    | TableFactor::Function { name, args, alias, .. }) = table
    else {
        return Ok(());
    };
    let Some(function) = series_function(name) else { return Ok(()) };
    let mut values = Vec::new();
    for argument in args {
        let FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) = argument else {
            return plan_err!("{function} takes values without names");
        };
        values.push(value);
    }
    let is_integer = |value: &Expr| matches!(value, Expr::Value(value) if matches!(value.value, Value::Number(..)));
    let list = format!("_{function}");
    if values.iter().all(|value| is_integer(value)) || !state.scalar_functions().contains_key(&list) {
        return Ok(());
    }
    let mut list = call_of(&list, values.into_iter().map(take_expr).collect());
    let mut has_column = false;
    for_own_expressions(&mut list, |expr| has_column |= matches!(expr, Expr::Identifier(_) | Expr::CompoundIdentifier(_)));
    let name = quoted(&format!("{function}()"));
    let mut alias = alias.take().unwrap_or(table_alias(name));
    if alias.columns.is_empty() {
        alias.columns.push(TableAliasColumnDef::from_name("value"));
    }
    let unnest = |alias| nodes::unnest(vec![list], false, alias);
    // `UNNEST` is lateral, which rules out `USING` and right joins. Wrapping it in a subquery avoids that restriction.
    *table = if has_column {
        unnest(Some(alias))
    } else {
        let subquery = Box::new(nodes::query(SetExpr::Select(Box::new(select_all(unnest(None))))));
        TableFactor::Derived { lateral: false, subquery, alias: Some(alias), sample: None }
    };
    Ok(())
}
