//! Recognizes the simple forms of filter conditions that can be evaluated directly on encoded data and on statistics.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array};
use arrow::datatypes::DataType;
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::utils::split_binary;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use flightcache_datafusion::predicate::key_set_of;
use flightcache_dialect::walk::ExprWalks as _;
use flightcache_frontend::markers::Marker;
use flightcache_piece::{Comparison, KeySet, SoughtValues, is_integer_like};
use flightcache_pipeline::barrier::is_harmless;

/// Maximum length of an `IN` list whose values are compared one by one. Longer lists become key sets, or are left to
/// `DataFusion`'s hash set.
const MAX_COMPARED_VALUES: usize = 8;
/// Maximum number of values that are looked up in an index.
const MAX_SOUGHT_VALUES: usize = 256;
/// Maximum bytes of memory per value when an `IN` list is converted to a set of integer keys.
const KEY_SET_BYTES_PER_VALUE: usize = 64;

/// The kind of test that a conjunct applies to its columns. Values are arrays of the column's type in the table, and are never
/// NULL.
#[derive(Debug)]
pub(crate) enum ConjunctShape {
    /// The column is compared with one value, or with a pattern.
    Compare(Comparison, ArrayRef),
    /// `IN` or `NOT IN` with a short list.
    InList { list: ArrayRef, is_negated: bool },
    /// The column is tested against a large set of integers.
    InSet(Arc<KeySet>),
    /// The first column is compared with the second, which has the same type.
    Columns(Comparison),
    /// `IS NOT NULL`.
    NotNull,
    /// An order-preserving function of the column is compared with a value, as in `date_trunc('day', ts) >= …`. If the conjunct
    /// is true for two values, it is true for all values between them.
    Monotone,
    /// Any other expression that consists [only of comparisons](only_compares), such as a comparison of floats, or comparisons
    /// joined by `OR`.
    Comparisons,
    /// Any other expression.
    General,
}

impl ConjunctShape {
    /// Returns the shape of a simplified expression, whose columns are those of `schema`.
    pub(super) fn of(expr: &Expr, schema: &DFSchema) -> Self {
        let shape = match &schema.fields()[..] {
            [_] if matches!(expr, Expr::IsNotNull(inner) if is_column(inner)) => Some(Self::NotNull),
            [field] if is_exact(field.data_type()) => Self::of_one_column(expr, field.data_type()),
            [first, second] if is_exact(first.data_type()) && first.data_type() == second.data_type() => {
                Self::of_two_columns(expr, first.name())
            }
            _ => None,
        };
        shape.unwrap_or_else(|| if only_compares(expr, schema) { Self::Comparisons } else { Self::General })
    }

    /// Returns whether evaluating the conjunct can fail for some values, as a division or a cast can.
    pub(crate) fn can_fail(&self) -> bool {
        matches!(self, Self::Monotone | Self::General)
    }

    fn of_one_column(expr: &Expr, data_type: &DataType) -> Option<Self> {
        if let Some((_, keys)) = key_set_of(expr) {
            return Some(Self::InSet(keys));
        }
        match expr {
            Expr::InList(list) if is_column(&list.expr) => Self::of_list(list.list.iter(), list.negated, data_type),
            Expr::Like(like) if is_column(&like.expr) && !like.case_insensitive && like.escape_char.is_none_or(|c| c == '\\') => {
                let comparison = if like.negated { Comparison::NotLike } else { Comparison::Like };
                Some(Self::Compare(comparison, value(&like.pattern, data_type)?.to_array().ok()?))
            }
            // The `DataFusion` simplifier rewrites a short `IN` list as equalities joined by `OR`.
            Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }) => {
                Self::of_list(alternatives(expr)?.into_iter(), false, data_type)
            }
            _ => match with_literal(expr)? {
                (column, comparison, literal) if is_column(column) => {
                    Some(Self::Compare(comparison, value(literal, data_type)?.to_array().ok()?))
                }
                (function, comparison, _) => {
                    (comparison != Comparison::NotEq && keeps_order(function, data_type)).then_some(Self::Monotone)
                }
            },
        }
    }

    fn of_list<'a>(items: impl Iterator<Item = &'a Expr>, is_negated: bool, data_type: &DataType) -> Option<Self> {
        let values = items.map(|item| value(item, data_type).cloned()).collect::<Option<Vec<_>>>()?;
        let list = ScalarValue::iter_to_array(values).ok()?;
        match list.len() {
            ..=MAX_COMPARED_VALUES => Some(Self::InList { list, is_negated }),
            _ if is_negated => None,
            values => KeySet::from_arrays(&[list], values * KEY_SET_BYTES_PER_VALUE).map(|keys| Self::InSet(Arc::new(keys))),
        }
    }

    fn of_two_columns(expr: &Expr, first: &str) -> Option<Self> {
        let Expr::BinaryExpr(BinaryExpr { left, op, right }) = expr else { return None };
        let (Expr::Column(left), Expr::Column(_)) = (&**left, &**right) else { return None };
        comparison(if left.name == first { *op } else { op.swap()? }).map(Self::Columns)
    }
}

/// Returns whether a condition is cheap and cannot fail, which excludes pattern matches and function calls. A scan evaluates
/// such conditions first, regardless of their position in the filter.
pub fn only_compares(expr: &Expr, schema: &DFSchema) -> bool {
    let is_costly = |part: &Expr| matches!(part, Expr::Like(_) | Expr::ScalarFunction(_)) && Marker::of(part).is_none();
    is_harmless(expr, schema) && expr.exists_dyn(|part| Ok(is_costly(part))).is_ok_and(|is_found| !is_found)
}

/// Returns the values that `=`, `IN` or a key set accepts for a column of `data_type`, if they are few.
pub(super) fn sought_values(expr: &Expr, data_type: &DataType) -> Option<SoughtValues> {
    if let Some((_, keys)) = key_set_of(expr) {
        let is_sought = keys.len() <= MAX_SOUGHT_VALUES && is_integer_like(data_type);
        return is_sought.then(|| SoughtValues::of(&Int64Array::from(keys.keys().collect::<Vec<_>>())))?;
    }
    let items = match expr {
        Expr::InList(list) if is_column(&list.expr) && !list.negated => list.list.iter().collect(),
        _ => alternatives(expr)?,
    };
    let values = (items.len() <= MAX_SOUGHT_VALUES).then(|| items.into_iter().map(|item| value(item, data_type).cloned()))?;
    SoughtValues::of(&ScalarValue::iter_to_array(values.collect::<Option<Vec<_>>>()?).ok()?)
}

/// Returns the literals of `column = 1 OR column = 2`.
fn alternatives(expr: &Expr) -> Option<Vec<&Expr>> {
    let items = split_binary(expr, Operator::Or).into_iter().map(|operand| match with_literal(operand)? {
        (column, Comparison::Eq, item) if is_column(column) => Some(item),
        _ => None,
    });
    items.collect()
}

/// Returns whether values of a type compare the same way everywhere.
///
/// Floats do not: `DataFusion`, encoded data and statistics each treat NaN and negative zero in their own way.
fn is_exact(data_type: &DataType) -> bool {
    let is_interval = matches!(data_type, DataType::Interval(_));
    data_type.is_integer() || data_type.is_decimal() || data_type.is_string() || data_type.is_temporal() && !is_interval
}

fn is_column(expr: &Expr) -> bool {
    matches!(expr, Expr::Column(_))
}

fn value<'a>(expr: &'a Expr, data_type: &DataType) -> Option<&'a ScalarValue> {
    expr.as_literal().filter(|value| !value.is_null() && value.data_type() == *data_type)
}

/// Splits a comparison with a literal into its parts, swapped if necessary so that the literal is on the right.
fn with_literal(expr: &Expr) -> Option<(&Expr, Comparison, &Expr)> {
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = expr else { return None };
    match (left.as_literal(), right.as_literal()) {
        (None, Some(_)) => Some((left, comparison(*op)?, right)),
        (Some(_), None) => Some((right, comparison(op.swap()?)?, left)),
        _ => None,
    }
}

fn comparison(operator: Operator) -> Option<Comparison> {
    Some(match operator {
        Operator::Eq => Comparison::Eq,
        Operator::NotEq => Comparison::NotEq,
        Operator::Lt => Comparison::Lt,
        Operator::LtEq => Comparison::LtEq,
        Operator::Gt => Comparison::Gt,
        Operator::GtEq => Comparison::GtEq,
        _ => return None,
    })
}

/// Returns whether an expression is non-decreasing in its column, whose type is `column`.
///
/// This recognizes casts between dates and timestamps, `date_trunc` and `date_bin`.
fn keeps_order(expr: &Expr, column: &DataType) -> bool {
    // In zones other than UTC, clocks may be set back, which breaks the order.
    let is_steady = |data_type: &DataType| match data_type {
        DataType::Timestamp(_, zone) => zone.as_deref().is_none_or(|zone| matches!(zone, "UTC" | "+00:00")),
        other => *other == DataType::Date32,
    };
    match expr {
        Expr::Column(_) => is_steady(column),
        Expr::Cast(cast) => is_steady(cast.field.data_type()) && keeps_order(&cast.expr, column),
        Expr::ScalarFunction(call) if matches!(call.func.name(), "date_trunc" | "date_bin") => match &call.args[..] {
            [unit, time, origin @ ..] => {
                origin.iter().chain([unit]).all(|argument| argument.as_literal().is_some()) && keeps_order(time, column)
            }
            _ => false,
        },
        _ => false,
    }
}
