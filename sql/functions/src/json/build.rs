//! Encodes SQL values as JSON. Each value is encoded separately, and [`JOIN`] combines the texts into an array or an object. Both
//! SQL dialects use these functions.

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::datatypes::{DataType, Field};
use datafusion::common::{Result, exec_err};
use datafusion::functions_nested::expr_fn::make_array;
use datafusion::logical_expr::simplify::ExprSimplifyResult;
use datafusion::logical_expr::{ExprSchemable as _, lit};
use flightcache_frontend::error::{Because as _, Cause};
use flightcache_piece::children;
use flightcache_variant::has_variant_layout;

use super::text::{join, minify, quoted};
use super::{EXTRACT, Mark, is_valid};
use crate::arguments::{Texts, cast, position};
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
    .kernel(|arguments| {
        let texts = encoded(arguments.field(0), arguments.array(0))?;
        arguments.write(|row, text| Ok(texts[row].as_ref().map(|json| *text += json).is_some()))
    });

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
            let layouts = arguments.texts(1)?;
            arguments.write(|row, text| {
                let (Some(at), Some(layout)) = (position(lists, row), layouts.get(row)) else { return Ok(false) };
                *text = joined(layout, lists.value(at).as_string::<i32>().iter())?;
                Ok(true)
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

/// Joins JSON texts into an array or an object, with the brackets and separators in `layout`. A NULL value becomes `null`, and a
/// numeric or boolean key becomes a string.
fn joined<'a>(layout: &str, parts: impl Iterator<Item = Option<&'a str>>) -> Result<String> {
    let is_object = layout.starts_with('{');
    let parts = parts.map(|part| part.unwrap_or("null")).enumerate().map(|(at, part)| match part.bytes().next() {
        _ if !is_object || at % 2 == 1 || part.starts_with('"') => Ok(part.to_owned()),
        Some(b'n' | b'[' | b'{') => {
            exec_err!("a key in JSON must be a scalar that is not NULL, not {part:.100}").because(Cause::InvalidArgument)
        }
        _ => Ok(quoted(part)),
    });
    Ok(join(layout, parts.collect::<Result<Vec<_>>>()?))
}

/// Encodes each value of `array` as JSON, as `DuckDB` does. The recursion is as deep as the type is nested, which the SQL parser
/// and the file readers limit.
fn encoded(field: &Field, array: &ArrayRef) -> Result<Vec<Option<String>>> {
    let rows = |of_row: &dyn Fn(usize) -> Result<String>| {
        (0..array.len()).map(|row| array.is_valid(row).then(|| of_row(row)).transpose()).collect()
    };
    match array.data_type() {
        DataType::Dictionary(_, values) => encoded(field, &cast(array, plain(values))?),
        DataType::Struct(fields) if !has_variant_layout(array.data_type()) => {
            let columns = fields.iter().zip(array.as_struct().columns());
            let columns = columns.map(|(field, array)| Ok((quoted(field.name()), encoded(field, array)?)));
            let columns = columns.collect::<Result<Vec<_>>>()?;
            rows(&|row| joined(OBJECT, columns.iter().flat_map(|(key, values)| [Some(&**key), values[row].as_deref()])))
        }
        DataType::Map(..) => {
            let maps = array.as_map();
            let (key, value) = maps.entries_fields();
            let columns = [encoded(key, maps.keys())?, encoded(value, maps.values())?];
            let entries = |row: usize| maps.offsets()[row] as usize..maps.offsets()[row + 1] as usize;
            rows(&|row| joined(OBJECT, entries(row).flat_map(|at| columns.iter().map(move |texts| texts[at].as_deref()))))
        }
        list if let [item] = children(list)
            && !matches!(list, DataType::Struct(_)) =>
        {
            let lists = cast(array, &DataType::LargeList(item.clone()))?;
            let offsets = lists.as_list::<i64>().offsets();
            let items = encoded(item, lists.as_list::<i64>().values())?;
            rows(&|row| joined(ARRAY, items[offsets[row] as usize..offsets[row + 1] as usize].iter().map(Option::as_deref)))
        }
        DataType::Null => Ok(vec![None; array.len()]),
        _ if Mark::of(field).is_some() => {
            let texts = Texts::new(array)?;
            rows(&|row| {
                let mut json = String::new();
                minify(texts.get(row).unwrap_or_default(), &mut json).map(|()| json)
            })
        }
        _ => Ok(scalars_as_json(array)?.as_string::<i32>().iter().map(|json| json.map(Into::into)).collect()),
    }
}
