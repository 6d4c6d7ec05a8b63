//! Casts that depend on a time zone: between instants (timestamps with a zone) and local times, dates or text.

use std::sync::{Arc, LazyLock};

use arrow::array::timezone::Tz;
use arrow::array::{Array as _, ArrayRef, Int64Array, StringArray};
use arrow::compute::kernels::cast_utils::string_to_datetime;
use arrow::datatypes::{DataType, Field, FieldRef, TimeUnit};
use chrono::{NaiveDateTime, TimeDelta, Timelike as _, Utc};
use datafusion::common::{Result, ScalarValue, exec_datafusion_err, plan_err};
use datafusion::logical_expr::interval_arithmetic::Interval;
use datafusion::logical_expr::preimage::PreimageResult;
use datafusion::logical_expr::scalar_doc_sections::DOC_SECTION_OTHER;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{
    ColumnarValue, Documentation, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, lit,
};
use flightcache_datafusion::calendar::offset_of_abbreviation;
use flightcache_frontend::error::{Because as _, Cause};

use super::super::moments::{Moment, Moments, tick_ns};
use super::clock::{from_nanoseconds, is_steady, nanoseconds, offset_at, ticks, to_utc};
use super::parse_zone;
use crate::arguments::{Texts, cast};
use crate::forms::plain;
use crate::function::documentation;
use crate::type_names::type_name;

const NAME: &str = "cast_in_zone";

pub(crate) static FUNCTION: LazyLock<Arc<ScalarUDF>> = LazyLock::new(|| {
    let description = "Casts a value to an Arrow type, as a session in that time zone does.";
    let documentation = documentation(DOC_SECTION_OTHER, NAME, "value, 'type', 'zone', is_try", description);
    Arc::new(CastInZone { signature: Signature::any(4, Volatility::Immutable), documentation }.into())
});

/// Builds a call of `cast_in_zone`. The target type is passed as a string rather than as a typed literal, because literals that
/// differ only in their zone compare as equal, and the optimizer would merge the calls.
pub(super) fn call(value: Expr, to: &DataType, zone: &str, is_try: bool) -> Expr {
    FUNCTION.call(vec![value, lit(to.to_string()), lit(zone), lit(is_try)])
}

fn named_type(name: Option<&ScalarValue>) -> Result<DataType> {
    let Some(name) = name.and_then(|name| name.try_as_str()?) else { return plan_err!("the type of {NAME} must be a constant") };
    Ok(name.parse()?)
}

pub(super) fn is_instant(data_type: &DataType) -> bool {
    matches!(plain(data_type), DataType::Timestamp(_, Some(_)))
}

/// Returns whether a type is a date, or a timestamp without a time zone.
pub(super) fn is_local(data_type: &DataType) -> bool {
    matches!(plain(data_type), DataType::Timestamp(_, None) | DataType::Date32 | DataType::Date64)
}

pub(super) fn depends_on_zone(from: &DataType, to: &DataType) -> bool {
    let shows_local_time = |of: &DataType| is_local(of) || plain(of).is_string();
    (is_instant(from) && (shows_local_time(to) || matches!(to, DataType::Time32(_) | DataType::Time64(_))))
        || (is_instant(to) && shows_local_time(from))
}

/// Casts `values` using the time zone `zone`. Returns `None` if a cast between the two types does not depend on a time zone.
pub fn cast_in_zone(values: &ArrayRef, to: &DataType, zone: &str) -> Result<Option<ArrayRef>> {
    depends_on_zone(values.data_type(), to).then(|| convert(values, to, zone, false)).transpose()
}

/// Casts `values` using the time zone `zone_name`. If `is_try` is set, a value that cannot be converted becomes NULL.
pub(super) fn convert(values: &ArrayRef, to: &DataType, zone_name: &str, is_try: bool) -> Result<ArrayRef> {
    let zone = parse_zone(zone_name)?;
    let from = plain(values.data_type());
    let rows = 0..values.len();
    // The result is first computed in this timestamp type, and Arrow then casts it to the target type.
    let counted = match (plain(to), from) {
        (to @ DataType::Timestamp(..), _) => to.clone(),
        (_, DataType::Timestamp(unit, _)) => DataType::Timestamp(*unit, None),
        _ => return cast(values, to),
    };
    let tick_ns = tick_ns(&counted)?;
    let count = |time: Option<NaiveDateTime>, shown: &dyn std::fmt::Display| match time.and_then(|time| ticks(time, tick_ns)) {
        None if !is_try => {
            Err(exec_datafusion_err!("'{shown:.100}' cannot be cast to {}", type_name(to)).because(Cause::InvalidTime))
        }
        ticks => Ok(ticks),
    };
    let counts: Result<Int64Array> = if from.is_string() {
        let texts = Texts::new(values)?;
        let time = |text| {
            let (local, own_zone) = parse(text)?;
            // Round to the nearest tick.
            let local = local.checked_add_signed(TimeDelta::nanoseconds(tick_ns / 2))?;
            if is_instant(to) { to_utc(own_zone.unwrap_or(zone), local, None) } else { Some(local) }
        };
        rows.map(|row| texts.get(row).map_or(Ok(None), |text| count(time(text), &text))).collect()
    } else if depends_on_zone(from, to) {
        let readable = match from {
            DataType::Timestamp(unit, label) => DataType::Timestamp(*unit, label.as_ref().map(|_| zone_name.into())),
            _ => DataType::Date32,
        };
        let times = Moments::new(&cast(values, &readable)?)?;
        if plain(to).is_string() {
            return cast(&rows.map(|row| Ok(times.get(row)?.map(text))).collect::<Result<StringArray>>()?, to);
        }
        let time = |local| if is_instant(to) { to_utc(zone, local, None) } else { Some(local) };
        rows.map(|row| times.get(row)?.map_or(Ok(None), |moment| count(time(moment.local), &moment.local))).collect()
    } else {
        return cast(values, to);
    };
    cast(&cast(&counts?, &counted)?, to)
}

/// Parses a timestamp into its local time and, if the text has one, its offset or time zone.
pub(super) fn parse(text: &str) -> Option<(NaiveDateTime, Option<Tz>)> {
    const DATE_BYTES: usize = "2031-04-05".len();
    let text = text.trim();
    let time = text.get(DATE_BYTES..)?.trim_start_matches([' ', 'T', 't']);
    let (time, zone) = time.split_at(time.find(|letter| !matches!(letter, '0'..='9' | ':' | '.')).unwrap_or(time.len()));
    let rest = match time.len() {
        0 => "00:00:00",
        5 => ":00",
        _ => "",
    };
    let local = string_to_datetime(&Utc, &format!("{} {time}{rest}", &text[..DATE_BYTES])).ok()?.naive_utc();
    match zone.trim_start() {
        "" => Some((local, None)),
        zone => Some((local, Some(parse_zone(zone).ok().or_else(|| offset_of_abbreviation(zone)?.parse().ok())?))),
    }
}

/// Formats a timestamp with its offset as `PostgreSQL` does: `2031-04-05 12:00:00.5+05:45`.
fn text(moment: Moment<'_>) -> String {
    let fraction = format!(".{:09}", moment.local.nanosecond());
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    let sign = if moment.offset_seconds < 0 { '-' } else { '+' };
    let seconds = moment.offset_seconds.abs();
    let rest = format!(":{:02}:{:02}", seconds / 60 % 60, seconds % 60);
    format!("{}{fraction}{sign}{:02}{}", moment.local.format("%Y-%m-%d %H:%M:%S"), seconds / 3_600, rest.trim_end_matches(":00"))
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct CastInZone {
    signature: Signature,
    documentation: Documentation,
}

impl ScalarUDFImpl for CastInZone {
    fn name(&self) -> &'static str {
        NAME
    }

    /// Names the result column after the operand, as an ordinary cast does.
    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        Ok(args.first().map_or_default(|value| value.schema_name().to_string()))
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn documentation(&self) -> Option<&Documentation> {
        Some(&self.documentation)
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        named_type(None)
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs) -> Result<FieldRef> {
        let [value, _, _, _] = call.arg_fields else { return plan_err!("{NAME} takes four arguments") };
        let is_strict = matches!(call.scalar_arguments.get(3), Some(Some(ScalarValue::Boolean(Some(false)))));
        Ok(Arc::new(Field::new(NAME, named_type(call.scalar_arguments[1])?, value.is_nullable() || !is_strict)))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        use ColumnarValue::Scalar;
        let [value, _, Scalar(ScalarValue::Utf8(Some(zone))), Scalar(ScalarValue::Boolean(Some(is_try)))] = &call.args[..] else {
            return plan_err!("the last two arguments of {NAME} must be constants");
        };
        Ok(match value {
            ColumnarValue::Array(values) => convert(values, call.return_type(), zone, *is_try)?.into(),
            Scalar(value) => {
                ScalarValue::try_from_array(&convert(&value.to_array()?, call.return_type(), zone, *is_try)?, 0)?.into()
            }
        })
    }

    /// Converts a comparison of this cast with a constant into a range of the cast's operand, which scans can use for pruning.
    fn preimage(&self, args: &[Expr], constant: &Expr, context: &SimplifyContext) -> Result<PreimageResult> {
        let ([value, to, Expr::Literal(ScalarValue::Utf8(Some(zone)), _), _], Some(constant)) = (args, constant.as_literal())
        else {
            return Ok(PreimageResult::None);
        };
        let from = context.get_data_type(value)?;
        // Skip an operand that is itself a cast: the simplifier would remove that cast, and round the ends of the range.
        let is_comparable = named_type(to.as_literal())? == constant.data_type() && !matches!(value, Expr::Cast(_));
        Ok(match range(&from, constant, parse_zone(zone)?).filter(|_| is_comparable) {
            Some(range) => PreimageResult::Range { expr: value.clone(), interval: Box::new(range) },
            None => PreimageResult::None,
        })
    }
}

/// Returns the half-open range of values of type `from` that a cast in `zone` maps to `result`. Returns `None` near a change of
/// the zone's UTC offset.
fn range(from: &DataType, result: &ScalarValue, zone: Tz) -> Option<Interval> {
    let to = result.data_type();
    if !(is_instant(from) && is_local(&to) || is_local(from) && is_instant(&to)) {
        return None;
    }
    let from_ns = i128::from(tick_ns(from).ok()?);
    let start_ns = Moments::new(&result.to_array().ok()?).ok()?.instant_ns(0)?;
    let bound = |ns: i128| {
        let time = from_nanoseconds(ns)?;
        let utc = if is_instant(from) { to_utc(zone, time, None)? } else { time };
        let operand = if is_instant(from) { utc } else { utc.checked_add_signed(offset_at(zone, utc))? };
        let count = (nanoseconds(operand) + from_ns - 1).div_euclid(from_ns).try_into().ok()?;
        ScalarValue::Int64(Some(count)).cast_to(from).ok().filter(|_| is_steady(zone, utc))
    };
    Interval::try_new(bound(start_ns)?, bound(start_ns + i128::from(tick_ns(&to).ok()?))?).ok()
}

/// Returns the time unit for casting `from` to a timestamp with a zone without losing precision. Microseconds are preferred,
/// because nanosecond timestamps end in the year 2262.
pub(super) fn unit_for(from: &DataType) -> TimeUnit {
    match plain(from) {
        DataType::Timestamp(unit, _) => TimeUnit::Microsecond.max(*unit),
        text if text.is_string() => TimeUnit::Nanosecond,
        _ => TimeUnit::Microsecond,
    }
}
