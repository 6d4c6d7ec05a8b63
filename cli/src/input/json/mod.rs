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
use self::rows::{Rows, Texts};
use self::value::Value;
use super::convert::{Spelling, check_nulls};
use super::cores::on_all_cores;
use super::lines;
use super::{BATCH_VALUES, InputArgs, Progress, Table, at_line, unreadable};

pub(super) fn read(file: &File, args: &InputArgs, progress: &Progress) -> Result<Table> {
    let lines = |step| lines::open(progress.pass(step, file)?, args);
    let is_array = rows::is_array(lines("checking")?)?;
    let mut rows = Rows::new(lines("checking")?, is_array);
    let schema = Arc::new(schema(&mut rows, args)?);
    let spellings: Vec<Spelling> = schema.fields().iter().map(|field| args.spelling(field.name())).collect();
    let of_batches = Arc::clone(&schema);
    let convert = Arc::new(move |texts: &Texts, first| batch(texts, first, &of_batches, &spellings).transpose());
    let mut rows = Rows::new(lines("sending")?, is_array);
    let mut next = rows.batches();
    let rounds = std::iter::from_fn(move || {
        let round = Some(std::mem::take(&mut next)).filter(|round| !round.is_empty())?;
        let (first_batches, ()) = on_all_cores(round.iter(), |texts| convert(texts, 0), || next = rows.batches());
        let convert = Arc::clone(&convert);
        Some(round.into_iter().zip(first_batches).flat_map(move |(texts, first_batch)| {
            // Rows with many NULLs make further batches. They are converted one at a time, because they could fill the memory.
            let convert = Arc::clone(&convert);
            let mut converted = 0;
            std::iter::successors(first_batch, move |last| {
                converted += last.as_ref().ok()?.num_rows();
                convert(&texts, converted)
            })
        }))
    });
    Ok((schema, Box::new(rounds.flatten())))
}

/// The state of type inference for the columns of JSON input.
#[derive(Clone, Default, PartialEq)]
struct Columns {
    members: Members,
    /// Number of distinct keys at all nesting levels, which the limit on columns applies to.
    keys: usize,
}

impl Columns {
    fn inferred_type(&mut self, key: &str, at: usize, args: &InputArgs) -> Result<(&mut InferredType, &mut usize), String> {
        let initial = || args.declared(key).map_or(InferredType::Unknown, InferredType::Declared);
        Ok((self.members.inferred_type(key, at, &mut self.keys, initial)?, &mut self.keys))
    }

    fn observe(&mut self, texts: &Texts, args: &InputArgs) -> Result<()> {
        for row in texts.parse(0) {
            let (entries, place) = row?;
            for (at, (key, value)) in entries.iter().enumerate() {
                let key = if self.members.position(key, at).is_some() { key } else { args.column_name(key) };
                let (inferred_type, keys) = self.inferred_type(key, at, args).map_err(|cause| at_line(place, cause))?;
                let refused =
                    |cause| at_line(place, format!("in the column {key:?}, {cause}. --type COLUMN=text takes any value"));
                inferred_type.observe(value, keys, 0).map_err(refused)?;
            }
        }
        Ok(())
    }
}

fn schema(rows: &mut Rows, args: &InputArgs) -> Result<Schema> {
    let mut columns = Columns::default();
    // Start with all columns of the target table. JSON writers often omit nulls, so a column may never appear in the input.
    for field in args.table.iter().flat_map(|table| table.fields()) {
        columns.inferred_type(field.name(), 0, args).map_err(Error::invalid)?;
    }
    let mut next = rows.batches();
    while !next.is_empty() {
        // Most batches show nothing new. All cores check that on copies, and only the other batches are then observed in order.
        let is_new = |texts| {
            let mut copy = columns.clone();
            columns.keys == 0 || copy.observe(texts, args).is_err() || copy != columns
        };
        let (are_new, following) = on_all_cores(next.iter(), is_new, || rows.batches());
        next.iter().zip(are_new).filter(|(_, is_new)| *is_new).try_for_each(|(texts, _)| columns.observe(texts, args))?;
        next = following;
    }
    if columns.keys == 0 {
        return Err(Error::invalid("it has no object with a key"));
    }
    args.check_types(|name| columns.members.position(name, 0).is_some())?;
    Ok(Schema::new(columns.members.fields()))
}

/// Converts the rows from the index `first` on, until they have [`BATCH_VALUES`] values. Returns `None` if no row is left.
fn batch(texts: &Texts, first: usize, schema: &SchemaRef, spellings: &[Spelling]) -> Result<Option<RecordBatch>> {
    let fields = schema.flattened_fields().len();
    let mut rows = texts.parse(first);
    let mut objects = Vec::new();
    let mut places = Vec::new();
    let mut values = 0;
    while values < BATCH_VALUES {
        let Some((entries, place)) = rows.next().transpose()? else { break };
        let object = Value::Object(entries);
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
