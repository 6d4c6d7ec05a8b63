//! The state of one exchange stream: its queued requests, their waiting callers, and the sending and receiving halves.

use std::collections::{HashMap, HashSet, VecDeque};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use arrow_flight::{FlightData, FlightDescriptor};
use bytes::{BufMut as _, Bytes};
use flightcache_proto::exchange::{
    ExchangeAnswers, ExchangeFormat, ExchangeRequests, MAX_MESSAGE_BYTES, MAX_REQUESTS, MAX_TEMPLATES, RowReads,
    RowTemplate as WireTemplate, TaggedTicket,
};
use flightcache_proto::{Error, ErrorKind, Result};
use http_body::{Body, Frame};
use prost::Message as _;
use tokio::sync::oneshot;

use super::RowTemplate;
use crate::connection::Connection;
use crate::receive::{AnswerStream, Decoder, Message, Payload};
use crate::routes::Routes;

/// Maximum bytes of requests in one message, unless a single request is larger.
const TARGET_MESSAGE_BYTES: usize = 1 << 20;
/// Bytes reserved in each message for everything but the requests: the Flight descriptor, the ids of cancelled requests, and
/// the ids of templates to close.
const MAX_BESIDE_BYTES: usize = 64 << 10;

pub(super) enum SessionRequest {
    Rows { template: RowTemplate, rows: Arc<[u64]> },
    Scan { ticket: Vec<u8> },
}

/// A request that waits to be sent.
struct QueuedRequest {
    tag: u64,
    request: SessionRequest,
    /// Encoded size of the request, in bytes. For a read by row number, this excludes the URL and columns, which are sent once
    /// in a template.
    bytes: usize,
}

/// The batches of one response. `parts` holds the batches before `last`, and is empty if the response came in one message.
pub(super) struct Reply {
    pub(super) parts: Vec<RecordBatch>,
    pub(super) last: RecordBatch,
}

/// The state of one stream, shared by all tasks that submit requests.
#[derive(Debug, Default)]
pub(super) struct Session {
    state: Mutex<ExchangeState>,
    is_over: AtomicBool,
}

#[derive(Default)]
struct ExchangeState {
    next_tag: u64,
    queued: VecDeque<QueuedRequest>,
    cancelled: Vec<u64>,
    closed_templates: Vec<u32>,
    /// Ids of the `RowTemplate`s that have been sent to the server and have not been closed yet.
    open_templates: HashSet<u32>,
    waiting: HashMap<u64, ReplyWaiter>,
    /// Wakes the request body when there is something to send.
    sender: Option<Waker>,
    /// Whether the stream has ended, and so accepts no more requests.
    is_over: bool,
}

/// The channel to a caller that waits for a response, and the batches received so far.
struct ReplyWaiter {
    reply: oneshot::Sender<Result<Reply>>,
    parts: Vec<RecordBatch>,
}

/// The reply to a request that was queued. Dropping it cancels the request.
pub(super) struct PendingReply {
    session: Arc<Session>,
    tag: u64,
    is_scan: bool,
    reply: oneshot::Receiver<Result<Reply>>,
    has_ended: bool,
}

/// The HTTP body of a stream, which packs queued requests into a message whenever the connection polls it.
pub(super) struct RequestBody {
    session: Arc<Session>,
    max_batch: Arc<AtomicUsize>,
    has_begun: bool,
    /// Whether this task has yielded to the scheduler since it sent the last message. Yielding lets other tasks add their
    /// requests to the next message.
    has_yielded: bool,
}

impl std::fmt::Debug for ExchangeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} asked, {} waiting", self.queued.len(), self.waiting.len())
    }
}

impl SessionRequest {
    /// Returns the bytes that the request takes in a message. Fails if the request is too large for any message.
    fn bytes(&self) -> Result<usize> {
        let (bytes, of_template) = match self {
            Self::Rows { template, rows } => (RowReads::encoded_bytes(rows), template.encoded_bytes()),
            Self::Scan { ticket } => (TaggedTicket::encoded_bytes(ticket), 0),
        };
        let most = MAX_MESSAGE_BYTES - MAX_BESIDE_BYTES;
        if bytes + of_template > most {
            let message = format!("exchange: a request of {} bytes; at most {most}: ask for less at a time", bytes + of_template);
            return Err(Error::invalid(message));
        }
        Ok(bytes)
    }
}

impl ExchangeState {
    fn wake_sender(&mut self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    /// Removes and returns the requests, cancellations and template changes for the next message.
    fn take(&mut self, max_batch: usize) -> ExchangeRequests {
        let mut requests = ExchangeRequests { cancel: some_of(&mut self.cancelled), ..ExchangeRequests::default() };
        requests.close = some_of(&mut self.closed_templates);
        let (mut taken, mut taken_bytes) = (0, 0);
        while taken < max_batch {
            let Some(next) = self.queued.front() else { break };
            // If no caller waits for the response any more, the request was cancelled while it was queued, and need not be
            // sent.
            let is_wanted = self.waiting.contains_key(&next.tag);
            if is_wanted {
                let mut bytes = next.bytes;
                if let SessionRequest::Rows { template, .. } = &next.request
                    && !self.open_templates.contains(&template.number())
                {
                    bytes += template.encoded_bytes();
                    // The server limits the number of open templates (prepared requests). Within one message, it opens new
                    // templates first and closes old ones afterwards. So the templates that are about to be closed still count
                    // against the limit.
                    let closing = requests.close.len() + self.closed_templates.len();
                    if closing > 0 && self.open_templates.len() + closing >= MAX_TEMPLATES {
                        break;
                    }
                }
                if taken > 0 && taken_bytes + bytes > TARGET_MESSAGE_BYTES {
                    break;
                }
                taken_bytes += bytes;
            }
            let Some(QueuedRequest { tag, request, .. }) = self.queued.pop_front() else { break };
            taken += usize::from(is_wanted);
            match request {
                SessionRequest::Scan { ticket } if is_wanted => requests.scans.push(TaggedTicket { tag, ticket }),
                SessionRequest::Scan { .. } => {}
                SessionRequest::Rows { template, .. } if !is_wanted => self.release_template(template),
                SessionRequest::Rows { template, .. }
                    if self.open_templates.len() >= MAX_TEMPLATES && !self.open_templates.contains(&template.number()) =>
                {
                    let message = format!("exchange: more than {MAX_TEMPLATES} templates are in use");
                    if let Some(waiting) = self.waiting.remove(&tag) {
                        // The receiver is gone if the request was cancelled just now.
                        let _ = waiting.reply.send(Err(Error::new(ErrorKind::ResourceExhausted, message)));
                    }
                    self.release_template(template);
                }
                SessionRequest::Rows { template, rows } => {
                    let number = template.number();
                    if self.open_templates.insert(number) {
                        requests.open.push(WireTemplate { template: number, scan: template.scan().clone() });
                    }
                    let at = requests.rows.iter().rposition(|reads| reads.template == number).unwrap_or_else(|| {
                        requests.rows.push(RowReads { template: number, ..RowReads::default() });
                        requests.rows.len() - 1
                    });
                    let reads = &mut requests.rows[at];
                    reads.tags.push(tag);
                    reads.counts.push(rows.len() as u32);
                    reads.rows.extend_from_slice(&rows);
                    // Do not simply drop the template. Its `Drop` may take the session's lock, which is already held here, and
                    // would deadlock.
                    self.release_template(template);
                }
            }
        }
        requests
    }

    /// Drops a reference to a template. If that was the last reference, queues the template to be closed on the server.
    fn release_template(&mut self, template: RowTemplate) {
        let number = template.number();
        // The template's `Drop` would use its `exchange` field to take the session's lock, which is already held here. Clear
        // that field to avoid a deadlock.
        if let Some(mut prepared) = Arc::into_inner(template.prepared) {
            prepared.exchange = std::sync::Weak::new();
            if self.open_templates.remove(&number) {
                self.closed_templates.push(number);
            }
        }
    }
}

impl Session {
    fn lock(&self) -> MutexGuard<'_, ExchangeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Acquire)
    }

    /// Queues a request. Returns `None` if the stream has ended, and fails if the request is too large for any message.
    pub(super) fn ask(self: &Arc<Self>, request: SessionRequest) -> Result<Option<PendingReply>> {
        let bytes = request.bytes()?;
        let (reply, receiver) = oneshot::channel();
        let is_scan = matches!(request, SessionRequest::Scan { .. });
        let mut state = self.lock();
        if state.is_over {
            // Unlock first, because dropping the request's template may lock the state.
            drop(state);
            return Ok(None);
        }
        let tag = state.next_tag;
        state.next_tag += 1;
        state.waiting.insert(tag, ReplyWaiter { reply, parts: Vec::new() });
        state.queued.push_back(QueuedRequest { tag, request, bytes });
        state.wake_sender();
        drop(state);
        Ok(Some(PendingReply { session: Arc::clone(self), tag, is_scan, reply: receiver, has_ended: false }))
    }

    fn cancel(&self, tag: u64, is_scan: bool) {
        let mut state = self.lock();
        if state.waiting.remove(&tag).is_some() && is_scan && !state.is_over {
            // If the scan has not been sent yet, the server ignores the unknown tag.
            state.cancelled.push(tag);
            state.wake_sender();
        }
    }

    /// Queues the id of an unused `RowTemplate`, so that the next message tells the server to close that template.
    pub(super) fn close_template(&self, number: u32) {
        let mut state = self.lock();
        if state.open_templates.remove(&number) {
            state.closed_templates.push(number);
        }
    }

    /// Ends the stream from this side.
    pub(super) fn close(&self) {
        self.fail(&Error::new(ErrorKind::Unavailable, "the exchange was closed"));
    }

    /// Ends the stream, and fails all waiting requests with `error`.
    fn fail(&self, error: &Error) {
        self.is_over.store(true, Ordering::Release);
        let (waiting, queued) = {
            let mut state = self.lock();
            state.is_over = true;
            state.wake_sender();
            (std::mem::take(&mut state.waiting), std::mem::take(&mut state.queued))
        };
        // The requests are dropped outside the lock, because dropping a template may lock the state.
        drop(queued);
        for waiting in waiting.into_values() {
            // The receiver is gone if the request was cancelled just now.
            let _ = waiting.reply.send(Err(error.clone()));
        }
    }

    /// Delivers the responses in a message to their waiting callers.
    fn deliver(&self, message: &Message, schemas: &mut HashMap<u32, (SchemaRef, Decoder)>) -> Result<()> {
        let ExchangeAnswers { schema: number, tags, counts, more, errors } =
            ExchangeAnswers::parse(ExchangeFormat::Protobuf, &message.app_metadata)?;
        for failure in errors {
            let waiting = self.lock().waiting.remove(&failure.tag);
            if let Some(waiting) = waiting {
                let _ = waiting.reply.send(Err(failure.into_error()));
            }
        }
        let contradicts = || Error::internal("the server's answer contradicts itself");
        let batch = if message.header.is_empty() {
            None
        } else {
            let entry = schemas.entry(number);
            let (schema, decoder) = match entry {
                std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
                std::collections::hash_map::Entry::Vacant(new) => {
                    let mut decoder = Decoder::default();
                    let Payload::Schema(schema) = decoder.decode(message)? else { return Err(contradicts()) };
                    new.insert((schema, decoder));
                    return Ok(());
                }
            };
            match decoder.decode(message)? {
                Payload::Batch(batch) => Some(batch),
                Payload::Schema(now) => {
                    *schema = now;
                    return Ok(());
                }
                Payload::Nothing => None,
            }
        };
        if tags.is_empty() {
            return Ok(());
        }
        let batch = match batch {
            Some(batch) => batch,
            None => RecordBatch::new_empty(Arc::clone(&schemas.get(&number).ok_or_else(contradicts)?.0)),
        };
        let rows: u64 = counts.iter().map(|&count| u64::from(count)).sum();
        if counts.len() != tags.len() || rows != batch.num_rows() as u64 || (more && tags.len() != 1) {
            return Err(contradicts());
        }
        if more {
            if let Some(waiting) = self.lock().waiting.get_mut(&tags[0])
                && batch.num_rows() > 0
            {
                waiting.parts.push(batch);
            }
            return Ok(());
        }
        let waiting: Vec<Option<ReplyWaiter>> = {
            let mut state = self.lock();
            tags.iter().map(|tag| state.waiting.remove(tag)).collect()
        };
        let mut at = 0;
        for (waiting, count) in waiting.into_iter().zip(counts) {
            let count = count as usize;
            if let Some(ReplyWaiter { reply, parts }) = waiting {
                let last = if count == batch.num_rows() { batch.clone() } else { batch.slice(at, count) };
                // The receiver is gone if the request was cancelled just now.
                let _ = reply.send(Ok(Reply { parts, last }));
            }
            at += count;
        }
        Ok(())
    }
}

/// Receives a stream's responses until the stream ends.
pub(super) async fn receive(session: Arc<Session>, mut answers: AnswerStream, routes: Arc<Routes>, server: Connection) {
    let mut schemas = HashMap::new();
    let error = loop {
        // An idle stream is expected to be silent, so the server's health is checked only while a request waits for a response.
        let is_awaited = || !session.lock().waiting.is_empty();
        match routes.unless_lost_while(&server, is_awaited, answers.next_message()).await {
            Ok(Some(message)) => {
                if let Err(error) = session.deliver(&message, &mut schemas) {
                    break error;
                }
            }
            Ok(None) => break Error::new(ErrorKind::Unavailable, "the server ended the exchange"),
            // The shared stream was cancelled, but not by the callers that wait on it. Report `Unavailable` instead of
            // `Cancelled`, so that they can retry.
            Err(error) if error.kind == ErrorKind::Cancelled => break Error { kind: ErrorKind::Unavailable, ..error },
            Err(error) => break error,
        }
    };
    routes.turn_from(&server, &error);
    if error.kind == ErrorKind::Unauthenticated {
        routes.options().expire_credentials();
    }
    session.fail(&error);
}

impl Future for PendingReply {
    type Output = Result<Reply>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let reply = ready!(Pin::new(&mut self.reply).poll(cx));
        self.has_ended = true;
        // The channel fails only if its sender was dropped without a reply, which should not happen. Report that case as a
        // retryable error.
        Poll::Ready(reply.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unavailable, "the exchange ended"))))
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        if !self.has_ended {
            self.session.cancel(self.tag, self.is_scan);
        }
    }
}

impl RequestBody {
    pub(super) fn new(session: Arc<Session>, max_batch: Arc<AtomicUsize>) -> Self {
        Self { session, max_batch, has_begun: false, has_yielded: false }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = &mut *self;
        let max_batch = this.max_batch.load(Ordering::Relaxed);
        let mut state = this.session.lock();
        if state.is_over {
            return Poll::Ready(None);
        }
        let requests = if this.has_begun {
            if state.queued.is_empty() && state.cancelled.is_empty() {
                state.sender = Some(cx.waker().clone());
                return Poll::Pending;
            }
            if state.queued.len() < max_batch && !this.has_yielded {
                // One response message wakes many tasks, which are about to queue requests. Yielding once lets those requests
                // join this message.
                this.has_yielded = true;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            state.take(max_batch)
        } else {
            ExchangeRequests::default()
        };
        drop(state);
        this.has_yielded = false;
        let descriptor = (!this.has_begun).then(|| FlightDescriptor::new_cmd(ExchangeFormat::Protobuf.command()));
        this.has_begun = true;
        Poll::Ready(Some(Ok(Frame::data(message(descriptor, requests)))))
    }
}

/// Removes and returns as many leading items as one message may hold.
fn some_of<T>(all: &mut Vec<T>) -> Vec<T> {
    let rest = all.split_off(all.len().min(MAX_REQUESTS));
    std::mem::replace(all, rest)
}

/// Encodes requests as a length-prefixed gRPC message.
fn message(flight_descriptor: Option<FlightDescriptor>, requests: ExchangeRequests) -> Bytes {
    let data =
        FlightData { flight_descriptor, app_metadata: requests.encode(ExchangeFormat::Protobuf).into(), ..FlightData::default() };
    let mut message = Vec::with_capacity(5 + data.encoded_len());
    message.put_u8(0);
    message.put_u32(data.encoded_len() as u32);
    // Encoding cannot fail, because a `Vec` grows as needed.
    let _ = data.encode(&mut message);
    message.into()
}
