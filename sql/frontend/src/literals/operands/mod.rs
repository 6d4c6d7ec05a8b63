//! Chooses the common type of operands, based on where their values come from. This runs on the initial plan, and again once
//! parameters are bound.
//!
//! | operands | common type |
//! |---|---|
//! | a literal with a point, and an integer or a decimal | decimals: `n * 0.15` is exact. A quotient stays a double, as in `DuckDB` |
//! | a decimal and a float, as results or keys | floats. `DataFusion`'s decimal of 15 places cannot hold 1e-20 or NaN |
//! | two ranks that are subtracted | signed integers |
//! | an unsigned `BIGINT` and a signed integer that are divided | doubles. `DataFusion` keeps four decimal places |
//! | text and a decimal that are compared, in `PostgreSQL`'s dialect | numbers that keep the text's digits. `DataFusion` rounds it to the decimal's places |
//! | a date or a time, and a number | an error. `DataFusion` would treat the number as days since 1970 |
//!
//! The planner reads a literal such as `0.15` as a double, and this pass converts it wherever a double could give another value.
//! That introduces no overflow, except in a sum at the edge of `DECIMAL(38)`. A product that may need more than 38 digits is
//! returned as a double. A value is also cast back to a double for any function that is not known to accept decimals.
//!
//! A double is converted to a decimal only if its scale can be derived from the literals and integers that it is computed from.
//! This pass therefore tracks each operand's type at run time, which may differ from the planner's type. For example, the
//! planner takes the type of a `CASE` or a union from the first branch, and gives `row_number() / 8` no decimal places.
//!
//! `expressions.rs` rewrites one expression, `lists.rs` the items of lists, and `plans.rs` follows columns through a plan.

mod expressions;
mod lists;
mod plans;

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType};
use datafusion::common::{Column, DFSchema, DFSchemaRef, Result, ScalarValue, plan_err};
use datafusion::execution::SessionState;
use datafusion::logical_expr::binary::comparison_coercion;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{self, ExactNumberInfo, Value};
use flightcache_dialect::nodes::{self, string, take_expr};
use flightcache_dialect::walk::{SyntaxNode, visit_expressions, visit_expressions_mut};

pub use self::lists::{item_type, with_items};
use super::decimals::decimal;
use crate::error::{Because as _, Cause};

const NARROW_DIGITS: i16 = DECIMAL128_MAX_PRECISION as i16;
const WIDE_DIGITS: i16 = DECIMAL256_MAX_PRECISION as i16;
/// Maximum number of digits at which distinct decimals always convert to distinct doubles.
const DOUBLE_DIGITS: i16 = 15;

/// The original text of a statement's numeric literals, keyed by the bits of the double that the planner parses each into.
/// A literal with an exponent is meant to be a double.
#[derive(Debug, Default)]
pub struct WrittenNumbers(HashMap<u64, String>);

impl WrittenNumbers {
    /// Collects the literals of parsed SQL. If different literals give the same double, it casts all but one to their own type.
    pub fn new(sql: &mut impl SyntaxNode) -> Self {
        let mut numbers: HashMap<u64, String> = HashMap::new();
        let mut is_ambiguous = false;
        let _ = visit_expressions(sql, |expr| {
            if let Some((bits, digits)) = written(expr) {
                let known = numbers.entry(bits).or_insert_with(|| digits.clone());
                is_ambiguous |= decimal(known) != decimal(&digits);
                if decimal(known).is_none() || decimal(known) == decimal(&digits) && digits.len() > known.len() {
                    *known = digits;
                }
            }
            ControlFlow::<()>::Continue(())
        });
        if is_ambiguous {
            visit_expressions_mut(sql, |expr| {
                if let Some((_, digits)) = written(expr).filter(|(bits, digits)| decimal(&numbers[bits]) != decimal(digits)) {
                    *expr = with_own_type(take_expr(expr), &digits);
                }
            });
        }
        Self(numbers)
    }

    /// Collects a statement's literals like [`Self::new`]. The result is empty if the dialect already parses them as decimals.
    pub fn of_statement(statement: &mut Statement, state: &SessionState) -> Self {
        match statement {
            Statement::Explain(explain) => Self::of_statement(&mut explain.statement, state),
            Statement::Statement(sql) if !state.config_options().sql_parser.parse_float_as_decimal => Self::new(sql),
            _ => Self::default(),
        }
    }

    /// Chooses the operand types throughout `plan`, which must belong to the statement that these literals were collected from.
    pub fn settle_plan(&self, plan: LogicalPlan, state: &SessionState) -> Result<LogicalPlan> {
        let has_decimal_literals = state.config_options().sql_parser.parse_float_as_decimal;
        Pass { numbers: self, scopes: Vec::new(), has_decimal_literals, keeps_doubles: false, is_changed: false }.result(plan)
    }

    /// Chooses the operand types in `filter`, which must be the expression that these literals were collected from. With
    /// `keeps_doubles`, a literal becomes a decimal only beside a decimal.
    pub fn settle_filter(&self, mut filter: Expr, schema: &DFSchema, keeps_doubles: bool) -> Result<Expr> {
        let scopes = vec![(Arc::new(schema.clone()), Columns::new())];
        Pass { numbers: self, scopes, has_decimal_literals: false, keeps_doubles, is_changed: false }
            .operand(&mut filter, false)?;
        Ok(filter)
    }

    /// Returns the exact decimal value of the literal that the planner parsed as `double`.
    fn decimal(&self, double: f64) -> Option<ScalarValue> {
        let digits = self.0.get(&double.abs().to_bits())?;
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let precision = u8::try_from(whole.trim_start_matches('0').len() + fraction.len()).ok()?;
        let unscaled: i128 = [whole, fraction].concat().parse().ok().filter(|_| precision <= DECIMAL128_MAX_PRECISION)?;
        Some(ScalarValue::Decimal128(Some(unscaled * double.signum() as i128), precision.max(1), fraction.len() as i8))
    }
}

/// Returns the bits and the text of a literal that the planner may parse as a double.
fn written(expr: &ast::Expr) -> Option<(u64, String)> {
    let ast::Expr::Value(ast::ValueWithSpan { value: Value::Number(digits, _), .. }) = expr else { return None };
    let digits = digits.parse::<i64>().is_err().then(|| digits.replace('_', ""))?;
    Some((digits.parse::<f64>().ok()?.to_bits(), digits))
}

fn with_own_type(literal: ast::Expr, digits: &str) -> ast::Expr {
    let data_type = match decimal(digits) {
        _ if digits.parse::<u64>().is_ok() => return literal,
        Some((_, precision @ ..=DECIMAL128_MAX_PRECISION, scale)) => {
            ast::DataType::Decimal(ExactNumberInfo::PrecisionAndScale(precision.into(), scale.into()))
        }
        _ => ast::DataType::Double(ExactNumberInfo::None),
    };
    nodes::cast(string(digits), data_type)
}

/// The origin and precision of a plan's computed numeric columns.
type Columns = HashMap<Column, Operand>;

struct Pass<'a> {
    numbers: &'a WrittenNumbers,
    /// The columns that are in scope, from the outermost query to the current one.
    scopes: Vec<(DFSchemaRef, Columns)>,
    /// Whether the dialect parses a literal such as `1.5` as a decimal.
    has_decimal_literals: bool,
    keeps_doubles: bool,
    /// Whether an expression has been rewritten, so that the plan's schemas must be recomputed.
    is_changed: bool,
}

/// Classifies a value by its type and origin. When operands are combined, the greatest kind determines the common type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Null,
    /// An unsigned integer from `rank()` or a similar function.
    Rank,
    Integer,
    /// A double that is the nearest to an exact value: a literal such as `0.15`, a choice among such literals and integers, or
    /// arithmetic on whole numbers such as `100.0 * n`.
    Written,
    Decimal,
    /// A value that the planner typed as a double, and that is now computed exactly as a decimal.
    Exact,
    Float,
    /// A date, a time or a timestamp.
    Time,
    /// A string that is not a literal.
    Text,
    Other,
    /// A value that depends on a parameter or on a lambda, so its type may still change.
    Open,
}

#[derive(Clone, Debug)]
struct Operand {
    kind: Kind,
    data_type: DataType,
    /// Maximum number of digits before the decimal point, as derived from the value's inputs. The declared type of a sum or a
    /// product often allows many more.
    whole: i16,
    places: i16,
    /// Whether the value is a list of doubles that derive from literals such as `0.15` ([`Kind::Written`]). If so, the digit
    /// counts `whole` and `places` describe the items.
    has_written_items: bool,
    /// Whether the value derives from a decimal that is no literal. If not, its averages, quotients and long products are doubles.
    has_decimal: bool,
    /// Whether the value may have a fraction. `100.0` has one decimal place, but no fraction.
    has_fraction: bool,
}

impl Operand {
    fn of_type(data_type: &DataType) -> Self {
        use DataType as T;
        let (kind, whole, places) = match *data_type {
            T::Dictionary(_, ref values) => return Self::of_type(values),
            T::Null => (Kind::Null, 0, 0),
            T::Int8 | T::UInt8 => (Kind::Integer, 3, 0),
            T::Int16 | T::UInt16 => (Kind::Integer, 5, 0),
            T::Int32 | T::UInt32 => (Kind::Integer, 10, 0),
            T::Int64 | T::UInt64 => (Kind::Integer, 20, 0),
            T::Decimal32(all, places) | T::Decimal64(all, places) | T::Decimal128(all, places) | T::Decimal256(all, places) => {
                (Kind::Decimal, i16::from(all) - i16::from(places), places.max(0).into())
            }
            T::Float16 | T::Float32 | T::Float64 => (Kind::Float, 0, 0),
            T::Date32 | T::Date64 | T::Time32(_) | T::Time64(_) | T::Timestamp(..) => (Kind::Time, 0, 0),
            T::Utf8 | T::LargeUtf8 | T::Utf8View => (Kind::Text, 0, 0),
            _ => (Kind::Other, 0, 0),
        };
        let has_decimal = kind == Kind::Decimal;
        Self {
            kind,
            data_type: data_type.clone(),
            whole,
            places,
            has_written_items: false,
            has_decimal,
            has_fraction: has_decimal,
        }
    }

    fn digits(&self) -> i16 {
        self.whole.saturating_add(self.places)
    }

    /// Returns whether this is a [`Kind::Written`] value that a `Decimal128` can hold.
    fn can_be_exact(&self) -> bool {
        self.kind == Kind::Written && self.digits() <= NARROW_DIGITS
    }

    /// Returns whether this value must become a decimal before it is stored in a column, from whose double it could not be restored.
    fn would_lose_digits(&self) -> bool {
        self.can_be_exact() && self.digits() > DOUBLE_DIGITS
    }

    /// Like [`Self::common`], for values that are stored in one column or are matched as keys.
    fn common_of_columns(operands: &[Self]) -> Result<(Self, bool)> {
        Ok(match Self::common(operands)? {
            (common, _) if common.would_lose_digits() => {
                (Self { kind: Kind::Exact, data_type: common.decimal_type(false), ..common }, true)
            }
            other => other,
        })
    }

    /// Returns whether this operand's origin must be remembered when it becomes an output column. For example, a column's type
    /// does not show that a double came from an exact literal such as `0.15`.
    fn is_followed(&self) -> bool {
        (Kind::Rank..=Kind::Exact).contains(&self.kind) || self.kind == Kind::Open || self.has_written_items
    }

    /// Returns whether `planned`, the type that the planner assumes for this operand, would lead to a wrong decimal scale. That
    /// may affect the operand itself, its list items, or the result of dividing it.
    fn is_mistaken_for(&self, planned: &DataType) -> bool {
        let shape = |of: &Self| (of.kind, of.places, of.data_type == DataType::UInt64);
        let planned = Self::of_type(planned);
        match planned.kind {
            Kind::Integer | Kind::Decimal => shape(&planned) != shape(&Self::of_type(&self.data_type)),
            _ => planned.data_type.is_nested() && planned.data_type != self.data_type,
        }
    }

    fn is_wide(&self) -> bool {
        matches!(self.data_type, DataType::Decimal256(..))
    }

    /// Returns a decimal type with room for this operand's values: `Decimal256` if `is_wide` is set, and otherwise `Decimal128`.
    fn decimal_type(&self, is_wide: bool) -> DataType {
        let digits = self.whole.max(Self::of_type(&self.data_type).whole) + self.places;
        if is_wide {
            DataType::Decimal256(digits.clamp(1, WIDE_DIGITS) as u8, self.places as i8)
        } else {
            DataType::Decimal128(digits.clamp(1, NARROW_DIGITS) as u8, self.places as i8)
        }
    }

    /// Returns the common type of `operands`, and whether they must be converted to it explicitly.
    fn common(operands: &[Self]) -> Result<(Self, bool)> {
        let has = |kind| operands.iter().any(|operand| operand.kind == kind);
        if has(Kind::Time) && operands.iter().any(|operand| (Kind::Rank..=Kind::Float).contains(&operand.kind)) {
            return plan_err!("a date or a time cannot be compared or mixed with a number. Write it in quotes: '2024-02-29'")
                .because(Cause::UnknownFunction);
        }
        let greatest = operands.iter().max_by_key(|operand| (operand.kind, operand.data_type.primitive_width()));
        let mut common = greatest.cloned().unwrap_or_else(|| Self::of_type(&DataType::Null));
        common.whole = operands.iter().map(|operand| operand.whole).max().unwrap_or(0);
        common.places = operands.iter().map(|operand| operand.places).max().unwrap_or(0);
        common.has_written_items &= operands.iter().all(|operand| operand.has_written_items);
        common.has_decimal = operands.iter().any(|operand| operand.has_decimal);
        common.has_fraction = operands.iter().any(|operand| operand.has_fraction);
        if common.kind == Kind::Integer {
            let wider = |met: DataType, next: &Self| comparison_coercion(&met, &next.data_type).unwrap_or(met);
            common.data_type = operands.iter().fold(common.data_type, wider);
        }
        if !matches!(common.kind, Kind::Decimal | Kind::Exact) {
            return Ok((common.clone(), common.kind == Kind::Float && (has(Kind::Decimal) || has(Kind::Exact))));
        }
        let may_widen = operands.iter().any(|operand| operand.kind == Kind::Exact && operand.has_decimal == common.has_decimal);
        let is_wide = operands.iter().any(Self::is_wide) || may_widen && common.digits() > NARROW_DIGITS;
        let room = operands.iter().map(|operand| Self::of_type(&operand.data_type).whole).fold(common.whole, i16::max);
        common.data_type = Self { whole: room, ..common.clone() }.decimal_type(is_wide);
        let is_converted = has(Kind::Written) || has(Kind::Exact);
        // The planner assumes that a `CASE` or a union has the type of its first branch. Check whether that differs from the
        // real common type.
        let first = operands.iter().find(|operand| operand.kind != Kind::Null).unwrap_or(&common);
        let is_misleading = first.kind < Kind::Written || first.places < common.places;
        if is_converted && first.kind != Kind::Decimal {
            common.kind = Kind::Exact;
        }
        Ok((common, is_converted || is_misleading))
    }
}
