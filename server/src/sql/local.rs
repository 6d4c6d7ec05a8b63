//! The cache as the tables of one statement see it: in this process, without a network and without an encoding.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use arrow::array::RecordBatch;
use arrow::datatypes::Fields;
use flightcache_datafusion::{Cache, SharedScanStats, schema};
use flightcache_proto::action::{Bounds, TableInfo, TablePart};
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, ScanStats, Share, Ticket};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::error::with_kind_in_text;
use crate::access::Caller;
use crate::catalog::{Described, OpenTable, Purpose};
use crate::engine::Engine;
use crate::scan::{Batch, ReadAt};
use crate::telemetry::meter::ScanMeter;

/// Rows that operators are given at a time.
const SLICE_ROWS: usize = 8_192;

/// What one statement reads. Each URL is looked up once, and URLs that overlap have to agree: all mentions of an object are of one
/// version.
#[derive(Clone)]
pub(super) struct LocalCache {
    engine: Arc<Engine>,
    caller: Caller,
    /// Where reading, decoding and filtering go on: not on the threads that operators keep busy.
    io: Handle,
    /// What all of it takes.
    meter: Arc<ScanMeter>,
    looked_up: Arc<Mutex<TableLookups>>,
    /// Any so many rows of a table answer the statement.
    limit: Option<u64>,
}

#[derive(Default)]
struct TableLookups {
    open: HashMap<String, Arc<OpenTable>>,
    /// The tables that were described with all their objects.
    tables: HashMap<String, TableInfo>,
    /// The columns of tables whose schema alone was described.
    columns: HashMap<String, Option<Fields>>,
    /// The version of each object that was described.
    versions: HashMap<String, Option<String>>,
}

impl LocalCache {
    pub(super) fn new(engine: Arc<Engine>, caller: Caller, io: Handle, meter: Arc<ScanMeter>) -> Self {
        Self { engine, caller, io, meter, looked_up: Arc::default(), limit: None }
    }

    pub(super) fn with_limit(self, limit: Option<u64>) -> Self {
        Self { limit, ..self }
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Forgets what was looked up, some of which turned out overwritten; the next statement asks the store.
    pub(super) fn invalidate(&self) {
        let looked_up = std::mem::take(&mut *self.looked_up());
        self.engine.catalog().invalidate_objects(looked_up.versions.keys().map(String::as_str));
    }

    /// Fails with `Changed` if a scan would find that out only after rows have left. See [`Engine::confirm`].
    pub(super) async fn confirm(&self, scan: ScanRequest, may_skip: bool, since: tokio::time::Instant) -> Result<()> {
        let cache = self.clone();
        self.at_io(async move {
            let open = cache.open(&scan.url).await?;
            if open.table().is_versioned() {
                return Ok(());
            }
            // What is wrong with the scan is for the scan itself to report.
            let Ok(plan) = cache.engine.catalog().plan_table(&open, &Ticket::Scan(scan), Purpose::Describe).await else {
                return Ok(());
            };
            if plan.row_groups().nth(1).is_none() {
                Ok(())
            } else {
                cache.engine.confirm(&plan, may_skip, since, &cache.meter).await
            }
        })
        .await
    }

    /// The metadata of the files of a table that was described.
    pub(super) fn file_metadata(&self, url: &str) -> Option<HashMap<String, String>> {
        Some(schema::read_with_header(&self.looked_up().tables.get(url)?.schema).ok()?.1.metadata)
    }

    async fn at_io<T: Send + 'static>(&self, work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        AbortOnDropHandle::new(self.io.spawn(work)).await.unwrap_or_else(|_| Err(Error::internal("planning panicked")))
    }

    async fn open(&self, url: &str) -> Result<Arc<OpenTable>> {
        if let Some(open) = self.looked_up().open.get(url) {
            return Ok(Arc::clone(open));
        }
        let open = Arc::new(self.engine.catalog().open_table(url, &self.caller, &self.meter).await?);
        let mut looked_up = self.looked_up();
        // A name and a URL may stand for the same table.
        let open = Arc::clone(looked_up.open.entry(open.table().definition().to_string()).or_insert(open));
        Ok(Arc::clone(looked_up.open.entry(url.to_owned()).or_insert(open)))
    }

    fn described(&self, url: &str, part: Option<TablePart>) -> BoxFuture<'static, Result<TableInfo>> {
        let (cache, url) = (self.clone(), url.to_owned());
        async move {
            if let Some(table) = cache.looked_up().tables.get(&url) {
                return Ok(table.clone());
            }
            let opening = (cache.clone(), url.clone());
            let open = cache.at_io(async move { opening.0.open(&opening.1).await }).await?;
            let what = Described::of(part, cache.limit, &open);
            let is_whole = matches!(what, Described::Objects(_));
            let is_schema = matches!(what, Described::Schema);
            let mut table = cache.describe(&url, what).await?;
            let columns = |table: &TableInfo| schema::read(&table.schema).ok().map(|schema| schema.fields);
            if is_schema {
                cache.looked_up().columns.insert(url.clone(), columns(&table));
            } else if is_whole && cache.limit.is_some() {
                // The statement was planned with the columns of all files, which the first files may lack or have in narrower types.
                let planned = cache.looked_up().columns.get(&url).cloned();
                if planned.is_some_and(|planned| planned != columns(&table)) {
                    table = cache.describe(&url, Described::Objects(None)).await?;
                }
            }
            if is_whole { cache.keep(url, table) } else { cache.check_versions(&table).map(|()| table) }
        }
        .boxed()
    }

    async fn describe(&self, url: &str, what: Described) -> Result<TableInfo> {
        let (cache, url) = (self.clone(), url.to_owned());
        self.at_io(async move {
            let (mut table, mut more) = cache.engine.catalog().describe(&*cache.open(&url).await?, what, &cache.meter).await?;
            while let Some(more) = more.try_next().await? {
                table.extend(more);
            }
            Ok(table)
        })
        .await
    }

    /// Takes a table up, unless another mention was first: then that one's version is the one.
    fn keep(&self, url: String, table: TableInfo) -> Result<TableInfo> {
        if let Some(kept) = self.looked_up().tables.get(&url) {
            return Ok(kept.clone());
        }
        self.check_versions(&table)?;
        Ok(self.looked_up().tables.entry(url).or_insert(table).clone())
    }

    /// Fails if another table of the statement has one of these objects in another version.
    fn check_versions(&self, table: &TableInfo) -> Result<()> {
        let mut looked_up = self.looked_up();
        for object in &table.objects {
            let known = looked_up.versions.entry(object.url.clone()).or_insert_with(|| object.version.clone());
            if *known != object.version {
                let message = format!("{}: overwritten while the statement was planned", object.url);
                drop(looked_up);
                self.invalidate();
                return Err(Error::new(ErrorKind::Changed, message));
            }
        }
        Ok(())
    }

    fn looked_up(&self) -> MutexGuard<'_, TableLookups> {
        self.looked_up.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for LocalCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalCache")
    }
}

impl Cache for LocalCache {
    fn table(&self, url: &str) -> BoxFuture<'static, Result<TableInfo>> {
        self.described(url, None)
    }

    fn table_part(&self, url: &str, part: TablePart) -> BoxFuture<'static, Result<TableInfo>> {
        self.described(url, Some(part))
    }

    fn bounds(&self, url: &str, column: &str) -> BoxFuture<'static, Result<Bounds>> {
        let (cache, url, column) = (self.clone(), url.to_owned(), column.to_owned());
        let asking = self.clone();
        async move { cache.at_io(async move { asking.engine.catalog().bounds(&url, &column, &asking.caller).await }).await }
            .boxed()
    }

    fn read(&self, share: Share, figures: SharedScanStats) -> BoxStream<'static, Result<RecordBatch>> {
        let (engine, caller) = (Arc::clone(&self.engine), self.caller.clone());
        let part = Arc::new(self.meter.part());
        let mut counted = ReadMeter { meter: part, whole: Arc::clone(&self.meter), told: ScanStats::default() };
        let batches = async_stream::try_stream! {
            let meter = Arc::clone(&counted.meter);
            let plan = engine.catalog().plan(&Ticket::Share(share), &caller, &meter).await?;
            figures.set(counted.tell());
            let mut batches = std::pin::pin!(engine.scanner().execute(plan, meter, ReadAt::Owners));
            while let Some(batch) = batches.next().await {
                // What a batch shows stays accounted until the next is asked for; operators that keep it account for it themselves.
                let Batch { rows, held: _held } = batch?;
                figures.set(counted.tell());
                // Few rows at a time stay in the processor's caches from one operator to the next.
                for start in (0..rows.num_rows()).step_by(SLICE_ROWS) {
                    yield rows.slice(start, SLICE_ROWS.min(rows.num_rows() - start));
                }
            }
            figures.set(counted.tell());
        };
        let batches = batches.map(|batch: Result<RecordBatch>| batch.map_err(with_kind_in_text));
        RuntimeStream { runtime: self.io.clone(), stream: batches.boxed() }.boxed()
    }
}

/// Adds a read's figures to its statement's as it goes on, and when it ends, however it does.
struct ReadMeter {
    meter: Arc<ScanMeter>,
    whole: Arc<ScanMeter>,
    /// What was added.
    told: ScanStats,
}

impl ReadMeter {
    fn tell(&mut self) -> ScanStats {
        let now = self.meter.snapshot();
        self.whole.add_since(&now, &std::mem::replace(&mut self.told, now));
        now
    }
}

impl Drop for ReadMeter {
    fn drop(&mut self) {
        self.tell();
    }
}

/// A stream whose tasks are started on a given runtime, whoever polls it.
struct RuntimeStream<T> {
    runtime: Handle,
    stream: BoxStream<'static, T>,
}

impl<T> Stream for RuntimeStream<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let this = &mut *self;
        let _entered = this.runtime.enter();
        this.stream.poll_next_unpin(cx)
    }
}

#[cfg(test)]
mod tests {
    use flightcache_proto::action::TableObject;
    use flightcache_proto::{Node, SlotMap};

    use super::*;
    use crate::cluster::Cluster;
    use crate::object::SourceRegistry;
    use crate::settings::Settings;
    use crate::telemetry::metrics::Metrics;

    #[tokio::test]
    async fn urls_that_overlap_have_to_agree() {
        let map = SlotMap::single(1, Node::default());
        let metrics = Arc::new(Metrics::new().unwrap());
        let cluster = Arc::new(Cluster::fixed(map));
        let engine = Engine::new(&Settings::default().engine(), SourceRegistry::default(), metrics, cluster, None).unwrap();
        let cache = LocalCache::new(engine, Caller::everybody(), Handle::current(), Arc::default());
        let table = |version: &str| TableInfo {
            objects: vec![TableObject { url: "s3://lake/a".into(), version: Some(version.into()), ..TableObject::default() }],
            ..TableInfo::default()
        };
        cache.keep("s3://lake/a".into(), table("1")).unwrap();
        cache.keep("s3://lake/".into(), table("1")).unwrap();
        let kept = cache.keep("s3://lake/".into(), table("2")).unwrap();
        assert_eq!(kept, table("1"), "what was looked up first is the one");
        let error = cache.keep("s3://lake/*".into(), table("2")).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Changed, "{error}");
        cache.keep("s3://lake/*".into(), table("2")).unwrap();
    }
}
