//! Reads CSV files, including those that spreadsheets export. `delimiter.rs` and `records.rs` split the text into cells,
//! `rows.rs` finds the header and the data rows, and `columns.rs` chooses the types.

mod columns;
mod delimiter;
mod records;
mod rows;

use std::fs::File;
use std::sync::Arc;

use arrow::array::{RecordBatch, StringBuilder};
use arrow::datatypes::{Schema, SchemaRef};
use flightcache::Result;

use self::columns::Column;
use self::records::Records;
use self::rows::Rows;
use super::convert::{check_nulls, convert};
use super::infer::Evidence;
use super::lines::Lines;
use super::{BATCH_BYTES, BATCH_VALUES, InputArgs, Progress, Table, unreadable};

pub(super) fn read(file: &File, mut args: InputArgs, progress: &Progress) -> Result<Table> {
    let first_line = Lines::new(progress.pass("checking", file)?, &args)?.read()?;
    if let Some(stated) = first_line.as_deref().and_then(delimiter::stated) {
        args.delimiter.get_or_insert(stated);
        args.skip_lines += 1;
    }
    let lines = |step| Lines::new(progress.pass(step, file)?, &args);
    let has_quotes = !args.no_quotes;
    let delimiter = args.delimiter.map_or_else(|| delimiter::detect(|| lines("checking"), has_quotes), Ok)?;
    let open = |step| Rows::new(Records { lines: lines(step)?, delimiter, has_quotes }, &args);

    let mut rows = open("checking")?;
    let mut evidence: Vec<Evidence> = rows.names.iter().map(|_| Evidence::default()).collect();
    while let Some(line) = rows.advance()? {
        for (index, evidence) in evidence.iter_mut().enumerate() {
            let text = rows.value(index).unwrap_or("").trim();
            evidence.observe(line, text, args.date_order);
            evidence.repeated_name.note(!text.is_empty() && text == rows.names[index], line, text);
        }
    }
    let columns = columns::decide(&rows, &evidence, delimiter, &args, progress)?;
    rows.warn(progress);

    let schema = Arc::new(Schema::new(columns.iter().map(|column| column.field.clone()).collect::<Vec<_>>()));
    let mut rows = open("sending")?;
    Ok((Arc::clone(&schema), Box::new(std::iter::from_fn(move || batch(&mut rows, &columns, &schema).transpose()))))
}

fn batch(rows: &mut Rows, columns: &[Column], schema: &SchemaRef) -> Result<Option<RecordBatch>> {
    let mut texts: Vec<StringBuilder> = columns.iter().map(|_| StringBuilder::with_capacity(0, 0)).collect();
    let mut lines = Vec::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES && lines.len() * columns.len() < BATCH_VALUES {
        let Some(line) = rows.advance()? else { break };
        lines.push(line.into());
        bytes += rows.bytes();
        for (column, texts) in columns.iter().zip(&mut texts) {
            texts.append_option(rows.value(column.index));
        }
    }
    if lines.is_empty() {
        return Ok(None);
    }
    let arrays = columns.iter().zip(&mut texts).map(|(Column { field, spelling, .. }, texts)| {
        check_nulls(convert(&texts.finish(), &lines, field, *spelling)?, &lines, field)
    });
    RecordBatch::try_new(Arc::clone(schema), arrays.collect::<Result<_>>()?).map(Some).map_err(unreadable)
}
