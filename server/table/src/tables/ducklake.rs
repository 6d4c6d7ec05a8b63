//! Opens the tables of a `DuckLake`: finds the table that had the name at the requested snapshot, and checks the rights on it.

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::log::excerpt;
use flightcache_object::Demand;
use flightcache_proto::{Error, ErrorKind, Result};
use tokio::time::Instant;

use super::Tables;
use crate::catalogs::{DuckLakeCatalog, Scope};
use crate::definition::{CatalogTableName, PinnedAt, PinnedState, TableDefinition, TimeTravel};
use crate::formats::{Format, FoundTable, MetadataReader, VersionedTable, When, ducklake, snapshot_at};
use crate::snapshot::FooterReader;

/// Maximum number of times that opening a table starts again because its catalog has changed meanwhile.
const MAX_RETRIES: usize = 3;

/// One request for a table of a `DuckLake`.
pub(super) struct DuckLakeRequest<'a> {
    tables: &'a Tables,
    catalog: &'a DuckLakeCatalog,
    name: CatalogTableName,
    definition: &'a TableDefinition,
    caller: &'a Caller,
    footers: &'a dyn FooterReader,
}

impl Tables {
    /// Returns whether `table` follows a table of a `DuckLake` whose catalog was last checked before `since`. Maintenance may then
    /// have replaced the files that a plan reads. Performs no I/O.
    pub fn is_unconfirmed(&self, table: &TableDefinition, since: Instant) -> bool {
        let catalog = self.catalogs.parse(table.url()).and_then(|name| self.catalogs.ducklake(&name.catalog));
        table.pinned().is_none() && catalog.is_some_and(|catalog| !catalog.is_checked_since(since))
    }

    /// Checks the catalog of such a table, and fails with `Changed` unless it still has the state `pinned`, apart from inserts.
    pub async fn confirm(&self, table: &TableDefinition, pinned: &str, since: Instant, footers: &dyn FooterReader) -> Result<()> {
        let everybody = Caller::everybody();
        let pinned = TableDefinition::parse(pinned)?;
        let (Some(request), Some(pinned)) = (self.ducklake_request(table, &everybody, footers), pinned.pinned()) else {
            return Ok(());
        };
        request.catalog.check_since(since).await?;
        let (found, reader) = request.find_pinned(pinned).await?;
        ducklake::confirm(&reader, &found, pinned, table.as_of().is_some()).await
    }

    /// Returns `None` unless the definition names a table of a `DuckLake`.
    pub(super) fn ducklake_request<'a>(
        &'a self,
        definition: &'a TableDefinition,
        caller: &'a Caller,
        footers: &'a dyn FooterReader,
    ) -> Option<DuckLakeRequest<'a>> {
        let name = self.catalogs.parse(definition.url())?;
        Some(DuckLakeRequest { tables: self, catalog: self.catalogs.ducklake(&name.catalog)?, name, definition, caller, footers })
    }
}

impl DuckLakeRequest<'_> {
    pub(super) async fn open(&self) -> Result<VersionedTable> {
        for _ in 0..MAX_RETRIES {
            match self.open_once().await {
                Err(error) if error.kind == ErrorKind::Changed => self.expire(),
                opened => return opened,
            }
        }
        self.open_once().await
    }

    async fn open_once(&self) -> Result<VersionedTable> {
        let travel = self.definition.time_travel()?;
        let when = if travel == TimeTravel::Latest { When::Now } else { When::Ever };
        let (mut found, mut scope) = self.find(when).await?;
        let as_of = match travel {
            TimeTravel::Latest => None,
            TimeTravel::Version(text) => Some(text.trim().parse::<i64>().map_err(|_| {
                Error::invalid(format!(
                    "{}: the version of a DuckLake is a snapshot's number, not {:?}",
                    self.name,
                    excerpt(&text)
                ))
            })?),
            TimeTravel::Timestamp(time_us) => Some(snapshot_at(&self.reader(&found, scope.clone())?, &found, time_us).await?),
        };
        if as_of > Some(found.directory.newest_snapshot()) && found.asked_at < self.footers.arrived_at() {
            self.expire();
            (found, scope) = self.find(when).await?;
        }
        // If no table had the name at that snapshot, the table that has it now is read under its former name.
        if let Some(table) = as_of.and_then(|snapshot| found.directory.find(&self.name, When::At(snapshot))) {
            scope = self.catalog.scope(&self.name, &table, self.caller)?;
            found.table = table;
        }
        ducklake::open(self.reader(&found, scope)?, &found, as_of).await
    }

    /// Opens the state that a ticket names. The location and the rights come from the catalog, because the ticket is untrusted.
    pub(super) async fn open_pinned(&self, pinned: &PinnedState) -> Result<VersionedTable> {
        let (found, reader) = self.find_pinned(pinned).await?;
        ducklake::open_pinned(reader, &found, pinned).await
    }

    /// Opens the snapshot of `pinned`, in whichever files its rows lie now.
    pub(super) async fn open_snapshot_of(&self, pinned: &PinnedState, snapshot: i64) -> Result<VersionedTable> {
        self.expire();
        let (found, reader) = self.find_pinned(pinned).await?;
        ducklake::open(reader, &found, Some(snapshot)).await
    }

    async fn find_pinned(&self, pinned: &PinnedState) -> Result<(FoundTable, MetadataReader)> {
        let PinnedAt::DuckLake { table, .. } = pinned.at else {
            return Err(Error::invalid(format!("ticket: {} is not the table at {}", self.name, pinned.location)));
        };
        let (found, scope) = self.find(When::Of(table)).await?;
        let reader = self.reader(&found, scope)?;
        Ok((found, reader))
    }

    async fn find(&self, when: When) -> Result<(FoundTable, Scope)> {
        self.catalog.find(&self.name, when, self.caller, self.footers.arrived_at(), self.footers.meter()).await
    }

    /// Makes the next look-up of the table check its catalog for changes.
    fn expire(&self) {
        self.tables.changes.record(&self.name.url_in_log(), Demand::Poll);
    }

    fn reader(&self, found: &FoundTable, scope: Scope) -> Result<MetadataReader> {
        let location = &found.table.location;
        let reader =
            MetadataReader::new(&self.tables.context(self.definition, scope, self.footers)?, Format::DuckLake, location, false)?;
        // The identity is the same for all tables, because they may share a folder, and their files have unique names.
        self.tables.metadata.note(location, Format::DuckLake, 0, false);
        Ok(reader)
    }
}
