//! Settles the types in which operands meet, by where their values come from. It runs on a new plan, before parameters are bound.
//!
//! | operands | meet as |
//! |---|---|
//! | a decimal, and a literal with a point | decimals: `amount * 0.15` is exact. A quotient stays a double, as in `DuckDB` |
//! | a decimal and a float, as results or keys | floats. `DataFusion`'s decimal of 15 places has no 1e-20 and no NaN |
//! | two ranks that are subtracted | signed integers |
//! | text and a decimal that are compared, in `PostgreSQL`'s dialect | numbers that keep the text's digits. `DataFusion` rounds it to the decimal's places |
//! | a date or a time, and a number | an error. `DataFusion` takes the number for days since 1970 |
//!
//! A value that the planner took for a double never overflows as a decimal. Beyond 38 digits it is computed in 256 bits, and is
//! returned as a double. It also becomes a double again for any function that is not known to take decimals.
//!
//! A double is rounded only to the places that its literals and integers prove. So each operand has the type that it will have when
//! it runs. The planner's type may be another: it types a `CASE` or a union by the first branch, and `row_number() / 8` without places.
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
use datafusion::sql::sqlparser::ast::{self, Value};
use flightcache_dialect::walk::{SyntaxNode, visit_expressions};

pub use self::lists::{item_type, with_items};
use super::decimals::decimal;
use crate::error::{Because as _, Cause};

const NARROW_DIGITS: i16 = DECIMAL128_MAX_PRECISION as i16;
const WIDE_DIGITS: i16 = DECIMAL256_MAX_PRECISION as i16;
/// Decimals of at most this many digits are all different doubles.
const DOUBLE_DIGITS: i16 = 15;

/// The digits of literals, by the bits of the doubles that the planner reads. Those with an exponent are left out.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct WrittenNumbers(HashMap<u64, String>);

impl WrittenNumbers {
    /// Collects the literals of parsed SQL.
    pub fn new(sql: &impl SyntaxNode) -> Self {
        let mut numbers = HashMap::new();
        let _ = visit_expressions(sql, |expr| {
            if let ast::Expr::Value(ast::ValueWithSpan { value: Value::Number(digits, _), .. }) = expr
                && digits.parse::<u64>().is_err()
                && !digits.contains(['e', 'E'])
                && let digits = digits.replace('_', "")
                && let Ok(double) = digits.parse::<f64>()
            {
                let known = numbers.entry(double.to_bits()).or_insert_with(|| digits.clone());
                // Two long numbers may be the same double. Then both stay doubles.
                if decimal(known) != decimal(&digits) {
                    known.clear();
                } else if digits.len() > known.len() {
                    *known = digits;
                }
            }
            ControlFlow::<()>::Continue(())
        });
        Self(numbers)
    }

    /// Like [`Self::new`]. A dialect that reads such literals as decimals has none.
    pub(crate) fn of_statement(statement: &Statement, state: &SessionState) -> Self {
        match statement {
            Statement::Explain(explain) => Self::of_statement(&explain.statement, state),
            Statement::Statement(sql) if !state.config_options().sql_parser.parse_float_as_decimal => Self::new(sql),
            _ => Self::default(),
        }
    }

    /// Rewrites the plan of the statement that has these literals.
    pub(crate) fn settle_plan(&self, plan: LogicalPlan, state: &SessionState) -> Result<LogicalPlan> {
        let has_decimal_literals = state.config_options().sql_parser.parse_float_as_decimal;
        Pass { numbers: self, scopes: Vec::new(), has_decimal_literals, is_changed: false }.result(plan)
    }

    /// Rewrites the filter that has these literals.
    pub fn settle_filter(&self, mut filter: Expr, schema: &DFSchema) -> Result<Expr> {
        let scopes = vec![(Arc::new(schema.clone()), Columns::new())];
        Pass { numbers: self, scopes, has_decimal_literals: false, is_changed: false }.operand(&mut filter, false)?;
        Ok(filter)
    }

    /// The decimal that was written for a double.
    fn decimal(&self, double: f64) -> Option<ScalarValue> {
        let digits = self.0.get(&double.abs().to_bits())?;
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let precision = u8::try_from(whole.trim_start_matches('0').len() + fraction.len()).ok()?;
        let unscaled: i128 = [whole, fraction].concat().parse().ok().filter(|_| precision <= DECIMAL128_MAX_PRECISION)?;
        Some(ScalarValue::Decimal128(Some(unscaled * double.signum() as i128), precision.max(1), fraction.len() as i8))
    }
}

/// The computed columns of a plan that are numbers.
type Columns = HashMap<Column, Operand>;

struct Pass<'a> {
    numbers: &'a WrittenNumbers,
    /// The columns that an expression can refer to. Those of its own query come last.
    scopes: Vec<(DFSchemaRef, Columns)>,
    /// The dialect reads a literal with a point as a decimal.
    has_decimal_literals: bool,
    /// Schemas may be out of date.
    is_changed: bool,
}

/// The origin of a value. Where values meet, the greatest kind decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Null,
    /// An unsigned integer from `rank()` or a similar function.
    Rank,
    Integer,
    /// A double that is made of literals with a point, and of integers.
    Written,
    Decimal,
    /// A decimal that the planner took for a double.
    Exact,
    Float,
    /// A date, a time or a timestamp.
    Time,
    /// Text that is no literal.
    Text,
    Other,
    /// It depends on a parameter or on a lambda, so its type may still change.
    Open,
}

#[derive(Clone, Debug)]
struct Operand {
    kind: Kind,
    data_type: DataType,
    /// The digits before the point that its sources allow. The type of a sum or a product of a few prices has many more.
    whole: i16,
    places: i16,
    /// It is a list of [`Kind::Written`] items, whose digits are those above.
    has_written_items: bool,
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
        Self { kind, data_type: data_type.clone(), whole, places, has_written_items: false }
    }

    /// Whether a column's type says less than this.
    fn is_followed(&self) -> bool {
        (Kind::Rank..=Kind::Exact).contains(&self.kind) || self.kind == Kind::Open || self.has_written_items
    }

    /// Whether the planner's type for it hides places: its own, those of its items, or those of a quotient of it.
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

    /// The decimal type that holds any value of its type.
    fn decimal_type(&self, is_wide: bool) -> DataType {
        let digits = self.whole.max(Self::of_type(&self.data_type).whole) + self.places;
        if is_wide {
            DataType::Decimal256(digits.clamp(1, WIDE_DIGITS) as u8, self.places as i8)
        } else {
            DataType::Decimal128(digits.clamp(1, NARROW_DIGITS) as u8, self.places as i8)
        }
    }

    /// The value in which operands meet, and whether they have to be converted to its type.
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
        if common.kind == Kind::Integer {
            let wider = |met: DataType, next: &Self| comparison_coercion(&met, &next.data_type).unwrap_or(met);
            common.data_type = operands.iter().fold(common.data_type, wider);
        }
        if !matches!(common.kind, Kind::Decimal | Kind::Exact) {
            let has_decimal = has(Kind::Decimal) || has(Kind::Exact);
            return Ok((common.clone(), common.kind == Kind::Float && has_decimal));
        }
        let is_wide = operands.iter().any(Self::is_wide) || has(Kind::Exact) && common.whole + common.places > NARROW_DIGITS;
        let room = operands.iter().map(|operand| Self::of_type(&operand.data_type).whole).fold(common.whole, i16::max);
        common.data_type = Self { whole: room, ..common.clone() }.decimal_type(is_wide);
        let is_converted = has(Kind::Written) || has(Kind::Exact);
        // The planner takes the type of the first operand for that of a `CASE` or a union.
        let first = operands.iter().find(|operand| operand.kind != Kind::Null).unwrap_or(&common);
        let is_misleading = first.kind < Kind::Written || first.places < common.places;
        if is_converted && first.kind != Kind::Decimal {
            common.kind = Kind::Exact;
        }
        Ok((common, is_converted || is_misleading))
    }
}
