//! Accounts for request memory, which is the data that clients have sent and that the server keeps until it has responded.
//!
//! ```text
//!  the server's RequestBudget <- each connection's budget (at most a quarter of the server's) <- each exchange's budget
//!                                                       ^
//!                              RequestBytes: the bytes of one request, released when the server has responded
//! ```
//!
//! Each connection also has a small allowance outside the server's budget. Small requests therefore succeed even when other
//! connections have exhausted that budget.
//!
//! Tests: `server/tests/it/port_bounds.rs`.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tonic::Status;

use super::status::status;

/// Request memory that is guaranteed to each connection, even if the server's budget is exhausted.
const OWN_BYTES: usize = 64 << 10;
/// The server's budget is divided by this number to get the limit for one connection.
const CONNECTION_SHARE: usize = 4;

/// A limit on the total size of the requests in flight.
#[derive(Debug)]
pub(crate) struct RequestBudget {
    /// Number of bytes reserved. The parent's lock is acquired while this lock is held, never the other way round.
    used: Mutex<usize>,
    capacity: usize,
    /// Number of bytes that this budget can grant by itself. Any bytes beyond these must also be reserved from the `parent`
    /// budget.
    own: usize,
    parent: Option<Arc<RequestBudget>>,
}

impl RequestBudget {
    pub(super) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { used: Mutex::default(), capacity, own: 0, parent: None })
    }

    pub(crate) fn connection(self: &Arc<Self>) -> Arc<Self> {
        let capacity = (self.capacity / CONNECTION_SHARE).max(OWN_BYTES);
        Arc::new(Self { used: Mutex::default(), capacity, own: OWN_BYTES, parent: Some(Arc::clone(self)) })
    }

    /// Creates a child budget that has no limit of its own, and only tracks how much is reserved through it.
    pub(super) fn part(self: &Arc<Self>) -> Arc<Self> {
        Arc::new(Self { used: Mutex::default(), capacity: usize::MAX, own: 0, parent: Some(Arc::clone(self)) })
    }

    pub(super) fn used(&self) -> usize {
        *self.used.lock()
    }

    /// Tries to reserve all of `bytes`, and returns whether it succeeded.
    fn take(&self, bytes: usize) -> bool {
        if bytes == 0 {
            return true;
        }
        let mut used = self.used.lock();
        let Some(after) = used.checked_add(bytes).filter(|&after| after <= self.capacity) else { return false };
        let of_parent = after.saturating_sub(self.own) - used.saturating_sub(self.own);
        let is_taken = self.parent.as_ref().is_none_or(|parent| parent.take(of_parent));
        if is_taken {
            *used = after;
        }
        is_taken
    }

    fn release(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let mut used = self.used.lock();
        let after = *used - bytes;
        if let Some(parent) = &self.parent {
            parent.release(used.saturating_sub(self.own) - after.saturating_sub(self.own));
        }
        *used = after;
    }
}

/// A reservation in a request budget, which is released on drop.
#[derive(Debug)]
pub(crate) struct RequestBytes {
    budget: Arc<RequestBudget>,
    bytes: AtomicUsize,
}

impl RequestBytes {
    pub(crate) fn new(budget: &Arc<RequestBudget>) -> Self {
        Self { budget: Arc::clone(budget), bytes: AtomicUsize::new(0) }
    }

    pub(crate) fn grow(&self, bytes: usize) -> Result<()> {
        if !self.budget.take(bytes) {
            let message = "the requests under way take all the memory that a connection, or the server, has for them: ask for less at a time, or later";
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Grows or shrinks the reservation to `bytes`.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<()> {
        let now = *self.bytes.get_mut();
        if bytes > now {
            return self.grow(bytes - now);
        }
        *self.bytes.get_mut() = bytes;
        self.budget.release(now - bytes);
        Ok(())
    }
}

impl Drop for RequestBytes {
    fn drop(&mut self) {
        self.budget.release(*self.bytes.get_mut());
    }
}

/// Returns the memory size of a parsed scan request. It can far exceed the encoded size, in which an empty column name takes two
/// bytes.
pub(super) fn parsed_bytes(scan: &ScanRequest) -> usize {
    let columns = scan.columns.iter().flatten().map(|column| size_of::<String>() + column.len()).sum::<usize>();
    let rows = scan.rows.as_ref().map_or(0, |rows| rows.len() * size_of::<u64>());
    let expressions = [&scan.predicate, &scan.aggregation].into_iter().flatten().map(Vec::len).sum::<usize>();
    size_of::<ScanRequest>() + scan.url.len() + scan.filter.as_ref().map_or(0, String::len) + columns + rows + expressions
}

/// The body of a request, whose bytes are counted as they come.
pub(super) struct CountedBody {
    body: Incoming,
    bytes: Arc<RequestBytes>,
    /// The metrics that count cross-zone traffic. `None` unless the client is in another availability zone.
    cross_zone: Option<Arc<Metrics>>,
}

impl CountedBody {
    pub(super) fn new(body: Incoming, bytes: Arc<RequestBytes>, cross_zone: Option<Arc<Metrics>>) -> Self {
        Self { body, bytes, cross_zone }
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    /// The error is a `Status`, because tonic passes it on to the client, and its code distinguishes an exhausted memory budget
    /// from a broken connection.
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
            None => return Poll::Ready(None),
        };
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        if let Some(metrics) = &self.cross_zone {
            metrics.count_cross_zone(bytes);
        }
        Poll::Ready(Some(self.bytes.grow(bytes).map(|()| frame).map_err(|error| status(&error))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Checks that after any sequence of reservations and releases, the server is charged exactly what connections hold
        /// beyond their guaranteed bytes.
        #[test]
        fn nothing_is_lost_and_no_bound_is_passed(steps in proptest::collection::vec((0..6_usize, 0..1_200_000_usize), 1..60)) {
            let server = RequestBudget::new(4 << 20);
            let connections = [(); 6].map(|()| server.connection());
            let mut held = connections.each_ref().map(RequestBytes::new);
            for (at, bytes) in steps {
                let before = connections[at].used();
                let resized = held[at].resize(bytes);
                prop_assert_eq!(connections[at].used(), if resized.is_ok() { bytes } else { before });
                prop_assert!(resized.is_ok() || bytes > OWN_BYTES);
                let beyond: usize = connections.iter().map(|connection| connection.used().saturating_sub(OWN_BYTES)).sum();
                prop_assert_eq!(server.used(), beyond);
                prop_assert!(server.used() <= 4 << 20 && connections[at].used() <= 1 << 20);
            }
            drop(held);
            prop_assert_eq!(server.used(), 0);
        }
    }

    #[test]
    fn small_requests_find_room_when_others_hold_everything() {
        let server = RequestBudget::new(400_000);
        let connections = [(); 20].map(|()| server.connection());
        let held = connections.each_ref().map(RequestBytes::new);
        for bytes in &held {
            while bytes.grow(1_000).is_ok() {}
        }
        assert!(server.used() > 399_000);
        let late = server.connection();
        assert!(RequestBytes::new(&late).grow(OWN_BYTES).is_ok());
        assert_eq!(RequestBytes::new(&late).grow(OWN_BYTES + 2_000).unwrap_err().kind, ErrorKind::ResourceExhausted);
        drop(held);
        assert_eq!(server.used(), 0);
    }
}
