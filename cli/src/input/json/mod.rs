//! JSON lines: one object a line. `value.rs` parses them, `shape.rs` decides the types, and `arrays.rs` converts.

mod arrays;
mod shape;
mod value;

use std::fs::File;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use flightcache::{Error, Result};

use self::shape::{Members, Shape, described};
use self::value::Value;
use super::convert::{Spelling, check_nulls};
use super::lines::Lines;
use super::{BATCH_BYTES, BATCH_VALUES, InputArgs, Progress, Table, at_line, quoted, unreadable};

const ONE_A_LINE: &str = "Each line has to be one object: `jq -c .` makes such lines, and `jq -c '.[]'` does from an array";

pub(super) fn read(file: &File, args: &InputArgs, progress: &Progress) -> Result<Table> {
    let mut lines = Lines::new(progress.pass("checking", file)?, args)?;
    let schema = Arc::new(schema(&mut lines, args)?);
    lines.warn_of_guess(progress);
    let spellings: Vec<Spelling> = schema.fields().iter().map(|field| args.spelling(field.name())).collect();
    let mut lines = Lines::new(progress.pass("sending", file)?, args)?;
    Ok((Arc::clone(&schema), Box::new(std::iter::from_fn(move || batch(&mut lines, &schema, &spellings).transpose()))))
}

fn schema(lines: &mut Lines, args: &InputArgs) -> Result<Schema> {
    let initial = |key: &str| args.declared(key).map_or(Shape::Unknown, Shape::Declared);
    let mut columns = Members::default();
    let mut keys = 0;
    // Writers leave NULLs out, so a column of the table may be in no line.
    for field in args.table.iter().flat_map(|table| table.fields()) {
        columns.shape(field.name(), &mut keys, || initial(field.name())).map_err(Error::invalid)?;
    }
    while let Some(Row { entries, .. }) = next_row(lines)? {
        for (key, value) in &entries {
            let key = if columns.has(key) { key } else { args.column_name(key) };
            let shape = columns.shape(key, &mut keys, || initial(key)).map_err(|cause| at_line(lines.number, cause))?;
            shape.observe(value, &mut keys, 0).map_err(|cause| {
                at_line(lines.number, format!("in the column {key:?}, {cause}. --type COLUMN=text takes any value"))
            })?;
        }
    }
    if keys == 0 {
        return Err(Error::invalid("it has no object with a key"));
    }
    args.check_types(|name| columns.has(name))?;
    Ok(Schema::new(columns.fields()))
}

struct Row {
    entries: Vec<(String, Value)>,
    line_bytes: usize,
}

/// Skips blank lines.
fn next_row(lines: &mut Lines) -> Result<Option<Row>> {
    while let Some(line) = lines.read()? {
        // Files keep their byte order marks when they are joined.
        let text = line.trim_start_matches('\u{feff}').trim_end();
        let cause = match Value::parse(text) {
            Ok(Value::Object(entries)) => return Ok(Some(Row { entries, line_bytes: line.len() })),
            Ok(other) => format!("it is {}. {ONE_A_LINE}", described(&other)),
            Err(_) if text.is_empty() => continue,
            Err(error) if error.is_eof() => format!("it ends within a value. {ONE_A_LINE}"),
            Err(error) => {
                let rest = &text[text.floor_char_boundary(error.column().saturating_sub(1))..];
                format!("invalid JSON: {}: {}", error.to_string().replace(" at line 1 column ", " at byte "), quoted(rest))
            }
        };
        return Err(at_line(lines.number, cause));
    }
    Ok(None)
}

fn batch(lines: &mut Lines, schema: &SchemaRef, spellings: &[Spelling]) -> Result<Option<RecordBatch>> {
    let fields = schema.flattened_fields().len();
    let mut objects = Vec::new();
    let mut numbers = Vec::new();
    let mut bytes = 0;
    let mut values = 0;
    while bytes < BATCH_BYTES && values < BATCH_VALUES {
        let Some(Row { entries, line_bytes }) = next_row(lines)? else { break };
        let object = Value::Object(entries);
        bytes += line_bytes;
        values += object.size() * fields;
        objects.push(object);
        numbers.push(lines.number);
    }
    if objects.is_empty() {
        return Ok(None);
    }
    let arrays = arrays::members(objects, &numbers, schema.fields(), |at| spellings[at])?;
    let arrays = arrays.into_iter().zip(schema.fields()).map(|(array, field)| check_nulls(array, &numbers, field));
    RecordBatch::try_new(Arc::clone(schema), arrays.collect::<Result<_>>()?).map(Some).map_err(unreadable)
}
