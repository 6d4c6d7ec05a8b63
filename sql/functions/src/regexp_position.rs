//! Implements `regexp_instr` with all of `PostgreSQL`'s arguments. `DataFusion`'s version cannot return the end of a match, and
//! finds a capture group only in the first match.

use arrow::array::{ArrayRef, Int64Array};
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use flightcache_frontend::error::{Because as _, Cause};
use regex::Regex;

use crate::arguments::{Arguments, LastCompiled};
use crate::forms::Form::Of;
use crate::forms::Gives::BigInt;
use crate::forms::Takes::{Integer, Text};
use crate::function::Function;
use crate::regexp::matches_from;

pub(crate) const POSITION: Function = Function::new(
    &["_regexp_instr"],
    "text, pattern, start, number, 0 or 1 for the end, flags, group",
    "The position of a match or of a group in it; 0 if there is none.",
    &[Of(&[Text, Text, Integer, Integer, Integer, Text, Integer], BigInt)],
)
.kernel(position);

fn position(arguments: &Arguments) -> Result<ArrayRef> {
    let texts = [arguments.texts(0)?, arguments.texts(1)?, arguments.texts(5)?];
    let numbers = [arguments.integers(2)?, arguments.integers(3)?, arguments.integers(4)?, arguments.integers(6)?];
    let mut compiled = LastCompiled::new();
    arguments.map::<_, Int64Array>(|row| {
        let [Some(text), Some(pattern), Some(flags)] = texts.each_ref().map(|texts| texts.get(row)) else { return Ok(None) };
        let [Some(start), Some(number), Some(end), Some(group)] = numbers.each_ref().map(|numbers| numbers.get(row)) else {
            return Ok(None);
        };
        if start < 1 || number < 1 || !(0..=1).contains(&end) || group < 0 {
            return exec_err!(
                "regexp_instr counts its start and matches from 1, its groups from 0, and takes 0 or 1 for the end"
            );
        }
        let regex = compiled.get((pattern, flags), |(pattern, flags)| {
            // The flag `c` selects case-sensitive matching, and so overrides an earlier `i`.
            let (before, after) = flags.rsplit_once('c').unwrap_or(("", flags));
            let flags = before.replace(['c', 'i'], "") + after;
            Regex::new(&if flags.is_empty() { pattern.to_owned() } else { format!("(?{flags}){pattern}") })
                .map_err(|e| exec_datafusion_err!("regexp_instr: {:.500}", e.to_string()).because(Cause::InvalidRegex))
        })?;
        // If the pattern has no capture groups, group 1 means the whole match.
        let group = if group == 1 && regex.captures_len() == 1 { 0 } else { group as usize };
        let from = text.char_indices().map(|(at, _)| at).chain([text.len()]).nth(start as usize - 1);
        let found = from.and_then(|from| matches_from(regex, text, from).nth(number as usize - 1)?.get(group));
        Ok(Some(found.map_or(0, |found| text[..if end == 1 { found.end() } else { found.start() }].chars().count() as i64 + 1)))
    })
}
