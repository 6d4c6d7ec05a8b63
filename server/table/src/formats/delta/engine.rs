//! The I/O engine for `delta_kernel`. It reads only the table's `_delta_log/`, through the server's sources.
//!
//! The kernel's default engine is not used, because it would fetch any URL that looks presigned, and ignore buckets. The kernel's
//! calls block, so they run on a blocking thread. If the caller is cancelled, the kernel's next read fails, which ends the call.

use std::sync::Arc;

use bytes::Bytes;
use delta_kernel::actions::{Metadata, Protocol};
use delta_kernel::engine::arrow_conversion::TryIntoKernel as _;
use delta_kernel::engine::arrow_expression::ArrowEvaluationHandler;
use delta_kernel::engine::{arrow_utils, reader_options};
use delta_kernel::history_manager::error::{LogHistoryError, NearestTimestamp};
use delta_kernel::log_segment::LogSegment;
use delta_kernel::log_segment_files::LogSegmentFiles;
use delta_kernel::schema::SchemaRef;
use delta_kernel::snapshot::SnapshotBuilder;
use delta_kernel::table_configuration::TableConfiguration;
use delta_kernel::{
    Engine, EngineData, EvaluationHandler, FileDataReadResultIterator, FileMeta, FileSlice, FilteredEngineData, JsonHandler,
    KernelError, KernelResult, KernelResultIterator, LogPath, ParquetFooter, ParquetHandler, PredicateRef, Snapshot, SnapshotRef,
    StorageHandler,
};
use flightcache_object::ListedName;
use flightcache_proto::{Error, ErrorKind, Result, thrift};
use futures::StreamExt as _;
use parking_lot::Mutex;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ParquetRecordBatchReaderBuilder};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use url::Url;

use super::listing::{CHECKPOINT, LogListing, bytes_key};
use super::paths::{self, ROOT};
use super::{FORMAT, unsupported};
use crate::formats::versioned::{DELTA_LOG, MetadataReader};

const HINT: &str = "_last_checkpoint";
const CHECKSUM_SUFFIX: &str = ".crc";
const FILES_AT_A_TIME: usize = 16;
const BATCH_ROWS: usize = 4_096;

#[derive(Clone)]
pub(super) struct LogEngine {
    pub(super) reader: MetadataReader,
    pub(super) asked_at: Instant,
    runtime: Handle,
    abandoned: CancellationToken,
    /// Whether to tell the kernel that the log has no [`HINT`], so that it lists the whole log.
    ignores_hint: bool,
    /// The current listing and the first failure. The lock is held only to read or replace a field.
    progress: Arc<Mutex<Progress>>,
}

#[derive(Default)]
struct Progress {
    listing: Option<Arc<LogListing>>,
    /// The error of the first failed read. It is kept here because the kernel would discard the error's kind.
    failure: Option<Error>,
}

impl LogEngine {
    /// Runs `work`, which calls the kernel, on a blocking thread.
    pub(super) async fn run<T: Send + 'static>(
        reader: &MetadataReader,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let abandoned = CancellationToken::new();
        let _guard = abandoned.clone().drop_guard();
        let engine = Self {
            reader: reader.clone(),
            asked_at: Instant::now(),
            runtime: Handle::current(),
            abandoned,
            ignores_hint: false,
            progress: Arc::default(),
        };
        let result = reader.parse(reader.location(), move || work(&engine)).await;
        if result.as_ref().is_err_and(|error| error.kind == ErrorKind::Corrupt) {
            // Evict the cached sidecars, because a repaired sidecar may keep its name and size.
            reader.evict(&format!("{DELTA_LOG}/_sidecars"));
        }
        result
    }

    pub(super) fn snapshot(&self, version: Option<u64>) -> Result<SnapshotRef> {
        let Some(version) = version else { return self.replay(None) };
        self.replay(Some(version)).map_err(|error| {
            let listing = self.listing();
            let has = |name: String| listing.files.iter().any(|file| file.name.starts_with(&name));
            let can_begin = has(format!("{:020}.json", 0))
                || (listing.files.iter()).any(|file| file.name.contains(CHECKPOINT) && file.name < format!("{version:020}/"));
            if error.kind != ErrorKind::Corrupt || can_begin && has(format!("{version:020}")) {
                return error;
            }
            Error::new(
                ErrorKind::NotFound,
                format!("{}: the Delta table's log no longer has version {version}", self.reader.location()),
            )
        })
    }

    fn replay(&self, version: Option<u64>) -> Result<SnapshotRef> {
        let builder = || version.into_iter().fold(Snapshot::builder_for(ROOT), SnapshotBuilder::at_version);
        let build = |engine: &Self| builder().build(engine).map_err(cause);
        let snapshot = match build(self) {
            // Retry without `_last_checkpoint`, which may name a deleted checkpoint, or a checkpoint of a dropped table.
            Err(KernelError::InvalidCheckpoint(_)) => build(&Self { ignores_hint: true, ..self.clone() }),
            built => built,
        };
        let snapshot = snapshot.map_err(|error| self.error(error))?;
        // Reject a log that has neither a checkpoint nor commit 0. `delta_kernel` would treat the oldest remaining commit as the
        // first, and silently omit the files that earlier commits added.
        let segment = snapshot.log_segment();
        let first_commit = segment.listed.ascending_commit_files.first().map(|commit| commit.version);
        if segment.checkpoint_version.is_none() && first_commit != Some(0) {
            return Err(self.error(KernelError::MissingVersion(0)));
        }
        // The kernel may have listed the log in several parts. Changes are detected in the last listing, so that must cover them.
        self.list_after(&format!("{:020}", segment.checkpoint_version.unwrap_or(0)))?;
        Ok(snapshot)
    }

    /// Returns a kernel snapshot that contains only the listed commits after the version `after`, up to and including `version`.
    pub(super) fn commits(&self, (metadata, protocol): &(Metadata, Protocol), after: u64, version: u64) -> Result<SnapshotRef> {
        let listing = self.listing();
        let commit = |version: u64| {
            let listed = listing.find(&format!("{version:020}.json")).map(file_meta).transpose()?;
            LogPath::try_new(listed.ok_or(KernelError::MissingVersion(version))?).map(Into::into)
        };
        let snapshot = || -> delta_kernel::Result<Snapshot> {
            let [root, log] = [ROOT, &format!("{ROOT}{DELTA_LOG}/")].map(|url| Url::parse(url).expect("the URLs are constant"));
            let ascending_commit_files = (after + 1..=version).map(commit).collect::<KernelResult<Vec<_>>>()?;
            let latest_commit_file = ascending_commit_files.last().cloned();
            let files = LogSegmentFiles { ascending_commit_files, latest_commit_file, ..LogSegmentFiles::default() };
            let segment = LogSegment::try_new(files, log, Some(version), None)?;
            Snapshot::new(segment, TableConfiguration::try_new(metadata.clone(), protocol.clone(), root, version)?)
        };
        snapshot().map(Arc::new).map_err(|error| self.error(error))
    }

    /// Returns a listing of the log that covers all names after `after`. Reuses the last listing if it does, and lists the store
    /// otherwise.
    pub(super) fn list_after(&self, after: &str) -> Result<Arc<LogListing>> {
        if self.progress.lock().listing.as_ref().is_none_or(|listing| listing.after.as_str() > after) {
            self.use_listing(self.wait(LogListing::of_store(&self.reader, after.to_owned())).map_err(|error| self.error(error))?);
        }
        Ok(self.listing())
    }

    pub(super) fn use_listing(&self, listing: Arc<LogListing>) {
        self.progress.lock().listing = Some(listing);
    }

    /// Returns the error of the first failed read, if there was one.
    pub(super) fn check(&self) -> Result<()> {
        self.progress.lock().failure.clone().map_or(Ok(()), Err)
    }

    /// Returns the most recent listing of the log.
    pub(super) fn listing(&self) -> Arc<LogListing> {
        self.progress.lock().listing.clone().unwrap_or_default()
    }

    /// Converts a kernel error to this crate's error. If a read has failed, returns that read's error instead.
    pub(super) fn error(&self, error: impl Into<delta_kernel::Error>) -> Error {
        if let Err(failure) = self.check() {
            return failure;
        }
        let location = self.reader.location();
        let text = |error: &dyn std::fmt::Display| error.to_string().replace(ROOT, location);
        let error = cause(error.into());
        match error {
            KernelError::Unsupported(_) | KernelError::InvalidProtocol(_) => FORMAT.unsupported(location, text(&error)),
            KernelError::MaxCatalogVersion(_) => {
                FORMAT.unsupported(location, "it is catalog-managed (catalogManaged), so its log may lack commits")
            }
            KernelError::MissingVersion(0) => FORMAT.damaged(location, "its log has neither a checkpoint nor its first commit"),
            KernelError::FileNotFound(message) => Error::new(ErrorKind::NotFound, message),
            KernelError::LogHistory(history) => {
                let cause = match *history {
                    LogHistoryError::TimestampOutOfRange { nearest_timestamp: NearestTimestamp::Earliest(ms), .. } => {
                        format!("its oldest version is of {}", chrono::DateTime::from_timestamp_millis(ms).unwrap_or_default())
                    }
                    other => text(&other),
                };
                Error::new(ErrorKind::NotFound, format!("{location}: the Delta table has no version as of that time: {cause}"))
            }
            _ => FORMAT.damaged(location, text(&error)),
        }
    }

    fn wait<T>(&self, read: impl Future<Output = Result<T>>) -> KernelResult<T> {
        match self.runtime.block_on(self.abandoned.run_until_cancelled(read)).ok_or(KernelError::Cancelled)? {
            Ok(value) => Ok(value),
            Err(error) if error.kind == ErrorKind::NotFound => Err(KernelError::FileNotFound(error.message)),
            Err(error) => Err(KernelError::generic(&self.progress.lock().failure.get_or_insert(error).message)),
        }
    }

    /// Returns a file's name relative to the log's directory. Fails for a file outside the log, because the right to read the
    /// table does not extend to such files.
    fn name(&self, url: &Url) -> Result<String> {
        let location = self.reader.location();
        let url = paths::of_url(location, url);
        let name = url.strip_prefix(&format!("{location}{DELTA_LOG}/")).map(str::to_owned);
        name.ok_or_else(|| {
            Error::new(ErrorKind::Denied, format!("{location}: the Delta log names {url:?}, which lies outside of it"))
        })
    }

    async fn read(self, url: Url, size: Option<u64>) -> Result<Bytes> {
        let name = self.name(&url)?;
        let object = self.reader.object(&format!("{}{DELTA_LOG}/{name}", self.reader.location()))?;
        // Choose a cache key that identifies the file's content. For a listed file, use its object version. Checkpoint sidecars
        // are not listed, so use their size. That is enough because sidecar names are unique.
        let content = match self.listing().find(&name) {
            Some(listed) => listed.version.as_ref().map(ToString::to_string),
            None => size.filter(|_| name.starts_with("_sidecars/")).map(|size| size.to_string()),
        };
        let Some(content) = content else { return Ok(self.reader.read(&object).await?.bytes) };
        let url = object.shared_url();
        let load = |reader: MetadataReader| async move {
            let bytes = Bytes::copy_from_slice(&reader.read(&object).await?.bytes);
            let weight_bytes = bytes.len() as u64;
            Ok((bytes, weight_bytes))
        };
        Ok(Bytes::clone(&*self.reader.cached(&url, &bytes_key(content), load).await?))
    }

    /// Returns the batches that `decode` produces from each file, in order. Later files are prefetched.
    fn batches(
        &self,
        files: &[FileMeta],
        decode: impl Fn(String, Bytes) -> KernelResult<FileDataReadResultIterator> + Send + 'static,
    ) -> FileDataReadResultIterator {
        let read = |file: &FileMeta| {
            let read = self.clone().read(file.location.clone(), Some(file.size));
            let url = file.location.to_string();
            async move { Ok((url, read.await?)) }
        };
        let mut reads = futures::stream::iter(files.iter().map(read).collect::<Vec<_>>()).buffered(FILES_AT_A_TIME).boxed();
        let engine = self.clone();
        let files = std::iter::from_fn(move || engine.wait(async { reads.next().await.transpose() }).transpose());
        Box::new(files.flat_map(move |file| {
            file.and_then(|(url, bytes)| decode(url, bytes)).unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
        }))
    }
}

/// Returns the kernel's own error, without the layers around it.
fn cause(error: delta_kernel::Error) -> KernelError {
    match error {
        delta_kernel::Error::Kernel(KernelError::Backtraced { source, .. }) => cause((*source).into()),
        delta_kernel::Error::Kernel(error) => error,
        delta_kernel::Error::Delta(error) => {
            error.try_into_kernel_error().map_or_else(KernelError::generic, |own| cause(own.into()))
        }
        other => KernelError::generic(other),
    }
}

fn file_meta(file: &ListedName) -> KernelResult<FileMeta> {
    Ok(FileMeta::new(Url::parse(&format!("{ROOT}{DELTA_LOG}/{}", file.name))?, file.modified_ms, file.size))
}

fn read_only<T>() -> KernelResult<T> {
    Err(KernelError::unsupported("the log is only read"))
}

fn parquet_metadata(url: &str, bytes: &Bytes) -> KernelResult<ArrowReaderMetadata> {
    let footer = bytes
        .split_last_chunk::<8>()
        .and_then(|(before, tail)| before.get(before.len().checked_sub(u32::from_le_bytes(*tail.first_chunk()?) as usize)?..));
    if !footer.is_some_and(thrift::is_plausible) {
        return Err(KernelError::generic(format!("{url} is no Parquet file")));
    }
    Ok(ArrowReaderMetadata::load(bytes, reader_options())?)
}

impl Engine for LogEngine {
    fn evaluation_handler(&self) -> Arc<dyn EvaluationHandler> {
        Arc::new(ArrowEvaluationHandler)
    }

    fn storage_handler(&self) -> Arc<dyn StorageHandler> {
        Arc::new(self.clone())
    }

    fn json_handler(&self) -> Arc<dyn JsonHandler> {
        Arc::new(self.clone())
    }

    fn parquet_handler(&self) -> Arc<dyn ParquetHandler> {
        Arc::new(self.clone())
    }
}

impl StorageHandler for LogEngine {
    fn list_from(&self, path: &Url, end: Option<&Url>) -> KernelResult<Box<dyn KernelResultIterator<FileMeta>>> {
        let listing = self.wait(async { LogListing::of_store(&self.reader, self.name(path)?).await })?;
        self.use_listing(Arc::clone(&listing));
        let end = end.map(|end| self.wait(async { self.name(end) })).transpose()?;
        let files = listing.files.iter().filter(|file| end.as_ref().is_none_or(|end| file.name < *end));
        Ok(Box::new(files.map(file_meta).collect::<Vec<_>>().into_iter()))
    }

    fn read_files(&self, files: Vec<FileSlice>) -> KernelResult<Box<dyn KernelResultIterator<Bytes>>> {
        let engine = self.clone();
        Ok(Box::new(files.into_iter().map(move |(url, range)| match range {
            None if engine.ignores_hint && url.path().ends_with(HINT) => Err(KernelError::FileNotFound(HINT.to_owned())),
            None if url.path().ends_with(CHECKSUM_SUFFIX) => {
                engine.wait(engine.clone().read(url, None)).map(unsupported::in_checksum)
            }
            None => engine.wait(engine.clone().read(url, None)),
            Some(_) => Err(KernelError::unsupported("files of the log are read whole")),
        })))
    }

    fn head(&self, path: &Url) -> KernelResult<FileMeta> {
        Ok(FileMeta::new(path.clone(), 0, self.wait(self.clone().read(path.clone(), None))?.len() as u64))
    }

    fn copy_atomic(&self, _: &Url, _: &Url) -> KernelResult<()> {
        read_only()
    }

    fn put(&self, _: &Url, _: Bytes, _: bool) -> KernelResult<()> {
        read_only()
    }

    fn delete(&self, _: &Url) -> KernelResult<()> {
        read_only()
    }
}

impl JsonHandler for LogEngine {
    fn parse_json(&self, texts: Box<dyn EngineData>, schema: SchemaRef) -> KernelResult<Box<dyn EngineData>> {
        arrow_utils::parse_json(texts, schema)
    }

    fn read_json_files(
        &self,
        files: &[FileMeta],
        schema: SchemaRef,
        _: Option<PredicateRef>,
    ) -> KernelResult<FileDataReadResultIterator> {
        let in_json = Arc::new(arrow_utils::json_arrow_schema(&schema)?);
        let order: Arc<[_]> = arrow_utils::build_json_reorder_indices(&schema)?.into();
        Ok(self.batches(files, move |url, bytes| {
            if bytes.is_empty() {
                return Err(KernelError::generic(format!("{url} is empty")));
            }
            let builder =
                arrow::json::ReaderBuilder::new(Arc::clone(&in_json)).with_batch_size(BATCH_ROWS).with_coerce_primitive(true);
            let order = Arc::clone(&order);
            Ok(Box::new(builder.build(std::io::Cursor::new(bytes))?.map(move |batch| {
                let batch = batch.and_then(unsupported::in_actions).map_err(|e| KernelError::generic(format!("{url}: {e}")))?;
                Ok(Box::new(arrow_utils::fixup_json_read(batch, &order, &url)?) as _)
            })))
        }))
    }

    fn write_json_file(&self, _: &Url, _: Box<dyn KernelResultIterator<FilteredEngineData> + '_>, _: bool) -> KernelResult<u64> {
        read_only()
    }
}

impl ParquetHandler for LogEngine {
    fn read_parquet_files(
        &self,
        files: &[FileMeta],
        schema: SchemaRef,
        _: Option<PredicateRef>,
    ) -> KernelResult<FileDataReadResultIterator> {
        Ok(self.batches(files, move |url, bytes| {
            let metadata = parquet_metadata(&url, &bytes)?;
            let (order, columns) = arrow_utils::parquet_read_plan(&schema, &metadata)?;
            let builder = ParquetRecordBatchReaderBuilder::new_with_metadata(bytes, metadata).with_batch_size(BATCH_ROWS);
            let builder = builder.with_projection(columns.unwrap_or_else(parquet::arrow::ProjectionMask::all));
            let schema = Arc::clone(&schema);
            Ok(Box::new(builder.build()?.map(move |batch| {
                let batch = unsupported::in_actions(batch?)?;
                Ok(Box::new(arrow_utils::fixup_parquet_read(batch, &order, None, Some(&url), Some(&schema))?) as _)
            })))
        }))
    }

    fn read_parquet_footer(&self, file: &FileMeta) -> KernelResult<ParquetFooter> {
        let bytes = self.wait(self.clone().read(file.location.clone(), Some(file.size)))?;
        let metadata = parquet_metadata(file.location.as_str(), &bytes)?;
        Ok(ParquetFooter { schema: Arc::new(metadata.schema().as_ref().try_into_kernel()?) })
    }

    fn write_parquet_file(&self, _: Url, _: FileDataReadResultIterator) -> KernelResult<u64> {
        read_only()
    }
}
