//! Takes the text of valid JSON apart, and puts it together. No tree is built, so numbers keep all their digits.

use std::borrow::Cow;

use datafusion::common::{Result, exec_datafusion_err};
use flightcache_frontend::error::{Because as _, Cause};

/// The string, the number or the single character that a text begins with.
fn token(json: &str) -> &str {
    let length = match json.chars().next() {
        Some('"') => string_length(json),
        Some('-' | '0'..='9') => json.find(|c: char| !matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')).unwrap_or(json.len()),
        other => other.map_or(0, char::len_utf8),
    };
    &json[..length]
}

/// The bytes of the string that a text begins with, with its quotes.
fn string_length(json: &str) -> usize {
    let mut is_escaped = true;
    let end = json.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    });
    end.map_or(json.len(), |end| end + 1)
}

/// The items of an array, or the keys and values of an object in turn. A scalar has none.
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

/// The keys and values of an object, as they are written. Other values have none.
pub(super) fn members(json: &str) -> Result<Vec<(Cow<'_, str>, &str)>> {
    let parts = if json.starts_with('{') { parts(json) } else { Vec::new() };
    parts.chunks_exact(2).map(|pair| Ok((unquoted(pair[0])?, pair[1]))).collect()
}

/// The brackets and separators of an array or an object, between bars: `{|:|,|}` or `[|,|,|]`.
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

/// Writes valid JSON without spaces, and each string and number in one spelling, so that equal values have equal texts. Keys
/// keep their order.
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

/// A string without its quotes, or any other value as it is. JSON's null is `None`.
pub(super) fn plain(value: &str) -> Result<Option<Cow<'_, str>>> {
    if value.starts_with('"') { unquoted(value).map(Some) } else { Ok((value != "null").then_some(value.into())) }
}
