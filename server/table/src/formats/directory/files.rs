//! The files that a URL or a ticket refers to: either individually named objects, or a listed directory.

use std::sync::Arc;
use std::time::Duration;

use arrow::datatypes::Field;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{HiveColumns, ObjectRef, Pattern};
use flightcache_proto::Result;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

use super::footers::FEW_FILES;
use super::listed::{Bound, Listable};
use super::listings::{ListingCache, ListingKey};
use super::prefix::{ListedDirectory, ListedVersions};
use super::scan::{Ends, assemble};
use super::{chosen, layout};
use crate::definition::TableDefinition;
use crate::formats::versioned::Format;
use crate::schema::TimeLevels;
use crate::snapshot::{DataFile, FooterReader, Snapshot, Wanted};

/// The files that a URL refers to.
#[derive(Clone)]
pub(crate) enum Directory {
    Object(ObjectRef),
    Listed(Arc<ListedDirectory>),
}

impl Directory {
    pub(crate) fn listed(&self) -> Option<&ListedDirectory> {
        if let Self::Listed(listed) = self { Some(listed) } else { None }
    }

    /// Returns the canonical URL, which ends in `/` for a directory.
    pub(crate) fn url(&self) -> &str {
        match self {
            Self::Object(object) => object.url(),
            Self::Listed(listed) => listed.url(),
        }
    }

    /// Returns the table format, if the listing has shown that the directory is an Iceberg or Delta table.
    pub(crate) fn format(&self) -> Option<Format> {
        if let ListedDirectory::Small { whole, .. } = self.listed()? { whole.facts.format } else { None }
    }

    /// Adds the listing's warnings to the request, such as those about data files that are known not to be Parquet.
    pub(crate) fn warn(&self, meter: &ScanMeter) {
        self.listed().inspect(|listed| listed.warn(meter));
    }

    /// Returns whether the folders give the table a `folder_time` column under `definition`. A file column of that name would
    /// still take precedence.
    pub(crate) fn has_folder_time(&self, definition: &TableDefinition) -> bool {
        self.partitions(definition).last().and_then(TimeLevels::of).is_some()
    }

    fn partitions(&self, definition: &TableDefinition) -> Vec<Field> {
        match self {
            Self::Object(object) => partitions_of(&[object], definition),
            Self::Listed(listed) => listed.partitions(definition).to_vec(),
        }
    }

    /// Returns a snapshot without files, if the schema is declared completely.
    pub(crate) fn declared(&self, definition: &TableDefinition) -> Result<Option<Snapshot>> {
        let declaration = definition.declaration()?;
        let id = self.listed().map_or(0, ListedDirectory::id);
        Ok(declaration
            .is_complete
            .then(|| assemble(id, Vec::new(), Vec::new(), self.partitions(definition), definition, declaration)))
    }

    pub(crate) async fn snapshot(
        &self,
        definition: &TableDefinition,
        wanted: Wanted<'_>,
        ends: Ends,
        footers: &dyn FooterReader,
    ) -> Result<Snapshot> {
        match self {
            Self::Listed(listed) => Box::pin(listed.scan(definition, footers).snapshot(wanted, ends)).await,
            Self::Object(object) => of_named(vec![DataFile::new(object.clone())], definition, footers).await,
        }
    }
}

/// Returns the versions of `objects`, or of all files if `objects` is `None`, from listings requested no earlier than `since`.
pub(crate) async fn versions_since(
    pattern: Pattern,
    objects: Option<&[&ObjectRef]>,
    since: Instant,
    listings: &ListingCache,
    meter: &Arc<ScanMeter>,
) -> Result<ListedVersions> {
    let (target, bound) = (Listable::table(pattern), Bound { arrived_at: since, ttl: Duration::ZERO });
    let whole = listings.list(ListingKey::of(&target), target, bound, meter).await?;
    // Exclude no folders, because the objects may belong to a table whose `exclude` list is empty.
    ListedDirectory::open(
        whole,
        &crate::definition::TableDefinition::default().with_exclude(Some(Vec::new()))?,
        listings,
        bound,
        meter,
    )
    .await?
    .versions(objects, meter)
    .await
}

/// Builds a table snapshot from the files that a Flight ticket lists, for a ticket that carries no schema.
pub(crate) async fn of_files(files: Vec<DataFile>, footers: &dyn FooterReader) -> Result<Snapshot> {
    of_named(files, &TableDefinition::default().with_folder_time(Some(false)), footers).await
}

/// Returns the partition columns of individually named objects.
fn partitions_of(objects: &[&ObjectRef], definition: &TableDefinition) -> Vec<Field> {
    let dated = objects.first().filter(|object| definition.has_folder_time(&object.source().tables));
    let time = dated.and_then(|object| layout::time_of_file(object.url(), object.source().root()));
    chosen::columns(&HiveColumns::infer(objects.iter().map(|object| object.path_in_source())), time)
}

/// Returns the snapshot of individually named files. Fails if any of the files is unreadable.
async fn of_named(files: Vec<DataFile>, definition: &TableDefinition, footers: &dyn FooterReader) -> Result<Snapshot> {
    let declaration = definition.declaration()?;
    let mut opened = Vec::with_capacity(files.len());
    let mut id = Xxh3Default::new();
    for file in &files {
        let head = footers.head(file, files.len() > FEW_FILES).await?;
        id.update(file.object.url().as_bytes());
        id.update(&head.id.as_ref().map_or(0, |id| id.footer).to_le_bytes());
        id.update(head.id.as_ref().map_or_default(|id| id.version.to_string()).as_bytes());
        opened.push((file.clone(), head));
    }
    let partitions = partitions_of(&files.iter().map(|file| &file.object).collect::<Vec<_>>(), definition);
    let is_one_object = files.len() == 1 && !definition.is_declared() && partitions.last().and_then(TimeLevels::of).is_none();
    let mut snapshot = assemble(id.digest(), files, opened, partitions, definition, declaration);
    snapshot.is_one_object = is_one_object;
    Ok(snapshot)
}
