//! Reads ranges of one version of one object: conditional, coalesced and concurrent.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BytesMut;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::action::StoreReads;
use flightcache_proto::{ByteSegments, Error, ErrorKind, Result, Version};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::{GetOptions, GetRange, GetResult, GetResultPayload};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::{FetchLimits, store_error};
use crate::source::ObjectRef;

/// Maximum gap, in bytes, between ranges that are read in one request. At 100 MB/s such a gap costs 2.6 ms, while another
/// request costs about 30 ms and a fee.
const COALESCE_GAP_BYTES: u64 = 256 << 10;
/// Maximum size of a request, in bytes, while few requests are in flight. Larger reads are split, because stores serve several
/// medium ranges faster than one large range.
const MAX_REQUEST_BYTES: u64 = 16 << 20;
/// Number of requests in flight at which the store counts as busy. Splitting a large read into more requests then no longer
/// makes it faster.
const BUSY_REQUESTS: usize = 6;
/// Maximum size of a request, in bytes, while many requests are in flight. Larger reads are still split, so that a retry
/// repeats only a part.
const MAX_BUSY_REQUEST_BYTES: u64 = 128 << 20;
/// Maximum number of requests that one call keeps in flight.
const MAX_REQUESTS_PER_CALL: usize = 16;
/// Minimum size in bytes of a request that waits for the scheduler of the cores before it is sent.
const MIN_SCHEDULED_BYTES: u64 = 4 << 20;
/// The smallest size of a memory page, in bytes.
const PAGE_BYTES: usize = 4 << 10;
/// Number of bytes of a buffer that are pre-faulted before yielding to other tasks. One step takes about 0.1 ms.
const MAP_STEP_BYTES: usize = 128 << 10;

/// A reader that waits for ranges of an object.
struct RangeWaiter<T> {
    who: T,
    /// Total number of parts that this reader waits for. A byte range has one part for each store request that it spans.
    parts: usize,
    /// The parts of the requested byte ranges that have arrived so far.
    read: Vec<RangePart>,
}

/// The part of a range that one request reads.
struct RangePart {
    /// Identifies the requested byte range that this part belongs to, as (index of the reader, index of that reader's range).
    of: (usize, usize),
    range: Range<u64>,
    /// This part's slice of the whole range's buffer. It is filled as bytes arrive.
    bytes: BytesMut,
}

/// Joins `parts` into one contiguous segment for each range.
fn joined(mut parts: Vec<RangePart>) -> ByteSegments {
    parts.sort_unstable_by_key(|part| (part.of, part.range.start));
    let mut ranges: Vec<RangePart> = Vec::new();
    for part in parts {
        match ranges.last_mut() {
            // The parts are adjacent in memory, so joining them copies nothing.
            Some(before) if before.of == part.of => before.bytes.unsplit(part.bytes),
            _ => ranges.push(part),
        }
    }
    ranges.into_iter().map(|whole| ByteSegments::at(whole.range.start, whole.bytes.freeze())).collect()
}

impl FetchLimits {
    fn max_request_bytes(&self) -> u64 {
        if self.requests.held() < BUSY_REQUESTS { MAX_REQUEST_BYTES } else { MAX_BUSY_REQUEST_BYTES }
    }
}

/// Returns the reads that cover `ranges`. Ranges with small gaps between them are merged, and large ranges are split.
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

/// Returns the number of bytes that reading `ranges` transfers, including the gaps between coalesced ranges.
pub fn read_bytes(ranges: &[Range<u64>]) -> u64 {
    reads_of(ranges).bytes
}

/// Returns the minimum number of requests needed to read `ranges`, and the bytes that those requests transfer.
pub fn reads_of(ranges: &[Range<u64>]) -> StoreReads {
    let reads = coalesce(ranges, u64::MAX);
    StoreReads {
        requests: reads.len() as u64,
        bytes: reads.iter().map(|read| read.end - read.start).fold(0, u64::saturating_add),
    }
}

impl ObjectRef {
    /// Reads `ranges` of one version of the object, including the small gaps between them. See [`ObjectRef::read`].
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

    /// Reads the ranges of each waiter in `waiting` from one version of the object, using few concurrent requests.
    ///
    /// `done` is called for a waiter as soon as all its bytes have arrived. A failed request fails every waiter that needs it.
    /// If the object was overwritten, the error is [`ErrorKind::Changed`].
    ///
    /// 1. The ranges of all waiters are merged and split into requests: 0..10 for `a` and 12..30 for `b` may be read as 0..15
    ///    and 15..30.
    /// 2. Each range has its own buffer, into which responses are copied as they arrive. The first response supplies 0..10 for
    ///    `a` and 12..15 for `b`.
    /// 3. So `a` has its bytes after the first request, and `b` after both. The bytes in the gap are discarded.
    ///
    /// Every started request is driven to completion unless this future is dropped, because a request that is not polled would
    /// keep its concurrency permit.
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
        let sizes = requests.iter().map(|request| request.end - request.start);
        meter.as_ref().expect_bytes(sizes.fold(meter.store_bytes.load(Ordering::Relaxed), u64::saturating_add));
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

    /// Reads `range` with one request, and copies the response into `parts`, which must be sorted by start offset.
    async fn range(
        &self,
        version: Option<&Version>,
        range: Range<u64>,
        parts: Vec<RangePart>,
        limits: &FetchLimits,
        meter: &ScanMeter,
    ) -> Result<Vec<RangePart>> {
        if range.end - range.start >= MIN_SCHEDULED_BYTES {
            meter.as_ref().admit_read(range.end - range.start).await;
        }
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
        // The `mapping` future owns the buffers, and pre-faults them until the store responds or the request fails. That future
        // and the request either both finish or are dropped together.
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
            // Check the version of the response, because some stores ignore `If-Match`.
            if matches!(expected, Version::ETag(_)) && *expected != found {
                return Err(Error::new(ErrorKind::Changed, format!("{} {what}: now {found}, no longer {expected}", self.url)));
            }
        }
        Ok(parts)
    }
}

/// Pre-faults the buffers of large parts until the store has responded.
///
/// The first write to each page causes a page fault. The faults take longer than copying the bytes, so they are triggered here,
/// while the request is waiting for the store anyway.
async fn map_pages(mut parts: Vec<RangePart>, has_responded: &AtomicBool) -> Vec<RangePart> {
    'parts: for part in &mut parts {
        for step in part.bytes.spare_capacity_mut().as_chunks_mut::<MAP_STEP_BYTES>().0 {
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

/// Copies the body of the response for `range` into the `parts` that it overlaps.
async fn fill(mut parts: Vec<RangePart>, answer: GetResult, range: Range<u64>) -> object_store::Result<Vec<RangePart>> {
    let mut body = match answer.payload {
        GetResultPayload::Stream(body) => body,
        // Read the file directly, because `object_store` would read it 8 KiB at a time.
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
    // `at` is the offset of the next byte of the body, and `complete` is the number of leading parts that are full.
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
