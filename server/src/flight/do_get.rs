//! Handles `DoGet`. The response's app metadata and trailers carry statistics, such as the decoding time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use arrow::buffer::Buffer;
use arrow_flight::Ticket as FlightTicket;
use bytes::{Buf as _, Bytes};
use flightcache_base::telemetry::answer_report::{AnswerReport, Question};
use flightcache_base::telemetry::meter::{ScanMeter, add_time};
use flightcache_engine::engine::Engine;
use flightcache_engine::plan::Purpose;
use flightcache_engine::plan::ScanPlan;
use flightcache_engine::scan::ResponsePart;
use flightcache_engine::scan::{AnswerPart, Batch, ReadAt};
use flightcache_proto::accept::{ACCEPT_HEADER, CHUNKS, FIELD_CHUNKS, MAX_SET_HEADER};
use flightcache_proto::chunks::MAX_SET_BYTES;
use flightcache_proto::relay::{NOTE_HEADER, Note, ShareOptions};
use flightcache_proto::route::{ANSWERS_HEADER, EPOCH_HEADER, NO_EPOCH, PEER_HEADER, PLANNED_BYTES_HEADER};
use flightcache_proto::{Error, ErrorKind, PeerRequestKind, Result, ScanRequest, Ticket};
use flightcache_statements::Sql;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use http::{HeaderMap, HeaderValue};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::chunk_set::ChunkSetFrames;
use super::encode::{Encoder, StreamFormat};
use super::message::{Frame, MemoryGuard, Message};
use super::reader_timeouts::ReaderTimeouts;
use super::request_memory::{CountedBody, RequestBytes, parsed_bytes};
use super::response::{AnyBody, response_of};
use super::{sql, view_scans};
use crate::access::Caller;
use crate::request::Request;

/// Maximum size of a ticket, which is enough for a million row numbers.
const MAX_TICKET_BYTES: usize = 16 << 20;

/// Number of compressed messages that are buffered ahead of the connection.
const MESSAGES_AHEAD: usize = 2;

/// Answers a gRPC request for `DoGet`.
pub(super) async fn respond(
    engine: &Arc<Engine>,
    sql: &Arc<Sql>,
    request: http::Request<CountedBody>,
    ours: Request,
    bytes: &RequestBytes,
    readers: &Arc<ReaderTimeouts>,
) -> http::Response<AnyBody> {
    let caller = &ours.caller;
    let meter = Arc::clone(&ours.meter);
    let epoch = epoch(request.headers());
    let peer_request = peer_request(request.headers());
    let max_set_bytes = max_set_bytes(request.headers(), peer_request.is_some());
    let opened = async {
        let (head, body) = request.into_parts();
        let ticket = ticket(body).await?;
        if sql::is_flight_sql(&ticket) {
            let types = sql::Accepted::by(&tonic::metadata::MetadataMap::from_headers(head.headers)).driver_types;
            return Ok(sql::open(sql, &ticket, types, caller, &meter).await?.err_into().boxed());
        }
        let options = ShareOptions::of_ticket(&ticket);
        let ticket = Ticket::parse(&ticket)?;
        bytes.grow(parsed_bytes(ticket.request()))?;
        describe("scan", ticket.request(), caller, &meter);
        if let Some(url) = sql.scanned_view(&ticket.request().url, caller) {
            let request = ScanRequest { url, ..ticket.request().clone() };
            return Ok(view_scans::open(sql, &request, caller, &meter).boxed().await?.err_into().boxed());
        }
        if let Some(epoch) = epoch.filter(|epoch| *epoch != NO_EPOCH) {
            engine.peers().check_route(&ticket, epoch)?;
        }
        match peer_request {
            Some(peer_request) if max_set_bytes > 0 || peer_request == PeerRequestKind::Warm => {
                open_for_peer(engine, &ticket, peer_request, caller, &meter).await
            }
            Some(_) => Err(Error::new(ErrorKind::Unsupported, "this server uses another version of the chunk transfer format")),
            None => {
                let read_at = if epoch.is_some() { ReadAt::Here } else { ReadAt::Owners };
                open(engine, (&ticket, options?), max_set_bytes, read_at, caller, &meter).await
            }
        }
    };
    let opened = std::panic::AssertUnwindSafe(opened).catch_unwind().await;
    let messages = match opened.unwrap_or_else(|_| Err(Error::internal("planning panicked; the server's log says why"))) {
        Ok(messages) => ours.watch(messages),
        Err(error) => {
            ours.fail("do_get", &error);
            futures::stream::iter([Err(error)]).boxed()
        }
    };
    let planned_bytes = (*meter).as_ref().expected_bytes();
    let mut response = response_of(readers.watch(messages), meter);
    if planned_bytes > 0 {
        response.headers_mut().insert(PLANNED_BYTES_HEADER, HeaderValue::from(planned_bytes));
    }
    if engine.slot_map().nodes().len() > 1 {
        response.headers_mut().insert(ANSWERS_HEADER, HeaderValue::from(engine.metrics().active_scans.get().max(1) - 1));
    }
    response
}

/// Records the details of a scan request in its trace span and for the audit log.
pub(super) fn describe(what: &str, request: &ScanRequest, caller: &Caller, meter: &ScanMeter) {
    caller.asks(what, &request.url);
    meter.asks(&Question::scan_text(&request.url, request.filter.as_deref()), true);
    meter.describe("flightcache.url", &request.url);
    if let Some(filter) = &request.filter {
        meter.describe("flightcache.filter", filter);
    }
}

/// Returns the maximum size in bytes of a set of encoded column chunks that the reader accepts, or 0 if it accepts none.
fn max_set_bytes(headers: &HeaderMap, is_peer: bool) -> u64 {
    let values = || headers.get_all(ACCEPT_HEADER).into_iter().filter_map(|value| value.to_str().ok());
    let accepts = |wanted: &str| values().any(|value| value.split(',').any(|form| form.trim() == wanted));
    if !(CHUNKS.split(", ").all(accepts) && (is_peer || accepts(FIELD_CHUNKS))) {
        return 0;
    }
    let stated = headers.get(MAX_SET_HEADER).and_then(|bytes| bytes.to_str().ok()?.parse::<u64>().ok());
    stated.map_or(MAX_SET_BYTES, |bytes| bytes.min(MAX_SET_BYTES))
}

/// Returns the version (epoch) of the routing table that the client used to choose this server.
fn epoch(headers: &HeaderMap) -> Option<u64> {
    headers.get(EPOCH_HEADER)?.to_str().ok()?.parse().ok()
}

/// Returns the kind of a request from another server, or `None` for a client's request.
fn peer_request(headers: &HeaderMap) -> Option<PeerRequestKind> {
    let name = headers.get(PEER_HEADER)?.to_str().ok()?;
    PeerRequestKind::ALL.into_iter().find(|peer_request| peer_request.as_str() == name)
}

/// Reads the ticket from a request body, which must be one uncompressed gRPC message.
async fn ticket(body: CountedBody) -> Result<Bytes> {
    let body = Limited::new(body, MAX_TICKET_BYTES).collect().await;
    let mut body = body.map_err(unread)?.to_bytes();
    if body.len() < 5 {
        return Err(Error::invalid("the request holds no message"));
    }
    let (compressed, length) = (body.get_u8(), body.get_u32() as usize);
    if compressed != 0 {
        return Err(Error::new(ErrorKind::Unsupported, "compressed requests are not supported"));
    }
    if length != body.len() {
        return Err(Error::invalid(format!("the request's message is {length} bytes long, of which {} came", body.len())));
    }
    let ticket = FlightTicket::decode(body).map_err(|e| Error::invalid(format!("not a ticket: {e}")))?;
    Ok(ticket.ticket)
}

/// Converts a failure to read a request body into a typed error.
fn unread(error: Box<dyn std::error::Error + Send + Sync>) -> Error {
    match error.downcast::<Status>() {
        Ok(status) if status.code() == Code::ResourceExhausted => Error::new(ErrorKind::ResourceExhausted, status.message()),
        Ok(status) => Error::invalid(format!("the request cannot be read: {}", status.message())),
        Err(error) => Error::invalid(format!("the request cannot be read: {error}")),
    }
}

fn panicked() -> Error {
    Error::internal("the scan panicked; the server's log says why")
}

/// Starts the response to another server, which receives column chunks in their cached encoding.
async fn open_for_peer(
    engine: &Arc<Engine>,
    ticket: &Ticket,
    peer_request: PeerRequestKind,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<BoxStream<'static, Result<Message>>> {
    let sent = engine.peer_server.answer_peer(ticket, peer_request, caller, meter).await?;
    let (plan, serving) = (Arc::clone(&sent.plan), Arc::clone(engine));
    let parts = async_stream::try_stream! {
        let sets = sent.chunk_sets(&serving.peer_server).await?.into_iter();
        // The memory manager may reclaim chunks that are waiting to be sent. The response then ends early, and the peer reads
        // the rest from the object store.
        let lease = serving.store().memory().lease();
        lease.put(sets);
        while let Some(mut sets) = lease.take()
            && let Some(set) = sets.next()
        {
            lease.put(sets);
            let is_abandoned = Arc::clone(&set.is_abandoned);
            yield ResponsePart::Answer(AnswerPart::Chunks(set));
            if is_abandoned.load(Ordering::Relaxed) {
                break;
            }
        }
    };
    answer(engine, &plan, caller, meter, parts)
}

/// Plans the scan in a ticket, and returns its response stream. The request's statistics keep being updated while the stream is
/// read.
async fn open(
    engine: &Arc<Engine>,
    (ticket, options): (&Ticket, Option<ShareOptions>),
    max_set_bytes: u64,
    read_at: ReadAt,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<BoxStream<'static, Result<Message>>> {
    // Only our clients accept chunks. They skip `GetFlightInfo` if their caller wants to save a small scan its round trip.
    if let Ticket::Scan(request) = ticket
        && max_set_bytes > 0
    {
        engine.opener.expect_small(request, caller);
    }
    let plan = engine.plan_to_read(Purpose::Read, ticket, caller, meter).await?;
    // Any other scan may be short however large its plan is, because it can stop early or reuse cached results.
    if plan.returns_all_rows() && options.is_none() {
        (**meter).as_ref().expect_bytes(plan.estimated_bytes());
    }
    // Column chunks are not compressed even if the request asks for it, as they are small already.
    let parts =
        engine.scanner().respond(Arc::clone(&plan), (ticket, options), caller, Arc::clone(meter), max_set_bytes, read_at)?;
    answer(engine, &plan, caller, meter, parts)
}

/// The remaining frames of the record batch or set of column chunks that is being sent.
enum OutgoingPart {
    Batch(std::vec::IntoIter<Frame>, Option<MemoryGuard>),
    Set(ChunkSetFrames),
}

impl OutgoingPart {
    fn of_note(note: Note) -> Self {
        let frame = Frame::new(Buffer::from(NOTE_HEADER), std::iter::once(Buffer::from(note.into_bytes())).collect());
        Self::Batch(vec![frame].into_iter(), None)
    }

    fn next(&mut self) -> Option<(Frame, Option<MemoryGuard>)> {
        match self {
            Self::Batch(frames, held) => frames.next().map(|frame| (frame, held.clone())),
            Self::Set(frames) => frames.next(),
        }
    }
}

fn answer<P: Stream<Item = Result<ResponsePart>> + Send + 'static>(
    engine: &Arc<Engine>,
    plan: &ScanPlan,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
    parts: P,
) -> Result<BoxStream<'static, Result<Message>>> {
    // Do all fallible setup before creating the `AnswerReport`. The caller counts setup errors and the report counts later
    // errors, so no failure is counted twice.
    let (compression, url) = (plan.request.compression, plan.request.url.clone());
    let encoder = Encoder::with_format(&plan.answer_format(|| StreamFormat::new(plan.answer_schema(), compression))?);
    let metrics = Arc::clone(engine.metrics());
    let question = Question::Scan { url: url.clone(), filter: plan.request.filter.clone(), columns: plan.schema.fields().len() };
    let report = AnswerReport::new(question, &metrics, engine.history(), caller, meter);
    let mut parts = Box::pin(parts);
    let meter = Arc::clone(meter);
    let compressor = compression.map(|_| Arc::clone(engine.store()));
    let memory = Arc::clone(engine.store().memory());
    let frames = async_stream::stream! {
        // Move the whole report into the stream, so that dropping the stream records the end of the request.
        let mut report = report;
        yield Ok(encoder.schema().into_message(b"", None));
        let encoder = Arc::new(Mutex::new(encoder));
        let mut is_first = true;
        loop {
            let next = async {
                let Batch { rows, held } = match parts.next().await? {
                    Ok(ResponsePart::Answer(AnswerPart::Batch(batch))) => batch,
                    Ok(ResponsePart::Note(note)) => return Some(Ok((0, OutgoingPart::of_note(note)))),
                    Ok(ResponsePart::Answer(AnswerPart::Chunks(set))) => {
                        let rows = set.rows as u64;
                        return Some(ChunkSetFrames::new(set, &memory).map(|frames| (rows, OutgoingPart::Set(frames))));
                    }
                    Err(error) => return Some(Err(error)),
                };
                let count = rows.num_rows() as u64;
                let payer = meter.payer();
                let (encoder, meter, metrics) = (Arc::clone(&encoder), Arc::clone(&meter), Arc::clone(&metrics));
                let encode = move || {
                    let started = Instant::now();
                    let encoded = encoder.lock().batch(&rows);
                    add_time(&meter.encode_us, started.elapsed());
                    metrics.encode_seconds.observe(started.elapsed().as_secs_f64());
                    encoded
                };
                let (encoded, held) = match &compressor {
                    // Without compression, the frames share the batch's memory, and encoding takes microseconds.
                    None => (encode(), held),
                    Some(store) => (store.cores.compute(payer, encode).await.unwrap_or_else(|_| Err(panicked())), None),
                };
                let named = |error: Error| error.about(&url);
                Some(encoded.map_err(named).map(|frames| (count, OutgoingPart::Batch(frames.into_iter(), held))))
            };
            // A panic must reach the client as an error, not as a stream that was reset.
            let next = std::panic::AssertUnwindSafe(next).catch_unwind().await;
            let (rows, mut sending) = match next.unwrap_or_else(|_| Some(Err(panicked()))) {
                None => break,
                Some(Ok(encoded)) => encoded,
                Some(Err(error)) => {
                    report.ended(Some(error.kind));
                    yield Err(error);
                    return;
                }
            };
            if is_first && rows > 0 {
                metrics.first_batch_seconds.observe(meter.so_far().map_or(0.0, |record| record.elapsed_us as f64 / 1e6));
                is_first = false;
            }
            while let Some((frame, held)) = sending.next() {
                let bytes = frame.len() as u64;
                meter.bytes.fetch_add(bytes, Ordering::Relaxed);
                metrics.served_bytes.inc_by(bytes);
                let figures = serde_json::to_vec(&meter.for_response()).unwrap_or_default();
                yield Ok(frame.into_message(&figures, held));
            }
            if !matches!(&sending, OutgoingPart::Set(frames) if frames.is_abandoned()) {
                metrics.served_rows.inc_by(rows);
            }
        }
        report.ended(None);
    };
    Ok(if compression.is_some() { ahead(frames.boxed()) } else { frames.boxed() })
}

/// Prefetches messages in a separate task. Dropping the returned stream aborts the task.
fn ahead(mut messages: BoxStream<'static, Result<Message>>) -> BoxStream<'static, Result<Message>> {
    let (sender, mut made) = mpsc::channel(MESSAGES_AHEAD);
    let making = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Some(message) = messages.next().await {
            // Sending fails only if the response stream has been dropped.
            if sender.send(message).await.is_err() {
                return;
            }
        }
    }));
    let messages = async_stream::stream! {
        while let Some(message) = made.recv().await {
            yield message;
        }
        if making.await.is_err() {
            yield Err(panicked());
        }
    };
    messages.boxed()
}
