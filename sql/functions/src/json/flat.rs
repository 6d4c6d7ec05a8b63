//! A fast path for looking up a member of a JSON object. It applies if only scalars, spaces and strings without escapes precede
//! the member.

/// Returns the text of the scalar at the path `keys`, or an empty string if a key is missing. Returns `None` if this fast path
/// cannot handle the document, so that the caller must use the full JSON parser.
pub(super) fn find<'a>(document: &'a str, keys: &[&str]) -> Option<&'a str> {
    let mut rest = document.as_bytes();
    for key in keys {
        rest = after(b'{', rest)?;
        loop {
            let (own, value) = scalar(rest).filter(|(own, _)| own[0] == b'"')?;
            rest = after(b':', value)?;
            if own[1..own.len() - 1] == *key.as_bytes() {
                break;
            }
            let (_, next) = scalar(rest)?;
            if next[0] == b'}' {
                return Some("");
            }
            rest = after(b',', next)?;
        }
    }
    let start = document.len() - rest.len();
    document.get(start..start + scalar(rest)?.0.len())
}

fn after(sign: u8, json: &[u8]) -> Option<&[u8]> {
    let rest = json.strip_prefix(&[sign])?;
    Some(rest.strip_prefix(b" ").unwrap_or(rest))
}

/// Splits `json` into its leading scalar and the remainder. Returns `None` unless the scalar is simple, and is directly followed
/// by `,`, `:` or `}`.
#[allow(clippy::inline_always)] // A function call costs as much as scanning a short string.
#[inline(always)]
fn scalar(json: &[u8]) -> Option<(&[u8], &[u8])> {
    let digits = |from: usize| from + json[from..].iter().take(18).take_while(|byte| byte.is_ascii_digit()).count();
    let length = match json {
        [b'"', rest @ ..] => first_special(rest).filter(|&end| rest[end] == b'"')? + 2,
        [b't', b'r', b'u', b'e', ..] | [b'n', b'u', b'l', b'l', ..] => 4,
        [b'f', b'a', b'l', b's', b'e', ..] => 5,
        [b'0', ..] => 1,
        [b'1'..=b'9', ..] => digits(1),
        _ => return None,
    };
    let has_fraction = json[0].is_ascii_digit() && matches!(json[length..], [b'.', b'0'..=b'9', ..]);
    let (value, rest) = json.split_at(if has_fraction { digits(length + 1) } else { length });
    matches!(rest.first()?, b',' | b':' | b'}').then_some((value, rest))
}

/// Returns the position of the first quote, backslash or control character. It tests eight bytes at a time.
#[inline]
fn first_special(text: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;
    // The lowest set bit of the result lies in the first byte of `word` that is less than `limit`.
    let less = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES << 7);
    let (words, tail) = text.as_chunks::<8>();
    for (at, word) in words.iter().map(|word| u64::from_le_bytes(*word)).enumerate() {
        let found = less(word ^ (ONES * 0x22), 1) | less(word ^ (ONES * 0x5c), 1) | less(word, 0x20);
        if found != 0 {
            return Some(8 * at + found.trailing_zeros() as usize / 8);
        }
    }
    Some(8 * words.len() + tail.iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '))?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_plain_text_is_decided() {
        let document = r#"{"a": 0.5,"b":{"c":"é", "d":null},"e":1}"#;
        let found = [&["a"][..], &["b", "c"], &["b", "x"], &["b"], &["e"]].map(|keys| super::find(document, keys));
        assert_eq!(found, [Some("0.5"), Some("\"é\""), Some(""), None, None]);
        for other in [
            r#"{"a":01}"#,
            r#"{"a":1e3}"#,
            r#"{"\u0061":1}"#,
            r#"{"a":"long text\n goes on"}"#,
            "{\"a\":\"\t goes on\"}",
            r#"{"x":tru,"a":1}"#,
            r#"{"a":"x"#,
            "[1]",
        ] {
            assert_eq!(super::find(other, &["a"]), None, "{other}");
        }
    }
}
