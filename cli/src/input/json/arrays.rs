//! Converts JSON values to Arrow arrays of given types.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, ListArray, MapArray, StringArray, StructArray};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Field, Fields};
use flightcache::{Error, Result};
use flightcache_table::column_position;

use super::inferred_type::described;
use super::value::Value;
use crate::input::convert::{Spelling, convert, misfit};
use crate::input::{Place, at_line};

/// Maximum number of values at one nesting level of a batch, including NULLs. Only a long array of objects with many different
/// keys reaches this limit.
const MAX_VALUES: usize = 16 << 20;

/// Converts JSON objects, which may be null, to one Arrow array for each of `fields`. `lines` holds the input position of each
/// object, for error messages.
pub(super) fn members(
    objects: Vec<Value<'_>>,
    lines: &[Place],
    fields: &Fields,
    spelling: impl Fn(usize) -> Spelling,
) -> Result<Vec<ArrayRef>> {
    if let Some(line) = lines.last().filter(|_| lines.len() * fields.len() > MAX_VALUES) {
        return Err(at_line(*line, "an array has too many objects with different keys. --type COLUMN=text takes any value"));
    }
    let positions: HashMap<&str, usize> = fields.iter().map(|field| field.name().as_str()).zip(0..).collect();
    let mut columns: Vec<Vec<Value<'_>>> = fields.iter().map(|_| lines.iter().map(|_| Value::Null).collect()).collect();
    for (row, object) in objects.into_iter().enumerate() {
        let Value::Object(entries) = object else { continue };
        for (at, (key, value)) in entries.into_iter().enumerate() {
            let in_order = fields.get(at).filter(|field| *field.name() == key).map(|_| at);
            let position = in_order.or_else(|| positions.get(&*key).copied()).or_else(|| column_position(fields, &key));
            let position = position.ok_or_else(|| at_line(lines[row], format!("the table has no field {key:?}")))?;
            if !matches!(std::mem::replace(&mut columns[position][row], value), Value::Null) {
                return Err(at_line(lines[row], format!("the key {key:?} is there twice, in different letter cases")));
            }
        }
    }
    columns.into_iter().enumerate().map(|(at, values)| array(values, lines, &fields[at], spelling(at))).collect()
}

fn array(values: Vec<Value<'_>>, lines: &[Place], field: &Field, spelling: Spelling) -> Result<ArrayRef> {
    if let Some(row) = values.iter().position(|value| !has_form(value, field.data_type())) {
        return Err(misfit(lines[row], &described(&values[row]), field));
    }
    let failed = |e| Error::invalid(format!("column {:?}: {e}", field.name()));
    let nulls: Option<NullBuffer> = Some(values.iter().map(|value| !matches!(value, Value::Null)).collect());
    match field.data_type() {
        DataType::Struct(fields) => Ok(Arc::new(
            StructArray::try_new(fields.clone(), members(values, lines, fields, |_| spelling)?, nulls).map_err(failed)?,
        )),
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            let (offsets, items) = items(values, lines, item, spelling)?;
            let lists = ListArray::try_new(Arc::clone(item), offsets, items, nulls).map_err(failed)?;
            cast_with_options(&lists, field.data_type(), &CastOptions { safe: false, ..CastOptions::default() }).map_err(failed)
        }
        DataType::Map(entry, is_sorted) => {
            let (offsets, entries) = items(values, lines, entry, spelling)?;
            let entries = entries.as_struct_opt().ok_or_else(|| Error::invalid("the entries of a map have to be structs"))?;
            Ok(Arc::new(MapArray::try_new(Arc::clone(entry), offsets, entries.clone(), nulls, *is_sorted).map_err(failed)?))
        }
        _ => {
            let text = |value| match value {
                Value::Null => None,
                Value::Text(text) => Some(text),
                Value::Number(digits) => Some(digits.into()),
                other => Some(other.to_string().into()),
            };
            convert(&values.into_iter().map(text).collect::<StringArray>(), lines, field, spelling)
        }
    }
}

fn has_form(value: &Value<'_>, data_type: &DataType) -> bool {
    match (value, data_type) {
        (Value::List(items), DataType::FixedSizeList(_, length)) => items.len() == *length as usize,
        (Value::Null, _)
        | (Value::List(_), DataType::List(_) | DataType::LargeList(_))
        | (Value::Object(_), DataType::Struct(_) | DataType::Map(..)) => true,
        _ => !data_type.is_nested(),
    }
}

/// Flattens JSON arrays or objects into the offsets and the child array of an Arrow list or map.
fn items(values: Vec<Value<'_>>, lines: &[Place], item: &Field, spelling: Spelling) -> Result<(OffsetBuffer<i32>, ArrayRef)> {
    let entry = |(key, value)| {
        let names = flightcache_piece::children(item.data_type()).iter().map(|field| field.name().clone().into());
        Value::Object(names.zip([Value::Text(key), value]).collect())
    };
    let mut all = Vec::new();
    let mut item_lines = Vec::new();
    let mut lengths = Vec::new();
    for (value, line) in values.into_iter().zip(lines) {
        match value {
            Value::List(items) => all.extend(items),
            Value::Object(entries) => all.extend(entries.into_iter().map(entry)),
            _ => {}
        }
        lengths.push(all.len() - item_lines.len());
        item_lines.resize(all.len(), *line);
    }
    Ok((OffsetBuffer::from_lengths(lengths), array(all, &item_lines, item, spelling)?))
}
