//! Opens tables for requests.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_cluster::Cluster;
use flightcache_datafusion::schema::SnapshotHeader;
use flightcache_object::{FetchLimits, UrlTarget};
use flightcache_proto::{Result, ScanRequest};
use flightcache_table::{FooterReader as _, KeptTable, Table, Tables, Wanted};
use tokio::time::Instant;

use super::files::wants_all_rows;
use super::footer_reads::FooterReads;
use super::problems::OPENING;
use super::seen_states::SeenStates;
use crate::chunks::{ChunkLoader, Store};
use crate::filter::FilterPlanner;
use crate::footers::FooterCache;

/// Opens tables, and reads their footers and delete files through the caches.
pub struct Opener {
    pub(crate) tables: Arc<Tables>,
    pub(crate) footers: Arc<FooterCache>,
    pub(crate) filters: Arc<FilterPlanner>,
    pub(crate) seen_states: SeenStates,
    pub(super) loader: Arc<ChunkLoader>,
    pub(super) limits: FetchLimits,
}

/// A table as one request sees it. All plans made from it use the same listing, and the same version of each object.
pub struct OpenTable {
    pub(super) table: Table,
    pub(super) footers: FooterReads,
}

impl OpenTable {
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the snapshot header that tickets carry, and the table's schema. Unreadable files are not an error.
    pub async fn schema(&self) -> Result<(SnapshotHeader, SchemaRef)> {
        self.table.schema(&self.footers).await.inspect_err(|error| self.footers.note_failure(error))
    }

    /// Returns the table's current state, for [`Opener::reopen_table`].
    pub async fn keep(&self) -> Result<KeptTable> {
        self.table.keep(&self.footers).await
    }

    /// See [`flightcache_table::Table::rows_by_partition`]. The filter is a `flightcache.v1.Predicate`.
    pub async fn rows_by_partition(
        &self,
        columns: &[String],
        predicate: Option<Vec<u8>>,
    ) -> Result<Option<(RecordBatch, Vec<u64>)>> {
        let request = ScanRequest { predicate, ..ScanRequest::new(self.table.definition().url()) };
        let filter = self.filter(&request, chrono::Utc::now().timestamp_micros());
        self.table.rows_by_partition(columns, request.predicate.is_some().then_some(&filter as _), &self.footers).await
    }

    pub(crate) fn meter(&self) -> &Arc<ScanMeter> {
        self.footers.meter()
    }
}

impl Opener {
    pub(crate) fn new(
        tables: &Arc<Tables>,
        footers: &Arc<FooterCache>,
        store: &Store,
        limits: &FetchLimits,
        cluster: &Arc<Cluster>,
    ) -> Arc<Self> {
        Arc::new(Self {
            tables: Arc::clone(tables),
            footers: Arc::clone(footers),
            filters: Arc::new(FilterPlanner::among(Arc::clone(cluster))),
            seen_states: SeenStates::new(),
            loader: Arc::clone(&store.loader),
            limits: limits.clone(),
        })
    }

    /// Returns the limits that all reads from object stores share.
    pub fn fetch_limits(&self) -> &FetchLimits {
        &self.limits
    }

    /// Notes that a client expects `request` to be small. If the request needs all of one remote object, the object is then fetched
    /// together with its footer. A wrong guess wastes at most 2 MiB.
    pub fn expect_small(&self, request: &ScanRequest, caller: &Caller) {
        if request.columns.is_none()
            && wants_all_rows(request)
            && let Ok(UrlTarget::Object(object)) = self.tables.sources().resolve(&request.url, caller)
            && object.source().is_remote()
        {
            self.footers.presume_small(&object);
        }
    }

    /// Opens a table, within its source's freshness bound for a request that arrived at `arrived_at`.
    pub async fn open_table(
        self: &Arc<Self>,
        table: &str,
        arrived_at: Instant,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<OpenTable> {
        let mut footers = FooterReads::new(self, meter).since(arrived_at);
        footers.asked = Some((table.to_owned(), caller.clone()));
        let table =
            self.tables.open(table, caller, &footers).await.inspect_err(|error| footers.note_failure_of(OPENING, error))?;
        footers.note_success(table.definition(), |problem| problem.subject == OPENING);
        self.tables.known().note(&table);
        table.note_snapshot(meter);
        if !meter.is_speculative() {
            self.seen_states.note(&table, arrived_at);
        }
        Ok(OpenTable { table, footers })
    }

    /// Opens a table at the snapshot that an earlier request saved.
    pub async fn reopen_table(
        self: &Arc<Self>,
        kept: Arc<KeptTable>,
        arrived_at: Instant,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<OpenTable> {
        let mut footers = FooterReads::new(self, meter).since(arrived_at);
        let table = kept.reopen(&self.tables, caller, &footers).await?;
        footers.kept = Some(kept);
        table.note_snapshot(meter);
        Ok(OpenTable { table, footers })
    }

    /// Returns the location of an Iceberg or Delta table, and the files of its snapshot that lie elsewhere.
    pub(super) async fn extent(self: &Arc<Self>, table: &str, caller: &Caller) -> Result<Vec<UrlTarget>> {
        let OpenTable { table, footers } = self.open_table(table, Instant::now(), caller, &Arc::default()).await?;
        if !table.is_versioned() {
            return Ok(Vec::new());
        }
        let snapshot = table.snapshot(Wanted::default(), &footers).await?;
        let location = snapshot.summary.map_or_default(|summary| summary.location);
        // The caller may be allowed to read a table through its catalog without having access to the table's storage location.
        let whole = self.tables.sources().resolve(&location, caller).ok();
        let mut elsewhere = snapshot.files;
        elsewhere.retain(|file| whole.is_none() || !file.object.url().starts_with(&location));
        Ok(elsewhere.into_iter().map(|file| UrlTarget::Object(file.object)).chain(whole).collect())
    }

    /// Returns URL patterns that cover all objects that a table may have. The table need not exist.
    ///
    /// Finding files outside the table's location requires opening the table. Unless `always_opens` is set, that is done only for
    /// a known Iceberg or Delta table.
    pub(crate) async fn targets_of(self: &Arc<Self>, table: &str, always_opens: bool, caller: &Caller) -> Result<Vec<UrlTarget>> {
        let (url, target) = self.tables.locate(table, caller).await?;
        let mut targets = match target {
            // The URL looks like an object, but may be a directory without its trailing slash. Match both, because the disk
            // cache may hold files of such a directory.
            UrlTarget::Object(object) => vec![UrlTarget::Many(object.as_directory()), UrlTarget::Object(object)],
            many @ UrlTarget::Many(_) => vec![many],
        };
        if always_opens || self.tables.is_versioned(&url) {
            // If the table cannot be opened, only the objects under its URL are evicted.
            let elsewhere = self.extent(table, caller).await.unwrap_or_default();
            targets.extend(
                elsewhere.into_iter().filter(|other| !matches!(other, UrlTarget::Many(location) if location.url() == url)),
            );
        }
        Ok(targets)
    }

    /// Invalidates a table's metadata, so that the next request for the table goes to the store.
    pub(crate) async fn invalidate_url(&self, table: &str, caller: &Caller) -> Result<()> {
        let (url, target) = self.tables.locate(table, caller).await?;
        self.tables.invalidate(&url);
        // The URL looks like a single object, but may be a folder without its trailing slash. Invalidate the URL only if a
        // footer in memory shows that it is an object. Otherwise the folder's files would lose their footers on disk.
        if matches!(target, UrlTarget::Object(_)) {
            self.tables.changes().record(&url, flightcache_object::Demand::Check);
            if self.footers.resident_of(&url).is_some() {
                self.footers.invalidate(&url);
            }
        }
        Ok(())
    }
}
