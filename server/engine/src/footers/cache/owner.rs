//! Loads a footer through the node that owns it. That node also forwards any data that it fetched together with the footer: a
//! whole small object, or a page index.
//!
//! A response consists of a line of JSON, the extra bytes, and the footer's bytes. The owner reports the footer's age as of the
//! request's arrival, and the requesting node subtracts that age from the time at which it sent the request. So no footer seems
//! newer than it is, and no clocks are compared.
//!
//! Tests: `ci/tests/test_cold_reads.py`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ByteSegments, Demand, Freshness, ObjectRef};
use flightcache_proto::{Error, ErrorKind, Result, ScanStats};
use flightcache_table::TableIdentity;
use futures::FutureExt as _;
use futures::future::ready;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::second_hand::{LONG_AGO, PeerFooter, PeerFooterQuery, PeerFooterRead, UNCHECKED_AGE};
use super::size_hint::ObjectSize;
use super::{FooterCache, ResidentFooter};
use crate::footers::footer::ReadAlong;
use crate::footers::packed::PackedFooter;

/// The version of the messages.
const FORMAT: u32 = 1;
/// Maximum time to wait for the owner, including its own requests to the store.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long this node stops requesting footers from peers after a failure. A wrong footer suspends requests for that object to
/// all peers. A failed load suspends requests to footer owners for the whole source.
const PAUSE: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
pub(crate) struct OwnerRequest {
    format: u32,
    /// The id of the requesting node.
    pub(crate) node: String,
    pub(crate) url: String,
    version: Option<String>,
    max_age: Option<Duration>,
    /// Number of bytes that the requesting node would read from the end of the object.
    suffix_bytes: u64,
    /// The id of the file's Iceberg or Delta table, and how long ago the requesting node first saw that table.
    table: Option<(u64, Duration)>,
}

#[derive(Serialize, Deserialize)]
struct ResponseHead {
    version: String,
    size: u64,
    age: Duration,
    /// See [`PackedFooter::table`].
    table: u64,
    /// Start and length of the bytes that came with the footer.
    along: (u64, usize),
    /// A checksum of the response, excluding this header.
    hash: u64,
    /// The number of requests that the responding node sent to the object store for this footer, and the number of bytes that
    /// it read.
    reads: (u64, u64),
}

type Response = Result<ResponseHead, (ErrorKind, String)>;

impl FooterCache {
    /// Requests a footer from the node that owns it. On success, stores the footer in `read`, so that no other peer is queried.
    ///
    /// Returns the id of the footer's table, and any extra bytes that came with the footer.
    ///
    /// A missing or corrupt object is an error. Other failures are ignored, because they may be specific to the owner, which may
    /// lack vended credentials.
    pub(super) async fn ask_owner(
        &self,
        object: &ObjectRef,
        read: &mut PeerFooterRead,
        suffix_bytes: u64,
        meter: &Arc<ScanMeter>,
    ) -> Result<(u64, Option<ReadAlong>)> {
        let root = object.source().root();
        let is_paused = |key: &str| self.state.lock().paused.peek(key).is_some_and(|at| at.elapsed() < PAUSE);
        if is_paused(object.url()) {
            // A peer recently sent a footer that did not match this object's data. Other peers would send the same footer, so
            // read it from the store.
            read.answer = ready(None).boxed();
            return Ok((0, None));
        }
        let Some(peers) = self.peers.get().filter(|_| !is_paused(root)) else { return Ok((0, None)) };
        let sent_at = Instant::now();
        let request = OwnerRequest {
            format: FORMAT,
            node: String::new(),
            url: object.url().to_owned(),
            version: read.query.version.clone(),
            max_age: read.query.since.map(|since| sent_at - since),
            suffix_bytes,
            table: read.table.map(|table| (table.id, sent_at - table.known_since)),
        };
        let response = timeout(PATIENCE, Arc::clone(peers).load(request, Arc::clone(meter))).await;
        match response.map(|response| response.and_then(|response| parse(&response, sent_at, meter))) {
            Ok(None) => return Ok((0, None)),
            Ok(Some(Ok((footer, table, along)))) => {
                read.answer = ready(Some(footer)).boxed();
                return Ok((table, along));
            }
            Ok(Some(Err(error))) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => return Err(error),
            Ok(Some(Err(_))) => {}
            Err(_) => read.answer = ready(None).boxed(),
        }
        self.state.lock().paused.put(root.to_owned(), Instant::now());
        Ok((0, None))
    }

    /// Returns a footer with the confirmation time to report to a peer, which may have requested an outdated version by name.
    ///
    /// The footer is reported as [`UNCHECKED_AGE`] old in two cases:
    ///
    /// - This node was suspended, so the footer is older than this node's clock shows.
    /// - The object is immutable and was refreshed, and the peer may no longer remember that refresh.
    pub(crate) fn dated_for_peer(&self, (footer, confirmed_at): (Arc<PackedFooter>, Instant)) -> (Arc<PackedFooter>, Instant) {
        let url = if footer.object.source().freshness() == Freshness::Immutable { footer.object.url() } else { "" };
        let is_unchecked = Some(confirmed_at) <= self.changes.covering(url, &[Demand::Check]);
        (footer, Instant::now().checked_sub(UNCHECKED_AGE).filter(|_| is_unchecked).unwrap_or(confirmed_at))
    }

    /// Records a refresh of an immutable object if a peer has sent its footer as unchecked.
    pub(super) fn note_unchecked(&self, object: &ObjectRef, confirmed_at: Instant) {
        if object.source().freshness() == Freshness::Immutable && confirmed_at.elapsed() >= UNCHECKED_AGE {
            self.changes.record_at(object.url(), Demand::Check, confirmed_at + LONG_AGO + LONG_AGO / 2);
        }
    }

    /// Builds the response to another node's request for a footer. That node has already checked the user's permissions.
    /// `whole` returns the object's bytes if they should be sent with the footer.
    pub(crate) async fn footer_for_peer(
        self: &Arc<Self>,
        object: Result<ObjectRef>,
        request: &OwnerRequest,
        whole: impl FnOnce(&PackedFooter) -> Option<Bytes>,
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<u8>> {
        if request.format != FORMAT {
            return Err(Error::invalid(format!("a request for a footer: its format is {}, not {FORMAT}", request.format)));
        }
        let mut bytes = Vec::new();
        let head = async { self.load_for_peer(&object?, request, meter).await }.await.and_then(|(footer, age)| {
            let no_version = || Error::new(ErrorKind::Unsupported, format!("{}: the store states no version", request.url));
            let id = footer.id.as_ref().ok_or_else(no_version)?;
            let index = || footer.page_index.clone().and_then(|range| Some((range.start, self.indexes.peek(id, range)?)));
            let (start, along) = whole(&footer).map(|object| (0, object)).or_else(index).unwrap_or_default();
            bytes.extend_from_slice(&along);
            footer.tail()?.pieces().iter().for_each(|(_, tail)| bytes.extend_from_slice(tail));
            let stats = meter.snapshot();
            Ok(ResponseHead {
                version: id.version.to_string(),
                size: footer.size,
                age,
                table: footer.table.load(Ordering::Relaxed),
                along: (start, along.len()),
                hash: xxh3_64(&bytes),
                reads: (stats.store_requests, stats.store_bytes),
            })
        });
        let response: Response = head.map_err(|error| (error.kind, error.message));
        Ok([&serde_json::to_vec(&response).map_err(Error::internal_from)?[..], b"\n", &bytes].concat())
    }

    /// Returns the requested footer, or else the current footer, together with its age.
    async fn load_for_peer(
        self: &Arc<Self>,
        object: &ObjectRef,
        request: &OwnerRequest,
        meter: &Arc<ScanMeter>,
    ) -> Result<(Arc<PackedFooter>, Duration)> {
        let arrived_at = Instant::now();
        // The requesting node may have started after the table was refreshed, and so may not know of the refresh. Do not send
        // it a footer that was last validated before the refresh.
        let refreshed_at = self.refreshed_at(&request.url).filter(|_| request.version.is_none());
        let since = request.max_age.and_then(|age| arrived_at.checked_sub(age)).max(refreshed_at);
        let table = request.table.and_then(|(id, age)| Some(TableIdentity { id, known_since: arrived_at.checked_sub(age)? }));
        let query = PeerFooterQuery { version: request.version.clone(), since };
        let is_usable = |known: &ResidentFooter| {
            let is_asked_for = known.footer.version().is_some_and(|version| query.accepts(version, known.confirmed_at()));
            is_asked_for && !known.is_overwritten() || known.confirmed_at() >= arrived_at
        };
        let of_peers = self.of_peers(object, None, meter);
        let peer_read = |dropped_at| {
            let query = PeerFooterQuery { since: since.max(dropped_at), ..query.clone() };
            let answer = of_peers(query.clone());
            Some(PeerFooterRead { answer, query, confirmed_at: None, is_immutable: since.is_none(), table })
        };
        let known = self.usable(object, is_usable, peer_read, ObjectSize::OfPeer(request.suffix_bytes), meter).await?;
        if let Some(table) = table {
            self.of_table_file(object, None, table, None, &of_peers, meter).await?;
        }
        let found = self.resident_of(object.url()).unwrap_or_else(|| (Arc::clone(&known.footer), known.confirmed_at()));
        let (footer, confirmed_at) = self.dated_for_peer(found);
        Ok((footer, arrived_at - confirmed_at))
    }
}

/// Parses an owner's response. Returns `None` if the response is damaged.
fn parse(response: &Bytes, sent_at: Instant, meter: &ScanMeter) -> Option<Result<(PeerFooter, u64, Option<ReadAlong>)>> {
    let (line, bytes) = response.split_at(response.iter().position(|&byte| byte == b'\n')? + 1);
    let head = match serde_json::from_slice::<Response>(line).ok()? {
        Ok(head) => Some(head).filter(|head| head.hash == xxh3_64(bytes))?,
        Err((kind, message)) => return Some(Err(Error::new(kind, message))),
    };
    meter.add(&ScanStats { store_requests: head.reads.0, store_bytes: head.reads.1, ..ScanStats::default() });
    let (along, tail) = bytes.split_at_checked(head.along.1)?;
    let along = (!along.is_empty()).then(|| Bytes::copy_from_slice(along)).map(|bytes| {
        if bytes.len() as u64 == head.size { ReadAlong::Object(bytes) } else { ReadAlong::PageIndex(head.along.0, bytes) }
    });
    let tail = ByteSegments::at(head.size.checked_sub(tail.len() as u64)?, response.slice_ref(tail));
    let confirmed_at = sent_at.checked_sub(head.age)?;
    Some(Ok((PeerFooter { version: head.version.parse().ok()?, size: head.size, tail, confirmed_at }, head.table, along)))
}
