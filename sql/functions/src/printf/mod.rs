//! `DuckDB`'s functions `printf`, which takes C's format strings, and `format`, which takes those of the `{fmt}` library.
//!
//! `pattern` parses each placeholder of a format string into a `Spec`, and `spec` formats a value according to it.

mod pattern;
mod spec;

use arrow::array::{ArrayRef, AsArray as _};
use arrow::datatypes::{DataType, Decimal128Type, Float64Type};
use chrono::Timelike as _;
use datafusion::common::{Result, exec_datafusion_err};

use self::pattern::Fields;
use self::spec::Value;
use crate::arguments::{Arguments, Texts, cast, position};
use crate::forms::Form::Computed;
use crate::forms::{Resolved, plain};
use crate::function::Function;
use crate::time::moments::{Moment, Moments};

pub(crate) const FUNCTIONS: &[Function] = &[
    Function::new(
        &["printf"],
        "'%s has %.2f', text, number or time, …",
        "The values in a pattern like C's.",
        &[Computed(resolve)],
    )
    .kernel(formatted),
    Function::new(
        &["format"],
        "'{} has {:.2f}', text, number or time, …",
        "The values in a pattern like Python's.",
        &[Computed(resolve)],
    )
    .kernel(formatted),
];

fn resolve(types: &[DataType]) -> Resolved {
    use DataType as T;
    let coerced = types.iter().map(|given| match plain(given) {
        T::Null => Some(T::Utf8),
        T::Date64 => Some(T::Date32),
        kept @ (T::Boolean | T::Date32 | T::Time32(_) | T::Time64(_) | T::Timestamp(..)) => Some(kept.clone()),
        other => (other.is_string() || other.is_numeric()).then(|| other.clone()),
    });
    let coerced: Vec<T> = coerced.collect::<Option<_>>()?;
    coerced.first()?.is_string().then_some((coerced, T::Utf8))
}

/// A function that returns an argument's value in the given row, or `None` for NULL.
type Reader = Box<dyn Fn(usize) -> Result<Option<Value>>>;

fn reader(array: &ArrayRef) -> Result<Reader> {
    Ok(match array.data_type().clone() {
        DataType::Boolean => {
            let values = array.as_boolean().clone();
            Box::new(move |row| Ok(position(&values, row).map(|at| Value::Boolean(values.value(at)))))
        }
        integer if integer.is_integer() => {
            let values = cast(array, &DataType::Decimal128(20, 0))?.as_primitive::<Decimal128Type>().clone();
            Box::new(move |row| Ok(position(&values, row).map(|at| Value::Integer(values.value(at)))))
        }
        number if number.is_numeric() => {
            let values = cast(array, &DataType::Float64)?.as_primitive::<Float64Type>().clone();
            Box::new(move |row| Ok(position(&values, row).map(|at| Value::Float(values.value(at)))))
        }
        time if time.is_temporal() => {
            let values = Moments::new(array)?;
            Box::new(move |row| Ok(values.get(row)?.map(|moment| Value::Text(time_text(moment, &time)))))
        }
        _ => {
            let values = Texts::new(array)?;
            Box::new(move |row| Ok(values.get(row).map(|text| Value::Text(text.to_owned()))))
        }
    })
}

/// Formats a timestamp like `2024-02-29 13:05:07.5+01`. The date, the time or the offset is omitted if `data_type` lacks it.
fn time_text(Moment { local, offset_seconds, zone }: Moment<'_>, data_type: &DataType) -> String {
    let fraction = format!(".{:09}", local.nanosecond());
    let time = format!("{}{}", local.format("%T"), fraction.trim_end_matches('0').trim_end_matches('.'));
    let minutes = offset_seconds.abs() / 60;
    let offset = zone.map(|_| format!("{}{:02}:{:02}", if offset_seconds < 0 { '-' } else { '+' }, minutes / 60, minutes % 60));
    match data_type {
        DataType::Date32 => local.date().to_string(),
        DataType::Timestamp(..) => format!("{} {time}{}", local.date(), offset.unwrap_or_default().trim_end_matches(":00")),
        _ => time,
    }
}

fn formatted(arguments: &Arguments) -> Result<ArrayRef> {
    let patterns = arguments.texts(0)?;
    let readers = (1..arguments.count()).map(|at| reader(arguments.array(at))).collect::<Result<Vec<_>>>()?;
    arguments.write(|row, text| {
        let values = readers.iter().map(|read| read(row)).collect::<Result<Option<Vec<Value>>>>()?;
        let (Some(pattern), Some(values)) = (patterns.get(row), values) else { return Ok(false) };
        let written = Fields::new(pattern, &values).write(arguments.name == "printf", text);
        written.map(|()| true).map_err(|cause| exec_datafusion_err!("{}: {cause}", arguments.name))
    })
}
