//! The in-process `Cache` through which one statement reads its tables, without a network hop or serialisation.

use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::DataFusionError;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::{RawStats, ScanMeter};
use flightcache_datafusion::error::{from_datafusion, labelled};
use flightcache_datafusion::output_size::ScanHistory;
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_datafusion::statistics::{ColumnArrays, StatisticsSource};
use flightcache_datafusion::top::Top;
use flightcache_datafusion::{Cache, SharedScanStats, TableSnapshot, schema};
use flightcache_engine::describe::Described;
use flightcache_engine::describe::OpenTable;
use flightcache_engine::describe::TableDescription;
use flightcache_engine::describe::{FileFilter, NeededFiles};
use flightcache_engine::engine::Engine;
use flightcache_engine::plan::{Purpose, ScanPlan};
use flightcache_engine::scan::{Batch, ReadAt};
use flightcache_proto::action::{Bounds, TableInfo, TableObject, TablePart};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Share, Ticket};
use flightcache_table::TableDefinition;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::external_catalogs::ExternalCatalogs;
use super::files::{FileChoice, Need, OpenFiles};
use super::lookups::TableLookups;
use super::snapshots::Snapshots;

/// Maximum number of rows in a batch that is passed to operators.
const SLICE_ROWS: usize = 8_192;

/// One statement's view of the cache. Each URL is looked up once, and overlapping URLs must agree, so the statement sees one
/// version of each object.
#[derive(Clone)]
pub(crate) struct LocalCache {
    engine: Arc<Engine>,
    caller: Caller,
    /// The runtime for reading, decoding and filtering, which is separate from the threads that operators keep busy.
    io: Handle,
    /// Collects the statistics of all reads of the statement.
    meter: Arc<ScanMeter>,
    /// The tables that the statement has looked up. The lock guards map operations and comparisons of versions only.
    lookups: Arc<Mutex<TableLookups>>,
    files: Arc<OpenFiles>,
    /// When the statement arrived. The age of cached table metadata is measured at this time.
    arrived_at: Instant,
    /// A serialized table definition that pins the snapshot to read. It is set if the statement has a single table and must read
    /// a specific snapshot instead of the newest.
    pinned: Option<Arc<str>>,
}

impl LocalCache {
    pub(crate) fn new(engine: Arc<Engine>, caller: Caller, io: Handle, meter: Arc<ScanMeter>) -> Self {
        Self {
            engine,
            caller,
            io,
            meter,
            lookups: Arc::default(),
            files: Arc::default(),
            arrived_at: Instant::now(),
            pinned: None,
        }
    }

    pub(crate) fn opening_at(self, arrived_at: Instant, pinned: Option<&str>) -> Self {
        Self { arrived_at, pinned: pinned.map(Arc::from), ..self }
    }

    /// Returns a copy that selects the files of each table by `choice`. The copy keeps the open tables, but not the file
    /// metadata that was loaded for them.
    pub(crate) fn with_files(&self, choice: FileChoice) -> Self {
        let lookups = Arc::new(Mutex::new(self.lookups().only_open()));
        Self { lookups, files: Arc::new(OpenFiles::new(choice)), ..self.clone() }
    }

    pub(crate) fn files(&self) -> &OpenFiles {
        &self.files
    }

    pub(crate) fn tables(&self) -> &flightcache_table::Tables {
        self.engine.tables()
    }

    pub(super) fn external_catalogs(&self) -> ExternalCatalogs {
        ExternalCatalogs::new(Arc::clone(&self.engine), self.caller.clone(), self.io.clone(), self.arrived_at)
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    pub(crate) fn meter(&self) -> &Arc<ScanMeter> {
        &self.meter
    }

    /// Returns a cache for the same statement with another caller's rights. The new cache shares no look-ups, because access to a
    /// table is not checked again after its look-up.
    ///
    /// The new cache opens all files of its tables. Otherwise the column types of a view could leak information about partitions
    /// that the view hides from its reader.
    pub(crate) fn for_caller(&self, caller: Caller) -> Self {
        Self { caller, lookups: Arc::default(), files: Arc::default(), pinned: None, ..self.clone() }
    }

    pub(crate) fn lookups(&self) -> MutexGuard<'_, TableLookups> {
        self.lookups.lock()
    }

    /// Invalidates all objects that the statement has looked up, after one of them turned out to be overwritten. The next
    /// statement revalidates them with the store.
    pub(crate) fn invalidate(&self) {
        let lookups = std::mem::take(&mut *self.lookups());
        flightcache_guard::exempt(|| self.engine.footers.invalidate_urls(&lookups.object_urls().map(|url| &**url).collect()));
    }

    /// Checks before a scan that its files have not been overwritten, and fails with `Changed` if they have. Without this check,
    /// the scan might detect an overwrite only after it has sent rows. See `ReadPath::confirm`.
    pub(crate) async fn confirm(
        &self,
        scan: ScanRequest,
        objects: &[Arc<TableObject>],
        may_skip: bool,
        since: Instant,
    ) -> Result<()> {
        self.at_io(async {
            let open = self.open(&scan.url).await?;
            let row_groups = objects.iter().flat_map(|object| &object.row_groups);
            // A transaction keeps its state of a DuckLake, whatever the catalog says now.
            let tables = self.tables();
            let may_be_replaced =
                Snapshots::of(&self.caller).is_none() && tables.is_unconfirmed(open.table().definition(), since);
            if open.table().is_versioned() && !may_be_replaced || row_groups.take(2).count() < 2 {
                return Ok(());
            }
            let Some(table) = self.lookups().with_objects(&scan.url, objects) else { return Ok(()) };
            let plan = match self.engine.planner().to_confirm(&open, &table, scan, objects, since).await {
                Err(error) if error.kind == ErrorKind::Changed => return Err(error),
                // Any other error is left for the scan itself to report.
                Err(_) => return Ok(()),
                Ok(plan) => plan,
            };
            if plan.row_groups().nth(1).is_none() {
                Ok(())
            } else {
                self.engine.parts.confirm(&plan, may_skip, since, &self.meter).await
            }
        })
        .await
    }

    /// Polls `work` in the current task, within the context of the I/O runtime. A hop to another thread would usually cost more
    /// than the work. See [`poll_at`].
    pub(crate) async fn at_io<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        std::future::poll_fn(|cx| poll_at(&self.io, || work.as_mut().poll(cx))).await
    }

    /// Corrects the partition column types of a large directory, which were inferred from a sample, if a file in `read` has
    /// values that do not fit. Returns whether the types changed.
    pub(crate) async fn fit_key_types(&self, open: &OpenTable, read: &NeededFiles) -> Result<bool> {
        self.at_io(open.fit_key_types(read)).await
    }

    pub(crate) async fn open(&self, url: &str) -> Result<Arc<OpenTable>> {
        if let Some(open) = self.lookups().open(url) {
            return Ok(open);
        }
        let text = self.pinned.as_deref().unwrap_or(url);
        // Always require the latest state of a scratch dataset, because checking it needs no I/O.
        let arrived_at = if text.contains(SCRATCH_ROOT) { Instant::now() } else { self.arrived_at };
        let opener = &self.engine.opener;
        let open = match Snapshots::of(&self.caller) {
            Some(snapshots) => self.at_io(snapshots.open(opener, text, arrived_at, &self.caller, &self.meter).boxed()).await?,
            None => self.at_io(opener.open_table(text, arrived_at, &self.caller, &self.meter)).await?,
        };
        Ok(self.lookups().add_open(url, open))
    }

    async fn describe(&self, url: &str, part: TablePart) -> Result<TableSnapshot> {
        if let Some(table) = self.lookups().whole(url) {
            return Ok(self.snapshot_of(table));
        }
        let open = self.open(url).await?;
        let describer = &self.engine.describer;
        let unreadable = |error: DataFusionError| Error::internal(error.strip_backtrace());
        let need = self.files.need(url, &open);
        let definition = open.table().definition();
        // If a table has options, the planner requests only its schema, because the options may declare the columns. A
        // `full_schema` table without declared columns gets its schema from all its files, though. For such a table, try to
        // load the metadata of all files now.
        let is_like_url =
            part == TablePart::Schema && definition.full_schema && !definition.is_declared() && !open.table().is_versioned();
        let whole =
            if is_like_url { describer.description(&open, Described::Objects(None), &self.meter).await.ok() } else { None };
        let (table, is_whole) = match (&need, part) {
            _ if let Some(whole) = whole => (whole, true),
            (Need::Files(NeededFiles::All), part) => match Described::of_part(Some(part), &open).await? {
                Described::Schema => {
                    let info = self.info(&open, Described::Schema).await?;
                    self.lookups().add_schema(url, &info.schema);
                    let table = TableSnapshot::read(url, info).map_err(unreadable)?;
                    let partitions = open.table().listed_partitions().filter(|_| definition.is_declared());
                    return Ok(if let Some(partitions) = partitions { table.partitioned_by(partitions) } else { table });
                }
                what => (describer.description(&open, what.clone(), &self.meter).await?, matches!(what, Described::Objects(_))),
            },
            (Need::Files(needed), _) => (describer.describe_needed(&open, needed, &self.meter).await?, true),
            (Need::PerScan, TablePart::Scan { predicate, .. }) => {
                let table = describer.describe_needed(&open, &matching(predicate), &self.meter).await?;
                if self.lookups().has_other_columns(url, table.table_schema()) {
                    self.files.ask_for_all();
                }
                (table, false)
            }
            (Need::PerScan, _) => (describer.describe_needed(&open, &NeededFiles::NONE, &self.meter).await?, false),
        };
        if let Some(table) = self.files.with_stand_ins(url, table.table_schema()).filter(|_| need != Need::ALL) {
            return table.map_err(unreadable);
        }
        self.add_description(url, table, is_whole)
    }

    async fn describe_first(&self, url: &str, rows: u64) -> Result<TableSnapshot> {
        let open = self.open(url).await?;
        self.add_description(
            url,
            self.engine.describer.description(&open, Described::Objects(Some(rows)), &self.meter).await?,
            false,
        )
    }

    fn add_description(&self, url: &str, table: Arc<TableDescription>, is_whole: bool) -> Result<TableSnapshot> {
        let added = self.lookups().add_description(url, table, is_whole);
        let table = added.map_err(|object| {
            self.invalidate();
            Error::new(ErrorKind::Changed, format!("{object}: overwritten while the statement was planned"))
        })?;
        Ok(self.snapshot_of(&table))
    }

    fn snapshot_of(&self, table: &Arc<TableDescription>) -> TableSnapshot {
        let source = LocalStatistics { cache: self.clone(), table: Arc::clone(table) };
        table.snapshot().clone().with_statistics_from(Arc::new(source))
    }

    async fn info(&self, open: &OpenTable, what: Described) -> Result<TableInfo> {
        let (mut table, mut more) = self.engine.describer.describe(open, what, &self.meter).await?;
        while let Some(more) = more.try_next().await? {
            table.extend(more);
        }
        Ok(table)
    }

    /// Plans the scan of the row groups in `share`, using the table metadata that the statement has already loaded. If the
    /// statement was planned on another node, there is no such metadata, and the scan is planned like a client's Flight ticket.
    async fn plan(&self, share: Share, typed: Option<TypedPredicate>, meter: &Arc<ScanMeter>) -> Result<Arc<ScanPlan>> {
        let planner = self.engine.planner();
        let Some(table) = self.lookups().covering(&share) else {
            let scan = TypedPredicate::encode_into(typed.as_ref(), ScanRequest { url: ticket_url(&share)?, ..share.scan });
            return planner.plan(Purpose::Read, &Ticket::Share(Share { scan, ..share }), &self.caller, meter).await;
        };
        let bound = self.bound(&table, &share.scan, typed)?;
        planner.of_part(&table, &bound, share, meter).await
    }

    fn bound(
        &self,
        table: &Arc<TableDescription>,
        request: &ScanRequest,
        typed: Option<TypedPredicate>,
    ) -> Result<Arc<ScanPlan>> {
        if let Some(bound) = self.lookups().bound(table, request, typed.as_ref()) {
            return Ok(bound);
        }
        let bound = Arc::new(self.engine.planner().bind_to(table, request.clone(), typed.map(Arc::new))?);
        // Several partitions may build this scan plan concurrently. All of them use the plan that was cached first, so that the
        // statement's filter is recorded only once.
        let mut lookups = self.lookups();
        Ok(lookups.bound(table, request, bound.typed_predicate()).unwrap_or_else(|| {
            lookups.add_bound(table, &bound);
            bound
        }))
    }
}

/// Runs `poll` so that the loads which it starts run on the runtime `io`. The poll is exempt from the statement's resource
/// limits, because it changes caches that all requests share.
fn poll_at<T>(io: &Handle, poll: impl FnOnce() -> T) -> T {
    let _entered = io.enter();
    flightcache_guard::exempt(poll)
}

/// Returns the URL for a ticket of `share`. A request for several objects names their table as the statement did, perhaps with
/// options, whereas a ticket has the table's plain URL.
fn ticket_url(share: &Share) -> Result<String> {
    if share.objects.iter().all(|object| object.url == share.scan.url) {
        return Ok(share.scan.url.clone());
    }
    let pinned = share.schema.as_deref().and_then(|schema| schema::read_with_header(schema).ok()?.0.pinned);
    Ok(TableDefinition::parse(pinned.as_deref().unwrap_or(&share.scan.url))?.url().to_owned())
}

fn matching(predicate: Option<Vec<u8>>) -> NeededFiles {
    predicate.map_or(NeededFiles::All, |predicate| NeededFiles::Matching([FileFilter::Predicate(predicate)].into()))
}

impl std::fmt::Debug for LocalCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalCache")
    }
}

/// Loads the statistics of a table whose files are already known.
struct LocalStatistics {
    cache: LocalCache,
    table: Arc<TableDescription>,
}

impl std::fmt::Debug for LocalStatistics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalStatistics")
    }
}

impl StatisticsSource for LocalStatistics {
    fn columns<'a>(&'a self, columns: &'a [usize]) -> BoxFuture<'a, Result<Vec<Arc<ColumnArrays>>>> {
        let Self { cache, table } = self;
        cache.at_io(cache.engine.describer.column_statistics(table, columns, &cache.meter)).boxed()
    }
}

impl Cache for LocalCache {
    fn table(&self, url: &str) -> BoxFuture<'static, Result<TableInfo>> {
        let cache = self.clone();
        let url = url.to_owned();
        async move { cache.at_io(async { cache.info(&*cache.open(&url).await?, Described::Objects(None)).await }).await }.boxed()
    }

    fn snapshot(&self, url: &str, part: &TablePart) -> Option<BoxFuture<'static, Result<TableSnapshot>>> {
        let cache = self.clone();
        let url = url.to_owned();
        let part = part.clone();
        Some(async move { cache.at_io(cache.describe(&url, part)).await }.boxed())
    }

    fn preview(&self, url: &str, rows: u64) -> Option<BoxFuture<'static, Result<TableSnapshot>>> {
        let cache = self.clone();
        let url = url.to_owned();
        Some(async move { cache.at_io(cache.describe_first(&url, rows)).await }.boxed())
    }

    fn rows_by_partition(
        &self,
        url: &str,
        columns: Vec<String>,
        predicate: Option<Vec<u8>>,
    ) -> BoxFuture<'static, Result<Option<(RecordBatch, Vec<u64>)>>> {
        let cache = self.clone();
        let url = url.to_owned();
        async move {
            let open = cache.open(&url).await?;
            cache.at_io(open.rows_by_partition(&columns, predicate)).await
        }
        .boxed()
    }

    fn is_in_process(&self) -> bool {
        self.engine.slot_map().nodes().len() <= 1
    }

    fn finds_top_rows(&self) -> bool {
        true
    }

    fn scan_history(&self) -> Option<&Arc<ScanHistory>> {
        (!self.is_in_process()).then(|| self.engine.scan_history())
    }

    fn bounds(&self, url: &str, column: &str) -> BoxFuture<'static, Result<Bounds>> {
        let cache = self.clone();
        let url = url.to_owned();
        let column = column.to_owned();
        async move { cache.at_io(cache.engine.planner().bounds(&url, &column, &cache.caller)).await }.boxed()
    }

    fn read(&self, share: Share, figures: SharedScanStats) -> BoxStream<'static, Result<RecordBatch>> {
        self.read_typed(share, None, None, figures).map_err(|error| from_datafusion(&error)).boxed()
    }

    fn read_typed(
        &self,
        share: Share,
        typed: Option<TypedPredicate>,
        top: Option<Arc<Top>>,
        figures: SharedScanStats,
    ) -> BoxStream<'static, Result<RecordBatch, DataFusionError>> {
        let cache = self.clone();
        let mut counted = ReadMeter { meter: Arc::new(self.meter.part()), added: RawStats::default() };
        let batches = async_stream::try_stream! {
            let meter = Arc::clone(&counted.meter);
            let plan = cache.plan(share, typed, &meter).await?;
            counted.show(&figures);
            let mut batches = match top {
                Some(top) => cache.engine.scanner().top_rows(plan, top, meter).boxed(),
                None => cache.engine.scanner().execute(plan, meter, ReadAt::Owners).boxed(),
            };
            while let Some(batch) = batches.next().await {
                // A batch's memory stays accounted for until the next batch is requested. An operator that keeps the batch
                // accounts for it itself.
                let Batch { rows, held: _held } = batch?;
                counted.show(&figures);
                // Small slices stay in the processor's caches from one operator to the next.
                for start in (0..rows.num_rows()).step_by(SLICE_ROWS) {
                    yield rows.slice(start, SLICE_ROWS.min(rows.num_rows() - start));
                }
            }
            counted.show(&figures);
        };
        let mut batches = batches.map(|batch: Result<RecordBatch>| batch.map_err(labelled)).boxed();
        let io = self.io.clone();
        let next = move |cx: &mut std::task::Context<'_>| {
            flightcache_guard::checkpoint();
            poll_at(&io, || batches.poll_next_unpin(cx))
        };
        futures::stream::poll_fn(next).boxed()
    }
}

/// Adds a read's statistics to those of its statement, both during the read and when the read is dropped.
struct ReadMeter {
    meter: Arc<ScanMeter>,
    added: RawStats,
}

impl ReadMeter {
    fn show(&mut self, figures: &SharedScanStats) {
        self.meter.add_to_request(&mut self.added);
        figures.set(self.meter.snapshot());
        figures.add_events(self.meter.take_events());
    }
}

impl Drop for ReadMeter {
    fn drop(&mut self) {
        self.meter.add_to_request(&mut self.added);
    }
}
