//! Determines the name, type and parsing options of each CSV column. An ambiguous case causes an error or a warning.

use std::collections::{BTreeMap, HashSet};

use arrow::datatypes::{DataType, Field};
use flightcache::Result;

use super::rows::{Rows, positional_name};
use crate::input::convert::{Spelling, is_null_word, is_text};
use crate::input::infer::{Evidence, Example, MARKS, ORDERS, Ways, character_pattern};
use crate::input::{InputArgs, Progress, at_line, quoted};
use flightcache_text::number::DecimalMark;

const POINT: usize = DecimalMark::Point as usize;
/// Maximum number of column names in each list of a warning.
const MAX_NAMED_COLUMNS: usize = 10;

pub(super) struct Column {
    /// The column's 0-based position in the file.
    pub(super) index: usize,
    pub(super) field: Field,
    pub(super) spelling: Spelling,
}

/// Chooses the type of each CSV column, using the settings that apply to the whole file.
struct Decider<'a> {
    args: &'a InputArgs,
    delimiter: char,
    /// The file's decimal mark (point or comma), as an index into `MARKS`. It is set if all unambiguous columns use the same
    /// mark.
    mark: Option<usize>,
    /// For each date separator, whether the file puts the day or the month first, as an index into `ORDERS`. An entry is set if
    /// all unambiguous columns use the same order.
    orders: [(char, Option<usize>); 2],
    warnings: Vec<String>,
}

pub(super) fn decide(
    rows: &Rows,
    evidence: &[Evidence],
    delimiter: char,
    args: &InputArgs,
    progress: &Progress,
) -> Result<Vec<Column>> {
    let doubt = if args.header || args.no_header { None } else { check_header(rows, evidence, args)? };
    let is_declared_text = |name: &str| args.declared(name).is_some_and(|field| is_text(field.data_type()));
    let typed = evidence.iter().zip(&rows.names).filter(|(evidence, name)| !evidence.is_code() && !is_declared_text(name));
    let mark = agreed(typed.clone().map(|(evidence, _)| &evidence.numbers));
    let orders = ['/', '-'].map(|separator| {
        let alike = typed.clone().filter(|(evidence, _)| evidence.separator == Some(separator));
        (separator, agreed(alike.map(|(evidence, _)| &evidence.dates)))
    });
    let mut decider = Decider { args, delimiter, mark, orders, warnings: doubt.into_iter().collect() };
    let mut names = HashSet::new();
    let mut columns = Vec::new();
    for (index, (name, evidence)) in rows.names.iter().zip(evidence).enumerate() {
        // Skip the empty, unnamed column that a trailing delimiter on each row produces.
        if index > 0 && name.is_empty() && evidence.values == 0 && evidence.null_word.0.is_none() {
            continue;
        }
        let name = if name.is_empty() { positional_name(index) } else { args.column_name(name).to_owned() };
        if !names.insert(name.clone()) {
            return Err(at_line(rows.first_line, format!("two columns are called {name:?}")));
        }
        columns.push(decider.column(index, &name, evidence)?);
    }
    args.check_types(|name| names.contains(name))?;
    columns.sort_by_cached_key(|column| args.position(column.field.name()));
    for warning in decider.warnings.into_iter().chain(mixed_nulls(&columns, evidence)) {
        progress.warn(&warning);
    }
    Ok(columns)
}

/// Returns a warning for each word, such as `NA`, that is read as NULL in some columns and as text in others.
fn mixed_nulls(columns: &[Column], evidence: &[Evidence]) -> impl Iterator<Item = String> {
    let mut by_word: BTreeMap<&str, [Vec<String>; 2]> = BTreeMap::new();
    for Column { index, field, .. } in columns {
        for word in &evidence[*index].null_words {
            by_word.entry(word).or_default()[usize::from(is_text(field.data_type()))].push(quoted(field.name()));
        }
    }
    by_word.into_iter().filter(|(_, sides)| sides.iter().all(|names| !names.is_empty())).map(|(word, sides)| {
        let [nulls, texts] = sides.map(|names| match names.len().saturating_sub(MAX_NAMED_COLUMNS) {
            0 => names.join(", "),
            more => format!("{} and {more} more", names[..MAX_NAMED_COLUMNS].join(", ")),
        });
        format!("{word} is NULL in {nulls}, but stays text in {texts}. --null '{word}' makes it NULL in every column")
    })
}

/// Checks that the first row is a header. Returns an error if it looks like a title or like data, and a warning if only some
/// cells look like data. Only the first column may be unnamed, as the index column of pandas is.
fn check_header(rows: &Rows, evidence: &[Evidence], args: &InputArgs) -> Result<Option<String>> {
    let columns = rows.names.iter().zip(evidence);
    if let Some(index) = columns.clone().skip(1).position(|(name, evidence)| name.is_empty() && evidence.values > 0) {
        let cause =
            format!("column {} has no name. --skip-lines leaves out a title; see also --header and --no-header", index + 2);
        return Err(at_line(rows.first_line, cause));
    }
    let is_typed = |evidence: &Evidence| {
        (evidence.values > 0 && evidence.is_code()) || (0..2).any(|way| !is_text(&evidence.data_type(way, way)))
    };
    let is_value = |(name, column): &(&String, &Evidence)| {
        let mut own = Evidence::default();
        own.observe(0, name, None);
        let has_only_digits = name.contains(|c: char| c.is_ascii_digit()) && !name.contains(char::is_alphabetic);
        (is_typed(&own) || has_only_digits || (is_null_word(name) && is_typed(column))) && args.position(name) == usize::MAX
    };
    let named = columns.filter(|(name, _)| !name.is_empty());
    if named.clone().any(|column| is_value(&column)) && named.clone().all(|column| is_value(&column) || !is_typed(column.1)) {
        return Err(at_line(rows.first_line, "it looks like data rather than names: add --no-header, or --header"));
    }
    let is_blank = |name: &str| is_null_word(name) || !name.contains(char::is_alphanumeric);
    let is_like_values = |(name, column): &(&String, &Evidence)| {
        let has_their_pattern = column.character_pattern.is_some() && column.character_pattern == character_pattern(name);
        (column.repeated_name.0.is_some() || has_their_pattern || is_blank(name)) && args.position(name) == usize::MAX
    };
    let has_proof = named.clone().any(|(name, column)| is_typed(column) && !is_blank(name));
    let doubtful = named.clone().find(|column| is_value(column) || (!has_proof && is_like_values(column)));
    Ok(doubtful.map(|(name, _)| {
        format!("line {} is read as the header, though {} looks like a value; see --no-header", rows.first_line, quoted(name))
    }))
}

fn agreed<'a>(columns: impl Iterator<Item = &'a Ways>) -> Option<usize> {
    let mut shown = columns.filter_map(Ways::only);
    shown.next().filter(|first| shown.all(|other| other == *first))
}

impl Decider<'_> {
    fn column(&mut self, index: usize, name: &str, evidence: &Evidence) -> Result<Column> {
        let known_mark = self.args.decimal.map(|mark| mark as usize).or(evidence.numbers.best()).or(self.mark);
        let of_others = self.orders.iter().find(|(separator, _)| evidence.separator == Some(*separator));
        let order = evidence.dates.best().or(of_others.and_then(|(_, order)| *order));
        let mark = known_mark.unwrap_or(POINT);
        let declared = self.args.declared(name);
        let is_inferred = declared.is_none();
        let field = declared.unwrap_or_else(|| Field::new(name, evidence.data_type(mark, order.unwrap_or(0)), true));
        let data_type = field.data_type();
        let refuse = |example: &Example, cause: &str| match &example.0 {
            Some((line, value)) => Err(at_line(*line, format!("{value} in the column {name:?} is ambiguous: add {cause}"))),
            None => Ok(()),
        };
        let mut warn = |example: &Example, what: &str| {
            self.warnings
                .extend(example.0.iter().map(|(line, value)| format!("line {line}: {value} in the column {name:?} {what}")));
        };
        if data_type.is_numeric() && known_mark.is_none() {
            // A value such as 1.234 may mean 1234 in locales that use a decimal comma. Files from those locales usually have
            // semicolons as delimiters. Reject such a value as ambiguous if the delimiter is a semicolon, or if the column has
            // thousands separators.
            if self.delimiter == ';' || evidence.grouped[POINT].0.is_some() {
                refuse(&evidence.numbers.ambiguous, "--decimal point or --decimal comma")?;
            } else if self.delimiter != ',' {
                warn(&evidence.numbers.ambiguous, "is read with a decimal point; see --decimal");
            }
        }
        if data_type.is_temporal() && order.is_none() {
            refuse(&evidence.dates.ambiguous, "--date-order dmy or --date-order mdy")?;
        }
        if is_inferred && data_type.is_numeric() && self.args.decimal.is_none() {
            if *data_type == DataType::Int64 {
                warn(&evidence.grouped[mark], "is read as an integer with marks between its thousands; see --decimal and --type");
            } else if self.delimiter == ',' {
                warn(&evidence.numbers.misfit[POINT], "is read with a decimal comma; see --decimal and --type");
            }
        }
        if let Some(padded) = evidence.zeros[mark].doubtful().filter(|_| is_inferred && data_type.is_numeric()) {
            warn(padded, "is read as a number, without its last zero; if it is a version, see --type");
        }
        if !is_text(data_type) {
            warn(&evidence.null_word, "is read as NULL; see --null and --type");
        } else if is_inferred && !evidence.is_code() {
            if evidence.numbers.fits(mark) {
                warn(
                    &evidence.zeros[mark].twin,
                    "differs from an earlier value only in its last zeros, so the column is text; see --type",
                );
            }
            if evidence.dates.fits(order.unwrap_or(0)) {
                if let Some(time) = evidence.unreachable_time() {
                    warn(time, "is out of range for a timestamp of nanoseconds, so the column is text");
                }
                warn(&evidence.mixed_offset, "mixes times with and without offsets, so the column is text; see --type");
            }
            for (ways, way, noun) in [(&evidence.numbers, mark, "number"), (&evidence.dates, order.unwrap_or(0), "date")] {
                if ways.fitting[0].max(ways.fitting[1]) * 2 >= evidence.values {
                    warn(
                        &ways.misfit[way],
                        &format!("is no {noun} like the others, so the column is text; see --null and --type"),
                    );
                }
            }
        }
        let order = self.args.date_order.or(order.map(|order| ORDERS[order]));
        Ok(Column { index, field, spelling: Spelling { mark: MARKS[mark], order, ..self.args.spelling(name) } })
    }
}
