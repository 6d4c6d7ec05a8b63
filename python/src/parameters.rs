//! Converts Python values to query parameters.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, IntervalMonthDayNano};
use datafusion::common::{ParamValues, Result, ScalarValue};
use datafusion::logical_expr::type_coercion::binary::type_union_resolution;
use datafusion::prelude::DataFrame;
use datafusion::sql::sqlparser::parser::ParserError;
use flightcache_dialect::Text;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyFloat, PyInt, PyMapping, PyMemoryView, PyString};

const MICROSECONDS: i64 = 1_000_000;
/// Python's ordinal of the Unix epoch, `date(1970, 1, 1).toordinal()`.
const EPOCH_ORDINAL: i32 = 719_163;
const MAX_DECIMAL_DIGITS: usize = 38;
/// Maximum nesting depth of lists. Without a limit, a list that contains itself would overflow the stack.
const MAX_NESTING: usize = 32;

/// Positional values for `$1`, `$2` and so on, or named values for `$name`.
pub(crate) struct Parameters {
    names: Option<Vec<String>>,
    values: Vec<ScalarValue>,
}

impl Parameters {
    /// Converts a mapping to named parameters, and any other iterable to positional parameters.
    pub(crate) fn of(given: &Bound<'_, PyAny>) -> PyResult<Self> {
        if given.is_instance_of::<PyString>() {
            return Err(PyTypeError::new_err("parameters are a list or a dictionary, not a string"));
        }
        let (names, values) = match given.cast::<PyMapping>() {
            Ok(named) => (Some(named.keys()?.extract()?), named.values()?.into_any()),
            Err(_) => (None, given.clone()),
        };
        Ok(Self { names, values: values.try_iter()?.map(|value| scalar(&value?, 0)).collect::<PyResult<_>>()? })
    }

    /// Binds the values to a query's placeholders, as the server does.
    pub(crate) fn bind(self, query: DataFrame, text: &Text) -> Result<DataFrame> {
        let values: ParamValues = match self.names {
            Some(names) => names.into_iter().zip(self.values).collect::<Vec<_>>().into(),
            None => self.values.into(),
        };
        flightcache_dialect::parameters::check_value_count(&text.tokens().map_err(ParserError::from)?, &values)?;
        let (state, plan) = query.into_parts();
        Ok(DataFrame::new(state, flightcache_dialect::parameters::bind(plan, Some(&values))?.plan))
    }

    /// Returns the values as the one-row batch that the server expects, or `None` if there are no values.
    pub(crate) fn to_row(&self) -> PyResult<Option<RecordBatch>> {
        let name = |at: usize| self.names.as_ref().map_or_else(|| format!("${}", at + 1), |names| format!("${}", names[at]));
        let columns = self.values.iter().enumerate().map(|(at, value)| Ok((name(at), value.to_array().map_err(invalid)?, true)));
        let columns = columns.collect::<PyResult<Vec<_>>>()?;
        (!columns.is_empty()).then(|| RecordBatch::try_from_iter_with_nullable(columns).map_err(invalid)).transpose()
    }
}

fn invalid(error: impl std::fmt::Display) -> PyErr {
    PyValueError::new_err(format!("a parameter cannot be converted: {error}"))
}

/// Returns whether `value` is an instance of `module.class`. The module is not imported, because no instance can exist unless it
/// is already loaded.
pub(crate) fn is_a(value: &Bound<'_, PyAny>, module: &str, class: &str) -> PyResult<bool> {
    let module = value.py().import("sys")?.getattr("modules")?.get_item(module);
    module.and_then(|module| module.getattr(class)).map_or(Ok(false), |class| value.is_instance(&class))
}

fn scalar(value: &Bound<'_, PyAny>, depth: usize) -> PyResult<ScalarValue> {
    if depth > MAX_NESTING {
        return Err(invalid(format!("its lists are nested more than {MAX_NESTING} deep")));
    }
    let is_missing = || PyResult::Ok(matches!(&*value.get_type().name()?.to_cow()?, "NaTType" | "NAType" | "MaskedConstant"));
    // The order of the checks matters, because a `bool` is also an `int`, and a `datetime` is also a `date`.
    Ok(if value.is_none() || is_missing()? {
        ScalarValue::Null
    } else if value.is_instance_of::<PyBool>() {
        ScalarValue::Boolean(Some(value.extract()?))
    } else if value.is_instance_of::<PyInt>() {
        match value.extract() {
            Ok(number) => ScalarValue::Int64(Some(number)),
            Err(_) => decimal(&value.str()?.to_cow()?)?,
        }
    } else if value.is_instance_of::<PyFloat>() {
        ScalarValue::Float64(Some(value.extract()?))
    } else if value.is_instance_of::<PyString>() {
        ScalarValue::Utf8(Some(value.extract()?))
    } else if value.is_instance_of::<PyBytes>() || value.is_instance_of::<PyByteArray>() || value.is_instance_of::<PyMemoryView>()
    {
        ScalarValue::Binary(Some(value.py().get_type::<PyBytes>().call1((value,))?.extract()?))
    } else if is_a(value, "datetime", "datetime")? {
        timestamp(value)?
    } else if is_a(value, "datetime", "date")? {
        ScalarValue::Date32(Some(days(value)?))
    } else if is_a(value, "datetime", "time")? && value.getattr("tzinfo")?.is_none() {
        ScalarValue::Time64Microsecond(Some(microsecond_of_day(value)?))
    } else if is_a(value, "datetime", "timedelta")? {
        interval(value)?
    } else if is_a(value, "decimal", "Decimal")? {
        decimal(&value.call_method1("__format__", ("f",))?.extract::<String>()?)?
    } else if is_a(value, "uuid", "UUID")? {
        ScalarValue::Utf8(Some(value.str()?.extract()?))
    } else if is_a(value, "numpy", "generic")? {
        of_numpy(value)?
    } else if is_a(value, "numpy", "ndarray")? && part(value, "ndim")? == 0 {
        // An array without dimensions holds one scalar.
        scalar(&value.get_item(())?, depth + 1)?
    } else if let Ok(number) = value.extract::<i64>() {
        // An object with `__index__` is an integer even if it also has `__len__`, as the tensors of other libraries do.
        ScalarValue::Int64(Some(number))
    } else if value.hasattr("__len__")? && value.cast::<PyMapping>().is_err() && !value.hasattr("columns")? {
        list(value, depth + 1)?
    } else {
        return Err(refused(value));
    })
}

fn refused(value: &Bound<'_, PyAny>) -> PyErr {
    value.get_type().name().map_or_else(|error| error, |name| PyTypeError::new_err(format!("this {name} cannot be a parameter")))
}

/// Converts a numpy scalar through its Python equivalent. Nanosecond times are converted directly, because Python's types lack
/// that precision.
fn of_numpy(value: &Bound<'_, PyAny>) -> PyResult<ScalarValue> {
    let item = value.call_method0("item")?;
    match (value.getattr("dtype")?.getattr("name")?.extract::<String>()?.as_str(), item.extract::<i64>()) {
        ("datetime64[ns]", Ok(at)) => Ok(ScalarValue::TimestampNanosecond(Some(at), None)),
        ("timedelta64[ns]", Ok(span)) => Ok(ScalarValue::IntervalMonthDayNano(Some(IntervalMonthDayNano::new(0, 0, span)))),
        // For a numpy time value that Python's types cannot represent, `item()` returns a plain integer. Reject it instead of
        // binding it as a number.
        (name, Ok(_)) if name.contains("64[") || name == "timedelta64" => Err(refused(value)),
        _ if is_a(&item, "numpy", "generic")? => Err(refused(value)),
        _ => scalar(&item, 0),
    }
}

fn list(value: &Bound<'_, PyAny>, depth: usize) -> PyResult<ScalarValue> {
    let items = value.try_iter()?.map(|item| scalar(&item?, depth)).collect::<PyResult<Vec<_>>>()?;
    let mut types: Vec<DataType> = items.iter().map(ScalarValue::data_type).filter(|data_type| !data_type.is_null()).collect();
    types.dedup();
    // Lists that mix text with other types are rejected, because DataFusion would coerce the text to numbers.
    let is_text = |data_type: &DataType| *data_type == DataType::Utf8;
    let is_mixed = types.iter().any(is_text) && !types.iter().all(is_text);
    let common = if types.is_empty() { Some(DataType::Null) } else { type_union_resolution(&types).filter(|_| !is_mixed) };
    let common = common.ok_or_else(|| PyTypeError::new_err("the items of a list have no common type"))?;
    let items = items.iter().map(|item| item.cast_to(&common).map_err(invalid)).collect::<PyResult<Vec<_>>>()?;
    Ok(ScalarValue::List(ScalarValue::new_list_nullable(&items, &common)))
}

fn part(value: &Bound<'_, PyAny>, name: &str) -> PyResult<i64> {
    value.getattr(name)?.extract()
}

fn days(value: &Bound<'_, PyAny>) -> PyResult<i32> {
    Ok(value.call_method0("toordinal")?.extract::<i32>()? - EPOCH_ORDINAL)
}

fn microsecond_of_day(value: &Bound<'_, PyAny>) -> PyResult<i64> {
    let seconds = (part(value, "hour")? * 60 + part(value, "minute")?) * 60 + part(value, "second")?;
    Ok(seconds * MICROSECONDS + part(value, "microsecond")?)
}

/// Converts a `datetime`. The result is in UTC if the value has a time zone, and in nanoseconds if it is a pandas value with
/// nonzero nanoseconds.
fn timestamp(value: &Bound<'_, PyAny>) -> PyResult<ScalarValue> {
    let has_zone = !value.getattr("tzinfo")?.is_none();
    let utc = value.py().import("datetime")?.getattr("timezone")?.getattr("utc")?;
    let value = if has_zone { value.call_method1("astimezone", (utc,))? } else { value.clone() };
    let at = i64::from(days(&value)?) * 86_400 * MICROSECONDS + microsecond_of_day(&value)?;
    let zone = has_zone.then(|| Arc::from("UTC"));
    Ok(match part(&value, "nanosecond").unwrap_or(0) {
        0 => ScalarValue::TimestampMicrosecond(Some(at), zone),
        nanoseconds => {
            let at = i64::try_from(i128::from(at) * 1_000 + i128::from(nanoseconds)).map_err(invalid)?;
            ScalarValue::TimestampNanosecond(Some(at), zone)
        }
    })
}

/// Converts a `timedelta` to an interval whose days and time have the same sign. Python stores -1 hour as -1 day plus 23 hours,
/// which gives another result across a clock change. A pandas `Timedelta` gets no days, because it stands for elapsed time.
fn interval(value: &Bound<'_, PyAny>) -> PyResult<ScalarValue> {
    const DAY: i128 = 86_400 * 1_000_000_000;
    let of_pandas = part(value, "nanoseconds").ok();
    let within_day = (part(value, "seconds")? * MICROSECONDS + part(value, "microseconds")?) * 1_000 + of_pandas.unwrap_or(0);
    let total = i128::from(part(value, "days")?) * DAY + i128::from(within_day);
    let days = if of_pandas.is_some() { 0 } else { total / DAY };
    let span = IntervalMonthDayNano::new(0, days.try_into().map_err(invalid)?, (total - days * DAY).try_into().map_err(invalid)?);
    Ok(ScalarValue::IntervalMonthDayNano(Some(span)))
}

fn decimal(text: &str) -> PyResult<ScalarValue> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = format!("{whole}{fraction}");
    let too_long = || PyValueError::new_err(format!("{text} is no number of at most {MAX_DECIMAL_DIGITS} digits"));
    let precision = digits.trim_start_matches('-').len();
    let number: i128 = digits.parse().ok().filter(|_| precision <= MAX_DECIMAL_DIGITS).ok_or_else(too_long)?;
    Ok(ScalarValue::Decimal128(Some(number), precision.max(1) as u8, fraction.len() as i8))
}
