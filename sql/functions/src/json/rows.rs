//! Converts the items of a JSON array, or the members of an object, to a list of structs. `flightcache_dialect` unnests that list
//! to implement table functions such as `json_each`.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, ListArray, ListBuilder, StringBuilder, StructArray};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::{DataType, Field, Fields};
use datafusion::common::{Result, exec_err};
use flightcache_dialect::JSON_ROWS;
use flightcache_frontend::error::{Because as _, Cause};

use super::text::{members, minify, parts, plain};
use super::{Mark, documents, type_of};
use crate::arguments::Arguments;
use crate::forms::Form::Of;
use crate::forms::Gives;
use crate::forms::Takes::Text;
use crate::function::Function;

/// An internal function that returns the rows of a JSON table function as a list. Its second argument names the `PostgreSQL`
/// function to emulate, or is empty for `DuckDB`'s `json_each`.
pub(super) const ROWS: Function =
    Function::new(&[JSON_ROWS], "json, 'function'", "JSON as rows.", &[Of(&[Text, Text], Gives::Texts)])
        .type_by_constants(|constants| Some(DataType::new_list(DataType::Struct(columns(constants[1]?.try_as_str()??)), true)))
        .kernel(rows);

pub(super) const LIST: Function =
    Function::new(&["_json_list"], "json", "The cast to a list of JSON.", &[Of(&[Text], Gives::Texts)]).kernel(list);

/// Implements the cast of a JSON array to `JSON[]`. As in `DuckDB`, JSON's `null` becomes SQL's NULL.
fn list(arguments: &Arguments) -> Result<ArrayRef> {
    let documents = documents(arguments, 0)?;
    let mut lists = ListBuilder::new(StringBuilder::new());
    for json in (0..arguments.rows).map(|row| documents.get(row).filter(|json| *json != "null")) {
        if let Some(json) = json.filter(|json| !json.starts_with('[')) {
            return exec_err!("the cast to JSON[] takes an array, not {json:.100}").because(Cause::InvalidArgument);
        }
        for item in json.into_iter().flat_map(parts) {
            let mut text = String::new();
            minify(item, &mut text)?;
            if text == "null" { lists.values().append_null() } else { arguments.append(lists.values(), &text)? }
        }
        lists.append(json.is_some());
    }
    Ok(Arc::new(lists.finish()))
}

fn columns(function: &str) -> Fields {
    let text = |name| Field::new(name, DataType::Utf8, true);
    let mark = if function.starts_with("jsonb") { Mark::Jsonb } else { Mark::Json };
    let value = if function.ends_with("_text") { text("value") } else { mark.on(text("value")) };
    Fields::from(match function {
        "" => vec![text("key"), value, text("type")],
        _ if function.contains("_each") => vec![text("key"), value],
        _ if function.ends_with("_keys") => vec![text("key")],
        _ => vec![value],
    })
}

fn rows(arguments: &Arguments) -> Result<ArrayRef> {
    let documents = documents(arguments, 0)?;
    let function = arguments.texts(1)?;
    let function = function.get(0).unwrap_or_default();
    let fields = columns(function);
    let mut builders: Vec<_> = fields.iter().map(|_| StringBuilder::new()).collect();
    let mut lengths = Vec::new();
    for json in (0..arguments.rows).map(|row| documents.get(row)) {
        let takes_array = function.contains("_array");
        let entries = match json {
            None => Vec::new(),
            Some(json) if json.starts_with('{') && !takes_array => {
                members(json)?.into_iter().map(|(key, value)| (Some(key), value)).collect()
            }
            Some(json) if json.starts_with('[') && (takes_array || function.is_empty()) => {
                parts(json).into_iter().enumerate().map(|(at, item)| (Some(at.to_string().into()), item)).collect()
            }
            Some(scalar) if function.is_empty() => vec![(None, scalar)],
            Some(json) => {
                let wanted = if takes_array { "an array" } else { "an object" };
                return exec_err!("{function} takes {wanted}, not {json:.100}").because(Cause::InvalidArgument);
            }
        };
        lengths.push(entries.len());
        for (key, value) in entries {
            for (field, builder) in fields.iter().zip(&mut builders) {
                let text = match field.name().as_str() {
                    "key" => key.clone(),
                    "type" => Some(type_of(value).into()),
                    _ if Mark::of(field).is_some() => Some(value.into()),
                    _ => plain(value)?,
                };
                match text {
                    Some(text) => arguments.append(builder, &text)?,
                    None => builder.append_null(),
                }
            }
        }
    }
    let items = StructArray::try_new(fields, builders.iter_mut().map(|texts| Arc::new(texts.finish()) as _).collect(), None)?;
    if i32::try_from(items.len()).is_err() {
        return exec_err!("one batch of JSON has too many items");
    }
    let item = Arc::new(Field::new_list_field(items.data_type().clone(), true));
    let nulls = (0..arguments.rows).map(|row| documents.get(row).is_some()).collect();
    Ok(Arc::new(ListArray::try_new(item, OffsetBuffer::from_lengths(lengths), Arc::new(items), Some(nulls))?))
}
