//! Drops a response if its client has not read a message for too long. The client gets an error if it resumes reading.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flightcache_proto::cause::Cause;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::message::Message;

/// Number of messages after which a response is monitored for an idle reader. Shorter responses need no monitoring.
const COUNTED_AFTER: usize = 2;

/// The responses that are monitored for idle readers, and the idle timeout.
pub(super) struct ReaderTimeouts {
    timeout: Duration,
    open: Mutex<Vec<Weak<Mutex<ReaderState>>>>,
}

pub(super) struct WatchedMessages {
    /// Locked while the next message is polled for. The check for idle readers skips a response that is locked.
    state: Arc<Mutex<ReaderState>>,
    readers: Arc<ReaderTimeouts>,
}

struct ReaderState {
    /// The remaining messages, or `None` after the reader has timed out.
    messages: Option<BoxStream<'static, Result<Message>>>,
    taken: usize,
    /// When the reader received the last message. It is `None` while the reader is waiting for the server to produce the next
    /// one.
    idle_since: Option<Instant>,
}

impl ReaderTimeouts {
    pub(super) fn new(timeout: Duration) -> Arc<Self> {
        Arc::new(Self { timeout, open: Mutex::default() })
    }

    /// Returns the interval at which [`ReaderTimeouts::drop_idle`] should be called.
    pub(super) fn interval(&self) -> Duration {
        (self.timeout / 8).clamp(Duration::from_millis(10), Duration::from_secs(10))
    }

    pub(super) fn watch(self: &Arc<Self>, messages: BoxStream<'static, Result<Message>>) -> WatchedMessages {
        let state = ReaderState { messages: Some(messages), taken: 0, idle_since: None };
        WatchedMessages { state: Arc::new(Mutex::new(state)), readers: Arc::clone(self) }
    }

    /// Drops the responses whose readers have been idle for too long, and returns their number.
    pub(super) fn drop_idle(&self) -> usize {
        let open: Vec<_> = {
            let mut open = self.open.lock();
            open.retain(|state| state.strong_count() > 0);
            open.iter().filter_map(Weak::upgrade).collect()
        };
        let mut timed_out = Vec::new();
        for state in open {
            // A response that holds the lock is producing its next message, so its reader is not idle.
            let Some(mut state) = state.try_lock() else { continue };
            if state.idle_since.is_some_and(|since| since.elapsed() >= self.timeout) {
                timed_out.extend(state.messages.take());
            }
        }
        // The streams are dropped on return, when no lock is held.
        timed_out.len()
    }
}

impl Stream for WatchedMessages {
    type Item = Result<Message>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.state.lock();
        state.idle_since = None;
        let Some(messages) = &mut state.messages else {
            let message = format!("the reader timed out: it took nothing for {:?}; ask again", self.readers.timeout);
            return Poll::Ready(Some(Err(Error::new(ErrorKind::Cancelled, message).because(Cause::IdleReader))));
        };
        let next = ready!(messages.poll_next_unpin(cx));
        state.idle_since = Some(Instant::now());
        state.taken += 1;
        if state.taken == COUNTED_AFTER {
            drop(state);
            self.readers.open.lock().push(Arc::downgrade(&self.state));
        }
        Poll::Ready(next)
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_readers_time_out_and_are_told() {
        let readers = ReaderTimeouts::new(Duration::from_mins(1));
        let messages = || stream::repeat_with(|| Ok(Message::default())).boxed();
        let (mut slow, mut gone) = (readers.watch(messages()), readers.watch(messages()));
        let mut waiting =
            readers.watch(stream::iter([Ok(Message::default()), Ok(Message::default())]).chain(stream::pending()).boxed());
        for _ in 0..2 {
            assert!(
                slow.next().await.unwrap().is_ok() && gone.next().await.unwrap().is_ok() && waiting.next().await.unwrap().is_ok()
            );
        }
        assert!(futures::poll!(waiting.next()).is_pending());
        for _ in 0..3 {
            tokio::time::advance(Duration::from_secs(40)).await;
            assert!(slow.next().await.unwrap().is_ok());
            readers.drop_idle();
        }
        assert_eq!(gone.next().await.unwrap().err().unwrap().kind, ErrorKind::Cancelled);
        assert!(waiting.state.lock().messages.is_some(), "it is the server that it waits for");
    }
}
