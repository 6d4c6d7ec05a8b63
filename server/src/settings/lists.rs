//! Splits values of `source`, `writable`, `disk` and `seed` that hold several items.

use std::path::{Path, PathBuf};

use super::paths::as_url;

/// Where a value was written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Flag,
    Variable,
    File,
}

/// Splits one value into paths or URLs.
///
/// 1. An environment variable cannot be repeated, so its value is always split at whitespace.
/// 2. Other values are split at whitespace only if all parts are absolute: `/mnt/a /mnt/b` is two paths, but `/mnt/my disk` is
///    one.
/// 3. A value is also split at commas if all parts are URLs, or if all parts are absolute paths and the whole value is not an
///    existing path.
pub(super) fn split(value: &str, origin: Origin) -> Vec<&str> {
    if origin == Origin::File && Path::new(value).exists() {
        return vec![value];
    }
    let is_list = origin == Origin::Variable || value.split_whitespace().all(|word| is_absolute(word) || is_url(word));
    if is_list { value.split_whitespace().flat_map(split_at_commas).collect() } else { split_at_commas(value) }
}

fn split_at_commas(value: &str) -> Vec<&str> {
    let parts: Vec<_> = value.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    let is_list = parts.iter().copied().all(is_url) || parts.iter().copied().all(is_absolute) && !Path::new(value).exists();
    if is_list { parts } else { vec![value] }
}

fn is_absolute(text: &str) -> bool {
    text.starts_with('/') || text.starts_with("~/")
}

fn is_url(text: &str) -> bool {
    as_url(text).is_some()
}

pub(super) fn disks(values: &[PathBuf], origin: Origin) -> Vec<PathBuf> {
    let parts = |path: &PathBuf| match path.to_str() {
        Some(text) => split(text, origin).into_iter().map(PathBuf::from).collect(),
        None => vec![path.clone()],
    };
    values.iter().flat_map(parts).collect()
}

/// Splits seed addresses at spaces and commas, neither of which can occur in an address.
pub(super) fn seeds(values: &[String]) -> Vec<String> {
    let parts = values.iter().flat_map(|value| value.split(|c: char| c == ',' || c.is_whitespace()));
    parts.filter(|part| !part.is_empty()).map(str::to_owned).collect()
}
