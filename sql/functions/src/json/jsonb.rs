//! `PostgreSQL`'s `jsonb`, stored as its normalised text. The section *JSON Types* of `PostgreSQL`'s manual defines ordering and
//! containment.
//!
//! These functions recurse once for each nesting level of a document. [`documents`] limits the depth.

use std::borrow::Cow;

use arrow::array::{ArrayRef, AsArray as _, BooleanArray};
use arrow::datatypes::DataType;
use datafusion::common::{Result, exec_err};
use flightcache_frontend::error::{Because as _, Cause};

use super::text::{join, members, parts, quoted, unquoted};
use super::{Mark, documents};
use crate::arguments::{Arguments, Texts, cast, position};
use crate::forms::Form::Of;
use crate::forms::Gives::{self, Boolean};
use crate::forms::Takes::{self, List, Text};
use crate::function::Function;

const ARRAY: &str = "[|, |, |]";
const OBJECT: &str = "{|: |, |}";
/// Maximum absolute exponent of a number in `jsonb`. Numbers are expanded to plain digits, so this limits how much a document
/// grows.
const MAX_EXPONENT: u16 = 400;

pub(crate) const SORT_KEY: Function =
    Function::new(&["_jsonb_key"], "json", "A text that compares as the jsonb does.", &[Of(&[Text], Gives::Text)]).kernel(
        |arguments| {
            let documents = normalized(arguments, 0)?;
            // A top-level empty array sorts before all scalars, so its key is empty.
            let write = |json, key: &mut String| if json == "[]" { Ok(true) } else { write_key(json, key).map(|()| true) };
            arguments.write(|row, key| documents.get(row).map_or(Ok(false), |json| write(json, key)))
        },
    );

pub(super) const FUNCTIONS: &[Function] = &[
    SORT_KEY,
    Function::new(&["_jsonb"], "json", "The cast to jsonb.", &[Of(&[Text], Gives::Text)])
        .marked(Mark::Jsonb)
        .kernel(|arguments| normalized_array(arguments, 0)),
    Function::new(&["_jsonb_concat"], "json, json", "The operator ||.", &[Of(&[Text, Text], Gives::Text)])
        .marked(Mark::Jsonb)
        .kernel(concat),
    Function::new(&["_jsonb_delete"], "json, keys", "The operator - of keys.", &[Of(&[Text, List], Gives::Text)])
        .marked(Mark::Jsonb)
        .kernel(delete),
    Function::new(&["_jsonb_nullif"], "json, json", "nullif, by value.", &[Of(&[Text, Text], Gives::Text)])
        .marked(Mark::Jsonb)
        .kernel(|arguments| {
            let [values, others] = [normalized(arguments, 0)?, normalized(arguments, 1)?];
            arguments.write(|row, text| {
                *text += values.get(row).unwrap_or_default();
                Ok(!text.is_empty() && others.get(row).map(key).transpose()? != Some(key(text)?))
            })
        }),
    Function::new(&["_jsonb_contains"], "json, json", "The operator @>.", &[Of(&[Text, Text], Boolean)]).kernel(|arguments| {
        let [whole, part] = [normalized(arguments, 0)?, normalized(arguments, 1)?];
        // An array can contain a bare scalar, as in `'[1]' @> '1'`, but only at the top level.
        let test = |(whole, part): (&str, &str)| {
            let is_item = whole.starts_with('[') && !part.starts_with(['[', '{']);
            if is_item { contains(whole, &join(ARRAY, [part])) } else { contains(whole, part) }
        };
        arguments.map::<_, BooleanArray>(|row| whole.get(row).zip(part.get(row)).map(test).transpose())
    }),
    Function::new(
        &["_jsonb_has"],
        "json, keys, are all needed",
        "The operators ?, ?| and ?&.",
        &[Of(&[Text, List, Takes::Any], Boolean)],
    )
    .kernel(has_keys),
];

fn normalized_array(arguments: &Arguments, at: usize) -> Result<ArrayRef> {
    let documents = documents(arguments, at)?;
    arguments
        .write(|row, text| documents.get(row).map_or(Ok(false), |json| normal(json).map(|json| *text += &json).map(|()| true)))
}

fn normalized(arguments: &Arguments, at: usize) -> Result<Texts> {
    Texts::new(&normalized_array(arguments, at)?)
}

/// Normalises JSON text as `jsonb` does. Object keys are sorted with shorter keys first, and the last duplicate of a key wins.
fn normal(json: &str) -> Result<Cow<'_, str>> {
    Ok(match json.bytes().next() {
        Some(b'[') => join(ARRAY, parts(json).into_iter().map(normal).collect::<Result<Vec<_>>>()?).into(),
        Some(b'{') => {
            let mut members = members(json)?;
            members.reverse();
            members.sort_by(|(left, _), (right, _)| (left.len(), left).cmp(&(right.len(), right)));
            members.dedup_by(|(left, _), (right, _)| left == right);
            let pairs = members.iter().map(|(key, value)| Ok([quoted(key).into(), normal(value)?]));
            join(OBJECT, pairs.collect::<Result<Vec<_>>>()?.iter().flatten()).into()
        }
        Some(b'"') if json.contains('\\') => quoted(&unquoted(json)?).into(),
        Some(b'-' | b'0'..=b'9') => number(json)?.into(),
        _ => json.into(),
    })
}

/// Rewrites a JSON number without an exponent. It preserves the scale, as `numeric` does: `1.50e1` becomes `15.0`.
fn number(json: &str) -> Result<String> {
    let (mantissa, exponent) = json.split_once(['e', 'E']).unwrap_or((json, "0"));
    let Some(exponent) = exponent.parse::<i16>().ok().filter(|exponent| exponent.unsigned_abs() <= MAX_EXPONENT) else {
        return exec_err!("the number {json:.100} in jsonb has an exponent beyond {MAX_EXPONENT}").because(Cause::OutOfRange);
    };
    let unsigned = mantissa.trim_start_matches('-');
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let shift = isize::from(exponent);
    let places = fraction.len().saturating_add_signed(-shift);
    let zeros = "0".repeat(usize::try_from(shift).unwrap_or(0).saturating_sub(fraction.len()));
    let significant = format!("{whole}{fraction}{zeros}").trim_start_matches('0').to_owned();
    let digits = "0".repeat((places + 1).saturating_sub(significant.len())) + &significant;
    let (whole, fraction) = digits.split_at(digits.len() - places);
    let sign = if unsigned == mantissa || significant.is_empty() { "" } else { "-" };
    Ok([sign, whole, if places == 0 { "" } else { "." }, fraction].concat())
}

/// Appends the sort key of a normalised `jsonb` value to `key`.
///
/// The first character orders the types: null, strings, numbers, booleans, arrays and objects. No key is a prefix of another, so
/// the keys of a container's elements can be concatenated.
fn write_key(json: &str, key: &mut String) -> Result<()> {
    let count = |count: usize| format!("{count:010}");
    match json.bytes().next() {
        Some(b'n') | None => key.push('0'),
        Some(b'"') => key.extend(["1", &unquoted(json)?.replace('\0', "\0\x01"), "\0\0"]),
        Some(b'f') => key.push('4'),
        Some(b't') => key.push('5'),
        Some(bracket @ (b'[' | b'{')) => {
            let parts = parts(json);
            key.extend([if bracket == b'[' { "6" } else { "7" }, &count(parts.len())]);
            parts.into_iter().try_for_each(|part| write_key(part, key))?;
        }
        Some(first) => {
            let unsigned = json.trim_start_matches('-');
            let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
            let digits = [&count(whole.len()), whole, fraction.trim_end_matches('0')].concat();
            // To reverse the order of negative numbers, invert their digits and use a terminator that sorts after any digit.
            let inverted: String = digits.bytes().map(|digit| char::from(b'9' - digit.saturating_sub(b'0').min(9))).collect();
            key.extend(if first == b'-' { ["2", &inverted, "~"] } else { ["3", &digits, "!"] });
        }
    }
    Ok(())
}

fn key(json: &str) -> Result<String> {
    let mut key = String::new();
    write_key(json, &mut key).map(|()| key)
}

fn contains(whole: &str, part: &str) -> Result<bool> {
    let brackets = [whole, part].map(|json| json.bytes().next().filter(|first| matches!(first, b'[' | b'{')));
    if brackets[0] != brackets[1] {
        return Ok(false);
    }
    let Some(bracket) = brackets[0] else { return Ok(key(whole)? == key(part)?) };
    // An entry of an array is one part. An entry of an object is two parts: the key and the value.
    let width = if bracket == b'[' { 1 } else { 2 };
    let entries = parts(whole);
    'wanted: for wanted in parts(part).chunks_exact(width) {
        for entry in entries.chunks_exact(width) {
            if entry[..width - 1] == wanted[..width - 1] && contains(entry[width - 1], wanted[width - 1])? {
                continue 'wanted;
            }
        }
        return Ok(false);
    }
    Ok(true)
}

/// Implements `jsonb || jsonb`. Two objects are merged. Any other operands are concatenated as arrays, where a non-array counts
/// as an array of one item.
fn concat(arguments: &Arguments) -> Result<ArrayRef> {
    let [left, right] = [documents(arguments, 0)?, documents(arguments, 1)?];
    arguments.write(|row, text| {
        let Some(both) = left.get(row).zip(right.get(row)).map(<[&str; 2]>::from) else { return Ok(false) };
        let are_objects = both.iter().all(|json| json.starts_with('{'));
        let parts = both.into_iter().flat_map(|json| if are_objects || json.starts_with('[') { parts(json) } else { vec![json] });
        *text += &normal(&join(if are_objects { OBJECT } else { ARRAY }, parts))?;
        Ok(true)
    })
}

/// Implements `jsonb - keys`, which removes the matching members from an object, or the matching strings from an array.
fn delete(arguments: &Arguments) -> Result<ArrayRef> {
    let documents = normalized(arguments, 0)?;
    let lists = cast(arguments.array(1), &DataType::new_list(DataType::Utf8, true))?;
    let lists = lists.as_list::<i32>();
    arguments.write(|row, text| {
        let (Some(json), Some(at)) = (documents.get(row), position(lists, row)) else { return Ok(false) };
        let (layout, width) = match json.bytes().next() {
            Some(b'{') => (OBJECT, 2),
            Some(b'[') => (ARRAY, 1),
            _ => return exec_err!("cannot delete from the scalar {json:.100}").because(Cause::InvalidArgument),
        };
        let keys: Vec<String> = lists.value(at).as_string::<i32>().iter().flatten().map(quoted).collect();
        *text += &join(layout, parts(json).chunks(width).filter(|entry| !keys.iter().any(|key| key == entry[0])).flatten());
        Ok(true)
    })
}

/// Implements the `jsonb` operators `?`, `?|` and `?&`. A key is found if it is a key of an object, a string in an array, or the
/// whole document.
fn has_keys(arguments: &Arguments) -> Result<ArrayRef> {
    let documents = normalized(arguments, 0)?;
    let lists = cast(arguments.array(1), &DataType::new_list(DataType::Utf8, true))?;
    let lists = lists.as_list::<i32>();
    let needs_all = arguments.integers(2)?;
    arguments.map::<_, BooleanArray>(|row| {
        let (Some(json), Some(at)) = (documents.get(row), position(lists, row)) else { return Ok(None) };
        let own = if json.starts_with('"') { vec![json] } else { parts(json) };
        let has = |key| own.iter().step_by(if json.starts_with('{') { 2 } else { 1 }).any(|own| *own == quoted(key));
        let keys = lists.value(at);
        let mut keys = keys.as_string::<i32>().iter().flatten();
        Ok(Some(if needs_all.get(row) == Some(1) { keys.all(has) } else { keys.any(has) }))
    })
}
