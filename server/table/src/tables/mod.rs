//! Resolves names and URLs with the caller's rights, and opens the tables that they refer to.

mod explain;
mod kept;
mod known;
mod open;
mod refresh;
mod runs;
mod table;

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_datafusion::schema::{self, SnapshotHeader};
use flightcache_object::{ChangeLog, Demand, FetchLimits, SourceRegistry, UrlTarget};
use flightcache_proto::{Error, Result, Share};
use flightcache_tiers::memory::Memory;
use tokio::time::Instant;

pub use self::kept::KeptTable;
pub use self::known::{KnownTable, KnownTables};
pub use self::refresh::Refresh;
pub use self::table::Table;
use crate::catalogs::Catalogs;
use crate::definition::{TableDefinition, ViewDefinition};
use crate::formats::{Directories, MetadataCache, is_metadata_file, of_files};
use crate::names::TableRegistry;
use crate::schema::MappingRules;
use crate::snapshot::{DataFile, FooterReader, PartitionFilter, Snapshot};

/// The tables of a server: its sources, their listings and metadata, names and catalogs.
pub struct Tables {
    sources: SourceRegistry,
    limits: FetchLimits,
    changes: Arc<ChangeLog>,
    directories: Directories,
    metadata: Arc<MetadataCache>,
    names: Arc<TableRegistry>,
    catalogs: Catalogs,
    known: KnownTables,
}

impl Tables {
    pub fn new(sources: SourceRegistry, limits: FetchLimits, memory: &Arc<Memory>) -> Self {
        let changes = Arc::<ChangeLog>::default();
        let metadata = Arc::new(MetadataCache::new(memory));
        Self {
            directories: Directories::new(sources.clone(), Arc::clone(&metadata), memory, &changes),
            names: Arc::new(TableRegistry::with_datasets(sources.scratch().cloned())),
            sources,
            limits,
            metadata,
            catalogs: Catalogs::new(&changes),
            changes,
            known: KnownTables::new(),
        }
    }

    /// Returns the log of changes, which all caches of this node consult to decide whether cached store responses are still
    /// valid.
    pub fn changes(&self) -> &Arc<ChangeLog> {
        &self.changes
    }

    pub fn known(&self) -> &KnownTables {
        &self.known
    }

    pub fn directories(&self) -> &Directories {
        &self.directories
    }

    pub fn catalogs(&self) -> &Catalogs {
        &self.catalogs
    }

    pub fn sources(&self) -> &SourceRegistry {
        &self.sources
    }

    pub fn names(&self) -> &Arc<TableRegistry> {
        &self.names
    }

    /// Starts table discovery in the sources with the given `roots`, except for the sources in `excluded`.
    pub fn discover(&self, roots: &[String], excluded: &[String], ledger: &Arc<Ledger>) {
        self.names.discovery.start(&self.sources, roots, excluded, ledger, &self.changes);
    }

    /// Waits for datasets from other nodes and runs discovery, in case `table` names a dataset or table that this node does not
    /// know yet.
    async fn catch_up_for(&self, table: &str, caller: &Caller) {
        if !table.contains("://") && !self.names.is_configured(table) {
            self.names.catch_up().await;
            let name = TableDefinition::parse(table).map_or_default(|asked| asked.url().to_owned());
            self.names.discover_if_gone(&name, caller).await;
            if self.catalogs.parse(&name).is_none() && matches!(self.names.find(&name, &Caller::everybody()), Ok(None)) {
                self.names.discover_missing(&[name], caller).await;
            }
        }
    }

    /// Parses `table` into a definition, and replaces a registered name with the definition that it refers to. Performs no I/O.
    fn definition(&self, table: &str, caller: &Caller) -> Result<TableDefinition> {
        let asked = TableDefinition::parse(table)?;
        // A name that the caller may not read is treated like an unknown name.
        let is_name = !asked.url().contains("://") && !asked.is_declared() && asked.pinned().is_none();
        let named = match self.catalogs.parse(asked.url()) {
            _ if !is_name => None,
            // A catalog's table takes precedence over a registered name that matches only in another letter case.
            Some(_) => self.names.get(asked.url(), caller),
            None => self.names.find(asked.url(), caller)?,
        };
        match named {
            Some(named) if ViewDefinition::is_view(&named.text) => {
                Err(Error::invalid(format!("{:?} is a view: query it with SQL", named.name)))
            }
            Some(named) => Ok(TableDefinition::parse(&named.text)?.with_choices_of(&asked)),
            None => Ok(asked),
        }
    }

    /// Resolves a URL, a name or a definition's text to the definition and the objects that it refers to. Fails with `Denied` if
    /// the caller may not read the table. Performs no I/O.
    pub fn resolve(&self, table: &str, caller: &Caller) -> Result<(TableDefinition, UrlTarget)> {
        let definition = self.definition(table, caller)?;
        let target = self.target(definition.url(), caller)?;
        Ok((definition, target))
    }

    /// Returns the URL of a table and the objects that it refers to. For a table in a catalog, the URL is the table's location,
    /// which may require a request to the catalog.
    pub async fn locate(&self, table: &str, caller: &Caller) -> Result<(String, UrlTarget)> {
        self.catch_up_for(table, caller).await;
        let definition = self.definition(table, caller)?;
        let (url, scope) = match self.catalogs.parse(definition.url()) {
            None => return Ok((definition.url().to_owned(), self.target(definition.url(), caller)?)),
            Some(name) => self.catalogs.locate(&name, !definition.is_latest(), caller, Instant::now()).await?,
        };
        let target = scope.sources.resolve(&url, &scope.caller)?;
        Ok((url, target))
    }

    /// Fails unless the caller may read a table.
    pub async fn check(&self, table: &str, caller: &Caller) -> Result<()> {
        self.locate(table, caller).await.map(drop)
    }

    /// Returns whether a URL is known to refer to an Iceberg or Delta table. Performs no I/O.
    pub fn is_versioned(&self, url: &str) -> bool {
        is_metadata_file(url) || self.metadata.has_table_at(&format!("{}/", url.trim_end_matches('/')))
    }

    /// Returns a snapshot with only the files in `share`, the part of a scan that one Flight ticket covers. The ticket is
    /// untrusted, so each file must have a valid path, lie in a configured source, and be readable by the caller. The scan's
    /// `filter` lets the look-up of those files skip table metadata.
    pub async fn of_share(
        &self,
        share: &Share,
        filter: Option<&dyn PartitionFilter>,
        caller: &Caller,
        footers: &dyn FooterReader,
    ) -> Result<Snapshot> {
        if share.objects.is_empty() {
            return Err(Error::invalid("ticket: it names no objects"));
        }
        let given = share.schema.as_deref().map(schema::read_with_header).transpose();
        let given = given.map_err(|e| Error::invalid(format!("ticket: its schema: {e}")))?;
        // Check that the ticket's files belong to the scan's URL. Only that URL is logged, so a forged ticket could otherwise
        // read other files without a record.
        if let Some(text) = given.as_ref().and_then(|(header, _)| header.pinned.as_deref()) {
            let definition = TableDefinition::parse(text)?;
            let pinned = definition.pinned().ok_or_else(|| Error::invalid("ticket: it names no state of its table"))?;
            if share.scan.url != definition.url() && share.objects.iter().any(|object| object.url != share.scan.url) {
                return Err(Error::invalid(format!("ticket: it is of {}, not of {}", definition.url(), share.scan.url)));
            }
            let table = self.open_pinned(&definition, pinned, caller, footers).await?;
            return table.of_urls(&definition, share.objects.iter().map(|object| object.url.as_str()).collect(), filter).await;
        }
        let objects = share.objects.iter().map(|object| self.sources.object(&object.url, caller)).collect::<Result<Vec<_>>>()?;
        if objects.iter().any(|object| object.url() != share.scan.url) {
            let scan = match self.sources.resolve(&share.scan.url, caller)? {
                // A directory may be named without its trailing slash.
                UrlTarget::Object(object) => UrlTarget::Many(object.as_directory()),
                many @ UrlTarget::Many(_) => many,
            };
            if let Some(other) = objects.iter().find(|object| !scan.matches(object.url())) {
                return Err(Error::invalid(format!("ticket: {} is no part of {}", other.url(), share.scan.url)));
            }
        }
        let files: Vec<DataFile> = objects.into_iter().map(DataFile::new).collect();
        let Some((header, schema)) = given else { return of_files(files, footers).await };
        schema::check_widths(&schema)?;
        let SnapshotHeader { id, is_declared, .. } = header;
        let rules = MappingRules { is_declared, ..MappingRules::default() };
        let mut snapshot = Snapshot::new(id, files, move || Arc::new(schema));
        snapshot.rules = rules;
        Ok(snapshot)
    }

    /// Invalidates the listings that cover `url` or lie below it, and the cached newest state of any table at that location.
    pub fn invalidate(&self, url: &str) {
        self.changes.record(url, Demand::Relist);
    }

    /// Evicts the cached table metadata that was read from the URLs for which `matches` returns true.
    pub fn evict_metadata(&self, matches: impl Fn(&str) -> bool) {
        self.metadata.evict_if(matches);
    }
}
