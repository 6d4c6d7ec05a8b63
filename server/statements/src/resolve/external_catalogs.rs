//! The server's Iceberg REST, Glue and `DuckLake` catalogs, as one caller's statements see them.
//!
//! Each namespace is a schema. A nested namespace has a name such as `a.b`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_engine::engine::Engine;
use flightcache_postgres::SCHEMA_SEPARATOR;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{CatalogListing, CatalogTableName};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Maximum time that a request waits for a listing of the catalogs.
const MAX_LISTING_WAIT: Duration = Duration::from_secs(30);

/// Names of tables, by catalog and schema.
pub type TableNames = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

#[derive(Clone)]
pub struct ExternalCatalogs {
    engine: Arc<Engine>,
    caller: Caller,
    /// The runtime for catalog requests, which keeps them off the threads that run operators.
    io: Handle,
    /// When the request arrived, against which the freshness of a catalog is judged.
    arrived_at: Instant,
}

impl ExternalCatalogs {
    pub(crate) fn new(engine: Arc<Engine>, caller: Caller, io: Handle, arrived_at: Instant) -> Self {
        Self { engine, caller, io, arrived_at }
    }

    /// Returns the names of the configured catalogs. Does no I/O.
    pub fn names(&self) -> Vec<String> {
        self.engine.tables().catalogs().names()
    }

    /// Returns a table's name in its catalog and the table's location, or `None` if the catalog has no such table.
    /// `is_past` says whether an earlier version of the table is read.
    pub(crate) async fn find(
        &self,
        catalog: &str,
        schema: &str,
        table: &str,
        is_past: bool,
    ) -> Result<Option<(CatalogTableName, String)>> {
        // In PostgreSQL's dialect, `schema` may be a whole search path.
        let schemas = if self.caller.postgres().is_some() { schema.split(SCHEMA_SEPARATOR).collect() } else { vec![schema] };
        for namespace in schemas.into_iter().flat_map(namespaces) {
            let name = CatalogTableName { catalog: catalog.to_owned(), namespace, table: table.to_owned() };
            let Self { engine, caller, arrived_at, .. } = self.clone();
            let asked = name.clone();
            let loading =
                self.io.spawn(async move { engine.tables().catalogs().location(&asked, is_past, &caller, arrived_at).await });
            let loaded =
                AbortOnDropHandle::new(loading).await.map_err(|_| Error::internal("loading a catalog's table panicked"))?;
            match loaded {
                Ok(location) => return Ok(Some((name, location))),
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Lists the tables that the caller may read. Returns no tables if the listing takes longer than `wait`.
    ///
    /// After a timeout, the listing continues in the background for later requests.
    pub async fn list(&self, wait: Duration) -> Vec<CatalogListing> {
        if wait.is_zero() || self.names().is_empty() {
            return Vec::new();
        }
        let Self { engine, caller, .. } = self.clone();
        let listing = async move { engine.tables().catalogs().list(&caller, wait.min(MAX_LISTING_WAIT)).await };
        AbortOnDropHandle::new(self.io.spawn(listing)).await.unwrap_or_default()
    }

    /// Returns the SQL names of the namespaces and tables that the caller may read in the catalogs that are `wanted`. Fails if one
    /// of them has never been listed.
    pub async fn table_names(&self, wanted: impl Fn(&str) -> bool) -> Result<TableNames> {
        let mut listings =
            if self.names().iter().any(|name| wanted(name)) { self.list(MAX_LISTING_WAIT).await } else { Vec::new() };
        listings.retain(|listing| wanted(&listing.catalog));
        listings.iter().find_map(|listing| listing.failure.clone()).map_or_else(|| Ok(table_names(listings)), Err)
    }
}

/// Returns the namespaces that a schema name may refer to. A dot either separates levels, or is part of a single level's name.
pub(super) fn namespaces(schema: &str) -> Vec<Vec<String>> {
    let mut namespaces = vec![schema.split('.').map(str::to_owned).collect(), vec![schema.to_owned()]];
    namespaces.dedup();
    namespaces
}

fn table_names(listings: Vec<CatalogListing>) -> TableNames {
    let mut names = TableNames::new();
    for listing in listings {
        let schemas = names.entry(listing.catalog).or_default();
        for namespace in listing.namespaces {
            schemas.entry(namespace.join(".")).or_default();
        }
        for (name, _) in listing.tables {
            schemas.entry(name.namespace.join(".")).or_default().insert(name.table);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_schema_leads_back_to_its_namespace() {
        for namespace in [&["sales"][..], &["sales", "eu"], &["v1.2"]] {
            let namespace: Vec<String> = namespace.iter().map(ToString::to_string).collect();
            let name = CatalogTableName { catalog: "prod".into(), namespace: namespace.clone(), table: "orders".into() };
            let tables = vec![(name, "s3://lake/orders/".into())];
            let names = table_names(vec![CatalogListing {
                catalog: "prod".into(),
                namespaces: vec![vec!["empty".into()]],
                tables,
                failure: None,
            }]);
            let [(_, none), (schema, tables)] = names["prod"].iter().collect::<Vec<_>>()[..] else { panic!("{names:?}") };
            assert!(none.is_empty() && tables.contains("orders") && namespaces(schema).contains(&namespace), "{names:?}");
        }
        assert_eq!(namespaces("sales").len(), 1);
    }
}
