//! Compares the URLs of folders and objects.

/// Returns whether `url` equals `outer` or lies below it, comparing whole path segments. Trailing slashes are ignored, and an
/// empty `outer` contains every URL.
pub(crate) fn is_within(url: &str, outer: &str) -> bool {
    let outer = outer.trim_end_matches('/');
    url.strip_prefix(outer).is_some_and(|rest| outer.is_empty() || rest.is_empty() || rest.starts_with('/'))
}

pub(crate) fn overlaps(a: &str, b: &str) -> bool {
    is_within(a, b) || is_within(b, a)
}
