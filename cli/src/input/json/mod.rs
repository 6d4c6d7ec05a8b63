//! Reads newline-delimited JSON, or a JSON array of objects. `rows.rs` splits the input into objects, `value.rs` parses them,
//! `inferred_type.rs` infers the types, and `arrays.rs` builds the Arrow arrays.

mod arrays;
mod inferred_type;
mod rows;
mod value;

use std::fs::File;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use flightcache::{Error, Result};

use self::inferred_type::{InferredType, Members};
use self::rows::{Row, Rows};
use self::value::Value;
use super::convert::{Spelling, check_nulls};
use super::lines;
use super::{BATCH_BYTES, BATCH_VALUES, InputArgs, Progress, Table, at_line, unreadable};

pub(super) fn read(file: &File, args: &InputArgs, progress: &Progress) -> Result<Table> {
    let lines = |step| lines::open(progress.pass(step, file)?, args);
    let is_array = rows::is_array(lines("checking")?)?;
    let mut rows = Rows::new(lines("checking")?, is_array);
    let schema = Arc::new(schema(&mut rows, args)?);
    let spellings: Vec<Spelling> = schema.fields().iter().map(|field| args.spelling(field.name())).collect();
    let mut rows = Rows::new(lines("sending")?, is_array);
    Ok((Arc::clone(&schema), Box::new(std::iter::from_fn(move || batch(&mut rows, &schema, &spellings).transpose()))))
}

fn schema(rows: &mut Rows, args: &InputArgs) -> Result<Schema> {
    let initial = |key: &str| args.declared(key).map_or(InferredType::Unknown, InferredType::Declared);
    let mut columns = Members::default();
    let mut keys = 0;
    // Start with all columns of the target table. JSON writers often omit nulls, so a column may never appear in the input.
    for field in args.table.iter().flat_map(|table| table.fields()) {
        columns.inferred_type(field.name(), &mut keys, || initial(field.name())).map_err(Error::invalid)?;
    }
    while let Some(Row { entries, place, .. }) = rows.next()? {
        for (key, value) in &entries {
            let key = if columns.has(key) { key } else { args.column_name(key) };
            let inferred_type = columns.inferred_type(key, &mut keys, || initial(key)).map_err(|cause| at_line(place, cause))?;
            inferred_type
                .observe(value, &mut keys, 0)
                .map_err(|cause| at_line(place, format!("in the column {key:?}, {cause}. --type COLUMN=text takes any value")))?;
        }
    }
    if keys == 0 {
        return Err(Error::invalid("it has no object with a key"));
    }
    args.check_types(|name| columns.has(name))?;
    Ok(Schema::new(columns.fields()))
}

fn batch(rows: &mut Rows, schema: &SchemaRef, spellings: &[Spelling]) -> Result<Option<RecordBatch>> {
    let fields = schema.flattened_fields().len();
    let mut objects = Vec::new();
    let mut places = Vec::new();
    let mut bytes = 0;
    let mut values = 0;
    while bytes < BATCH_BYTES && values < BATCH_VALUES {
        let Some(Row { entries, place, text_bytes }) = rows.next()? else { break };
        let object = Value::Object(entries);
        bytes += text_bytes;
        values += object.size() * fields;
        objects.push(object);
        places.push(place);
    }
    if objects.is_empty() {
        return Ok(None);
    }
    let arrays = arrays::members(objects, &places, schema.fields(), |at| spellings[at])?;
    let arrays = arrays.into_iter().zip(schema.fields()).map(|(array, field)| check_nulls(array, &places, field));
    RecordBatch::try_new(Arc::clone(schema), arrays.collect::<Result<_>>()?).map(Some).map_err(unreadable)
}
