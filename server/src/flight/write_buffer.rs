//! Gathers a connection's small writes, so that they need fewer system calls.
//!
//! h2 flushes after each data frame, so a small response would need three system calls: for its schema, its batch and its
//! trailers. Small writes are therefore buffered, up to [`MAX_BYTES`]. The buffer is written when it is full, when a large write
//! follows, or when the connection's task is about to yield.

use std::io::{Error, ErrorKind, IoSlice, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::connections::SendQueue;

/// Maximum number of bytes that are buffered.
const MAX_BYTES: usize = 64 << 10;
/// Size of the largest write that is buffered: an HTTP/2 frame of the default size, including its header.
const SMALL_BYTES: usize = (16 << 10) + 9;
/// Maximum number of slices in a vectored write: as many as h2 passes at once, plus one for the buffered bytes.
const MAX_SLICES: usize = 65;

/// A stream that buffers small writes and ignores flushes. Call [`BufferedStream::poll_drain`] after each poll of the connection.
///
/// The connection and the code that drains the buffer run in the same task, so the lock is never contended.
pub(super) struct BufferedStream<S>(Arc<Mutex<WriteBuffer<S>>>);

struct WriteBuffer<S> {
    stream: S,
    kept: Vec<u8>,
    /// Number of bytes at the start of `kept` that have already been written to the stream.
    written: usize,
    received: u64,
}

impl<S> BufferedStream<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(WriteBuffer { stream, kept: Vec::new(), written: 0, received: 0 })))
    }

    /// Returns another handle to the same stream, for the HTTP/2 connection to own.
    pub(super) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// Returns the number of bytes read from the peer so far.
    pub(super) fn received(&self) -> u64 {
        self.0.lock().received
    }

    /// Returns whether the buffer or the kernel holds bytes that were not sent yet. Call this only while the connection closes.
    pub(super) fn has_unsent(&self) -> bool
    where
        S: SendQueue,
    {
        let buffer = self.0.lock();
        !buffer.kept.is_empty() || buffer.stream.has_unsent()
    }
}

impl<S: AsyncWrite + Unpin> BufferedStream<S> {
    /// Writes the buffered bytes, and flushes the underlying stream.
    pub(super) fn poll_drain(&self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.0.lock().poll_drain(cx)
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        while self.written < self.kept.len() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.kept[self.written..]))?;
            self.advance(written)?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Removes up to `written` bytes from the front of the buffer after a write. Returns the remainder of `written`, which came
    /// from the caller's unbuffered data.
    fn advance(&mut self, written: usize) -> Result<usize> {
        if written == 0 {
            return Err(Error::from(ErrorKind::WriteZero));
        }
        let kept = written.min(self.kept.len() - self.written);
        self.written += kept;
        if self.written == self.kept.len() {
            self.kept.clear();
            self.written = 0;
        }
        Ok(written - kept)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<Result<usize>> {
        let bytes = pieces.iter().map(|piece| piece.len()).sum::<usize>();
        if bytes <= SMALL_BYTES && self.kept.len() + bytes <= MAX_BYTES {
            for piece in pieces {
                self.kept.extend_from_slice(piece);
            }
            return Poll::Ready(Ok(bytes));
        }
        while self.written < self.kept.len() {
            let mut all = [IoSlice::new(&[]); MAX_SLICES];
            all[0] = IoSlice::new(&self.kept[self.written..]);
            let count = pieces.len().min(MAX_SLICES - 1);
            all[1..=count].copy_from_slice(&pieces[..count]);
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &all[..=count]))?;
            let beyond = self.advance(written)?;
            if beyond > 0 {
                return Poll::Ready(Ok(beyond));
            }
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BufferedStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        let (mut gather, before) = (self.0.lock(), into.filled().len());
        let read = Pin::new(&mut gather.stream).poll_read(cx, into);
        gather.received += (into.filled().len() - before) as u64;
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BufferedStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        self.0.lock().poll_write(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<Result<usize>> {
        self.0.lock().poll_write(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    /// Does nothing, because `poll_drain` flushes once the connection has been polled.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let mut gather = self.0.lock();
        ready!(gather.poll_drain(cx))?;
        Pin::new(&mut gather.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// A mock stream that accepts up to `room` bytes and records each write.
    #[derive(Default)]
    struct Stream {
        room: usize,
        calls: Vec<Vec<u8>>,
        has_shut_down: bool,
    }

    impl AsyncWrite for Stream {
        fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
        }

        fn poll_write_vectored(mut self: Pin<&mut Self>, _: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<Result<usize>> {
            let taken: Vec<u8> = pieces.iter().flat_map(|piece| piece.iter().copied()).take(self.room).collect();
            if taken.is_empty() {
                return Poll::Pending;
            }
            self.room -= taken.len();
            self.calls.push(taken);
            Poll::Ready(Ok(self.calls.last().map_or(0, Vec::len)))
        }

        fn is_write_vectored(&self) -> bool {
            true
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<()>> {
            self.has_shut_down = true;
            Poll::Ready(Ok(()))
        }
    }

    fn bytes(len: usize, seed: usize) -> Vec<u8> {
        (0..len).map(|at| ((at * 31) ^ seed) as u8).collect()
    }

    #[test]
    fn small_writes_leave_in_one_call_at_the_end_of_a_turn() {
        let cx = &mut Context::from_waker(Waker::noop());
        let stream = BufferedStream::new(Stream { room: usize::MAX, ..Stream::default() });
        let mut connection = stream.share();
        for part in ["head", "batch", "trailers"] {
            assert!(matches!(Pin::new(&mut connection).poll_write(cx, part.as_bytes()), Poll::Ready(Ok(n)) if n == part.len()));
            assert!(matches!(Pin::new(&mut connection).poll_flush(cx), Poll::Ready(Ok(()))));
        }
        assert!(stream.0.lock().stream.calls.is_empty());
        assert!(matches!(stream.poll_drain(cx), Poll::Ready(Ok(()))));
        assert_eq!(stream.0.lock().stream.calls, [b"headbatchtrailers"]);
        assert!(matches!(stream.poll_drain(cx), Poll::Ready(Ok(()))));
        assert_eq!(stream.0.lock().stream.calls.len(), 1);
    }

    #[test]
    fn nothing_is_lost_or_moved_whatever_the_stream_takes() {
        let cx = &mut Context::from_waker(Waker::noop());
        let sizes = [5, 9, 300, SMALL_BYTES, SMALL_BYTES + 1, 70_000, 1, 16_393, 16_393, 16_393, 16_393, 1 << 20, 3, 0, 12];
        for room in [113, 1_000, 65_536, usize::MAX] {
            let stream = BufferedStream::new(Stream::default());
            let mut connection = stream.share();
            let mut expected = Vec::new();
            for (seed, size) in sizes.into_iter().enumerate() {
                let all = bytes(size, seed);
                expected.extend_from_slice(&all);
                let mut left = &all[..];
                while !left.is_empty() {
                    let (one, other) = left.split_at(left.len() / 3);
                    match Pin::new(&mut connection).poll_write_vectored(cx, &[IoSlice::new(one), IoSlice::new(other)]) {
                        Poll::Ready(written) => left = &left[written.unwrap()..],
                        Poll::Pending => stream.0.lock().stream.room = room,
                    }
                    assert!(stream.0.lock().kept.len() <= MAX_BYTES);
                }
            }
            while stream.poll_drain(cx).is_pending() {
                stream.0.lock().stream.room = room;
            }
            assert!(stream.0.lock().stream.calls.concat() == expected, "{room}");
        }
    }

    #[test]
    fn what_is_kept_leaves_with_what_is_large() {
        let cx = &mut Context::from_waker(Waker::noop());
        let stream = BufferedStream::new(Stream { room: usize::MAX, ..Stream::default() });
        let mut connection = stream.share();
        assert!(Pin::new(&mut connection).poll_write(cx, b"head").is_ready());
        assert!(matches!(Pin::new(&mut connection).poll_write(cx, &bytes(100_000, 0)), Poll::Ready(Ok(100_000))));
        assert_eq!(stream.0.lock().stream.calls.iter().map(Vec::len).collect::<Vec<_>>(), [100_004]);
    }

    #[test]
    fn shutting_down_waits_for_what_is_kept() {
        let cx = &mut Context::from_waker(Waker::noop());
        let stream = BufferedStream::new(Stream::default());
        let mut connection = stream.share();
        assert!(Pin::new(&mut connection).poll_write(cx, b"goaway").is_ready());
        assert!(Pin::new(&mut connection).poll_shutdown(cx).is_pending());
        assert!(!stream.0.lock().stream.has_shut_down);
        stream.0.lock().stream.room = 6;
        assert!(Pin::new(&mut connection).poll_shutdown(cx).is_ready());
        assert!(stream.0.lock().stream.has_shut_down);
        assert_eq!(stream.0.lock().stream.calls, [b"goaway"]);
    }
}
