//! A refresh: a job has written to the store, so what was asked there before is no longer fresh. What has not changed stays cached.
//!
//! | cached | after a refresh that overlaps it |
//! |---|---|
//! | a listing | It is invalidated, also in flight. No older one is taken from a peer |
//! | the footer of a listed file | The new listing confirms its version, or names another |
//! | the footer of a single object; the head of an Iceberg or Delta table | The store confirms it: see [`Refreshes`] |
//! | a catalog's table | The catalog is asked again |
//! | the discovered tables | The next request for an unknown name, or for a list, searches the source |
//! | chunks, plans and results | They are found by versions, so they need nothing |
//!
//! Tests: `ci/tests/test_refresh.py`.

use std::collections::VecDeque;
use std::sync::{PoisonError, RwLock};

use flightcache_base::caller::{Caller, literal_part};
use flightcache_base::url::canonical;
use flightcache_proto::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{TableDefinition, Tables};

/// Refreshes that are remembered with their URLs.
const MAX_REMEMBERED: usize = 1_024;

/// What a refresh applies to on each node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Refresh {
    /// The canonical URL of a folder or an object. A table that its catalog has dropped has none.
    pub url: Option<String>,
    /// The table's name in a catalog. Other nodes may know that name at another location.
    pub catalog_table: Option<String>,
}

/// When URLs were refreshed. A value that the store was asked for before then is not fresh, wherever it has been since: in memory, on
/// disk, at a peer or in flight.
///
/// The latest comes first. The oldest loses its URL when there are too many, and then applies to all. The lock guards the list only.
#[derive(Default)]
pub(crate) struct Refreshes(RwLock<VecDeque<(String, Instant)>>);

impl Refreshes {
    fn note(&self, url: &str) {
        let mut refreshes = self.0.write().unwrap_or_else(PoisonError::into_inner);
        refreshes.retain(|(earlier, _)| !is_within(earlier, url));
        refreshes.push_front((url.to_owned(), Instant::now()));
        if refreshes.len() > MAX_REMEMBERED {
            refreshes.pop_back();
            refreshes[MAX_REMEMBERED - 1].0.clear();
        }
    }

    /// The time of the last refresh at, above or below a URL.
    pub(crate) fn last(&self, url: &str) -> Option<Instant> {
        let refreshes = self.0.read().unwrap_or_else(PoisonError::into_inner);
        refreshes.iter().find(|(refreshed, _)| overlaps(refreshed, url)).map(|(_, at)| *at)
    }
}

/// Whether a URL is another or lies below it, by whole segments. A closing slash makes no difference, and all lies below no text.
pub(crate) fn is_within(url: &str, outer: &str) -> bool {
    let outer = outer.trim_end_matches('/');
    url.strip_prefix(outer).is_some_and(|rest| outer.is_empty() || rest.is_empty() || rest.starts_with('/'))
}

pub(crate) fn overlaps(a: &str, b: &str) -> bool {
    is_within(a, b) || is_within(b, a)
}

/// A writer's right may begin with the closing slash that a table's URL lacks.
fn may_refresh(url: &str, caller: &Caller) -> bool {
    caller.may_manage() || caller.may_write(url) || caller.may_write(&format!("{url}/"))
}

impl Tables {
    /// The refresh of the first of these names or URLs that is a table, and that the caller may refresh. That needs no right to read.
    ///
    /// Only a manager learns that a name is unknown. All others get the same denial as for a table that they may not write.
    #[doc(hidden)]
    pub async fn find_refresh(&self, candidates: &[String], caller: &Caller) -> Result<Refresh> {
        let shown = candidates.first().map_or("", String::as_str);
        let denied =
            || caller.denied(shown, &format!("{shown}: you may not refresh this: that needs `write` on it, or `manage`"));
        if !caller.may_manage() && !caller.is_writer() {
            return Err(denied());
        }
        let everybody = caller.unrestricted();
        if candidates.iter().all(|table| self.definition(table, &everybody).is_ok_and(|table| self.is_unknown(&table))) {
            self.names.discovery.demand_search(None);
            self.catch_up_for(shown, &everybody).await;
        }
        let mut dropped = None;
        for table in candidates {
            match self.locate_refresh(table, &everybody).await {
                Ok(Refresh { url: None, catalog_table }) => dropped = dropped.or(catalog_table),
                Ok(refresh) if refresh.url.as_ref().is_some_and(|url| may_refresh(url, caller)) => {
                    return match self.sources.resolve(refresh.url.as_deref().unwrap_or_default(), &everybody) {
                        // Other nodes may have a source that this one lacks, and a catalog's table may need none.
                        Err(error) if error.kind != ErrorKind::Unavailable && refresh.catalog_table.is_none() => Err(error),
                        _ => Ok(refresh),
                    };
                }
                Err(error) if caller.may_manage() || error.kind == ErrorKind::Unavailable => return Err(error),
                _ => {}
            }
        }
        match dropped {
            _ if !caller.may_manage() => Err(denied()),
            Some(_) => Ok(Refresh { url: None, catalog_table: dropped }),
            None => Err(self.names.explain_missing(Error::new(ErrorKind::NotFound, format!("{shown}: no such table")), caller)),
        }
    }

    fn is_unknown(&self, table: &TableDefinition) -> bool {
        !table.url().contains("://") && self.catalogs.parse(table.url()).is_none()
    }

    /// Where a table is now. An unknown one has no URL.
    async fn locate_refresh(&self, table: &str, everybody: &Caller) -> Result<Refresh> {
        let definition = self.definition(table, everybody)?;
        let name = self.catalogs.parse(definition.url());
        let url = match &name {
            None if self.is_unknown(&definition) => None,
            None => {
                let url = canonical(definition.url());
                Some(literal_part(&url).ok_or_else(|| Error::invalid(format!("{url:?} is no URL of a table")))?.to_owned())
            }
            Some(name) => {
                self.catalogs.refresh(name);
                match self.locate(table, everybody).await {
                    Err(error) if error.kind == ErrorKind::NotFound => None,
                    located => Some(located?.0),
                }
            }
        };
        Ok(Refresh { url, catalog_table: name.map(|name| name.to_string()) })
    }

    /// Applies a refresh to this node. Makes no request.
    #[doc(hidden)]
    pub fn refresh(&self, refresh: &Refresh) {
        if let Some(name) = refresh.catalog_table.as_ref().and_then(|name| self.catalogs.parse(name)) {
            self.catalogs.refresh(&name);
        }
        let Some(url) = &refresh.url else { return };
        self.metadata.refreshes.note(url);
        self.listings.refresh(url);
        self.catalogs.invalidate(|location| overlaps(location, url));
        self.names.discovery.demand_search(Some(url));
    }

    /// When an object was last refreshed, by itself or with a folder.
    #[doc(hidden)]
    pub fn refreshed_at(&self, url: &str) -> Option<Instant> {
        self.metadata.refreshes.last(url)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use flightcache_base::caller::{CallerKind, Role};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refresh_counts_above_and_below_its_url_and_is_never_lost() {
        let refreshes = Refreshes::default();
        let first = Instant::now();
        refreshes.note("s3://lake/t/day=1");
        for url in ["s3://lake/t/", "s3://lake/t/day=1", "s3://lake/t/day=1/", "s3://lake/t/day=1/a.parquet"] {
            assert_eq!(refreshes.last(url), Some(first), "{url}");
        }
        for url in ["s3://lake/t2/", "s3://lake/t/day=10/", "s3://lake/t/day="] {
            assert_eq!(refreshes.last(url), None, "{url}");
        }
        for other in 0..2 * MAX_REMEMBERED {
            tokio::time::advance(Duration::from_secs(1)).await;
            refreshes.note(&format!("s3://lake/other/{other}/"));
            assert!(refreshes.last("s3://lake/t/").is_some_and(|at| first <= at && at < Instant::now()));
        }
        assert_eq!(refreshes.0.read().unwrap().len(), MAX_REMEMBERED);
    }

    #[test]
    fn a_writer_refreshes_what_it_may_write() {
        let role = Role { read: vec!["s3://lake/".to_owned()], write: vec!["s3://lake/t/".to_owned()], ..Role::default() };
        let writer = Caller::new(CallerKind::Client, "etl".to_owned(), "", vec![Arc::new(role)], ());
        for (path, may) in [("t/", true), ("t", true), ("t/day=1/", true), ("", false), ("t2", false), ("t/../u/", false)] {
            assert_eq!(may_refresh(&format!("s3://lake/{path}"), &writer), may, "{path}");
        }
    }
}
