//! Caches the state of a `DuckLake`'s catalog. All its tables share that state, so one check for changes serves them all.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::{Caller, Need};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ChangeLog, Demand, Observed, SourceRegistry, Subject, Validity};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::latest::Latest;
use super::walk::Contents;
use super::{CatalogListing, LOG_SCHEME, MAX_LISTING_TTL, Scope, in_task, listing, unknown_table};
use crate::definition::{CatalogTableName, PinnedAt, PinnedState, TimeTravel};
use crate::formats::{
    Format, FoundTable, Lake, LakeDirectory, MetadataReader, NamedTable, ReadContext, VersionedTable, When, ducklake,
};

pub(crate) struct DuckLakeCatalog {
    pub(super) lake: Arc<Lake>,
    pub(super) sources: SourceRegistry,
    pub(super) changes: Arc<ChangeLog>,
    pub(super) listing_ttl: Duration,
    pub(super) directory: Arc<Latest<Arc<LakeDirectory>>>,
    pub(super) last_listed: super::LastListed,
}

impl DuckLakeCatalog {
    /// Opens the table that had the name at the requested snapshot. With `now`, the catalog is checked for changes first.
    pub(crate) async fn open(
        &self,
        name: &CatalogTableName,
        context: &ReadContext,
        travel: &TimeTravel,
        now: bool,
    ) -> Result<VersionedTable> {
        if now {
            self.expire(name);
        }
        let when = if *travel == TimeTravel::Latest { When::Now } else { When::Ever };
        let mut found = self.find(name, when, context.arrived_at, &context.meter).await?;
        let mut reader = self.reader(name, &found.table, context)?;
        let as_of = ducklake::snapshot_of(&reader, &found, travel).await?;
        if as_of > Some(found.directory.newest_snapshot()) && found.asked_at < context.arrived_at {
            return Err(Error::new(ErrorKind::Changed, format!("{name}: the snapshot is newer than the cached catalog")));
        }
        // If no table had the name at that snapshot, the table that has it now is read under its former name.
        if let Some(table) = as_of.and_then(|snapshot| found.directory.find(name, When::At(snapshot))) {
            reader = self.reader(name, &table, context)?;
            found.table = table;
        }
        ducklake::open(reader, &found, as_of).await
    }

    /// Makes the next look-up of a table check the catalog for changes.
    pub(crate) fn expire(&self, name: &CatalogTableName) {
        self.changes.record(&name.url_in_log(), Demand::Poll);
    }

    /// Finds the table that a ticket names. The location and the rights come from the catalog, because the ticket is untrusted.
    pub(crate) async fn find_pinned(
        &self,
        name: &CatalogTableName,
        pinned: &PinnedState,
        context: &ReadContext,
    ) -> Result<(FoundTable, MetadataReader)> {
        let PinnedAt::DuckLake { table, .. } = pinned.at else {
            return Err(Error::invalid(format!("ticket: {name} is not the table at {}", pinned.location)));
        };
        let found = self.find(name, When::Of(table), context.arrived_at, &context.meter).await?;
        self.reader(name, &found.table, context).map(|reader| (found, reader))
    }

    /// Returns where a table lies, and the rights with which it is read.
    pub(super) async fn locate(
        &self,
        name: &CatalogTableName,
        when: When,
        caller: &Caller,
        at: Instant,
    ) -> Result<(String, Scope)> {
        let found = self.find(name, when, at, &ScanMeter::preliminary()).await?;
        Ok((found.table.location.clone(), self.scope(name, &found.table, caller)?))
    }

    /// Finds a table, within the freshness bound of the source that holds it. The caller's rights are not checked yet.
    async fn find(&self, name: &CatalogTableName, when: When, arrived_at: Instant, meter: &ScanMeter) -> Result<FoundTable> {
        let (directory, asked_at) = self.directory_for(name, when, arrived_at, meter).await?;
        let table = directory.find(name, when).ok_or_else(|| unknown_table(name))?;
        Ok(FoundTable { lake: Arc::clone(&self.lake), directory, asked_at, table })
    }

    fn reader(&self, name: &CatalogTableName, table: &NamedTable, context: &ReadContext) -> Result<MetadataReader> {
        let Scope { sources, caller } = self.scope(name, table, &context.caller)?;
        // The identity is the same for all tables, because they may share a folder, and their files have unique names.
        context.cache.note(&table.location, Format::DuckLake, 0, false);
        MetadataReader::new(
            &Arc::new(ReadContext { sources, caller, ..context.clone() }),
            Format::DuckLake,
            &table.location,
            false,
        )
    }

    /// Checks the caller's rights on a table that was requested as `name`, and that the table lies in a source. A table
    /// that the caller may not read gives the same error as an unknown name.
    fn scope(&self, name: &CatalogTableName, table: &NamedTable, caller: &Caller) -> Result<Scope> {
        let location = &table.location;
        let is_granted = table.name.is_granted_to(caller);
        let reader = if is_granted { caller.reading(location) } else { caller.clone() };
        if !reader.may_read(location) {
            caller.audit_refusal(&table.name.to_string(), "may not read the table's location");
            return Err(unknown_table(name));
        }
        if is_granted {
            caller.needs(|| Need::CatalogTable { name: table.name.to_string(), location: location.clone() });
        }
        self.sources.source_of_directory(location).map_err(|error| {
            Error::new(error.kind, format!("{}: {error}. Declare a source, or set the catalog's data_path", table.name))
        })?;
        Ok(Scope { sources: self.sources.clone(), caller: reader })
    }

    async fn directory_for(
        &self,
        name: &CatalogTableName,
        when: When,
        arrived_at: Instant,
        meter: &ScanMeter,
    ) -> Result<(Arc<LakeDirectory>, Instant)> {
        let table = self.directory.cached().and_then(|(directory, _)| directory.find(name, when));
        let known = table.and_then(|table| Some((self.sources.source_of_directory(&table.location).ok()?, table)));
        // The absence of a table is never reused, so a new table is found at once.
        let Some((source, table)) = known else { return self.check_unless(|_, _| false).await };
        let ttl = source.freshness().listing_ttl();
        // A ticket names its own state, and needs the directory only for the table's location and name.
        let ttl = if matches!(when, When::Of(_)) { ttl.max(MAX_LISTING_TTL) } else { ttl };
        let validity = Validity::new(&self.changes, table.location.as_str().into(), Observed::Contents, arrived_at, ttl)
            .after(self.changes.covering(&name.url_in_log(), Demand::ALL));
        let cached = || self.directory.cached().map(|(directory, asked_at)| ((directory, asked_at), asked_at));
        let check = || {
            let validity = validity.clone();
            self.check_unless(move |_, asked_at| validity.is_fresh(asked_at))
        };
        let origin = (&self.lake.origin, Subject::Table(self.lake.name.as_str().into()));
        validity.read(source.revalidation(), origin, cached, check, meter).await
    }

    /// Returns whether the database was checked for changes no earlier than `since`.
    pub(crate) fn is_checked_since(&self, since: Instant) -> bool {
        self.directory.cached().is_some_and(|(_, asked_at)| asked_at >= since)
    }

    pub(crate) async fn check_since(&self, since: Instant) -> Result<()> {
        self.check_unless(move |_, asked_at| asked_at >= since).await.map(drop)
    }

    /// Returns the cached directory if it `is_fresh`, and otherwise checks the database for changes.
    fn check_unless(
        &self,
        is_fresh: impl Fn(&Arc<LakeDirectory>, Instant) -> bool + Send + Sync + 'static,
    ) -> BoxFuture<'static, Result<(Arc<LakeDirectory>, Instant)>> {
        let lake = Arc::clone(&self.lake);
        let latest = Arc::clone(&self.directory);
        let read = async move {
            let before = latest.cached().map(|(directory, _)| directory);
            LakeDirectory::read(&lake, before).await.map_err(|error| lake.named_in(&error))
        };
        in_task(Arc::clone(&self.directory), is_fresh, read.boxed()).boxed()
    }

    async fn contents(&self) -> Result<Arc<Contents>> {
        let changes = Arc::clone(&self.changes);
        let own_url = format!("{LOG_SCHEME}{}", self.lake.name.to_lowercase());
        let ttl = self.listing_ttl;
        let is_fresh = move |directory: &Arc<LakeDirectory>, asked_at: Instant| {
            let changed_at = |url: &str| changes.overlapping(url, &[Demand::Check, Demand::Relist, Demand::Drop]);
            asked_at.elapsed() < ttl && changed_at(&own_url).max(changed_at(directory.data_url())) < Some(asked_at)
        };
        let (directory, _) = self.check_unless(is_fresh).await?;
        let mut tables: Vec<_> = directory.tables().map(|table| (table.name.clone(), table.location.clone())).collect();
        tables.sort_unstable();
        Ok(Arc::new(Contents { namespaces: directory.namespaces().to_vec(), tables }))
    }

    pub(super) async fn list(&self, caller: &Caller, wait: Duration) -> CatalogListing {
        let sees_all = self.sources.iter().all(|source| caller.may_read(source.root()));
        listing(&self.lake.name, self.contents().boxed(), &self.last_listed, Some(&self.sources), sees_all, caller, wait).await
    }
}
