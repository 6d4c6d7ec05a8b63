//! Resolves the paths in a table's metadata to URLs.
//!
//! | if the metadata | the table's location is | paths are |
//! |---|---|---|
//! | is in the location that it states, or is a copy that refers to the original's files | the stated location | unchanged |
//! | states a location that does not contain its manifest lists | the parent of `metadata/` | unchanged |
//! | states a relative location, or the table is declared as moved | the parent of `metadata/` | rebased onto that parent |

use std::borrow::Cow;

use crate::formats::versioned::absolute_url;

pub(super) struct Paths {
    /// The table's location, as a canonical URL that ends in `/`.
    pub(super) location: String,
    /// The location that the metadata states, if the paths below it are rebased onto `location`.
    moved_from: Option<String>,
}

impl Paths {
    /// Determines the table's location from the metadata file's URL and the `stated` location. `is_in_use` returns whether the
    /// table has metadata below a given directory.
    pub(super) fn new(metadata_url: &str, stated: &str, is_moved: bool, is_in_use: impl Fn(&str) -> bool) -> Self {
        let stated = format!("{}/", normalized(stated).trim_end_matches('/'));
        let is_rebased = is_moved || !stated.contains("://");
        let directory = metadata_url.rsplit_once('/').and_then(|(directory, _)| directory.strip_suffix("/metadata"));
        match directory.map(|directory| format!("{directory}/")) {
            Some(location) if is_rebased => Self { location, moved_from: Some(stated) },
            Some(location) if !metadata_url.starts_with(&stated) && !is_in_use(&stated) => Self { location, moved_from: None },
            _ => Self { location: stated, moved_from: None },
        }
    }

    /// Returns the canonical URL of a path. A relative path is resolved against the same base as a relative table location, or
    /// else against the table's directory.
    pub(super) fn url(&self, path: &str) -> String {
        let path = normalized(path);
        let stated = self.moved_from.as_deref();
        match stated.and_then(|stated| path.strip_prefix(stated)) {
            Some(rest) => [&self.location, rest].concat(),
            None if path.contains("://") => path.into_owned(),
            None => {
                let base = stated.and_then(|stated| self.location.strip_suffix(stated)).filter(|base| base.ends_with('/'));
                [base.unwrap_or(&self.location), &path].concat()
            }
        }
    }

    /// Returns a string for cache keys that identifies how paths are resolved. The same metadata gives different URLs if its
    /// table is treated as moved.
    pub(super) fn key(&self) -> String {
        format!("{} {:?}", self.location, self.moved_from)
    }
}

/// Normalizes a path to a canonical URL or a relative path. `PyIceberg` reads `file://wh/t` and `file:wh/t` as `wh/t`.
pub(super) fn normalized(path: &str) -> Cow<'_, str> {
    let local = path.strip_prefix("file://").or_else(|| path.strip_prefix("file:")).unwrap_or(path);
    if local.starts_with('/') || local.starts_with("localhost/") || local.contains("://") {
        return absolute_url(path);
    }
    local.trim_start_matches("./").replace("//", "/").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_relative_and_moved_paths_are_rebased() {
        for (stated, is_moved, path, location, url) in [
            ("s3a://lake/t", false, "s3a://lake/t/data/a", "s3://lake/t/", "s3://lake/t/data/a"),
            ("s3://old/t", false, "s3://old/t/data/a", "s3://old/t/", "s3://old/t/data/a"),
            ("s3://old/t", true, "s3://old/t/data/a", "s3://lake/t/", "s3://lake/t/data/a"),
            ("s3://old/t", true, "s3://old/t2/a", "s3://lake/t/", "s3://old/t2/a"),
            ("s3://stale/t", false, "s3://lake/t/data/a", "s3://lake/t/", "s3://lake/t/data/a"),
            ("./wh/t", false, "wh/t/data/a", "s3://lake/t/", "s3://lake/t/data/a"),
            ("file://wh/t/", false, "file://wh/t//data/a", "s3://lake/t/", "s3://lake/t/data/a"),
            ("t", false, "files/a", "s3://lake/t/", "s3://lake/files/a"),
            ("s3://lake/t", false, "data/a", "s3://lake/t/", "s3://lake/t/data/a"),
        ] {
            let paths = Paths::new("s3://lake/t/metadata/v1.metadata.json", stated, is_moved, |used| used == "s3://old/t/");
            assert_eq!((paths.location.as_str(), paths.url(path).as_str()), (location, url), "{stated} {path}");
        }
    }
}
