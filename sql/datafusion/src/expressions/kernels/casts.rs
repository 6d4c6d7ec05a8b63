//! Kernels that cast numbers and times to text, text to timestamps, and floats to decimals and back. Arrow writes texts with
//! `core::fmt`, builds a date and a time zone for each parsed text, and converts decimals in 128 bits.

// `vectorized` compiles only inlined code for the CPU's vector instructions.
#![allow(clippy::inline_always)]

use std::sync::Arc;

use arrow::array::{Array, ArrayAccessor, ArrayRef, AsArray as _, Decimal128Array, Int64Array, StringArray};
use arrow::buffer::OffsetBuffer;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Decimal128Type, Float64Type, Int64Type, TimeUnit};
use datafusion::common::format::DEFAULT_FORMAT_OPTIONS;
use datafusion::physical_expr::expressions::CastExpr;
use flightcache_piece::vectorized;

use super::digits::{write_padded, write_prefix};
use super::times::{Date, Times, of_times, per_second};
use super::{Call, Kernel, unary};

type Conversion = Box<dyn Fn(&ArrayRef) -> Option<ArrayRef> + Send + Sync>;

pub(super) fn choose(call: &Call<'_>) -> Option<Kernel> {
    let expr = call.expr.downcast_ref::<CastExpr>()?;
    let returns = expr.cast_type().clone();
    (expr.cast_options().format_options == DEFAULT_FORMAT_OPTIONS).then_some(())?;
    let convert: Conversion = match (&call.types()?[0], &returns) {
        (DataType::Date32 | DataType::Timestamp(_, None), to) if to.is_string() => {
            return of_times(call, 0, |times| texts(&times.ticks, |row, out| write_time(times, row, out)));
        }
        (&DataType::Decimal128(precision, scale @ 1..=18), to) if to.is_string() => {
            Box::new(move |decimals| of_decimals(decimals, precision, scale as u32))
        }
        (&DataType::Decimal128(_, scale), DataType::Float64) => Box::new(move |decimals| to_floats(decimals, scale)),
        (DataType::Int32 | DataType::Int64, to) if to.is_string() => Box::new(of_integers),
        (DataType::Float64, &DataType::Decimal128(precision, scale)) => {
            Box::new(move |floats| to_decimals(floats, precision, scale))
        }
        (DataType::Utf8, &DataType::Timestamp(unit, None)) => Box::new(move |texts| to_ticks(texts.as_string::<i32>(), unit)),
        (DataType::Utf8View, &DataType::Timestamp(unit, None)) => Box::new(move |texts| to_ticks(texts.as_string_view(), unit)),
        _ => return None,
    };
    Some(unary(move |values| cast(&convert(values)?, &returns).ok()))
}

/// Converts integers to texts.
fn of_integers(integers: &ArrayRef) -> Option<ArrayRef> {
    let wide = cast(integers, &DataType::Int64).ok()?;
    let values = wide.as_primitive::<Int64Type>().values();
    texts(integers, |row, out| {
        write_prefix(out, *b"-", usize::from(values[row] < 0));
        write_padded(out, values[row].unsigned_abs(), 1);
    })
}

/// Converts decimals to doubles. Returns `None` if a value exceeds 64 bits.
fn to_floats(decimals: &ArrayRef, scale: i8) -> Option<ArrayRef> {
    let decimals = decimals.as_primitive_opt::<Decimal128Type>()?;
    let divisor = 10_f64.powi(scale.into());
    let fit = decimals.values().iter().all(|&value| i64::try_from(value).is_ok());
    fit.then(|| Arc::new(decimals.unary::<_, Float64Type>(|value| value as i64 as f64 / divisor)) as ArrayRef)
}

/// Converts doubles to decimals. Returns `None` if a value exceeds 15 digits or the precision, even under a NULL.
fn to_decimals(floats: &ArrayRef, precision: u8, scale: i8) -> Option<ArrayRef> {
    let factor = 10_f64.powi(scale.into());
    let limit = 10_f64.powi(precision.min(15).into());
    let mut rounded = floats.as_primitive_opt::<Float64Type>()?.values().to_vec();
    let fit = vectorized(
        #[inline(always)]
        || {
            rounded.iter_mut().fold(true, |fit, value| {
                *value = (factor * *value).round();
                fit & (value.abs() < limit)
            })
        },
    );
    let values = fit.then(|| rounded.iter().map(|&value| i128::from(value as i64)).collect())?;
    Some(Arc::new(Decimal128Array::new(values, floats.nulls().cloned()).with_precision_and_scale(precision, scale).ok()?))
}

/// Parses timestamps. Returns `None` if [`parse_time`] rejects any text.
fn to_ticks<'a>(texts: impl ArrayAccessor<Item = &'a str> + Copy, unit: TimeUnit) -> Option<ArrayRef> {
    let per_second = per_second(unit);
    let mut ticks = vec![0; texts.len()];
    for (row, tick) in ticks.iter_mut().enumerate().filter(|(row, _)| texts.is_valid(*row)) {
        let (seconds, nanoseconds) = parse_time(texts.value(row).as_bytes())?;
        *tick = seconds * per_second + nanoseconds * per_second / 1_000_000_000;
    }
    Some(Arc::new(Int64Array::new(ticks.into(), texts.nulls().cloned())))
}

/// Parses a time like `2031-04-05 12:30:00`, which may have a `T` in the middle, a fraction, and a final `Z`. Returns the seconds
/// since 1970, and the nanoseconds.
#[inline]
fn parse_time(text: &[u8]) -> Option<(i64, i64)> {
    let (head, rest) = text.split_first_chunk::<19>()?;
    let [_, _, _, _, b'-', _, _, b'-', _, _, b' ' | b'T', _, _, b':', _, _, b':', _, _] = head else { return None };
    let number = |digits: &[u8]| digits.iter().try_fold(0, |number, &digit| Some(number * 10 + char::from(digit).to_digit(10)?));
    let midnight = Date { year: number(&head[..4])?, month: number(&head[5..7])?, day: number(&head[8..10])? }.midnight()?;
    let below = |at: usize, limit: u32| number(&head[at..at + 2]).filter(|&number| number < limit);
    let second = below(11, 24)? * 3_600 + below(14, 60)? * 60 + below(17, 60)?;
    let nanoseconds = match rest.strip_suffix(b"Z").unwrap_or(rest) {
        [] => 0,
        [b'.', digits @ ..] if (1..=9).contains(&digits.len()) => number(digits)? * 10_u32.pow(9 - digits.len() as u32),
        _ => return None,
    };
    Some((midnight + i64::from(second), nanoseconds.into()))
}

/// Builds an array with the NULLs of `values`. `write` appends the text of each other row.
fn texts(values: &dyn Array, write: impl Fn(usize, &mut Vec<u8>)) -> Option<ArrayRef> {
    let nulls = values.nulls();
    let mut out = Vec::with_capacity(values.len() * 16);
    let mut offsets = vec![0; values.len() + 1];
    for (row, end) in offsets[1..].iter_mut().enumerate() {
        if nulls.is_none_or(|nulls| nulls.is_valid(row)) {
            write(row, &mut out);
        }
        *end = i32::try_from(out.len()).ok()?;
    }
    Some(Arc::new(StringArray::try_new(OffsetBuffer::new(offsets.into()), out.into(), nulls.cloned()).ok()?))
}

/// Appends a date or a timestamp. A fraction of a second has three, six or nine digits.
fn write_time(times: &Times, row: usize, out: &mut Vec<u8>) {
    let pair = |out: &mut Vec<u8>, separator: u8, number: u32| {
        out.extend_from_slice(&[separator, b'0' + (number / 10) as u8, b'0' + (number % 10) as u8]);
    };
    let second = times.seconds[row];
    let date = Date::of(times.days[row]);
    write_padded(out, date.year.into(), 4);
    pair(out, b'-', date.month);
    pair(out, b'-', date.day);
    if times.per_second == 0 {
        return;
    }
    pair(out, b'T', second / 3_600);
    pair(out, b':', second / 60 % 60);
    pair(out, b':', second % 60);
    let fraction = times.ticks.value(row) - times.ticks_at(times.days[row], second);
    if fraction > 0 {
        out.push(b'.');
        write_padded(out, fraction as u64, times.per_second.ilog10() as usize);
        while out.ends_with(b"000") {
            out.truncate(out.len() - 3);
        }
    }
}

/// Returns `None` if a value exceeds 64 bits, or the precision, to which Arrow would cut its digits.
fn of_decimals(decimals: &ArrayRef, precision: u8, scale: u32) -> Option<ArrayRef> {
    let values = decimals.as_primitive_opt::<Decimal128Type>()?.values();
    let limit = 10_u128.pow(precision.min(19).into());
    values.iter().all(|value| value.unsigned_abs() < limit).then_some(())?;
    texts(decimals, |row, out| {
        if values[row] < 0 {
            out.push(b'-');
        }
        write_padded(out, values[row].unsigned_abs() as u64, scale as usize + 1);
        out.insert(out.len() - scale as usize, b'.');
    })
}

#[cfg(test)]
mod tests {
    use arrow::array::Float64Array;

    use super::super::harness::{assert_declined, assert_taken};
    use super::super::times::tests::{dates, timestamps};
    use super::*;

    const SQL: &str = "CAST(a AS VARCHAR)";

    #[test]
    fn times_have_the_texts_of_arrow() {
        for column in timestamps(None).iter().chain([&dates(-400..400)]) {
            assert_taken(SQL, column);
        }
        assert_taken("arrow_cast(a, 'Utf8View')", &dates(0..9));
        assert_declined(SQL, &timestamps(Some("UTC"))[2]);
        assert_declined(SQL, &dates([0, 3_000_000]));
    }

    #[test]
    fn integers_have_the_texts_of_arrow() {
        let powers = (0..19).map(|power| 10_i64.pow(power)).flat_map(|value| [value, value - 1, -value]);
        assert_taken(SQL, &[Arc::new(powers.chain([i64::MIN, i64::MAX]).map(Some).chain([None]).collect::<Int64Array>())]);
    }

    #[test]
    fn floats_round_to_the_decimals_of_arrow() {
        let floats = |last: f64| -> [ArrayRef; 1] {
            let steps = (-999..999).map(|step| Some(f64::from(step) / 200.0));
            [Arc::new(steps.chain([None, Some(last)]).collect::<Float64Array>())]
        };
        assert_taken("CAST(a AS DECIMAL(4, 2))", &floats(99.994));
        assert_taken("CAST(a AS DECIMAL(38, 0))", &floats(-1e14));
        for last in [99.996, -1e30, f64::NAN] {
            assert_declined("CAST(a AS DECIMAL(4, 2))", &floats(last));
        }
    }

    #[test]
    fn texts_have_the_times_of_arrow() {
        let column =
            |texts: &[&str]| -> [ArrayRef; 1] { [Arc::new(texts.iter().map(Some).chain([None]).collect::<StringArray>())] };
        let plain =
            column(&["1700-01-01 00:00:00", "1969-12-31T23:59:59.9999999Z", "2000-02-29 12:30:45.5", "2199-12-31 23:59:59Z"]);
        for unit in ["s", "ms", "µs", "ns"] {
            let sql = format!("arrow_cast(a, 'Timestamp({unit})')");
            assert_taken(&sql, &plain);
            assert_taken(&sql, &[cast(&plain[0], &DataType::Utf8View).unwrap()]);
        }
        for date in ["1900-02-29", "2031-04-31", "2031-13-01", "2031-00-01", "2031-01-00", "9999-01-01", "2031-1a-01"] {
            assert_declined("CAST(a AS TIMESTAMP)", &column(&[&format!("{date} 00:00:00")]));
        }
        for time in ["24:00:00", "12:60:00", "23:59:60", "12:00:00.", "12:00:00+02", "12:00:00.0123456789", "12:00"] {
            assert_declined("CAST(a AS TIMESTAMP)", &column(&[&format!("2031-04-05 {time}")]));
        }
    }

    #[test]
    fn decimals_have_the_texts_and_floats_of_arrow() {
        let decimals = |digits: u32, precision, scale| -> [ArrayRef; 1] {
            let values = (0..=digits).map(|power| 10_i128.pow(power) - 1).flat_map(|value| [value, -value, value / 9 * 5]);
            let values: Decimal128Array = values.chain([10]).map(Some).chain([None]).collect();
            [Arc::new(values.with_precision_and_scale(precision, scale).unwrap())]
        };
        for (digits, precision, scale) in [(12, 12, 2), (19, 38, 18), (3, 3, 3), (19, 19, 1)] {
            assert_taken(SQL, &decimals(digits, precision, scale));
        }
        assert_taken("CAST(a AS DOUBLE)", &decimals(18, 38, 7));
        assert_declined("CAST(a AS DOUBLE)", &decimals(20, 38, 7));
        for (digits, precision, scale) in [(20, 38, 2), (5, 4, 2), (5, 9, -1)] {
            assert_declined(SQL, &decimals(digits, precision, scale));
        }
    }
}
