//! Internal SQL functions that give `PostgreSQL`'s results where `DataFusion`'s functions differ. They are hidden from users, and
//! registered on every node.

use std::fmt;
use std::sync::{Arc, LazyLock};

use arrow::array::{ArrayRef, AsArray as _, IntervalMonthDayNanoArray, ListBuilder, StringArray, StringBuilder, new_empty_array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, FieldRef, Float64Type};
use datafusion::common::{Result, ScalarValue, exec_datafusion_err, exec_err, internal_err};
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::{
    ColumnarValue, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, TypeSignature, Volatility,
};
use flightcache_datafusion::calendar::scale_interval;
use flightcache_frontend::error::{Because as _, Cause};

use crate::catalog::oid_of_function;
use crate::names::{quote_literal, quote_name, split_names};
use crate::patterns;
use crate::types::{INTERVAL, Scalar, Type};
use crate::values::{self, Column, IntervalStyle, Numbers, Value};

type Compute = dyn Fn(&[ArrayRef], &[FieldRef]) -> Result<ArrayRef> + Send + Sync;

/// The SQL function `_pg_convert(value, NULL of the target type, zone[, reading])`, which casts a value by formatting and parsing
/// it. [`first_argument`] explains the last argument.
pub(crate) static CONVERT: LazyLock<ScalarUDF> = LazyLock::new(|| function("_pg_convert", None, Volatility::Immutable, convert));
/// The SQL function `_pg_to_json(value, NULL::json, zone[, reading])`, which encodes a value as `PostgreSQL`'s `to_json` does.
pub(crate) static TO_JSON: LazyLock<ScalarUDF> = LazyLock::new(|| function("_pg_to_json", None, Volatility::Immutable, to_json));
/// The SQL function `_pg_scale(interval, factor, divisor)`, which multiplies an interval by `factor / divisor`.
pub(crate) static SCALE: LazyLock<ScalarUDF> =
    LazyLock::new(|| function("_pg_scale", Some(INTERVAL), Volatility::Immutable, scale));
/// The SQL function `_pg_function_oid(regproc)`, which returns a function's OID as text.
pub(crate) static FUNCTION_OID: LazyLock<ScalarUDF> = LazyLock::new(|| {
    text_function("_pg_function_oid", Volatility::Immutable, |name| Ok(name[0].map(|name| oid_of_function(name).to_string())))
});

type OfTexts = fn(&[Option<&str>]) -> Result<Option<String>>;

const TEXT_FUNCTIONS: [(&str, OfTexts); 13] = [
    ("_pg_bit64", |arguments| arguments[0].map(bit64).transpose()),
    ("_pg_size_pretty", |arguments| Ok(arguments[0].and_then(|bytes| bytes.parse().ok()).map(size_pretty))),
    ("_pg_quote_ident", |arguments| Ok(arguments[0].map(quote_name))),
    ("_pg_quote_literal", |arguments| Ok(arguments[0].map(quote_literal))),
    ("_pg_format", format),
    ("_pg_like_escape", |arguments| Ok(arguments[0].zip(arguments.get(1).copied().flatten()).map(patterns::like))),
    ("_pg_regex", |arguments| Ok(arguments[0].map(patterns::regex))),
    ("_pg_similar", |arguments| Ok(arguments[0].map(patterns::similar))),
    ("_pg_replacement", |arguments| Ok(arguments[0].map(patterns::replacement))),
    ("_pg_base64", |arguments| Ok(arguments[0].map(base64))),
    ("_pg_format_type", |arguments| Ok(arguments[0].map(|oid| format_type(oid, arguments.get(1).copied().flatten())))),
    ("_pg_to_regtype", |arguments| Ok(arguments[0].and_then(type_oid))),
    ("_pg_regtype", |arguments| {
        arguments[0]
            .map(|name| {
                type_oid(name)
                    .ok_or_else(|| exec_datafusion_err!("type \"{name:.100}\" does not exist").because(Cause::UnknownObject))
            })
            .transpose()
    }),
];

/// Implements `text::bit(64)::bigint` for hexadecimal text such as `x1f`. The digits are padded with zeros or truncated on the
/// right.
fn bit64(text: &str) -> Result<String> {
    let digits = text.strip_prefix(['x', 'X']).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
    let bits = digits.and_then(|digits| u64::from_str_radix(&format!("{digits:0<16.16}"), 16).ok());
    let invalid = || exec_datafusion_err!("bit(64) takes only x and hexadecimal digits, not \"{text:.100}\"");
    Ok(bits.ok_or_else(invalid).because(Cause::InvalidText)?.cast_signed().to_string())
}

/// Registers the internal functions of the `PostgreSQL` dialect in a session.
pub fn register(state: &mut SessionState) -> Result<()> {
    let of_texts = TEXT_FUNCTIONS.map(|(name, compute)| text_function(name, Volatility::Immutable, compute));
    let lists = [
        list_function("_pg_regexp_match", patterns::groups),
        function(
            "_pg_regexp_matches",
            Some(DataType::new_list(DataType::new_list(DataType::Utf8, true), true)),
            Volatility::Immutable,
            all_matches,
        ),
        list_function("_pg_parse_ident", |arguments, (): &mut ()| {
            Ok(arguments[0].map(|name| split_names(name, '.').into_iter().map(Some).collect()))
        }),
    ];
    state.register_udf(Arc::new(function(
        "_pg_overlaps",
        Some(DataType::Boolean),
        Volatility::Immutable,
        crate::planner::overlaps,
    )))?;
    for function in [&CONVERT, &TO_JSON, &SCALE, &FUNCTION_OID]
        .map(|function| ScalarUDF::clone(function))
        .into_iter()
        .chain(of_texts)
        .chain(lists)
    {
        state.register_udf(Arc::new(function))?;
    }
    Ok(())
}

/// Creates a SQL function that casts its one or more arguments to text, and calls `compute` for each row to produce text.
pub fn text_function(
    name: &'static str,
    volatility: Volatility,
    compute: impl Fn(&[Option<&str>]) -> Result<Option<String>> + Send + Sync + 'static,
) -> ScalarUDF {
    function(name, Some(DataType::Utf8), volatility, move |arguments, _| {
        Ok(Arc::new(StringArray::from(for_rows(arguments, &compute)?)))
    })
}

type ListOfTexts<Kept> = fn(&[Option<&str>], &mut Kept) -> Result<Option<Vec<Option<String>>>>;

/// Creates a SQL function that casts its arguments to text, and returns a list of strings. `compute` may keep state of type
/// `Kept` between the rows of a batch.
fn list_function<Kept: Default + 'static>(name: &'static str, compute: ListOfTexts<Kept>) -> ScalarUDF {
    function(name, Some(DataType::new_list(DataType::Utf8, true)), Volatility::Immutable, move |arguments, _| {
        let mut kept = Kept::default();
        let mut lists = ListBuilder::new(StringBuilder::new());
        lists.extend(for_rows(arguments, |row| compute(row, &mut kept))?);
        Ok(Arc::new(lists.finish()))
    })
}

fn all_matches(arguments: &[ArrayRef], _: &[FieldRef]) -> Result<ArrayRef> {
    let mut last = None;
    let mut size = 0;
    let mut lists = ListBuilder::new(ListBuilder::new(StringBuilder::new()));
    for_rows(arguments, |row| {
        let matches = patterns::matches(row, &mut last)?;
        // The builders would panic when their offsets overflow.
        size += matches.iter().flatten().map(|group| 1 + group.as_ref().map_or(0, String::len)).sum::<usize>();
        i32::try_from(size).map_err(|_| exec_datafusion_err!("regexp_matches would return more than 2 GiB for one batch"))?;
        lists.append_value(matches.into_iter().map(Some));
        Ok(())
    })?;
    Ok(Arc::new(lists.finish()))
}

fn for_rows<T>(arguments: &[ArrayRef], mut compute: impl FnMut(&[Option<&str>]) -> Result<T>) -> Result<Vec<T>> {
    let texts = arguments.iter().map(|argument| Ok(cast(argument, &DataType::Utf8)?)).collect::<Result<Vec<_>>>()?;
    let mut columns: Vec<_> = texts.iter().map(|texts| texts.as_string::<i32>().iter()).collect();
    (0..texts[0].len()).map(|_| compute(&columns.iter_mut().map(|texts| texts.next().flatten()).collect::<Vec<_>>())).collect()
}

fn function(
    name: &'static str,
    returns: Option<DataType>,
    volatility: Volatility,
    compute: impl Fn(&[ArrayRef], &[FieldRef]) -> Result<ArrayRef> + Send + Sync + 'static,
) -> ScalarUDF {
    let signature = match returns {
        None => Signature::one_of(vec![TypeSignature::Any(3), TypeSignature::Any(4)], volatility),
        Some(INTERVAL) => Signature::any(3, volatility),
        Some(_) => Signature::variadic_any(volatility),
    };
    ScalarUDF::new_from_impl(Kernel { name, signature, returns, compute: Arc::new(compute) })
}

struct Kernel {
    name: &'static str,
    signature: Signature,
    /// The return type, or `None` if the function returns the type of its second argument.
    returns: Option<DataType>,
    compute: Arc<Compute>,
}

impl fmt::Debug for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

flightcache_dialect::identified_by!(Kernel, |kernel| kernel.name);

impl ScalarUDFImpl for Kernel {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.returns.as_ref().or(types.get(1)).cloned().map_or_else(|| internal_err!("{} lacks its type", self.name), Ok)
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs) -> Result<FieldRef> {
        let types: Vec<DataType> = call.arg_fields.iter().map(|field| field.data_type().clone()).collect();
        let metadata = call.arg_fields.get(1).filter(|_| self.returns.is_none()).map(|field| field.metadata().clone());
        Ok(Arc::new(Field::new(self.name, self.return_type(&types)?, true).with_metadata(metadata.unwrap_or_default())))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let arguments = call.args.iter().map(|argument| argument.to_array(call.number_rows)).collect::<Result<Vec<_>>>()?;
        if call.number_rows == 0 {
            return Ok(ColumnarValue::Array(new_empty_array(call.return_type())));
        }
        (self.compute)(&arguments, &call.arg_fields).map(ColumnarValue::Array)
    }
}

/// Returns the first argument as a column, and the time zone that the third argument names. The column formats its timestamps in
/// that zone.
///
/// The optional fourth argument is an interval style, the least number of decimal places to show, or the type name `uuid`. The
/// plan must state the last two explicitly, because the optimizer and other nodes drop the metadata of a computed value.
fn first_argument(arguments: &[ArrayRef], fields: &[FieldRef]) -> Result<(Column, Arc<str>)> {
    let text = |argument: &ArrayRef| ScalarValue::try_from_array(argument, 0).map(|value| value.to_string());
    let zone: Arc<str> = text(&arguments[2])?.into();
    let reading = arguments.get(3).map(text).transpose()?.unwrap_or_default();
    let mut column = match Type::of_name(&reading).map(|named| named.field(&zone)) {
        Some(field) => Column::new(&field, &cast(&arguments[0], field.data_type())?, None)?,
        None => Column::new(&fields[0], &arguments[0], Some(zone.parse()?))?,
    };
    column.set_interval_style(IntervalStyle::of_setting(&reading));
    column.shown_places = reading.parse().ok();
    Ok((column, zone))
}

fn convert(arguments: &[ArrayRef], fields: &[FieldRef]) -> Result<ArrayRef> {
    let (column, zone) = first_argument(arguments, fields)?;
    let from = Type::of_field(&fields[0]);
    let to = Type::of_field(&fields[1]);
    let texts = (0..arguments[0].len()).map(|row| match column.value(row) {
        // A cast to `numeric` keeps 6 significant digits of a `real`, and 15 of a double.
        Value::Float4(number) if to.scalar == Scalar::Numeric => Some(format!("{number:.5e}")),
        Value::Float8(number) if to.scalar == Scalar::Numeric => Some(format!("{number:.14e}")),
        value => value.text(from).map(|text| String::from_utf8_lossy(&text).into_owned()),
    });
    if to.is_text() || to == Scalar::Numeric.into() {
        let strict = arrow::compute::CastOptions { safe: false, ..Default::default() };
        let texts = texts.map(|text| if to.is_text() { text } else { text.map(|text| without_exponent(text, &zone)) });
        return Ok(arrow::compute::cast_with_options(&texts.collect::<StringArray>(), fields[1].data_type(), &strict)?);
    }
    let parse = |text: Option<String>| {
        text.map_or(Ok(ScalarValue::Null), |text| values::parse(&text, to, &zone))?.cast_to(fields[1].data_type())
    };
    ScalarValue::iter_to_array(texts.map(parse).collect::<Result<Vec<_>>>()?)
}

/// Rewrites a number such as `1.5e3` in plain digits, because Arrow's cast from text to decimal does not accept an exponent.
fn without_exponent(text: String, zone: &Arc<str>) -> String {
    let plain = match values::parse(&text, Scalar::Numeric.into(), zone) {
        Ok(ScalarValue::Decimal128(Some(digits), _, scale)) => Value::Numeric(arrow::datatypes::i256::from_i128(digits), scale),
        Ok(ScalarValue::Decimal256(Some(digits), _, scale)) => Value::Numeric(digits, scale),
        _ if text.parse::<f64>().is_ok_and(|number| number.abs() < 1e-40) => Value::Int(0),
        _ => return text,
    };
    String::from_utf8(plain.text(Scalar::Numeric.into()).unwrap_or_default()).unwrap_or(text)
}

fn to_json(arguments: &[ArrayRef], fields: &[FieldRef]) -> Result<ArrayRef> {
    let (column, _) = first_argument(arguments, fields)?;
    let json = |row| {
        let value = Some(column.value(row)).filter(|value| !matches!(value, Value::Null))?;
        let mut text = Vec::new();
        value.write_json(Numbers::Plain, &mut text);
        String::from_utf8(text).ok()
    };
    Ok(Arc::new((0..arguments[0].len()).map(json).collect::<StringArray>()))
}

fn scale(arguments: &[ArrayRef], fields: &[FieldRef]) -> Result<ArrayRef> {
    let intervals = Column::new(&fields[0], &arguments[0], None)?;
    let factors = cast(&arguments[1], &DataType::Float64)?;
    let divisors = cast(&arguments[2], &DataType::Float64)?;
    let numbers = factors.as_primitive::<Float64Type>().iter().zip(divisors.as_primitive::<Float64Type>());
    let scaled = numbers.enumerate().map(|(row, numbers)| match (intervals.value(row), numbers) {
        (Value::Interval(interval, _), (Some(factor), Some(divisor))) => {
            scale_interval([interval.months, interval.days, interval.nanoseconds], factor, divisor).map(Some)
        }
        _ => Ok(None),
    });
    Ok(Arc::new(scaled.collect::<Result<IntervalMonthDayNanoArray>>()?))
}

/// Implements `PostgreSQL`'s `format`, with the specifiers `%s`, `%I`, `%L` and `%%`.
fn format(arguments: &[Option<&str>]) -> Result<Option<String>> {
    let Some(mut rest) = arguments[0] else { return Ok(None) };
    let mut arguments = arguments[1..].iter();
    let mut text = String::new();
    while let Some((plain, field)) = rest.split_once('%') {
        text.push_str(plain);
        let mut next = || arguments.next().ok_or_else(|| exec_datafusion_err!("too few arguments for format()"));
        match field.chars().next() {
            Some('%') => text.push('%'),
            Some('s') => text.push_str(next()?.unwrap_or_default()),
            Some('L') => text.push_str(&next()?.map_or_else(|| "NULL".to_owned(), quote_literal)),
            Some('I') => text.push_str(&quote_name(next()?.ok_or_else(|| exec_datafusion_err!("NULL is no name for format()"))?)),
            _ => return exec_err!("format() takes %s, %I, %L and %%, without positions or widths"),
        }
        rest = &field[1..];
    }
    Ok(Some(text + rest))
}

/// Converts `DataFusion`'s Base64 output to `PostgreSQL`'s, by adding the padding and a line break after every 76 characters.
fn base64(unpadded: &str) -> String {
    let mut bytes = unpadded.as_bytes().to_vec();
    bytes.resize(bytes.len().next_multiple_of(4), b'=');
    bytes.chunks(76).map(String::from_utf8_lossy).collect::<Vec<_>>().join("\n")
}

fn format_type(oid: &str, modifier: Option<&str>) -> String {
    let Some(known) = oid.parse().ok().and_then(Type::of_oid) else { return if oid == "0" { "-" } else { "???" }.to_owned() };
    match modifier.and_then(|modifier| known.digits(modifier.parse().ok()?)) {
        Some((precision, scale)) => known.to_string().replace("numeric", &format!("numeric({precision},{scale})")),
        None => known.to_string(),
    }
}

fn type_oid(name: &str) -> Option<String> {
    let oid = Type::of_name(name.to_ascii_lowercase().trim_start_matches("pg_catalog.")).map(Type::oid);
    oid.or_else(|| name.parse().ok()).map(|oid| oid.to_string())
}

/// Implements `pg_size_pretty`, which formats a size in the smallest unit that gives a number below 10,240.
fn size_pretty(bytes: i64) -> String {
    let units = ["bytes", "kB", "MB", "GB", "TB", "PB"].into_iter().zip(0..);
    let mut sizes = units.map(|(unit, power)| ((bytes as f64 / 1024_f64.powi(power)).round(), unit));
    sizes.find(|(size, _)| size.abs() < 10_240.0).map_or_default(|(size, unit)| format!("{size} {unit}"))
}
