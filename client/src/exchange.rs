//! Multiplexes many small requests over one stream. Any number of tasks submit requests, which are sent in batches and complete
//! in any order.
//!
//! ```text
//!  tasks --rows, scan--> what is asked --RequestBody: all that gathered while the last message left--> DoExchange
//!    ^                                                                                                     |
//!    +------ slices of the batch ------ who waits, by tag <---------- one task that receives <-------------+
//! ```
//!
//! A message is sent as soon as the connection can take it, and holds the requests that were queued until then, up to a limit. So
//! a single request is not delayed, and under load one message carries many requests.

mod session;

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Instant;

use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use flightcache_proto::exchange::{MAX_REQUESTS, RowTemplate as WireTemplate};
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Ticket};
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;

use self::session::{RequestBody, Session, SessionRequest};
use crate::client::Client;
use crate::receive;
use crate::retry::retrying;

/// Default for the maximum number of requests in one message.
const DEFAULT_MAX_BATCH: usize = 64;

/// The id for the next `RowTemplate`. Ids are unique within the process, so that a template can be used with any stream.
static TEMPLATES: AtomicU32 = AtomicU32::new(0);

/// A stream of requests. Cheap to clone; clones share the stream.
///
/// If the stream breaks, the requests in flight fail with a retryable error, and the next request opens a new stream. If the
/// server ends the stream because a token has expired, the requests in flight are sent again with the current token.
#[derive(Clone, Debug)]
pub struct Exchange {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    client: Client,
    max_batch: Arc<AtomicUsize>,
    current: Mutex<Option<OpenSession>>,
    /// The error and time of the last attempt to open a stream, if that attempt failed. The lock is held while a stream is
    /// opened, so that all waiting tasks get the same stream or the same error.
    opening: tokio::sync::Mutex<Option<(Error, Instant)>>,
}

/// The stream in use, and the task that receives its responses.
#[derive(Debug)]
struct OpenSession {
    session: Arc<Session>,
    _receiving: AbortOnDropHandle<()>,
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        self.session.close();
    }
}

/// A prepared request for reading rows by row number. It names the object and the columns, so that each read only has to send
/// its row numbers. The server prepares a template once for each stream.
#[derive(Clone, Debug)]
pub struct RowTemplate {
    prepared: Arc<PreparedTemplate>,
}

#[derive(Debug)]
struct PreparedTemplate {
    number: u32,
    scan: ScanRequest,
    /// Bytes that the template takes in a message.
    encoded_bytes: usize,
    exchange: Weak<Inner>,
}

impl Drop for PreparedTemplate {
    fn drop(&mut self) {
        let Some(exchange) = self.exchange.upgrade() else { return };
        if let Some(session) = exchange.session_now() {
            session.close_template(self.number);
        }
    }
}

/// The complete result of a scan.
#[derive(Clone, Debug, PartialEq)]
pub struct ScanAnswer {
    /// The schema of the batches.
    pub schema: SchemaRef,
    /// The rows, in order. None of the batches is empty.
    pub batches: Vec<RecordBatch>,
}

impl Inner {
    fn session_now(&self) -> Option<Arc<Session>> {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        current.as_ref().map(|current| Arc::clone(&current.session)).filter(|session| !session.is_over())
    }

    /// Returns the current stream, or opens a new stream if there is none.
    async fn session(&self) -> Result<Arc<Session>> {
        if let Some(session) = self.session_now() {
            return Ok(session);
        }
        let asked_at = Instant::now();
        let mut failed = self.opening.lock().await;
        if let Some(session) = self.session_now() {
            return Ok(session);
        }
        if let Some((error, _)) = failed.as_ref().filter(|(_, at)| *at >= asked_at) {
            return Err(error.clone());
        }
        let opened = retrying(|| self.open()).await;
        *failed = opened.as_ref().err().map(|error| (error.clone(), Instant::now()));
        let current = opened?;
        let session = Arc::clone(&current.session);
        let replaced = self.current.lock().unwrap_or_else(PoisonError::into_inner).replace(current);
        drop(replaced);
        Ok(session)
    }

    async fn open(&self) -> Result<OpenSession> {
        let routes = &self.client.routes;
        let open = async {
            let server = match routes.sole_owner().await? {
                Some(owner) => owner,
                None => routes.contact_in_zone().await,
            };
            let session = Arc::new(Session::default());
            let body = RequestBody::new(Arc::clone(&session), Arc::clone(&self.max_batch));
            let begun = routes.unless_lost(&server, receive::do_exchange(self.client.channel(&server), Body::new(body))).await;
            let answers = begun.inspect_err(|error| routes.turn_from(&server, error))?;
            let receiving = tokio::spawn(session::receive(Arc::clone(&session), answers, Arc::clone(routes), server));
            Ok(OpenSession { session, _receiving: AbortOnDropHandle::new(receiving) })
        };
        open.await.inspect_err(|e| routes.learn_from(e))
    }

    async fn ask(&self, request: impl Fn() -> SessionRequest) -> Result<session::Reply> {
        let mut has_renewed = false;
        loop {
            let session = self.session().await?;
            // If the stream has broken meanwhile, the request was not queued, and the next iteration opens a new stream.
            let Some(reply) = session.ask(request())? else { continue };
            match reply.await {
                // The server checks credentials for as long as a stream lasts. Requests only read, so they are safe to retry once
                // with a fresh token.
                Err(error) if error.kind == ErrorKind::Unauthenticated && session.is_over() && !has_renewed => has_renewed = true,
                reply => return reply.inspect_err(|e| self.client.routes.learn_from(e)),
            }
        }
    }
}

impl Client {
    /// Opens a stream for many small requests: tens of thousands a second and more.
    pub async fn exchange(&self) -> Result<Exchange> {
        let inner = Inner {
            client: self.clone(),
            max_batch: Arc::new(AtomicUsize::new(DEFAULT_MAX_BATCH)),
            current: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
        };
        inner.session().await?;
        Ok(Exchange { inner: Arc::new(inner) })
    }
}

impl Exchange {
    /// Sets the maximum number of requests in one message. The value is clamped between 1 and the server's limit.
    pub fn set_max_batch(&self, requests: usize) {
        self.inner.max_batch.store(requests.clamp(1, MAX_REQUESTS), Ordering::Relaxed);
    }

    /// Creates a template for row reads, without contacting the server. `scan` names the object and the columns, and must have no
    /// row numbers.
    pub fn template(&self, scan: ScanRequest) -> Result<RowTemplate> {
        if scan.rows.is_some() {
            return Err(Error::invalid("a template must not have row numbers; pass them with each read"));
        }
        let number = TEMPLATES.fetch_add(1, Ordering::Relaxed);
        let encoded_bytes = WireTemplate::encoded_bytes(&scan);
        Ok(RowTemplate {
            prepared: Arc::new(PreparedTemplate { number, scan, encoded_bytes, exchange: Arc::downgrade(&self.inner) }),
        })
    }

    /// Reads the rows with these numbers, in this order. Dropping the future discards the response.
    pub async fn rows(&self, template: &RowTemplate, rows: impl Into<Arc<[u64]>>) -> Result<RecordBatch> {
        let rows = rows.into();
        let request = || SessionRequest::Rows { template: template.clone(), rows: Arc::clone(&rows) };
        let session::Reply { parts, last } = self.inner.ask(request).await?;
        if parts.is_empty() {
            return Ok(last);
        }
        let schema = last.schema();
        concat_batches(&schema, parts.iter().chain([&last])).map_err(|e| Error::internal(format!("joining an answer: {e}")))
    }

    /// Runs a scan, and collects all its rows in memory. Use [`Client::scan`] for large results. Dropping the future stops the
    /// scan.
    pub async fn scan(&self, request: ScanRequest) -> Result<ScanAnswer> {
        let ticket = Ticket::Scan(request).encode();
        let session::Reply { mut parts, last } = self.inner.ask(|| SessionRequest::Scan { ticket: ticket.clone() }).await?;
        let schema = last.schema();
        if last.num_rows() > 0 {
            parts.push(last);
        }
        Ok(ScanAnswer { schema, batches: parts })
    }
}

impl RowTemplate {
    /// Returns the scan that this template was created from.
    pub fn scan(&self) -> &ScanRequest {
        &self.prepared.scan
    }

    fn number(&self) -> u32 {
        self.prepared.number
    }

    fn encoded_bytes(&self) -> usize {
        self.prepared.encoded_bytes
    }
}
