//! The results of `->` and of a cast to JSON are plain text, as clients of earlier releases expect. So a function that embeds
//! JSON in JSON learns from the syntax tree which arguments need no quotes.

use datafusion::sql::sqlparser::ast::{BinaryOperator, DataType, Expr, Function};
use flightcache_dialect::nodes::{arguments, call, is_named, take_expr};

pub(crate) fn mark_arguments(function: &mut Function) {
    if ["json_object", "json_array", "to_json"].iter().any(|name| is_named(&function.name, name)) {
        arguments(function).into_iter().for_each(mark);
    }
}

fn mark(expr: &mut Expr) {
    if is_json(expr) {
        *expr = call("_json", [take_expr(expr)]);
    }
}

fn is_json(expr: &mut Expr) -> bool {
    match expr {
        Expr::Nested(inner) => is_json(inner),
        Expr::Cast { data_type, .. } => matches!(data_type, DataType::JSON | DataType::JSONB),
        // The parser has put a comparison that follows the path into the right operand.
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
        Expr::Function(call) => ["json_extract", "json_extract_path", "json_object", "json_array", "to_json"]
            .iter()
            .any(|name| is_named(&call.name, name)),
        _ => false,
    }
}
