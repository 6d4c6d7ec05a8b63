//! Plans explicit and implicit casts with `PostgreSQL`'s semantics.

use std::collections::HashMap;

use arrow::datatypes::{DataType, Field, TimeUnit};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::functions::expr_fn::{greatest, left};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::utils::find_aggregate_exprs;
use datafusion::logical_expr::{Expr, ExprSchemable as _, cast, lit, when};
use flightcache_dialect::parameters::decimal;
use flightcache_frontend::error::{Because as _, Cause};
use flightcache_frontend::schema::JSON;
use flightcache_functions::json::{self, Mark};
use flightcache_variant::is_variant;

use super::{Place, as_interval, text};
use crate::catalog::REGPROC;
use crate::kernels::{CONVERT, FUNCTION_OID};
use crate::types::{Scalar, TIMESTAMP, Type};
use crate::values::{self, IntervalStyle};

impl Place<'_> {
    pub(super) fn cast(&self, expr: Expr, to: Type) -> Result<Expr> {
        if to == Scalar::Jsonb.into() {
            return self.cast_to_jsonb(expr);
        }
        if let Some(text) = text(&expr) {
            return Ok(self.literal(values::parse(text, to, self.zone)?, to));
        }
        let field = to.field(self.zone);
        let native = |expr| cast(expr, field.data_type().clone());
        let from = self.data_type(&expr);
        let from_type = self.field(&expr).map(|field| Type::of_field(&field));
        // DataFusion neither parses nor formats UUIDs and intervals in arrays as PostgreSQL does. It also formats other items
        // differently, such as timestamps and floats.
        let has_own_text = to.scalar == Scalar::Uuid
            || to.scalar != Scalar::Bytea && from_type.is_some_and(|from| matches!(from.scalar, Scalar::Uuid | Scalar::Interval))
            || Type::from(to.scalar).is_text()
                && self.has_formatted_items(&expr)
                && !matches!(from_type, Some(Type { scalar: Scalar::Bool, .. }));
        Ok(match (expr, to.scalar) {
            (Expr::Literal(ScalarValue::Null, _), _) => self.null(to)?,
            (expr, _) if to.is_number() && self.is_regproc(&expr) => native(FUNCTION_OID.call(vec![expr])),
            // Keep NaN and infinity as doubles, because an Arrow decimal cannot represent them.
            (Expr::Literal(ScalarValue::Float64(Some(number)), _), Scalar::Numeric) if !number.is_finite() => lit(number),
            (Expr::Literal(ScalarValue::Int64(Some(number)), _), Scalar::Int4) if !to.is_array => {
                i32::try_from(number).map_or_else(|_| native(lit(number)), lit)
            }
            (expr, _) if from.is_null() || matches!(expr, Expr::Placeholder(_)) || self.is_of_variant(&expr, to) => {
                Expr::Cast(Cast::new_from_field(Box::new(expr), field.into()))
            }
            (Expr::ScalarFunction(mut list), scalar) if to.is_array && list.name() == "make_array" && !list.args.is_empty() => {
                list.args = list.args.into_iter().map(|item| self.cast(item, scalar.into())).collect::<Result<_>>()?;
                self.keep_mark(Expr::ScalarFunction(list))?
            }
            (expr, Scalar::Json) if self.mark(&expr) == Some(Mark::Jsonb) => json::call("_json", vec![expr])?,
            // A cast to a double stays, because it settles the type of a column that is an integer in some files.
            (expr, _) if from_type == Some(to) && !from.is_integer() && from != DataType::Float64 => expr,
            (expr, _) if to.is_array && !from.is_string() && !has_own_text => native(expr),
            (expr, _) if to.is_text() && (from.is_string() || from.is_integer() || from == DataType::Boolean) => native(expr),
            (_, Scalar::Int2 | Scalar::Int4 | Scalar::Int8 | Scalar::Oid) if from.is_temporal() => {
                return plan_err!("cannot cast a time to {to}: use extract(epoch FROM …)").because(Cause::CannotCast);
            }
            (expr, Scalar::Int2 | Scalar::Int4 | Scalar::Int8 | Scalar::Oid) if !to.is_array => native(expr),
            (expr, Scalar::Numeric) if from.is_integer() => cast(expr, DataType::Decimal128(20, 0)),
            (_, Scalar::Date | Scalar::Time | Scalar::Timestamp | Scalar::Timestamptz) if from.is_numeric() => {
                return plan_err!("cannot cast a number to {to}: use to_timestamp").because(Cause::CannotCast);
            }
            // Cast through a timestamp, because DataFusion would convert a text with an offset to UTC before taking the date.
            (expr, Scalar::Date) if from.is_string() && !to.is_array => native(cast(expr, TIMESTAMP)),
            (
                expr,
                Scalar::Bool
                | Scalar::Float4
                | Scalar::Float8
                | Scalar::Date
                | Scalar::Time
                | Scalar::Timestamp
                | Scalar::Timestamptz,
            ) if !to.is_array => native(expr),
            (expr, _) => CONVERT.call(self.conversion(expr, to)?),
        })
    }

    /// Returns whether `expr` is an array of one dimension whose items are neither text nor integers.
    fn has_formatted_items(&self, expr: &Expr) -> bool {
        let (DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _)) = self.data_type(expr) else {
            return false;
        };
        let item = item.data_type();
        !(item.is_string() || item.is_integer() || item.is_null() || item.is_nested())
    }

    /// Builds the arguments of `_pg_convert` or `_pg_to_json`, which convert `value` to the type `to` by formatting it as text.
    pub(super) fn conversion(&self, value: Expr, to: Type) -> Result<Vec<Expr>> {
        let style = (self.interval_style == IntervalStyle::Iso8601).then(|| IntervalStyle::ISO_8601.to_owned());
        let places = self.field(&value).and_then(|field| values::shown_places(&field)).map(|places| places.to_string());
        let reading = self.uuid_type(&value).map(Type::name).or(places).or(style);
        Ok([value, self.null(to)?, lit(&**self.zone)].into_iter().chain(reading.map(lit)).collect())
    }

    /// Returns whether `expr` is a VARIANT value. If the target type `to` is `json`, JSON that was extracted from a VARIANT
    /// counts too. A later rule merges such an expression and its cast into a single extraction from the VARIANT.
    pub(super) fn is_of_variant(&self, expr: &Expr, to: Type) -> bool {
        let is_json = to == Scalar::Json.into();
        match expr {
            Expr::Cast(cast) => is_json && cast.field.extension_type_name() == Some(JSON) && self.is_of_variant(&cast.expr, to),
            Expr::ScalarFunction(call) if is_json && call.name() == "json_extract" => {
                call.args.first().is_some_and(|document| self.is_of_variant(document, to))
            }
            _ => self.field(expr).is_some_and(|field| is_variant(&field)),
        }
    }

    fn is_regproc(&self, expr: &Expr) -> bool {
        matches!(expr, Expr::Column(_) | Expr::OuterReferenceColumn(..))
            && self.field(expr).is_some_and(|field| field.metadata().contains_key(REGPROC))
    }

    /// Applies an implicit cast to `operand` based on `other`. A string literal gets the type of `other`. A `regproc` becomes
    /// an OID if `other` is an integer.
    pub(super) fn read_as(&self, operand: &mut Expr, other: &Expr) -> Result<()> {
        if self.is_regproc(operand) && self.data_type(other).is_integer() {
            *operand = self.cast(std::mem::take(operand), Scalar::Oid.into())?;
        }
        let Some(field) = text(operand).and_then(|_| self.field(other)) else { return Ok(()) };
        let of_type = Type::of_field(&field);
        // Leave a literal with more than six fractional digits to DataFusion, which compares it with nanoseconds without
        // rounding.
        let has_nanoseconds =
            matches!(field.data_type(), DataType::Timestamp(TimeUnit::Nanosecond, _) | DataType::Time64(TimeUnit::Nanosecond));
        let has_long_fraction = text(operand)
            .and_then(|text| text.split_once('.'))
            .is_some_and(|(_, fraction)| fraction.bytes().take_while(u8::is_ascii_digit).count() > 6);
        if !(of_type.is_text() || of_type.scalar == Scalar::Json || has_nanoseconds && has_long_fraction) {
            *operand = self.cast(std::mem::take(operand), of_type)?;
        }
        Ok(())
    }

    /// Applies `PostgreSQL`'s implicit casts to operands that need a common type. String literals take the type of the other
    /// operands. If there is a float, decimals become doubles, whereas `DataFusion` would cast the float to a decimal.
    pub(super) fn meet(&self, operands: &mut [&mut Expr]) -> Result<()> {
        let types: Vec<DataType> = operands.iter().map(|operand| self.data_type(operand)).collect();
        let typed = types.iter().position(|data_type| !data_type.is_null() && !data_type.is_string());
        if let Some(typed) = typed.filter(|_| types.iter().any(DataType::is_string)).map(|at| operands[at].clone()) {
            operands.iter_mut().try_for_each(|operand| self.read_as(operand, &typed))?;
        }
        // DataFusion finds no common type for a UUID and an untyped NULL or parameter, so cast those explicitly.
        if types.contains(&DataType::Null) && operands.iter().any(|value| self.uuid_type(value) == Some(Scalar::Uuid.into())) {
            for (operand, _) in operands.iter_mut().zip(&types).filter(|(_, data_type)| data_type.is_null()) {
                **operand = self.cast(std::mem::take(operand), Scalar::Uuid.into())?;
            }
        }
        if types.iter().any(DataType::is_floating) {
            for (operand, _) in operands.iter_mut().zip(&types).filter(|(_, data_type)| data_type.is_decimal()) {
                **operand = cast(std::mem::take(operand), DataType::Float64);
            }
        }
        Ok(())
    }

    /// Casts decimal operands to `real` if another operand is a `real` and none is a double. `PostgreSQL` does this in constructs
    /// such as `CASE`, whereas its operators promote both operands to doubles.
    fn meet_as_reals(&self, operands: &mut [&mut Expr]) {
        let types: Vec<DataType> = operands.iter().map(|operand| self.data_type(operand)).collect();
        if types.contains(&DataType::Float32) && !types.contains(&DataType::Float64) {
            for (operand, _) in operands.iter_mut().zip(&types).filter(|(_, data_type)| data_type.is_decimal()) {
                **operand = cast(std::mem::take(operand), DataType::Float32);
            }
        }
    }

    /// Coerces the possible results of an expression such as `CASE` to a common type. If any result is an interval, timestamp
    /// differences are converted to intervals too, with each 24 hours counted as a day.
    fn meet_in_result(&self, operands: &mut [&mut Expr]) -> Result<()> {
        self.meet_as_reals(operands);
        self.meet(operands)?;
        let types: Vec<DataType> = operands.iter().map(|operand| self.data_type(operand)).collect();
        if types.iter().any(|data_type| matches!(data_type, DataType::Interval(_))) {
            for (operand, _) in
                operands.iter_mut().zip(&types).filter(|(_, data_type)| matches!(data_type, DataType::Duration(_)))
            {
                **operand = as_interval(std::mem::take(operand));
            }
        }
        Ok(())
    }

    /// Casts the text arguments of a call such as `coalesce` to `numeric` if another argument is a decimal, because `DataFusion`
    /// would round them to that decimal's scale. The result is shown with that scale, unless a value has more places.
    fn with_texts_as_decimals(&self, mut expr: Expr) -> Result<Expr> {
        let Expr::ScalarFunction(call) = &mut expr else { return Ok(expr) };
        let types: Vec<DataType> = call.args.iter().map(|value| self.data_type(value)).collect();
        let scale = |data_type: &DataType| decimal(data_type).map(|(_, scale)| scale.max(0));
        let Some(places) = types.iter().filter_map(scale).max().filter(|_| types.iter().any(DataType::is_string)) else {
            return Ok(expr);
        };
        for (text, _) in call.args.iter_mut().zip(&types).filter(|(_, data_type)| data_type.is_string()) {
            *text = self.cast(std::mem::take(text), Scalar::Numeric.into())?;
        }
        Ok(self.with_shown_places(expr, places))
    }

    /// Marks a `numeric` of unknown scale, so that its trailing zeros beyond `places` are not shown.
    pub(super) fn with_shown_places(&self, expr: Expr, places: i8) -> Expr {
        let metadata = HashMap::from([(values::SHOWN_PLACES.to_owned(), places.to_string())]);
        let field = Field::new("", self.data_type(&expr), true).with_metadata(metadata);
        if values::shown_places(&field).is_some() { Expr::Cast(Cast::new_from_field(Box::new(expr), field.into())) } else { expr }
    }

    pub(super) fn unify(&self, mut expr: Expr) -> Result<Expr> {
        match &mut expr {
            Expr::InList(list) => {
                // PostgreSQL coerces two or more constants in the list to a common type, and compares any other item separately.
                let mut constants: Vec<_> = list.list.iter_mut().filter(|item| !item.any_column_refs()).collect();
                if constants.len() > 1 {
                    constants.push(&mut list.expr);
                    self.meet_as_reals(&mut constants);
                }
                self.meet(&mut std::iter::once(&mut *list.expr).chain(&mut list.list).collect::<Vec<_>>())?;
            }
            Expr::Between(between) => self.meet(&mut [&mut between.expr, &mut between.low, &mut between.high])?,
            Expr::BinaryExpr(binary) => self.meet(&mut [&mut binary.left, &mut binary.right])?,
            Expr::ScalarFunction(call) => {
                self.meet_in_result(&mut call.args.iter_mut().collect::<Vec<_>>())?;
                return self.with_texts_as_decimals(expr);
            }
            Expr::Case(case) => {
                let (mut tests, mut results): (Vec<_>, Vec<_>) =
                    case.when_then_expr.iter_mut().map(|(when, then)| (&mut **when, &mut **then)).unzip();
                tests.extend(case.expr.as_deref_mut());
                results.extend(case.else_expr.as_deref_mut());
                self.meet(&mut tests)?;
                self.meet_in_result(&mut results)?;
            }
            _ => {}
        }
        Ok(expr)
    }

    /// Casts an argument of `generate_series` to a type that the engine's version accepts. `start` is the call's first argument.
    pub(super) fn bound(&self, mut expr: Expr, start: &Expr) -> Result<Expr> {
        if self.data_type(start).is_temporal() && text(&expr).is_some_and(|text| !self.is_point_in_time(text)) {
            return self.cast(expr, Scalar::Interval.into());
        }
        self.read_as(&mut expr, start)?;
        Ok(match self.data_type(&expr) {
            DataType::Date32 => self.bound(self.cast(expr, Scalar::Timestamptz.into())?, start)?,
            DataType::Timestamp(_, zone) => cast(expr, DataType::Timestamp(TimeUnit::Nanosecond, zone)),
            integer if integer.is_integer() => cast(expr, DataType::Int64),
            _ => expr,
        })
    }

    pub(super) fn is_point_in_time(&self, text: &str) -> bool {
        values::parse(text, Scalar::Date.into(), self.zone).is_ok()
    }

    /// Applies the conversion named `form`, such as `json` or `index`, to `expr`. The rewrites in `syntax/functions.rs` request
    /// these conversions, which depend on the argument's type.
    pub(super) fn form(&self, expr: Expr, form: &str) -> Result<Expr> {
        let from = self.data_type(&expr);
        Ok(match form {
            "json" => self.to_json(expr)?,
            "json array" => self.json_array(expr)?,
            "row" => self.row(expr),
            "document" => self.document(expr)?,
            // PostgreSQL's output format for a boolean is `t` or `f`, whereas a cast to text gives `true` or `false`.
            "output" if from == DataType::Boolean => left(cast(expr, DataType::Utf8), lit(1)),
            "output" => self.cast(expr, Scalar::Text.into())?,
            "items" if self.has_formatted_items(&expr) => {
                CONVERT.call(self.conversion(expr, Type { scalar: Scalar::Text, is_array: true })?)
            }
            // Clamp a negative index to 0, because DataFusion would count it from the end of the list.
            "index" if from.is_signed_integer() && !matches!(expr, Expr::Literal(ScalarValue::Int64(Some(0..)), _)) => {
                greatest(vec![cast(expr, DataType::Int64), lit(0_i64)])
            }
            "type name" => {
                let name = Type::of_field(&expr.to_field(self.schema)?.1).to_string();
                let name = lit(if self.mark(&expr) == Some(Mark::Jsonb) { "jsonb" } else { &name });
                // Keep an aggregate argument in the plan, so that the statement still returns one row for each group.
                if find_aggregate_exprs([&expr]).is_empty() {
                    name
                } else {
                    when(expr.is_null(), name.clone()).otherwise(name)?
                }
            }
            // The operand of a cast to `numeric(p, s)` becomes a decimal first, and is then rounded to the scale.
            "digits" if from.is_floating() || text(&expr).is_some() => self.cast(expr, Scalar::Numeric.into())?,
            _ => expr,
        })
    }
}
