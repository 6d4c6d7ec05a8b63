//! `arrow_cast` and `arrow_try_cast` parse a type from a string, by a recursion that has no limit.

use datafusion::sql::sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, FunctionArguments};
use flightcache_proto::{Error, Result};

/// Each may be one level of the type.
const MAX_PARENTHESES: usize = 200;

/// Refuses an expression that is itself a call of one of them, unless its type is safe to parse.
pub fn check_type_argument(expr: &Expr) -> Result<()> {
    let Expr::Function(call) = expr else { return Ok(()) };
    let name = call.name.0.last().and_then(|name| name.as_ident()).map_or("", |name| name.value.as_str());
    let is_cast = ["arrow_cast", "arrow_try_cast"].iter().any(|cast| name.eq_ignore_ascii_case(cast));
    let data_type = match &call.args {
        FunctionArguments::List(list) if is_cast => match &list.args[..] {
            [_, FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::Value(literal)))] => literal.value.clone().into_string(),
            _ => None,
        },
        _ => return Ok(()),
    };
    let data_type = data_type.ok_or_else(|| Error::invalid(format!("{name} takes a value, and a type as a string literal")))?;
    if data_type.matches('(').count() > MAX_PARENTHESES {
        return Err(Error::invalid(format!("the type of {name} has more than {MAX_PARENTHESES} parentheses")));
    }
    Ok(())
}
