//! What the names in one statement stand for: URLs as they are, the names that the server or the statement's handle knows, and the tables
//! of external catalogs. Each may have a version ([`time_travel`]).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash as _, Hasher};
use std::sync::{Arc, Mutex, PoisonError};

use arrow::datatypes::SchemaRef;
use async_trait::async_trait;
use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::catalog::{CatalogProvider, CatalogProviderList, SchemaProvider, TableProvider};
use datafusion::common::{ResolvedTableReference, Result as PlanResult, TableReference};
use flightcache_datafusion::{CachedTable, time_travel, to_datafusion};

use super::external_catalogs::{ExternalCatalogs, TableNames};
use super::information_schema::{InformationSchema, ListingScope};
use super::local::LocalCache;
use super::{CATALOG, SCHEMA};
use crate::table::{NamedDefinition, TableDefinition, TableRegistry};

/// The names of one statement.
///
/// The lock guards map operations only.
pub(super) struct StatementSchema {
    cache: LocalCache,
    tables: Arc<TableRegistry>,
    catalogs: ExternalCatalogs,
    /// Names that came with the statement; they win.
    given: BTreeMap<String, String>,
    opened: Mutex<OpenTables>,
}

#[derive(Default)]
struct OpenTables {
    by_text: HashMap<String, Arc<dyn TableProvider>>,
    by_name: BTreeMap<ResolvedTableReference, ResolvedTable>,
    /// The names that were made at run time, with their URLs.
    created: BTreeMap<String, String>,
}

#[derive(Clone)]
struct ResolvedTable {
    /// The text that opens the table, with its version.
    text: String,
    /// Where the table lies.
    url: String,
}

impl StatementSchema {
    pub(super) fn new(
        cache: LocalCache,
        tables: Arc<TableRegistry>,
        catalogs: ExternalCatalogs,
        given: BTreeMap<String, String>,
    ) -> Self {
        Self { cache, tables, catalogs, given, opened: Mutex::default() }
    }

    /// The tables that were named and made at run time, with their URLs.
    pub(super) fn created(&self) -> BTreeMap<String, String> {
        self.lock().created.clone()
    }

    /// What the statement reads.
    pub(super) fn urls(&self) -> Vec<String> {
        let urls: BTreeSet<String> = self.lock().by_name.values().map(|table| table.url.clone()).collect();
        urls.into_iter().collect()
    }

    /// The table that a name was resolved to.
    pub(super) fn opened(&self, name: &TableReference) -> Option<Arc<dyn TableProvider>> {
        let opened = self.lock();
        opened.by_text.get(&opened.by_name.get(&name.clone().resolve(CATALOG, SCHEMA))?.text).cloned()
    }

    /// The names that were resolved, each with its table's schema.
    pub(super) fn schemas(&self) -> Vec<(ResolvedTableReference, SchemaRef)> {
        let opened = self.lock();
        opened
            .by_name
            .iter()
            .filter_map(|(name, table)| Some((name.clone(), opened.by_text.get(&table.text)?.schema())))
            .collect()
    }

    /// Whether the objects of all tables are known, before any scan is planned.
    pub(super) fn has_all_objects(&self) -> bool {
        let texts: Vec<String> = self.lock().by_text.keys().cloned().collect();
        texts.iter().all(|text| self.cache.has_all_objects(text))
    }

    /// Writes what each name stands for, and what was read of each table. Returns the URLs of the tables and their objects, or `None` if an
    /// object has no version.
    pub(super) fn identify(&self, key: &mut impl Hasher) -> Option<Vec<Arc<str>>> {
        let names: Vec<_> = self.lock().by_name.iter().map(|(name, table)| (name.clone(), table.text.clone())).collect();
        names.hash(key);
        let mut urls = self.cache.identify(key)?;
        urls.extend(self.urls().into_iter().map(Arc::from));
        Some(urls)
    }

    /// Forgets what was read of the statement's tables: some of it turned out overwritten.
    pub(super) fn invalidate(&self) {
        self.cache.invalidate();
    }

    /// The metadata of the files of a table that the statement has opened.
    pub(super) fn file_metadata(&self, name: &TableReference) -> Option<HashMap<String, String>> {
        let text = self.lock().by_name.get(&name.clone().resolve(CATALOG, SCHEMA))?.text.clone();
        self.cache.file_metadata(&text)
    }

    pub(super) fn cache(&self) -> &LocalCache {
        &self.cache
    }

    pub(super) fn catalogs(&self) -> &ExternalCatalogs {
        &self.catalogs
    }

    /// Opens a table by its text: a URL, a definition, or the name of a catalog's table.
    pub(super) async fn open(&self, text: &str) -> PlanResult<Arc<dyn TableProvider>> {
        if let Some(table) = self.lock().by_text.get(text) {
            return Ok(Arc::clone(table));
        }
        let table: Arc<dyn TableProvider> = Arc::new(CachedTable::open(Arc::new(self.cache.clone()), text).await?);
        Ok(Arc::clone(self.lock().by_text.entry(text.to_owned()).or_insert(table)))
    }

    /// Opens a table by its name in SQL. `None` if there is no such table.
    pub(super) async fn table(&self, catalog: &str, schema: &str, name: &str) -> PlanResult<Option<Arc<dyn TableProvider>>> {
        let reference = ResolvedTableReference { catalog: catalog.into(), schema: schema.into(), table: name.into() };
        let known = self.lock().by_name.get(&reference).cloned();
        if let Some(known) = known {
            return self.open(&known.text).await.map(Some);
        }
        let (name, as_of) = time_travel::split_name(name);
        let Some(mut resolved) = self.resolve(catalog, schema, name).await? else { return Ok(None) };
        if let Some(as_of) = as_of {
            resolved.text = as_of.text(&resolved.text);
        }
        let table = self.open(&resolved.text).await?;
        self.lock().by_name.insert(reference, resolved);
        Ok(Some(table))
    }

    /// The names in the server's own schema that the caller may read.
    pub(super) fn own_names(&self) -> BTreeSet<String> {
        let caller = self.cache.caller();
        // A handle has a name as the statement spells it.
        let is_unknown = |name: &str| self.tables.spellings(name, caller).is_empty();
        let given = self.given.iter().filter(|(name, text)| TableDefinition::may_read(text, caller) && is_unknown(name));
        given.map(|(name, _)| name.clone()).chain(self.tables.names(caller)).collect()
    }

    /// The tables of the server's own schema that the statement has opened, as it spells them.
    pub(super) fn opened_own_names(&self) -> BTreeSet<String> {
        self.lock().by_name.keys().filter(|name| &*name.catalog == CATALOG).map(|name| name.table.to_string()).collect()
    }

    /// The tables of external catalogs that the statement has opened.
    pub(super) fn opened_external_names(&self) -> TableNames {
        let mut names = TableNames::new();
        for name in self.lock().by_name.keys().filter(|name| &*name.catalog != CATALOG) {
            let schemas = names.entry(name.catalog.to_string()).or_default();
            schemas.entry(name.schema.to_string()).or_default().insert(name.table.to_string());
        }
        names
    }

    async fn resolve(&self, catalog: &str, schema: &str, name: &str) -> PlanResult<Option<ResolvedTable>> {
        if catalog != CATALOG {
            let found = self.catalogs.find(catalog, schema, name).await.map_err(to_datafusion)?;
            return Ok(found.map(|(name, url)| ResolvedTable { text: name.to_string(), url }));
        }
        if schema != SCHEMA {
            return Ok(None);
        }
        let Some(NamedDefinition { text, is_created }) = self.named(name)? else { return Ok(None) };
        if is_created {
            self.lock().created.insert(name.to_owned(), text.clone());
        }
        let url = TableDefinition::parse(&text).map_err(to_datafusion)?.url().to_owned();
        Ok(Some(ResolvedTable { text, url }))
    }

    fn named(&self, name: &str) -> PlanResult<Option<NamedDefinition>> {
        let caller = self.cache.caller();
        if is_url(name) {
            return Ok(Some(NamedDefinition { text: name.to_owned(), is_created: false }));
        }
        match self.given.get(name) {
            // Of others' tables not even the names are there.
            Some(text) => {
                Ok(TableDefinition::may_read(text, caller).then(|| NamedDefinition { text: text.clone(), is_created: true }))
            }
            None => self.tables.find(name, caller).map_err(to_datafusion),
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, OpenTables> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_url(name: &str) -> bool {
    name.contains("://")
}

impl std::fmt::Debug for StatementSchema {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StatementSchema").field("given", &self.given).finish_non_exhaustive()
    }
}

/// The catalogs in which the planner looks names up. They list nothing: `information_schema.rs` does.
#[derive(Debug)]
pub(super) struct StatementCatalogs {
    names: Arc<StatementSchema>,
    information_schema: Arc<InformationSchema>,
}

impl StatementCatalogs {
    pub(super) fn new(names: Arc<StatementSchema>, scope: ListingScope) -> Self {
        Self { information_schema: Arc::new(InformationSchema::new(Arc::clone(&names), scope)), names }
    }
}

impl CatalogProviderList for StatementCatalogs {
    fn register_catalog(&self, _: String, _: Arc<dyn CatalogProvider>) -> Option<Arc<dyn CatalogProvider>> {
        None
    }

    fn catalog_names(&self) -> Vec<String> {
        std::iter::once(CATALOG.to_owned()).chain(self.names.catalogs.names()).collect()
    }

    fn catalog(&self, name: &str) -> Option<Arc<dyn CatalogProvider>> {
        if name != CATALOG && !self.names.catalogs.names().iter().any(|known| known.eq_ignore_ascii_case(name)) {
            return None;
        }
        Some(Arc::new(LazyCatalog {
            names: Arc::clone(&self.names),
            information_schema: Arc::clone(&self.information_schema),
            catalog: name.to_owned(),
        }))
    }
}

/// A catalog that has every schema. Whether a table exists shows when it is opened.
#[derive(Debug)]
struct LazyCatalog {
    names: Arc<StatementSchema>,
    information_schema: Arc<InformationSchema>,
    catalog: String,
}

impl CatalogProvider for LazyCatalog {
    fn schema_names(&self) -> Vec<String> {
        Vec::new()
    }

    fn schema(&self, name: &str) -> Option<Arc<dyn SchemaProvider>> {
        if name == INFORMATION_SCHEMA {
            return Some(Arc::clone(&self.information_schema) as Arc<dyn SchemaProvider>);
        }
        Some(Arc::new(LazySchema { names: Arc::clone(&self.names), catalog: self.catalog.clone(), schema: name.to_owned() }))
    }
}

#[derive(Debug)]
struct LazySchema {
    names: Arc<StatementSchema>,
    catalog: String,
    schema: String,
}

#[async_trait]
impl SchemaProvider for LazySchema {
    fn table_names(&self) -> Vec<String> {
        Vec::new()
    }

    async fn table(&self, name: &str) -> PlanResult<Option<Arc<dyn TableProvider>>> {
        self.names.table(&self.catalog, &self.schema, name).await
    }

    /// Only `DataFusion`'s DDL asks, which does not run here.
    fn table_exist(&self, _: &str) -> bool {
        false
    }
}
