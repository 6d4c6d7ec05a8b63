//! Splits and joins the text of valid JSON. No tree is built, so numbers keep all their digits.

use std::borrow::Cow;

use datafusion::common::{Result, exec_datafusion_err};
use flightcache_frontend::error::{Because as _, Cause};

use super::find::plain_string;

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
    parts.as_chunks::<2>().0.iter().map(|pair| Ok((unquoted(pair[0])?, pair[1]))).collect()
}

/// Joins JSON texts into an array or an object. `layout` holds the opening bracket, two separators that alternate, and the
/// closing bracket, delimited by `|`. Examples are `{|:|,|}` and `[|,|,|]`.
pub(super) fn join(layout: &str, parts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let [open, after_odd, after_even, close] = signs(layout);
    let mut json = open.to_owned();
    for (part, separator) in parts.into_iter().zip(std::iter::once("").chain([after_odd, after_even].into_iter().cycle())) {
        json.extend([separator, part.as_ref()]);
    }
    json + close
}

/// Splits a layout of [`join`] into its brackets and separators.
pub(super) fn signs(layout: &str) -> [&str; 4] {
    let mut pieces = layout.split('|');
    std::array::from_fn(|_| pieces.next().unwrap_or_default())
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
pub(super) fn minify(json: &str, text: &mut String) -> Result<()> {
    // The bytes from `kept` to `at` need no change, and are copied together.
    let mut kept = 0;
    let mut at = 0;
    while let Some(&byte) = json.as_bytes().get(at) {
        if let Some((contents, _)) = plain_string(&json.as_bytes()[at..]) {
            at += contents.len() + 2;
            continue;
        }
        let token = if matches!(byte, b'"' | b'-' | b'0'..=b'9') { token(&json[at..]) } else { "" };
        let respelled = match byte {
            b'"' if token.contains('\\') => Some(quoted(&unquoted(token)?)),
            b'-' if token == "-0" => Some("0".to_owned()),
            b'-' | b'0'..=b'9' if !is_canonical(token) => {
                token.parse().ok().and_then(serde_json::Number::from_f64).map(|number| number.to_string())
            }
            _ => byte.is_ascii_whitespace().then(String::new),
        };
        let end = at + token.len().max(1);
        if let Some(respelled) = respelled {
            text.extend([&json[kept..at], &respelled]);
            kept = end;
        }
        at = end;
    }
    text.push_str(json[kept..].trim_ascii_end());
    Ok(())
}

/// Returns whether a number is an integer, or is certain to be spelled as its double is printed. A double keeps any 15 digits.
fn is_canonical(number: &str) -> bool {
    let digits = number.strip_prefix('-').unwrap_or(number).as_bytes();
    let Some(point) = digits.iter().position(|byte| !byte.is_ascii_digit()) else { return true };
    let ([b'0'] | [b'1'..=b'9', ..], [b'.', fraction @ ..]) = digits.split_at(point) else { return false };
    matches!(fraction, [b'0'] | [.., b'1'..=b'9'])
        && fraction.iter().all(u8::is_ascii_digit)
        && digits.len() <= 16
        && !digits.starts_with(b"0.0000")
}

/// Returns the contents of a JSON string, `None` for `null`, and the unchanged text of any other JSON value.
pub(super) fn plain(value: &str) -> Result<Option<Cow<'_, str>>> {
    if value.starts_with('"') { unquoted(value).map(Some) } else { Ok((value != "null").then_some(value.into())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minified(json: &str) -> String {
        let mut text = String::new();
        minify(json, &mut text).unwrap();
        text
    }

    #[test]
    fn minifying_spells_values_as_a_parsed_document_does() {
        let json = " { \"a b\" : [ true , -1, 1E2, 2.50, \"\\u00e9\\\" \", \"é 1.0\" ],\n\"c\":null} ";
        assert_eq!(minified(json), serde_json::from_str::<serde_json::Value>(json).unwrap().to_string());
        assert!(["12", "-0.5", "100.0", "1234.56"].into_iter().all(is_canonical));
        for digits in (0..19).flat_map(|power| [10_u64.pow(power), 10_u64.pow(power) - 1, 9_u64.pow(power)]) {
            for places in 1..19 {
                let unit = 10_u64.pow(places as u32);
                let number = format!("-{}.{:0places$}", digits / unit, digits % unit);
                assert_eq!(minified(&number), serde_json::Value::from(number.parse::<f64>().unwrap()).to_string());
            }
        }
    }
}
