//! Caches the latest description of each table, and of each part of a table that statements need.
//!
//! Statements on an unchanged table share a description. When a file is added, only that file is described.
//!
//! A lookup takes an open table, whose rights and freshness were already checked:
//!
//! 1. If a directory's listings are unchanged since its description was validated, the description is used as it is.
//! 2. Otherwise the footers of its files are revalidated. If the versions are the same, the description is still
//!    valid.
//! 3. Otherwise only the objects that no recent description of the table has are described.
//!
//! Descriptions, the statistics of each column and the messages for clients are separate entries. They compete for memory as
//! footers do, and have no fixed quota that a large table could exceed.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_cluster::Cluster;
use flightcache_datafusion::TableSnapshot;
use flightcache_proto::action::TableInfoPart;
use flightcache_proto::{Error, Result};
use flightcache_table::{FEW_FILES, FOOTERS_AT_A_TIME};
use flightcache_tiers::memory::{Cache, CacheKey, Memory};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

use super::column_statistics::CachedColumn;
use super::files::{DescribedFile, Description, versions};
use super::messages::Described;
use super::needed_files::{FileFilter, NeededFiles};
use super::open::OpenTable;
use super::parsed_files::{DescribedId, ParsedFiles};
use super::statistics::ObjectDescription;
use super::table::{Lineage, TableDescription, object_bytes};
use crate::footers::FooterCache;

/// Maximum number of recent partial descriptions of a table that are searched for reusable entries when a new description is
/// built. The description of the whole table is searched too.
const RECENT_PARTS: usize = 8;

pub(crate) struct DescriptionCache {
    entries: Arc<Cache<Key, Entry, Error>>,
    pub(super) files: ParsedFiles,
}

/// The key of a cache entry. A table is identified by the text of its definition.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Key {
    Description(Arc<str>, Part),
    RecentParts(Arc<str>),
    Column(Lineage, usize),
    /// The key of one message of a table description for clients. It is a hash of the table and of the message's first object.
    Message(u64),
}

/// Identifies which subset of a table's objects a description covers.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Part {
    All,
    /// A hash of the files that a statement needs.
    Needed(u64),
    /// A hash of a scan's filter on the partition columns of a declared directory.
    Matching(u64),
    /// A hash of the objects that remain after a scan's filter. Filters that differ only in their constants often leave the same
    /// objects.
    Objects(u64),
}

enum Entry {
    Description(Arc<CachedDescription>),
    /// The recently described parts of a table, newest first.
    RecentParts(Vec<Part>),
    Column(CachedColumn),
    /// A message for clients, with the fingerprint of its description.
    Message(u128, TableInfoPart),
}

impl CacheKey for Key {
    fn partition_hash(&self) -> u64 {
        hash_of(self)
    }
}

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    hasher.digest()
}

struct CachedDescription {
    description: Arc<TableDescription>,
    /// The listing against which this description was last validated. The lock guards only this field.
    validation: Mutex<Option<Validation>>,
}

/// Identifies the listing that last validated all objects of a description.
#[derive(Clone, Copy)]
struct Validation {
    listing_id: u64,
    /// If set, the cached table description is valid only for the listing made at this time, even if a later listing is
    /// identical. It is set if a footer's version differed from the version in the listing.
    only_at: Option<Instant>,
    /// See `FooterCache::invalidations`.
    invalidations: u64,
}

impl CachedDescription {
    /// Returns whether this cached table description still matches the given directory listing, and all its footers are still
    /// cached. The footer check is skipped if the counter `invalidations` has not changed since the last call.
    fn is_valid_for(&self, (listing_id, asked_at): (u64, Instant), invalidations: u64) -> bool {
        let Some(last) = *self.validation.lock() else { return false };
        let is_listed = last.listing_id == listing_id && last.only_at.is_none_or(|at| at == asked_at);
        if !is_listed || last.invalidations == invalidations {
            return is_listed;
        }
        let has_footers = self.description.has_footers();
        *self.validation.lock() = has_footers.then_some(Validation { invalidations, ..last });
        has_footers
    }
}

impl DescriptionCache {
    pub(super) fn new(memory: &Arc<Memory>) -> Self {
        Self { entries: Cache::of_metadata(memory, 4), files: ParsedFiles::new(memory) }
    }

    pub(crate) fn clear(&self) {
        self.entries.remove_if(|_| true);
        self.files.clear();
    }

    /// Frees all entries of the tables that have a matching URL or object.
    pub(crate) fn evict_if(&self, matches: impl Fn(&str) -> bool) {
        self.entries.remove_values_if(|entry| match entry {
            Entry::Description(cached) => {
                let Description { snapshot, files, .. } = &cached.description.described;
                snapshot.has_url(files.iter(), &matches)
            }
            Entry::Message(_, message) => message.objects.iter().any(|object| matches(&object.url)),
            Entry::RecentParts(_) | Entry::Column(_) => false,
        });
        // Column statistics name no URL, so only those of the remaining descriptions are kept.
        let mut lineages = HashSet::new();
        self.entries.for_each_resident(|_, entry| {
            if let Entry::Description(cached) = &**entry {
                lineages.insert(cached.description.lineage);
            }
        });
        self.entries.remove_if(|key| matches!(key, Key::Column(lineage, _) if !lineages.contains(lineage)));
        self.files.evict_if(matches);
    }

    fn description(&self, table: &Arc<str>, part: Part, request: u64) -> Option<Arc<CachedDescription>> {
        let entry = self.entries.get(&Key::Description(Arc::clone(table), part), request)?;
        if let Entry::Description(cached) = &**entry { Some(Arc::clone(cached)) } else { None }
    }

    fn recent_parts(&self, table: &Arc<str>) -> Vec<Part> {
        let entry = self.entries.peek(&Key::RecentParts(Arc::clone(table)));
        if let Some(Entry::RecentParts(parts)) = entry.as_ref().map(|entry| &***entry) { parts.clone() } else { Vec::new() }
    }

    /// Returns the cached table descriptions that may already describe some files of `described`. These are the descriptions of
    /// the same subset of files (`part`), of the whole table, and of other recently used subsets.
    fn earlier(&self, table: &Arc<str>, part: Part, described: &Description) -> Vec<(Part, Arc<TableDescription>)> {
        let others = [Part::All].into_iter().chain(self.recent_parts(table)).filter(|&other| other != part);
        let resident = [part].into_iter().chain(others).filter_map(|part| {
            let entry = self.entries.peek(&Key::Description(Arc::clone(table), part))?;
            if let Entry::Description(cached) = &**entry { Some((part, Arc::clone(&cached.description))) } else { None }
        });
        resident.filter(|(_, earlier)| earlier.table_schema().fields() == described.snapshot.schema.fields()).collect()
    }

    fn keep(&self, table: &Arc<str>, part: Part, cached: CachedDescription, request: u64) {
        let bytes = cached.description.weight_bytes();
        self.entries.put(&Key::Description(Arc::clone(table), part), request, Entry::Description(Arc::new(cached)), bytes);
        if part != Part::All {
            let others = self.recent_parts(table).into_iter().filter(|&other| other != part);
            let parts = Entry::RecentParts([part].into_iter().chain(others).take(RECENT_PARTS).collect());
            let bytes = table.len() + size_of::<(Key, Entry, [Part; RECENT_PARTS])>();
            self.entries.put(&Key::RecentParts(Arc::clone(table)), request, parts, bytes as u64);
        }
    }

    pub(super) fn column(&self, lineage: Lineage, column: usize, request: u64) -> Option<CachedColumn> {
        let entry = self.entries.get(&Key::Column(lineage, column), request)?;
        if let Entry::Column(cached) = &**entry { Some(cached.clone()) } else { None }
    }

    pub(super) fn keep_column(&self, lineage: Lineage, column: usize, cached: CachedColumn, bytes: usize, request: u64) {
        self.entries.put(&Key::Column(lineage, column), request, Entry::Column(cached), bytes as u64);
    }

    /// Returns the message that describes the files to a client, beginning at the object `start`. `describe` builds it on
    /// a cache miss.
    pub(super) async fn message(
        &self,
        described: &Description,
        fingerprint: Option<u128>,
        start: usize,
        request: u64,
        describe: impl Future<Output = Result<TableInfoPart>>,
    ) -> Result<TableInfoPart> {
        let Some(fingerprint) = fingerprint else { return describe.await };
        let first = described.files.get(start).map(|object| object.footer.object.url());
        let key = Key::Message(hash_of((described.table(), start, first)));
        if let Some(entry) = self.entries.get(&key, request)
            && let Entry::Message(of, message) = &**entry
            && *of == fingerprint
        {
            return Ok(message.clone());
        }
        let message = describe.await?;
        let bytes =
            size_of::<(Key, Entry)>() + message.statistics.len() + message.objects.iter().map(object_bytes).sum::<usize>();
        self.entries.put(&key, request, Entry::Message(fingerprint, message.clone()), bytes as u64);
        Ok(message)
    }
}

/// Describes open tables for query planners.
pub struct Describer {
    pub(crate) descriptions: DescriptionCache,
    pub(super) footers: Arc<FooterCache>,
    pub(super) cluster: Arc<Cluster>,
    metrics: Arc<Metrics>,
}

impl Describer {
    pub(crate) fn new(
        memory: &Arc<Memory>,
        footers: &Arc<FooterCache>,
        cluster: &Arc<Cluster>,
        metrics: &Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(Self {
            descriptions: DescriptionCache::new(memory),
            footers: footers.clone(),
            cluster: cluster.clone(),
            metrics: metrics.clone(),
        })
    }

    pub(super) fn count(&self, described: &Description, started: std::time::Instant, meter: &ScanMeter) {
        described.snapshot.note_use("", meter);
        self.count_time(described.versions, started, meter);
    }

    /// Records that a request was described or planned on these [`versions`].
    pub(crate) fn count_time(&self, versions: u64, started: std::time::Instant, meter: &ScanMeter) {
        meter.versions.store(versions, Ordering::Relaxed);
        self.metrics.plan_seconds.observe(started.elapsed().as_secs_f64());
        meter.stage("plan", started, &[]);
    }

    /// Describes the objects of an open table.
    pub async fn description(
        self: &Arc<Self>,
        open: &OpenTable,
        what: Described,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<TableDescription>> {
        self.cached_description(open, what, None, meter).await
    }

    /// Describes a table as if it had only the files that a statement needs.
    pub async fn describe_needed(
        self: &Arc<Self>,
        open: &OpenTable,
        needed: &NeededFiles,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<TableDescription>> {
        self.cached_description(open, Described::Objects(None), Some(needed).filter(|needed| **needed != NeededFiles::All), meter)
            .await
    }

    async fn cached_description(
        self: &Arc<Self>,
        open: &OpenTable,
        what: Described,
        needed: Option<&NeededFiles>,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<TableDescription>> {
        let started = std::time::Instant::now();
        let table: Arc<str> = open.table().definition().to_string().into();
        let matching = match &what {
            Described::Matching(predicate) if open.table().definition().is_declared() && !open.table().is_versioned() => {
                Some(NeededFiles::Matching([FileFilter::Predicate(predicate.clone())].into()))
            }
            _ => None,
        };
        // Compute the cache key now if the request determines it. Otherwise the key depends on which files are selected,
        // and is computed afterwards.
        let part = match (needed, &matching) {
            (Some(needed), _) => Some(Part::Needed(needed.keyed_hash())),
            (None, Some(matching)) => Some(Part::Matching(matching.keyed_hash())),
            (None, None) => matches!(what, Described::Objects(None)).then_some(Part::All),
        };
        // Normally, an unchanged directory listing is enough to reuse the cached table description. In a transaction it is not
        // enough: the description may have newer object versions than the listing, and the transaction must detect that change.
        let trusts_listing = part.is_some() && open.footers.kept.is_none();
        let listing = || open.table().versioned_listing().filter(|_| trusts_listing);
        if trusts_listing {
            open.list_needed(needed.or(matching.as_ref())).await?;
        }
        let cached = |part: Part| {
            self.descriptions.description(&table, part, meter.number()).filter(|cached| {
                cached.description.snapshot().versions()
                    == (self.predicate_version(), self.aggregation_version(), self.options_version())
            })
        };
        let count = |description: Arc<TableDescription>| {
            // A request for the schema alone does not count as a planned scan.
            if needed != Some(&NeededFiles::NONE) {
                self.count(&description.described, started, meter);
            }
            description
        };
        let invalidations = self.footers.invalidations();
        if let Some(cached) = part.and_then(cached)
            && listing().is_some_and(|listing| cached.is_valid_for(listing, invalidations))
        {
            if matches!(part, Some(Part::All)) {
                open.footers.note_all_footers(open.table().definition());
            }
            return Ok(count(Arc::clone(&cached.description)));
        }
        let files = match needed {
            Some(needed) => open.needed_files(needed).await?,
            None => open.selected_files(&what).await?,
        };
        // Get the listing again, because the search may have listed more folders.
        let validation = listing().map(|(listing_id, asked_at)| Validation {
            listing_id,
            only_at: (!open.footers.are_as_listed()).then_some(asked_at),
            invalidations,
        });
        let part = part.unwrap_or_else(|| Part::Objects(versions(files.footers())));
        if let Some(cached) = cached(part).filter(|cached| cached.description.described.is_of(&files)) {
            if validation.is_some() {
                *cached.validation.lock() = validation;
            }
            return Ok(count(Arc::clone(&cached.description)));
        }
        let described = files.describe_with_deletes().await?;
        let earlier = self.descriptions.earlier(&table, part, &described);
        let mut description = self.describe_anew(described, &earlier, meter).await?;
        // Find the older table description that the new description replaces, and remove it. Otherwise the descriptions of a
        // growing table would pile up in the cache.
        let is_replaced = |(other, earlier): &&(Part, Arc<TableDescription>)| {
            *other == part || matches!((other, part), (Part::Objects(_), Part::Objects(_))) && description.extends(earlier)
        };
        if let Some((other, replaced)) = earlier.iter().find(is_replaced) {
            description.lineage = replaced.lineage;
            self.descriptions.entries.remove(&Key::Description(Arc::clone(&table), *other));
        }
        let description = Arc::new(description);
        if description.fingerprint().is_some() {
            let cached = CachedDescription { description: Arc::clone(&description), validation: Mutex::new(validation) };
            self.descriptions.keep(&table, part, cached, meter.number());
        }
        Ok(count(description))
    }

    /// Builds a description, parsing only the footers of objects that no `earlier` description has.
    async fn describe_anew(
        self: &Arc<Self>,
        described: Description,
        earlier: &[(Part, Arc<TableDescription>)],
        meter: &Arc<ScanMeter>,
    ) -> Result<TableDescription> {
        let describe = |at: usize| {
            let Description { snapshot, files, .. } = &described;
            async move {
                let object = &files[at];
                if let Some(known) = earlier.iter().find_map(|(_, earlier)| earlier.entry_of(object)) {
                    return Ok(known);
                }
                let id = DescribedId::new();
                let held =
                    self.parsed(&DescribedFile { id: Some(id), ..object.clone() }, files.len() <= FEW_FILES, meter).await?;
                Ok::<_, Error>((
                    id,
                    Arc::new(ObjectDescription { table: &snapshot.schema, object, footer: &held.footer }.object()),
                ))
            }
        };
        let objects = futures::stream::iter(0..described.files.len()).map(describe).buffered(FOOTERS_AT_A_TIME).boxed();
        let objects = objects.try_collect().await?;
        let header = TableSnapshot::without_objects(&described.table(), self.header_of(&described));
        let header = header.map_err(|e| Error::internal(e.strip_backtrace()))?;
        Ok(TableDescription::new(described, objects, header, earlier.iter().map(|(_, earlier)| earlier.lineage)))
    }
}
