//! The options of `COPY … TO STDOUT`, which choose text, CSV or binary. Like `PostgreSQL`, the port refuses options that
//! contradict each other, or whose output could not be read back.

use std::collections::HashSet;

use flightcache_postgres::values::rows::Lines;

use super::command::syntax_error;
use super::failure::{Failure, NOT_SUPPORTED, Result, SYNTAX_ERROR, refuse_if};
use super::script::Words;

/// The header of binary `COPY` output: the signature, empty flags and an empty extension area.
pub(super) const BINARY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
const INVALID_VALUE: &str = "22023";
/// Maximum number of columns that `FORCE_QUOTE` may name, which is the number that a row of the protocol can have.
const MAX_COLUMNS: usize = i16::MAX as usize;

#[derive(Debug)]
pub(super) enum CopyFormat {
    Binary,
    Lines { lines: Lines, has_header: bool, forced: Option<ForceQuote> },
}

/// The columns whose values are always quoted.
#[derive(Debug)]
pub(super) enum ForceQuote {
    All,
    Named(Vec<String>),
}

impl ForceQuote {
    /// Reads `*`, `(a, b)`, or the older `a, b`.
    fn parse(words: &mut Words<'_>) -> Option<Self> {
        if words.accept("*") {
            return Some(Self::All);
        }
        let is_bracketed = words.accept("(");
        let mut names = vec![words.value()?];
        while names.len() < MAX_COLUMNS && words.accept(",") {
            names.push(words.value()?);
        }
        (!is_bracketed || words.accept(")")).then_some(Self::Named(names))
    }

    /// Returns for each of a result's `columns` whether it is quoted.
    pub(super) fn resolve(&self, columns: &[&str]) -> Result<Vec<bool>> {
        let Self::Named(names) = self else { return Ok(vec![true; columns.len()]) };
        let mut is_quoted = vec![false; columns.len()];
        for name in names {
            let at = columns.iter().position(|column| column == name);
            let at = at.ok_or_else(|| Failure::new("42703", format!("column \"{name:.100}\" does not exist")))?;
            if std::mem::replace(&mut is_quoted[at], true) {
                return Err(Failure::new("42701", format!("column \"{name:.100}\" specified more than once")));
            }
        }
        Ok(is_quoted)
    }
}

/// The options as they were written.
#[derive(Default)]
struct Options {
    format: Option<String>,
    delimiter: Option<String>,
    null: Option<String>,
    quote: Option<String>,
    escape: Option<String>,
    has_header: bool,
    forced: Option<ForceQuote>,
}

impl Options {
    fn parse(mut words: Words<'_>) -> Result<Self> {
        words.accept("WITH");
        if let Some(options) = words.bracketed() {
            if !words.is_at_end() {
                return Err(syntax_error(&words));
            }
            words = Words::new(options);
        }
        let mut options = Self::default();
        let mut seen = HashSet::new();
        while !words.is_at_end() {
            let before = words.clone();
            let option = if words.accept("FORCE QUOTE") { Some("force_quote".to_owned()) } else { words.value() };
            let option = option.ok_or_else(|| syntax_error(&before))?;
            words.accept("AS");
            let mut value = || words.value().ok_or_else(|| syntax_error(&before));
            match option.as_str() {
                "format" => options.format = Some(value()?),
                "csv" | "binary" => options.format = Some(option.clone()),
                "delimiter" => options.delimiter = Some(value()?),
                "null" => options.null = Some(value()?),
                "quote" => options.quote = Some(value()?),
                "escape" => options.escape = Some(value()?),
                "encoding" if value()?.to_ascii_lowercase().replace('-', "") == "utf8" => {}
                "force_quote" => options.forced = Some(ForceQuote::parse(&mut words).ok_or_else(|| syntax_error(&before))?),
                "header" => {
                    let stated = words.accept_any(&[
                        "true", "on", "1", "'true'", "'t'", "'on'", "false", "off", "0", "'false'", "'f'", "'off'",
                    ]);
                    options.has_header = stated.is_none_or(|stated| !stated.contains(['f', '0']));
                }
                other => {
                    let message = format!("this form of the option {other:.100} of COPY is not supported");
                    return Err(Failure::new(NOT_SUPPORTED, message));
                }
            }
            let is_new = seen.insert(if matches!(option.as_str(), "csv" | "binary") { "format".to_owned() } else { option });
            refuse_if(!is_new, SYNTAX_ERROR, "conflicting or redundant options")?;
            words.accept(",");
        }
        Ok(options)
    }
}

impl CopyFormat {
    /// Reads `[WITH] (FORMAT csv, HEADER)`, or the older `[WITH] CSV HEADER`.
    pub(super) fn parse(words: Words<'_>) -> Result<Self> {
        let Options { format, delimiter, null, quote, escape, has_header, forced } = Options::parse(words)?;
        let format = format.as_deref().unwrap_or("text");
        if !["text", "csv", "binary"].contains(&format) {
            return Err(Failure::new(INVALID_VALUE, format!("COPY format \"{format:.100}\" not recognized")));
        }
        let is_csv = format == "csv";
        let has_csv_option = quote.is_some() || escape.is_some() || forced.is_some();
        refuse_if(has_csv_option && !is_csv, NOT_SUPPORTED, "COPY QUOTE, ESCAPE and FORCE_QUOTE require CSV mode")?;
        if format == "binary" {
            refuse_if(delimiter.is_some() || null.is_some(), SYNTAX_ERROR, "cannot specify DELIMITER or NULL in BINARY mode")?;
            return refuse_if(has_header, NOT_SUPPORTED, "cannot specify HEADER in BINARY mode").map(|()| Self::Binary);
        }
        let delimiter = byte(delimiter.as_deref(), if is_csv { b',' } else { b'\t' })?;
        let quote = byte(quote.as_deref(), b'"')?;
        let escape = byte(escape.as_deref(), quote)?;
        let null = null.unwrap_or_else(|| if is_csv { "" } else { "\\N" }.to_owned());
        // In the text format, a backslash before one of these characters has a meaning of its own.
        let is_reserved = matches!(delimiter, b'\\' | b'.' | b'a'..=b'z' | b'0'..=b'9');
        for (is_refused, message) in [
            (null.contains(['\n', '\r']), "COPY null representation cannot use newline or carriage return"),
            (!is_csv && is_reserved, "COPY delimiter cannot be a backslash, a period, a lower-case letter or a digit"),
            (is_csv && delimiter == quote, "COPY delimiter and quote must be different"),
            (null.as_bytes().contains(&delimiter), "COPY delimiter character must not appear in the NULL specification"),
            (is_csv && null.as_bytes().contains(&quote), "CSV quote character must not appear in the NULL specification"),
        ] {
            refuse_if(is_refused, INVALID_VALUE, message)?;
        }
        Ok(Self::Lines { lines: Lines::new(delimiter, null, is_csv.then_some([quote, escape])), has_header, forced })
    }
}

fn byte(given: Option<&str>, default: u8) -> Result<u8> {
    match given.map(str::as_bytes) {
        None => Ok(default),
        Some(b"\n" | b"\r") => Err(Failure::new(INVALID_VALUE, "COPY delimiter, quote and escape cannot be a line break")),
        Some(&[byte]) => Ok(byte),
        Some(_) => Err(Failure::new(NOT_SUPPORTED, "COPY delimiter, quote and escape must be a single one-byte character")),
    }
}
