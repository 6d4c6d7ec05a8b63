//! Decides which expressions of a scan must run under time and memory limits (`guard.rs`).
//!
//! An expression is *open-ended* unless it is known to take time and memory in proportion to its input. All other expressions are
//! evaluated on the thread that reads their row group.

use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::logical_expr::{Expr, Operator};
use flightcache_datafusion::checked;
use flightcache_frontend::markers::Marker;

/// Maximum number of nodes, not counting literals, in an expression that may run without time and memory limits. Those limits
/// also apply if a literal exceeds `MAX_LITERAL_BYTES`, because the literal may be repeated for each row.
const MAX_NODES: usize = 64;
const MAX_LITERAL_BYTES: usize = 512;

pub(crate) fn is_open_ended(expr: &Expr) -> bool {
    let mut nodes = 0;
    let walked = expr.apply(|expr| {
        nodes += usize::from(!matches!(expr, Expr::Literal(..)));
        Ok(if nodes <= MAX_NODES && is_proportional(expr) { TreeNodeRecursion::Continue } else { TreeNodeRecursion::Stop })
    });
    !matches!(walked, Ok(TreeNodeRecursion::Continue))
}

fn is_proportional(expr: &Expr) -> bool {
    use Operator::{
        And, Divide, Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, Minus, Modulo, Multiply, NotEq, Or, Plus,
    };
    let is_flat = |data_type: &arrow::datatypes::DataType| data_type.is_primitive() || data_type.is_string();
    match expr {
        Expr::Column(_) | Expr::Not(_) | Expr::Negative(_) | Expr::IsNull(_) | Expr::IsNotNull(_) | Expr::InList(_) => true,
        // Simplifying `BETWEEN` or `CASE` repeats an operand, so nesting them makes the expression grow exponentially.
        Expr::Between(between) => matches!(*between.expr, Expr::Column(_)),
        Expr::Case(case) => !case.when_then_expr.iter().any(|(when, _)| has_case(when)),
        Expr::Literal(value, _) => value.size() <= MAX_LITERAL_BYTES,
        Expr::BinaryExpr(binary) => {
            matches!(binary.op, Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom | And | Or)
                || matches!(binary.op, Plus | Minus | Multiply | Divide | Modulo)
        }
        // A pattern that is not constant is compiled for each row.
        Expr::Like(like) => like.pattern.as_literal().is_some(),
        Expr::Cast(cast) => is_flat(cast.field.data_type()),
        Expr::TryCast(cast) => is_flat(cast.field.data_type()),
        Expr::ScalarFunction(call) => {
            let name = call.func.name();
            matches!(name, "date_trunc" | "date_bin" | "date_part" | "in_key_set" | "in_bloom_filter")
                || checked::is_function(name)
                || Marker::is_function(name)
        }
        _ => false,
    }
}

fn has_case(expr: &Expr) -> bool {
    expr.exists(|expr| Ok(matches!(expr, Expr::Case(_)))).unwrap_or(true)
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::{DataType, Field, Schema};
    use datafusion::common::DFSchema;
    use datafusion::prelude::SessionContext;

    use super::*;

    #[test]
    fn only_what_is_known_to_be_proportional_needs_no_guard() {
        let schema = Schema::new(vec![Field::new("a", DataType::Int64, true), Field::new("s", DataType::Utf8, true)]);
        let schema = DFSchema::try_from(schema).unwrap();
        let context = SessionContext::new();
        let is_open = |sql: &str| is_open_ended(&context.parse_sql_expr(sql, &schema).unwrap());
        let list = format!("a IN ({}0)", "1, ".repeat(1_000));
        for sql in ["a * 2 > 3 OR s LIKE '%x%'", "a BETWEEN 1 AND 2", "CASE WHEN a > 1 THEN s END = 'x'", &list] {
            assert!(!is_open(sql), "{sql}");
        }
        let long = format!("s = '{}'", "x".repeat(1_000));
        let many = format!("{}a > 0", "a + ".repeat(40));
        for sql in ["repeat(s, a) = ''", "s || s = ''", "s LIKE s", "s ~ 'x'", "CAST(a AS BIGINT[9]) IS NULL", &long, &many] {
            assert!(is_open(sql), "{sql}");
        }
    }
}
