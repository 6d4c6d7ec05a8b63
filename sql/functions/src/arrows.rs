//! `->`, `->>` and `^` in the syntax tree: how tightly they bind, and where `->` is a lambda.
//!
//! The parser's generic dialect has no lambdas, and gives the arrows a lower precedence than comparisons. It reads `doc ->> 'a' = 'x'` as
//! `doc ->> ('a' = 'x')`, and `a + b ^ 2` as the exclusive or of `a + b` and 2.
//! Brackets are nodes of the tree, so an operand without them shows what was typed, and can be regrouped.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::LazyLock;

use datafusion::common::Result;
use datafusion::execution::SessionStateDefaults;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, DataType, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArgumentList, FunctionArguments, Ident,
    LambdaFunction, LambdaFunctionParameter, LambdaSyntax, OneOrManyWithParens, Value, VisitMut, VisitorMut,
};
use flightcache_dialect::walk::visit_mut;

use crate::variant::AS_JSON;

/// Precedences, from the loosest.
const COMPARISON: u8 = 0;
const CONCATENATION: u8 = 1;
const ARROW: u8 = 2;
const SUM: u8 = 3;
const PRODUCT: u8 = 4;
const POWER: u8 = 5;

/// Makes JSON's arrows bind more tightly than comparisons and `||`, makes lambdas of arrows in calls of functions that take one, and
/// makes `^` the power. A cast to JSON becomes one to text, of a variant's JSON.
pub fn bind_arrows(node: &mut impl VisitMut) {
    let _ = node.visit(&mut Arrows);
}

/// [`bind_arrows`] for an expression. It compiles no walk into the caller's crate.
pub fn bind_arrows_of_expr(expr: &mut Expr) {
    let _ = visit_mut(expr, &mut Arrows);
}

/// [`bind_arrows`] for a whole statement.
pub fn bind_arrows_of_statement(statement: &mut Statement) -> Result<()> {
    match statement {
        Statement::Explain(explain) => return bind_arrows_of_statement(&mut explain.statement),
        Statement::Statement(sql) => _ = visit_mut(sql, &mut Arrows),
        _ => {}
    }
    Ok(())
}

struct Arrows;

impl VisitorMut for Arrows {
    type Break = ();

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if let Expr::Function(call) = expr {
            make_lambdas(call);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        crate::time::intervals::multiply_unit(expr);
        match expr {
            Expr::BinaryOp { left, op: op @ (BinaryOperator::Arrow | BinaryOperator::LongArrow), right } => {
                let arrow = |left, right| Expr::BinaryOp { left: Box::new(left), op: op.clone(), right: Box::new(right) };
                *expr = regrouped(take(left), take(right), ARROW, arrow);
            }
            Expr::BinaryOp { left, op: BinaryOperator::BitwiseXor, right } => {
                *expr = regrouped(take(left), take(right), POWER, power);
            }
            Expr::Cast { expr: value, data_type: data_type @ (DataType::JSON | DataType::JSONB), .. } => {
                *data_type = DataType::Text;
                if !matches!(**value, Expr::Value(_)) {
                    let op = BinaryOperator::Custom(AS_JSON.to_owned());
                    **value = Expr::BinaryOp { left: Box::new(take(value)), op, right: Box::new(Expr::value(Value::Null)) };
                }
            }
            other => crate::corrections::respell(other),
        }
        ControlFlow::Continue(())
    }
}

fn take(expr: &mut Expr) -> Expr {
    std::mem::replace(expr, Expr::value(Value::Null))
}

/// Applies an operator of this precedence to the last operand of `left` and the first of `right`, within the looser operators of both.
fn regrouped(mut left: Expr, mut right: Expr, precedence: u8, apply: impl FnOnce(Expr, Expr) -> Expr) -> Expr {
    let mut whole = Expr::value(Value::Null);
    let mut hole = &mut whole;
    loop {
        let of_left = last_operand(&mut left).map_or(u8::MAX, |(precedence, _)| precedence);
        let of_right = first_operand(&mut right).map_or(u8::MAX, |(precedence, _)| precedence);
        if of_left.min(of_right) >= precedence {
            *hole = apply(left, right);
            return whole;
        }
        // The loosest operator goes on top, and of two equal ones the later.
        if of_right <= of_left {
            *hole = right;
            hole = first_operand(hole).expect("it has a precedence").1;
            right = take(hole);
        } else {
            *hole = left;
            hole = last_operand(hole).expect("it has a precedence").1;
            left = take(hole);
        }
    }
}

fn precedence(op: &BinaryOperator) -> u8 {
    use BinaryOperator as Op;
    match op {
        Op::Multiply | Op::Divide | Op::Modulo => PRODUCT,
        Op::Plus | Op::Minus => SUM,
        Op::Arrow | Op::LongArrow => ARROW,
        Op::StringConcat => CONCATENATION,
        _ => COMPARISON,
    }
}

fn first_operand(expr: &mut Expr) -> Option<(u8, &mut Expr)> {
    match expr {
        Expr::BinaryOp { left, op, .. } => Some((precedence(op), left)),
        Expr::AnyOp { left: first, .. }
        | Expr::AllOp { left: first, .. }
        | Expr::IsNull(first)
        | Expr::IsNotNull(first)
        | Expr::IsTrue(first)
        | Expr::IsNotTrue(first)
        | Expr::IsFalse(first)
        | Expr::IsNotFalse(first)
        | Expr::IsUnknown(first)
        | Expr::IsNotUnknown(first)
        | Expr::IsDistinctFrom(first, _)
        | Expr::IsNotDistinctFrom(first, _)
        | Expr::InList { expr: first, .. }
        | Expr::InSubquery { expr: first, .. }
        | Expr::Between { expr: first, .. }
        | Expr::Like { expr: first, .. }
        | Expr::ILike { expr: first, .. }
        | Expr::SimilarTo { expr: first, .. }
        | Expr::RLike { expr: first, .. } => Some((COMPARISON, first)),
        _ => None,
    }
}

fn last_operand(expr: &mut Expr) -> Option<(u8, &mut Expr)> {
    match expr {
        Expr::BinaryOp { right, op, .. } => Some((precedence(op), right)),
        Expr::IsDistinctFrom(_, last)
        | Expr::IsNotDistinctFrom(_, last)
        | Expr::Between { high: last, .. }
        | Expr::Like { pattern: last, .. }
        | Expr::ILike { pattern: last, .. }
        | Expr::SimilarTo { pattern: last, .. }
        | Expr::RLike { pattern: last, .. } => Some((COMPARISON, last)),
        _ => None,
    }
}

fn power(base: Expr, exponent: Expr) -> Expr {
    call("power", [base, exponent])
}

pub(crate) fn call(name: &str, args: [Expr; 2]) -> Expr {
    let args = args.map(|arg| FunctionArg::Unnamed(FunctionArgExpr::Expr(arg))).into();
    Expr::Function(Function {
        name: vec![Ident::new(name)].into(),
        uses_odbc_syntax: false,
        parameters: FunctionArguments::None,
        args: FunctionArguments::List(FunctionArgumentList { duplicate_treatment: None, args, clauses: Vec::new() }),
        filter: None,
        null_treatment: None,
        over: None,
        within_group: Vec::new(),
    })
}

/// The first argument of such a function is a list, which may come from JSON. An arrow in a later one is a lambda.
fn make_lambdas(call: &mut Function) {
    static NAMES: LazyLock<HashSet<String>> = LazyLock::new(|| {
        let functions = SessionStateDefaults::default_higher_order_functions();
        functions.iter().flat_map(|function| function.aliases().iter().cloned().chain([function.name().to_owned()])).collect()
    });
    let FunctionArguments::List(list) = &mut call.args else { return };
    if list.args.len() < 2 || !NAMES.contains(&call.name.to_string().to_lowercase()) {
        return;
    }
    for argument in &mut list.args[1..] {
        if let FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) = argument
            && let Some(names) = take_parameters(expr)
        {
            let params = names.into_iter().map(|name| LambdaFunctionParameter { name, data_type: None }).collect();
            let body = Box::new(take(expr));
            *expr = Expr::Lambda(LambdaFunction { params: OneOrManyWithParens::Many(params), body, syntax: LambdaSyntax::Arrow });
        }
    }
}

/// Removes the `x ->` or `(x, i) ->` that an expression begins with.
fn take_parameters(expr: &mut Expr) -> Option<Vec<Ident>> {
    let mut start = expr;
    while matches!(start, Expr::BinaryOp { left, .. } if matches!(**left, Expr::BinaryOp { .. })) {
        start = first_operand(start)?.1;
    }
    let Expr::BinaryOp { left, op: BinaryOperator::Arrow, right } = start else { return None };
    let parameters = match &**left {
        Expr::Tuple(several) => several.as_slice(),
        Expr::Nested(one) => std::slice::from_ref(&**one),
        one => std::slice::from_ref(one),
    };
    let name = |parameter: &Expr| if let Expr::Identifier(name) = parameter { Some(name.clone()) } else { None };
    let names = parameters.iter().map(name).collect::<Option<_>>()?;
    *start = take(right);
    Some(names)
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::dialect::GenericDialect;
    use datafusion::sql::sqlparser::parser::Parser;
    use flightcache_dialect::walk::visit_expressions_mut;

    use super::*;

    fn bound(sql: &str) -> Expr {
        let mut expr = Parser::new(&GenericDialect {}).try_with_sql(sql).unwrap().parse_expr().unwrap();
        bind_arrows(&mut expr);
        let _ = visit_expressions_mut(&mut expr, |expr| {
            if let Expr::Nested(inner) = expr {
                *expr = take(inner);
            }
            ControlFlow::<()>::Continue(())
        });
        expr
    }

    #[test]
    fn arrows_bind_before_comparisons() {
        for (typed, meant) in [
            ("j->>'a' = 'x'", "(j->>'a') = 'x'"),
            ("'x' = j->'a'->>'b'", "'x' = ((j->'a')->>'b')"),
            ("j->>'a' = k->>'b' AND j->0 IS NULL", "((j->>'a') = (k->>'b')) AND ((j->0) IS NULL)"),
            ("j->>'a' || '-' || j->>'b' LIKE 'x%'", "(((j->>'a') || '-') || (j->>'b')) LIKE 'x%'"),
            (
                "NOT j->>'a' IN ('x') OR j->>'a' BETWEEN 'a' AND j->>'b'",
                "(NOT ((j->>'a') IN ('x'))) OR ((j->>'a') BETWEEN 'a' AND (j->>'b'))",
            ),
            ("x = j->>'a' || 'z'", "x = ((j->>'a') || 'z')"),
            ("a + b ^ 2 * c - d ^ 2 ^ 3 > 0", "a + power(b, 2) * c - power(power(d, 2), 3) > 0"),
            ("a / b ^ 2 / c", "a / power(b, 2) / c"),
            ("j->>n + 1 > 'x'", "(j->>(n + 1)) > 'x'"),
            ("list_filter(l, x -> x->>'a' = 'b' AND y)", "list_filter(l, x -> (((x->>'a') = 'b') AND y))"),
        ] {
            assert_eq!(bound(typed), bound(meant), "{typed}");
        }
    }
}
