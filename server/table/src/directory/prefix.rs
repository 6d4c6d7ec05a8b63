//! The files of a prefix or a glob, as one request sees them.

use std::hash::{Hash as _, Hasher as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arrow::buffer::BooleanBuffer;
use arrow::datatypes::Field;
use flightcache_base::telemetry::meter::{LEFT_OUT, ScanMeter};
use flightcache_object::{MAX_OBJECTS, NamePatterns, ObjectRef};
use flightcache_proto::{Error, ErrorKind, Result, Version};
use flightcache_tiers::memory::Pinned;
use tokio::time::Instant;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64_with_seed};

use super::TimeLevels;
use super::chosen::{Chosen, Layout, PaddedKeys, warn};
use super::foreign::ForeignFiles;
use super::keys::{COPY, NOT_PARQUET, no_files};
use super::layout::USUAL_COPIES;
use super::listed::{ListedFiles, SMALL_TABLE_FILES};
use super::listings::{Bound, ListingCache, ListingKey};
use super::sample::{Corrections, Sample, least_files};
use super::tree::{FileRun, Keep, Tree};
use crate::{LeftOut, PartitionFilter, TableDefinition};

pub(crate) struct ListedDirectory {
    /// The listing of the whole table. That of a large one is cut off.
    pub(super) whole: Pinned<ListedFiles>,
    /// What the layout makes of that listing.
    pub(super) chosen: Arc<Chosen>,
    /// What the request lists for its scans.
    pub(super) tree: Tree,
    /// A large table has a sample, and a tree with its listings.
    large: Option<(Arc<Sample>, Tree)>,
    keys: ListedKeys,
}

/// How far one request has corrected the sample of a large table. Each field is set at most once.
#[derive(Default)]
struct ListedKeys {
    /// The corrections, once the table has been listed whole.
    corrections: OnceLock<Corrections>,
    /// Whether the request uses the listing's types, and not only its names.
    has_types: AtomicBool,
    /// Whether the request opens all files for their columns alone, and says later whose rows it reads.
    defers_types: AtomicBool,
}

/// The versions that a directory's listings state.
pub struct ListedVersions(Vec<Pinned<ListedFiles>>);

impl ListedVersions {
    /// What the listings say of an object; an error of the kind `Changed` if they lack the object.
    pub fn of(&self, object: &ObjectRef) -> Result<Option<(&Version, Instant)>> {
        // The listings are in the order of their folders, so the nearest one before the object mostly has it.
        let before = self.0.partition_point(|listed| listed.target.part.fixed_beginning() <= object.url());
        let (listed, asked_at) = (self.0[..before].iter().rev())
            .find_map(|listed| Some((listed.listing.find(object)?, listed.listing.asked_at)))
            .ok_or_else(|| Error::new(ErrorKind::Changed, format!("{}: deleted since it was listed", object.url())))?;
        Ok(listed.version.as_ref().map(|version| (version, asked_at)))
    }
}

impl ListedDirectory {
    /// The directory of a table's listing. A large one is listed again if its sample shows that it may no longer be large.
    pub(super) async fn open(
        mut whole: Pinned<ListedFiles>,
        exclude: Option<NamePatterns>,
        listings: &ListingCache,
        bound: Bound,
        meter: &Arc<ScanMeter>,
    ) -> Result<Self> {
        let table = whole.target.table.clone();
        let exclude = exclude.or_else(|| table.table_options().exclude.clone()).unwrap_or_else(|| USUAL_COPIES.clone());
        let layout = Layout { exclude, sampled: None };
        let mut is_confirmed = false;
        loop {
            let levels = Tree::new(listings.clone(), table.clone(), layout.clone(), bound);
            let chosen = layout.choose(&whole);
            if !whole.facts.is_cut_off {
                return Ok(Self {
                    tree: levels.with_root(Arc::clone(&whole)),
                    whole,
                    chosen,
                    large: None,
                    keys: ListedKeys::default(),
                });
            }
            let error = match whole.sample.renew(&levels, meter).await {
                Ok(Some((sample, is_new))) if is_confirmed || !is_new || sample.sizes[0].files > SMALL_TABLE_FILES => {
                    let mut tree = levels.with_sizes(Arc::clone(&sample.sizes));
                    tree.layout.sampled = Some((sample.id, Arc::clone(&sample.shape)));
                    return Ok(Self { whole, chosen, tree, large: Some((sample, levels)), keys: ListedKeys::default() });
                }
                Err(error) if error.kind != ErrorKind::Changed => return Err(error),
                Err(changed) => changed,
                Ok(_) => no_files(table.url(), &LeftOut::new(), &ForeignFiles::default()),
            };
            if std::mem::replace(&mut is_confirmed, true) {
                return Err(error);
            }
            listings.relist(table.url());
            whole = listings.list(ListingKey::of(&whole.target), whole.target.clone(), bound, meter).await?;
        }
    }

    /// The canonical URL.
    pub(super) fn url(&self) -> &str {
        self.whole.target.table.url()
    }

    pub(super) fn sample(&self) -> Option<&Sample> {
        self.corrected().or(self.large.as_ref().map(|(sample, _)| &**sample))
    }

    fn corrected(&self) -> Option<&Sample> {
        let Corrections { with_names, with_types } = self.keys.corrections.get()?;
        with_types.as_ref().filter(|_| self.keys.has_types.load(Ordering::Relaxed)).or(with_names.as_ref())
    }

    /// Gives a large table the keys of its whole listing that its sample lacks, for the rest of the request. Returns whether its
    /// partition columns differ from the sample's. A table that is too large to list keeps the sample's columns.
    pub(crate) async fn list_all_keys(&self, meter: &Arc<ScanMeter>) -> Result<bool> {
        let Some((sample, _)) = &self.large else { return Ok(false) };
        if self.keys.corrections.get().is_none() {
            // A table is found to be within the limit only by listing all of it.
            match Box::pin(self.is_above_limit(meter)).await {
                Err(error) if error.kind != ErrorKind::ResourceExhausted => return Err(error),
                Ok(false) => {}
                _ => return Ok(false),
            }
        }
        self.keys.corrections.get_or_init(|| {
            let listings = self.tree.listings();
            let mut paths: Vec<_> = listings.iter().flat_map(|it| self.tree.layout.choose(it).telling_paths.clone()).collect();
            paths.sort_unstable();
            sample.corrections(&self.tree.table, &paths)
        });
        Ok(self.corrected().is_some())
    }

    /// Like [`Self::list_all_keys`], but also gives the keys types that fit all files.
    pub(crate) async fn type_all_keys(&self, meter: &Arc<ScanMeter>) -> Result<bool> {
        self.keys.has_types.store(true, Ordering::Relaxed);
        self.list_all_keys(meter).await
    }

    /// Returns whether the table was listed whole, and has a file that does not fit the types that the request uses.
    pub(super) fn has_misfit_keys(&self) -> bool {
        self.keys.corrections.get().is_some_and(|it| it.with_types.is_some()) && !self.keys.has_types.load(Ordering::Relaxed)
    }

    pub(super) fn defer_key_types(&self) {
        self.keys.defers_types.store(true, Ordering::Relaxed);
    }

    pub(super) fn defers_key_types(&self) -> bool {
        self.keys.defers_types.load(Ordering::Relaxed)
    }

    /// Returns the keys that have values with leading zeros in the listings so far.
    pub(super) fn padded_keys(&self) -> PaddedKeys {
        let sampled = self.large.iter().map(|(_, levels)| levels);
        let of_tree = |tree: &Tree| tree.listings().iter().map(|listed| tree.layout.choose(listed)).collect::<Vec<_>>();
        sampled.chain([&self.tree]).flat_map(of_tree).flat_map(|chosen| chosen.padded_keys.clone()).collect()
    }

    /// Returns an id like [`Self::id`] that stays the same when the partition columns are corrected.
    pub(super) fn first_id(&self) -> u64 {
        let id = self.large.as_ref().map_or(self.whole.id, |(sample, _)| sample.id);
        xxh3_64_with_seed(&self.tree.layout.exclude.id.to_le_bytes(), id)
    }

    /// It differs between two states of a small table, and between two samples of a large one.
    pub(super) fn id(&self) -> u64 {
        self.first_id() ^ self.corrected().map_or(0, |sample| sample.id)
    }

    /// The partition columns of the table of this definition.
    pub(super) fn partitions(&self, definition: &TableDefinition) -> &[Field] {
        let all = self.sample().map_or(&self.chosen.partitions, |sample| &sample.partitions);
        let is_hidden =
            |last: &Field| TimeLevels::of(last).is_some() && !definition.has_folder_time(self.tree.table.table_options());
        &all[..all.len() - usize::from(all.last().is_some_and(is_hidden))]
    }

    /// See [`Sample::repeated_keys`].
    pub(super) fn is_repeated(&self, column: &Field) -> bool {
        self.sample().is_some_and(|sample| sample.repeated_keys.contains(&column.name().to_lowercase()))
    }

    /// Whether its source asks for the schema of all files.
    pub(super) fn has_full_schema(&self) -> bool {
        self.tree.table.table_options().full_schema
    }

    /// The tree in which the first and the last file are found. A walk there does not decide how a scan lists a folder.
    pub(super) fn sampled_tree(&self) -> &Tree {
        self.large.as_ref().map_or(&self.tree, |(_, levels)| levels)
    }

    /// Whether the table has more files than a request may open. They are counted unless even its small folders say so.
    pub(super) async fn is_above_limit(&self, meter: &Arc<ScanMeter>) -> Result<bool> {
        let Some(sample) = self.sample() else { return Ok(false) };
        let counted = &self.whole.sample.is_above_limit;
        if counted.get().is_none() {
            let is_estimated = sample.sizes[0].files > MAX_OBJECTS
                && Box::pin(least_files(&self.tree.with_sizes(Arc::default()), meter)).await? > MAX_OBJECTS;
            if !is_estimated && self.tree.runs(None, meter).await?.is_some() {
                return Ok(false);
            }
        }
        counted.get_or_init(|| ());
        Ok(true)
    }

    /// The files that may match a filter, judged by these partition columns.
    pub(super) async fn select(
        &self,
        filter: Option<&dyn PartitionFilter>,
        columns: &[Field],
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<FileRun>> {
        let columns: Vec<Field> = columns.iter().filter(|field| !self.is_repeated(field)).cloned().collect();
        let keep = filter.map(|filter| move |listed: &ListedFiles| listed.selections.may_match(listed, &columns, filter));
        self.runs(keep.as_ref().map(|keep| keep as _), meter).await
    }

    async fn runs(&self, keep: Option<Keep<'_>>, meter: &Arc<ScanMeter>) -> Result<Vec<FileRun>> {
        self.tree.runs(keep, meter).await?.ok_or_else(|| too_many_files(self.url()))
    }

    /// Lists the folders that these objects lie in, or else all.
    pub(super) async fn versions(&self, objects: Option<&[&ObjectRef]>, meter: &Arc<ScanMeter>) -> Result<ListedVersions> {
        let mut paths: Vec<&str> = objects.unwrap_or_default().iter().map(|object| object.path_in_source()).collect();
        paths.sort_unstable();
        let has_object = |folder: &String| {
            paths.get(paths.partition_point(|path| *path < folder.as_str())).is_some_and(|path| path.starts_with(folder))
        };
        let keep = |listed: &ListedFiles| -> BooleanBuffer {
            std::iter::repeat_n(false, listed.listing.object_count()).chain(listed.facts.folders.iter().map(has_object)).collect()
        };
        self.runs(objects.map(|_| &keep as _), meter).await?;
        Ok(ListedVersions(self.tree.listings()))
    }

    /// A hash of what the listings so far name, and when the oldest was requested. `None` unless they state the version of every file.
    pub(crate) fn versioned_listing(&self) -> Option<(u64, Instant)> {
        let mut listings = self.tree.listings();
        listings.extend(self.large.iter().flat_map(|(_, levels)| levels.listings()));
        let mut id = Xxh3Default::new();
        (self.id(), listings.iter().map(|listed| listed.id).collect::<Vec<_>>()).hash(&mut id);
        let asked_at = listings.iter().map(|listed| listed.listing.asked_at).min()?;
        listings.iter().all(|listed| listed.has_versions).then_some((id.finish(), asked_at))
    }

    /// Lists all files, so that later requests find the same files and the same partition keys.
    pub(crate) async fn list_all(&self, meter: &Arc<ScanMeter>) -> Result<()> {
        self.runs(None, meter).await?;
        self.list_all_keys(meter).await.map(drop)
    }

    /// The bytes of the listings so far.
    pub(crate) fn weight_bytes(&self) -> u64 {
        self.tree.listings().iter().map(|listed| listed.weight_bytes()).sum()
    }

    /// The URLs of the files that were listed so far.
    pub(crate) fn listed_urls(&self) -> Vec<Arc<str>> {
        let urls = |listed: Pinned<ListedFiles>| {
            let chosen = self.tree.layout.choose(&listed);
            let files = (0..listed.listing.object_count()).filter(move |&at| chosen.marked.value(at));
            files.map(move |at| listed.listing.object(at).0.shared_url())
        };
        self.tree.listings().into_iter().flat_map(urls).collect()
    }

    pub(crate) fn modified_ms(&self, object: &ObjectRef) -> Option<i64> {
        let listed = self.tree.listing_around(object.path_in_source())?;
        listed.listing.find(object).map(|object| object.modified_ms)
    }

    /// The files of the listings so far that are no part of the table, and those of them that are data of another format.
    pub(super) fn left_out(&self) -> (LeftOut, ForeignFiles) {
        let mut left_out = LeftOut::new();
        let mut foreign = ForeignFiles::default();
        for listed in self.tree.listings() {
            let not_parquet = listed.not_parquet().len() as u64;
            let copies = (listed.listing.object_count() - self.tree.layout.choose(&listed).files) as u64;
            let counts = listed.facts.left_out.iter().map(|(reason, count)| (reason.as_str(), *count));
            for (reason, count) in counts.chain([(NOT_PARQUET, not_parquet), (COPY, copies)]).filter(|(_, count)| *count > 0) {
                *left_out.entry(reason.to_owned()).or_default() += count;
            }
            foreign.merge(listed.foreign_files());
        }
        (left_out, foreign)
    }

    /// Warns the request of the data files that are known not to be Parquet, of links that are not followed, and of folders
    /// that do not fit the layout.
    pub(super) fn warn(&self, meter: &ScanMeter) {
        warn(self.url(), &self.tree.listings().iter().map(|listed| self.tree.layout.choose(listed)).collect::<Vec<_>>(), meter);
        let mut links = ForeignFiles::default();
        self.tree.listings().iter().for_each(|listed| links.merge(listed.facts.links.clone()));
        let sentences = links.describe_links(self.url()).into_iter().chain(self.left_out().1.describe(self.url()));
        if let Some(files) = sentences.reduce(|first, second| format!("{first}. {second}")) {
            meter.warn_of_table(self.url(), LEFT_OUT, self.url(), &format!("rows of {} are left out: {files}", self.url()));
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
