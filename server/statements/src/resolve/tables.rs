//! The tables that one statement has opened, in any catalog. A table may have a version ([`time_travel`]).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use datafusion::catalog::TableProvider;
use datafusion::common::{ResolvedTableReference, Result as PlanResult};
use flightcache_datafusion::{CachedTable, to_datafusion};
use flightcache_engine::describe::OpenTable;
use flightcache_frontend::error::hint::near_tables;
use flightcache_frontend::time_travel;
use flightcache_proto::Result;
use flightcache_table::{FOLDER_TIME, NamedDefinition, TableDefinition, ViewDefinition, column_position, is_folder_time};
use parking_lot::Mutex;

use super::external_catalogs::ExternalCatalogs;
use super::files::FileChoice;
use super::local_cache::LocalCache;
use super::names::{Names, is_url};
use crate::CATALOG;

/// The suffix of the name under which a plan scans a table together with its hidden `folder_time` column.
const DATED_SUFFIX: &str = " WITH folder_time";

pub(crate) fn dated_name(name: &ResolvedTableReference) -> ResolvedTableReference {
    ResolvedTableReference { table: format!("{}{DATED_SUFFIX}", name.table).into(), ..name.clone() }
}

/// The open tables of one statement. A view that the statement reads through a `GRANT` has its own instance.
pub(crate) struct Tables {
    pub(crate) names: Names,
    pub(crate) cache: LocalCache,
    pub(crate) catalogs: ExternalCatalogs,
    /// The cache handles for reading with the rights of a view's owner, by owner role. The lock guards map operations only.
    owners: Arc<Mutex<HashMap<String, LocalCache>>>,
    /// The tables that the statement has opened so far. The lock guards map operations only. It is not held while a table is
    /// opened.
    opened: Mutex<Opened>,
}

#[derive(Default)]
struct Opened {
    by_text: HashMap<String, Arc<dyn TableProvider>>,
    by_name: BTreeMap<ResolvedTableReference, Arc<ResolvedTable>>,
}

/// A table that the caller may read. Only [`Tables::table`] creates this type, by opening the table with the caller's rights.
pub(crate) struct ResolvedTable {
    /// The URL or serialized definition with which the table is opened, including any requested version.
    pub(crate) text: String,
    pub(crate) url: String,
    provider: Arc<dyn TableProvider>,
}

impl ResolvedTable {
    pub(crate) fn provider(&self) -> Arc<dyn TableProvider> {
        Arc::clone(&self.provider)
    }
}

impl Tables {
    /// Creates the tables of a statement. `given` holds the definitions that came with the statement's handle.
    pub(crate) fn new(cache: LocalCache, given: BTreeMap<String, String>) -> Self {
        Self::of(Names::new(Arc::clone(cache.tables().names()), cache.caller().clone(), given), cache)
    }

    fn of(names: Names, cache: LocalCache) -> Self {
        Self { names, catalogs: cache.external_catalogs(), cache, owners: Arc::default(), opened: Mutex::default() }
    }

    /// Returns a copy with another choice of files. The copy has resolved no names yet, but keeps the listings that were read.
    pub(crate) fn with_files(&self, choice: FileChoice) -> Self {
        Self::of(self.names.unused(), self.cache.with_files(choice))
    }

    /// Returns the context for opening the tables of `view` with its owner's rights. From here on, the request's statistics and
    /// warning details are withheld from the caller, because they could reveal hidden data.
    pub(crate) fn within_granted(&self, view: &NamedDefinition) -> Result<Self> {
        let names = self.names.within_granted(view)?;
        self.cache.meter().conceal();
        let owner = names.caller.role_names().next().unwrap_or_default().to_owned();
        let cache = self.owners.lock().entry(owner).or_insert_with(|| self.cache.for_caller(names.caller.clone())).clone();
        Ok(Self { owners: Arc::clone(&self.owners), ..Self::of(names, cache) })
    }

    /// Returns the cache handle for scanning the table with the URL or definition `text`. If the table was opened for a view
    /// that is read through a `GRANT`, the handle has the rights of the view's owner.
    pub(crate) fn cache_of(&self, text: &str) -> LocalCache {
        self.owners.lock().values().find(|cache| cache.lookups().open(text).is_some()).unwrap_or(&self.cache).clone()
    }

    /// Returns the names that were resolved to tables so far.
    pub(crate) fn resolved(&self) -> BTreeMap<ResolvedTableReference, Arc<ResolvedTable>> {
        self.opened.lock().by_name.clone()
    }

    pub(crate) fn get(&self, name: &ResolvedTableReference) -> Option<Arc<ResolvedTable>> {
        self.opened.lock().by_name.get(name).cloned()
    }

    /// Opens a table by its SQL name. Returns `None` if there is no such table, or the name is that of a view.
    pub(crate) async fn table(&self, name: &ResolvedTableReference) -> PlanResult<Option<Arc<ResolvedTable>>> {
        if let Some(known) = self.get(name) {
            return Ok(Some(known));
        }
        let found = if let Some(table) = name.table.strip_suffix(DATED_SUFFIX) {
            self.locate_dated(&ResolvedTableReference { table: table.into(), ..name.clone() })
        } else {
            let (table, as_of) = time_travel::split_name(&name.table);
            let found = self.locate(&name.catalog, &name.schema, table, as_of.is_some()).await.map_err(to_datafusion)?;
            let zone = self.cache.caller().time_zone().map_err(to_datafusion)?;
            found.map(|(text, url)| {
                (as_of.map(|as_of| flightcache_functions::table_as_of(&text, &as_of, zone.as_deref())).unwrap_or(text), url)
            })
        };
        let Some((text, url)) = found else { return Ok(None) };
        let table = Arc::new(ResolvedTable { provider: self.open(&text).await?, text, url });
        // One of the table's files, other than the first and the last, has a real column named `folder_time`. It takes
        // precedence over the column that is derived from folder names.
        if name.table.ends_with(DATED_SUFFIX) && !table.provider.schema().fields().iter().any(|field| is_folder_time(field)) {
            self.cache.files().ask_for_all();
        }
        self.opened.lock().by_name.insert(name.clone(), Arc::clone(&table));
        Ok(Some(table))
    }

    /// Opens the newest state of a table by its SQL name, without describing its files.
    pub(crate) async fn open_latest(&self, name: &ResolvedTableReference) -> Result<Option<Arc<OpenTable>>> {
        let Some((text, _)) = self.locate(&name.catalog, &name.schema, &name.table, false).await? else { return Ok(None) };
        self.cache.open(&text).await.map(Some)
    }

    /// Resolves an SQL name. Returns the serialized definition with which the table is opened, and the table's URL.
    async fn locate(&self, catalog: &str, schema: &str, name: &str, is_past: bool) -> Result<Option<(String, String)>> {
        if catalog != CATALOG {
            return Ok(self.catalogs.find(catalog, schema, name, is_past).await?.map(|(name, url)| (name.to_string(), url)));
        }
        let Some(text) = self.names.table(schema, name)? else { return Ok(None) };
        let url = TableDefinition::parse(&text)?.url().to_owned();
        Ok(Some((text, url)))
    }

    /// Returns the serialized definition and the URL for reopening a table with its hidden column `folder_time`, which is
    /// derived from folder names. Returns `None` if the table has no such hidden column.
    fn locate_dated(&self, name: &ResolvedTableReference) -> Option<(String, String)> {
        let table = self.get(name).filter(|table| column_position(table.provider.schema().fields(), FOLDER_TIME).is_none())?;
        let mut lookups = self.cache.lookups();
        let dated = lookups.open(&table.text)?.with_hidden_folder_time()?;
        let text = dated.table().definition().to_string();
        lookups.add_open(&text, dated);
        Some((text, table.url.clone()))
    }

    /// Finds the tables that are open twice, with and without the hidden column `folder_time`, and returns the names of both
    /// copies.
    pub(crate) fn dated_pairs(&self) -> Vec<ResolvedTableReference> {
        let by_name = &self.opened.lock().by_name;
        let pairs = by_name.keys().map(|name| [name.clone(), dated_name(name)]);
        pairs.filter(|[_, dated]| by_name.contains_key(dated)).flatten().collect()
    }

    /// Opens a table by its text: a URL, a definition, or the name of a catalog's table. The engine checks the caller's rights.
    pub(crate) async fn open(&self, text: &str) -> PlanResult<Arc<dyn TableProvider>> {
        if let Some(table) = self.opened.lock().by_text.get(text) {
            return Ok(Arc::clone(table));
        }
        let table: Arc<dyn TableProvider> = Arc::new(CachedTable::open(Arc::new(self.cache.clone()), text).await?);
        Ok(Arc::clone(self.opened.lock().by_text.entry(text.to_owned()).or_insert(table)))
    }

    /// Returns whether the objects of all tables are already known, before any scan is planned.
    pub(crate) fn has_all_objects(&self) -> bool {
        let texts: Vec<String> = self.opened.lock().by_text.keys().cloned().collect();
        texts.iter().all(|text| self.cache.lookups().whole(text).is_some())
    }

    /// Records the table or view `reference` as a source in the definition of a new view.
    pub(crate) fn add_source(&self, reference: &ResolvedTableReference, view: &mut ViewDefinition) -> Result<()> {
        let Names { registry, caller, .. } = &self.names;
        let name = time_travel::split_name(&reference.table).0;
        if &*reference.catalog == CATALOG
            && !is_url(name)
            && let Some(name) = self.names.registered_name(&reference.schema, name)
            && let Some(named) = registry.find(&name, caller)?
        {
            view.names.insert(named.name, registry.urls_of(&named.text)?);
        } else if let Some(table) = self.get(reference) {
            if &*reference.catalog == CATALOG {
                view.urls.insert(table.url.clone());
            } else {
                view.names.insert(format!("{}{}", ViewDefinition::OF_CATALOG, table.text), [table.url.clone()].into());
            }
        }
        Ok(())
    }

    /// Returns suggestions for an unknown table, from the names and URLs that the caller may see.
    pub(crate) fn suggestions(&self, schema: &str, table: &str) -> Vec<String> {
        let names = self.names.by_schema();
        let known = names.iter().flat_map(|(schema, tables)| tables.iter().map(|table| (schema.as_str(), table.as_str())));
        [near_tables(schema, table, known), self.cache.tables().urls_of_path(table, &self.names.caller)].concat()
    }
}

impl std::fmt::Debug for Tables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tables")
    }
}
