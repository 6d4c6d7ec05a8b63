//! Reads of one version of one object: conditional, coalesced, concurrent, bounded.

use std::error::Error as _;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::ByteSegments;
use flightcache_proto::{Error, ErrorKind, Result, Version};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::{GetOptions, GetRange, GetResult, GetResultPayload, ObjectMeta, ObjectStoreExt as _};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;

use super::backend::{Backend, Remote};
use super::source::ObjectRef;
use super::transport::{Failure, Progress, describe};
use super::url::Cloud;

/// Ranges closer than this are read in one request: at 100 MB/s the gap costs 2.6 ms, a request some 30 ms and money.
const COALESCE_GAP_BYTES: u64 = 256 << 10;
/// Larger reads are split, since stores serve several medium ranges faster than one large; unless enough is under way.
const MAX_REQUEST_BYTES: u64 = 16 << 20;
/// With so many requests under way, splitting no longer makes reads faster, only more.
const BUSY_REQUESTS: usize = 6;
/// Larger reads are split even then, to be tried again in parts.
const MAX_BUSY_REQUEST_BYTES: u64 = 128 << 20;
/// Requests one call keeps under way.
const MAX_REQUESTS_PER_CALL: usize = 16;
/// The smallest page of memory.
const PAGE_BYTES: usize = 4 << 10;
/// Memory is mapped so many bytes at a time, between which other tasks run. That takes about 0.1 ms.
const MAP_STEP_BYTES: usize = 128 << 10;

/// Times that an object may be overwritten between asking for its size and reading its end.
const SIZED_SUFFIX_RETRIES: usize = 2;

/// What bounds and counts reads, shared by all of a server.
#[derive(Clone)]
pub struct FetchLimits {
    requests: Arc<Semaphore>,
    max_requests: usize,
    metrics: Arc<Metrics>,
}

/// Answer to [`ObjectRef::suffix`].
pub enum Suffix {
    /// The version asked about is still current.
    NotModified,
    /// The last bytes of the current version.
    Read {
        /// They end where the object ends.
        bytes: Bytes,
        /// Size of the object.
        size: u64,
        /// Its version, if it has one.
        version: Option<Version>,
    },
}

/// Somebody who waits for ranges of an object.
struct RangeWaiter<T> {
    who: T,
    /// How many parts the ranges were cut into, by the requests that read them.
    parts: usize,
    /// Those that are there.
    read: Vec<RangePart>,
}

/// What one request reads of a range.
struct RangePart {
    /// Who waits for the range, and which of theirs it is.
    of: (usize, usize),
    range: Range<u64>,
    /// Its place in the memory of the whole range, which fills as bytes come.
    bytes: BytesMut,
}

/// Whole ranges, a piece each.
fn joined(mut parts: Vec<RangePart>) -> ByteSegments {
    parts.sort_unstable_by_key(|part| (part.of, part.range.start));
    let mut ranges: Vec<RangePart> = Vec::new();
    for part in parts {
        match ranges.last_mut() {
            // They are neighbours in memory: nothing is copied.
            Some(before) if before.of == part.of => before.bytes.unsplit(part.bytes),
            _ => ranges.push(part),
        }
    }
    ranges.into_iter().map(|whole| ByteSegments::at(whole.range.start, whole.bytes.freeze())).collect()
}

impl FetchLimits {
    /// At most `max_requests` reads at a time.
    pub fn new(max_requests: usize, metrics: Arc<Metrics>) -> Self {
        Self { requests: Arc::new(Semaphore::new(max_requests)), max_requests, metrics }
    }

    fn max_request_bytes(&self) -> u64 {
        let under_way = self.max_requests.saturating_sub(self.requests.available_permits());
        if under_way < BUSY_REQUESTS { MAX_REQUEST_BYTES } else { MAX_BUSY_REQUEST_BYTES }
    }
}

/// The reads that cover `ranges`: neighbours merged across small gaps, large ones split.
fn coalesce(ranges: &[Range<u64>], max_request_bytes: u64) -> Vec<Range<u64>> {
    let mut sorted: Vec<_> = ranges.iter().filter(|range| range.start < range.end).cloned().collect();
    sorted.sort_by_key(|range| range.start);
    let mut merged: Vec<Range<u64>> = Vec::new();
    for range in sorted {
        match merged.last_mut() {
            Some(last) if range.start <= last.end.saturating_add(COALESCE_GAP_BYTES) => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }
    let split = |range: Range<u64>| {
        let parts = (range.end - range.start).div_ceil(max_request_bytes);
        let step = (range.end - range.start).div_ceil(parts);
        (0..parts).map(move |i| range.start + i * step..(range.start + (i + 1) * step).min(range.end))
    };
    merged.into_iter().flat_map(split).collect()
}

/// Bytes that reading `ranges` brings: the ranges, and the gaps that are read along.
pub fn read_bytes(ranges: &[Range<u64>]) -> u64 {
    coalesce(ranges, u64::MAX).iter().map(|read| read.end - read.start).fold(0, u64::saturating_add)
}

impl ObjectRef {
    /// The last `len` bytes of whatever version is current, unless that is `known`. One request, and two on Azure.
    pub async fn suffix(&self, len: u64, known: Option<&Version>, limits: &FetchLimits, meter: &ScanMeter) -> Result<Suffix> {
        let options = GetOptions {
            range: Some(GetRange::Suffix(len)),
            if_none_match: match known {
                Some(Version::ETag(tag)) => Some(tag.to_string()),
                _ => None,
            },
            ..GetOptions::default()
        };
        let what = format!("last {len} bytes");
        let read = if matches!(self.source.backend, Backend::Remote(Remote { cloud: Cloud::Azure, .. })) {
            self.sized_suffix(len, options, &what, limits, meter).await
        } else {
            self.get(options, &what, limits, meter, GetResult::bytes).await
        };
        match read {
            Ok((meta, bytes)) => {
                let version = Version::new(meta.e_tag.as_deref(), meta.version.as_deref());
                if known.is_some() && version.as_ref() == known {
                    return Ok(Suffix::NotModified);
                }
                Ok(Suffix::Read { bytes, size: meta.size, version })
            }
            Err(object_store::Error::NotModified { .. }) => Ok(Suffix::NotModified),
            // Nothing can be read of an empty object, not even that it is empty.
            Err(error) if is_about_the_range(&error) && self.is_empty().await => {
                Err(Error::new(ErrorKind::Corrupt, format!("{}: an empty object is no Parquet file", self.url)))
            }
            Err(error) => Err(store_error(&self.url, &what, &error)),
        }
    }

    /// The end of an object in a store that has no suffix ranges: the size first, then a range of that version.
    async fn sized_suffix(
        &self,
        len: u64,
        options: GetOptions,
        what: &str,
        limits: &FetchLimits,
        meter: &ScanMeter,
    ) -> object_store::Result<(ObjectMeta, Bytes)> {
        let mut retries = 0;
        loop {
            let head = GetOptions { head: true, range: None, ..options.clone() };
            let (meta, ()) = self.get(head, "size", limits, meter, |_| std::future::ready(Ok(()))).await?;
            if meta.size == 0 {
                return Err(object_store::Error::Generic { store: "Azure", source: "an empty object has no range".into() });
            }
            let range = GetRange::Bounded(meta.size.saturating_sub(len)..meta.size);
            let end = GetOptions { range: Some(range), if_match: meta.e_tag, ..GetOptions::default() };
            match self.get(end, what, limits, meter, GetResult::bytes).await {
                Err(error)
                    if retries < SIZED_SUFFIX_RETRIES && store_error(&self.url, what, &error).kind == ErrorKind::Changed =>
                {
                    retries += 1;
                }
                read => return read,
            }
        }
    }

    /// The bytes of `ranges` of one version, and of the small gaps between them. See [`ObjectRef::read`].
    pub async fn ranges(
        &self,
        version: Option<&Version>,
        ranges: &[Range<u64>],
        limits: &FetchLimits,
        meter: &ScanMeter,
    ) -> Result<ByteSegments> {
        let mut read = Ok(ByteSegments::default());
        self.read(version, vec![((), coalesce(ranges, u64::MAX))], limits, meter, |(), bytes| read = bytes).await;
        read
    }

    /// Reads ranges of one version, in few concurrent requests, for each of those who are `waiting`. `done` is given their bytes as soon as all of
    /// them are there. A failed request fails those who need it. An overwritten object is [`ErrorKind::Changed`].
    ///
    /// 1. The ranges of all are merged and split into requests: 0..10 for `a` and 12..30 for `b` may be read as 0..15 and 15..30.
    /// 2. Each range has memory of its own. What a request answers is copied there as it comes: 0..10 for `a`, 12..15 for `b`.
    /// 3. So `a` has its bytes after the first request, and `b` after both. What lay between them is gone.
    ///
    /// All requests that were begun are seen through, unless the caller goes: one that nobody polls would keep its place among the others.
    pub async fn read<T>(
        &self,
        version: Option<&Version>,
        waiting: Vec<(T, Vec<Range<u64>>)>,
        limits: &FetchLimits,
        meter: &ScanMeter,
        mut done: impl FnMut(T, Result<ByteSegments>),
    ) {
        let all: Vec<Range<u64>> = waiting.iter().flat_map(|(_, ranges)| ranges.iter().cloned()).collect();
        let requests = coalesce(&all, limits.max_request_bytes());
        let mut parts: Vec<Vec<RangePart>> = requests.iter().map(|_| Vec::new()).collect();
        let mut waiters: Vec<Option<RangeWaiter<T>>> = Vec::with_capacity(waiting.len());
        for (at, (who, ranges)) in waiting.into_iter().enumerate() {
            let mut waiter = RangeWaiter { who, parts: 0, read: Vec::new() };
            for (number, range) in ranges.into_iter().enumerate().filter(|(_, range)| range.start < range.end) {
                let mut rest = BytesMut::with_capacity((range.end - range.start) as usize);
                let first = requests.partition_point(|request| request.end <= range.start);
                let touched = requests[first..].iter().zip(&mut parts[first..]);
                for (request, parts) in touched.take_while(|(request, _)| request.start < range.end) {
                    let part = range.start.max(request.start)..range.end.min(request.end);
                    let after = rest.split_off((part.end - part.start) as usize);
                    parts.push(RangePart { of: (at, number), range: part, bytes: std::mem::replace(&mut rest, after) });
                    waiter.parts += 1;
                }
            }
            if waiter.parts == 0 {
                done(waiter.who, Ok(ByteSegments::default()));
                waiters.push(None);
            } else {
                waiters.push(Some(waiter));
            }
        }
        let reads = futures::stream::iter(requests.into_iter().zip(parts)).map(|(request, mut parts)| async move {
            parts.sort_unstable_by_key(|part| part.range.start);
            let waiters: Vec<usize> = parts.iter().map(|part| part.of.0).collect();
            self.range(version, request, parts, limits, meter).await.map_err(|error| (error, waiters))
        });
        let mut reads = pin!(reads.buffer_unordered(MAX_REQUESTS_PER_CALL));
        while let Some(read) = reads.next().await {
            match read {
                Ok(parts) => {
                    for part in parts {
                        let waiter = &mut waiters[part.of.0];
                        let is_over = |waiter: &mut RangeWaiter<T>| {
                            waiter.read.push(part);
                            waiter.read.len() == waiter.parts
                        };
                        if let Some(waiter) = waiter.take_if(is_over) {
                            done(waiter.who, Ok(joined(waiter.read)));
                        }
                    }
                }
                Err((error, failed)) => {
                    for waiter in failed.into_iter().filter_map(|at| waiters[at].take()) {
                        done(waiter.who, Err(error.clone()));
                    }
                }
            }
        }
    }

    /// One request, which fills `parts` of its range. They are sorted by where they begin.
    async fn range(
        &self,
        version: Option<&Version>,
        range: Range<u64>,
        parts: Vec<RangePart>,
        limits: &FetchLimits,
        meter: &ScanMeter,
    ) -> Result<Vec<RangePart>> {
        let options = GetOptions {
            range: Some(GetRange::Bounded(range.clone())),
            if_match: match version {
                Some(Version::ETag(tag)) => Some(tag.to_string()),
                _ => None,
            },
            version: match version {
                Some(Version::Id(id)) => Some(id.to_string()),
                _ => None,
            },
            ..GetOptions::default()
        };
        let what = format!("bytes {}..{}", range.start, range.end);
        // `mapping` owns the parts until the store responds or the request fails. Both futures end, or are dropped together.
        let has_responded = &AtomicBool::new(false);
        let (hand_over, mapped) = oneshot::channel();
        let mapping = async move {
            let _unread = hand_over.send(map_pages(parts, has_responded).await);
        };
        let fill_mapped = |answer: GetResult| {
            has_responded.store(true, Ordering::Relaxed);
            async move {
                let parts =
                    mapped.await.map_err(|error| object_store::Error::Generic { store: "object", source: error.into() })?;
                fill(parts, answer, range).await
            }
        };
        let reading = async {
            let read = self.get(options, &what, limits, meter, fill_mapped).await;
            has_responded.store(true, Ordering::Relaxed);
            read
        };
        let (read, ()) = futures::future::join(reading, mapping).await;
        let (meta, parts) = read.map_err(|error| store_error(&self.url, &what, &error))?;
        if let (Some(expected), Some(found)) = (version, Version::new(meta.e_tag.as_deref(), meta.version.as_deref())) {
            // Not every store honours If-Match.
            if matches!(expected, Version::ETag(_)) && *expected != found {
                return Err(Error::new(ErrorKind::Changed, format!("{} {what}: now {found}, no longer {expected}", self.url)));
            }
        }
        Ok(parts)
    }

    /// What an object's store says of it, and what `read` makes of its answer.
    pub(super) async fn get<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        mut options: GetOptions,
        what: &str,
        limits: &FetchLimits,
        meter: &ScanMeter,
        read: impl FnOnce(GetResult) -> F,
    ) -> object_store::Result<(ObjectMeta, T)> {
        // The semaphore is never closed, so an error here cannot happen; going on without a permit would be harmless.
        let permit = Arc::clone(&limits.requests).acquire_owned().await.ok();
        let started = Instant::now();
        let progress = Progress::default();
        let _permit = progress.hold(permit);
        options.extensions.insert(progress.clone());
        let has_body = !options.head;
        limits.metrics.store_requests.inc();
        let answer = async {
            let answer: GetResult = self.source.store.get_opts(&self.path, options).await?;
            let (meta, bytes) = (answer.meta.clone(), if has_body { answer.range.end - answer.range.start } else { 0 });
            Ok((meta, read(answer).await?, bytes))
        };
        let answer: object_store::Result<_> = answer.await;
        if answer.is_ok() {
            self.source.health.note_read();
        }
        let bytes = answer.as_ref().map_or(0, |(_, _, bytes)| *bytes);
        limits.metrics.store_bytes.inc_by(bytes);
        meter.fetched(bytes, started.elapsed());
        let figures = [("flightcache.bytes", bytes), ("flightcache.retries", progress.retried())];
        meter.store_request("read object", started, &self.url, what, &figures);
        limits.metrics.fetch_seconds.observe(started.elapsed().as_secs_f64());
        flightcache_base::log!(debug, url = %self.url, what, bytes, elapsed_us = started.elapsed().as_micros() as u64, ok = answer.is_ok(), "store read");
        answer.map(|(meta, read, _)| (meta, read))
    }

    pub async fn is_empty(&self) -> bool {
        self.size().await == Some(0)
    }

    /// The size of the current version, if the store tells it.
    pub async fn size(&self) -> Option<u64> {
        self.source.store.head(&self.path).await.ok().map(|meta| meta.size)
    }
}

/// Has the system map the memory of large parts, until the store has responded.
///
/// The first write to each page is a page fault. These take longer than copying the bytes, and here they fall into the store's latency.
async fn map_pages(mut parts: Vec<RangePart>, has_responded: &AtomicBool) -> Vec<RangePart> {
    'parts: for part in &mut parts {
        for step in part.bytes.spare_capacity_mut().chunks_exact_mut(MAP_STEP_BYTES) {
            tokio::task::yield_now().await;
            if has_responded.load(Ordering::Relaxed) {
                break 'parts;
            }
            for byte in step.iter_mut().step_by(PAGE_BYTES) {
                byte.write(0);
            }
        }
    }
    parts
}

/// Copies what an answer brings of `range` to the parts that it belongs to.
async fn fill(mut parts: Vec<RangePart>, answer: GetResult, range: Range<u64>) -> object_store::Result<Vec<RangePart>> {
    let mut body = match answer.payload {
        GetResultPayload::Stream(body) => body,
        // The library would read 8 KiB at a time.
        GetResultPayload::File(file, _) => {
            let read = move || {
                for RangePart { range, bytes, .. } in &mut parts {
                    bytes.resize((range.end - range.start) as usize, 0);
                    file.read_exact_at(bytes, range.start)?;
                }
                Ok(parts)
            };
            let read: std::io::Result<Vec<RangePart>> = spawn_blocking(read).await?;
            return read.map_err(|error| object_store::Error::Generic { store: "file", source: error.into() });
        }
    };
    // So many of the first parts are complete.
    let (mut at, mut complete) = (range.start, 0);
    while let Some(bytes) = body.try_next().await? {
        let end = at + bytes.len() as u64;
        for part in parts[complete..].iter_mut().take_while(|part| part.range.start < end) {
            let (from, to) = (part.range.start.max(at), part.range.end.min(end));
            if from < to {
                part.bytes.extend_from_slice(&bytes[(from - at) as usize..(to - at) as usize]);
            }
        }
        complete += parts[complete..].iter().take_while(|part| part.range.end <= end).count();
        at = end;
    }
    if at != range.end {
        let source = format!("the store answered {} bytes", at - range.start).into();
        return Err(object_store::Error::Generic { store: "object", source });
    }
    Ok(parts)
}

/// Whether a store may have refused a read because of its range. The library has no type for it; a name that looks like it costs
/// a look at the object's size.
fn is_about_the_range(error: &object_store::Error) -> bool {
    match Failure::find(error) {
        Some(failure) => failure.status == Some(http::StatusCode::RANGE_NOT_SATISFIABLE),
        None => matches!(error, object_store::Error::Generic { .. }) && error.to_string().to_lowercase().contains("range"),
    }
}

/// The typed error of a failed store operation.
pub(super) fn store_error(url: &str, what: &str, error: &object_store::Error) -> Error {
    use object_store::Error as E;
    // The errors of scratch datasets are typed already.
    if let Some(typed) = error.source().and_then(|source| source.downcast_ref::<Error>()) {
        return typed.clone();
    }
    if let Some(failure) = Failure::find(error) {
        // A listing without keys succeeds, so its 404 is about something else.
        if let Some(response) = failure.message.strip_prefix("no such object; ").filter(|_| what == "listing") {
            return Error::new(failure.kind, format!("{url} {what}: {response}; check the bucket's name and the endpoint"));
        }
        return Error::new(failure.kind, format!("{url} {what}: {failure}"));
    }
    let kind = match error {
        E::NotFound { .. } => ErrorKind::NotFound,
        E::Precondition { .. } => ErrorKind::Changed,
        E::PermissionDenied { .. } | E::Unauthenticated { .. } => ErrorKind::Denied,
        E::NotSupported { .. } | E::NotImplemented { .. } => ErrorKind::Unsupported,
        E::InvalidPath { .. } | E::UnknownConfigurationKey { .. } => ErrorKind::InvalidRequest,
        _ => ErrorKind::Unavailable,
    };
    let cause = match kind {
        ErrorKind::NotFound => "no such object".to_owned(),
        ErrorKind::Changed => "the object was overwritten while it was read".to_owned(),
        ErrorKind::Denied => "the store denied access".to_owned(),
        _ => describe(error.source().unwrap_or(error)),
    };
    Error::new(kind, format!("{url} {what}: {cause}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::slice::from_ref;
    use std::sync::LazyLock;

    use flightcache_base::caller::Caller;
    use futures::executor::block_on;
    use object_store::chunked::ChunkedStore;
    use object_store::local::LocalFileSystem;
    use object_store::memory::InMemory;
    use object_store::path::Path;
    use object_store::{ObjectStore, PutPayload};
    use proptest::prelude::*;

    use super::*;
    use crate::{Freshness, SourceRegistry};

    /// The object `t` of a source.
    fn object_of(root: &str, store: Arc<dyn ObjectStore>) -> ObjectRef {
        let sources = SourceRegistry::default().with_store(root, store, Freshness::Immutable).unwrap();
        sources.object(&format!("{root}t"), &Caller::everybody()).unwrap()
    }

    /// An object whose bytes come in frames of `frame_bytes`.
    fn object(bytes: &Bytes, frame_bytes: usize) -> ObjectRef {
        let store = InMemory::new();
        block_on(store.put(&Path::from("t"), PutPayload::from(bytes.clone()))).unwrap();
        object_of("s3://lake/", Arc::new(ChunkedStore::new(Arc::new(store), frame_bytes)))
    }

    fn limits(max_requests: usize) -> FetchLimits {
        FetchLimits::new(max_requests, Arc::new(Metrics::new().unwrap()))
    }

    #[tokio::test]
    async fn a_failed_request_fails_those_who_need_it_and_gives_its_place_back() {
        let (bytes, directory) = (Bytes::from_static(b"0123456789"), tempfile::tempdir().unwrap());
        std::fs::write(directory.path().join("t"), &bytes).unwrap();
        let file = object_of(&format!("file://{}/", directory.path().display()), Arc::new(LocalFileSystem::new()));
        for object in [object(&bytes, 3), file] {
            let (all, none, beyond) = (0..10, 4..4, 1 << 40..(1 << 40) + 1);
            let waiting = vec![
                ("some", vec![1..5, 7..9]),
                ("all", vec![all]),
                ("beyond", vec![beyond.clone()]),
                ("some and beyond", vec![0..2, beyond]),
                ("nothing", vec![none]),
            ];
            let (limits, mut read) = (limits(1), BTreeMap::new());
            let done = |who: &'static str, bytes: Result<ByteSegments>| {
                let bytes = bytes.map(|bytes| bytes.pieces().iter().flat_map(|(_, piece)| piece.to_vec()).collect::<Vec<u8>>());
                assert!(read.insert(who, bytes.map_err(|error| error.kind)).is_none(), "{who} is told twice");
            };
            object.read(None, waiting, &limits, &ScanMeter::default(), done).await;
            let expected = [
                ("some", Ok(b"123478".to_vec())),
                ("all", Ok(b"0123456789".to_vec())),
                ("beyond", Err(ErrorKind::Unavailable)),
                ("some and beyond", Err(ErrorKind::Unavailable)),
                ("nothing", Ok(Vec::new())),
            ];
            assert_eq!(read, BTreeMap::from(expected), "{object:?}");
            assert_eq!(limits.requests.available_permits(), 1);
        }
    }

    #[test]
    fn reads_are_split_while_few_are_under_way() {
        let limits = limits(64);
        let range = 0..MAX_BUSY_REQUEST_BYTES;
        assert_eq!(coalesce(from_ref(&range), limits.max_request_bytes()).len(), 8);
        let _busy = limits.requests.try_acquire_many(BUSY_REQUESTS as u32).unwrap();
        assert_eq!(coalesce(from_ref(&range), limits.max_request_bytes()).len(), 1);
    }

    #[test]
    fn gaps_are_bridged_and_large_reads_split() {
        let reads = |ranges: &[(u64, u64)]| {
            let ranges: Vec<_> = ranges.iter().map(|&(start, end)| start..end).collect();
            coalesce(&ranges, MAX_REQUEST_BYTES).into_iter().map(|range| (range.start, range.end)).collect::<Vec<_>>()
        };
        assert_eq!(reads(&[(0, 10), (20, 30)]), [(0, 30)]);
        let far = COALESCE_GAP_BYTES + 11;
        assert_eq!(reads(&[(far, far + 5), (0, 10)]), [(0, 10), (far, far + 5)]);
        assert_eq!(reads(&[(5, 5)]), []);
        let parts = reads(&[(0, MAX_REQUEST_BYTES * 2 + 1)]);
        assert_eq!(parts.len(), 3);
        assert!(parts.windows(2).all(|pair| pair[0].1 == pair[1].0));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn every_range_is_found_again(ranges in proptest::collection::vec((0_u64..30 << 20, 1_u64..9 << 20), 1..6)) {
            static BYTES: LazyLock<Bytes> = LazyLock::new(|| vec![[1_u8, 2, 3, 4, 5, 6, 7]; 6 << 20].concat().into());
            // Frames end anywhere within what is wanted.
            static OBJECT: LazyLock<ObjectRef> = LazyLock::new(|| object(&BYTES, 1_000_003));
            let ranges: Vec<_> = ranges.into_iter().map(|(start, len)| start..start + len).collect();
            let slice = |range: &Range<u64>| BYTES.slice(range.start as usize..range.end as usize);
            let (limits, meter) = (limits(64), ScanMeter::default());
            let together = block_on(OBJECT.ranges(None, &ranges, &limits, &meter)).unwrap();
            let mut each = vec![ByteSegments::default(); ranges.len()];
            let waiting = ranges.iter().map(|range| vec![range.clone()]).enumerate().collect();
            block_on(OBJECT.read(None, waiting, &limits, &meter, |at: usize, bytes| each[at] = bytes.unwrap()));
            for (range, own) in ranges.iter().zip(each) {
                prop_assert!(together.get(range.clone()).unwrap() == slice(range));
                prop_assert!(own.get(range.clone()).unwrap() == slice(range));
                prop_assert_eq!(own.len(), range.end - range.start);
            }
            prop_assert!(together.get(1 << 40..(1 << 40) + 1).is_none());
        }
    }
}
