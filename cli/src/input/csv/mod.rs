//! Reads CSV files, including those that spreadsheets export. `delimiter.rs` finds the delimiter,
//! `rows.rs` finds the header and the data rows, and `columns.rs` chooses the types.
//!
//! In both passes, one thread splits the next batch of rows, while the other cores work on the columns of the current one.

mod columns;
mod delimiter;
mod rows;

use std::fs::File;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use flightcache::Result;
use flightcache_text::{Records, stated_delimiter};

use self::columns::Column;
use self::rows::{Cells, Rows};
use super::convert::{check_nulls, convert};
use super::cores::on_all_cores;
use super::infer::Evidence;
use super::lines;
use super::{InputArgs, Progress, Table, unreadable};

pub(super) fn read(file: &File, mut args: InputArgs, progress: &Progress) -> Result<Table> {
    let mut first = lines::open(progress.pass("checking", file)?, &args)?;
    if let Some(stated) = first.read().map_err(lines::failed)?.and_then(stated_delimiter) {
        args.delimiter.get_or_insert(stated);
        args.skip_lines += 1;
    }
    let lines = |step| lines::open(progress.pass(step, file)?, &args);
    let has_quotes = !args.no_quotes;
    let delimiter = args.delimiter.map_or_else(|| delimiter::detect(|| lines("checking"), has_quotes), Ok)?;
    let open = |step| Rows::new(Records { lines: lines(step)?, delimiter, has_quotes }, &args);

    let mut rows = open("checking")?;
    let mut evidence: Vec<Evidence> = rows.names.iter().map(|_| Evidence::default()).collect();
    let names = rows.names.clone();
    let mut next = rows.cells()?;
    while let Some(cells) = next {
        let observe = |(index, evidence): (usize, &mut Evidence)| {
            for (text, place) in cells.column(index).zip(&cells.places) {
                let Some(text) = text.map(trimmed) else { continue };
                evidence.observe(place.line, text, args.date_order);
                evidence.repeated_name.note(!text.is_empty() && text == names[index], place.line, text);
            }
        };
        next = on_all_cores(evidence.iter_mut().enumerate(), observe, || rows.cells()).1?;
    }
    let columns = columns::decide(&rows, &evidence, delimiter, &args, progress)?;
    rows.warn(progress);

    let schema = Arc::new(Schema::new(columns.iter().map(|column| column.field.clone()).collect::<Vec<_>>()));
    let mut rows = open("sending")?;
    let mut next = rows.cells();
    let of_batches = Arc::clone(&schema);
    let batches = std::iter::from_fn(move || {
        let cells = std::mem::replace(&mut next, Ok(None)).transpose()?;
        Some(cells.and_then(|cells| batch(&cells, &columns, &of_batches, || next = rows.cells())))
    });
    Ok((schema, Box::new(batches)))
}

/// Trims whitespace. The check of two bytes spares most cells the decoding of their first and last characters.
#[inline]
fn trimmed(text: &str) -> &str {
    let is_visible = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_graphic);
    if is_visible(text.as_bytes().first()) && is_visible(text.as_bytes().last()) { text } else { text.trim() }
}

fn batch(cells: &Cells, columns: &[Column], schema: &SchemaRef, meanwhile: impl FnOnce()) -> Result<RecordBatch> {
    let array = |Column { index, field, spelling }: &Column| {
        check_nulls(convert(&cells.column(*index).collect(), &cells.places, field, *spelling)?, &cells.places, field)
    };
    let (arrays, ()) = on_all_cores(columns.iter(), array, meanwhile);
    RecordBatch::try_new(Arc::clone(schema), arrays.into_iter().collect::<Result<_>>()?).map_err(unreadable)
}
