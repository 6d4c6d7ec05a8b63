//! Resolves the target of a refresh, and checks that the caller may refresh it.
//!
//! A refresh announces that a job has written to the store. It records [`Demand::Check`], so unchanged data stays cached.
//!
//! Tests: `ci/tests/test_refresh.py`.

use flightcache_base::caller::{Caller, literal_part};
use flightcache_base::url::canonical;
use flightcache_object::Demand;
use flightcache_proto::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Tables;
use crate::definition::TableDefinition;
use crate::names::NameKind;

/// The target of a refresh, as sent to each node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Refresh {
    /// The canonical URL of a folder or an object. `None` if the table's catalog has dropped the table.
    pub url: Option<String>,
    /// The table's name in a catalog. Other nodes may have cached a different location for this name.
    pub catalog_table: Option<String>,
    /// A random id, by which a node recognizes this refresh in the logs of its peers.
    pub id: Option<u64>,
}

/// Returns whether `caller` may refresh `url`. A write right may end in a slash that the table's URL omits, so both forms are
/// tried.
fn may_refresh(url: &str, caller: &Caller) -> bool {
    caller.may_manage() || caller.may_write(url) || caller.may_write(&format!("{url}/"))
}

impl Tables {
    /// Like `find_refresh`, but a view that the caller can see stands for all its tables. The caller must be allowed to refresh each.
    pub async fn find_refreshes(&self, candidates: &[String], caller: &Caller) -> Result<Vec<Refresh>> {
        let named = candidates.iter().find_map(|name| self.names.get(name, caller));
        let Some(view) = named.filter(|named| NameKind::of(&named.text) == NameKind::View) else {
            return Ok(vec![self.find_refresh(candidates, caller).await?]);
        };
        // The tables of a granted view are hidden from its readers, so an error must not name them.
        let denied = || {
            caller.denied(
                &view.name,
                &format!("{}: you may not refresh its tables: that needs `write` on each, or `manage`", view.name),
            )
        };
        let mut refreshes = Vec::new();
        for table in self.names.tables_of(&view.text)? {
            match self.locate_refresh(&table, &caller.unrestricted()).await {
                Ok(refresh) if caller.may_manage() || refresh.url.as_ref().is_some_and(|url| may_refresh(url, caller)) => {
                    refreshes.push(refresh);
                }
                Err(error) if caller.may_manage() => return Err(error),
                _ => return Err(denied()),
            }
        }
        Ok(refreshes)
    }

    /// Returns the refresh target for the first name or URL in `candidates` that is a table and that the caller may refresh. The
    /// caller needs no right to read the table.
    ///
    /// Only a caller with the `manage` right learns that a name is unknown. All other callers get the same denial as for a table
    /// that they may not write.
    async fn find_refresh(&self, candidates: &[String], caller: &Caller) -> Result<Refresh> {
        let shown = candidates.first().map_or("", String::as_str);
        let denied =
            || caller.denied(shown, &format!("{shown}: you may not refresh this: that needs `write` on it, or `manage`"));
        if !caller.may_manage() && !caller.is_writer() {
            return Err(denied());
        }
        let everybody = caller.unrestricted();
        if candidates.iter().all(|table| self.definition(table, &everybody).is_ok_and(|table| self.is_unknown(&table))) {
            self.names.discovery.demand_search();
            self.catch_up_for(shown, &everybody).await;
        }
        let mut dropped = None;
        for table in candidates {
            match self.locate_refresh(table, &everybody).await {
                Ok(Refresh { url: None, catalog_table, .. }) => dropped = dropped.or(catalog_table),
                Ok(refresh) if refresh.url.as_ref().is_some_and(|url| may_refresh(url, caller)) => {
                    return match self.sources.resolve(refresh.url.as_deref().unwrap_or_default(), &everybody) {
                        // Fail if the URL does not resolve to a configured source, with two exceptions. A source that is
                        // unavailable on this node may work on other nodes. A table of an external catalog may lie outside all
                        // sources.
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
            Some(_) => Ok(Refresh { url: None, catalog_table: dropped, id: None }),
            None => Err(self.names.explain_missing(Error::new(ErrorKind::NotFound, format!("{shown}: no such table")), caller)),
        }
    }

    fn is_unknown(&self, table: &TableDefinition) -> bool {
        !table.url().contains("://") && self.catalogs.parse(table.url()).is_none()
    }

    /// Looks up the current location of a table. The result has no URL if the table is unknown.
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
                self.changes.record(&name.url_in_log(), Demand::Poll);
                match self.locate(table, everybody).await {
                    Err(error) if error.kind == ErrorKind::NotFound => None,
                    located => Some(located?.0),
                }
            }
        };
        Ok(Refresh { url, catalog_table: name.map(|name| name.to_string()), id: None })
    }

    /// Returns the URLs to record in the log of cache invalidations for this refresh.
    pub fn urls_of(&self, refresh: &Refresh) -> Vec<String> {
        let name = refresh.catalog_table.as_ref().and_then(|name| self.catalogs.parse(name));
        name.map(|name| name.url_in_log()).into_iter().chain(refresh.url.clone()).collect()
    }

    /// Returns when an object was last refreshed, either directly or as part of a folder.
    pub fn refreshed_at(&self, url: &str) -> Option<Instant> {
        self.changes.covering(url, &[Demand::Check])
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flightcache_base::caller::{CallerKind, Role};

    use super::*;

    #[test]
    fn a_writer_refreshes_what_it_may_write() {
        let role = Role { read: vec!["s3://lake/".to_owned()], write: vec!["s3://lake/t/".to_owned()], ..Role::default() };
        let writer = Caller::new(CallerKind::Client, "etl".to_owned(), "", vec![Arc::new(role)], ());
        for (path, may) in [("t/", true), ("t", true), ("t/day=1/", true), ("", false), ("t2", false), ("t/../u/", false)] {
            assert_eq!(may_refresh(&format!("s3://lake/{path}"), &writer), may, "{path}");
        }
    }
}
