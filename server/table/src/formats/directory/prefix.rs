//! The files of a prefix or a glob, as one request sees them.

use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;

use arrow::buffer::BooleanBuffer;
use arrow::datatypes::Field;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{MAX_OBJECTS, ObjectRef};
use flightcache_proto::{Error, ErrorKind, Result, Version};
use flightcache_tiers::memory::Pinned;
use tokio::time::Instant;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64_with_seed};

use super::chosen::{Chosen, FileRules, warn};
use super::entry::{CachedFiles, ListingEntry};
use super::foreign::has_no_rows;
use super::keys::{COPY, NOT_PARQUET, no_files};
use super::large::LargeTable;
use super::layout::USUAL_COPIES;
use super::listed::{Bound, Listable, Listed};
use super::listings::{ListingCache, ListingKey};
use super::tree::{FileRun, Keep, Tree};
use crate::definition::TableDefinition;
use crate::schema::TimeLevels;
use crate::snapshot::{LeftOut, PartitionFilter};

/// The code of the warning about an `exclude` pattern that looks like a typing mistake.
const MISTYPED_EXCLUDE: &str = "mistyped_exclude";

/// An open directory table. For a small table, the listing `whole` has all files.
pub(crate) enum ListedDirectory {
    Small { tree: Box<Tree>, whole: CachedFiles, chosen: Arc<Chosen> },
    Large(Box<LargeTable>),
}

/// The object versions from a directory's listings.
pub struct ListedVersions(Vec<CachedFiles>);

impl ListedVersions {
    /// Returns an object's listed version and the time of its listing. Fails with `Changed` if the listings lack the object.
    pub fn of(&self, object: &ObjectRef) -> Result<Option<(&Version, Instant)>> {
        // The listings are sorted by folder, so the nearest listing before the object usually contains it.
        let before = self.0.partition_point(|listed| listed.target.part.fixed_beginning() <= object.url());
        let (listed, asked_at) = (self.0[..before].iter().rev())
            .find_map(|listed| Some((listed.listing.find(object)?, listed.listing.asked_at)))
            .ok_or_else(|| Error::new(ErrorKind::Changed, format!("{}: deleted since it was listed", object.url())))?;
        Ok(listed.version.as_ref().map(|version| (version, asked_at)))
    }
}

impl ListedDirectory {
    /// Opens a directory table from its listing. If the table was marked as too large to list at once, but a sample suggests
    /// that it has shrunk, it is listed again.
    pub(super) async fn open(
        mut entry: Pinned<ListingEntry>,
        definition: &TableDefinition,
        listings: &ListingCache,
        bound: Bound,
        meter: &Arc<ScanMeter>,
    ) -> Result<Self> {
        let exclude = definition.excluded()?;
        let tree_of = |Listable { table, .. }: &Listable| {
            let exclude = exclude.as_ref().or(table.table_options().exclude.as_ref()).unwrap_or(&USUAL_COPIES).clone();
            Tree::new(
                listings.clone(),
                table.clone(),
                FileRules { exclude, partitions: definition.catalog_partitions(), sampled: None },
                bound,
            )
        };
        let mut is_confirmed = false;
        loop {
            let target = match &entry.listing {
                Listed::Small(files) => {
                    let tree = tree_of(&files.target);
                    let whole = tree.add(tree.table.path_in_source(), CachedFiles { files: Arc::clone(files), entry });
                    return Ok(Self::Small { chosen: whole.chosen(&tree.layout), tree: Box::new(tree), whole });
                }
                Listed::Large(target, _) => Listable::clone(target),
            };
            match LargeTable::open(entry, tree_of(&target), is_confirmed, meter).await {
                Ok(Some(large)) => return Ok(Self::Large(Box::new(large))),
                Ok(None) if is_confirmed => return Err(no_files(target.table.url(), &LeftOut::new())),
                Err(error) if is_confirmed || error.kind != ErrorKind::Changed => return Err(error),
                _ => is_confirmed = true,
            }
            listings.relist(target.table.url());
            entry = listings.list(ListingKey::of(&target), target, bound, meter).await?;
        }
    }

    /// Returns the folders that the request lists for its scans.
    pub(super) fn tree(&self) -> &Tree {
        match self {
            Self::Small { tree, .. } => tree,
            Self::Large(large) => &large.tree,
        }
    }

    /// Returns the folder listings for finding the table's first and last file. A large table keeps them separate from the
    /// listings for scans, so that sampling does not change how scans list folders.
    pub(super) fn sampled_tree(&self) -> &Tree {
        if let Self::Large(large) = self { &large.levels } else { self.tree() }
    }

    /// Returns the canonical URL.
    pub(super) fn url(&self) -> &str {
        self.tree().table.url()
    }

    /// Returns an id of the table's listing. Unlike [`Self::id`], it does not change when a full listing corrects the partition
    /// columns that were inferred from a sample.
    pub(super) fn first_id(&self) -> u64 {
        let id = match self {
            Self::Small { whole, .. } => whole.id,
            Self::Large(large) => large.drawn.id,
        };
        xxh3_64_with_seed(&self.tree().layout.id().to_le_bytes(), id)
    }

    /// Returns an id that changes whenever the table's listing changes. For a table that is too large to list at once, the id
    /// reflects only the sampled folders.
    pub(super) fn id(&self) -> u64 {
        self.first_id() ^ if let Self::Large(large) = self { large.corrected().map_or(0, |sample| sample.id) } else { 0 }
    }

    /// Returns the partition columns that the table has under `definition`.
    pub(crate) fn partitions(&self, definition: &TableDefinition) -> &[Field] {
        let all = match self {
            Self::Small { chosen, .. } => &chosen.partitions,
            Self::Large(large) => &large.sample().partitions,
        };
        let has_time = all.last().and_then(TimeLevels::of).is_some();
        &all[..all.len() - usize::from(has_time && !definition.has_folder_time(self.tree().table.table_options()))]
    }

    /// Returns whether a partition key occurs twice in a sampled path. The inner value takes precedence, so the outer value
    /// cannot prune a folder.
    pub(super) fn is_repeated(&self, column: &Field) -> bool {
        matches!(self, Self::Large(large) if large.drawn.repeated_keys.contains(&column.name().to_lowercase()))
    }

    /// Returns whether the definition or the source requires the schema to be merged from all files.
    pub(crate) fn has_full_schema(&self, definition: &TableDefinition) -> bool {
        definition.full_schema || self.tree().table.table_options().full_schema
    }

    /// Returns the files that may match a filter, judged by these partition columns.
    pub(super) async fn select(
        &self,
        filter: Option<&dyn PartitionFilter>,
        columns: &[Field],
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<FileRun>> {
        let columns: Vec<Field> = columns.iter().filter(|field| !self.is_repeated(field)).cloned().collect();
        let keep = filter.map(|filter| move |listed: &CachedFiles| listed.selected(&columns, filter));
        self.runs(keep.as_ref().map(|keep| keep as _), meter).await
    }

    async fn runs(&self, keep: Option<Keep<'_>>, meter: &Arc<ScanMeter>) -> Result<Vec<FileRun>> {
        self.tree().runs(keep, meter).await?.ok_or_else(|| too_many_files(self.url()))
    }

    /// Returns the listed versions, after listing the folders that contain `objects`, or all folders if `objects` is `None`.
    pub(super) async fn versions(&self, objects: Option<&[&ObjectRef]>, meter: &Arc<ScanMeter>) -> Result<ListedVersions> {
        let mut paths: Vec<&str> = objects.unwrap_or_default().iter().map(|object| object.path_in_source()).collect();
        paths.sort_unstable();
        let has_object = |folder: &String| {
            paths.get(paths.partition_point(|path| *path < folder.as_str())).is_some_and(|path| path.starts_with(folder))
        };
        let keep = |listed: &CachedFiles| -> BooleanBuffer {
            std::iter::repeat_n(false, listed.listing.object_count()).chain(listed.facts.folders.iter().map(has_object)).collect()
        };
        self.runs(objects.map(|_| &keep as _), meter).await?;
        Ok(ListedVersions(self.tree().listings()))
    }

    /// Returns a hash of the listings used so far and the time of the oldest listing, if they state the version of every file.
    pub(crate) fn versioned_listing(&self) -> Option<(u64, Instant)> {
        let mut listings = self.tree().listings();
        if let Self::Large(large) = self {
            listings.extend(large.levels.listings());
        }
        let mut id = Xxh3Default::new();
        (self.id(), listings.iter().map(|listed| listed.id).collect::<Vec<_>>()).hash(&mut id);
        let asked_at = listings.iter().map(|listed| listed.listing.asked_at).min()?;
        listings.iter().all(|listed| listed.has_versions).then_some((id.finish(), asked_at))
    }

    /// Lists all files, so that later requests find the same files and the same partition keys.
    pub(crate) async fn list_all(&self, meter: &Arc<ScanMeter>) -> Result<()> {
        self.runs(None, meter).await?;
        if let Self::Large(large) = self { large.list_all_keys(false, meter).await.map(drop) } else { Ok(()) }
    }

    /// Returns the memory size in bytes of the listings used so far.
    pub(crate) fn weight_bytes(&self) -> u64 {
        self.tree().listings().iter().map(|listed| listed.entry.weight_bytes()).sum()
    }

    /// Returns the URLs of the files that were listed so far.
    pub(crate) fn listed_urls(&self) -> Vec<Arc<str>> {
        let urls = |listed: CachedFiles| {
            let chosen = listed.chosen(&self.tree().layout);
            let files = (0..listed.listing.object_count()).filter(move |&at| chosen.marked.value(at));
            files.map(move |at| listed.listing.object(at).0.shared_url())
        };
        self.tree().listings().into_iter().flat_map(urls).collect()
    }

    pub(crate) fn modified_ms(&self, object: &ObjectRef) -> Option<i64> {
        let listed = self.tree().listing_around(object.path_in_source())?;
        listed.listing.find(object).map(|object| object.modified_ms)
    }

    /// Returns the numbers of listed files that are excluded from the table.
    pub(super) fn left_out(&self) -> LeftOut {
        let mut left_out = LeftOut::new();
        for listed in self.tree().listings() {
            let not_parquet =
                listed.entry.not_parquet.lock().iter().filter(|&&at| has_no_rows(listed.listing.path_in_source(at))).count();
            let copies = (listed.listing.object_count() - listed.chosen(&self.tree().layout).files) as u64;
            let counts = listed.facts.left_out.iter().map(|(reason, count)| (reason.as_str(), *count));
            for (reason, count) in counts.chain([(NOT_PARQUET, not_parquet as u64), (COPY, copies)]).filter(|it| it.1 > 0) {
                *left_out.entry(reason.to_owned()).or_default() += count;
            }
        }
        left_out
    }

    /// Returns the error for a file in a folder whose name suggests a copy, unless the user has declared what to exclude.
    pub(super) fn doubt_of(&self, url: &str) -> Option<Error> {
        let folder = match self {
            Self::Small { chosen, .. } => chosen.doubtful.iter().find(|folder| url.starts_with(*folder))?.clone(),
            Self::Large(large) if large.tree.layout.exclude.id == USUAL_COPIES.id => {
                large.drawn.shape.copy_around(self.url(), url)?
            }
            Self::Large(_) => return None,
        };
        let name = folder.rsplit('/').nth(1).unwrap_or_default();
        let message = format!(
            "{folder} may hold copies of the rows of {}, or rows of its own. On the table or its source, set exclude = [{name:?}] \
             to leave it out, or exclude = [] to read it",
            self.url()
        );
        Some(Error::new(ErrorKind::Unsupported, message))
    }

    /// Adds warnings to the request about folders that do not fit the layout.
    pub(super) fn warn(&self, meter: &ScanMeter) {
        warn(self.url(), &self.tree().chosen(), meter);
        if let Some(pattern) = self.tree().layout.exclude.mistyped() {
            let advice = "A pattern is a glob for one folder's whole name, and its spaces and quotes count";
            let message = format!("table {}: the `exclude` pattern {pattern:?} probably matches no folder. {advice}", self.url());
            meter.warn_of_table(self.url(), MISTYPED_EXCLUDE, self.url(), &message);
        }
    }
}

pub(super) fn too_many_files(url: &str) -> Error {
    let message = format!(
        "{url}: more than {MAX_OBJECTS} objects would be opened; filter by partition columns, or use a narrower prefix. \
         `full_schema` and REPEATABLE READ need all files of a table"
    );
    Error::new(ErrorKind::ResourceExhausted, message)
}
