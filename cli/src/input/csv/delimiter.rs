//! Detects the delimiter of a CSV file from its first rows. A later row that does not fit causes an error when it is read.

use flightcache::{Error, Result};

use flightcache_text::number::{DecimalMark, Number};
use flightcache_text::{Lines, Record, Records};

/// The delimiters to try. If several fit equally well, the last one in this list is preferred.
const CANDIDATES: [char; 4] = ['|', ';', ',', '\t'];
const SAMPLE_ROWS: usize = 100;

/// How well a delimiter splits the sample. Later variants are better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    /// The delimiter does not split the rows into columns.
    SplitsNothing,
    /// The first row has one cell, like a title, and most other rows have the same larger number of cells.
    BelowTitle,
    /// The delimiter splits the first row into several cells, but only some rows have that same number of cells. Holds the
    /// number of such rows.
    SomeRows(usize),
    AllRows,
}

/// Detects the delimiter by trying each candidate on the first rows. Each call of `open` must read the file from its first row.
pub(super) fn detect(open: impl Fn() -> Result<Lines<'static>>, has_quotes: bool) -> Result<char> {
    let mut fits = Vec::new();
    for delimiter in CANDIDATES {
        fits.push((fit(Records { lines: open()?, delimiter, has_quotes }), delimiter));
    }
    fits.sort_by_key(|(fit, _)| *fit);
    match fits[..] {
        [.., (Some(Fit::AllRows), other), (_, best)] if best != '\t' => {
            Err(Error::invalid(format!("both {other:?} and {best:?} split the rows evenly: choose with --delimiter")))
        }
        [.., (Some(fit), best)] if fit > Fit::SplitsNothing => Ok(best),
        // The file has one column. If its commas are all decimal marks, choose a delimiter that does not split the numbers.
        _ => Ok(if has_commas_in_numbers(open()?) { ';' } else { ',' }),
    }
}

fn fit(mut records: Records<'_>) -> Option<Fit> {
    let mut record = Record::default();
    let mut widths = Vec::new();
    let mut is_broken = false;
    let mut are_numbers = records.delimiter == ',';
    while widths.len() < SAMPLE_ROWS && !is_broken {
        match records.read(&mut record) {
            Ok(true) if record.is_blank() => {}
            Ok(true) => {
                are_numbers &=
                    widths.is_empty() || is_number(&record.cells().map(|cell| cell.text).collect::<Vec<_>>().join(","));
                let has_extra_delimiter = widths.first() == Some(&(record.width() - 1)) && record.ends_in_delimiter();
                widths.push(record.width() - usize::from(has_extra_delimiter));
            }
            Ok(false) => break,
            Err(_) => is_broken = true,
        }
    }
    let rows_of = |width: usize| widths.iter().filter(|other| **other == width).count();
    Some(match (*widths.first()?, *widths.last()?) {
        (1, last @ 2..) if !are_numbers && rows_of(last) > 1 && rows_of(last) * 2 >= widths.len() => Fit::BelowTitle,
        (1, _) => Fit::SplitsNothing,
        (first, _) if is_broken || rows_of(first) < widths.len() => Fit::SomeRows(rows_of(first)),
        _ => Fit::AllRows,
    })
}

fn has_commas_in_numbers(mut lines: Lines<'_>) -> bool {
    let sample = std::iter::from_fn(|| Some(lines.read().ok()??.to_owned())).take(SAMPLE_ROWS);
    let mut with_commas = sample.filter(|line| line.contains(',')).peekable();
    with_commas.peek().is_some() && with_commas.all(|line| is_number(&line))
}

fn is_number(text: &str) -> bool {
    Number::parse(text.trim(), DecimalMark::Comma).is_some()
}
