//! Walks a catalog's namespaces, either to list all its tables or to find a table whose name is in another letter case.

use std::collections::BTreeSet;
use std::sync::Arc;

use flightcache_proto::{Error, ErrorKind, Result};
use futures::StreamExt as _;

use super::protocol::{ListedLocation, ListedTable, MAX_ENTRIES, Protocol};
use crate::definition::CatalogTableName;
use crate::schema::is_same_ignoring_case;

/// Maximum number of concurrent requests while a catalog's namespaces are traversed. This is half of the limit per catalog,
/// which leaves room for queries.
const REQUESTS_AT_A_TIME: usize = 8;
const MAX_LEVELS: usize = 16;

/// All namespaces and tables of a catalog, sorted, and not filtered by any caller's rights.
pub(super) struct Contents {
    pub(super) namespaces: Vec<Vec<String>>,
    /// The supported tables, with their locations.
    pub(super) tables: Vec<(CatalogTableName, String)>,
}

/// The state of one traversal of a catalog's namespaces. It continues after a namespace or a table fails, because catalogs often
/// deny access to some entries or have lost them.
struct Walk<'a> {
    protocol: &'a Arc<dyn Protocol>,
    failures: usize,
    /// The error of one of the failures. An outage takes precedence over other errors.
    failure: Option<Error>,
}

pub(super) async fn contents(catalog: &str, protocol: &Arc<dyn Protocol>) -> Result<Contents> {
    let mut walk = Walk { protocol, failures: 0, failure: None };
    let namespaces = walk.namespaces(protocol.namespaces(&[]).await?, MAX_LEVELS, |_| true).await?;
    let listed = walk.tables(namespaces.clone()).await?;
    if let Some(outage) = walk.failure.take_if(|error| error.kind == ErrorKind::Unavailable) {
        return Err(outage);
    }
    let mut located = futures::stream::iter(listed)
        .map(|(namespace, table): (Vec<String>, ListedTable)| locate(Arc::clone(protocol), namespace, table))
        .buffer_unordered(REQUESTS_AT_A_TIME)
        .boxed();
    let mut tables = Vec::new();
    while let Some((namespace, table, location)) = located.next().await {
        if let Some(location) = walk.or_default(location) {
            tables.push((CatalogTableName { catalog: catalog.to_owned(), namespace, table }, location));
        }
    }
    if let Some(error) = walk.failure {
        flightcache_base::log!(warn, catalog, failures = walk.failures, %error, "some namespaces or tables are left out of the listing");
    }
    tables.sort_unstable();
    tables.dedup();
    Ok(Contents { namespaces, tables })
}

async fn locate(
    protocol: Arc<dyn Protocol>,
    namespace: Vec<String>,
    table: ListedTable,
) -> (Vec<String>, String, Result<Option<String>>) {
    let location = match table.location {
        ListedLocation::At(location) => Ok(Some(location)),
        ListedLocation::Unsupported => Ok(None),
        ListedLocation::Unknown => {
            let entry = protocol.load(&namespace, &table.name, false).await;
            entry.map(|entry| entry.filter(|entry| entry.table.is_ok()).and_then(|entry| entry.location))
        }
    };
    (namespace, table.name, location)
}

/// Returns the namespace and the name of the table that matches `name` in any letter case, if exactly one table matches.
pub(super) async fn in_any_case(protocol: &Arc<dyn Protocol>, name: &CatalogTableName) -> Result<Option<(Vec<String>, String)>> {
    let wanted = &name.namespace;
    let leads_there = |namespace: &[String]| namespace.iter().zip(wanted).all(|(a, b)| is_same_ignoring_case(a, b));
    let mut walk = Walk { protocol, failures: 0, failure: None };
    let top = match protocol.namespaces(&[]).await {
        Ok(top) => top,
        Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
        // Listing the tables of a namespace may be allowed even if listing the namespaces is not.
        Err(_) => vec![wanted.clone()],
    };
    let mut namespaces = walk.namespaces(top, wanted.len().min(MAX_LEVELS), leads_there).await?;
    namespaces.retain(|namespace| namespace.len() == wanted.len());
    let tables = walk.tables(namespaces).await?.into_iter().map(|(namespace, table)| (namespace, table.name));
    let mut found: BTreeSet<_> = tables.filter(|(_, table)| is_same_ignoring_case(table, &name.table)).collect();
    match walk.failure {
        Some(error) if error.kind == ErrorKind::Unavailable => Err(error),
        _ => Ok(found.pop_first().filter(|_| found.is_empty())),
    }
}

impl Walk<'_> {
    fn or_default<T: Default>(&mut self, result: Result<T>) -> T {
        result.unwrap_or_else(|error| {
            self.failures += 1;
            if self.failure.is_none() || error.kind == ErrorKind::Unavailable {
                self.failure = Some(error);
            }
            T::default()
        })
    }

    /// Returns the namespaces at and below `top` that satisfy `is_wanted`, sorted. The children of each namespace are requested
    /// only once, so a server that ignores the parent causes no loop.
    async fn namespaces(
        &mut self,
        top: Vec<Vec<String>>,
        max_levels: usize,
        is_wanted: impl Fn(&[String]) -> bool,
    ) -> Result<Vec<Vec<String>>> {
        let mut all = BTreeSet::new();
        let mut level = top;
        while !level.is_empty() {
            level.retain(|found| (1..=max_levels).contains(&found.len()) && is_wanted(found) && all.insert(found.clone()));
            level.retain(|found| found.len() < max_levels);
            let protocol = self.protocol;
            let mut listings = futures::stream::iter(std::mem::take(&mut level))
                .map(|parent: Vec<String>| children(Arc::clone(protocol), parent))
                .buffer_unordered(REQUESTS_AT_A_TIME)
                .boxed();
            while let Some(listing) = listings.next().await {
                level.extend(self.or_default(listing));
                check_count(all.len() + level.len(), "namespaces")?;
            }
        }
        Ok(all.into_iter().collect())
    }

    async fn tables(&mut self, namespaces: Vec<Vec<String>>) -> Result<Vec<(Vec<String>, ListedTable)>> {
        let protocol = self.protocol;
        let mut listings = futures::stream::iter(namespaces)
            .map(|namespace: Vec<String>| tables_in(Arc::clone(protocol), namespace))
            .buffer_unordered(REQUESTS_AT_A_TIME)
            .boxed();
        let mut all = Vec::new();
        while let Some(listing) = listings.next().await {
            all.extend(self.or_default(listing));
            check_count(all.len(), "tables")?;
        }
        Ok(all)
    }
}

async fn children(protocol: Arc<dyn Protocol>, parent: Vec<String>) -> Result<Vec<Vec<String>>> {
    match protocol.namespaces(&parent).await {
        Ok(listed) => Ok(listed.into_iter().filter(|child| child.len() > parent.len() && child.starts_with(&parent)).collect()),
        // Catalogs with only one level of namespaces refuse a parent with one of these errors.
        Err(error) if matches!(error.kind, ErrorKind::InvalidRequest | ErrorKind::Unsupported | ErrorKind::NotFound) => {
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

async fn tables_in(protocol: Arc<dyn Protocol>, namespace: Vec<String>) -> Result<Vec<(Vec<String>, ListedTable)>> {
    Ok(protocol.tables(&namespace).await?.into_iter().map(|table| (namespace.clone(), table)).collect())
}

fn check_count(count: usize, what: &str) -> Result<()> {
    if count > MAX_ENTRIES {
        return Err(Error::new(ErrorKind::ResourceExhausted, format!("the catalog has more than {MAX_ENTRIES} {what}")));
    }
    Ok(())
}
