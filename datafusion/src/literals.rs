//! Constants that are compared with timestamps, dates, times and UUIDs mean what they say, and a UUID casts to its text.
//!
//! `DataFusion` takes timestamp literals for nanoseconds, which end in 2262, and then cuts them to the column's unit. Here a constant is
//! computed exactly, and the comparison is rewritten to the column's own type. With a column `t` of milliseconds:
//!
//! | written | becomes |
//! |---|---|
//! | `t < TIMESTAMP '2031-04-05 12:00:00.0004'` | `t < 12:00:00.001` |
//! | `t = TIMESTAMP '2031-04-05 12:00:00.0004'` | `t > ` the greatest value: false, or NULL where `t` is |
//! | `t = TIMESTAMP '9999-12-31'` | `t = 9999-12-31`, in milliseconds |

use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _, make_array};
use arrow::datatypes::{DataType, Int64Type, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::functions::expr_fn::{encode, regexp_replace};
use datafusion::logical_expr::expr::{Between, BinaryExpr, Cast, InList, TryCast};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Expr, ExprSchemable as _, Operator, binary_expr, cast, lit};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;

use crate::schema::{EXTENSION_NAME, UUID};

const NANOS_A_DAY: i64 = 86_400_000_000_000;

/// Rewrites literals and comparisons before types are coerced. Register it with `register_function_rewrite`.
#[derive(Debug)]
pub struct ExactLiterals;

impl FunctionRewrite for ExactLiterals {
    fn name(&self) -> &'static str {
        "exact_literals"
    }

    fn rewrite(&self, expr: Expr, schema: &DFSchema, config: &ConfigOptions) -> Result<Transformed<Expr>> {
        let rewriter = Rewriter { schema, config };
        let rewritten = match &expr {
            Expr::Cast(Cast { expr: text, field }) | Expr::TryCast(TryCast { expr: text, field }) => {
                far_timestamp(text, field.data_type()).or_else(|| rewriter.uuid_text(text, field.data_type()))
            }
            Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => {
                match (rewriter.comparison(left, *op, right)?, op.swap()) {
                    (None, Some(swapped)) => rewriter.comparison(right, swapped, left)?,
                    (rewritten, _) => rewritten,
                }
            }
            Expr::Between(between) => rewriter.between(between)?,
            Expr::InList(list) => rewriter.in_list(list)?,
            _ => None,
        };
        Ok(rewritten.map_or_else(|| Transformed::no(expr), Transformed::yes))
    }
}

fn is_comparison(op: Operator) -> bool {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    matches!(op, Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom)
}

/// A timestamp literal as microseconds, if nanoseconds cannot hold it.
fn far_timestamp(text: &Expr, to: &DataType) -> Option<Expr> {
    let (Expr::Literal(value, _), DataType::Timestamp(TimeUnit::Nanosecond, zone)) = (text, to) else { return None };
    value.cast_to(to).err()?;
    value.cast_to(&DataType::Timestamp(TimeUnit::Microsecond, zone.clone())).ok().map(lit)
}

struct Rewriter<'a> {
    schema: &'a DFSchema,
    config: &'a ConfigOptions,
}

/// A constant among the values of a column's type.
enum Place {
    /// It is one of them.
    At(ScalarValue),
    /// It lies between two of them. One is missing beyond either end of the type.
    Between(Option<ScalarValue>, Option<ScalarValue>),
}

impl Rewriter<'_> {
    /// `column op constant`, in the column's type; `None` if there is nothing to rewrite.
    fn comparison(&self, column: &Expr, op: Operator, constant: &Expr) -> Result<Option<Expr>> {
        use Operator::{Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
        let compared = |op, value| Some(binary_expr(column.clone(), op, lit(value)));
        let Some(data_type) = self.column_type(column, constant) else { return Ok(None) };
        let always = |is_true: bool| {
            of_type(&data_type, i128::from(range(&data_type).1)).and_then(|last| compared(if is_true { LtEq } else { Gt }, last))
        };
        Ok(match (self.place(column, &data_type, constant)?, op) {
            (None, _) => self.in_microseconds(&data_type, constant).map(|constant| binary_expr(column.clone(), op, constant)),
            (Some(Place::At(value)), _) => compared(op, value),
            (Some(Place::Between(_, Some(above))), Lt | LtEq) => compared(Lt, above),
            (Some(Place::Between(Some(below), _)), Gt | GtEq) => compared(Gt, below),
            (Some(_), IsDistinctFrom | IsNotDistinctFrom) => Some(lit(op == IsDistinctFrom)),
            (Some(_), _) => always(matches!(op, Lt | LtEq | Gt | GtEq | NotEq)),
        })
    }

    fn between(&self, between: &Between) -> Result<Option<Expr>> {
        let Between { expr, negated, low, high } = between;
        let sides = [(Operator::GtEq, low), (Operator::LtEq, high)];
        let [low, high] =
            sides.map(|(op, bound)| Ok::<_, datafusion::common::DataFusionError>((self.comparison(expr, op, bound)?, op, bound)));
        let (low, high) = (low?, high?);
        if low.0.is_none() && high.0.is_none() {
            return Ok(None);
        }
        let [low, high] = [low, high]
            .map(|(rewritten, op, bound)| rewritten.unwrap_or_else(|| binary_expr((**expr).clone(), op, (**bound).clone())));
        Ok(Some(if *negated { Expr::Not(Box::new(low.and(high))) } else { low.and(high) }))
    }

    fn in_list(&self, list: &InList) -> Result<Option<Expr>> {
        let Some(first) = list.list.first() else { return Ok(None) };
        let Some(data_type) = self.column_type(&list.expr, first) else { return Ok(None) };
        let mut items = Vec::with_capacity(list.list.len());
        for item in &list.list {
            match self.place(&list.expr, &data_type, item)? {
                Some(Place::At(value)) => items.push(lit(value)),
                // No value of the column equals it.
                Some(Place::Between(..)) => {}
                None => items.push(item.clone()),
            }
        }
        if items.is_empty() {
            return self.comparison(&list.expr, if list.negated { Operator::NotEq } else { Operator::Eq }, first);
        }
        Ok((items != list.list).then(|| (*list.expr).clone().in_list(items, list.negated)))
    }

    /// The type of an expression over columns, if it is one whose comparisons with constants are rewritten.
    fn column_type(&self, column: &Expr, constant: &Expr) -> Option<DataType> {
        use DataType::{Date32, FixedSizeBinary, Time32, Time64, Timestamp};
        if !column.any_column_refs() || constant.any_column_refs() || constant.contains_outer() {
            return None;
        }
        let data_type = column.get_type(self.schema).ok()?;
        matches!(data_type, Timestamp(..) | Date32 | Time32(_) | Time64(_) | FixedSizeBinary(16)).then_some(data_type)
    }

    fn is_uuid(&self, expr: &Expr) -> bool {
        expr.to_field(self.schema).is_ok_and(|(_, field)| {
            *field.data_type() == DataType::FixedSizeBinary(16)
                && field.metadata().get(EXTENSION_NAME).is_some_and(|name| name == UUID)
        })
    }

    /// A cast of a UUID to text, as functions that every server has.
    fn uuid_text(&self, uuid: &Expr, to: &DataType) -> Option<Expr> {
        (to.is_string() && self.is_uuid(uuid)).then(|| {
            let digits = encode(cast(uuid.clone(), DataType::Binary), lit("hex"));
            cast(regexp_replace(digits, lit("^(.{8})(.{4})(.{4})(.{4})"), lit("${1}-${2}-${3}-${4}-"), None), to.clone())
        })
    }

    /// Where a constant lies among the values of a column; `None` if that is left to `DataFusion`.
    fn place(&self, column: &Expr, data_type: &DataType, constant: &Expr) -> Result<Option<Place>> {
        let Ok(of_constant) = constant.get_type(self.schema) else { return Ok(None) };
        let is_rewritten = match (data_type, &of_constant) {
            (DataType::FixedSizeBinary(_), text) => text.is_string(),
            (DataType::Time32(_) | DataType::Time64(_), other) => {
                other.is_string() || matches!(other, DataType::Time32(_) | DataType::Time64(_))
            }
            // A column without a zone would be shifted to the constant's.
            (DataType::Timestamp(_, None) | DataType::Date32, DataType::Timestamp(_, Some(zone))) => {
                matches!(&**zone, "UTC" | "+00:00")
            }
            (_, DataType::Timestamp(..)) => true,
            (DataType::Timestamp(..), other) => other.is_string() || matches!(other, DataType::Date32 | DataType::Date64),
            _ => false,
        };
        let Some(value) = is_rewritten.then(|| self.evaluated(constant)).flatten().filter(|value| !value.is_null()) else {
            return Ok(None);
        };
        if let DataType::FixedSizeBinary(_) = data_type {
            let text = value.try_as_str().flatten().unwrap_or_default();
            return match uuid(text) {
                Some(bytes) => Ok(Some(Place::At(ScalarValue::FixedSizeBinary(16, Some(bytes.to_vec()))))),
                None if self.is_uuid(column) => plan_err!("{text:?} is not a UUID, which {column} is"),
                None => Ok(None),
            };
        }
        let Some(nanos) = nanos(&value, data_type) else { return Ok(None) };
        let (first, last) = range(data_type);
        let below = nanos.div_euclid(nanos_of_unit(data_type));
        Ok(Some(match of_type(data_type, below) {
            Some(value) if below * nanos_of_unit(data_type) == nanos => Place::At(value),
            _ => Place::Between(
                (below >= first.into()).then(|| of_type(data_type, below.min(last.into()))).flatten(),
                (below < last.into()).then(|| of_type(data_type, (below + 1).max(first.into()))).flatten(),
            ),
        }))
    }

    /// The value of a constant that does not depend on when it is computed.
    fn evaluated(&self, constant: &Expr) -> Option<ScalarValue> {
        if let Expr::Literal(value, _) = constant {
            return Some(value.clone());
        }
        let simplifier =
            ExprSimplifier::new(SimplifyContext::builder().with_config_options(Arc::new(self.config.clone())).build());
        match simplifier.simplify(simplifier.coerce(constant.clone(), &DFSchema::empty()).ok()?).ok()? {
            Expr::Literal(value, _) => Some(value),
            _ => None,
        }
    }

    /// A constant of nanoseconds that is known only later, such as `now()`, as microseconds. Else the column would be cast to nanoseconds.
    fn in_microseconds(&self, column: &DataType, constant: &Expr) -> Option<Expr> {
        let DataType::Timestamp(TimeUnit::Nanosecond, zone) = constant.get_type(self.schema).ok()? else { return None };
        let is_coarser =
            matches!(column, DataType::Date32) || matches!(column, DataType::Timestamp(unit, _) if *unit != TimeUnit::Nanosecond);
        is_coarser.then(|| Expr::Cast(Cast::new(Box::new(constant.clone()), DataType::Timestamp(TimeUnit::Microsecond, zone))))
    }
}

/// A constant as nanoseconds since 1970, or since midnight for a time. Without a zone of its own, it is in the column's.
fn nanos(value: &ScalarValue, column: &DataType) -> Option<i128> {
    if let DataType::Time32(_) | DataType::Time64(_) = column {
        let ScalarValue::Time64Nanosecond(nanos) = value.cast_to(&DataType::Time64(TimeUnit::Nanosecond)).ok()? else {
            return None;
        };
        return nanos.map(i128::from);
    }
    let zone = if let DataType::Timestamp(_, zone) = column { zone.clone() } else { None };
    let own_unit = if let DataType::Timestamp(unit, _) = value.data_type() { Some(unit) } else { None };
    own_unit.into_iter().chain([TimeUnit::Nanosecond, TimeUnit::Microsecond]).find_map(|unit| {
        let to = DataType::Timestamp(unit, zone.clone());
        let count = arrow::compute::cast(&value.cast_to(&to).ok()?.to_array().ok()?, &DataType::Int64).ok()?;
        let count = count.as_primitive_opt::<Int64Type>().filter(|count| count.is_valid(0))?.value(0);
        Some(i128::from(count) * nanos_of_unit(&to))
    })
}

fn nanos_of_unit(data_type: &DataType) -> i128 {
    let (DataType::Timestamp(unit, _) | DataType::Time32(unit) | DataType::Time64(unit)) = data_type else {
        return NANOS_A_DAY.into();
    };
    match unit {
        TimeUnit::Second => 1_000_000_000,
        TimeUnit::Millisecond => 1_000_000,
        TimeUnit::Microsecond => 1_000,
        TimeUnit::Nanosecond => 1,
    }
}

/// The first and the last count of a type's unit.
fn range(data_type: &DataType) -> (i64, i64) {
    if data_type.primitive_width() == Some(4) { (i32::MIN.into(), i32::MAX.into()) } else { (i64::MIN, i64::MAX) }
}

/// So many of a type's unit; `None` beyond its range.
fn of_type(data_type: &DataType, count: i128) -> Option<ScalarValue> {
    let count = match data_type.primitive_width()? {
        4 => ScalarValue::Int32(Some(count.try_into().ok()?)),
        _ => ScalarValue::Int64(Some(count.try_into().ok()?)),
    };
    let typed = count.to_array().ok()?.to_data().into_builder().data_type(data_type.clone()).build().ok()?;
    ScalarValue::try_from_array(&make_array(typed), 0).ok()
}

/// The bytes of a UUID's text: 32 hexadecimal digits, with or without hyphens.
fn uuid(text: &str) -> Option<[u8; 16]> {
    let digits = text.replace('-', "");
    (digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .then(|| u128::from_str_radix(&digits, 16).ok())?
        .map(u128::to_be_bytes)
}
