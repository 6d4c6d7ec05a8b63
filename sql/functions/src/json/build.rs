//! Encodes SQL values as JSON. Each value is encoded separately, and [`JOIN`] combines the texts into an array or an object. Both
//! SQL dialects use these functions.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, StringArray, StringBuilder};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::{DataType, Field};
use datafusion::common::{Result, exec_err};
use datafusion::functions_nested::expr_fn::make_array;
use datafusion::logical_expr::simplify::ExprSimplifyResult;
use datafusion::logical_expr::{ExprSchemable as _, lit};
use flightcache_frontend::error::{Because as _, Cause};
use flightcache_piece::children;
use flightcache_variant::has_variant_layout;

use super::find::first_special;
use super::text::{minify, quoted, signs};
use super::{EXTRACT, Mark, is_valid};
use crate::arguments::{Arguments, LastCompiled, Texts, cast, position};
use crate::forms::Form::{Computed, Of};
use crate::forms::Takes::{Any, List, Text};
use crate::forms::{Gives, plain};
use crate::function::{Call, Function, becomes};
use crate::variant::scalars_as_json;

const ARRAY: &str = "[|,|,|]";
const OBJECT: &str = "{|:|,|}";

/// The implementation of `to_json` for all types except VARIANT.
pub(crate) const ENCODE: Function = Function::new(&["_to_json"], "value", "A value as JSON.", &[Of(&[Any], Gives::Text)])
    .marked(Mark::Json)
    // If the argument is already JSON, rewrite the call during planning. The kernel could not tell on another node, because the
    // field metadata that marks a computed value as JSON is not sent there.
    .rewrite(|mut call| match Mark::of(&call.args[0].to_field(call.schema)?.1) {
        Some(_) => becomes(MARK.call(vec![EXTRACT.call(vec![call.take(0), lit("$")])])),
        None => call.keep(),
    })
    .kernel(|arguments| Ok(Arc::new(encoded(arguments, arguments.field(0), arguments.array(0))?)));

/// An internal function that marks text as JSON. Invalid JSON is quoted as a JSON string, because a file can declare any text to
/// be JSON.
const MARK: Function = Function::new(&["_json"], "text", "Marks a text as JSON.", &[Of(&[Text], Gives::Text)])
    .marked(Mark::Json)
    .kernel(|arguments| {
        let texts = arguments.texts(0)?;
        let are_valid = is_valid(arguments)?;
        let json = |row, text: &str| if are_valid.as_boolean().value(row) { text.to_owned() } else { quoted(text) };
        arguments.write(|row, out| Ok(texts.get(row).map(|text| *out = json(row, text)).is_some()))
    });

const JOIN: Function =
    Function::new(&["_json_join"], "parts, layout", "An array or an object of JSON texts.", &[Of(&[List, Text], Gives::Text)])
        .marked(Mark::Json)
        .kernel(|arguments| {
            let lists = cast(arguments.array(0), &DataType::new_list(DataType::Utf8, true))?;
            let lists = lists.as_list::<i32>();
            let parts = lists.values().as_string::<i32>();
            let layouts = arguments.texts(1)?;
            let mut last = LastCompiled::new();
            arguments.write(|row, text| {
                let (Some(at), Some(layout)) = (position(lists, row), layouts.get(row)) else { return Ok(false) };
                let parts = (lists.offsets()[at]..lists.offsets()[at + 1]).map(|part| json_at(parts, part as usize));
                write_joined(*last.get(layout, |layout| Ok(signs(layout)))?, parts, text).map(|()| true)
            })
        });

pub(super) const FUNCTIONS: &[Function] = &[
    ENCODE,
    JOIN,
    Function::new(
        &["json_object"],
        "key, value, ...",
        "An object as JSON.",
        &[Computed(|types| types.len().is_multiple_of(2).then(|| (types.to_vec(), DataType::Utf8)))],
    )
    .marked(Mark::Json)
    .rewrite(|call| build(call, OBJECT)),
    Function::new(
        &["json_array"],
        "value, ...",
        "An array as JSON.",
        &[Computed(|types| Some((types.to_vec(), DataType::Utf8)))],
    )
    .marked(Mark::Json)
    .rewrite(|call| build(call, ARRAY)),
    MARK,
];

fn build(call: Call<'_>, layout: &str) -> Result<ExprSimplifyResult> {
    let parts = call.args.into_iter().map(|value| ENCODE.call(vec![value]));
    becomes(JOIN.call(vec![make_array(parts.collect()), lit(layout)]))
}

fn json_at(texts: &StringArray, at: usize) -> &str {
    if texts.is_valid(at) { texts.value(at) } else { "null" }
}

/// Appends an array or an object of JSON texts, with the [`signs`] of a layout. A numeric or boolean key becomes a string.
fn write_joined<'a>(
    [open, after_odd, after_even, close]: [&str; 4],
    parts: impl Iterator<Item = &'a str>,
    json: &mut String,
) -> Result<()> {
    // Pushing a character or two is faster than the `memcpy` of `push_str`.
    let push_sign = |json: &mut String, sign: &str| sign.chars().for_each(|letter| json.push(letter));
    push_sign(json, open);
    for (at, part) in parts.enumerate() {
        if at > 0 {
            push_sign(json, [after_even, after_odd][at % 2]);
        }
        match part.bytes().next() {
            _ if !open.starts_with('{') || at % 2 == 1 || part.starts_with('"') => json.push_str(part),
            Some(b'n' | b'[' | b'{') => {
                return exec_err!("a key in JSON must be a scalar that is not NULL, not {part:.100}")
                    .because(Cause::InvalidArgument);
            }
            _ => json.push_str(&quoted(part)),
        }
    }
    push_sign(json, close);
    Ok(())
}

/// Encodes each value of `array` as JSON, as `DuckDB` does. The recursion is as deep as the type is nested, which the SQL parser
/// and the file readers limit.
fn encoded(arguments: &Arguments, field: &Field, array: &ArrayRef) -> Result<StringArray> {
    let encoded = |field: &Field, array: &ArrayRef| encoded(arguments, field, array);
    let [of_array, of_object] = [ARRAY, OBJECT].map(signs);
    let rows = |write: &dyn Fn(usize, &mut String) -> Result<()>| {
        let mut texts = StringBuilder::new();
        let mut json = String::new();
        for row in 0..array.len() {
            json.clear();
            if array.is_valid(row) {
                write(row, &mut json)?;
                arguments.append(&mut texts, &json)?;
            } else {
                texts.append_null();
            }
        }
        Ok(texts.finish())
    };
    match array.data_type() {
        DataType::Dictionary(_, values) => encoded(field, &cast(array, plain(values))?),
        DataType::Struct(fields) if !has_variant_layout(array.data_type()) => {
            let columns = fields.iter().zip(array.as_struct().columns());
            let columns = columns.map(|(field, array)| Ok((quoted(field.name()), encoded(field, array)?)));
            let columns = columns.collect::<Result<Vec<_>>>()?;
            rows(&|row, json| {
                write_joined(of_object, columns.iter().flat_map(|(key, values)| [&**key, json_at(values, row)]), json)
            })
        }
        DataType::Map(..) => {
            let maps = array.as_map();
            let (key, value) = maps.entries_fields();
            let columns = [encoded(key, maps.keys())?, encoded(value, maps.values())?];
            let entries = |row: usize| maps.offsets()[row] as usize..maps.offsets()[row + 1] as usize;
            rows(&|row, json| {
                write_joined(of_object, entries(row).flat_map(|at| columns.each_ref().map(|texts| json_at(texts, at))), json)
            })
        }
        list if let [item] = children(list)
            && !matches!(list, DataType::Struct(_)) =>
        {
            let lists = cast(array, &DataType::LargeList(item.clone()))?;
            let offsets = lists.as_list::<i64>().offsets();
            let items = encoded(item, lists.as_list::<i64>().values())?;
            rows(&|row, json| {
                write_joined(of_array, (offsets[row]..offsets[row + 1]).map(|at| json_at(&items, at as usize)), json)
            })
        }
        DataType::Null => Ok(StringArray::new_null(array.len())),
        _ if Mark::of(field).is_some() => {
            let texts = Texts::new(array)?;
            rows(&|row, json| minify(texts.get(row).unwrap_or_default(), json))
        }
        integer if integer.is_signed_integer() => Ok(cast(array, &DataType::Utf8)?.as_string().clone()),
        DataType::Utf8 if let Some(strings) = plainly_quoted(array.as_string()) => Ok(strings),
        _ => Ok(scalars_as_json(array)?.as_string().clone()),
    }
}

/// Puts each text in quotes. Returns `None` if a text needs an escape, or if the result would exceed 2 GiB.
fn plainly_quoted(texts: &StringArray) -> Option<StringArray> {
    let bytes_of = |from: usize, to: usize| &texts.value_data()[texts.offsets()[from] as usize..texts.offsets()[to] as usize];
    let all = bytes_of(0, texts.len());
    let length = i32::try_from(all.len() + 2 * texts.len()).ok().filter(|_| first_special(all).is_none())?;
    let mut bytes = vec![b'"'; length as usize];
    let offsets = OffsetBuffer::<i32>::from_lengths(texts.offsets().lengths().map(|length| length + 2));
    for (row, bounds) in offsets.windows(2).enumerate() {
        bytes[bounds[0] as usize + 1..bounds[1] as usize - 1].copy_from_slice(bytes_of(row, row + 1));
    }
    StringArray::try_new(offsets, bytes.into(), texts.nulls().cloned()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_texts_without_escapes_are_quoted_directly() {
        for letter in ('\0'..='\u{ff}').chain(['\u{2028}']) {
            let texts = StringArray::from(vec![Some("\n"), Some(""), None, Some(&format!("some {letter} text"))]).slice(1, 3);
            let expected = scalars_as_json(&(Arc::new(texts.clone()) as ArrayRef)).unwrap();
            let expected = Some(expected.as_string::<i32>()).filter(|strings| !strings.value(2).contains('\\'));
            assert_eq!(plainly_quoted(&texts).as_ref(), expected);
        }
    }
}
