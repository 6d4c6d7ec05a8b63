//! Splits the gRPC request body of an exchange into messages.

use std::pin::Pin;
use std::task::{Context, Poll};

use arrow_flight::FlightData;
use bytes::{Buf as _, BytesMut};
use flightcache_proto::exchange::MAX_MESSAGE_BYTES;
use flightcache_proto::{Error, ErrorKind, Result};
use http_body::Body as _;
use hyper::body::Incoming;
use prost::Message as _;

/// Size of the gRPC message prefix, which holds a compression flag and a length.
const HEAD_BYTES: usize = 5;

/// A reader of the messages that the client sends on an exchange.
pub(super) struct RequestStream {
    body: Incoming,
    /// Bytes that have been received but not yet parsed. They may end in a partial message.
    unread: BytesMut,
    is_closed: bool,
}

impl RequestStream {
    pub(super) fn new(body: Incoming) -> Self {
        Self { body, unread: BytesMut::new(), is_closed: false }
    }

    /// Returns the number of bytes that have been received but not yet parsed.
    pub(super) fn unread_bytes(&self) -> usize {
        self.unread.len()
    }

    /// Returns whether the client has closed its side of the stream.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns the next message if it has been received completely.
    pub(super) fn next_message(&mut self) -> Result<Option<FlightData>> {
        let Some(&[compressed, a, b, c, d]) = self.unread.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if compressed != 0 {
            return Err(Error::new(ErrorKind::Unsupported, "compressed requests are not supported"));
        }
        if length > MAX_MESSAGE_BYTES {
            return Err(Error::invalid(format!("exchange: a message of {length} bytes; at most {MAX_MESSAGE_BYTES}")));
        }
        if self.unread.len() < HEAD_BYTES + length {
            return Ok(None);
        }
        self.unread.advance(HEAD_BYTES);
        let data = self.unread.split_to(length).freeze();
        FlightData::decode(data).map(Some).map_err(|e| Error::invalid(format!("exchange: not FlightData: {e}")))
    }

    /// Polls the body for more bytes or for the end of the stream.
    pub(super) fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Some(Ok(frame))) => {
                if let Ok(data) = frame.into_data() {
                    self.unread.extend_from_slice(&data);
                }
            }
            Poll::Ready(Some(Err(error))) => {
                let message = format!("exchange: the requests broke off: {error}");
                return Poll::Ready(Err(Error::new(ErrorKind::Cancelled, message)));
            }
            Poll::Ready(None) => {
                self.is_closed = true;
                if !self.unread.is_empty() {
                    return Poll::Ready(Err(Error::invalid("exchange: the requests end within a message")));
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}
