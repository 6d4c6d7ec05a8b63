//! The SQL functions that format and parse values by a pattern, such as `strftime`, `strptime` and `to_char`.

use arrow::array::{ArrayRef, AsArray as _, TimestampMicrosecondArray};
use arrow::datatypes::{DataType, Float64Type, TimeUnit};
use datafusion::common::{Result, ScalarValue, exec_err, not_impl_err};
use datafusion::functions::datetime::to_char as chrono_to_char;
use datafusion::logical_expr::simplify::ExprSimplifyResult;
use flightcache_frontend::error::{Because as _, Cause};

use super::number::NumberTemplate;
use super::{MAX_PATTERN_BYTES, Pattern, Style};
use crate::arguments::{Arguments, LastCompiled, Texts, cast, position};
use crate::forms::Form::{self, Of};
use crate::forms::Gives;
use crate::forms::Takes::{Interval, List, Moment, Number, Text, Time};
use crate::function::{Call, Function};
use crate::time::moments::Moments;
use crate::time::parts::by_day;

/// Maximum number of characters of a value that an error message quotes.
const MAX_EXCERPT_CHARS: usize = 100;

const TO_TEXT: &[Form] = &[
    Of(&[Moment, Text], Gives::Text),
    Of(&[Time, Text], Gives::Text),
    Of(&[Interval, Text], Gives::Text),
    Of(&[Number, Text], Gives::Text),
];
const FROM_TEXT: &[Form] = &[Of(&[Text, Text], Gives::Timestamp), Of(&[Text, List], Gives::Timestamp)];

pub(crate) const FUNCTIONS: &[Function] = &[
    Function::new(
        &["strftime"],
        "time, '%Y-%m-%d'",
        "A time as text, by DuckDB's patterns.",
        &[Of(&[Moment, Text], Gives::Text), Of(&[Text, Moment], Gives::Text)],
    )
    .rewrite(|call| by_day_if_enough(call, Style::DuckDb))
    .kernel(|arguments| write_times(arguments, usize::from(arguments.array(0).data_type().is_string()), Style::DuckDb)),
    Function::new(
        &["to_char"],
        "time or number, 'template'",
        "A value as text, by PostgreSQL's templates or % patterns.",
        TO_TEXT,
    )
    .rewrite(|call| by_day_if_enough(call, Style::PostgreSql))
    .kernel(to_char),
    // `date_format` is registered as an alias, so that its result columns keep the names of earlier releases.
    Function::new(&["time_format", "date_format"], "time, '%Y-%m-%d'", "A time as text, by % patterns.", TO_TEXT).kernel(to_char),
    Function::new(&["strptime"], "text, '%Y-%m-%d' or a list", "A timestamp from text, by DuckDB's patterns.", FROM_TEXT)
        .type_by_constants(zoned_if_read)
        .kernel(|arguments| read_times(arguments, |_| Style::DuckDb)),
    Function::new(
        &["try_strptime"],
        "text, '%Y-%m-%d' or a list",
        "Like strptime, with NULL for text that does not fit.",
        FROM_TEXT,
    )
    .type_by_constants(zoned_if_read)
    .kernel(|arguments| read_times(arguments, |_| Style::DuckDb)),
    Function::new(&["date_parse"], "text, '%Y-%m-%d %H:%i'", "A timestamp from text, by Athena's patterns.", FROM_TEXT)
        .kernel(|arguments| read_times(arguments, |_| Style::Athena)),
    PARSE_TIME,
];

/// The function `parse_time`. `to_date` and `to_timestamp` are rewritten to call it for a template such as `YYYY-MM-DD`.
pub(crate) const PARSE_TIME: Function = Function::new(
    &["parse_time"],
    "text, 'template'",
    "A timestamp from text, by PostgreSQL's templates or % patterns.",
    FROM_TEXT,
)
.kernel(|arguments| read_times(arguments, |text| if text.contains('%') { Style::DuckDb } else { Style::PostgreSql }));

fn by_day_if_enough(call: Call<'_>, style: Style) -> Result<ExprSimplifyResult> {
    let is_of_date = |text: &str| super::grain::clock_parts(style, text).is_some_and(<[_]>::is_empty);
    if call.text(1).is_some_and(is_of_date) { by_day(call) } else { call.keep() }
}

fn zoned_if_read(constants: &[Option<&ScalarValue>]) -> Option<DataType> {
    let pattern = (*constants.get(1)?)?.try_as_str()??;
    (pattern.contains("%z") || pattern.contains("%Z")).then(|| DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())))
}

/// Formats each row's time by its pattern. `at` is the index of the time argument, 0 or 1, and the other argument is the pattern.
fn write_times(arguments: &Arguments, at: usize, style: Style) -> Result<ArrayRef> {
    let times = Moments::new(arguments.array(at))?;
    let texts = arguments.texts(1 - at)?;
    let mut patterns = LastCompiled::new();
    arguments.write(|row, written| {
        let (Some(time), Some(text)) = (times.get(row)?, texts.get(row)) else { return Ok(false) };
        patterns.get(text, |text| Pattern::new(style, text))?.write(time, written)?;
        Ok(true)
    })
}

fn to_char(arguments: &Arguments) -> Result<ArrayRef> {
    let values = arguments.array(0);
    if values.data_type().is_numeric() && arguments.name == "to_char" {
        return write_numbers(arguments);
    }
    let texts = arguments.texts(1)?;
    if arguments.array(1).len() == 1 && values.len() == arguments.rows {
        let Some(text) = texts.get(0) else { return arguments.write(|_, _| Ok(false)) };
        return match style_of(arguments, text)? {
            Some(style) => write_times(arguments, 0, style),
            None => arguments.invoke(&chrono_to_char(), values.clone(), vec![text.into()]),
        };
    }
    let times = Moments::new(values)?;
    arguments.write(|row, written| {
        let (Some(time), Some(text)) = (times.get(row)?, texts.get(row)) else { return Ok(false) };
        if let Some(style) = style_of(arguments, text)? {
            Pattern::new(style, text)?.write(time, written)?;
        } else {
            let one = arguments.invoke(&chrono_to_char(), values.slice(row.min(values.len() - 1), 1), vec![text.into()])?;
            written.push_str(Texts::new(&one)?.get(0).unwrap_or_default());
        }
        Ok(true)
    })
}

/// Detects the syntax of a pattern of `to_char` or `date_format`. Returns `None` if `DataFusion` should interpret the pattern,
/// which it does with the `chrono` crate.
fn style_of(arguments: &Arguments, text: &str) -> Result<Option<Style>> {
    let name = if arguments.name == "to_char" { "to_char" } else { "date_format" };
    match arguments.array(0).data_type() {
        DataType::Duration(_) if ["pretty", "iso8601"].iter().any(|known| text.eq_ignore_ascii_case(known)) => Ok(None),
        DataType::Duration(_) | DataType::Interval(_) => {
            not_impl_err!("{name} of an interval, other than of a difference of timestamps as 'pretty' or 'ISO8601'")
        }
        number if number.is_numeric() => exec_err!("date_format takes a time, not a number"),
        // Only Athena has the code `%i`, for minutes.
        _ if text.split("%%").any(|part| part.contains("%i")) => Ok(Some(Style::Athena)),
        _ if text.contains('%') => Ok(None),
        // Reject Spark-style patterns. Read as a PostgreSQL template, `HH:mm` would silently print the 12-hour clock's hour and
        // the month.
        _ if name == "date_format" => not_impl_err!("date_format with a pattern without %: write '%Y-%m-%d', or use to_char"),
        _ => Ok(Some(Style::PostgreSql)),
    }
}

fn write_numbers(arguments: &Arguments) -> Result<ArrayRef> {
    let values = arguments.array(0);
    let floats = values.data_type().is_floating().then(|| cast(values, &DataType::Float64)).transpose()?;
    let numbers = arguments.texts(0)?;
    let texts = arguments.texts(1)?;
    let mut templates = LastCompiled::new();
    arguments.write(|row, written| {
        let (Some(number), Some(text)) = (numbers.get(row), texts.get(row)) else { return Ok(false) };
        let template = templates.get(text, NumberTemplate::new)?;
        // As in PostgreSQL, a float is rounded by its binary value, and half to even.
        let float = floats.as_ref().and_then(|floats| Some(floats.as_primitive::<Float64Type>().value(position(floats, row)?)));
        template.write(float.map(|float| format!("{float:.*}", template.fraction_digits)).as_deref().unwrap_or(number), written);
        Ok(true)
    })
}

fn read_times(arguments: &Arguments, style: fn(&str) -> Style) -> Result<ArrayRef> {
    let texts = arguments.texts(0)?;
    let compile = |source: &str| Pattern::new(style(source), source)?.for_reading();
    let read = |text: &str, patterns: &[Pattern], source: &str| match patterns.iter().find_map(|pattern| pattern.read(text)) {
        Some(time) => Ok(Some(time.and_utc().timestamp_micros())),
        None if arguments.name == "try_strptime" => Ok(None),
        None => exec_err!("'{text:.MAX_EXCERPT_CHARS$}' is no time of the pattern '{source:.MAX_EXCERPT_CHARS$}'")
            .because(Cause::InvalidTime),
    };
    if arguments.array(1).data_type().is_nested() {
        if arguments.array(1).len() != 1 {
            return not_impl_err!("{} with a list of patterns that is no constant", arguments.name);
        }
        let list = cast(arguments.array(1), &DataType::new_list(DataType::Utf8, true))?;
        let list = list.as_list::<i32>().value(0);
        let sources: Vec<&str> = list.as_string::<i32>().iter().flatten().collect();
        let patterns = sources.iter().copied().map(compile).collect::<Result<Vec<_>>>()?;
        let shown = sources.join("' or '");
        if shown.len() > MAX_PATTERN_BYTES {
            return exec_err!("patterns of more than {MAX_PATTERN_BYTES} bytes together");
        }
        return arguments
            .map::<_, TimestampMicrosecondArray>(|row| texts.get(row).map_or(Ok(None), |text| read(text, &patterns, &shown)));
    }
    let sources = arguments.texts(1)?;
    let mut patterns = LastCompiled::new();
    arguments.map::<_, TimestampMicrosecondArray>(|row| {
        let (Some(text), Some(source)) = (texts.get(row), sources.get(row)) else { return Ok(None) };
        read(text, std::slice::from_ref(patterns.get(source, compile)?), source)
    })
}
