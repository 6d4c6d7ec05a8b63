//! Writes one object, with a single request if it is small, and otherwise with a multipart upload.
//!
//! | store | how a put ensures that the object is new |
//! |---|---|
//! | AWS | `If-None-Match: *`, on the request or on the upload's completion |
//! | GCS, Azure, S3 with an endpoint | one conditional request, which limits the object's size |
//! | files | a hard link, which fails if the file exists |
//!
//! Each object has the id of its put in its metadata. If the response to a commit is lost, that id shows whether the commit
//! took effect.
//!
//! The owner of an [`Upload`] must always call [`Upload::close`], even after cancelling a write. A commit must not be
//! cancelled.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache_base::telemetry::meter::with_current_payer;
use flightcache_proto::{Error, ErrorKind, Result, Version};
use object_store::{Attribute, Attributes, GetOptions, MultipartUpload, PutMode, PutOptions, PutPayload};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use super::aws::S3Store;
use super::backend::{Backend, Remote};
use super::fetch::store_error;
use super::local::StagedFile;
use super::source::ObjectRef;
use super::transport::complete_if_absent;

/// Size of the first parts of an upload, in bytes. The size doubles after every [`PARTS_OF_ONE_SIZE`] parts, which allows
/// objects of up to 484 GiB.
const FIRST_PART_BYTES: usize = 8 << 20;
const PARTS_OF_ONE_SIZE: usize = 2_000;
/// Part size in bytes for stores that require equal parts. It allows objects of up to 156 GiB.
const EQUAL_PART_BYTES: usize = 16 << 20;
const MAX_PARTS: usize = 10_000;
const MAX_PARTS_IN_FLIGHT: usize = 6;
/// Maximum size in bytes of an object that must be sent in one request, because its store cannot complete a multipart upload
/// conditionally.
const MAX_SINGLE_BYTES: usize = 64 << 20;
/// How long an abort waits for the parts in flight. A part that arrives after the abort would stay in the store.
const PARTS_PATIENCE: Duration = Duration::from_secs(5);
/// The metadata key that holds the id of the put. It has no separator, because Azure forbids hyphens and proxies drop headers
/// with underscores.
const PUT_ID: &str = "flightcacheput";

/// The behaviour of a commit if an object already exists at its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfExists {
    Overwrite,
    /// If an object already exists at the key, the upload fails with the error kind `Changed`.
    Fail,
    /// The commit fails with `Changed` if the store supports conditional writes, and overwrites the object otherwise. Use this
    /// if any existing object would contain the same rows, so that overwriting it is harmless.
    PreferToFail,
}

/// The metadata of an object's current version.
pub struct ObjectHead {
    pub version: Option<Version>,
    pub size: u64,
    put_id: Option<String>,
}

pub struct Upload {
    object: ObjectRef,
    if_exists: IfExists,
    id: String,
    /// The temporary file that receives all bytes, if the source is a local directory.
    file: Option<Arc<StagedFile>>,
    /// A memory budget in bytes that all uploads share. Each upload may buffer one part for free, and takes any further buffers
    /// from this budget.
    shared_bytes: Arc<Semaphore>,
    unsent: Vec<Bytes>,
    unsent_bytes: usize,
    unsent_permits: Vec<OwnedSemaphorePermit>,
    /// The request that starts the multipart upload. It runs as a task, so that the upload's id is not lost if a write is
    /// cancelled.
    starting: Option<JoinHandle<object_store::Result<Box<dyn MultipartUpload>>>>,
    multipart: Option<Box<dyn MultipartUpload>>,
    parts: usize,
    in_flight: JoinSet<object_store::Result<()>>,
}

impl ObjectRef {
    /// Requests the metadata of the current version from the store. Returns `None` if the object does not exist.
    pub async fn head(&self) -> Result<Option<ObjectHead>> {
        let response = self.source.store.get_opts(&self.path, GetOptions { head: true, ..GetOptions::default() }).await;
        match response.map_err(|error| store_error(&self.url, "look-up", &error)) {
            Ok(found) => Ok(Some(ObjectHead {
                version: Version::new(found.meta.e_tag.as_deref(), found.meta.version.as_deref()),
                size: found.meta.size,
                put_id: found.attributes.get(&Attribute::Metadata(PUT_ID.into())).map(|id| id.as_ref().to_owned()),
            })),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Upload {
    pub async fn begin(object: ObjectRef, if_exists: IfExists, shared_bytes: Arc<Semaphore>) -> Result<Self> {
        let file = match &object.source.backend {
            Backend::Files(files) => Some(files.stage(&object.path).await?),
            _ => None,
        };
        let is_unconditional =
            matches!(&object.source.backend, Backend::Remote(Remote { s3: Some(s3), .. }) if !s3.has_conditional_put());
        if is_unconditional && if_exists == IfExists::Fail {
            let message = format!("{}: it has to be new, which a source with conditional_put disabled cannot ensure", object.url);
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        Ok(Self {
            object,
            if_exists: if is_unconditional { IfExists::Overwrite } else { if_exists },
            id: uuid::Uuid::new_v4().simple().to_string(),
            file,
            shared_bytes,
            unsent: Vec::new(),
            unsent_bytes: 0,
            unsent_permits: Vec::new(),
            starting: None,
            multipart: None,
            parts: 0,
            in_flight: JoinSet::new(),
        })
    }

    pub async fn write(&mut self, mut bytes: Bytes) -> Result<()> {
        if let Some(file) = &self.file {
            return file.write(bytes).await;
        }
        if self.if_exists == IfExists::Fail && !self.s3().is_some_and(S3Store::has_atomic_completion) {
            return self.keep_for_one_request(bytes);
        }
        while !bytes.is_empty() {
            if self.unsent_bytes == self.part_bytes() {
                self.send_part().await?;
            }
            let taken = bytes.split_to(bytes.len().min(self.part_bytes() - self.unsent_bytes));
            self.unsent_bytes += taken.len();
            self.unsent.push(taken);
        }
        Ok(())
    }

    /// Sends the buffered bytes of a multipart upload, and waits for all parts in flight. A single-request upload is sent by
    /// the commit instead.
    pub async fn flush(&mut self) -> Result<()> {
        if self.multipart.is_some() {
            self.send_part().await?;
        }
        self.wait_for_parts(0).await
    }

    /// Makes the flushed object visible, and returns its version.
    pub async fn commit(&mut self) -> Result<Option<Version>> {
        let must_be_new = self.if_exists != IfExists::Overwrite;
        if let Some(file) = &self.file {
            return file.commit(must_be_new).await;
        }
        // Check for an existing object first, because not every store supports a conditional completion.
        if must_be_new && self.multipart.is_some() && self.object.head().await?.is_some() {
            return Err(Error::new(ErrorKind::Changed, format!("{} already exists", self.object.url)));
        }
        let is_s3 = self.s3().is_some();
        let committed = match &mut self.multipart {
            Some(multipart) if must_be_new && is_s3 => complete_if_absent(multipart.complete()).await,
            Some(multipart) => multipart.complete().await,
            None => {
                let mode = if must_be_new { PutMode::Create } else { PutMode::Overwrite };
                let options = PutOptions { mode, attributes: self.attributes(), ..PutOptions::default() };
                let payload = self.take_unsent();
                self.object.source.store.put_opts(&self.object.path, payload, options).await
            }
        };
        let version = match committed {
            // The ETag in a completion's body may lack the quotes that readers see in the header, so add them.
            Ok(put) if self.multipart.is_some() => {
                Version::new(put.e_tag.map(|tag| format!("\"{}\"", tag.trim_matches('"'))).as_deref(), put.version.as_deref())
            }
            Ok(put) => Version::new(put.e_tag.as_deref(), put.version.as_deref()),
            Err(error) => {
                let mut error = self.error(&error);
                match self.object.head().await {
                    Ok(Some(head)) if head.put_id.as_ref() == Some(&self.id) => head.version,
                    // The commit failed and another writer's object exists, so report a conflict whatever the error was. When
                    // one upload to a key commits, Azure discards the blocks of competing uploads.
                    Ok(Some(_)) if must_be_new && error.kind != ErrorKind::Denied => {
                        return Err(Error { kind: ErrorKind::Changed, ..error });
                    }
                    Err(_) if error.kind.is_retryable() => {
                        error.message.push_str("; whether the object was written is unknown");
                        return Err(Error { kind: ErrorKind::Unavailable, ..error });
                    }
                    _ => return Err(error),
                }
            }
        };
        self.multipart = None;
        Ok(version)
    }

    /// Removes any data that was sent to the store but not committed.
    pub async fn close(mut self) {
        if let Some(file) = self.file.take() {
            let _ = tokio::task::spawn_blocking(move || file.discard()).await;
        }
        if let Some(starting) = self.starting.take() {
            self.multipart = starting.await.ok().and_then(std::result::Result::ok);
        }
        let Some(mut multipart) = self.multipart.take() else { return };
        let _late = timeout(PARTS_PATIENCE, async { while self.in_flight.join_next().await.is_some() {} }).await;
        self.in_flight.shutdown().await;
        if let Err(error) = multipart.abort().await.map_err(|error| store_error(&self.object.url, "abort", &error))
            && error.kind != ErrorKind::NotFound
        {
            flightcache_base::log!(warn, %error, "the parts of an unfinished upload stay in the store until a lifecycle rule removes them");
        }
    }

    fn keep_for_one_request(&mut self, bytes: Bytes) -> Result<()> {
        let url = &self.object.url;
        self.unsent_bytes += bytes.len();
        if self.unsent_bytes > MAX_SINGLE_BYTES {
            let message = format!(
                "{url}: mode create and immutable sources need a new object, which in this store is ensured only up to {} MiB of \
                 Parquet; use mode replace, or append without a token",
                MAX_SINGLE_BYTES >> 20
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        if self.unsent_bytes > FIRST_PART_BYTES {
            let busy =
                || Error::new(ErrorKind::ResourceExhausted, format!("{url}: other puts hold the upload buffers; retry later"));
            let permit = self.borrow_bytes(bytes.len()).ok_or_else(busy)?;
            self.unsent_permits.push(permit);
        }
        self.unsent.push(bytes);
        Ok(())
    }

    async fn send_part(&mut self) -> Result<()> {
        if self.parts == MAX_PARTS {
            let message = format!("{}: too large for {MAX_PARTS} parts; append it to a prefix in several puts", self.object.url);
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        let permit = self.borrow_bytes(self.unsent_bytes);
        let left_in_flight = if permit.is_some() { MAX_PARTS_IN_FLIGHT - 1 } else { 0 };
        let payload = self.take_unsent();
        let multipart = match self.multipart.take() {
            Some(multipart) => multipart,
            None => self.start().await?,
        };
        let part = self.multipart.insert(multipart).put_part(payload);
        self.parts += 1;
        self.in_flight.spawn(with_current_payer(async move {
            let _permit = permit;
            part.await
        }));
        self.wait_for_parts(left_in_flight).await
    }

    async fn start(&mut self) -> Result<Box<dyn MultipartUpload>> {
        let ObjectRef { source, path, .. } = self.object.clone();
        let attributes = self.attributes();
        let starting =
            tokio::spawn(with_current_payer(async move { source.store.put_multipart_opts(&path, attributes.into()).await }));
        let started = self.starting.insert(starting).await;
        self.starting = None;
        started.unwrap_or_else(|panic| Err(panic.into())).map_err(|error| self.error(&error))
    }

    async fn wait_for_parts(&mut self, left_in_flight: usize) -> Result<()> {
        while self.in_flight.len() > left_in_flight
            && let Some(sent) = self.in_flight.join_next().await
        {
            sent.unwrap_or_else(|panic| Err(panic.into())).map_err(|error| self.error(&error))?;
        }
        Ok(())
    }

    /// Returns the size of the next part, in bytes.
    fn part_bytes(&self) -> usize {
        if self.s3().is_some_and(S3Store::needs_equal_parts) {
            return EQUAL_PART_BYTES;
        }
        FIRST_PART_BYTES << (self.parts.min(MAX_PARTS - 1) / PARTS_OF_ONE_SIZE)
    }

    fn borrow_bytes(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.shared_bytes).try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }

    fn take_unsent(&mut self) -> PutPayload {
        self.unsent_bytes = 0;
        std::mem::take(&mut self.unsent).into_iter().collect()
    }

    fn attributes(&self) -> Attributes {
        let content_type = "application/vnd.apache.parquet".to_owned();
        [(Attribute::Metadata(PUT_ID.into()), self.id.clone()), (Attribute::ContentType, content_type)].into_iter().collect()
    }

    fn s3(&self) -> Option<&S3Store> {
        if let Backend::Remote(remote) = &self.object.source.backend { remote.s3.as_deref() } else { None }
    }

    fn error(&self, error: &object_store::Error) -> Error {
        store_error(&self.object.url, "upload", error)
    }
}
