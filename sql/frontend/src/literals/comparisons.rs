//! Makes comparisons of constants with timestamps, dates, times and UUIDs exact, and casts UUIDs to their standard text form.
//!
//! `DataFusion` reads timestamp literals as nanoseconds, whose range ends in 2262, and then truncates them to the column's unit.
//! Here a constant is computed exactly, and the comparison is rewritten to the column's own type. With a column `t` of
//! milliseconds:
//!
//! | written | becomes |
//! |---|---|
//! | `t < TIMESTAMP '2031-04-05 12:00:00.0004'` | `t < 12:00:00.001` |
//! | `t = TIMESTAMP '2031-04-05 12:00:00.0004'` | `t > ` the type's maximum, which is false, or NULL if `t` is NULL |
//! | `t = TIMESTAMP '9999-12-31'` | `t = 9999-12-31`, in milliseconds |

use arrow::datatypes::DataType;
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::functions::expr_fn::{encode, regexp_replace};
use datafusion::logical_expr::expr::{Between, Cast, InList, ScalarFunction};
use datafusion::logical_expr::{Expr, ExprSchemable as _, Operator, binary_expr, cast, lit};

use super::counts::{nanos, nanos_of_unit, of_type, range};
use super::units::{Need, need_of_value};
use super::{Rewriter, is_constant, is_utc};
use crate::schema::{EXTENSION_NAME, UUID};

/// Where a constant lies relative to the values that a column's type can represent.
enum Place {
    /// The type represents the constant exactly, as this value.
    At(ScalarValue),
    /// The constant lies between these two adjacent values of the type. One is `None` if the constant is outside the type's
    /// range.
    Between(Option<ScalarValue>, Option<ScalarValue>),
}

impl Rewriter<'_> {
    /// Rewrites a comparison with a constant on either side so that it uses the other operand's type. Returns `None` if there is
    /// nothing to rewrite.
    pub(super) fn comparison(&self, left: &Expr, op: Operator, right: &Expr) -> Result<Option<Expr>> {
        match (self.with_constant(left, op, right)?, op.swap()) {
            (None, Some(swapped)) => self.with_constant(right, swapped, left),
            (rewritten, _) => Ok(rewritten),
        }
    }

    /// Rewrites `column op constant` as an equivalent comparison in the column's type.
    fn with_constant(&self, column: &Expr, op: Operator, constant: &Expr) -> Result<Option<Expr>> {
        use Operator::{Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
        let column = self.without_finer_unit(column);
        let compared = |op, value| Some(binary_expr(column.clone(), op, lit(value)));
        let Some(data_type) = is_constant(constant).then(|| self.column_type(column)).flatten() else { return Ok(None) };
        let always = |is_true: bool| {
            of_type(&data_type, i128::from(range(&data_type).1)).and_then(|last| compared(if is_true { LtEq } else { Gt }, last))
        };
        Ok(match (self.place(column, &data_type, constant)?, op) {
            (None, _) => None,
            (Some(Place::At(value)), _) => compared(op, value),
            (Some(Place::Between(_, Some(above))), Lt | LtEq) => compared(Lt, above),
            (Some(Place::Between(Some(below), _)), Gt | GtEq) => compared(Gt, below),
            (Some(_), IsDistinctFrom | IsNotDistinctFrom) => Some(lit(op == IsDistinctFrom)),
            (Some(_), _) => always(matches!(op, Lt | LtEq | Gt | GtEq | NotEq)),
        })
    }

    pub(super) fn between(&self, between: &Between) -> Result<Option<Expr>> {
        let Between { expr, negated, low, high } = between;
        if expr.is_volatile() {
            return Ok(None);
        }
        let side = |op, bound: &Expr| self.rewrite(binary_expr((**expr).clone(), op, bound.clone()));
        let (low, high) = (side(Operator::GtEq, low)?, side(Operator::LtEq, high)?);
        let is_rewritten = low.transformed || high.transformed;
        let both = low.data.and(high.data);
        Ok(is_rewritten.then(|| if *negated { Expr::Not(Box::new(both)) } else { both }))
    }

    pub(super) fn in_list(&self, list: &InList) -> Result<Option<Expr>> {
        let column = self.without_finer_unit(&list.expr);
        let (Some(first), Some(data_type)) = (list.list.first(), self.column_type(column)) else { return Ok(None) };
        let (mut placed, mut others) = (Vec::with_capacity(list.list.len()), Vec::new());
        for item in &list.list {
            match self.place(column, &data_type, item)? {
                Some(Place::At(value)) => placed.push(lit(value)),
                // The column's type cannot represent this item, so it never matches.
                Some(Place::Between(..)) => {}
                None => others.push(item.clone()),
            }
        }
        if others.len() == list.list.len() {
            return Ok(None);
        }
        // Put the converted and the unconverted items into separate `IN` lists. In a single list, type coercion would cast all
        // items to the type of the unconverted items.
        let lists = [placed, others].into_iter().filter(|items| !items.is_empty()).map(|items| {
            let mut part = column.clone().in_list(items, list.negated);
            self.unify_operands(&mut part);
            part
        });
        match lists.reduce(if list.negated { Expr::and } else { Expr::or }) {
            None => self.with_constant(&list.expr, if list.negated { Operator::NotEq } else { Operator::Eq }, first),
            rewritten => Ok(rewritten),
        }
    }

    /// Converts the strings of a constant list to UUIDs in `array_has(list, column)`, which is how `column = ANY (list)` is
    /// planned.
    pub(super) fn among_uuids(&self, call: &ScalarFunction) -> Result<Option<Expr>> {
        const BYTES: DataType = DataType::FixedSizeBinary(16);
        let ("array_has", [list, column]) = (call.name(), &call.args[..]) else { return Ok(None) };
        let list = (self.column_type(column) == Some(BYTES)).then(|| self.evaluated(list)).flatten();
        let Some(ScalarValue::List(list)) = list.filter(|list| !list.is_null()) else { return Ok(None) };
        let texts = list.value(0);
        let mut uuids = Vec::with_capacity(texts.len());
        for at in 0..texts.len() {
            let text = ScalarValue::try_from_array(&texts, at)?;
            uuids.push(match self.place(column, &BYTES, &lit(text.clone()))? {
                Some(Place::At(uuid)) => uuid,
                _ if text.is_null() => ScalarValue::FixedSizeBinary(16, None),
                _ => return Ok(None),
            });
        }
        let uuids = ScalarValue::List(ScalarValue::new_list_nullable(&uuids, &BYTES));
        Ok(Some(call.func.call(vec![lit(uuids), column.clone()])))
    }

    /// If `column` casts a timestamp to a finer unit, returns the timestamp without the cast. Left to the optimiser, removing
    /// that cast would wrongly truncate the constant that the column is compared with.
    fn without_finer_unit<'a>(&self, column: &'a Expr) -> &'a Expr {
        if let Expr::Cast(Cast { expr, field }) = column
            && let DataType::Timestamp(to, to_zone) = field.data_type()
            && expr
                .get_type(self.schema)
                .is_ok_and(|of| matches!(of, DataType::Timestamp(from, zone) if from <= *to && zone == *to_zone))
        {
            return expr;
        }
        column
    }

    /// Returns the type of `column` if it is a timestamp, date, time or UUID. A constant that is compared with the column is
    /// converted to this type.
    ///
    /// `column` may be any expression. The result is `None` for a constant expression. A literal beyond the year 2262 is treated
    /// like a column, because it does not fit a timestamp in nanoseconds.
    fn column_type(&self, column: &Expr) -> Option<DataType> {
        use DataType::{Date32, FixedSizeBinary, Time32, Time64, Timestamp};
        let data_type = column.get_type(self.schema).ok()?;
        let is_column = || !is_constant(column) || column.as_literal().is_some_and(|value| need_of_value(value) == Need::Range);
        (matches!(data_type, Timestamp(..) | Date32 | Time32(_) | Time64(_) | FixedSizeBinary(16)) && is_column())
            .then_some(data_type)
    }

    fn is_uuid(&self, expr: &Expr) -> bool {
        expr.to_field(self.schema).is_ok_and(|(_, field)| {
            *field.data_type() == DataType::FixedSizeBinary(16)
                && field.metadata().get(EXTENSION_NAME).is_some_and(|name| name == UUID)
        })
    }

    /// Rewrites a cast of a UUID to text, using only functions that every server has. Returns `None` for any other cast.
    pub(super) fn uuid_text(&self, uuid: &Expr, to: &DataType) -> Option<Expr> {
        (to.is_string() && self.is_uuid(uuid)).then(|| {
            let digits = encode(cast(uuid.clone(), DataType::Binary), lit("hex"));
            cast(regexp_replace(digits, lit("^(.{8})(.{4})(.{4})(.{4})"), lit("${1}-${2}-${3}-${4}-"), None), to.clone())
        })
    }

    /// Locates `constant` among the values that the column's type can represent. Returns `None` to leave the comparison to
    /// `DataFusion`.
    fn place(&self, column: &Expr, data_type: &DataType, constant: &Expr) -> Result<Option<Place>> {
        let Ok(of_constant) = constant.get_type(self.schema) else { return Ok(None) };
        let is_rewritten = match (data_type, &of_constant) {
            (DataType::FixedSizeBinary(_), text) => text.is_string(),
            (DataType::Date32, text) if text.is_string() => true,
            (DataType::Time32(_) | DataType::Time64(_), other) => {
                other.is_string() || matches!(other, DataType::Time32(_) | DataType::Time64(_))
            }
            // Comparing a column without a time zone to a constant with one shifts the column's values by the zone's offset.
            // Rewrite only for UTC, where the offset is zero.
            (DataType::Timestamp(_, None) | DataType::Date32, DataType::Timestamp(_, Some(zone))) => is_utc(zone),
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
}

/// Parses a UUID from 32 hexadecimal digits, with or without hyphens.
fn uuid(text: &str) -> Option<[u8; 16]> {
    let digits = text.replace('-', "");
    (digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .then(|| u128::from_str_radix(&digits, 16).ok())?
        .map(u128::to_be_bytes)
}
