//! What the names in one statement stand for: URLs as they are, and the names that the server or the statement's handle knows.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use datafusion::catalog::information_schema::{INFORMATION_SCHEMA, InformationSchemaProvider};
use datafusion::catalog::{CatalogProvider, CatalogProviderList, SchemaProvider, TableProvider};
use datafusion::common::{DataFusionError, Result as PlanResult};
use datafusion::logical_expr::TableType;
use flightcache_datafusion::CachedTable;

use super::local::LocalCache;
use super::{CATALOG, SCHEMA};
use crate::table::{NamedDefinition, TableDefinition, TableRegistry};
use crate::telemetry::log::excerpt;

/// Tells `DataFusion`'s settings, which are the operator's business: directories, for instance.
const SETTINGS_TABLE: &str = "df_settings";

/// The names of one statement.
pub(super) struct StatementSchema {
    cache: LocalCache,
    tables: Arc<TableRegistry>,
    /// Names that came with the statement; they win.
    given: BTreeMap<String, String>,
    opened: Mutex<OpenTables>,
}

#[derive(Default)]
struct OpenTables {
    by_url: HashMap<String, Arc<dyn TableProvider>>,
    /// The names that were made at run time, with their URLs.
    created: BTreeMap<String, String>,
}

impl StatementSchema {
    pub(super) fn new(cache: LocalCache, tables: Arc<TableRegistry>, given: BTreeMap<String, String>) -> Self {
        Self { cache, tables, given, opened: Mutex::default() }
    }

    /// The tables that were named and made at run time, with their URLs.
    pub(super) fn created(&self) -> BTreeMap<String, String> {
        self.lock().created.clone()
    }

    /// What the statement reads.
    pub(super) fn urls(&self) -> Vec<String> {
        let mut urls: Vec<String> =
            self.lock().by_url.keys().filter_map(|text| Some(TableDefinition::parse(text).ok()?.url().to_owned())).collect();
        urls.sort_unstable();
        urls
    }

    /// Forgets what was read of the statement's tables: some of it turned out overwritten.
    pub(super) fn invalidate(&self) {
        self.cache.invalidate();
    }

    /// The metadata of the files of a table that the statement has opened.
    pub(super) fn file_metadata(&self, name: &str) -> Option<HashMap<String, String>> {
        self.cache.file_metadata(&self.named(name)?.text)
    }

    pub(super) fn cache(&self) -> &LocalCache {
        &self.cache
    }

    /// An object, a prefix or a glob, or a definition's text.
    pub(super) async fn open(&self, url: &str) -> PlanResult<Arc<dyn TableProvider>> {
        if let Some(table) = self.lock().by_url.get(url) {
            return Ok(Arc::clone(table));
        }
        let table: Arc<dyn TableProvider> = Arc::new(CachedTable::open(Arc::new(self.cache.clone()), url).await?);
        Ok(Arc::clone(self.lock().by_url.entry(url.to_owned()).or_insert(table)))
    }

    fn named(&self, name: &str) -> Option<NamedDefinition> {
        let caller = self.cache.caller();
        if is_url(name) {
            return Some(NamedDefinition { text: name.to_owned(), is_created: false });
        }
        match self.given.get(name) {
            // Of others' tables not even the names are there.
            Some(text) => {
                TableDefinition::may_read(text, caller).then(|| NamedDefinition { text: text.clone(), is_created: true })
            }
            None => self.tables.get(name, caller),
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

#[async_trait]
impl SchemaProvider for StatementSchema {
    fn table_names(&self) -> Vec<String> {
        let caller = self.cache.caller();
        let mut names = self.tables.names(caller);
        names.extend(self.given.iter().filter(|(_, text)| TableDefinition::may_read(text, caller)).map(|(name, _)| name.clone()));
        names.sort_unstable();
        names.dedup();
        names
    }

    async fn table(&self, name: &str) -> PlanResult<Option<Arc<dyn TableProvider>>, DataFusionError> {
        let Some(NamedDefinition { text: url, is_created }) = self.named(name) else { return Ok(None) };
        let table = self.open(&url).await?;
        if is_created {
            self.lock().created.insert(name.to_owned(), url);
        }
        Ok(Some(table))
    }

    async fn table_type(&self, name: &str) -> PlanResult<Option<TableType>> {
        // Without looking at it.
        Ok(self.named(name).map(|_| TableType::Base))
    }

    fn table_exist(&self, name: &str) -> bool {
        self.named(name).is_some()
    }
}

/// The one catalog, of one schema and what tells of it.
#[derive(Clone, Debug)]
pub(super) struct StatementCatalog {
    names: Arc<StatementSchema>,
    /// Made to be listed: a table that cannot be read has no columns, and is no error.
    is_listing: bool,
}

impl StatementCatalog {
    pub(super) fn new(names: Arc<StatementSchema>) -> Self {
        Self { names, is_listing: false }
    }
}

impl CatalogProviderList for StatementCatalog {
    fn register_catalog(&self, _: String, _: Arc<dyn CatalogProvider>) -> Option<Arc<dyn CatalogProvider>> {
        None
    }

    fn catalog_names(&self) -> Vec<String> {
        vec![CATALOG.to_owned()]
    }

    fn catalog(&self, name: &str) -> Option<Arc<dyn CatalogProvider>> {
        (name == CATALOG).then(|| Arc::new(self.clone()) as Arc<dyn CatalogProvider>)
    }
}

impl CatalogProvider for StatementCatalog {
    fn schema_names(&self) -> Vec<String> {
        vec![SCHEMA.to_owned()]
    }

    fn schema(&self, name: &str) -> Option<Arc<dyn SchemaProvider>> {
        let names = Arc::clone(&self.names);
        match name {
            SCHEMA if self.is_listing => Some(Arc::new(ReadableTables(names))),
            SCHEMA => Some(names),
            INFORMATION_SCHEMA => {
                let listing = Arc::new(Self { names, is_listing: true });
                Some(Arc::new(InformationSchema(InformationSchemaProvider::new(listing))))
            }
            _ => None,
        }
    }
}

/// `DataFusion`'s information schema, but for its settings.
#[derive(Debug)]
struct InformationSchema(InformationSchemaProvider);

#[async_trait]
impl SchemaProvider for InformationSchema {
    fn table_names(&self) -> Vec<String> {
        self.0.table_names().into_iter().filter(|name| name != SETTINGS_TABLE).collect()
    }

    async fn table(&self, name: &str) -> PlanResult<Option<Arc<dyn TableProvider>>, DataFusionError> {
        if name.eq_ignore_ascii_case(SETTINGS_TABLE) { Ok(None) } else { self.0.table(name).await }
    }

    fn table_exist(&self, name: &str) -> bool {
        !name.eq_ignore_ascii_case(SETTINGS_TABLE) && self.0.table_exist(name)
    }
}

/// The same names, without the tables that cannot be read.
#[derive(Debug)]
struct ReadableTables(Arc<StatementSchema>);

#[async_trait]
impl SchemaProvider for ReadableTables {
    fn table_names(&self) -> Vec<String> {
        self.0.table_names()
    }

    async fn table(&self, name: &str) -> PlanResult<Option<Arc<dyn TableProvider>>, DataFusionError> {
        Ok(self.0.table(name).await.unwrap_or_else(|error| {
            tracing::warn!(name, cause = excerpt(&error.strip_backtrace()), "a table cannot be read");
            None
        }))
    }

    async fn table_type(&self, name: &str) -> PlanResult<Option<TableType>> {
        self.0.table_type(name).await
    }

    fn table_exist(&self, name: &str) -> bool {
        self.0.table_exist(name)
    }
}
