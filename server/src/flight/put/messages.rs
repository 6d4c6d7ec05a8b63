//! Splits the body of a `DoPut` request into messages, and accounts for their memory.
//!
//! tonic's decoder is not used, because it reports a cancelled request as a stream that has ended. That would commit half a put.

use std::sync::Arc;
use std::time::Duration;

use arrow_flight::{FlightData, FlightDescriptor};
use bytes::Bytes;
use flightcache_base::memory_limit::memory_limit_bytes;
use flightcache_proto::write::COMMIT_METADATA;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::{BoxStream, try_unfold};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::super::request_memory::{RequestBudget, RequestBytes};

/// Size of the gRPC message prefix, which holds a compression flag and a length.
const HEAD_BYTES: usize = 5;
/// Maximum size of a message with a command, a schema or query parameters. Other requests have the same limit.
const MAX_SMALL_BYTES: usize = 16 << 20;
/// The memory budget for the batches of all puts, as a multiple of the request budget. It is capped at the process's memory limit
/// divided by `MEMORY_LIMIT_SHARE`.
const REQUEST_MEMORY_FACTOR: usize = 4;
const MEMORY_LIMIT_SHARE: u64 = 4;
const MEMORY_WAIT: Duration = Duration::from_mins(1);
/// Maximum number of puts per connection that may wait for memory. Each fills an eighth of the connection's flow control window,
/// so more waiters would block the running puts and all other requests.
const MAX_WAITERS: usize = 6;
const MEMORY_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The memory budget for batches that puts have received but not yet written. It is separate from the request budget, so puts
/// cannot starve reads.
#[derive(Clone)]
pub(in crate::flight) struct PutBudget {
    budget: Arc<RequestBudget>,
    max_batch_bytes: usize,
    /// Limits how many puts of one connection may wait for memory.
    waiters: Arc<Semaphore>,
}

impl PutBudget {
    pub(in crate::flight) fn new(request_memory_bytes: usize) -> Self {
        let most = memory_limit_bytes().map_or(usize::MAX, |limit| (limit / MEMORY_LIMIT_SHARE) as usize);
        let capacity = request_memory_bytes.saturating_mul(REQUEST_MEMORY_FACTOR).min(most).max(2 * MAX_SMALL_BYTES);
        Self {
            budget: RequestBudget::new(capacity),
            max_batch_bytes: capacity / 2,
            waiters: Arc::new(Semaphore::new(MAX_WAITERS)),
        }
    }

    pub(in crate::flight) fn connection(&self) -> Self {
        Self { waiters: Arc::new(Semaphore::new(MAX_WAITERS)), ..self.clone() }
    }

    pub(super) fn reservation(&self) -> RequestBytes {
        RequestBytes::new(&self.budget)
    }

    /// Adds `bytes` to a reservation, waiting for memory if necessary. Waiters are not queued, so small batches can overtake a
    /// large one.
    pub(super) async fn reserve(&self, reservation: &RequestBytes, bytes: usize) -> Result<()> {
        if bytes > self.max_batch_bytes {
            return Err(too_large(&format!("{bytes} bytes; at most {} are taken", self.max_batch_bytes)));
        }
        if reservation.grow(bytes).is_ok() {
            return Ok(());
        }
        let Ok(_waiting) = self.waiters.try_acquire() else {
            return Err(too_large(&format!(
                "{bytes} bytes found no memory, and {MAX_WAITERS} puts of this connection wait already"
            )));
        };
        let deadline = Instant::now() + MEMORY_WAIT;
        while reservation.grow(bytes).is_err() {
            if Instant::now() >= deadline {
                return Err(too_large(&format!("{bytes} bytes found no memory within {MEMORY_WAIT:?}, as puts hold all of it")));
            }
            sleep(MEMORY_RETRY_PAUSE).await;
        }
        Ok(())
    }
}

pub(super) fn too_large(size: &str) -> Error {
    let message = format!("a batch of {size}. Send smaller ones, as with pyarrow's write_table(table, max_chunksize=65536)");
    Error::new(ErrorKind::ResourceExhausted, message)
}

pub(in crate::flight) struct PutMessages {
    body: Incoming,
    /// The rest of the last HTTP/2 frame.
    unread: Bytes,
    /// The first message, which is kept for the next read after its descriptor has been taken.
    first: Option<FlightData>,
    ends_with_commit: bool,
    request_bytes: Arc<RequestBytes>,
    budget: PutBudget,
    idle_timeout: Duration,
}

impl PutMessages {
    pub(in crate::flight) fn new(
        body: Incoming,
        request_bytes: Arc<RequestBytes>,
        budget: PutBudget,
        idle_timeout: Duration,
    ) -> Self {
        Self { body, unread: Bytes::new(), first: None, ends_with_commit: false, request_bytes, budget, idle_timeout }
    }

    pub(super) fn budget(&self) -> &PutBudget {
        &self.budget
    }

    /// Returns whether the most recent message had [`COMMIT_METADATA`].
    pub(super) fn ends_with_commit(&self) -> bool {
        self.ends_with_commit
    }

    /// Reads the descriptor of the first message. The next read returns the rest of that message.
    pub(in crate::flight) async fn descriptor(&mut self) -> Result<FlightDescriptor> {
        let empty = "DoPut cannot be read: it is empty, and names no table. ADBC sends that to ingest no rows. Make an empty table with \
                     CREATE OR REPLACE TABLE name (column type, …); pandas' if_exists=\"replace\" has dropped the old one by now";
        let first = self.next_small().await?.ok_or_else(|| Error::invalid(empty))?;
        Ok(self.first.insert(first).flight_descriptor.take().unwrap_or_default())
    }

    /// Reads the next message, and charges it to the request's memory until the response ends. The caller needs no right to
    /// write.
    pub(super) async fn next_small(&mut self) -> Result<Option<FlightData>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        let Some(length) = self.next_length().await? else { return Ok(None) };
        if length > MAX_SMALL_BYTES {
            let message = format!("a command, a schema or parameters of {length} bytes; at most {MAX_SMALL_BYTES} are taken");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.request_bytes.grow(length)?;
        self.message(length).await.map(Some)
    }

    /// Returns a stream of the remaining messages, each read with [`Self::next_small`].
    pub(in crate::flight) fn into_small(self) -> BoxStream<'static, Result<FlightData>> {
        Box::pin(try_unfold(self, |mut messages| async move { Ok(messages.next_small().await?.map(|data| (data, messages))) }))
    }

    /// Reads the next message after the schema, and reserves its size in the [`PutBudget`]. Use this only for callers who may
    /// write.
    pub(super) async fn next_large(&mut self) -> Result<Option<(FlightData, RequestBytes)>> {
        let Some(length) = self.next_length().await? else { return Ok(None) };
        let reserved = self.budget.reservation();
        self.budget.reserve(&reserved, length).await?;
        Ok(Some((self.message(length).await?, reserved)))
    }

    async fn next_length(&mut self) -> Result<Option<usize>> {
        if !self.has_more().await? {
            return Ok(None);
        }
        let head = self.read(HEAD_BYTES).await?;
        let [0, a, b, c, d] = head[..] else {
            return Err(Error::new(ErrorKind::Unsupported, "compressed requests are not supported"));
        };
        Ok(Some(u32::from_be_bytes([a, b, c, d]) as usize))
    }

    async fn message(&mut self, length: usize) -> Result<FlightData> {
        let bytes = Bytes::from(self.read(length).await?);
        let data = FlightData::decode(bytes).map_err(|e| Error::invalid(format!("DoPut cannot be read: {e}")))?;
        self.ends_with_commit = data.app_metadata == COMMIT_METADATA;
        Ok(data)
    }

    async fn read(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            if !self.has_more().await? {
                return Err(Error::invalid("DoPut cannot be read: it ends within a message"));
            }
            let taken = self.unread.len().min(length - bytes.len());
            bytes.extend_from_slice(&self.unread.split_to(taken));
        }
        Ok(bytes)
    }

    /// Waits until there are bytes to read. Returns false only if the client has closed its stream cleanly.
    async fn has_more(&mut self) -> Result<bool> {
        let aborted = |cause: &str| Error::new(ErrorKind::Cancelled, format!("the put was aborted: {cause}"));
        while self.unread.is_empty() {
            let frame = timeout(self.idle_timeout, self.body.frame()).await;
            self.unread = match frame {
                Ok(Some(Ok(frame))) => frame.into_data().map_err(|_| aborted("the client sent trailers"))?,
                Ok(Some(Err(error))) => return Err(aborted(&error.to_string())),
                Ok(None) if self.body.is_end_stream() => return Ok(false),
                // hyper also ends a body after a reset with the code NO_ERROR.
                Ok(None) => return Err(aborted("the client reset its stream")),
                Err(_) => {
                    return Err(aborted(&format!("the client sent nothing for {:?} (reader_timeout)", self.idle_timeout)));
                }
            };
        }
        Ok(true)
    }
}
