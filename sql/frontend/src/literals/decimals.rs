//! Preserves all digits of a numeric literal that is compared with a decimal.
//!
//! `DataFusion` parses `1234567890123456.78` as a double, which rounds it. Whether the user means a double depends on the other
//! operand, whose type is unknown during parsing. Such a literal is therefore first rewritten to
//! `TRY_CAST(CAST('…' AS DOUBLE) AS DOUBLE)`. This form has the same value, retains the digits, and does not occur in users'
//! SQL. If the other operand turns out to be a decimal, the literal becomes a decimal.

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType, i256};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::expr::{BinaryExpr, TryCast};
use datafusion::logical_expr::{Expr, ExprSchemable as _, cast, lit};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{self, BinaryOperator, CastKind, ExactNumberInfo, UnaryOperator, Value};
use flightcache_dialect::parameters;
use flightcache_dialect::walk::visit_expressions_mut;

use super::{Rewriter, is_comparison, is_constant};

/// Number of significant decimal digits that a double always preserves.
const DOUBLE_DIGITS: usize = f64::DIGITS as usize;

/// Returns whether a statement's text can have any number that [`keep_digits`] changes.
pub(crate) fn may_have_long_number(sql: &str) -> bool {
    sql.as_bytes().split(|byte| !matches!(byte, b'0'..=b'9' | b'.' | b'_')).any(|number| number.len() > DOUBLE_DIGITS)
}

pub(crate) fn keep_digits_of_statement(statement: &mut Statement) {
    match statement {
        Statement::Statement(statement) => visit_expressions_mut(statement, keep_digits_of_operands),
        Statement::Explain(explain) => keep_digits_of_statement(&mut explain.statement),
        _ => {}
    }
}

/// Preserves the digits of numeric literals that a double would round, where they are compared or cast to a decimal. Call it on
/// parsed SQL, before planning.
pub fn keep_digits(expr: &mut ast::Expr) {
    visit_expressions_mut(expr, keep_digits_of_operands);
}

fn keep_digits_of_operands(expr: &mut ast::Expr) {
    use BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq, Spaceship};
    let text = |digits| ast::Expr::value(Value::SingleQuotedString(digits));
    let keep = |operand: &mut ast::Expr| {
        if let Some(digits) = long_number(operand) {
            *operand = [CastKind::Cast, CastKind::TryCast].into_iter().fold(text(digits), |expr, kind| {
                let data_type = ast::DataType::Double(ExactNumberInfo::None);
                ast::Expr::Cast { kind, expr: Box::new(expr), data_type, array: false, format: None }
            });
        }
    };
    match expr {
        ast::Expr::BinaryOp { left, op: Eq | NotEq | Lt | LtEq | Gt | GtEq | Spaceship, right }
        | ast::Expr::IsDistinctFrom(left, right)
        | ast::Expr::IsNotDistinctFrom(left, right) => [&mut **left, right].into_iter().for_each(keep),
        ast::Expr::Between { expr, low, high, .. } => [&mut **expr, low, high].into_iter().for_each(keep),
        ast::Expr::InList { expr, list, .. } => list.iter_mut().chain([&mut **expr]).for_each(keep),
        ast::Expr::Cast { expr, data_type: ast::DataType::Decimal(_) | ast::DataType::Numeric(_), .. } => {
            if let Some(digits) = long_number(expr) {
                **expr = text(digits);
            }
        }
        _ => {}
    }
}

/// Returns the text of a numeric literal that would lose digits when read as a double. A literal with an exponent is meant to be
/// a double, and gives `None`.
fn long_number(expr: &ast::Expr) -> Option<String> {
    let (sign, unsigned) = match expr {
        ast::Expr::Nested(inner) | ast::Expr::UnaryOp { op: UnaryOperator::Plus, expr: inner } => return long_number(inner),
        ast::Expr::UnaryOp { op: UnaryOperator::Minus, expr } => ("-", &**expr),
        other => ("", other),
    };
    let ast::Expr::Value(ast::ValueWithSpan { value: Value::Number(digits, _), .. }) = unsigned else { return None };
    if digits.len() <= DOUBLE_DIGITS {
        return None;
    }
    let text = format!("{sign}{}", digits.replace('_', ""));
    let is_integer = text.parse::<i64>().is_ok() || text.parse::<u64>().is_ok();
    (!is_integer && Some(decimal(&text)?) != decimal(&text.parse::<f64>().ok()?.to_string())).then_some(text)
}

/// Returns the unscaled value, precision and scale of a number without an exponent, if a decimal can hold it.
pub(super) fn decimal(text: &str) -> Option<(i256, u8, u8)> {
    let (sign, unsigned) = text.strip_prefix('-').map_or(("", text), |unsigned| ("-", unsigned));
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let (whole, fraction) = (whole.trim_start_matches('0'), fraction.trim_end_matches('0'));
    let precision = (whole.len() + fraction.len()).max(1);
    let is_number = unsigned.bytes().any(|byte| byte.is_ascii_digit())
        && whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
    if !is_number || precision > DECIMAL256_MAX_PRECISION.into() {
        return None;
    }
    Some((i256::from_string(&format!("{sign}0{whole}{fraction}"))?, precision as u8, fraction.len() as u8))
}

impl Rewriter<'_> {
    /// Turns the numbers that an expression compares with a decimal into decimals. Returns whether there were any.
    pub(super) fn read_as_decimals(&self, expr: &mut Expr) -> bool {
        let mut operands: Vec<&mut Expr> = match expr {
            Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => vec![left, right],
            Expr::Between(between) => vec![&mut between.expr, &mut between.low, &mut between.high],
            Expr::InList(list) => [&mut *list.expr].into_iter().chain(&mut list.list).collect(),
            _ => return false,
        };
        if self.compare_as_doubles(&mut operands) {
            return true;
        }
        let (mut numbers, others): (Vec<_>, Vec<_>) = operands.into_iter().partition(|operand| double_text(operand).is_some());
        if numbers.is_empty() {
            return false;
        }
        let Ok(types) = others.iter().map(|other| other.get_type(self.schema)).collect::<Result<Vec<_>, _>>() else {
            return false;
        };
        // Integer operands need a decimal comparison only if a literal has too many digits for a double, or if several integers
        // convert to its double.
        let is_large = |number: &Expr| matches!(number, Expr::Literal(ScalarValue::Float64(Some(value)), _) if (9e15..2e19).contains(&value.abs()));
        let has_long_number = numbers.iter().any(|number| is_long_number(number) || is_large(number));
        let widths = types.iter().filter_map(|data_type| match parameters::decimal(data_type) {
            Some((precision, scale)) => Some((i32::from(precision) - i32::from(scale), i32::from(scale))),
            None => (data_type.is_integer() && has_long_number).then_some((20, 0)),
        });
        let widths: Vec<(i32, i32)> = widths.collect();
        let values = numbers.iter().map(|number| decimal(&double_text(number)?)).collect::<Option<Vec<_>>>();
        let Some(values) = values.filter(|_| !widths.is_empty() && !types.iter().any(DataType::is_floating)) else {
            return false;
        };
        let of_values = values.iter().map(|&(_, precision, scale)| (i32::from(precision - scale), i32::from(scale)));
        let (whole, fraction) = widths.into_iter().chain(of_values).fold((0, 0), |a, b| (a.0.max(b.0), a.1.max(b.1)));
        // Use `Decimal128` only if it has enough digits for all operands, and `Decimal256` otherwise.
        let is_narrow = whole + fraction <= DECIMAL128_MAX_PRECISION.into();
        for (number, (value, precision, scale)) in numbers.iter_mut().zip(values) {
            **number = lit(if is_narrow {
                ScalarValue::Decimal128(value.to_i128(), precision, scale as i8)
            } else {
                ScalarValue::Decimal256(Some(value), precision, scale as i8)
            });
        }
        true
    }

    /// Prepares a comparison of decimals with a computed float constant, such as `CAST('19.989999999999998' AS DOUBLE)`.
    ///
    /// If the decimals have at most 15 digits, the constant is replaced by its shortest decimal form, which gives the same
    /// result without casting the column. Otherwise the decimals are cast to doubles. Returns whether they were cast.
    fn compare_as_doubles(&self, operands: &mut [&mut Expr]) -> bool {
        let is_computed = |operand: &Expr| {
            !matches!(operand, Expr::Literal(..) | Expr::Column(_))
                && double_text(operand).is_none()
                && is_constant(operand)
                && operand.get_type(self.schema).is_ok_and(|of| of.is_floating())
        };
        if !operands.iter().any(|operand| is_computed(operand)) {
            return false;
        }
        let places = |operand: &Expr| match operand.get_type(self.schema) {
            Ok(DataType::Decimal128(_, places) | DataType::Decimal256(_, places)) => Some(places),
            _ => None,
        };
        let Some(most_places) = operands.iter().filter_map(|operand| places(operand)).max() else { return false };
        let limit = 10_f64.powi(DOUBLE_DIGITS as i32 - i32::from(most_places));
        let mut are_short = true;
        for operand in operands.iter_mut().filter(|operand| is_computed(operand)) {
            match self.evaluated(operand).and_then(|value| value.cast_to(&DataType::Float64).ok()) {
                Some(ScalarValue::Float64(Some(value))) if value.abs() < limit && decimal(&value.to_string()).is_some() => {
                    **operand = lit(value);
                }
                _ => are_short = false,
            }
        }
        for operand in operands.iter_mut().filter(|operand| !are_short && places(operand).is_some()) {
            **operand = cast(std::mem::take(operand), DataType::Float64);
        }
        !are_short
    }
}

/// Returns whether `expr` is a literal whose digits `keep_digits` has preserved.
pub(super) fn is_long_number(expr: &Expr) -> bool {
    matches!(expr, Expr::TryCast(_)) && double_text(expr).is_some()
}

/// Returns the text of a double literal, including a long literal whose digits `keep_digits` has preserved.
fn double_text(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Literal(ScalarValue::Float64(Some(value)), _) => Some(value.to_string()),
        Expr::TryCast(TryCast { expr, field }) if *field.data_type() == DataType::Float64 => match &**expr {
            Expr::Cast(inner) if inner.field.data_type() == field.data_type() => {
                inner.expr.as_literal()?.try_as_str()?.map(str::to_owned)
            }
            _ => None,
        },
        _ => None,
    }
}
