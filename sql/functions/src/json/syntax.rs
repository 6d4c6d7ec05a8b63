//! Finds the arguments of `json_object`, `json_array` and `to_json` that are already JSON, and so must not be quoted.
//!
//! This must be decided on the syntax tree. The types do not show it, because `->` and casts to JSON return plain text.

use datafusion::sql::sqlparser::ast::{BinaryOperator, DataType, Expr, Function};
use flightcache_dialect::nodes::{arguments, call, call_of, is_named, string, take_expr};

const BUILDERS: [&str; 3] = ["json_object", "json_array", "to_json"];

fn is_among(function: &Function, names: &[&str]) -> bool {
    names.iter().any(|name| is_named(&function.name, name))
}

pub(crate) fn mark_arguments(function: &mut Function) {
    if is_among(function, &BUILDERS) {
        for argument in arguments(function) {
            if is_json(argument) {
                *argument = call("_json", [take_expr(argument)]);
            }
        }
    }
}

/// Returns whether an expression produces JSON. A list or a struct that contains JSON is also rewritten to a JSON array or
/// object, because its elements would otherwise be treated as strings.
fn is_json(expr: &mut Expr) -> bool {
    let is_list_of_json = match expr {
        Expr::Array(list) => !list.elem.is_empty() && list.elem.iter_mut().all(is_json),
        Expr::Function(call) if is_among(call, &["list", "array_agg"]) => arguments(call).into_iter().any(is_json),
        _ => false,
    };
    if is_list_of_json {
        *expr = call("_json_join", [take_expr(expr), string("[|,|,|]")]);
        return true;
    }
    match expr {
        Expr::Dictionary(fields) => {
            let has_json = fields.iter_mut().any(|field| is_json(&mut field.value));
            if has_json {
                let pairs = fields.iter_mut().flat_map(|field| [string(&field.key.value), take_expr(&mut field.value)]);
                *expr = call_of("json_object", pairs.collect());
            }
            has_json
        }
        Expr::Nested(inner) => is_json(inner),
        Expr::Cast { data_type, .. } => matches!(data_type, DataType::JSON | DataType::JSONB),
        // The parser reads `a -> 'b' = c` as `a -> ('b' = c)`, so the result is JSON only if the right operand is a simple path.
        Expr::BinaryOp { op: BinaryOperator::Arrow, right, .. } => {
            matches!(
                **right,
                Expr::Value(_)
                    | Expr::Identifier(_)
                    | Expr::CompoundIdentifier(_)
                    | Expr::UnaryOp { .. }
                    | Expr::Nested(_)
                    | Expr::Function(_)
            )
        }
        Expr::Case { conditions, else_result, .. } => {
            conditions.iter_mut().map(|when| &mut when.result).chain(else_result.as_deref_mut()).any(is_json)
        }
        Expr::Function(call) if is_named(&call.name, "coalesce") => arguments(call).into_iter().any(is_json),
        Expr::Function(call) => is_among(call, &BUILDERS) || is_among(call, &["json_extract", "json_extract_path", "_json_join"]),
        _ => false,
    }
}
