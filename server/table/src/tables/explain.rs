//! Explains why a table cannot be opened: suggests alternatives for an unknown name, and distinguishes an unreadable table from a
//! bad request. Suggestions use only the names and sources that the caller may see.
//!
//! Tests: `ci/tests/test_table_problems.py`.

use flightcache_base::caller::Caller;
use flightcache_datafusion::error::hint::{near_tables, suggesting};
use flightcache_object::UrlTarget;
use flightcache_proto::{Error, ErrorKind, Result};

use super::Tables;
use crate::definition::TimeTravel;

impl Tables {
    /// Resolves a URL. If `url` is not a URL, the error suggests tables and URLs that the caller may have meant.
    pub(super) fn target(&self, url: &str, caller: &Caller) -> Result<UrlTarget> {
        self.sources.resolve(url, caller).map_err(|error| {
            if url.contains("://") {
                return error;
            }
            let names = self.names.names(caller);
            let known = names.iter().map(|name| self.names.split_schema(name, caller).unwrap_or(("public", name)));
            let error = suggesting(error, [near_tables("public", url, known), self.urls_of_path(url, caller)].concat());
            self.names.explain_missing(error, caller)
        })
    }

    /// Returns the URLs, as quoted SQL strings, that a path such as `shop/orders/` may refer to. Performs no I/O.
    pub fn urls_of_path(&self, path: &str, caller: &Caller) -> Vec<String> {
        if !path.contains(['/', '*']) && !crate::formats::has_parquet_extension(path) {
            return Vec::new();
        }
        let path = path.trim_start_matches("./").trim_start_matches('/');
        let urls = self.sources.iter().filter_map(|source| {
            let root = source.root();
            let (scheme, place) = root.split_once("://").filter(|(scheme, _)| *scheme != "scratch")?;
            // The start of the path may overlap the end of the source's root. For example, the root `s3://lake/` and the path
            // `lake/orders/` give `s3://lake/orders/`.
            let starts = place.match_indices('/').map(|(at, _)| at + 1);
            let new = std::iter::once(0).chain(starts).find(|&at| path.starts_with(&place[at..]))?;
            Some(format!("{scheme}://{}{path}", &place[..new]))
        });
        urls.filter(|url| caller.may_read_table(url)).map(|url| format!("'{}'", url.replace('\'', "''"))).collect()
    }

    /// Returns the URL that `table` refers to, or `None` if `table` requests a specific state. Performs no I/O.
    pub fn url_of_latest(&self, table: &str, caller: &Caller) -> Option<String> {
        let definition = self.definition(table, caller).ok()?;
        (definition.pinned().is_none() && definition.time_travel().ok()? == TimeTravel::Latest)
            .then(|| definition.url().to_owned())
    }

    /// Returns the table's URL if `error`, which came from its listing, metadata or footers, shows that the table is unreadable.
    /// Returns `None` if the request may be at fault. Performs no I/O.
    pub fn unreadable_url(&self, table: &str, caller: &Caller, error: &Error) -> Option<String> {
        let url = self.url_of_latest(table, caller)?;
        // Check whether the table has a registered name, because an error for any other URL may just be a typing mistake. SQL
        // passes a table's serialized definition instead of its name, so compare the definitions.
        let is_named = || {
            !table.contains("://")
                || self.names.configured().values().any(|text| text == table)
                || self.names.created().tables().any(|(_, text)| text == table)
                || self.names.discovery.names().values().any(|found| found.url == url && found.text() == table)
        };
        let is_unreadable = match error.kind {
            ErrorKind::Corrupt | ErrorKind::Unsupported => true,
            // If the audit trail records a denial, this server denied the caller, and the table itself is fine. Otherwise, the
            // object store denied this server.
            ErrorKind::Denied if caller.trail(|trail| trail.refusal.is_some()) == Some(true) => false,
            ErrorKind::Denied | ErrorKind::NotFound | ErrorKind::InvalidRequest | ErrorKind::Unavailable => {
                url.contains("://") && is_named()
            }
            _ => false,
        };
        is_unreadable.then_some(url)
    }
}
