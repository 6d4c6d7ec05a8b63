//! The `DoPut` call.
//!
//! A put is retried only if it cannot have been committed, and all messages sent so far are still buffered. That covers a server
//! that is gone and a token that has been rotated.

use std::future::pending;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use arrow_flight::FlightData;
use flightcache_proto::write::{COMMIT_METADATA, Written};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::channel::mpsc;
use futures::stream::BoxStream;
use futures::{SinkExt as _, Stream, StreamExt as _};

use crate::client::Client;
use crate::connect::AuthorizedChannel;
use crate::connection::flight;
use crate::retry::{MAX_ATTEMPTS, back_off, from_status};

/// Maximum bytes of messages that are buffered for a retry. A put that has sent more is not retried.
const MAX_REPLAY_BYTES: usize = 8 << 20;

pub(super) async fn send(client: &Client, url: &str, messages: BoxStream<'static, Result<FlightData>>) -> Result<Written> {
    let mut messages = Replayable { unread: messages.fuse().boxed(), kept: Vec::new(), read_bytes: 0 };
    let mut attempt = 1;
    loop {
        let server = client.routes.contact_in_zone().await;
        let lane = server.take_lane();
        let (sender, receiver) = mpsc::channel(0);
        let is_commit_sent = Arc::new(AtomicBool::new(false));
        let body = RequestBody { messages: receiver, is_commit_sent: Arc::downgrade(&is_commit_sent) };
        let response = call(lane.channel().within(&client.context), body);
        let error = tokio::select! {
            error = messages.feed(sender) => return Err(error),
            response = client.routes.unless_lost(&server, response) => match response {
                Ok(written) => return Ok(written),
                Err(error) => error,
            },
        };
        client.routes.turn_from(&server, &error);
        let is_unauthenticated = error.kind == ErrorKind::Unauthenticated;
        if is_unauthenticated {
            client.routes.options().expire_credentials();
        }
        let is_broken =
            !error.is_stated && matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Cancelled | ErrorKind::Internal);
        if is_broken && Arc::into_inner(is_commit_sent).is_none_or(AtomicBool::into_inner) {
            return Err(Error { message: format!("{url}: it is unknown whether the put was committed: {error}"), ..error });
        }
        let may_help = error.is_unreached() || (is_unauthenticated && attempt == 1);
        if !may_help || messages.read_bytes > MAX_REPLAY_BYTES || attempt == MAX_ATTEMPTS {
            return Err(if is_broken {
                Error { message: format!("{url}: nothing was written: {error}"), ..error }
            } else {
                error
            });
        }
        attempt += 1;
        back_off(attempt).await;
    }
}

async fn call(channel: AuthorizedChannel, body: RequestBody) -> Result<Written> {
    let mut results = flight(channel).do_put(body).await.map_err(|e| from_status(&e))?.into_inner();
    let result = results.message().await.map_err(|e| from_status(&e))?;
    let result = result.ok_or_else(|| Error::internal("the server sent no acknowledgement"))?;
    // Read the response to its end. Dropping it before its trailers arrive would reset the HTTP/2 stream.
    drop(results.message().await);
    serde_json::from_slice(&result.app_metadata).map_err(|e| Error::internal(format!("the acknowledgement cannot be read: {e}")))
}

/// The request stream of one attempt to upload data.
///
/// The HTTP transport may keep polling this stream after the caller has given up the attempt. The stream then finds
/// `is_commit_sent` dropped, and withholds the final commit message. So an upload never commits without the caller's knowledge.
struct RequestBody {
    messages: mpsc::Receiver<FlightData>,
    is_commit_sent: Weak<AtomicBool>,
}

impl Stream for RequestBody {
    type Item = FlightData;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<FlightData>> {
        let message = ready!(self.messages.poll_next_unpin(cx));
        if message.as_ref().is_some_and(|message| message.app_metadata == COMMIT_METADATA) {
            let Some(is_commit_sent) = self.is_commit_sent.upgrade() else { return Poll::Ready(None) };
            is_commit_sent.store(true, Ordering::SeqCst);
        }
        Poll::Ready(message)
    }
}

/// A stream of messages that buffers its first messages, so that a retry can replay them.
struct Replayable {
    unread: BoxStream<'static, Result<FlightData>>,
    /// All messages read so far. Empty once `read_bytes` exceeds [`MAX_REPLAY_BYTES`].
    kept: Vec<FlightData>,
    read_bytes: usize,
}

impl Replayable {
    /// Sends all messages of the upload to `sender`, starting with the first. This future completes only if reading the input
    /// fails, and then returns that error. The caller learns of any other outcome from the server's response.
    async fn feed(&mut self, mut sender: mpsc::Sender<FlightData>) -> Error {
        for index in 0.. {
            let message = match self.get(index).await {
                Some(Ok(message)) => message,
                Some(Err(error)) => return error,
                None => break,
            };
            if sender.feed(message).await.is_err() {
                break;
            }
        }
        drop(sender);
        pending().await
    }

    async fn get(&mut self, index: usize) -> Option<Result<FlightData>> {
        if let Some(kept) = self.kept.get(index) {
            return Some(Ok(kept.clone()));
        }
        Some(self.unread.next().await?.inspect(|message| {
            self.read_bytes += message.data_header.len() + message.data_body.len();
            if self.read_bytes <= MAX_REPLAY_BYTES {
                self.kept.push(message.clone());
            } else {
                self.kept.clear();
            }
        }))
    }
}
