//! Reads the objects of newline-delimited JSON or of a JSON array. One thread splits the input, and all cores parse it.

use std::collections::VecDeque;

use flightcache::Result;
use flightcache_text::Lines;

use super::inferred_type::described;
use super::value::Value;
use crate::input::cores::on_all_cores;
use crate::input::lines::{MAX_LINE_BYTES, failed};
use crate::input::{BATCH_BYTES, Place, at_line, quoted};

/// Number of objects that a core parses at a time.
const TASK_ROWS: usize = 256;
const FORMS: &str = "JSON has to be an array of objects, or one object a line: \
                     `jq -c .` makes such lines, and `jq .KEY` takes an array out of an object";

pub(super) struct Row {
    pub(super) entries: Vec<(String, Value)>,
    pub(super) place: Place,
    pub(super) text_bytes: usize,
}

pub(super) struct Rows {
    lines: Lines<'static>,
    /// The state for splitting a top-level JSON array, or `None` if the input is newline-delimited.
    array: Option<Array>,
    parsed: VecDeque<Result<Row>>,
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
        Self { lines, array: is_array.then(Array::default), parsed: VecDeque::new() }
    }

    /// Returns the next JSON object, skipping blank lines. Returns `None` at the end of the input.
    pub(super) fn next(&mut self) -> Result<Option<Row>> {
        if self.parsed.is_empty() {
            let mut texts = Vec::new();
            let mut bytes = 0;
            let failure = loop {
                match self.next_text() {
                    Ok(Some((text, place))) => {
                        bytes += text.len() + size_of::<Row>();
                        texts.push((text, place));
                    }
                    ended => break ended.err(),
                }
                if bytes >= BATCH_BYTES {
                    break None;
                }
            };
            let mut tasks: Vec<_> = texts.chunks(TASK_ROWS).map(|texts| (texts, Vec::new())).collect();
            on_all_cores(
                tasks.iter_mut(),
                |(texts, rows)| rows.extend(texts.iter().map(|(text, place)| parse(text, *place))),
                || (),
            );
            self.parsed.extend(tasks.into_iter().flat_map(|(_, rows)| rows).chain(failure.map(Err)));
        }
        self.parsed.pop_front().transpose()
    }

    fn next_text(&mut self) -> Result<Option<(String, Place)>> {
        if let Some(array) = &mut self.array {
            return array.next(&mut self.lines);
        }
        loop {
            let place = (self.lines.number + 1).into();
            let Some(line) = self.lines.read().map_err(failed)? else { return Ok(None) };
            if !line.chars().all(is_blank) {
                return Ok(Some((line.trim_start_matches('\u{feff}').trim_end().to_owned(), place)));
            }
        }
    }
}

impl Array {
    fn next(&mut self, lines: &mut Lines<'_>) -> Result<Option<(String, Place)>> {
        let Some(place) = self.skip_to_item(lines)? else { return Ok(None) };
        let mut text = String::new();
        let mut depth = 0_usize;
        let mut is_in_string = false;
        let mut is_escaped = false;
        while text.len() <= MAX_LINE_BYTES && self.fill(lines)? {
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
        if text.len() > MAX_LINE_BYTES && Value::parse(&text).err().is_none_or(|error| error.is_eof()) {
            return Err(at_line(place, format!("it is longer than {} MiB", MAX_LINE_BYTES >> 20)));
        }
        Ok(Some((text, place)))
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

fn parse(text: &str, mut place: Place) -> Result<Row> {
    let cause = match Value::parse(text) {
        Ok(Value::Object(entries)) => return Ok(Row { entries, place, text_bytes: text.len() }),
        Ok(other) => format!("it is {}. {FORMS}", described(&other)),
        Err(error) if error.is_eof() => format!("it ends within a value. {FORMS}"),
        Err(error) => {
            let lines_before = error.line().saturating_sub(1);
            let line = text.split('\n').nth(lines_before).unwrap_or_default();
            let rest = &line[line.floor_char_boundary(error.column().saturating_sub(1))..];
            // Omit the column for an array item, because the parser counts from the start of the item and not of the line.
            let byte = if place.item.is_some() { String::new() } else { format!(" at byte {}", error.column()) };
            let position = format!(" at line {} column {}", error.line(), error.column());
            place.line += lines_before as u64;
            format!("invalid JSON: {}{byte}: {}", error.to_string().trim_end_matches(&position), quoted(rest))
        }
    };
    Err(at_line(place, cause))
}
