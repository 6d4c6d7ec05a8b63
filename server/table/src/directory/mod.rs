//! The directory format: an object, a prefix or a glob, with `key=value` directories as partition columns.
//!
//! 1. A URL is an object if there is one at exactly that key (`lookup.rs`). Otherwise it is listed (`listings.rs`, `listed.rs`,
//!    `peers.rs`), and `keys.rs` picks the files.
//! 2. A large table is listed folder by folder (`prefix.rs`, `tree.rs`), and `sample.rs` gives its partition columns.
//! 3. If the columns are declared or named by the scan, its filter excludes files by their directories (`partitions.rs`).
//! 4. The footers of the other files are read (`footers.rs`). A file that cannot be read stays in the snapshot, and fails the scans
//!    that need its rows.
//! 5. The schema is the declared one, or else `schema.rs` merges it from the footers.
//!
//! SQL needs a schema before it knows its filters. `partial.rs` gives it one from the first and the last file.

mod footers;
mod foreign;
mod keys;
mod listed;
mod listings;
mod lookup;
mod mixed_types;
mod partial;
mod partitions;
mod peers;
mod prefix;
mod sample;
mod scan;
mod schema;
mod tree;

use std::sync::Arc;
use std::time::Duration;

use arrow::datatypes::{Field, Schema};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{HiveColumns, ObjectRef, Pattern};
use flightcache_proto::Result;
use tokio::time::Instant;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64_with_seed};

pub(crate) use self::keys::{has_no_extension, has_parquet_extension, is_ducklake_file, is_hidden};
use self::listed::Listable;
pub(super) use self::listings::ListingCache;
use self::listings::{Bound, ListingKey};
pub(super) use self::lookup::Found;
pub use self::mixed_types::MixedTypes;
pub use self::partial::PartialDirectory;
pub use self::peers::ListingPeers;
pub(crate) use self::prefix::{ListedDirectory, ListedVersions};
pub(super) use self::scan::Ends;
pub(super) use self::schema::OpenedFile;
use self::schema::{declared_fields, merged};
use super::definition::{Declaration, TableDefinition};
use super::snapshot::{DataFile, Snapshot};
use super::versioned::Format;
use super::{FooterReader, MappingRules, Wanted};

/// A scan of no more files than this keeps their footers in memory. A scan of more files with a limit reads at least so many footers.
pub const FEW_FILES: usize = 64;
pub const FOOTERS_AT_A_TIME: usize = 32;

/// The files that a URL stands for.
#[derive(Clone)]
pub(super) enum Directory {
    Object(ObjectRef),
    Listed(Arc<ListedDirectory>),
}

impl Directory {
    pub(super) fn listed(&self) -> Option<&ListedDirectory> {
        if let Self::Listed(listed) = self { Some(listed) } else { None }
    }

    /// The canonical URL. A directory's ends in `/`.
    pub(super) fn url(&self) -> &str {
        match self {
            Self::Object(object) => object.url(),
            Self::Listed(listed) => listed.url(),
        }
    }

    /// The format of the table that the directory has turned out to be.
    pub(super) fn format(&self) -> Option<Format> {
        self.listed()?.whole.facts.format
    }

    /// Warns the request of the data files that are known not to be Parquet.
    pub(super) fn warn(&self, meter: &ScanMeter) {
        self.listed().inspect(|listed| listed.warn(meter));
    }

    /// A snapshot without files, if the schema is declared completely.
    pub(super) fn declared(&self, definition: &TableDefinition) -> Result<Option<Snapshot>> {
        let declaration = definition.declaration()?;
        let (id, partitions) = match self {
            Self::Object(object) => (0, HiveColumns::infer([object.path_in_source()]).fields()),
            Self::Listed(listed) => (listed.id(), listed.partitions().to_vec()),
        };
        Ok(declaration.is_complete.then(|| assemble(id, Vec::new(), Vec::new(), partitions, definition, declaration)))
    }

    pub(super) async fn snapshot(
        &self,
        definition: &TableDefinition,
        wanted: Wanted<'_>,
        ends: Ends,
        footers: &dyn FooterReader,
    ) -> Result<Snapshot> {
        match self {
            Self::Listed(listed) => Box::pin(listed.snapshot(definition, wanted, ends, footers)).await,
            Self::Object(object) => {
                of_named(vec![DataFile::new(object.clone())], definition, definition.declaration()?, footers).await
            }
        }
    }
}

/// The versions of objects of a prefix or a glob, by listings that were requested no earlier than `since`. With no `objects`, all
/// are listed.
pub(super) async fn versions_since(
    pattern: Pattern,
    objects: Option<&[&ObjectRef]>,
    since: Instant,
    listings: &ListingCache,
    meter: &Arc<ScanMeter>,
) -> Result<ListedVersions> {
    let (target, bound) = (Listable::table(pattern), Bound { arrived_at: since, ttl: Duration::ZERO });
    let whole = listings.list(ListingKey::of(&target), target, bound, meter).await?;
    ListedDirectory::open(whole, listings, bound, meter).await?.versions(objects, meter).await
}

/// The snapshot of files that a ticket names without a schema.
pub(super) async fn of_files(files: Vec<DataFile>, footers: &dyn FooterReader) -> Result<Snapshot> {
    of_named(files, &TableDefinition::default(), Declaration::default(), footers).await
}

/// The snapshot of files that are named one by one. All of them have to be readable.
async fn of_named(
    files: Vec<DataFile>,
    definition: &TableDefinition,
    declaration: Declaration,
    footers: &dyn FooterReader,
) -> Result<Snapshot> {
    let mut opened = Vec::with_capacity(files.len());
    let mut id = Xxh3Default::new();
    for file in &files {
        let head = footers.head(file, files.len() > FEW_FILES).await?;
        id.update(file.object.url().as_bytes());
        id.update(&head.id.as_ref().map_or(0, |id| id.footer).to_le_bytes());
        id.update(head.id.as_ref().map(|id| id.version.to_string()).unwrap_or_default().as_bytes());
        opened.push((file.clone(), head));
    }
    let partitions = HiveColumns::infer(files.iter().map(|file| file.object.path_in_source())).fields();
    let is_one_object = files.len() == 1 && !definition.is_declared();
    let mut snapshot = assemble(id.digest(), files, opened, partitions, definition, declaration);
    snapshot.is_one_object = is_one_object;
    Ok(snapshot)
}

fn assemble(
    id: u64,
    files: Vec<DataFile>,
    opened: Vec<OpenedFile>,
    partitions: Vec<Field>,
    definition: &TableDefinition,
    declaration: Declaration,
) -> Snapshot {
    let is_declared = definition.is_declared();
    let id = if is_declared { xxh3_64_with_seed(definition.to_string().as_bytes(), id) } else { id };
    let names = partitions.iter().map(|field| field.name().clone()).collect();
    let opened: Arc<[OpenedFile]> = if declaration.is_complete { Arc::default() } else { opened.into() };
    let merged_from = Arc::clone(&opened);
    let mut snapshot = Snapshot::new(id, files, move || {
        if declaration.is_complete {
            Arc::new(Schema::new(declared_fields(&declaration, &partitions)))
        } else {
            merged(&opened, &partitions, &declaration)
        }
    });
    snapshot.partitions = names;
    snapshot.merged_from = merged_from;
    snapshot.rules = MappingRules { is_declared, ..MappingRules::default() };
    snapshot
}
