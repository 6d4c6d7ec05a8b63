//! Validates and rewrites operators and special expression syntax.

use datafusion::common::Result;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, DataType, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Interval, TimezoneInfo, TypedString, Value,
};

use crate::nodes::take_expr;
use crate::{refuse, refuse_any};

/// Maximum number of terms that `OR` joins without parentheses.
const MAX_CHAIN: usize = 16;

pub(super) fn check(expr: &Expr) -> Result<()> {
    match expr {
        Expr::SimilarTo { negated: _, expr: _, pattern, escape_char } => {
            // PostgreSQL treats `%` in this pattern as a wildcard, but DuckDB treats it as a literal character.
            let has_percent = matches!(&**pattern, Expr::Value(value) if matches!(&value.value, Value::SingleQuotedString(text) if text.contains('%')));
            refuse_any([(escape_char.is_some(), "SIMILAR TO with ESCAPE"), (has_percent, "% in SIMILAR TO (write .* or LIKE)")])
        }
        Expr::Trim { trim_where: _, trim_what: _, expr: _, trim_characters } => {
            refuse_any([(trim_characters.as_ref().is_some_and(|all| all.len() > 1), "TRIM with more than two arguments")])
        }
        Expr::Collate { expr: _, collation: _ } => refuse("COLLATE"),
        Expr::IsNormalized { .. } => refuse("IS NORMALIZED"),
        Expr::InUnnest { .. } => refuse("IN UNNEST"),
        Expr::RLike { .. } => refuse("RLIKE or REGEXP"),
        Expr::Convert { .. } => refuse("CONVERT"),
        Expr::Prefixed { .. } => refuse("a character set before a string"),
        Expr::MatchAgainst { .. } => refuse("MATCH … AGAINST"),
        Expr::OuterJoin(_) => refuse("the outer join operator (+)"),
        Expr::Prior(_) => refuse("PRIOR"),
        Expr::MemberOf(_) => refuse("MEMBER OF"),
        // For these expressions, the planner either honours each meaningful field or reports it as unsupported.
        Expr::Cast { kind: _, expr: _, data_type: _, array: _, format: _ }
        | Expr::Like { negated: _, any: _, expr: _, pattern: _, escape_char: _ }
        | Expr::ILike { negated: _, any: _, expr: _, pattern: _, escape_char: _ }
        | Expr::Interval(Interval {
            value: _,
            leading_field: _,
            leading_precision: _,
            last_field: _,
            fractional_seconds_precision: _,
        })
        | Expr::TypedString(TypedString { data_type: _, value: _, uses_odbc_syntax: _ })
        | Expr::CompoundFieldAccess { root: _, access_chain: _ }
        | Expr::JsonAccess { value: _, path: _ }
        | Expr::InList { expr: _, list: _, negated: _ }
        | Expr::InSubquery { expr: _, subquery: _, negated: _ }
        | Expr::Between { expr: _, negated: _, low: _, high: _ }
        | Expr::BinaryOp { left: _, op: _, right: _ }
        | Expr::AnyOp { left: _, compare_op: _, right: _, is_some: _ }
        | Expr::AllOp { left: _, compare_op: _, right: _ }
        | Expr::UnaryOp { op: _, expr: _ }
        | Expr::AtTimeZone { timestamp: _, time_zone: _ }
        | Expr::Extract { field: _, syntax: _, expr: _ }
        | Expr::Ceil { expr: _, field: _ }
        | Expr::Floor { expr: _, field: _ }
        | Expr::Position { expr: _, r#in: _ }
        | Expr::Substring { expr: _, substring_from: _, substring_for: _, special: _, shorthand: _ }
        | Expr::Overlay { expr: _, overlay_what: _, overlay_from: _, overlay_for: _ }
        | Expr::Case { case_token: _, end_token: _, operand: _, conditions: _, else_result: _ }
        | Expr::Exists { subquery: _, negated: _ }
        | Expr::Struct { values: _, fields: _ }
        | Expr::Named { expr: _, name: _ }
        | Expr::Identifier(_)
        | Expr::CompoundIdentifier(_)
        | Expr::IsFalse(_)
        | Expr::IsNotFalse(_)
        | Expr::IsTrue(_)
        | Expr::IsNotTrue(_)
        | Expr::IsNull(_)
        | Expr::IsNotNull(_)
        | Expr::IsUnknown(_)
        | Expr::IsNotUnknown(_)
        | Expr::IsDistinctFrom(_, _)
        | Expr::IsNotDistinctFrom(_, _)
        | Expr::Nested(_)
        | Expr::Value(_)
        | Expr::Function(_)
        | Expr::Subquery(_)
        | Expr::GroupingSets(_)
        | Expr::Cube(_)
        | Expr::Rollup(_)
        | Expr::Tuple(_)
        | Expr::Dictionary(_)
        | Expr::Map(_)
        | Expr::Array(_)
        | Expr::Wildcard(_)
        | Expr::QualifiedWildcard(_, _)
        | Expr::Lambda(_) => Ok(()),
    }
}

/// Makes `now() AT TIME ZONE 'Asia/Tokyo'` the same instant as `now()`.
///
/// The planner represents `now()` and `TIMESTAMPTZ` values as UTC times without a zone, so it would misinterpret them as local
/// times in Tokyo.
pub(super) fn keep_instant(expr: &mut Expr) {
    if let Expr::AtTimeZone { timestamp, .. } = expr
        && is_instant(timestamp)
    {
        let time_zone = Box::new(Expr::value(Value::SingleQuotedString("UTC".to_owned())));
        **timestamp = Expr::AtTimeZone { timestamp: Box::new(take_expr(timestamp)), time_zone };
    }
}

/// Returns whether an expression's text shows that its type is `TIMESTAMPTZ`.
fn is_instant(mut expr: &Expr) -> bool {
    loop {
        expr = match expr {
            Expr::Nested(inner) | Expr::BinaryOp { left: inner, op: BinaryOperator::Plus | BinaryOperator::Minus, .. } => inner,
            Expr::Cast { data_type, .. } | Expr::TypedString(TypedString { data_type, .. }) => {
                return matches!(data_type, DataType::Timestamp(_, TimezoneInfo::Tz | TimezoneInfo::WithTimeZone));
            }
            Expr::Function(call) => match (call.name.to_string().to_lowercase().as_str(), &call.args) {
                ("date_trunc", FunctionArguments::List(list)) => match list.args.last() {
                    Some(FunctionArg::Unnamed(FunctionArgExpr::Expr(time))) => time,
                    _ => return false,
                },
                (name, _) => return matches!(name, "now" | "current_timestamp"),
            },
            _ => return false,
        };
    }
}

/// Turns a long `OR` chain into a balanced tree, and keeps the order of its terms.
///
/// The analyzer and the simplifier take quadratic time for a chain. A chain of equalities stays as it is, because the
/// simplifier turns it into one `IN` list.
pub(super) fn shorten_chain(expr: &mut Expr) {
    let (mut length, mut has_other, mut rest) = (1, false, &*expr);
    while let Expr::BinaryOp { left, op: BinaryOperator::Or, right } = rest {
        let term = if let Expr::Nested(inner) = &**right { inner } else { right };
        has_other |= !matches!(**term, Expr::BinaryOp { op: BinaryOperator::Eq, .. });
        (length, rest) = (length + 1, left);
    }
    if length <= MAX_CHAIN || !has_other {
        return;
    }
    let (mut terms, mut rest) = (Vec::new(), take_expr(expr));
    while let Expr::BinaryOp { left, op: BinaryOperator::Or, right } = rest {
        terms.push(*right);
        rest = *left;
    }
    terms.push(rest);
    terms.reverse();
    *expr = super::rows::joined(terms, &BinaryOperator::Or);
}
