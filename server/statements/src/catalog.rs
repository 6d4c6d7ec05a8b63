//! What the names in one statement stand for: URLs as they are, the names that the server or the statement's handle knows, and the tables
//! of external catalogs. A table may have a version ([`time_travel`]). Views are found here, and planned in `views.rs`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash as _, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arrow::datatypes::SchemaRef;
use chrono::{DateTime, Utc};
use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::catalog::{CatalogProvider, CatalogProviderList, SchemaProvider, TableProvider};
use datafusion::common::config::ConfigOptions;
use datafusion::common::{ResolvedTableReference, Result as PlanResult, TableReference};
use flightcache_base::caller::{Caller, Need};
use flightcache_datafusion::{CachedTable, to_datafusion};
use flightcache_frontend::identifiers::KeywordsAreCalls;
use flightcache_frontend::time_travel;
use flightcache_macros::async_impl;
use flightcache_postgres::SCHEMA_SEPARATOR;
use flightcache_postgres::catalog::{Listing, PG_CATALOG};
use flightcache_proto::Result;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_table::{NameKind, NamedDefinition, TableDefinition, TableRegistry, ViewDefinition, name_in_schema};
use tokio::sync::OnceCell;

use super::external_catalogs::ExternalCatalogs;
use super::files::FileChoice;
use super::granted::GrantedView;
use super::granted::locations::RecordedLocations;
use super::information_schema::{InformationSchema, ListingScope};
use super::local::LocalCache;
use super::snapshots::Snapshots;
use super::state::{SessionStates, Spilling, StatementState};
use super::system::{SYSTEM_SCHEMA, SystemView};
use super::views::NameResolver;
use super::{CATALOG, SCHEMA};

/// The views that a statement reads, at any depth, by their names as the queries spell them.
pub(super) type UsedViews = BTreeMap<String, NamedDefinition>;

/// A view that a caller may see.
pub(super) enum FoundView {
    /// The caller may read its tables.
    Plain(NamedDefinition),
    /// The caller needs a grant to read it.
    Granted(NamedDefinition),
}

/// The names of one statement.
///
/// The lock guards map operations only.
pub(super) struct StatementSchema {
    cache: LocalCache,
    tables: Arc<TableRegistry>,
    catalogs: ExternalCatalogs,
    pub(super) system: SystemView,
    pub(super) states: Arc<SessionStates>,
    /// What the statement reads with the rights of each role that owns a granted view. The lock guards map operations only.
    owners: Arc<Mutex<HashMap<String, LocalCache>>>,
    /// These are the names within a granted view.
    is_of_owner: bool,
    /// The statement has met a name that no longer has the location which a view recorded.
    has_displaced_name: Arc<AtomicBool>,
    /// Names that came with the statement; they win.
    given: BTreeMap<String, String>,
    /// The lock guards map operations only. It is not held while a table is opened.
    opened: Mutex<OpenTables>,
    /// What `pg_catalog` shows, once the statement has asked.
    pub(super) listing: OnceCell<Arc<Listing>>,
}

#[derive(Default)]
struct OpenTables {
    by_text: HashMap<String, Arc<dyn TableProvider>>,
    by_name: BTreeMap<ResolvedTableReference, ResolvedTable>,
    views: UsedViews,
    granted: BTreeMap<ResolvedTableReference, Arc<GrantedView>>,
    /// The names that were made at run time, with their definitions.
    created: BTreeMap<String, String>,
    /// What the views with an owner have recorded of their names.
    locations: RecordedLocations,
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
        system: SystemView,
        states: Arc<SessionStates>,
        given: BTreeMap<String, String>,
    ) -> Self {
        let owners = Arc::default();
        Self {
            cache,
            tables,
            catalogs,
            system,
            states,
            owners,
            is_of_owner: false,
            has_displaced_name: Arc::default(),
            given,
            opened: Mutex::default(),
            listing: OnceCell::new(),
        }
    }

    /// The same names with another choice of files. Nothing is resolved yet, but the tables that are open stay so.
    pub(super) fn with_files(&self, choice: FileChoice) -> Self {
        let Self { cache, tables, catalogs, system, states, given, .. } = self;
        Self::new(
            cache.with_files(choice),
            Arc::clone(tables),
            catalogs.clone(),
            system.clone(),
            Arc::clone(states),
            given.clone(),
        )
    }

    /// The names within a view that this role owns. No handle supplies any. `None` if there is no such role.
    pub(super) fn of_owner(&self, role: &str, view: &NamedDefinition) -> Option<Self> {
        let owner = self.cache.caller().as_owner(role)?;
        let catalogs = self.catalogs.for_caller(owner.clone());
        let mut owners = self.owners.lock().unwrap_or_else(PoisonError::into_inner);
        let cache = owners.entry(role.to_owned()).or_insert_with(|| self.cache.for_caller(owner)).clone();
        let names =
            Self::new(cache, Arc::clone(&self.tables), catalogs, self.system.clone(), Arc::clone(&self.states), BTreeMap::new());
        names.lock().locations = RecordedLocations::of(&view.text, &self.tables);
        let has_displaced_name = Arc::clone(&self.has_displaced_name);
        Some(Self { owners: Arc::clone(&self.owners), is_of_owner: true, has_displaced_name, ..names })
    }

    pub(super) fn has_displaced_name(&self) -> bool {
        self.has_displaced_name.load(Ordering::Relaxed)
    }

    /// The granted views that were opened by these names.
    pub(super) fn granted(&self) -> Vec<Arc<GrantedView>> {
        self.lock().granted.values().cloned().collect()
    }

    /// Returns the view to use: the first that was opened by a name holds.
    pub(super) fn add_granted(&self, name: ResolvedTableReference, view: Arc<GrantedView>) -> Arc<GrantedView> {
        Arc::clone(self.lock().granted.entry(name).or_insert(view))
    }

    /// The cache through which a scan of the statement reads.
    pub(super) fn cache_of(&self, text: &str) -> LocalCache {
        let owners = self.owners.lock().unwrap_or_else(PoisonError::into_inner);
        owners.values().find(|cache| cache.has_opened(text)).unwrap_or(&self.cache).clone()
    }

    /// The tables and views that were named and made at run time, with their definitions.
    pub(super) fn created(&self) -> BTreeMap<String, String> {
        self.lock().created.clone()
    }

    /// What the statement reads, also through granted views. This is for logs, not for the caller.
    pub(super) fn urls(&self) -> Vec<String> {
        let mut urls: BTreeSet<String> = self.lock().by_name.values().map(|table| table.url.clone()).collect();
        urls.extend(self.granted().iter().flat_map(|view| view.names.urls()));
        urls.into_iter().collect()
    }

    /// The table or granted view that a name was resolved to.
    pub(super) fn opened(&self, name: &TableReference) -> Option<Arc<dyn TableProvider>> {
        let opened = self.lock();
        let name = name.clone().resolve(CATALOG, SCHEMA);
        match opened.by_name.get(&name) {
            Some(table) => opened.by_text.get(&table.text).cloned(),
            None => opened.granted.get(&name).map(|view| Arc::clone(view) as _),
        }
    }

    /// The texts of all tables that a scan of this name may be of, on any search path.
    pub(super) fn texts_of(&self, name: &TableReference) -> BTreeSet<String> {
        let is_named = |resolved: &ResolvedTableReference| name.resolved_eq(&resolved.clone().into());
        self.lock().by_name.iter().filter(|(resolved, _)| is_named(resolved)).map(|(_, table)| table.text.clone()).collect()
    }

    /// The queries of all views that were opened, also within granted views.
    pub(super) fn view_queries(&self) -> Vec<String> {
        let mut texts: Vec<String> =
            self.views().into_values().filter_map(|view| Some(ViewDefinition::parse(&view.text).ok()?.query)).collect();
        for view in self.granted() {
            texts.push(view.query().to_owned());
            texts.extend(view.names.view_queries());
        }
        texts
    }

    /// Writes what each name stands for.
    pub(super) fn identify_names(&self, key: &mut impl Hasher) {
        let names: Vec<_> = self.lock().by_name.iter().map(|(name, table)| (name.clone(), table.text.clone())).collect();
        let views: Vec<_> = self.views().into_iter().map(|(name, view)| (name, view.text)).collect();
        (names, views).hash(key);
        for view in self.granted() {
            view.query().hash(key);
            view.names.identify_names(key);
        }
    }

    /// The names that were resolved, each with its table's schema.
    pub(super) fn schemas(&self) -> Vec<(ResolvedTableReference, SchemaRef)> {
        let opened = self.lock();
        opened
            .by_name
            .iter()
            .filter_map(|(name, table)| Some((name.clone(), opened.by_text.get(&table.text)?.schema())))
            .chain(opened.granted.iter().map(|(name, view)| (name.clone(), view.schema())))
            .collect()
    }

    /// Whether the objects of all tables are known, before any scan is planned.
    pub(super) fn has_all_objects(&self) -> bool {
        let texts: Vec<String> = self.lock().by_text.keys().cloned().collect();
        texts.iter().all(|text| self.cache.has_all_objects(text))
            && self.granted().iter().all(|view| view.names.has_all_objects())
    }

    /// Writes what each name stands for, and what was read of each table. Returns the URLs of the tables and their objects, or `None` if an
    /// object has no version.
    pub(super) fn identify(&self, key: &mut impl Hasher) -> Option<Vec<Arc<str>>> {
        self.identify_names(key);
        let mut urls = self.cache.identify(key)?;
        urls.extend(self.urls().into_iter().map(Arc::from));
        for view in self.granted() {
            urls.extend(view.names.identify(key)?);
        }
        Some(urls)
    }

    /// Forgets what was read of the statement's tables: some of it turned out overwritten.
    pub(super) fn invalidate(&self) {
        self.cache.invalidate();
        self.granted().iter().for_each(|view| view.names.invalidate());
    }

    /// The metadata of the files of a table that the statement has opened.
    pub(super) fn file_metadata(&self, name: &TableReference) -> Option<HashMap<String, String>> {
        let text = self.lock().by_name.get(&name.clone().resolve(CATALOG, SCHEMA))?.text.clone();
        self.cache.file_metadata(&text)
    }

    pub(super) fn cache(&self) -> &LocalCache {
        &self.cache
    }

    pub(super) fn registry(&self) -> &TableRegistry {
        &self.tables
    }

    pub(super) fn catalogs(&self) -> &ExternalCatalogs {
        &self.catalogs
    }

    /// A session in the caller's time zone. See [`SessionStates::of_statement`].
    pub(super) fn state(
        &self,
        spilling: Spilling,
        now: DateTime<Utc>,
        nodes: usize,
    ) -> flightcache_proto::Result<StatementState> {
        let mut state = self.states.of_statement(spilling, now, nodes, self.cache.caller().time_zone()?)?;
        // A writer could otherwise disable a granted view's filter by adding a column `current_user` to its table.
        if self.is_of_owner {
            state.config_mut().set_extension(Arc::new(KeywordsAreCalls));
        }
        Ok(state)
    }

    /// The options of such a session.
    pub(super) fn options(&self) -> Result<Arc<ConfigOptions>> {
        let mut options = Arc::clone(self.states.base().config_options());
        if let Some(zone) = self.cache.caller().time_zone()? {
            Arc::make_mut(&mut options).execution.time_zone = Some(zone.to_string());
        }
        Ok(options)
    }

    /// The view of a name in the registry. A statement sees one definition of a plain view.
    pub(super) fn view(&self, name: &str) -> PlanResult<Option<FoundView>> {
        if let Some(known) = self.lock().views.get(name) {
            return Ok(Some(FoundView::Plain(known.clone())));
        }
        let Some(mut view) = self.named(name)?.filter(|named| ViewDefinition::is_view(&named.text)) else { return Ok(None) };
        let is_granted = !self.may_read_tables_of(&view);
        // A view that came with the statement may be unknown to this node.
        if !self.given.contains_key(name) || self.tables.get(name, self.cache.caller()).is_some() {
            let granted_query = is_granted.then(|| ViewDefinition::query_only(&view.text)).transpose().map_err(to_datafusion)?;
            self.cache.caller().needs(|| Need::View { name: view.name.clone(), granted_query });
        }
        if is_granted {
            return Ok(Some(FoundView::Granted(view)));
        }
        // Its writer could make it read anything that the owner may.
        if self.is_of_owner && self.cache.caller().split_schema(&view.name).is_some() && !has_owner(&view.text) {
            return Err(to_datafusion(self.cache.caller().denied(name, &format!("view {name:?} of a writer needs an owner"))));
        }
        let is_fixed = self.is_of_owner || has_owner(&view.text);
        let locations = if is_fixed { RecordedLocations::of(&view.text, &self.tables) } else { RecordedLocations::default() };
        view.text = ViewDefinition::query_only(&view.text).map_err(to_datafusion)?;
        let mut opened = self.lock();
        opened.locations.extend(locations);
        if view.is_created {
            opened.created.insert(name.to_owned(), view.text.clone());
        }
        opened.views.insert(name.to_owned(), view.clone());
        Ok(Some(FoundView::Plain(view)))
    }

    /// Whether the caller reads a view with its own rights, and so may see its query. The tables of a view that came with the statement are
    /// checked when it is planned.
    pub(super) fn may_read_tables_of(&self, view: &NamedDefinition) -> bool {
        self.given.contains_key(&view.name) || self.tables.may_read_tables(&view.text, self.cache.caller())
    }

    /// The registry's name for a table in a schema of the server's own catalog, or in the first of a search path that has it.
    pub(super) fn registered_name(&self, schema: &str, table: &str) -> Option<String> {
        let in_schema = |schema: &str| match schema {
            SCHEMA => Some(table.to_owned()),
            _ => self.tables.has_schema(schema, self.cache.caller()).then(|| name_in_schema(schema, table)),
        };
        if !schema.contains(SCHEMA_SEPARATOR) {
            return in_schema(schema);
        }
        schema.split(SCHEMA_SEPARATOR).filter_map(in_schema).find(|name| !matches!(self.named(name), Ok(None)))
    }

    /// Has the sources searched again, if a name of the server's own catalog is unknown.
    pub(super) async fn discover(&self, schema: &str, table: &str) {
        let is_known =
            |name: String| self.given.contains_key(&name) || !matches!(self.tables.find(&name, self.cache.caller()), Ok(None));
        let is_function = self.states.base().table_functions().contains_key(table);
        if self.tables.discovers() && !is_url(table) && !is_function && !self.registered_name(schema, table).is_some_and(is_known)
        {
            self.tables.discover_missing().await;
        }
    }

    /// The views with an owner that the caller may see.
    pub(super) fn owned_views(&self) -> Vec<NamedDefinition> {
        let caller = self.cache.caller();
        let views = self.tables.view_names(caller).into_iter().filter_map(|name| self.tables.get(&name, caller));
        views.filter(|view| has_owner(&view.text)).collect()
    }

    pub(super) fn views(&self) -> UsedViews {
        self.lock().views.clone()
    }

    /// Whether the caller may see all views of an earlier request, and they are unchanged.
    pub(super) fn has_views(&self, views: &UsedViews) -> bool {
        views.iter().all(|(name, used)| matches!(self.view(name), Ok(Some(FoundView::Plain(view))) if view.text == used.text))
    }

    /// Records in a new view that its query has resolved a name.
    pub(super) fn add_source(&self, reference: &ResolvedTableReference, view: &mut ViewDefinition) -> Result<()> {
        let name = time_travel::split_name(&reference.table).0;
        let is_named = &*reference.catalog == CATALOG && !is_url(name);
        if is_named
            && let Some(name) = self.registered_name(&reference.schema, name)
            && let Some(named) = self.tables.find(&name, self.cache.caller())?
        {
            view.names.insert(named.name, self.tables.urls_of(&named.text)?);
        } else if let Some(ResolvedTable { text, url }) = self.lock().by_name.get(reference).cloned() {
            if &*reference.catalog == CATALOG {
                view.urls.insert(url);
            } else {
                view.names.insert(format!("{}{text}", ViewDefinition::OF_CATALOG), [url].into());
            }
        }
        Ok(())
    }

    /// Opens a table by its text: a URL, a definition, or the name of a catalog's table.
    pub(super) async fn open(&self, text: &str) -> PlanResult<Arc<dyn TableProvider>> {
        if let Some(table) = self.lock().by_text.get(text) {
            return Ok(Arc::clone(table));
        }
        let table: Arc<dyn TableProvider> = Arc::new(CachedTable::open(Arc::new(self.cache.clone()), text).await?);
        Ok(Arc::clone(self.lock().by_text.entry(text.to_owned()).or_insert(table)))
    }

    /// Opens a table by its name in SQL. `None` if there is no such table, or it is a view.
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

    /// The names in the server's own catalog that the caller may see, by schema.
    pub(super) fn own_names(&self) -> BTreeMap<String, BTreeSet<String>> {
        let caller = self.cache.caller();
        // A handle has a name as the statement spells it.
        let is_unknown = |name: &str| self.tables.spellings(name, caller).is_empty();
        let given = self.given.iter().filter(|(name, text)| self.may_use_given(text) && is_unknown(name));
        by_schema(given.map(|(name, _)| name.clone()).chain(self.tables.names(caller)), &self.tables, caller)
    }

    async fn resolve(&self, catalog: &str, schema: &str, name: &str) -> PlanResult<Option<ResolvedTable>> {
        if catalog != CATALOG {
            let found = self.catalogs.find(catalog, schema, name).await.map_err(to_datafusion)?;
            return Ok(found.map(|(name, url)| ResolvedTable { text: name.to_string(), url }));
        }
        let Some(name) = self.registered_name(schema, name) else { return Ok(None) };
        let table = self.named(&name)?.filter(|named| NameKind::of(&named.text) == NameKind::Table);
        let Some(NamedDefinition { text, is_created, .. }) = table else { return Ok(None) };
        if is_created {
            self.lock().created.insert(name, text.clone());
        }
        let url = TableDefinition::parse(&text).map_err(to_datafusion)?.url().to_owned();
        Ok(Some(ResolvedTable { text, url }))
    }

    /// What a URL, or a name in the registry, stands for.
    pub(super) fn named(&self, name: &str) -> PlanResult<Option<NamedDefinition>> {
        let named = |text: &str, is_created| NamedDefinition { name: name.to_owned(), text: text.to_owned(), is_created };
        if is_url(name) {
            // Only a name can stand for a view.
            return Ok((!ViewDefinition::is_view(name)).then(|| named(name, false)));
        }
        match self.given.get(name) {
            Some(text) if self.may_use_given(text) => Ok(Some(named(text, true))),
            Some(_) => {
                self.cache.caller().misses(name);
                Ok(None)
            }
            None => {
                let found = self.tables.find(name, self.cache.caller()).map_err(to_datafusion)?;
                found.iter().try_for_each(|found| self.check_location(found)).map_err(to_datafusion)?;
                if let Some((found, snapshots)) = found.as_ref().zip(Snapshots::of(self.cache.caller())) {
                    snapshots.check_name(found).map_err(to_datafusion)?;
                }
                Ok(found)
            }
        }
    }

    /// Refuses a dataset or a discovered table that has taken over a name in a view with an owner.
    fn check_location(&self, NamedDefinition { name, text, is_created }: &NamedDefinition) -> Result<()> {
        if *is_created || self.tables.is_configured(name) || !self.lock().locations.is_displaced_by(name, text) {
            return Ok(());
        }
        self.has_displaced_name.store(true, Ordering::Relaxed);
        let message = format!(
            "{:?} has come to mean {text}, and a view with an owner keeps the data that it was created over: remove that \
             table, or have a manager replace the view",
            name.replace('/', ".")
        );
        Err(self.cache.caller().denied(text, &message))
    }

    /// Of others' tables not even the names are there. A view that came with the statement is the caller's own text, and its tables are
    /// checked when it is planned.
    fn may_use_given(&self, text: &str) -> bool {
        ViewDefinition::is_view(text) || TableDefinition::may_read(text, self.cache.caller())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, OpenTables> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sorts the registry's names into schemas. Those in which the caller may read or write are there even if they are empty.
pub(super) fn by_schema(
    names: impl IntoIterator<Item = String>,
    tables: &TableRegistry,
    caller: &Caller,
) -> BTreeMap<String, BTreeSet<String>> {
    let is_open = |url: &str| caller.may_read(url) || caller.may_write(url);
    let open = caller.schemas().filter(|schema| is_open(&format!("{SCRATCH_ROOT}{schema}/")));
    let mut schemas: BTreeMap<_, _> = open.chain([SCHEMA]).map(|schema| (schema.to_owned(), BTreeSet::new())).collect();
    for name in names {
        let (schema, table) = tables.split_schema(&name, caller).unwrap_or((SCHEMA, &name));
        schemas.entry(schema.to_owned()).or_default().insert(table.to_owned());
    }
    schemas
}

pub(super) fn has_owner(text: &str) -> bool {
    ViewDefinition::is_view(text) && ViewDefinition::parse(text).is_ok_and(|view| view.grants.is_some())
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
    resolver: NameResolver,
    information_schema: Arc<InformationSchema>,
}

impl StatementCatalogs {
    pub(super) fn new(resolver: NameResolver, scope: ListingScope) -> Self {
        Self { information_schema: Arc::new(InformationSchema::new(&resolver, scope)), resolver }
    }
}

impl CatalogProviderList for StatementCatalogs {
    fn register_catalog(&self, _: String, _: Arc<dyn CatalogProvider>) -> Option<Arc<dyn CatalogProvider>> {
        None
    }

    fn catalog_names(&self) -> Vec<String> {
        std::iter::once(CATALOG.to_owned()).chain(self.resolver.names().catalogs.names()).collect()
    }

    fn catalog(&self, name: &str) -> Option<Arc<dyn CatalogProvider>> {
        if name != CATALOG && !self.resolver.names().catalogs.names().iter().any(|known| known.eq_ignore_ascii_case(name)) {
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
            self.resolver.names().cache.files().ask_for_all();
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
        // The dialect does not qualify this name, since a user's table may have it.
        if name == "pg_stat_activity"
            && (self.schema == PG_CATALOG || self.resolver.names().cache().caller().postgres().is_some())
        {
            let own =
                if self.schema == PG_CATALOG { None } else { self.resolver.table(&self.catalog, &self.schema, name).await? };
            return own.map_or_else(|| self.resolver.names().system.pg_stat_activity(), |own| Ok(Some(own)));
        }
        if self.catalog == CATALOG && self.schema == PG_CATALOG {
            return super::pg_catalog::table(self.resolver.names(), name).await;
        }
        if self.catalog == CATALOG
            && self.schema == SYSTEM_SCHEMA
            && let Some(table) = self.resolver.names().system.table(name)?
        {
            // Earlier releases had no such table, so a user's may have its name.
            let own = if name == "sizing" { self.resolver.table(&self.catalog, &self.schema, name).await? } else { None };
            return Ok(own.or(Some(table)));
        }
        self.resolver.table(&self.catalog, &self.schema, name).await
    }

    /// Only `DataFusion`'s DDL asks, which does not run here.
    fn table_exist(&self, _: &str) -> bool {
        false
    }
}
