//! Opens a table: determines its format from its URL or its catalog, and selects the requested state.

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_object::{Demand, ObjectRef, UrlTarget};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use tokio::time::Instant;

use super::Tables;
use super::runs::open_run;
use super::table::{Table, TableFiles};
use crate::catalogs::{CatalogTable, DuckLakeCatalog, Scope};
use crate::definition::{CatalogTableName, PinnedAt, PinnedState, TableDefinition, TimeTravel};
use crate::formats::Directory;
use crate::formats::{Format, Found, MetadataReader, ReadContext, VersionedTable, delta, ducklake, iceberg, is_metadata_file};
use crate::snapshot::FooterReader;

/// Maximum number of times that opening a table starts again because its metadata has changed meanwhile.
const MAX_RETRIES: usize = 3;

/// Where the metadata of a table is found.
enum Metadata<'a> {
    /// In the table's directory. `is_listed` is true if a listing or a catalog showed the format, and false if the format was
    /// cached.
    InDirectory { format: Format, location: &'a str, is_listed: bool },
    /// In an Iceberg metadata file that the user named.
    File(&'a ObjectRef),
    /// In the Iceberg metadata file at `url`, which a catalog returned for a request sent at `asked_at`.
    OfCatalog { location: &'a str, url: &'a str, asked_at: Instant },
    /// In the database of a `DuckLake`.
    InDatabase(&'a DuckLakeCatalog, &'a CatalogTableName),
}

impl Tables {
    /// Makes the next request look up the newest state of a table, regardless of its source's freshness bound. Unlike an
    /// invalidation, this keeps cached data. Returns the table's URL, which may require a request to its catalog.
    pub async fn expire(&self, table: &str, caller: &Caller) -> Result<String> {
        if let Some(name) = self.catalogs.parse(self.definition(table, caller)?.url()) {
            self.changes.record(&name.url_in_log(), Demand::Poll);
        }
        let (url, _) = self.locate(table, caller).await?;
        self.changes.record(&url, Demand::Poll);
        Ok(url)
    }

    /// Opens a table in a state that meets the freshness bound of its source.
    pub async fn open(&self, table: &str, caller: &Caller, footers: &dyn FooterReader) -> Result<Table> {
        self.catch_up_for(table, caller).await;
        let mut definition = self.definition(table, caller)?;
        if let Some(pinned) = definition.pinned() {
            let files = TableFiles::Versioned(self.open_pinned(&definition, pinned, caller, footers).await?);
            return Ok(Table { definition, files });
        }
        if std::mem::take(&mut definition.is_of_runs) {
            return Box::pin(open_run(self, definition, caller, footers)).await;
        }
        let Some(name) = self.catalogs.parse(definition.url()) else { return self.open_url(definition, caller, footers).await };
        let definition = definition.at(&name.to_string());
        if let Some(catalog) = self.catalogs.ducklake(&name.catalog) {
            return self.open_versioned(&definition, &Metadata::InDatabase(catalog, &name), self.scope(caller), footers).await;
        }
        let fresh_since = footers.arrived_at();
        let mut arrived_at = Some(fresh_since);
        loop {
            let (found, asked_at, scope) = self.catalogs.load_for(&name, caller, fresh_since, footers.meter()).await?;
            let metadata = match &found {
                CatalogTable::Iceberg { location, metadata_url } => Metadata::OfCatalog { location, url: metadata_url, asked_at },
                CatalogTable::Delta { location } => Metadata::InDirectory { format: Format::Delta, location, is_listed: true },
                CatalogTable::Parquet(declared) => {
                    return self.open_url(declared.clone().with_choices_of(&definition).named(&name), caller, footers).await;
                }
            };
            match self.open_versioned(&definition, &metadata, scope, footers).await {
                // The cached catalog response may be outdated, so invalidate it and retry once.
                Err(error) if error.kind == ErrorKind::NotFound && arrived_at.take().is_some_and(|at| asked_at < at) => {
                    metadata.location().inspect(|location| self.invalidate(location));
                }
                opened => return opened,
            }
        }
    }

    pub(crate) async fn open_url(
        &self,
        definition: TableDefinition,
        caller: &Caller,
        footers: &dyn FooterReader,
    ) -> Result<Table> {
        let mut target = self.target(definition.url(), caller)?;
        if let UrlTarget::Object(object) = &target
            && is_metadata_file(object.url())
        {
            return self.open_versioned(&definition, &Metadata::File(object), self.scope(caller), footers).await;
        }
        let location = format!("{}/", definition.url().trim_end_matches('/'));
        if let Some(format) = self.metadata.format_at(&location) {
            let metadata = Metadata::InDirectory { format, location: &location, is_listed: false };
            match self.open_versioned(&definition.clone().at(&location), &metadata, self.scope(caller), footers).await {
                // The table was dropped, and the location may now hold something else.
                Err(_) if self.metadata.format_at(&location).is_none() => {
                    self.invalidate(&location);
                    target = self.sources.resolve(definition.url(), caller)?;
                }
                opened => return opened,
            }
        }
        let directory = match Directory::open(target, &location, &definition, &self.directories, caller, footers).await? {
            Found::Directory(directory) => directory,
            Found::StaleFormat(format) => {
                let metadata = Metadata::InDirectory { format, location: &location, is_listed: false };
                return self.open_versioned(&definition.at(&location), &metadata, self.scope(caller), footers).await;
            }
        };
        let definition = definition.at(directory.url());
        if let Some(format) = directory.format() {
            let location = format!("{}/", directory.url().trim_end_matches('/'));
            let definition = definition.at(&location);
            let metadata = Metadata::InDirectory { format, location: &location, is_listed: true };
            return self.open_versioned(&definition, &metadata, self.scope(caller), footers).await;
        }
        if definition.time_travel()? != TimeTravel::Latest {
            let message = format!("{}: it has no versions, as it is neither an Iceberg nor a Delta table", definition.url());
            return Err(Error::invalid(message));
        }
        if let Some(listed) = directory.listed() {
            Box::pin(listed.type_declared_keys(&definition, footers)).await?;
        }
        directory.warn(footers.meter());
        Ok(Table { definition, files: TableFiles::Directory(directory) })
    }

    async fn open_versioned(
        &self,
        definition: &TableDefinition,
        metadata: &Metadata<'_>,
        scope: Scope,
        footers: &dyn FooterReader,
    ) -> Result<Table> {
        let context = self.context(definition, scope, footers)?;
        let travel = definition.time_travel()?;
        let open = async |now: bool| match *metadata {
            Metadata::InDirectory { format, location, .. } => {
                let reader = MetadataReader::new(&context, format, location, now)?;
                match format {
                    Format::Iceberg => iceberg::open_directory(reader, &context, &travel).await,
                    Format::Delta => delta::open(reader, &travel).await,
                    Format::DuckLake => Ok(None),
                }
            }
            Metadata::InDatabase(catalog, name) => catalog.open(name, &context, &travel, now).boxed().await.map(Some),
            Metadata::File(object) => iceberg::open_file(&context, object, None, &travel).await.map(Some),
            Metadata::OfCatalog { location, url, asked_at } => {
                let object = MetadataReader::new(&context, Format::Iceberg, location, now)?.object(url)?;
                iceberg::open_file(&context, &object, Some(asked_at), &travel).await.map(Some)
            }
        };
        let mut opened = open(false).await;
        // The cached pointer to the table's newest metadata may predate the requested version, or refer to metadata that has since
        // been deleted. Look it up again, and retry.
        for retry in 0..MAX_RETRIES {
            match (metadata, opened.as_ref().map_err(|error| error.kind)) {
                (Metadata::InDirectory { .. }, Err(ErrorKind::NotFound | ErrorKind::Changed)) if retry == 0 => {}
                (Metadata::InDatabase(..), Err(ErrorKind::Changed)) => {}
                _ => break,
            }
            opened = open(true).await;
        }
        let location = metadata.location().unwrap_or_default();
        let Some(table) = opened? else {
            self.metadata.note_dropped(location);
            context.files.invalidate_files(location);
            return Err(Error::new(ErrorKind::NotFound, format!("{location}: there is no table's metadata there")));
        };
        let header = table.state.header();
        let location = &header.pinned.location;
        // Cache the format only if the location in the metadata is the directory that was listed. The metadata of a copied
        // Iceberg table still has the original's location.
        let is_of_directory =
            matches!(metadata, Metadata::InDirectory { location: directory, is_listed: true, .. } if directory == location);
        let format = header.pinned.format();
        if format != Format::DuckLake && self.metadata.note(location, format, header.identity, is_of_directory) {
            // The table was recreated, and its new files may have the same names and sizes as the old files.
            context.files.invalidate_files(location);
        }
        Ok(Table { definition: definition.clone(), files: TableFiles::Versioned(table) })
    }

    /// Opens the table snapshot that a ticket names.
    pub(super) async fn open_pinned(
        &self,
        definition: &TableDefinition,
        pinned: &PinnedState,
        caller: &Caller,
        footers: &dyn FooterReader,
    ) -> Result<VersionedTable> {
        if let Some((catalog, name)) = self.catalogs.in_ducklake(definition.url()) {
            let context = self.context(definition, self.scope(caller), footers)?;
            let (found, reader) = catalog.find_pinned(&name, pinned, &context).boxed().await?;
            return ducklake::open_pinned(reader, &found, pinned).boxed().await;
        }
        let name = self.catalogs.parse(definition.url());
        let is_named_so = match &pinned.at {
            // Check that the metadata file lies below the table's URL. The location stated inside the metadata cannot be used
            // for this check, because a copied Iceberg table still states the original's location.
            PinnedAt::Iceberg { metadata_url, .. } => {
                metadata_url.starts_with(definition.url()) && definition.url().contains("://")
            }
            PinnedAt::Delta { .. } => definition.url() == pinned.location,
            PinnedAt::DuckLake { .. } => {
                return Err(Error::new(
                    ErrorKind::Unavailable,
                    format!("{}: this server has no such DuckLake", definition.url()),
                ));
            }
        };
        if name.is_none() && !is_named_so {
            return Err(Error::invalid(format!("ticket: {} is not the table at {}", definition.url(), pinned.location)));
        }
        if !pinned.location.ends_with('/') {
            return Err(Error::invalid(format!("ticket: {} is no directory", pinned.location)));
        }
        let mut scope = self.scope(caller);
        if let Some(name) = name {
            let is_open = self.sources.source_of_directory(&pinned.location).is_ok() && caller.may_read(&pinned.location);
            if !is_open {
                let (found, _, granted) = self.catalogs.load_for(&name, caller, footers.arrived_at(), footers.meter()).await?;
                // A grant covers only the exact location, because another table may lie below the granted table.
                if matches!(found, CatalogTable::Iceberg { location, .. } | CatalogTable::Delta { location } if location == pinned.location)
                {
                    scope = granted;
                }
            // The catalog may vend credentials for the files. If the catalog fails, the source's own credentials may still work.
            } else if !self.catalogs.was_loaded(&name) && self.catalogs.load(&name, caller).await.is_err() {
                flightcache_base::log!(debug, table = %name, "cannot load a ticket's table from its catalog");
            }
        }
        let context = self.context(definition, scope, footers)?;
        let reader = MetadataReader::new(&context, pinned.format(), &pinned.location, false)?;
        let opened = match pinned.format() {
            Format::Iceberg => iceberg::open_pinned(&reader, pinned).await,
            _ => delta::open_pinned(&reader, pinned).await,
        };
        let state = opened.map_err(|error| reader.outdated(error))?;
        pinned.check(state.header()).inspect_err(|_| context.files.invalidate_table(&pinned.location))?;
        Ok(VersionedTable { state, reader })
    }

    /// Returns the sources and rights for reading a table that does not come from a catalog.
    pub(super) fn scope(&self, caller: &Caller) -> Scope {
        Scope { sources: self.sources.clone(), caller: caller.clone() }
    }

    pub(super) fn context(
        &self,
        definition: &TableDefinition,
        Scope { sources, caller }: Scope,
        footers: &dyn FooterReader,
    ) -> Result<Arc<ReadContext>> {
        let url = definition.url();
        if definition.is_declared() {
            return Err(Error::invalid(format!("{url}: an Iceberg or Delta table states its own columns; declare none")));
        }
        Ok(Arc::new(ReadContext {
            sources,
            limits: self.limits.clone(),
            cache: Arc::clone(&self.metadata),
            changes: Arc::clone(&self.changes),
            files: footers.data_files(),
            caller,
            is_moved: definition.allow_moved_paths,
            meter: Arc::clone(footers.meter()),
            arrived_at: footers.arrived_at(),
        }))
    }
}

impl Metadata<'_> {
    fn location(&self) -> Option<&str> {
        match self {
            Self::InDirectory { location, .. } | Self::OfCatalog { location, .. } => Some(location),
            Self::File(_) | Self::InDatabase(..) => None,
        }
    }
}
