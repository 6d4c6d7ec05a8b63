//! Hides operands from the simplifier's unsound rules, which cannot be switched off one by one. The other rules still apply.
//!
//! | the simplifier rewrites | to | which is wrong for |
//! |---|---|---|
//! | `k IN (1, 2) AND k IN (3, 4)`, and other pairs of lists | `false` | a NULL in `k` or in a list, and items that are columns |
//! | `xor(k, k)` | `0` | NULL |
//! | `s ~ '.*'` | `s IS NOT NULL` | NULL |
//! | `s ~ 'a\\b'` | `s LIKE '%a\b%'` | the backslash, which `LIKE` treats as an escape character |
//! | `d % 1`, `d * 0` | `0` | the fraction and the type of a decimal |
//! | `power(2, log(2, x))`, `log(x, x)` | `x`, `1` | numbers without a logarithm |
//! | `floor(random() * 9) = 3` | two comparisons | a volatile operand |
//! | `year(ts) < 9999` | `ts < NULL` | a year outside the range of nanosecond timestamps |
//! | a boolean `CASE` | `AND` and `OR` | a cast that fails for the rows that the `CASE` excludes |

use arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable as _, Operator, lit};
use flightcache_dialect::walk::{ExprWalks as _, contains, for_each_part};
use flightcache_frontend::literals::is_comparison;
use flightcache_frontend::markers::Marker;

/// Wraps the subexpressions that the simplifier would rewrite incorrectly in marker functions that hide them.
pub(super) fn put(expr: Expr, schema: &DFSchema) -> Result<Expr> {
    let mut lists = 0;
    for_each_part(&expr, |part| {
        // The simplifier turns `k = 1 OR k = 2 OR k = 3` into an `IN` list. Count such a chain once, at its innermost `OR`.
        lists += usize::from(is_list(part) || as_or(part).is_some_and(|operands| operands.into_iter().all(is_equality)));
    });
    let shielded = expr.transform_up_dyn(|mut part| {
        shield_operands(&mut part, schema);
        if lists > 1 {
            shield_list(&mut part);
        }
        Ok(Transformed::yes(part))
    });
    Ok(shielded?.data)
}

/// Removes the marker functions that [`put`] added to hide subexpressions from the simplifier.
pub(super) fn remove(expr: Expr) -> Result<Expr> {
    let bare = expr.transform_up_dyn(|mut part| {
        let is_removed = Marker::Shield.remove(&mut part) || Marker::ConstantShield.remove(&mut part);
        Ok(Transformed::new_transformed(part, is_removed))
    });
    Ok(bare?.data)
}

fn is_list(expr: &Expr) -> bool {
    match expr {
        Expr::InList(_) | Expr::BinaryExpr(BinaryExpr { op: Operator::RegexMatch | Operator::RegexNotMatch, .. }) => true,
        Expr::ScalarFunction(call) => matches!(call.name(), "array_has" | "regexp_like"),
        // The simplifier turns `NOT (k <> 1 AND k <> 2)` into an `IN` list.
        Expr::Not(operand) => matches!(**operand, Expr::BinaryExpr(BinaryExpr { op: Operator::And, .. })),
        _ => false,
    }
}

fn is_equality(expr: &Expr) -> bool {
    matches!(expr, Expr::BinaryExpr(BinaryExpr { op: Operator::Eq, .. }))
}

fn as_or(expr: &Expr) -> Option<[&Expr; 2]> {
    match expr {
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Or, right }) => Some([left, right]),
        _ => None,
    }
}

/// Wraps an `IN` list, or an expression that may become one, in a marker function, so that the simplifier cannot merge it with
/// other lists. A chain such as `k = 1 OR k = 2` is wrapped as a whole, so that it can still become a list.
fn shield_list(expr: &mut Expr) {
    let is_item = |operand: &Expr| is_equality(operand) || matches!(Marker::of(operand), Some((Marker::Shield, _)));
    let is_chain = as_or(expr).is_some_and(|operands| operands.into_iter().all(is_item) && operands.into_iter().any(is_equality));
    if is_chain && let Expr::BinaryExpr(BinaryExpr { left, right, .. }) = expr {
        Marker::Shield.remove(left);
        Marker::Shield.remove(right);
    }
    if is_chain || is_list(expr) {
        Marker::Shield.put(expr);
    }
}

fn shield_operands(expr: &mut Expr, schema: &DFSchema) {
    use Operator::{BitwiseXor, Modulo, Multiply, RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
    match expr {
        Expr::BinaryExpr(BinaryExpr { left, op: BitwiseXor, .. }) => {
            Marker::Shield.put(left);
            Marker::Shield.put(expr);
        }
        Expr::BinaryExpr(BinaryExpr { right, op: RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch, .. }) => {
            shield_pattern(right);
        }
        Expr::BinaryExpr(BinaryExpr { left, op: Modulo | Multiply, right })
            if right.get_type(schema).is_ok_and(|data_type| data_type.is_decimal()) =>
        {
            Marker::Shield.put(left);
            Marker::Shield.put(right);
        }
        Expr::ScalarFunction(call) => match (call.func.name(), &mut call.args[..]) {
            ("xor" | "mod", [first, _]) => {
                Marker::Shield.put(first);
                Marker::Shield.put(expr);
            }
            ("regexp_like" | "regexp_matches" | "regexp_full_match", [_, pattern, ..]) => shield_pattern(pattern),
            ("log" | "power", [.., last]) => Marker::Shield.put(last),
            ("floor" | "date_part", [.., last]) if last.is_volatile() => Marker::Shield.put(expr),
            _ => {}
        },
        Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => {
            shield_far_year(left, right);
            shield_far_year(right, left);
        }
        Expr::InList(list) => list.list.iter().for_each(|item| shield_far_year(&mut list.expr, item)),
        // The simplifier turns a boolean `CASE WHEN` into `AND` and `OR`, which may evaluate a failing cast on excluded rows.
        // It does not rewrite the equivalent `CASE true WHEN`.
        Expr::Case(case) if case.expr.is_none() => {
            let is_boolean = |(_, then): &(_, Box<Expr>)| matches!(then.get_type(schema), Ok(DataType::Boolean));
            let conditions = case.when_then_expr.iter().skip(1).map(|(when, _)| when);
            let mut lazy = conditions.chain(case.when_then_expr.iter().map(|(_, then)| then)).chain(&case.else_expr);
            // The form with `AND` and `OR` has two copies of each condition, so each nested `CASE` would double the expression.
            let is_nested = || case.when_then_expr.iter().any(|(when, _)| contains(when, |part| matches!(part, Expr::Case(_))));
            if case.when_then_expr.first().is_some_and(is_boolean) && (is_nested() || lazy.any(|it| contains(it, is_opaque_cast)))
            {
                case.expr = Some(Box::new(lit(true)));
            }
        }
        _ => {}
    }
}

/// Hides a year extraction from the simplifier if it is compared with a `number` outside 1678 to 2261, the range of nanosecond
/// timestamps.
fn shield_far_year(part: &mut Expr, number: &Expr) {
    let is_year = |expr: &Expr| match expr {
        Expr::ScalarFunction(call) => {
            let name = call.args.first().and_then(|name| name.as_literal()?.try_as_str()?);
            call.name() == "year" || call.name() == "date_part" && name.is_some_and(|name| name.to_lowercase().starts_with('y'))
        }
        _ => false,
    };
    let is_far = |expr: &Expr| {
        let year = if let Expr::Cast(cast) = expr { cast.expr.as_literal() } else { expr.as_literal() };
        year.is_some_and(|year| !matches!(year.cast_to(&DataType::Int32), Ok(ScalarValue::Int32(Some(1678..=2261)))))
    };
    if Marker::of(part).is_none() && contains(part, is_year) && is_far(number) {
        Marker::Shield.put(part);
    }
}

fn is_opaque_cast(expr: &Expr) -> bool {
    matches!(Marker::of(expr), Some((Marker::Opaque, Expr::Cast(_))))
}

fn shield_pattern(pattern: &mut Expr) {
    let is_misread = |text: &str| text == ".*" || text.contains(r"\\");
    if contains(pattern, |part| part.as_literal().and_then(|value| value.try_as_str()?).is_some_and(is_misread)) {
        Marker::ConstantShield.put(pattern);
    }
}
