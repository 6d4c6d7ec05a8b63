//! A table as the server's own SQL sees it: objects and statistics, parsed for the planner, and what its scans are planned from.
//!
//! A statement names the row groups that it reads in shares, as any client does. Those shares are planned from the statement's description.
//! Its rights and versions were checked when the description was looked up, so no footer is looked up again.

use std::collections::HashMap;
use std::hash::Hash as _;
use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, Statistics};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::TableSnapshot;
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_proto::action::TableObject;
use flightcache_proto::{Error, ObjectShare, Result, ScanRequest, Share, Ticket};
use flightcache_table::{ColumnSource, FOOTERS_AT_A_TIME};
use futures::{StreamExt as _, TryStreamExt as _};
use xxhash_rust::xxh3::Xxh3Default;

use super::super::Catalog;
use super::super::candidates::{FileCandidates, FileFacts};
use super::super::footer::Footer;
use super::super::plan_cache::plan_bytes;
use super::{ObjectPlan, Purpose, ScanPlan};

/// Estimated bytes of a described object, apart from its URL, row groups and columns.
const OBJECT_BYTES: usize = 512;
/// And of the statistics that filters read of a few of its columns, apart from those of each row group.
const FACTS_BYTES: usize = 4 << 10;

/// Some or all objects of one snapshot.
pub struct TableDescription {
    pub(super) plan: Arc<ScanPlan>,
    /// One for each object of the plan.
    pub(super) objects: Vec<Arc<DescribedObject>>,
    /// Indexes into `objects`, by URL.
    positions: HashMap<Arc<str>, usize>,
    snapshot: TableSnapshot,
    fingerprint: Option<u128>,
}

/// One object. Descriptions of later snapshots share it while the object stays as it is.
pub(super) struct DescribedObject {
    pub(super) plan: ObjectPlan,
    object: Arc<TableObject>,
    statistics: Arc<Statistics>,
    /// Held so that it need not be parsed again. `None` in tables with too many.
    footer: Option<Arc<Footer>>,
    /// What filters have read of a footer that is held.
    facts: Option<FileFacts>,
    pub(super) weight_bytes: u64,
}

impl DescribedObject {
    pub(super) fn new(
        plan: &ObjectPlan,
        object: Arc<TableObject>,
        statistics: Arc<Statistics>,
        footer: Option<Arc<Footer>>,
    ) -> Self {
        let column_bytes = |column: &ColumnStatistics| {
            let bounds = [&column.min_value, &column.max_value].into_iter().filter_map(Precision::get_value);
            size_of::<ColumnStatistics>() + bounds.map(|value| value.size() - size_of_val(value)).sum::<usize>()
        };
        let bytes = OBJECT_BYTES
            + object.url.len()
            + 24 * object.row_groups.len()
            + footer.as_ref().map_or(0, |_| FACTS_BYTES + 64 * object.row_groups.len())
            + statistics.column_statistics.iter().map(column_bytes).sum::<usize>()
            + footer.as_ref().map_or_else(|| plan.footer.held_bytes(), |footer| footer.metadata.memory_size())
            + plan.deleted.as_ref().map_or(0, |deleted| deleted.weight_bytes());
        let plan = ObjectPlan { row_groups: Vec::new(), ..plan.clone() };
        let facts = footer.is_some().then(|| FileFacts::new(statistics.column_statistics.len()));
        Self { plan, object, statistics, footer, facts, weight_bytes: bytes as u64 }
    }

    /// Whether it describes this object of a table with the same schema.
    pub(super) fn describes(&self, other: &ObjectPlan) -> bool {
        let is_same_source = |(a, b): (&ColumnSource, &ColumnSource)| match (a, b) {
            (ColumnSource::File(a), ColumnSource::File(b)) | (ColumnSource::Converted(a, _), ColumnSource::Converted(b, _)) => {
                a == b
            }
            (ColumnSource::Constant(a), ColumnSource::Constant(b)) => a == b,
            (ColumnSource::Unreadable(..), ColumnSource::Unreadable(..)) => true,
            _ => false,
        };
        let own = &self.plan;
        own.footer.id.is_some()
            && own.footer.id == other.footer.id
            && own.deleted.as_ref().map(Arc::as_ptr) == other.deleted.as_ref().map(Arc::as_ptr)
            && own.columns.iter().zip(other.columns.iter()).take(self.statistics.column_statistics.len()).all(is_same_source)
    }
}

impl TableDescription {
    /// `header` is the table without its objects.
    pub(super) fn new(plan: Arc<ScanPlan>, objects: Vec<Arc<DescribedObject>>, header: TableSnapshot) -> Result<Self> {
        let parsed = objects.iter().map(|object| (Arc::clone(&object.object), Arc::clone(&object.statistics)));
        let snapshot = header.with_objects(parsed).map_err(|e| Error::internal(e.strip_backtrace()))?;
        let positions = plan.objects.iter().enumerate().map(|(at, object)| (object.footer.object.shared_url(), at)).collect();
        Ok(Self { fingerprint: fingerprint(&plan), plan, objects, positions, snapshot })
    }

    /// What the planner is told.
    pub fn snapshot(&self) -> &TableSnapshot {
        &self.snapshot
    }

    /// With the metadata that its files have in common.
    pub fn table_schema(&self) -> &SchemaRef {
        &self.plan.snapshot.schema
    }

    /// A hash of the snapshot, its schema and the versions of its objects. `None` if an object has no version.
    pub fn fingerprint(&self) -> Option<u128> {
        self.fingerprint
    }

    #[doc(hidden)]
    pub fn has_mixed_types(&self) -> bool {
        !self.plan.snapshot.mixed_types.is_empty()
    }

    /// Warns a request of the columns that it uses and whose files disagree on their type.
    #[doc(hidden)]
    pub fn warn_of_mixed_types(&self, is_used: &dyn Fn(&str) -> bool, meter: &ScanMeter) {
        self.plan.warn_of_mixed_types(is_used, meter);
    }

    pub fn urls(&self) -> impl Iterator<Item = &Arc<str>> {
        self.positions.keys()
    }

    /// The URL of an object that both have, in different versions.
    pub fn disagreement<'a>(&'a self, other: &Self) -> Option<&'a str> {
        let differs = |own: &&TableObject| other.object(&own.url).is_some_and(|other| other.object.version != own.version);
        self.objects.iter().map(|described| &*described.object).find(differs).map(|object| object.url.as_str())
    }

    /// Whether a share is of this snapshot, and names row groups of its objects only.
    pub fn covers(&self, share: &Share) -> bool {
        let is_of_snapshot = match &share.schema {
            Some(schema) => schema == self.plan.ticket_schema(),
            None => self.plan.snapshot.is_one_object,
        };
        is_of_snapshot && share.objects.iter().all(|object| self.position_of(object).is_some())
    }

    /// Its own bytes, without those of its objects.
    pub(super) fn own_bytes(&self) -> u64 {
        (plan_bytes(&self.plan) + 64 * self.objects.len() + 2 * self.plan.ticket_schema().len()) as u64
    }

    pub(super) fn object(&self, url: &str) -> Option<&Arc<DescribedObject>> {
        self.positions.get(url).map(|&at| &self.objects[at])
    }

    fn position_of(&self, share: &ObjectShare) -> Option<usize> {
        let at = *self.positions.get(share.url.as_str())?;
        let object = &self.objects[at].object;
        let has_row_groups = share.row_groups.as_ref()?.iter().all(|&group| (group as usize) < object.row_groups.len());
        (has_row_groups && object.version == share.version).then_some(at)
    }
}

pub(super) fn fingerprint(plan: &ScanPlan) -> Option<u128> {
    let mut hasher = Xxh3Default::new();
    plan.ticket_schema().hash(&mut hasher);
    for object in &plan.objects {
        object.footer.id.as_ref()?.hash(&mut hasher);
    }
    Some(hasher.digest128())
}

impl Catalog {
    /// Binds a request to a described table, once for all shares with the same columns, predicate and aggregation. The plan has no objects.
    pub fn bind_to(&self, table: &TableDescription, request: ScanRequest) -> Result<ScanPlan> {
        self.bind_typed(table, request, None)
    }

    /// The same for a request that may have a stand-in for its predicate.
    #[doc(hidden)]
    pub fn bind_typed(
        &self,
        table: &TableDescription,
        scan: ScanRequest,
        typed: Option<Arc<TypedPredicate>>,
    ) -> Result<ScanPlan> {
        let asked_at_us = chrono::Utc::now().timestamp_micros();
        self.bind(&Ticket::Scan(scan), typed, Purpose::Read, Arc::clone(&table.plan.snapshot), asked_at_us)
    }

    /// Plans a share that the table [covers](TableDescription::covers). `bound` is from [`Catalog::bind_to`]. The plan holds the
    /// footers, so the share should be of few objects.
    pub async fn plan_described(
        self: &Arc<Self>,
        table: &TableDescription,
        bound: &ScanPlan,
        share: Share,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        let started = std::time::Instant::now();
        let mut files = Vec::with_capacity(share.objects.len());
        for share in share.objects {
            let at = table.position_of(&share).ok_or_else(|| Error::internal(format!("{}: it was not described", share.url)))?;
            let planned = &table.plan.objects[at];
            let opened = match &table.objects[at].footer {
                Some(held) => Arc::clone(held),
                None => self.open(&planned.footer, meter).await.map_err(|error| self.invalidate_after(error, &planned.footer))?,
            };
            let mut row_groups = share.row_groups.unwrap_or_default();
            row_groups.retain(|&group| opened.row_group_rows(group) > 0);
            let columns = bound.with_fields(Arc::clone(&planned.columns), &opened);
            files.push((planned, &*table.objects[at], opened, row_groups, columns));
        }
        let candidates = files.iter().map(|(_, described, opened, row_groups, columns)| FileCandidates {
            footer: opened,
            row_groups,
            sources: columns,
            cached: described.facts.as_ref(),
        });
        let kept = bound.prune(&candidates.collect::<Vec<_>>());
        // Files that have Bloom filters may have to read them, so they go side by side.
        let mut objects = Vec::with_capacity(files.len());
        for ((planned, _, opened, row_groups, columns), kept) in files.into_iter().zip(kept) {
            objects.push(async move {
                let mut object = ObjectPlan {
                    footer: planned.footer.holding(&opened),
                    columns,
                    deleted: planned.deleted.clone(),
                    row_groups: Vec::new(),
                    pruned: 0,
                    whole: false,
                };
                let kept = self.finish_pruning(bound, &mut object, &opened, row_groups.len(), kept, meter).await?;
                object.set_row_groups(bound, &opened, kept);
                Ok::<_, Error>(object)
            });
        }
        let objects = futures::stream::iter(objects).buffered(FOOTERS_AT_A_TIME).try_collect().await?;
        let mut plan = ScanPlan { request: share.scan, versions: table.plan.versions, ..bound.of_objects(objects) };
        plan.stop_at_limit();
        plan.check_columns()?;
        self.count_plan(&plan, started, meter);
        Ok(Arc::new(plan))
    }
}
