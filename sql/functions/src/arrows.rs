//! Rewrites `->`, `^` and casts to JSON in the syntax tree. This is needed because the parser's generic dialect has no lambdas,
//! and parses `^` as the exclusive or.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::LazyLock;

use datafusion::common::Result;
use datafusion::execution::SessionStateDefaults;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    ArrayElemTypeDef, BinaryOperator, CastKind, DataType, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident,
    LambdaFunction, LambdaFunctionParameter, LambdaSyntax, OneOrManyWithParens, Value, VisitorMut,
};
use flightcache_dialect::nodes::{call, take_expr};
use flightcache_dialect::walk::visit_mut;

use crate::variant::AS_JSON;

/// Rewrites `x -> …` to a lambda in calls of higher-order functions, and `a ^ b` to `power(a, b)`. A cast to JSON becomes a
/// cast to text, and a VARIANT operand is encoded as JSON first.
pub fn bind_arrows_of_expr(expr: &mut Expr) {
    let _ = visit_mut(expr, &mut Arrows);
}

/// Applies [`bind_arrows_of_expr`] to a whole statement.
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
            crate::json::mark_arguments(call);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        crate::time::intervals::multiply_unit(expr);
        crate::time::intervals::cast_text(expr);
        match expr {
            Expr::BinaryOp { left, op: BinaryOperator::BitwiseXor, right } => {
                *expr = call("power", [take_expr(left), take_expr(right)]);
            }
            // The planner would use a cast, which only changes the zone in the timestamp's type.
            Expr::AtTimeZone { timestamp, time_zone } => *expr = call("timezone", [take_expr(time_zone), take_expr(timestamp)]),
            Expr::Cast { expr: value, data_type: data_type @ (DataType::JSON | DataType::JSONB), .. } => {
                *data_type = DataType::Text;
                if !matches!(**value, Expr::Value(_)) {
                    let op = BinaryOperator::Custom(AS_JSON.to_owned());
                    **value = Expr::BinaryOp { left: Box::new(take_expr(value)), op, right: Box::new(Expr::value(Value::Null)) };
                }
            }
            Expr::Cast {
                kind: CastKind::Cast | CastKind::DoubleColon,
                expr: value,
                data_type: DataType::Array(ArrayElemTypeDef::SquareBracket(item, None)),
                ..
            } if **item == DataType::JSON => *expr = call("_json_list", [take_expr(value)]),
            other => crate::corrections::respell(other),
        }
        ControlFlow::Continue(())
    }
}

fn first_operand(expr: &mut Expr) -> Option<&mut Expr> {
    match expr {
        Expr::BinaryOp { left: first, .. }
        | Expr::AnyOp { left: first, .. }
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
        | Expr::RLike { expr: first, .. } => Some(first),
        _ => None,
    }
}

/// Rewrites arguments of the form `x -> …` to lambdas, if `call` calls a higher-order function such as `list_transform`. The
/// first argument is skipped: it is the list, so an arrow in it is the JSON operator.
pub fn make_lambdas(call: &mut Function) {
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
            let body = Box::new(take_expr(expr));
            *expr = Expr::Lambda(LambdaFunction { params: OneOrManyWithParens::Many(params), body, syntax: LambdaSyntax::Arrow });
        }
    }
}

/// Removes a leading `x ->` or `(x, i) ->` from an expression, and returns the parameter names.
fn take_parameters(expr: &mut Expr) -> Option<Vec<Ident>> {
    let mut start = expr;
    while first_operand(start).and_then(first_operand).is_some() {
        start = first_operand(start)?;
    }
    let Expr::BinaryOp { left, op: BinaryOperator::Arrow, right } = start else { return None };
    let parameters = match &**left {
        Expr::Tuple(several) => several.as_slice(),
        Expr::Nested(one) => std::slice::from_ref(&**one),
        one => std::slice::from_ref(one),
    };
    let name = |parameter: &Expr| if let Expr::Identifier(name) = parameter { Some(name.clone()) } else { None };
    let names = parameters.iter().map(name).collect::<Option<_>>()?;
    *start = take_expr(right);
    Some(names)
}
