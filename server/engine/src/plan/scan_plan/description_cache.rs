//! The last description of each table, and of each part of it that statements need. Statements on a table that has not changed
//! share those, and a new file is described alone.
//!
//! A look-up takes an open table, whose rights and freshness were checked:
//!
//! 1. A directory that still has the listing and the footers of its description needs nothing more.
//! 2. Otherwise its objects are planned, which revalidates their footers. If that finds the same versions, the description holds.
//! 3. Otherwise only the objects that no earlier description of the table had are described.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::TableSnapshot;
use flightcache_proto::{Error, Result, ScanRequest, Ticket};
use flightcache_tiers::memory::{Cache, CacheKey, Memory};
use futures::TryStreamExt as _;
use tokio::time::Instant;

use super::super::Catalog;
use super::super::describe::Described;
use super::description::{DescribedObject, TableDescription, fingerprint};
use super::{NeededFiles, ObjectPlan, OpenTable, ScanPlan};

/// Descriptions take this part of the capacity at most.
const CAPACITY_SHARE: u64 = 16;
/// The parsed footers of one table take this part of that at most.
const FOOTERS_SHARE: u64 = 2;

pub(in super::super) struct DescriptionCache(Arc<Cache<DescriptionKey, CachedDescription, Error>>);

#[derive(Clone, PartialEq, Eq, Hash)]
struct DescriptionKey {
    /// The text of the table's definition.
    table: Arc<str>,
    /// The hash of the needed files, if the description has only those.
    part: Option<u64>,
}

impl CacheKey for DescriptionKey {
    fn partition_hash(&self) -> u64 {
        self.table.partition_hash()
    }
}

struct CachedDescription {
    description: Arc<TableDescription>,
    /// By URL. Scans of an Iceberg or Delta table describe only the files that they read, so this has those of earlier scans too.
    objects: HashMap<Arc<str>, Arc<DescribedObject>>,
    /// The listing that all objects were last validated by. The lock guards this field only.
    listing: Mutex<Option<(u64, Instant)>>,
}

impl CachedDescription {
    fn listing(&self) -> MutexGuard<'_, Option<(u64, Instant)>> {
        self.listing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DescriptionCache {
    pub(in super::super) fn new(memory: &Arc<Memory>) -> Self {
        Self(Cache::of_metadata(memory, 4))
    }

    pub(in super::super) fn clear(&self) {
        self.0.remove_if(|_| true);
    }

    fn share_bytes(&self) -> u64 {
        self.0.memory().capacity_bytes() / CAPACITY_SHARE
    }

    /// The descriptions of a plan's table that have its columns, but for the one with this key.
    fn others(&self, key: &DescriptionKey, plan: &ScanPlan) -> Vec<Arc<TableDescription>> {
        let mut others = Vec::new();
        self.0.for_each_resident(|other, cached| {
            others.extend((other.table == key.table && other != key).then(|| Arc::clone(&cached.description)));
        });
        others.retain(|other| other.table_schema().fields() == plan.table.fields());
        others
    }

    /// Keeps a description if it fits, with those of the `earlier` objects that it lacks and that fit too.
    fn keep<'a>(
        &self,
        key: &DescriptionKey,
        description: &Arc<TableDescription>,
        earlier: impl Iterator<Item = &'a Arc<DescribedObject>>,
        listing: Option<(u64, Instant)>,
        request: u64,
    ) {
        let share_bytes = self.share_bytes();
        let mut bytes = description.own_bytes() + description.objects.iter().map(|object| object.weight_bytes).sum::<u64>();
        if description.fingerprint().is_none() || bytes > share_bytes {
            return;
        }
        let url = |object: &DescribedObject| object.plan.footer.object.shared_url();
        let mut objects: HashMap<_, _> = description.objects.iter().map(|object| (url(object), Arc::clone(object))).collect();
        for object in earlier {
            if bytes + object.weight_bytes <= share_bytes / FOOTERS_SHARE && !objects.contains_key(&url(object)) {
                bytes += object.weight_bytes;
                objects.insert(url(object), Arc::clone(object));
            }
        }
        let replaced_bytes = self.0.peek(key).map_or(0, |replaced| replaced.weight_bytes());
        self.0.make_room_in_share(share_bytes, bytes.saturating_sub(replaced_bytes));
        let cached = CachedDescription { description: Arc::clone(description), objects, listing: Mutex::new(listing) };
        self.0.put(key, request, cached, bytes);
    }
}

impl Catalog {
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
    #[doc(hidden)]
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
        let key =
            DescriptionKey { table: open.table().definition().to_string().into(), part: needed.map(NeededFiles::keyed_hash) };
        // A description may have newer footers than its listing names, which a transaction has to notice.
        let trusts_listing = matches!(what, Described::Objects(None)) && open.footers.kept.is_none();
        let listing = || open.table().versioned_listing().filter(|_| trusts_listing);
        if trusts_listing {
            self.list_needed(open, needed).await?;
        }
        let cached = self.descriptions.0.get(&key, meter.number());
        let cached = cached.filter(|cached| {
            cached.description.plan.snapshot.is_for_older_nodes == open.footers.has_older_nodes
                && cached.description.snapshot().versions() == (self.predicate_version(), self.aggregation_version())
        });
        let count_plan = |plan: &ScanPlan| {
            // Columns alone are no plan of a scan.
            if needed != Some(&NeededFiles::NONE) {
                self.count_plan(plan, started, meter);
            }
        };
        let has_footers = |own: &TableDescription| own.plan.objects.iter().all(|object| object.footer.is_cached());
        if let Some(cached) = &cached
            && listing().is_some_and(|listing| *cached.listing() == Some(listing))
            && has_footers(&cached.description)
        {
            count_plan(&cached.description.plan);
            return Ok(Arc::clone(&cached.description));
        }
        let is_preview = matches!(what, Described::Objects(Some(_)));
        let plan = match needed {
            Some(needed) => {
                let all = ScanRequest { limit: needed.rows(), ..ScanRequest::new(&*key.table) };
                self.plan_needed(open, needed, &Ticket::Scan(all)).await?
            }
            None => self.plan_to_describe(open, what).await?,
        };
        count_plan(&plan);
        // Planning may have listed more folders.
        let listing = listing();
        // The plans of needed files are not cached.
        let holds = |own: &TableDescription| {
            Arc::ptr_eq(&own.plan, &plan) || needed.is_some() && has_footers(own) && own.fingerprint() == fingerprint(&plan)
        };
        if let Some(cached) = cached.as_ref().filter(|cached| holds(&cached.description)) {
            if listing.is_some() {
                *cached.listing() = listing;
            }
            return Ok(Arc::clone(&cached.description));
        }
        let cached = cached.filter(|cached| cached.description.table_schema().fields() == plan.snapshot.schema.fields());
        let earlier = cached.as_ref().map(|cached| &cached.objects);
        let others = self.descriptions.others(&key, &plan);
        let known = |object: &ObjectPlan| {
            let url = object.footer.object.url();
            let of_others = others.iter().filter_map(|other| other.object(url));
            earlier
                .and_then(|earlier| earlier.get(url))
                .into_iter()
                .chain(of_others)
                .find(|known| known.describes(object))
                .cloned()
        };
        let known = plan.objects.iter().map(known).collect();
        let description = Arc::new(self.describe_anew(plan, known, meter).await?);
        // The few files of a preview would take the place of all.
        if !is_preview {
            let is_part = description.plan.predicate.is_some();
            let earlier = earlier.filter(|_| is_part).into_iter().flat_map(HashMap::values);
            self.descriptions.keep(&key, &description, earlier, listing, meter.number());
        }
        Ok(description)
    }

    /// `known` has an entry for each object of the plan.
    async fn describe_anew(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        known: Vec<Option<Arc<DescribedObject>>>,
        meter: &Arc<ScanMeter>,
    ) -> Result<TableDescription> {
        let unknown = plan.objects.iter().zip(&known).filter(|(_, known)| known.is_none());
        let new = Arc::new(plan.of_objects(unknown.map(|(object, _)| object.clone()).collect()));

        // Footers are opened first, so that describing finds them open.
        let known_bytes = known.iter().flatten().map(|object| object.weight_bytes).sum();
        let mut left_bytes = (self.descriptions.share_bytes() / FOOTERS_SHARE).saturating_sub(known_bytes);
        let mut footers = Vec::new();
        for object in &new.objects {
            if left_bytes == 0 {
                break;
            }
            tokio::task::coop::consume_budget().await;
            let footer = self.open(&object.footer, meter).await.map_err(|error| self.invalidate_after(error, &object.footer))?;
            left_bytes = left_bytes.saturating_sub(footer.metadata.memory_size() as u64);
            footers.extend((left_bytes > 0).then_some(footer));
        }

        let (mut info, mut parts) = self.describe_plan(&new, meter).await?;
        while let Some(part) = parts.try_next().await? {
            info.extend(part);
        }
        let parsed = TableSnapshot::read(&plan.request.url, info).map_err(|e| Error::internal(e.strip_backtrace()))?;
        let mut footers = footers.into_iter();
        let mut described = new.objects.iter().zip(parsed.objects()).map(|(plan, (object, statistics))| {
            Arc::new(DescribedObject::new(plan, Arc::clone(object), Arc::clone(statistics), footers.next()))
        });
        let objects: Option<Vec<_>> = known.into_iter().map(|known| known.or_else(|| described.next())).collect();
        drop(described);
        let objects = objects.ok_or_else(|| Error::internal(format!("{}: an object was not described", plan.request.url)))?;
        TableDescription::new(plan, objects, parsed)
    }
}
