//! Handles keys that S3 allows but `object_store` cannot represent: keys with empty segments (`a//b`), `.` or `..` segments, or
//! control characters.
//!
//! One such key makes `object_store` fail a whole listing, so these keys are marked in the store's response before it is
//! parsed. A marked key cannot be read, but tables that do not include the key remain readable.

use std::borrow::Cow;

/// A marker for path segments that `object_store` would reject, such as `..`. Inserting the marker makes the segment parse.
/// Unicode reserves this code point for internal use.
const MARK: char = '\u{fdd0}';

/// Returns the original form of `url` if its key is one that `object_store` cannot read, and `None` otherwise. Listings insert
/// a marker character into such keys, and this removes the marker. Control characters that the listing replaced are not
/// restored.
pub fn unreadable_key(url: &str) -> Option<String> {
    url.contains(MARK).then(|| url.replace(MARK, ""))
}

/// Marks the keys that `object_store` would reject in the XML of a listing. `element` names the XML elements that hold keys.
pub(super) fn mark_keys(xml: &str, element: &str) -> String {
    let start_tag = &*format!("<{element}>");
    let end_tag = &*format!("</{element}>");
    let mut marked = String::with_capacity(xml.len());
    let mut rest = xml;
    while let Some((before, after)) = rest.split_once(start_tag)
        && let Some((key, after)) = after.split_once(end_tag)
    {
        marked.extend([before, start_tag]);
        // A trailing slash denotes a directory marker, which `object_store` accepts.
        let (key, end) = key.strip_suffix('/').map_or((key, ""), |key| (key, "/"));
        for (at, segment) in key.split('/').enumerate() {
            marked.extend([if at == 0 { "" } else { "/" }, &mark_segment(segment)]);
        }
        marked.extend([end, end_tag]);
        rest = after;
    }
    marked + rest
}

fn mark_segment(segment: &str) -> Cow<'_, str> {
    if matches!(segment, "" | "." | "..") {
        return format!("{MARK}{segment}").into();
    }
    if !segment.contains("&#") && !segment.contains(|c: char| c.is_ascii_control()) {
        return segment.into();
    }
    let replacement = format!("{MARK}{}", char::REPLACEMENT_CHARACTER);
    let mut parts = segment.split("&#");
    let mut marked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once(';').filter(|(number, _)| is_control(number)) {
            Some((_, after)) => marked.extend([replacement.as_str(), after]),
            None => marked.extend(["&#", part]),
        }
    }
    marked.replace(|c: char| c.is_ascii_control(), &replacement).into()
}

/// Returns whether the number in an XML character reference, such as `13` or `xD`, denotes a control character.
fn is_control(number: &str) -> bool {
    let code = number.strip_prefix('x').map_or_else(|| number.parse(), |hex| u8::from_str_radix(hex, 16));
    code.is_ok_and(|code| code.is_ascii_control())
}

#[cfg(test)]
mod tests {
    use object_store::path::Path;

    use super::*;

    fn marked(key: &str) -> String {
        let xml = mark_keys(&format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>"), "Key");
        xml.strip_prefix("<Contents><Key>").unwrap().strip_suffix("</Key><Size>1</Size></Contents>").unwrap().to_owned()
    }

    #[test]
    fn odd_keys_become_paths_and_others_stay() {
        for key in ["t/a.parquet", "t/k=1/", "a&amp;b/it&#39;s", "größe/.hidden"] {
            assert_eq!((marked(key).as_str(), unreadable_key(key)), (key, None));
        }
        for key in ["t//a", "/t/a", "t/./a", "t/../a", "t//"] {
            assert!(Path::parse(marked(key)).is_ok(), "{key}");
            assert_eq!(unreadable_key(&marked(key)).as_deref(), Some(key));
        }
        for key in ["t/Icon&#13;", "t/Icon&#xD;", "t/Icon\r"] {
            assert_eq!(unreadable_key(&marked(key)).as_deref(), Some("t/Icon\u{fffd}"));
        }
    }
}
