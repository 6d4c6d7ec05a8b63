//! Translates DataFusion's filters into a scan's SQL condition, which is true for at least the same rows.
//!
//! The server has its own dialect, in which arithmetic, casts and functions may have other results. So only tests of a plain column
//! against constants are translated, and their combinations by `AND` and `OR`.

use datafusion::common::ScalarValue;
use datafusion::logical_expr::utils::split_binary;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};

/// Maximum length of the translated filters together. It keeps a condition below the server's limit on operators.
const MAX_BYTES: usize = 4_000;
/// Maximum nesting depth of `AND` and `OR`.
const MAX_DEPTH: usize = 8;

/// Returns the conjunction of the filters that can be translated, or `None` if there are none.
pub fn to_sql(filters: &[Expr]) -> Option<String> {
    let mut conditions = Vec::new();
    let mut bytes = 0;
    for sql in filters.iter().filter_map(|filter| condition(filter, 0)) {
        if bytes + sql.len() <= MAX_BYTES {
            bytes += sql.len();
            conditions.push(sql);
        }
    }
    (!conditions.is_empty()).then(|| conditions.join(" AND "))
}

fn condition(filter: &Expr, depth: usize) -> Option<String> {
    use Operator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or};

    let sql = match filter {
        Expr::Column(_) => column(filter)?,
        Expr::Not(operand) => format!("NOT {}", column(operand)?),
        Expr::IsNull(operand) => format!("{} IS NULL", column(operand)?),
        Expr::IsNotNull(operand) => format!("{} IS NOT NULL", column(operand)?),
        Expr::InList(test) if !test.list.is_empty() => {
            let items: Vec<_> = test.list.iter().map(literal).collect::<Option<_>>()?;
            format!("{} {} ({})", column(&test.expr)?, if test.negated { "NOT IN" } else { "IN" }, items.join(", "))
        }
        Expr::BinaryExpr(BinaryExpr { op: op @ (And | Or), .. }) if depth < MAX_DEPTH => {
            let operands = split_binary(filter, *op).into_iter().map(|operand| condition(operand, depth + 1));
            operands.collect::<Option<Vec<_>>>()?.join(&format!(" {op} "))
        }
        // DataFusion's optimizer has moved the constant to the right, and has given it the column's type.
        Expr::BinaryExpr(BinaryExpr { left, op: op @ (Eq | NotEq | Lt | LtEq | Gt | GtEq), right }) => {
            let column = column(left)?;
            match right.as_literal()? {
                // Engines differ in how they order the NaNs and the two zeros, so DataFusion decides for those values.
                ScalarValue::Float64(Some(value)) if value.is_normal() => {
                    format!("{column} {op} CAST('{value:e}' AS DOUBLE) OR isnan({column})")
                }
                _ => format!("{column} {op} {}", literal(right)?),
            }
        }
        _ => return None,
    };
    Some(format!("({sql})"))
}

fn column(expression: &Expr) -> Option<String> {
    Some(format!("\"{}\"", expression.try_as_col()?.name.replace('"', "\"\"")))
}

fn literal(expression: &Expr) -> Option<String> {
    let value = expression.as_literal().filter(|value| !value.is_null())?;
    let timestamp = |ticks, unit, zone| format!("arrow_cast({ticks}, {})", quote(&format!("Timestamp({unit}, {zone:?})")));
    Some(match value {
        _ if value.data_type().is_integer() => value.to_string(),
        ScalarValue::Decimal128(_, precision, scale @ 0..) => {
            let digits = arrow::util::display::array_value_to_string(&value.to_array().ok()?, 0).ok()?;
            format!("CAST('{digits}' AS DECIMAL({precision}, {scale}))")
        }
        ScalarValue::Date32(Some(days)) => format!("arrow_cast({days}, 'Date32')"),
        ScalarValue::TimestampMillisecond(Some(ticks), zone) => timestamp(ticks, "Millisecond", zone),
        ScalarValue::TimestampMicrosecond(Some(ticks), zone) => timestamp(ticks, "Microsecond", zone),
        ScalarValue::TimestampNanosecond(Some(ticks), zone) => timestamp(ticks, "Nanosecond", zone),
        _ => quote(value.try_as_str()??),
    })
}

fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
