//! Splits newline-delimited JSON or a JSON array into batches of rows, which any core can then parse.

use std::ops::Range;

use flightcache::{Error, Result};
use flightcache_text::Lines;

use super::inferred_type::described;
use super::value::{Entries, Invalid, Value};
use crate::input::cores::threads;
use crate::input::lines::{MAX_LINE_BYTES, failed};
use crate::input::{BATCH_BYTES, Place, at_line, quoted};

/// Approximate bytes that a parsed row takes in addition to its text.
const ROW_BYTES: usize = 64;
const FORMS: &str = "JSON has to be an array of objects, or one object a line: \
                     `jq -c .` makes such lines, and `jq .KEY` takes an array out of an object";

/// The texts of consecutive rows.
pub(super) struct Texts {
    text: String,
    rows: Vec<(Range<usize>, Place)>,
    /// The reason why the input after these rows cannot be split.
    failure: Option<Error>,
}

impl Texts {
    /// Parses the rows from the index `first` on.
    pub(super) fn parse(&self, first: usize) -> impl Iterator<Item = Result<(Entries<'_>, Place)>> {
        let rows = self.rows[first..].iter().map(|(range, place)| parse(&self.text[range.clone()], *place));
        rows.chain(self.failure.clone().map(Err))
    }
}

pub(super) struct Rows {
    lines: Lines<'static>,
    /// The state for splitting a top-level JSON array, or `None` if the input is newline-delimited.
    array: Option<Array>,
    has_ended: bool,
}

/// Splits a top-level JSON array into its items, without validating them. The input may contain several arrays in a row.
#[derive(Default)]
struct Array {
    /// The chunk of input that is being split. `offset` is the position of its first unread byte.
    part: String,
    offset: usize,
    is_open: bool,
    items: u64,
}

/// Returns whether the first non-blank character of the input opens a JSON array.
pub(super) fn is_array(mut lines: Lines<'_>) -> Result<bool> {
    while let Some(part) = lines.read_part().map_err(failed)? {
        if let Some(first) = part.chars().find(|c| !is_blank(*c)) {
            return Ok(first == '[');
        }
    }
    Ok(false)
}

/// Returns whether `c` is whitespace, a byte order mark (which concatenated files contain), or the Ctrl-Z with which DOS ends a
/// file.
fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{feff}' | '\x1a')
}

impl Rows {
    pub(super) fn new(lines: Lines<'static>, is_array: bool) -> Self {
        Self { lines, array: is_array.then(Array::default), has_ended: false }
    }

    /// Returns the next batch of rows for each core, and none at the end of the input.
    pub(super) fn batches(&mut self) -> Vec<Texts> {
        std::iter::from_fn(|| (!self.has_ended).then(|| self.batch())).take(threads()).collect()
    }

    fn batch(&mut self) -> Texts {
        let mut texts = Texts { text: String::with_capacity(BATCH_BYTES), rows: Vec::new(), failure: None };
        while !self.has_ended && texts.text.len() + texts.rows.len() * ROW_BYTES < BATCH_BYTES {
            let start = texts.text.len();
            match self.append_row(&mut texts.text) {
                Ok(Some(place)) => texts.rows.push((start..texts.text.len(), place)),
                ended => {
                    self.has_ended = true;
                    texts.failure = ended.err();
                }
            }
        }
        texts
    }

    /// Appends the text of the next row, skipping blank lines. Returns `None` at the end of the input.
    fn append_row(&mut self, text: &mut String) -> Result<Option<Place>> {
        if let Some(array) = &mut self.array {
            return array.append_item(&mut self.lines, text);
        }
        while let Some(line) = self.lines.read().map_err(failed)? {
            if !line.chars().all(is_blank) {
                text.push_str(line.trim_start_matches('\u{feff}').trim_end());
                return Ok(Some(self.lines.number.into()));
            }
        }
        Ok(None)
    }
}

impl Array {
    fn append_item(&mut self, lines: &mut Lines<'_>, text: &mut String) -> Result<Option<Place>> {
        let Some(place) = self.skip_to_item(lines)? else { return Ok(None) };
        let start = text.len();
        let mut depth = 0_usize;
        let mut is_in_string = false;
        let mut is_escaped = false;
        while text.len() - start <= MAX_LINE_BYTES && self.fill(lines)? {
            let rest = &self.part[self.offset..];
            let end = rest.bytes().position(|byte| {
                is_in_string ^= byte == b'"' && !is_escaped;
                is_escaped = byte == b'\\' && !is_escaped;
                match byte {
                    _ if is_in_string => {}
                    b',' | b']' if depth == 0 => return true,
                    b'{' | b'[' => depth += 1,
                    b'}' | b']' => depth = depth.saturating_sub(1),
                    _ => {}
                }
                false
            });
            text.push_str(&rest[..end.unwrap_or(rest.len())]);
            self.offset += end.unwrap_or(rest.len());
            if end.is_some() {
                break;
            }
        }
        // A missing quote or comma can also make an item seem too long. In that case, report the parser's syntax error instead.
        if text.len() - start > MAX_LINE_BYTES && !matches!(Value::parse(&text[start..]), Err(Invalid::At(..))) {
            return Err(at_line(place, format!("it is longer than {} MiB", MAX_LINE_BYTES >> 20)));
        }
        Ok(Some(place))
    }

    /// Advances to the start of the array's next item, and returns its position. Returns `None` at the end of the input.
    fn skip_to_item(&mut self, lines: &mut Lines<'_>) -> Result<Option<Place>> {
        while self.fill(lines)? {
            let rest = self.part[self.offset..].trim_start_matches(is_blank);
            self.offset = self.part.len() - rest.len();
            match (rest.bytes().next(), self.is_open) {
                (None, _) => continue,
                (Some(b'['), false) | (Some(b']'), true) => self.is_open = !self.is_open,
                (Some(b','), true) => {}
                (_, false) => return Err(at_line(lines.number, format!("{} follows the end of the array", quoted(rest)))),
                (_, true) => {
                    self.items += 1;
                    return Ok(Some(Place { line: lines.number, item: Some(self.items) }));
                }
            }
            self.offset += 1;
        }
        if self.is_open { Err(at_line(lines.number, "the array is not closed, so the input seems cut off")) } else { Ok(None) }
    }

    /// Reads the next chunk of input if the current chunk is used up. Returns `false` at the end of the input.
    fn fill(&mut self, lines: &mut Lines<'_>) -> Result<bool> {
        if self.offset == self.part.len() {
            lines.read_part().map_err(failed)?.unwrap_or_default().clone_into(&mut self.part);
            self.offset = 0;
        }
        Ok(!self.part.is_empty())
    }
}

fn parse(text: &str, mut place: Place) -> Result<(Entries<'_>, Place)> {
    let cause = match Value::parse(text) {
        Ok(Value::Object(entries)) => return Ok((entries, place)),
        Ok(other) => format!("it is {}. {FORMS}", described(&other)),
        Err(Invalid::Unfinished) => format!("it ends within a value. {FORMS}"),
        Err(Invalid::At(offset, cause)) => {
            let (before, rest) = text.split_at(text.floor_char_boundary(offset));
            // Omit the byte for an array item, because it counts from the start of the item and not of the line.
            let byte = if place.item.is_some() { String::new() } else { format!(" at byte {}", offset + 1) };
            place.line += before.matches('\n').count() as u64;
            format!("invalid JSON: {cause}{byte}: {}", quoted(rest.lines().next().unwrap_or_default()))
        }
    };
    Err(at_line(place, cause))
}
