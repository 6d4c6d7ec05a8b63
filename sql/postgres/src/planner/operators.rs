//! Plans comparison and arithmetic operators with `PostgreSQL`'s type rules.

use arrow::array::Array as _;
use arrow::datatypes::{DECIMAL256_MAX_PRECISION, DataType};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::functions::expr_fn::power;
use datafusion::functions_nested::expr_fn::array_has;
use datafusion::logical_expr::planner::{PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, cast, lit};
use datafusion::sql::sqlparser::ast::BinaryOperator as Op;
use flightcache_frontend::markers::Marker;

use super::{Place, as_interval, text};
use crate::kernels::SCALE;
use crate::types::{INTERVAL, Scalar, TIMESTAMP, Type};

fn is_span(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Interval(_) | DataType::Duration(_))
}

fn is_constructor(array: &Expr) -> bool {
    matches!(array, Expr::ScalarFunction(call) if call.name() == "make_array")
}

impl Place<'_> {
    pub(super) fn operator(
        &self,
        RawBinaryExpr { op, mut left, mut right }: RawBinaryExpr,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        if let Some(planned) = self.json_operator(&op, &mut left, &mut right)? {
            return Ok(PlannerResult::Planned(planned));
        }
        match op {
            Op::Eq | Op::NotEq | Op::Lt | Op::LtEq | Op::Gt | Op::GtEq | Op::Modulo => self.meet(&mut [&mut left, &mut right])?,
            Op::PGExp => return self.call(power(left, right)).map(PlannerResult::Planned),
            Op::StringConcat => {
                let has_uuid = [&left, &right].iter().any(|operand| self.uuid_type(operand).is_some());
                for operand in [&mut left, &mut right] {
                    // An earlier planner has given the parameter the type of the UUID's bytes.
                    if let Expr::Placeholder(parameter) = operand
                        && has_uuid
                    {
                        parameter.field = Some(Type::from(Scalar::Text).field(self.zone).into());
                    }
                    let data_type = self.data_type(operand);
                    let is_bytea = data_type.is_binary() && self.uuid_type(operand).is_none();
                    if !(data_type.is_string() || is_bytea || data_type.is_null()) {
                        *operand = self.cast(std::mem::take(operand), Scalar::Text.into())?;
                    }
                }
            }
            Op::Multiply | Op::Divide => {
                if op == Op::Multiply && is_span(&self.data_type(&right)) {
                    std::mem::swap(&mut left, &mut right);
                }
                if is_span(&self.data_type(&left)) {
                    let number = self.cast(right, Scalar::Float8.into())?;
                    let [factor, divisor] = if op == Op::Multiply { [number, lit(1.0)] } else { [lit(1.0), number] };
                    return Ok(PlannerResult::Planned(SCALE.call(vec![left, factor, divisor])));
                }
                self.meet_in_arithmetic(&mut left, &mut right)?;
                // An unsigned 64-bit integer is presented as `numeric`, so it uses decimal division rather than integer division.
                let types = [&left, &right].map(|operand| self.data_type(operand));
                let are_exact = types.iter().all(|of| of.is_integer() || of.is_decimal());
                if op == Op::Divide && types.contains(&DataType::UInt64) && are_exact && Marker::of(&left).is_none() {
                    Marker::Dividend.put(&mut left);
                }
                // Widen the operands: a product of two quotients has a scale of 24, which leaves only 14 of 38 digits before the
                // point.
                if let (Op::Multiply, [DataType::Decimal128(_, 12), DataType::Decimal128(_, 12)]) = (&op, &types) {
                    left = cast(left, DataType::Decimal256(38, 12));
                    right = cast(right, DataType::Decimal256(38, 12));
                }
            }
            Op::Plus | Op::Minus => {
                let types = [&left, &right].map(|operand| self.data_type(operand));
                for (operand, other) in [&mut left, &mut right].into_iter().zip(types.iter().rev()) {
                    // A string literal is parsed as an interval, unless this is a subtraction and the literal is a date or a
                    // timestamp.
                    let is_point = |text| op == Op::Minus && self.is_point_in_time(text);
                    if other.is_temporal() && text(operand).is_some_and(|text| !is_point(text)) {
                        *operand = self.cast(std::mem::take(operand), Scalar::Interval.into())?;
                    }
                }
                self.meet_in_arithmetic(&mut left, &mut right)?;
                match (self.data_type(&left), self.data_type(&right)) {
                    (DataType::Date32, DataType::Date32) if op == Op::Plus => {
                        return plan_err!("two dates cannot be added: add a number of days or an interval");
                    }
                    (DataType::Date32, DataType::Date32) => {
                        return Ok(PlannerResult::Planned(cast(left, DataType::Int32) - cast(right, DataType::Int32)));
                    }
                    (DataType::Date32, span) if is_span(&span) => left = cast(left, TIMESTAMP),
                    (span, DataType::Date32) if is_span(&span) => right = cast(right, TIMESTAMP),
                    (DataType::Duration(_), DataType::Interval(_) | DataType::Timestamp(_, Some(_))) => left = as_interval(left),
                    (DataType::Interval(_) | DataType::Timestamp(_, Some(_)), DataType::Duration(_)) => {
                        right = as_interval(right);
                    }
                    (DataType::Date32, DataType::Time32(_) | DataType::Time64(_)) => {
                        let since_midnight = cast(self.cast(right, Scalar::Text.into())?, DataType::Utf8);
                        (left, right) =
                            (cast(left, TIMESTAMP), cast(self.cast(since_midnight, Scalar::Interval.into())?, INTERVAL));
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        Ok(PlannerResult::Original(RawBinaryExpr { op, left, right }))
    }

    /// Coerces the operands of an arithmetic operator. As in `PostgreSQL`, the result is `real` only if both operands are `real`.
    fn meet_in_arithmetic(&self, left: &mut Expr, right: &mut Expr) -> Result<()> {
        self.meet(&mut [left, right])?;
        let types = [&*left, &*right].map(|operand| self.data_type(operand));
        if types.contains(&DataType::Float32) && types.iter().any(DataType::is_integer) {
            *right = cast(std::mem::take(right), DataType::Float64);
        }
        // DataFusion casts a 128-bit and a 256-bit decimal to a common type, and fails if that needs too many digits.
        for (operand, at) in [(left, 0), (right, 1)] {
            if let (&DataType::Decimal128(digits, scale), &DataType::Decimal256(wide_digits, wide_scale)) =
                (&types[at], &types[1 - at])
                && i16::from(wide_digits) - i16::from(wide_scale) + i16::from(scale) > DECIMAL256_MAX_PRECISION.into()
            {
                *operand = cast(std::mem::take(operand), DataType::Decimal256(digits, scale));
            }
        }
        Ok(())
    }

    /// Plans `value = ANY (array)`. A constant array becomes an `IN` list, which can prune row groups.
    pub(super) fn among(&self, mut value: Expr, mut array: Expr) -> Result<Expr> {
        let item = self.field(&value).map_or(Scalar::Text, |field| Type::of_field(&field).scalar);
        if text(&array).is_some() || matches!(array, Expr::Placeholder(_) | Expr::Literal(ScalarValue::Null, _)) {
            array = self.cast(array, Type { scalar: item, is_array: true })?;
        }
        let is_of_uuids = self.uuid_type(&array).is_some();
        let mut items = match array {
            Expr::Literal(ScalarValue::List(list), _) if list.is_valid(0) => {
                let items = list.value(0);
                (0..items.len()).map(|row| ScalarValue::try_from_array(&items, row).map(lit)).collect::<Result<Vec<_>>>()?
            }
            Expr::ScalarFunction(list) if list.name() == "make_array" => list.args,
            // Look through a cast that only tags the array's items as JSON or UUIDs, since it changes no value.
            Expr::Cast(list) if item == Scalar::Json || is_of_uuids && is_constructor(&list.expr) => {
                return self.among(value, *list.expr);
            }
            array if self.data_type(&array).is_null() => return self.null(Scalar::Bool.into()),
            array => {
                if let DataType::List(item) = self.data_type(&array) {
                    self.read_as(&mut value, &self.null(Type::of_field(&item))?)?;
                }
                // If the value is not found and the array contains a NULL, the result is NULL rather than false.
                let null = if is_of_uuids { self.null(Scalar::Uuid.into())? } else { lit(ScalarValue::Null) };
                let has_null = datafusion::functions_nested::expr_fn::array_position(array.clone(), null, lit(1)).is_not_null();
                return Ok(array_has(array, value).or(has_null.and(self.null(Scalar::Bool.into())?)));
            }
        };
        self.meet(&mut std::iter::once(&mut value).chain(&mut items).collect::<Vec<_>>())?;
        Ok(if items.is_empty() { lit(false) } else { value.in_list(items, false) })
    }
}
