//! Retains the state of a table, so that later requests can open exactly that state. Nothing of the original request is retained.

use flightcache_base::caller::Caller;
use flightcache_proto::{Error, ErrorKind, Result, Version};
use tokio::time::Instant;

use super::Tables;
use super::table::{Table, TableFiles};
use crate::definition::{PinnedAt, PinnedState, TableDefinition};
use crate::formats::{Directory, ducklake};
use crate::snapshot::{DataFile, FileOrigin, FooterReader};

/// One listing of a directory, one version of an object, or one state of an Iceberg or Delta table.
pub struct KeptTable {
    definition: TableDefinition,
    files: KeptFiles,
}

enum KeptFiles {
    /// A directory or a single object. The version is set only for a single object, because a listing has the versions of its
    /// files.
    Directory(Directory, Option<Version>),
    Versioned(PinnedState),
}

impl KeptTable {
    /// Returns the memory size of the retained listing, in bytes.
    pub fn listing_bytes(&self) -> u64 {
        if let KeptFiles::Directory(Directory::Listed(files), _) = &self.files { files.weight_bytes() } else { 0 }
    }

    /// Fails with `Changed` unless `found`, the version that was read of `file`, equals the retained version.
    pub fn check(&self, file: &DataFile, found: Option<&Version>) -> Result<()> {
        let (KeptFiles::Directory(_, of_object), FileOrigin::Key) = (&self.files, file.origin) else { return Ok(()) };
        let (kind, why) = match of_object.as_ref().or(file.listed.as_ref().map(|(version, _)| version)) {
            Some(kept) if Some(kept) == found => return Ok(()),
            Some(_) => (ErrorKind::Changed, "overwritten since the transaction first used its table"),
            None => (ErrorKind::Unsupported, "its store states no version of it, which REPEATABLE READ needs"),
        };
        Err(Error::new(kind, format!("{}: {why}", file.object.url())))
    }

    /// Opens the state again, after checking that the caller may still read the table.
    pub async fn reopen(&self, tables: &Tables, caller: &Caller, footers: &dyn FooterReader) -> Result<Table> {
        let definition = self.definition.clone();
        let files = match &self.files {
            KeptFiles::Directory(directory, _) => {
                match directory {
                    Directory::Object(object) => drop(tables.sources.object(object.url(), caller)?),
                    Directory::Listed(_) => drop(tables.sources.resolve(directory.url(), caller)?),
                }
                directory.warn(footers.meter());
                TableFiles::Directory(directory.clone())
            }
            KeptFiles::Versioned(pinned) => {
                let opened = tables.open_pinned(&definition, pinned, caller, footers).await;
                TableFiles::Versioned(match (opened, &pinned.at, tables.catalogs.in_ducklake(definition.url())) {
                    // Maintenance has moved the snapshot's rows to other files.
                    (Err(error), &PinnedAt::DuckLake { snapshot, .. }, Some((catalog, name)))
                        if error.kind == ErrorKind::Changed =>
                    {
                        catalog.expire(&name);
                        let context = tables.context(&definition, tables.scope(caller), footers)?;
                        let (found, reader) = Box::pin(catalog.find_pinned(&name, pinned, &context)).await?;
                        Box::pin(ducklake::open(reader, &found, Some(snapshot))).await?
                    }
                    (opened, ..) => opened?,
                })
            }
        };
        Ok(Table { definition, files })
    }
}

impl Tables {
    /// Returns whether `table` follows a table of a `DuckLake` whose catalog was last checked before `since`. Maintenance may then
    /// have replaced the files that a plan reads. Performs no I/O.
    pub fn is_unconfirmed(&self, table: &TableDefinition, since: Instant) -> bool {
        table.pinned().is_none() && self.catalogs.in_ducklake(table.url()).is_some_and(|(it, _)| !it.is_checked_since(since))
    }

    /// Checks the catalog of such a table, and fails with `Changed` unless it still has the state `pinned`, apart from inserts.
    pub async fn confirm(&self, table: &TableDefinition, pinned: &str, since: Instant, footers: &dyn FooterReader) -> Result<()> {
        let pinned = TableDefinition::parse(pinned)?;
        let (Some((catalog, name)), Some(pinned)) = (self.catalogs.in_ducklake(table.url()), pinned.pinned()) else {
            return Ok(());
        };
        catalog.check_since(since).await?;
        let context = self.context(table, self.scope(&Caller::everybody()), footers)?;
        let (found, reader) = catalog.find_pinned(&name, pinned, &context).await?;
        ducklake::confirm(&reader, &found, pinned, table.as_of().is_some()).await
    }
}

impl Table {
    /// Retains the table's state for later requests. `footers` must be the reader that opened the table.
    pub async fn keep(&self, footers: &dyn FooterReader) -> Result<KeptTable> {
        let files = match &self.files {
            TableFiles::Directory(directory @ Directory::Object(object)) => {
                let head = footers.head(&DataFile::new(object.clone()), false).await?;
                KeptFiles::Directory(directory.clone(), head.id.as_ref().map(|id| id.version.clone()))
            }
            TableFiles::Directory(directory @ Directory::Listed(listed)) => {
                listed.list_all(footers.meter()).await?;
                KeptFiles::Directory(directory.clone(), None)
            }
            TableFiles::Versioned(table) => KeptFiles::Versioned(table.state.header().pinned.clone()),
        };
        Ok(KeptTable { definition: self.definition.clone(), files })
    }
}
