//! Limits the type argument of `arrow_cast` and `arrow_try_cast`, which parse that string with unbounded recursion.

use datafusion::sql::sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, FunctionArguments};
use flightcache_proto::{Error, Result};

/// Maximum number of opening parentheses in a type string. Each may add a level of recursion.
const MAX_PARENTHESES: usize = 200;

/// Fails if `expr` calls `arrow_cast` or `arrow_try_cast` with a type that is not a string literal, or that may nest too deeply
/// to parse. Subexpressions are not checked.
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
