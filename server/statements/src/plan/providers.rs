//! A statement's scope in the form in which `DataFusion`'s planner looks names up.

use std::sync::Arc;

use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::catalog::{CatalogProvider, CatalogProviderList, SchemaProvider, TableProvider};
use datafusion::common::Result as PlanResult;
use flightcache_macros::async_impl;
use flightcache_postgres::catalog::PG_CATALOG;

use super::views::NameResolver;
use crate::CATALOG;
use crate::catalog::{InformationSchema, ListingScope, SYSTEM_SCHEMA, reference};

/// The catalogs in which the planner looks names up. They list nothing: `information_schema.rs` does.
#[derive(Debug)]
pub(super) struct StatementCatalogs {
    resolver: NameResolver,
    information_schema: Arc<InformationSchema>,
}

impl StatementCatalogs {
    pub(crate) fn new(resolver: NameResolver, scope: ListingScope) -> Self {
        // It does not get the resolver: that holds the plans of views, which may hold it.
        let tables = Arc::clone(&resolver.scope.tables);
        let relations = Arc::clone(&resolver.scope) as _;
        let information_schema = InformationSchema { tables, relations, resolved: Arc::clone(&resolver.resolved), scope };
        Self { information_schema: Arc::new(information_schema), resolver }
    }
}

impl CatalogProviderList for StatementCatalogs {
    fn register_catalog(&self, _: String, _: Arc<dyn CatalogProvider>) -> Option<Arc<dyn CatalogProvider>> {
        None
    }

    fn catalog_names(&self) -> Vec<String> {
        std::iter::once(CATALOG.to_owned()).chain(self.resolver.scope.tables.catalogs.names()).collect()
    }

    fn catalog(&self, name: &str) -> Option<Arc<dyn CatalogProvider>> {
        if name != CATALOG && !self.resolver.scope.tables.catalogs.names().iter().any(|known| known.eq_ignore_ascii_case(name)) {
            return None;
        }
        Some(Arc::new(LazyCatalog {
            resolver: self.resolver.clone(),
            information_schema: Arc::clone(&self.information_schema),
            catalog: name.to_owned(),
        }))
    }
}

/// A catalog that has every schema. Whether a table exists shows when it is opened.
#[derive(Debug)]
struct LazyCatalog {
    resolver: NameResolver,
    information_schema: Arc<InformationSchema>,
    catalog: String,
}

impl CatalogProvider for LazyCatalog {
    fn schema_names(&self) -> Vec<String> {
        Vec::new()
    }

    fn schema(&self, name: &str) -> Option<Arc<dyn SchemaProvider>> {
        // These show the columns of whole tables.
        if name == INFORMATION_SCHEMA || name == PG_CATALOG {
            self.resolver.scope.tables.cache.files().ask_for_all();
        }
        if name == INFORMATION_SCHEMA {
            return Some(Arc::clone(&self.information_schema) as Arc<dyn SchemaProvider>);
        }
        Some(Arc::new(LazySchema { resolver: self.resolver.clone(), catalog: self.catalog.clone(), schema: name.to_owned() }))
    }
}

#[derive(Debug)]
struct LazySchema {
    resolver: NameResolver,
    catalog: String,
    schema: String,
}

#[async_impl]
impl SchemaProvider for LazySchema {
    fn table_names(&self) -> Vec<String> {
        Vec::new()
    }

    async fn table(&self, name: &str) -> PlanResult<Option<Arc<dyn TableProvider>>> {
        let scope = &self.resolver.scope;
        let resolved = reference([&self.catalog, &self.schema, name]);
        // The dialect does not qualify this name, since a user's table may have it.
        if name == "pg_stat_activity" && (self.schema == PG_CATALOG || scope.caller().postgres().is_some()) {
            let own = if self.schema == PG_CATALOG { None } else { self.resolver.table(&resolved).await? };
            return own.map_or_else(|| scope.catalog.activity.pg_stat_activity(), |own| Ok(Some(own)));
        }
        if self.catalog == CATALOG && self.schema == PG_CATALOG {
            return scope.catalog.pg_table(name, Arc::clone(scope) as _).await;
        }
        if self.catalog == CATALOG
            && self.schema == SYSTEM_SCHEMA
            && let Some(table) = scope.catalog.activity.system_table(name)?
        {
            // Earlier releases had no such table, so a user's may have its name.
            let own = if name == "sizing" { self.resolver.table(&resolved).await? } else { None };
            return Ok(own.or(Some(table)));
        }
        self.resolver.table(&resolved).await
    }

    /// Only `DataFusion`'s DDL asks, which does not run here.
    fn table_exist(&self, _: &str) -> bool {
        false
    }
}
