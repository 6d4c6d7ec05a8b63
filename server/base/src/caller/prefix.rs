//! Decides which URLs the prefixes of a role cover.
//!
//! URLs are compared as text, by whole segments: `s3://lake/risk` covers `s3://lake/risk/a`, but not `s3://lake/risky`. Nothing
//! is decoded or resolved. So no prefix covers a URL that another layer could interpret as a path traversal (`..`, `%2e%2e`,
//! `a%2F..`, empty segments, backslashes).

use flightcache_proto::write::SCRATCH_ROOT;

use crate::url::{canonical, has_way_out};

const WILDCARDS: [char; 4] = ['*', '?', '[', '{'];

/// Returns the prefix that all objects of `url` share. For a glob this is the directory before the first wildcard, and
/// otherwise it is `url` itself. Returns `None` if the URL is ambiguous, as with `..` or an empty segment.
pub fn literal_part(url: &str) -> Option<&str> {
    let (scheme, rest) = url.split_once("://")?;
    // A `file:///path` URL has an empty host. Strip the third slash, so that it is not mistaken for an empty path segment.
    let path = if scheme == "file" { rest.strip_prefix('/')? } else { rest };
    if !path.is_empty() && path.strip_suffix('/').unwrap_or(path).split('/').any(str::is_empty)
        || url.contains(|c: char| c == '\\' || c.is_control())
        || has_way_out(path)
    {
        return None;
    }
    let Some(wildcard) = url.find(WILDCARDS) else { return Some(url) };
    url[..wildcard].rfind('/').map(|slash| &url[..=slash])
}

/// Returns a role's URL in the canonical form that requests are checked against. A scheme alone, such as `s3://`, covers all
/// its buckets.
pub fn canonical_prefix(url: &str) -> String {
    if url.starts_with(SCRATCH_ROOT) && !url.ends_with('/') {
        return format!("{url}/");
    }
    if url.ends_with("://") { url.to_owned() } else { canonical(url).into_owned() }
}

/// Returns whether `part` equals `allowed` or lies below it. A dataset's URL means the same with and without a trailing slash.
pub(super) fn covers(allowed: &str, part: &str) -> bool {
    part.strip_prefix(allowed).is_some_and(|rest| rest.is_empty() || allowed.ends_with('/') || rest.starts_with('/'))
        || part.starts_with(SCRATCH_ROOT) && allowed.strip_suffix('/') == Some(part)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn may_read(allowed: &str, url: &str) -> bool {
        literal_part(url).is_some_and(|part| covers(allowed, part))
    }

    #[test]
    fn segments_are_whole() {
        for (allowed, url, expected) in [
            ("s3://lake/risk/", "s3://lake/risk/a.parquet", true),
            ("s3://lake/risk/", "s3://lake/risk/", true),
            ("s3://lake/risk/", "s3://lake/risk", false),
            ("s3://lake/risk/", "s3://lake/risky/a.parquet", false),
            ("s3://lake/risk", "s3://lake/risky/a.parquet", false),
            ("s3://lake/risk", "s3://lake/risk/a.parquet", true),
            ("s3://lake/t.parquet", "s3://lake/t.parquet", true),
            ("s3://lake/t.parquet", "s3://lake/t.parquet2", false),
            ("s3://lake/", "s3://lake2/a", false),
            ("file:///data/", "file:///data/a", true),
            ("file:///data/", "file://data/a", false),
            ("s3://lake/risk/", "s3://lake/risk/*.parquet", true),
            ("s3://lake/risk/", "s3://lake/risk*/a.parquet", false),
            ("s3://lake/risk/", "s3://lake/{risk,hr}/a.parquet", false),
            ("s3://lake/risk/", "s3://lake/risk/../hr/a", false),
            ("s3://lake/risk/", "s3://lake/risk/*/../../hr/a", false),
            ("s3://lake/risk/", "s3://lake/risk/%2E%2e/hr/a", false),
            ("s3://lake/risk/", "s3://lake/risk/..%2fhr/a", false),
            ("s3://lake/risk/", "s3://lake/risk/a%2F..%2F..%2Fhr/a", false),
            ("s3://lake/risk/", "s3://lake/risk/%252e%252e/hr/a", false),
            ("s3://lake/risk/", "s3://lake/risk/..%5Chr/a", false),
            ("s3://lake/risk/", "s3://lake/risk%2Fa", false),
            ("s3://lake/risk", "s3://lake/risk%2Fa", false),
            ("s3://lake/risk/", "s3://lake/risk/k=Asia%2FTokyo/a%2eb", true),
            ("s3://lake/risk/", "s3://lake/risk//a", false),
            ("s3://lake/risk/", "s3://lake/risk/..\\hr", false),
            ("s3://lake/risk/", "S3://lake/risk/a", false),
            ("s3://lake/risk/", "", false),
            ("scratch://", "scratch://team/t", true),
            ("scratch://t/", "scratch://t", true),
            ("scratch://t", "scratch://t/", true),
            ("scratch://t/", "scratch://t2", false),
            ("scratch://t/", "scratch://T", false),
            ("scratch://t/", "scratch://t*", false),
            ("scratch://t/", "scratch://", false),
            ("scratch://team/t/", "scratch://team", false),
        ] {
            assert_eq!(may_read(allowed, url), expected, "{allowed} {url}");
        }
    }

    /// Generates path segments. Most are similar plain names, and some are wildcards or path traversals.
    fn segments() -> impl Strategy<Value = Vec<&'static str>> {
        let plain = prop::sample::select(vec!["risk", "risky", "ris", "a", "b.parquet"]);
        let other =
            prop::sample::select(vec!["..", ".", "", "%2e%2E", "a%2Fb", "a%2F..", "a\\b", "*", "ri*", "a?", "[ab]", "{risk,a}"]);
        prop::collection::vec(prop_oneof![6 => plain, 1 => other], 1..5)
    }

    proptest! {
        /// Compares the text-based check with a model that works on lists of segments.
        #[test]
        fn text_is_compared_as_segments_would_be(
            allowed in prop::collection::vec(prop::sample::select(vec!["risk", "risky", "a"]), 1..4),
            allowed_is_prefix: bool,
            url in segments(),
            url_is_prefix: bool,
        ) {
            // An empty last segment is just a trailing slash, which is how a prefix is written.
            prop_assume!(url.last() != Some(&""));
            let text = |segments: &[&str], is_prefix: bool| format!("s3://lake/{}{}", segments.join("/"), if is_prefix { "/" } else { "" });
            let is_way_out = |segment: &&str| ["", ".", "..", "%2e%2E", "a%2F..", "a\\b"].contains(segment);
            let literal = url.iter().take_while(|segment| !segment.contains(WILDCARDS)).copied().collect::<Vec<_>>();
            let is_prefix = url_is_prefix || literal.len() < url.len();
            let expected = !url.iter().any(is_way_out)
                && literal.starts_with(&allowed)
                && (literal.len() > allowed.len() || is_prefix || !allowed_is_prefix);
            prop_assert_eq!(may_read(&text(&allowed, allowed_is_prefix), &text(&url, url_is_prefix)), expected);
        }

        #[test]
        fn any_text_has_a_part_or_none(url in "\\PC{0,40}") {
            prop_assert!(literal_part(&url).is_none_or(|part| url.starts_with(part)));
        }
    }
}
