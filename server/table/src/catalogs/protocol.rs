//! The trait that each kind of catalog implements, and shared code for properties, paging and locations.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use flightcache_base::url::canonical;
use flightcache_object::aws::{ExpiringKeys, Renewer};
use flightcache_proto::{Error, ErrorKind, Result};
use serde::Deserialize;
use serde_json::Value;

use crate::definition::TableDefinition;

/// Maximum number of namespaces in a catalog, of tables in a catalog, and of partitions in a table.
pub(super) const MAX_ENTRIES: usize = 100_000;
const MAX_PAGES: usize = 10_000;

/// A table as its catalog describes it. URLs are canonical, and a location ends in `/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogTable {
    Iceberg { location: String, metadata_url: String },
    Delta { location: String },
    Parquet(TableDefinition),
}

/// An entry of a catalog. The entry's location decides who may learn of it, even if the table cannot be read.
pub(super) struct Entry {
    /// The table's directory, or `None` for a view.
    pub(super) location: Option<String>,
    pub(super) table: Result<CatalogTable>,
    pub(super) vended: Vec<VendedDirectory>,
}

/// Credentials for a table's location, or for a directory in it.
pub(super) struct VendedDirectory {
    pub(super) url: String,
    pub(super) credentials: ExpiringKeys,
    pub(super) renewer: Renewer,
}

/// A table in a namespace's listing.
pub(super) struct ListedTable {
    pub(super) name: String,
    pub(super) location: ListedLocation,
}

pub(super) enum ListedLocation {
    At(String),
    /// The listing shows that the table cannot be read.
    Unsupported,
    /// The listing does not state the location, so [`Protocol::load`] must be called.
    Unknown,
}

/// The client of one kind of catalog. Names are matched exactly, and errors do not name the catalog.
#[async_trait]
pub(super) trait Protocol: Send + Sync {
    /// Returns the namespaces below `parent`, each with all its levels. A server may return other namespaces too.
    async fn namespaces(&self, parent: &[String]) -> Result<Vec<Vec<String>>>;

    async fn tables(&self, namespace: &[String]) -> Result<Vec<ListedTable>>;

    /// Loads a table, or returns `None` if it does not exist. Credentials are requested only if `is_read` is set.
    async fn load(self: Arc<Self>, namespace: &[String], table: &str, is_read: bool) -> Result<Option<Entry>>;
}

/// A map of string properties. It also accepts `null`, numbers and booleans, which some servers send.
#[derive(Default, Deserialize)]
pub(super) struct Properties(Option<BTreeMap<String, Value>>);

impl Properties {
    /// Returns the value of `key` as a string, or `None` if the value is missing or empty.
    pub(super) fn get(&self, key: &str) -> Option<String> {
        match self.0.as_ref()?.get(key)? {
            Value::String(text) => (!text.is_empty()).then(|| text.clone()),
            other @ (Value::Bool(_) | Value::Number(_)) => Some(other.to_string()),
            _ => None,
        }
    }

    /// Returns whether `key` has this value, in any letter case.
    pub(super) fn is(&self, key: &str, value: &str) -> bool {
        self.get(key).is_some_and(|found| found.trim().eq_ignore_ascii_case(value))
    }
}

/// Follows the page tokens of one listing, and fails a listing that would never end.
#[derive(Default)]
pub(super) struct Pages {
    /// The token of the next page; `None` for the first.
    pub(super) token: Option<String>,
    /// Hashes of the tokens so far.
    seen: HashSet<u128>,
    entries: usize,
}

impl Pages {
    /// Records a page's number of entries and its next-page token. Returns whether another page follows.
    pub(super) fn advance(&mut self, entries: usize, token: Option<String>) -> Result<bool> {
        self.entries += entries;
        if self.entries > MAX_ENTRIES || self.seen.len() >= MAX_PAGES {
            let message = format!("a listing has more than {MAX_ENTRIES} entries or {MAX_PAGES} pages");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.token = token.filter(|token| !token.is_empty());
        let Some(token) = &self.token else { return Ok(false) };
        if self.seen.insert(xxhash_rust::xxh3::xxh3_128(token.as_bytes())) {
            Ok(true)
        } else {
            Err(Error::new(ErrorKind::Corrupt, "a listing repeats its page token"))
        }
    }
}

/// Converts a path from a catalog to a canonical URL. Hadoop writes local paths as `file:/data` or `/data`.
pub(super) fn url_of(path: &str) -> String {
    match path.strip_prefix("file:").unwrap_or(path) {
        local if local.starts_with('/') && !local.starts_with("//") => format!("file://{local}"),
        _ => canonical(path).into_owned(),
    }
}

/// Converts a path from a catalog to the canonical URL of a directory, which ends in `/`.
pub(super) fn directory_of(path: &str) -> String {
    format!("{}/", url_of(path).trim_end_matches('/'))
}

pub(super) fn unsupported(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unsupported, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paging_ends() {
        let mut pages = Pages::default();
        assert_eq!(pages.advance(0, Some("a".to_owned())), Ok(true));
        assert_eq!(pages.advance(1, Some("a".to_owned())).unwrap_err().kind, ErrorKind::Corrupt);
        assert_eq!(Pages::default().advance(1, Some(String::new())), Ok(false));
        assert_eq!(Pages::default().advance(MAX_ENTRIES + 1, None).unwrap_err().kind, ErrorKind::ResourceExhausted);
        let mut pages = Pages::default();
        let endless = (0..=MAX_PAGES).try_for_each(|page| pages.advance(0, Some(page.to_string())).map(drop));
        assert_eq!(endless.unwrap_err().kind, ErrorKind::ResourceExhausted);
    }

    #[test]
    fn locations_have_one_spelling() {
        assert_eq!(["s3a://lake/t", "s3://lake/t//"].map(directory_of), ["s3://lake/t/"; 2]);
        assert_eq!(["file:/data/t", "file:///data/t/", "/data/t"].map(directory_of), ["file:///data/t/"; 3]);
    }
}
