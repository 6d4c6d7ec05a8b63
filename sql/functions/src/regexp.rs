//! `DuckDB`'s regular expression functions. They use RE2's syntax, in which `\d`, `\s`, `\w` and `\b` apply only to ASCII.

use arrow::array::{ArrayRef, BooleanArray};
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use datafusion::functions::expr_fn::regexp_like;
use datafusion::logical_expr::lit;
use datafusion::logical_expr::simplify::ExprSimplifyResult;
use flightcache_frontend::error::{Because as _, Cause};
use regex::{Captures, Regex};

use crate::arguments::{Arguments, Integers, LastCompiled, Texts};
use crate::forms::Form::{self, Of};
use crate::forms::Gives::{self, Boolean};
use crate::forms::Takes::{Integer, Text};
use crate::function::{Call, Function, becomes};
use crate::regexp_greedy::GreedyPattern;
use crate::text::lists;

/// Minimum number of rows in a batch for which compiling a [`GreedyPattern`] saves more time than it costs.
const MIN_GREEDY_ROWS: usize = 4_000;

const TEST: &[Form] = &[Of(&[Text, Text], Boolean), Of(&[Text, Text, Text], Boolean)];

const fn with_group(gives: Gives) -> [Form; 4] {
    [
        Of(&[Text, Text], gives),
        Of(&[Text, Text, Integer], gives),
        Of(&[Text, Text, Text], gives),
        Of(&[Text, Text, Integer, Text], gives),
    ]
}

pub(crate) const FUNCTIONS: &[Function] = &[
    Function::new(&["regexp_matches"], "text, pattern[, options]", "Whether a part of the text matches.", TEST)
        .rewrite(as_regexp_like)
        .kernel(is_match),
    Function::new(&["regexp_full_match"], "text, pattern[, options]", "Whether the whole text matches.", TEST)
        .rewrite(as_regexp_like)
        .kernel(is_match),
    Function::new(
        &["regexp_extract"],
        "text, pattern[, group][, options]",
        "The first match or a group of it; empty if there is none.",
        &with_group(Gives::Text),
    )
    .kernel(extract),
    Function::new(
        &["regexp_extract_all"],
        "text, pattern[, group][, options]",
        "The list of all matches, or of a group of each.",
        &with_group(Gives::Texts),
    )
    .kernel(extract_all),
    Function::new(
        &["regexp_split_to_array", "string_split_regex", "regexp_split"],
        "text, pattern[, options]",
        "The list of the parts between matches.",
        &[Of(&[Text, Text], Gives::Texts), Of(&[Text, Text, Text], Gives::Texts)],
    )
    .kernel(split),
];

/// Translates an RE2 pattern and its option letters to the syntax of the `regex` crate.
fn translated(function: &str, pattern: &str, options: &str) -> Result<String> {
    let mut ignores_case = false;
    let mut is_literal = false;
    let mut dot_matches_newline = false;
    for option in options.chars() {
        match option {
            'c' | 'i' => ignores_case = option == 'i',
            'l' => is_literal = true,
            'm' | 'n' | 'p' | 's' => dot_matches_newline = option == 's',
            ' ' => {}
            other => return exec_err!("{function} has no option '{other}'. It has c, i, l, m, n, p and s"),
        }
    }
    let mut pattern = if is_literal { regex::escape(pattern) } else { with_ascii_classes(pattern) };
    if function == "regexp_full_match" {
        pattern = format!("^(?:{pattern})$");
    }
    Ok(format!("{}{}{pattern}", if ignores_case { "(?i)" } else { "" }, if dot_matches_newline { "(?s)" } else { "" }))
}

fn with_ascii_classes(pattern: &str) -> String {
    let mut ascii = String::with_capacity(pattern.len());
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        match (letter == '\\').then(|| letters.next()).flatten() {
            None => ascii.push(letter),
            Some('d') => ascii.push_str("[0-9]"),
            Some('D') => ascii.push_str("[^0-9]"),
            Some('s') => ascii.push_str(r"[\t\n\f\r ]"),
            Some('S') => ascii.push_str(r"[^\t\n\f\r ]"),
            Some('w') => ascii.push_str("[0-9A-Za-z_]"),
            Some('W') => ascii.push_str("[^0-9A-Za-z_]"),
            Some('b') => ascii.push_str(r"(?-u:\b)"),
            // `\<` and `\>` are literal characters in RE2, but word boundaries in the `regex` crate.
            Some(sign @ ('<' | '>')) => ascii.push(sign),
            Some(other) => ascii.extend(['\\', other]),
        }
    }
    ascii
}

/// Rewrites a call with a constant pattern to `regexp_like`. `DataFusion` turns simple patterns of that function into `LIKE` or
/// `=`, which scans can evaluate.
fn as_regexp_like(mut call: Call<'_>) -> Result<ExprSimplifyResult> {
    let options = if call.args.len() == 2 { Some("") } else { call.text(2) };
    let Some((pattern, options)) = call.text(1).zip(options) else { return call.keep() };
    let pattern = translated(call.name, pattern, options)?;
    becomes(regexp_like(call.take(0), lit(pattern), None))
}

/// The arguments that the regular expression functions have in common.
struct Search {
    name: &'static str,
    texts: Texts,
    patterns: Texts,
    groups: Option<Integers>,
    options: Option<Texts>,
}

/// A cache of the most recently compiled regular expression, keyed by its pattern and options.
type Compiled<'a> = LastCompiled<(&'a str, &'a str), Regex>;

impl Search {
    fn new(arguments: &Arguments) -> Result<Self> {
        let optional =
            |is_group: bool| (2..arguments.count()).find(|at| arguments.array(*at).data_type().is_integer() == is_group);
        Ok(Self {
            name: arguments.name,
            texts: arguments.texts(0)?,
            patterns: arguments.texts(1)?,
            groups: optional(true).map(|at| arguments.integers(at)).transpose()?,
            options: optional(false).map(|at| arguments.texts(at)).transpose()?,
        })
    }

    /// Returns a row's pattern and options, or `None` if either is NULL.
    fn source(&self, row: usize) -> Option<(&str, &str)> {
        self.patterns.get(row).zip(self.options.as_ref().map_or(Some(""), |options| options.get(row)))
    }

    /// Returns a row's text, compiled regular expression and capture group index, or `None` if an argument is NULL.
    fn get<'a, 'c>(&'a self, row: usize, compiled: &'c mut Compiled<'a>) -> Result<Option<(&'a str, &'c Regex, usize)>> {
        let group = self.groups.as_ref().map_or(Some(0), |groups| groups.get(row));
        let (Some(text), Some(source), Some(group)) = (self.texts.get(row), self.source(row), group) else {
            return Ok(None);
        };
        let regex = compiled.get(source, |(pattern, options)| {
            Regex::new(&translated(self.name, pattern, options)?)
                .map_err(|e| exec_datafusion_err!("{}: {:.500}", self.name, e.to_string()).because(Cause::InvalidRegex))
        })?;
        let group = usize::try_from(group).map_err(|_| exec_datafusion_err!("{} has no group {group}", self.name))?;
        Ok(Some((text, regex, group)))
    }
}

fn is_match(arguments: &Arguments) -> Result<ArrayRef> {
    let search = Search::new(arguments)?;
    let mut compiled = Compiled::new();
    arguments.map::<_, BooleanArray>(|row| Ok(search.get(row, &mut compiled)?.map(|(text, regex, _)| regex.is_match(text))))
}

fn extract(arguments: &Arguments) -> Result<ArrayRef> {
    let search = Search::new(arguments)?;
    let mut compiled = Compiled::new();
    let mut locations = LastCompiled::new();
    let is_constant = arguments.rows >= MIN_GREEDY_ROWS && (1..arguments.count()).all(|at| arguments.array(at).len() == 1);
    // Compile the constant pattern for the first non-NULL text. This also reports an invalid pattern.
    let first = (0..arguments.rows).find(|&row| is_constant && search.texts.get(row).is_some());
    let first = first.map(|row| search.get(row, &mut compiled)).transpose()?.flatten();
    let greedy = first.and_then(|(_, regex, group)| GreedyPattern::new(regex.as_str(), group));
    arguments.write(|row, extracted| {
        if let Some(found) = greedy.as_ref().and_then(|greedy| greedy.extract(search.texts.get(row)?)) {
            extracted.push_str(found);
            return Ok(true);
        }
        let Some((text, regex, group)) = search.get(row, &mut compiled)? else { return Ok(false) };
        let found = if group == 0 {
            regex.find(text).map(|found| found.as_str())
        } else {
            // Capture locations are specific to a regular expression, so allocate them again only when the pattern changes.
            let groups = locations.get(search.source(row), |_| Ok(regex.capture_locations()))?;
            regex.captures_read(groups, text).and_then(|_| groups.get(group)).map(|(start, end)| &text[start..end])
        };
        extracted.extend(found);
        Ok(true)
    })
}

/// Iterates over the matches in `text` from the byte offset `start`. Like RE2 and `PostgreSQL`, and unlike the `regex` crate's
/// iterator, it finds an empty match directly after another match.
pub(crate) fn matches_from<'a>(regex: &Regex, text: &'a str, mut start: usize) -> impl Iterator<Item = Captures<'a>> {
    std::iter::from_fn(move || {
        let groups = (start <= text.len()).then(|| regex.captures_at(text, start))??;
        let whole = groups.get_match();
        start = whole.end() + if whole.is_empty() { text[whole.end()..].chars().next().map_or(1, char::len_utf8) } else { 0 };
        Some(groups)
    })
}

fn extract_all(arguments: &Arguments) -> Result<ArrayRef> {
    let search = Search::new(arguments)?;
    let mut compiled = Compiled::new();
    lists(arguments, arguments.rows, |row, push| {
        let Some((text, regex, group)) = search.get(row, &mut compiled)? else { return Ok(false) };
        if group >= regex.captures_len() {
            return exec_err!("regexp_extract_all: the pattern has no group {group}");
        }
        matches_from(regex, text, 0).try_for_each(|groups| push(groups.get(group).map(|found| found.as_str())))?;
        Ok(true)
    })
}

fn split(arguments: &Arguments) -> Result<ArrayRef> {
    let search = Search::new(arguments)?;
    let mut compiled = Compiled::new();
    lists(arguments, arguments.rows, |row, push| {
        let Some((text, regex, _)) = search.get(row, &mut compiled)? else { return Ok(false) };
        let mut start = 0;
        for found in regex.find_iter(text) {
            // An empty match splits the text only between two characters, never at the start of a part or the end of the text.
            if !found.is_empty() || (found.start() > start && found.end() < text.len()) {
                push(Some(&text[start..found.start()]))?;
                start = found.end();
            }
        }
        push(Some(&text[start..]))?;
        Ok(true)
    })
}
