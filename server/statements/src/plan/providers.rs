//! Adapts a statement's scope to the catalog traits through which `DataFusion`'s planner looks up names.

use std::sync::Arc;

use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::catalog::{CatalogProvider, CatalogProviderList, SchemaProvider, TableProvider};
use datafusion::common::Result as PlanResult;
use flightcache_frontend::time_travel::{ALL_VERSIONS, AsOf, split_name};
use flightcache_macros::async_impl;
use flightcache_postgres::catalog::PG_CATALOG;

use super::views::NameResolver;
use crate::CATALOG;
use crate::catalog::{InformationSchema, ListingScope, SYSTEM_SCHEMA, reference};

/// The planner's catalog list, and also a single catalog or schema of that list.
///
/// Every schema is assumed to exist, and a table's existence is checked when it is opened.
/// Schemas and tables are not listed here, but in `information_schema.rs`.
#[derive(Clone, Debug)]
pub(super) struct StatementCatalogs {
    resolver: NameResolver,
    listed: ListingScope,
    /// The selected catalog. This field and `schema` are empty until the planner has selected them.
    catalog: String,
    schema: String,
}

impl StatementCatalogs {
    pub(super) fn new(resolver: NameResolver, listed: ListingScope) -> Self {
        Self { resolver, listed, catalog: String::new(), schema: String::new() }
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
        Some(Arc::new(Self { catalog: name.to_owned(), ..self.clone() }))
    }
}

impl CatalogProvider for StatementCatalogs {
    fn schema_names(&self) -> Vec<String> {
        Vec::new()
    }

    fn schema(&self, name: &str) -> Option<Arc<dyn SchemaProvider>> {
        let NameResolver { scope, resolved, .. } = &self.resolver;
        // These schemas show the columns of whole tables, so they need all files.
        if name == INFORMATION_SCHEMA || name == PG_CATALOG {
            scope.tables.cache.files().ask_for_all();
        }
        if name != INFORMATION_SCHEMA {
            return Some(Arc::new(Self { schema: name.to_owned(), ..self.clone() }));
        }
        // Give the information schema the statement's scope, but not the name resolver. The resolver holds the plans of views,
        // and a view may read the information schema, which would form a reference cycle.
        let tables = Arc::clone(&scope.tables);
        let relations = Arc::clone(scope) as _;
        Some(Arc::new(InformationSchema { tables, relations, resolved: Arc::clone(resolved), scope: self.listed }))
    }
}

#[async_impl]
impl SchemaProvider for StatementCatalogs {
    fn table_names(&self) -> Vec<String> {
        Vec::new()
    }

    async fn table(&self, name: &str) -> PlanResult<Option<Arc<dyn TableProvider>>> {
        let scope = &self.resolver.scope;
        let resolved = reference([&self.catalog, &self.schema, name]);
        // The dialect does not rewrite `pg_stat_activity` to its name in `pg_catalog`, because a user's table of that name takes
        // precedence. Resolve it here instead.
        if name == "pg_stat_activity" && (self.schema == PG_CATALOG || scope.caller().postgres().is_some()) {
            let own = if self.schema == PG_CATALOG { None } else { self.resolver.table(&resolved).await? };
            return own.map_or_else(|| scope.catalog.pg_stat_activity(), |own| Ok(Some(own)));
        }
        if self.catalog == CATALOG && self.schema == PG_CATALOG {
            return scope.catalog.pg_table(name, Arc::clone(scope) as _).await;
        }
        if self.catalog == CATALOG
            && self.schema == SYSTEM_SCHEMA
            && let Some(table) = scope.catalog.system_table(name)?
        {
            // Earlier releases had none of these, so a user's table may have that name.
            let own = if matches!(name, "sizing" | "history" | "tables") { self.resolver.table(&resolved).await? } else { None };
            return Ok(own.or(Some(table)));
        }
        if let (table, Some(AsOf::Version(version))) = split_name(name)
            && version == ALL_VERSIONS
        {
            let table = reference([&self.catalog, &self.schema, table]);
            let found = self.resolver.snapshots(&table).await?;
            return found.map(Some).ok_or_else(|| datafusion::common::plan_datafusion_err!("table '{table}' not found"));
        }
        self.resolver.table(&resolved).await
    }

    /// Returns false. Only `DataFusion`'s DDL calls this method, and that DDL never runs here.
    fn table_exist(&self, _: &str) -> bool {
        false
    }
}
