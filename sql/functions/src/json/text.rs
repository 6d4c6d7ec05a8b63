//! Splits and joins the text of valid JSON. No tree is built, so numbers keep all their digits.

use std::borrow::Cow;

use datafusion::common::{Result, exec_datafusion_err};
use flightcache_frontend::error::{Because as _, Cause};

/// Returns the first token of `json`: a string, a number or a single character.
fn token(json: &str) -> &str {
    let length = match json.chars().next() {
        Some('"') => string_length(json),
        Some('-' | '0'..='9') => json.find(|c: char| !matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')).unwrap_or(json.len()),
        other => other.map_or(0, char::len_utf8),
    };
    &json[..length]
}

/// Returns the length in bytes of the string at the start of `json`, including its quotes.
fn string_length(json: &str) -> usize {
    let mut is_escaped = true;
    let end = json.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    });
    end.map_or(json.len(), |end| end + 1)
}

/// Returns the items of an array, or the alternating keys and values of an object. The result is empty for a scalar.
pub(super) fn parts(json: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut depth = 0_isize;
    let mut start = 1;
    let mut at = 0;
    while at < json.len() {
        let token = token(&json[at..]);
        if depth == 1 && matches!(token, "," | ":" | "]" | "}") {
            parts.extend(Some(json[start..at].trim_ascii()).filter(|part| !part.is_empty()));
            start = at + 1;
        }
        depth += isize::from(matches!(token, "[" | "{")) - isize::from(matches!(token, "]" | "}"));
        at += token.len();
    }
    parts
}

/// Returns the unquoted keys and the value texts of an object, in document order. The result is empty for any other value.
pub(super) fn members(json: &str) -> Result<Vec<(Cow<'_, str>, &str)>> {
    let parts = if json.starts_with('{') { parts(json) } else { Vec::new() };
    parts.chunks_exact(2).map(|pair| Ok((unquoted(pair[0])?, pair[1]))).collect()
}

/// Joins JSON texts into an array or an object. `layout` holds the opening bracket, two separators that alternate, and the
/// closing bracket, delimited by `|`. Examples are `{|:|,|}` and `[|,|,|]`.
pub(super) fn join(layout: &str, parts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut pieces = layout.split('|');
    let [open, after_odd, after_even, close] = std::array::from_fn(|_| pieces.next().unwrap_or_default());
    let mut json = open.to_owned();
    for (part, separator) in parts.into_iter().zip(std::iter::once("").chain([after_odd, after_even].into_iter().cycle())) {
        json.extend([separator, part.as_ref()]);
    }
    json + close
}

pub(super) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

pub(super) fn unquoted(string: &str) -> Result<Cow<'_, str>> {
    if string.contains('\\') {
        return serde_json::from_str(string)
            .map(Cow::Owned)
            .map_err(|e| exec_datafusion_err!("a string in JSON: {e}").because(Cause::InvalidText));
    }
    Ok(Cow::Borrowed(string.get(1..string.len() - 1).unwrap_or_default()))
}

/// Appends valid JSON to `text` without whitespace. Strings and numbers get a canonical spelling, so that equal values have equal
/// texts. Object keys keep their order.
pub(super) fn minify(mut json: &str, text: &mut String) -> Result<()> {
    while !json.is_empty() {
        let token = token(json);
        let respelled = match token.as_bytes()[0] {
            b'"' if token.contains('\\') => Some(serde_json::Value::from(unquoted(token)?)),
            b'-' | b'0'..=b'9' if token.contains(['.', 'e', 'E']) => {
                token.parse().ok().and_then(serde_json::Number::from_f64).map(Into::into)
            }
            _ => None,
        };
        match respelled {
            Some(value) => text.push_str(&value.to_string()),
            None => text.push_str(token.trim_ascii()),
        }
        json = &json[token.len()..];
    }
    Ok(())
}

/// Returns the contents of a JSON string, `None` for `null`, and the unchanged text of any other JSON value.
pub(super) fn plain(value: &str) -> Result<Option<Cow<'_, str>>> {
    if value.starts_with('"') { unquoted(value).map(Some) } else { Ok((value != "null").then_some(value.into())) }
}
