//! Converts the percent-encoded paths in a Delta log to object URLs, which are not encoded.

use percent_encoding::percent_decode_str;
use url::Url;

use crate::formats::versioned::absolute_url;

/// The placeholder location that the kernel is given. A real location may have characters with a special meaning in URLs, such as
/// `%` and `#`.
pub(super) const ROOT: &str = "flightcache://table/";

/// Returns the object URL for a path in the log, which is either absolute or relative to the table's location.
pub(super) fn of_path(location: &str, path: &str) -> String {
    let has_scheme =
        path.split_once(":/").is_some_and(|(scheme, _)| scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c)));
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    if has_scheme {
        return absolute_url(&decoded).into_owned();
    }
    let store_end = location.match_indices('/').nth(2).map_or(location.len(), |(at, _)| at);
    let base = if path.starts_with('/') { &location[..store_end] } else { location };
    absolute_url(&format!("{base}{decoded}")).into_owned()
}

/// Returns the object URL for a URL that the kernel has built.
pub(super) fn of_url(location: &str, url: &Url) -> String {
    match url.as_str().strip_prefix(ROOT) {
        Some(path) => format!("{location}{}", percent_decode_str(path).decode_utf8_lossy()),
        None => of_path(location, url.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_decoded_once() {
        for (location, path, url) in [
            ("s3://lake/a%20#/", "k=a%2520b/c%20d.parquet", "s3://lake/a%20#/k=a%20b/c d.parquet"),
            ("s3://lake/t/", "at=10:/a", "s3://lake/t/at=10:/a"),
            ("s3://lake/t/", "s3a://other/a%20b", "s3://other/a b"),
            ("s3://lake/t/", "/u/a", "s3://lake/u/a"),
            ("file:///t/", "/u/a", "file:///u/a"),
            ("file:///t/", "file:/u/a", "file:///u/a"),
        ] {
            assert_eq!(of_path(location, path), url);
        }
    }
}
